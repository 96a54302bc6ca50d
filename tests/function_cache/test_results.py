"""Tests that hits and misses return what the function has returned."""

import enum
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pytest

from tests.function_cache.support import Cat, Colour, returning, warnings_in

NIGHT = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Oslo"))

Size = enum.StrEnum("Size", "small large")


@dataclass(frozen=True, slots=True)
class Visit:
    at: datetime
    size: str = Size.small


class Box(msgspec.Struct, frozen=True):
    content: Any


class Named(TypedDict):
    name: str


class Relationship:
    """A descriptor that keeps its value in the instance's dict, like those of ORMs."""

    def __get__(self, instance, owner):
        return self if instance is None else vars(instance).get("kittens", [])

    def __set__(self, instance, value):
        vars(instance)["kittens"] = value


class Mother(Cat):
    kittens = Relationship()


def having(value, name, attribute):
    setattr(value, name, attribute)
    return value


@pytest.mark.parametrize(
    ("annotation", "result"),
    [
        (..., {Size.small: [Colour.RED, (NIGHT, frozenset({Size.large}))]}),
        (str, Size.large),
        (list[Visit], [Visit(NIGHT)] * 20),
        (Box, Box(NIGHT.timetz())),
        (datetime, NIGHT.astimezone(timezone(timedelta(hours=1), "CET"))),
    ],
)
async def test_hit_in_another_worker_keeps_enums_and_time_zones(memoize, annotation, result, caplog):
    calls = []
    for _ in range(2):
        assert repr(await returning(memoize, annotation, result, calls)()) == repr(result)
    assert (len(calls), caplog.messages) == (1, [])


@pytest.mark.parametrize(
    ("annotation", "result", "expected"),
    [
        (Sequence[Visit] | None, (Visit(NIGHT),), (Visit(NIGHT),)),
        (dict[str, AbstractSet[int]], {"a": frozenset({1}), "b": {1}}, {"a": frozenset({1}), "b": {1}}),
        (Sequence[float], (1,), (1.0,)),
        (list[int], (1,), [1]),
        (TypedDict("Row", {"cells": list[int]}), {"cells": (1,)}, {"cells": [1]}),
    ],
)
async def test_container_is_converted_only_if_it_lacks_the_annotated_type(memoize, annotation, result, expected):
    function = returning(memoize, annotation, result, calls := [])

    assert [repr(await function()), repr(await function())] == [repr(expected)] * 2
    assert len(calls) == 1


async def test_converted_dict_keeps_its_time_zone(memoize):
    function = returning(memoize, Visit, {"at": NIGHT, "size": Size.large, "other": 1}, calls := [])

    assert [repr(await function()), repr(await function())] == [repr(Visit(NIGHT, Size.large))] * 2
    assert len(calls) == 1


@pytest.mark.parametrize("is_dict", [False, True])
async def test_post_init_changes_a_field_once(memoize, is_dict):
    @dataclass
    class Price:
        cents: int

        def __post_init__(self):
            self.cents *= 100

    function = returning(memoize, Price, {"cents": 2} if is_dict else Price(2), calls := [])

    assert [await function(), await function()] == [Price(2)] * 2
    assert len(calls) == 1


async def test_object_in_two_places_stays_one_object_of_each_caller(memoize):
    function = returning(memoize, list[Cat], [Cat("a")] * 2 + [Cat("a")], calls := [])
    miss, hit = await function(), await function()

    assert miss[0] is miss[1] is not hit[0] is hit[1] is not hit[2]
    assert len(calls) == 1


@pytest.mark.long
async def test_hit_keeps_the_set_fields_of_nested_models(memoize):
    pydantic = pytest.importorskip("pydantic")

    class Patch(pydantic.BaseModel, extra="allow"):
        at: datetime | None = None
        size: Size | str = "medium"
        children: tuple["Patch", ...] = ()

    patch = Patch(children=[Patch(at=None), Patch(at=NIGHT, size=Size.small), Patch(more=Size.large)])
    function = returning(memoize, Patch, patch, calls := [])

    for _ in range(2):
        assert repr((await function()).model_dump(exclude_unset=True)) == repr(patch.model_dump(exclude_unset=True))
    assert len(calls) == 1


@pytest.mark.parametrize(
    ("annotation", "result", "reason"),
    [
        (Mother, having(Mother("a"), "kittens", ["b"]), "`$.kittens` would be lost"),
        (list[Cat], [having(Cat("a", 3), "age", 1)], "`$[0].age` would be lost"),
        (Named, {"name": "a", "age": 1}, "other items"),
        (Any, Path("a"), "would come back as PurePosixPath"),
    ],
)
async def test_result_that_would_change_is_returned_as_it_is(memoize, annotation, result, reason, caplog):
    @memoize()
    async def function(number) -> annotation | None:
        return result if number % 2 else None

    for number in (1, 1, 2, 3):
        assert await function(number) is (result if number % 2 else None)
    (warning,) = warnings_in(caplog)
    assert reason in warning
