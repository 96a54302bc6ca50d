"""Edits of an annotation, in each place that can hold its values."""

import pytest

from copycat.raft.machine.failures import EditedClassError
from tests.machines.edits.edit_grid import load
from tests.machines.members import Members

pytestmark = pytest.mark.long

PROGRAM = """
import enum
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any, Literal, NotRequired, TypedDict
from uuid import UUID
from copycat.resource import StateMachine, command

Color = enum.StrEnum("Color", "RED")
Size = enum.Enum("Size", "SMALL")
Point = TypedDict("Point", {{"x": int}})
Moved = TypedDict("Moved", {{"y": int}})
Both = TypedDict("Both", {{"x": NotRequired[int], "y": NotRequired[int]}})

@dataclass
class Box:
    value: {field}

class Store(StateMachine):
    value: {attribute}
    box: Box

    @command
    def put(self, value: {parameter}) -> None:
        self.value = value
        self.box = Box(value)
        self.executor.schedule(1000, self.fire, value)

    def fire(self, value: {timer}) -> None:
        self.seen(value)

    def seen(self, value): ...

value = {value}
"""
NAMES = {"field": "Box.value", "attribute": "Store.value", "parameter": "put(value)", "timer": "fire(value)"}
OUTCOMES = {"q": "quiet", "w": "warned", "r": "refused"}
# The annotations before and after, a value, and the outcome in each place of `NAMES`.
EDITS = [
    ("float", "Decimal", "0.1", "rrrr"),
    ("Decimal", "float", "Decimal('0.1')", "rrrr"),
    ("int", "str", "1", "rrrr"),
    ("str", "bytes", "'teas'", "rrrr"),
    ("str", "UUID", "'0' * 32", "rrrr"),
    ("str", "datetime", "'2020-01-01T00:00'", "rrrr"),
    ("date", "datetime", "date.min", "rrrr"),
    ("Fraction", "float", "Fraction(1, 3)", "rrrr"),
    ("int", "list[int]", "1", "rrrr"),
    ("dict[int, str]", "dict[str, str]", "{1: 'a'}", "rrrr"),
    ("list[float]", "list[Decimal]", "[0.1]", "rrrr"),
    ("tuple[int, int]", "tuple[int, int, int]", "(1, 2)", "rrrr"),
    ("Size", "str", "Size.SMALL", "rrrr"),
    ("Point", "Moved", "{'x': 1}", "rrrr"),
    ("dict[str, int]", "Point", "{'x': 1, 'y': 2}", "qqrq"),
    ("Any", "list[Point]", "[{'x': 1, 'y': 2}]", "qqrq"),
    ("Any", "Decimal", "0.1", "qqwq"),
    ("str", "Color", "'red'", "wwww"),
    ("int", "Decimal", "1", "wwww"),
    ("list[int]", "set[int]", "[1, 1]", "rrrw"),
    ("float", "int", "0.5", "wwqw"),
    ("int | None", "int", "1", "wwqw"),
    ("list[int]", "tuple[int, ...]", "[1]", "qqqw"),
    ("int", "float", "1", "qqqq"),
    ("bool", "int", "True", "qqqq"),
    ("str", "str | None", "'a'", "qqqq"),
    ("str", "Literal['a']", "'a'", "qqqq"),
    ("float", "Any", "0.1", "qqqq"),
    ("list[int]", "Sequence[float]", "[1]", "qqqq"),
    ("Point", "Both", "{'x': 1}", "qqqq"),
    ("float", "float | Decimal", "0.1", "qqqq"),
    ("str", "str | UUID", "'0' * 32", "qqqq"),
]


def release(hint, value, **others):
    return load(PROGRAM.format(**dict.fromkeys(NAMES, hint) | others, value=value))


@pytest.mark.nightly_after(32)
@pytest.mark.parametrize("place", NAMES)
@pytest.mark.parametrize(("before", "after", "value", "outcomes"), EDITS)
def test_other_annotation_is_refused_or_named_unless_it_is_harmless(before, after, value, outcomes, place, caplog):
    old, new = release(before, value), release(before, value, **{place: after})
    cluster = Members(old.Store)
    cluster.call(old.Store.put(old.value))
    caplog.clear()
    try:
        cluster.restart(0, new.Store, snapshots=place != "parameter")
    except EditedClassError as error:
        outcome, text = "refused", str(error)
    else:
        text = "".join(each.message for each in caplog.records if each.name == "copycat.resource.edits")
        outcome = "warned" if text else "quiet"

    assert outcome == OUTCOMES[outcomes[[*NAMES].index(place)]], text
    assert outcome == "quiet" or NAMES[place] in text or "keys" in text


@pytest.mark.parametrize("snapshots", [False, True])
@pytest.mark.parametrize(("before", "after", "value"), [each[:3] for each in EDITS[:9]])
def test_union_that_a_refusal_advises_keeps_the_values(before, after, value, snapshots):
    old, new = release(before, value), release(f"{before} | {after}", value)
    cluster = Members(old.Store)
    cluster.call(old.Store.put(old.value))

    cluster.restart(0, new.Store, snapshots=snapshots)

    (store,) = cluster.machines
    store.seen = (passed := []).append
    cluster.advance(2000)
    assert [*map(repr, (store.value, store.box.value, *passed))] == [repr(old.value)] * 3


@pytest.mark.parametrize(("annotation", "is_refused"), [("", True), (": Decimal", True), (": float | Decimal", False)])
def test_initial_value_stands_for_a_missing_annotation(annotation, is_refused):
    def store(value, declaration=""):
        body = f"{declaration}\n    def __init__(self): self.total = {value}\n    box: Box"
        return load(PROGRAM.replace("box: Box", body).format(**dict.fromkeys([*NAMES, "value"], "int"))).Store

    cluster = Members(store("0.0"))
    edited = store("Decimal(0)", annotation and f"total{annotation}")

    if is_refused:
        with pytest.raises(EditedClassError, match=r"Store.total .* write float \| Decimal"):
            cluster.restart(0, edited, snapshots=True)
    else:
        cluster.restart(0, edited, snapshots=True)


def test_renamed_attribute_of_a_hook_is_named(caplog):
    hook = PROGRAM.replace("value: {field}", "value: int\n    def __post_init__(self): self.{field} = 0")
    old, new = (load(hook.format(**dict.fromkeys([*NAMES, "value"], "int") | {"field": n})) for n in ("hits", "uses"))

    Members(old.Store).restart(0, new.Store)

    assert "Box no longer sets 'hits'" in caplog.text
    assert "restore that name" in caplog.text
