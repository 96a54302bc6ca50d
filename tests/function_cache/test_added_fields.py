"""Tests that a stored record is a miss if it lacks a field of its class, and a hit otherwise."""

import collections
import dataclasses
import inspect
from datetime import datetime
from typing import Annotated, Any, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pytest

from copycat import FunctionCache
from copycat.errors import DecodeError
from copycat.function_cache import results
from copycat.function_cache.results import ResultEncoding, StoredResult
from copycat.io.serializer import Serializer
from copycat.io.unknown_fields import ValueTree
from tests.function_cache.support import Cat, returning

attrs = pytest.importorskip("attrs")
pydantic = pytest.importorskip("pydantic")


def struct(**options):
    return lambda names: msgspec.defstruct("Item", [(name, int, 0) for name in names], frozen=True, **options)


def model(names, **others):
    config = pydantic.ConfigDict(frozen=True)
    return pydantic.create_model("Item", __config__=config, **dict.fromkeys(names, (int, 0)), **others)


KINDS = {
    "dataclass": lambda names: dataclasses.make_dataclass("Item", [(name, int, 0) for name in names], frozen=True),
    "attrs": lambda names: attrs.make_class("Item", {name: attrs.field(default=0) for name in names}, frozen=True),
    "model": model,
    "Struct": struct(omit_defaults=True, rename="upper", tag=True),
}


def holder(make):
    def place(cls, item):
        outer = make(cls)
        return outer, outer(part=[item])

    return place


PLACES = {
    "top": lambda cls, item: (cls, item),
    "containers": lambda cls, item: (dict[str, tuple[int, list[cls | None]]], {"a": (1, [None, item])}),
    "dataclass": holder(lambda cls: dataclasses.make_dataclass("Outer", [("part", list[cls])])),
    "model": holder(lambda cls: pydantic.create_model("Outer", part=(list[cls], ...), __config__=ARBITRARY)),
    "TypedDict": holder(lambda cls: TypedDict("Outer", {"part": list[cls]})),
}
ARBITRARY = pydantic.ConfigDict(arbitrary_types_allowed=True)


def encoding_for(hint, serializer=None):
    return ResultEncoding(encoding_for, inspect.Signature(return_annotation=hint), serializer or Serializer())


def store(encoding, result, label=""):
    return StoredResult.parse(encoding.encode(result, label)[0].data)


def is_hit(encoding, stored):
    try:
        encoding.decode(stored)
    except DecodeError:
        return False
    return True


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", KINDS)
def test_only_an_added_or_renamed_field_makes_a_miss(kind, place):
    def release(names):
        cls = KINDS[kind](names)
        hint, result = PLACES[place](cls, cls(a=1))
        return encoding_for(hint), result

    stored = store(*release("ab"))
    of_earlier_release = dataclasses.replace(stored, fingerprint=b"")

    for entry in (stored, of_earlier_release):
        hits = {names: is_hit(release(names)[0], entry) for names in ("ab", "ba", "a", "abc", "ac")}
        assert hits == {"ab": True, "ba": True, "a": True, "abc": False, "ac": False}


def test_entry_of_other_classes_is_examined_only_at_its_first_hit(monkeypatch):
    examined = []
    monkeypatch.setattr(results, "ValueTree", lambda *arguments: examined.append(1) or ValueTree(*arguments))
    monkeypatch.setattr(results, "COMPLETE_ENTRIES_MAX", 2)
    short, own, long = map(KINDS["dataclass"], ("a", "ab", "abc"))
    reader = encoding_for(own)
    first, second, third = (store(encoding_for(long), long(number)) for number in range(3))
    lacking = store(encoding_for(short), short(0))

    assert [is_hit(reader, each) for each in (first, lacking, second) * 2] == [True, False, True] * 2
    assert len(examined) == 4
    assert [is_hit(reader, each) for each in (third, first)] == [True, True]  # the reader has forgotten the first
    assert len(examined) == 6


def test_field_at_the_end_of_an_array_like_struct_makes_a_miss():
    old, new = map(struct(array_like=True), ("a", "ab"))
    stored = store(encoding_for(old), old(1))

    assert [is_hit(encoding_for(each), stored) for each in (old, new)] == [True, False]


@pytest.mark.parametrize("is_in_model", [False, True])
def test_added_field_of_a_named_tuple_makes_a_miss(is_in_model):
    def release(names):
        cls = collections.namedtuple("Point", names, defaults=[0])
        return pydantic.create_model("Place", point=(cls, ...)) if is_in_model else cls

    old = release("x")
    stored = store(encoding_for(old), old(point=(1,)) if is_in_model else (1,))

    assert [is_hit(encoding_for(release(names)), stored) for names in ("x", "x y")] == [True, False]


@pytest.mark.parametrize("wrap", [lambda item: [item], lambda item: {item}, lambda item: {item: 1}])
def test_added_field_of_a_registered_class_makes_a_miss_without_an_annotation(wrap):
    def release(names):
        encoding = encoding_for(Any, serializer := Serializer())
        store(encoding, "a call before the registration")
        serializer.register(cls := KINDS["dataclass"](names), id=2000)
        return encoding, wrap(cls(1))

    stored = store(*release("a"))

    assert [is_hit(release(names)[0], stored) for names in ("a", "ab")] == [True, False]


def test_record_whose_encoding_omits_fields_is_a_hit_until_it_gets_another():
    def unset(names):
        return msgspec.defstruct("Item", [(name, int | msgspec.UnsetType, msgspec.UNSET) for name in names])

    for make in (unset, lambda names: model(names, invalid_default=(str, None))):
        old, same, new = map(make, ("ab", "ab", "abc"))
        stored = store(encoding_for(old), old(a=1))

        assert [is_hit(encoding_for(each), stored) for each in (same, new)] == [True, False]


@pytest.mark.parametrize("label", ["", "7:variant"])
@pytest.mark.parametrize("kind", ["dataclass", "attrs", "model"])
def test_returned_dict_is_stored_with_all_fields_of_its_record(kind, label):
    stored = store(encoding_for(list[KINDS[kind]("abc")]), [{"a": 1}], label)

    assert stored.label == label
    assert Serializer().decode_value(stored.data) == [[{"a": 1, "b": 0, "c": 0}]]
    assert is_hit(encoding_for(list[KINDS[kind]("ab")]), stored)


async def test_model_from_a_dict_keeps_its_unset_fields_and_its_zone(memoize):
    noon = datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Oslo"))
    function = returning(memoize, model("a", at=(datetime, ...)), {"at": noon}, calls := [])

    for result in (await function(), await function()):
        assert (result.model_fields_set, result.at.tzinfo) == ({"at"}, noon.tzinfo)
    assert len(calls) == 1


async def test_dict_for_a_model_whose_validator_changes_values_is_cached(memoize):
    cents = Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]
    function = returning(memoize, model("a", price=(cents, ...)), {"price": 2}, calls := [])

    assert [(await function()).price for _ in range(2)] == [200, 200]
    assert len(calls) == 1


async def test_miss_replaces_the_entry_so_that_both_releases_then_hit(cc):
    older = dataclasses.make_dataclass("Cat", [("name", str)])
    calls = []
    old, new = (
        returning(lambda name: FunctionCache(cc).memoize(name=name, ttl=None), type(result), result, calls)
        for result in (older("Tom"), Cat("Tom", 6.0))
    )

    assert [await each() for each in (old, new, old, new)] == [older("Tom"), Cat("Tom", 6.0)] * 2
    assert len(calls) == 2
