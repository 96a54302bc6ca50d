"""Tests that keys and values convert to standard JSON and back to identical bytes."""

import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from math import inf, nan
from typing import Any
from uuid import UUID

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from copycat.adapters.json_form import key_from_json, key_to_json, snapshot_part_to_json, value_from_json, value_to_json
from copycat.errors import CopycatError, DecodeError
from copycat.io.serializer import Serializer


class Color(Enum):
    RED = 1


class Point(msgspec.Struct, frozen=True):
    x: int
    y: Any


SERIALIZER = Serializer().register(Color, id=2000).register(Point, id=2001)

uuids = st.uuids()
key_leaves = st.text() | st.binary(max_size=20) | st.integers() | st.booleans() | uuids | st.just(Color.RED)
keys = st.recursive(key_leaves, lambda inner: st.lists(inner, max_size=3).map(tuple), max_leaves=6)

leaves = st.one_of(
    *(st.none(), st.booleans(), st.integers(), st.floats(), st.text(), st.binary(max_size=20), uuids),
    *(
        st.decimals(allow_nan=False),
        st.datetimes(timezones=st.none() | st.just(UTC)),
        st.dates(),
        st.times(),
        st.timedeltas(),
    ),
    *(st.just(Color.RED), st.fractions(), st.complex_numbers(allow_nan=False)),
    st.sampled_from([Decimal("NaN"), "$bytes", 2**63, 2**64, -(2**63) - 1, 1e16, -0.0]),
)
hashable = st.recursive(leaves, lambda inner: st.lists(inner, max_size=3).map(tuple), max_leaves=4)
names = st.text(max_size=5) | st.sampled_from(["$", "$bytes", "$tuple"])
values = st.recursive(
    leaves,
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.lists(inner, max_size=4).map(tuple),
        st.dictionaries(names, inner, max_size=3),
        st.dictionaries(hashable, inner, max_size=3),
        st.sets(hashable, max_size=3),
        st.frozensets(hashable, max_size=3),
        st.builds(Point, st.integers(), inner),
    ),
    max_leaves=10,
).filter(lambda value: value is not None)


def through_json(shown: Any) -> Any:
    """What a program has that reads a line, and writes one again, with the json of the standard library."""
    return msgspec.json.decode(json.dumps(json.loads(msgspec.json.encode(shown))))


@pytest.mark.long
@settings(max_examples=150, deadline=None, derandomize=True)
@given(values)
def test_value_round_trips_through_json_to_identical_bytes(value: Any) -> None:
    data = SERIALIZER.encode_value(value)
    shown = value_to_json(data)

    assert value_from_json(through_json(shown)) == data
    assert '{"$raw"' not in msgspec.json.encode(shown).decode()


@pytest.mark.long
@settings(max_examples=80, deadline=None, derandomize=True)
@given(keys)
def test_key_round_trips_through_json_to_identical_bytes(key: Any) -> None:
    data = SERIALIZER.encode_key(key)
    shown = key_to_json(data)

    assert key_from_json(through_json(shown)) == data
    assert '{"$raw"' not in msgspec.json.encode(shown).decode()


@pytest.mark.slow
@pytest.mark.parametrize("body", [b"", b"\x00", b"\x91\x01", b"\xff" * 3, b"\x7f" * 12, b"\x80" * 16], ids=bytes.hex)
def test_unknown_or_malformed_extension_round_trips_through_json(body: bytes) -> None:
    for code in range(256):
        data = bytes([0xC7, len(body), code]) + body

        assert value_from_json(through_json(value_to_json(data))) == data
        assert key_from_json(through_json(key_to_json(data))) == data


@pytest.mark.slow
@settings(max_examples=80, deadline=None, derandomize=True)
@given(st.binary(max_size=40))
@example(b"\xd4\x00\x00")  # an unknown extension type
@example(b"\xd4\x0a\x00")  # a truncated timedelta
@example(b"\xc7\x0c\x0a" + b"\x7f" * 12)  # a timedelta that is out of range
def test_arbitrary_bytes_round_trip_through_json(data: bytes) -> None:
    assert value_from_json(through_json(value_to_json(data))) == data
    assert key_from_json(through_json(key_to_json(data))) == data


@pytest.mark.parametrize(
    "value", ["मराठी, 中文, עברית, 😀", 41, -1.5, True, [1, [None, "two"]], {"name": "ann", "tags": ["a", "b"]}, {}, ""]
)
def test_json_native_values_are_shown_unchanged(value: Any) -> None:
    assert value_to_json(SERIALIZER.encode_value(value)) == value


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (b"\x00\xff", {"$bytes": "AP8="}),
        (2**64, {"$int": "18446744073709551616"}),
        (nan, {"$float": "nan"}),
        (-inf, {"$float": "-inf"}),
        ((1, ("a",)), {"$tuple": [1, {"$tuple": ["a"]}]}),
        ({2, 1}, {"$set": [1, 2]}),
        (frozenset({1}), {"$frozenset": [1]}),
        ({1: "a"}, {"$dict": [[1, "a"]]}),
        ({"$bytes": "AP8="}, {"$dict": [["$bytes", "AP8="]]}),
        (Decimal("1.50"), {"$decimal": "1.50"}),
        (UUID(int=7), {"$uuid": "00000000-0000-0000-0000-000000000007"}),
        (datetime(2020, 1, 2, tzinfo=UTC), {"$datetime": "2020-01-02T00:00:00+00:00"}),
        (date(2020, 2, 29), {"$date": "2020-02-29"}),
        (time(1, 2, 3), {"$time": "01:02:03"}),
        (timedelta(days=1, microseconds=5), {"$timedelta": [1, 0, 5]}),
        (Color.RED, {"$registered": [2000, "RED"]}),
        (Point(1, (2,)), {"$registered": [2001, {"x": 1, "y": {"$tuple": [2]}}]}),
        (Fraction(1, 2), {"$registered": [176, {"$bytes": "AAAAA5IBAg=="}]}),
    ],
)
def test_non_json_values_are_shown_with_a_type_tag(value: Any, shown: Any) -> None:
    assert value_to_json(SERIALIZER.encode_value(value)) == shown


def test_enum_key_is_shown_with_an_enum_tag() -> None:
    assert key_to_json(SERIALIZER.encode_key((Color.RED, 1))) == {"$tuple": [{"$enum": [2000, "RED"]}, 1]}


def test_encoded_state_machine_attribute_is_shown_decoded() -> None:
    part = SERIALIZER.encode_state(["balance", SERIALIZER.encode_state({"ann": (1,)})])

    assert snapshot_part_to_json(part) == ["balance", {"$encoded": {"ann": {"$tuple": [1]}}}]
    assert value_from_json(snapshot_part_to_json(part)) == part


@pytest.mark.parametrize(
    "shown",
    [
        {"$unheard": 1},
        {"$bytes": "not base64!"},
        {"$bytes": 1},
        {"$int": "seven"},
        {"$float": "1.5"},
        {"$tuple": "ab"},
        {"$set": [[1]]},
        {"$set": [{"a": 1}]},
        {"$dict": [["a"]]},
        {"$dict": [[["a"], 1]]},
        {"$decimal": "a lot"},
        {"$date": "2020-02-30"},
        {"$datetime": 7},
        {"$timedelta": [1]},
        {"$registered": [[], 1]},
        {"$registered": 7},
    ],
)
def test_invalid_json_notation_for_a_value_raises_decode_error(shown: Any) -> None:
    with pytest.raises(DecodeError):
        value_from_json(shown)
    with pytest.raises(DecodeError):
        value_from_json([{"in": shown}])


@pytest.mark.parametrize(
    "shown",
    [
        *(None, 1.5, [1], {}, {"a": 1}, {"$float": "nan"}, {"$bytes": "!"}, {"$int": "x"}, {"$uuid": "x"}),
        *(
            {"$tuple": 1},
            {"$tuple": [None]},
            {"$enum": [70000, "RED"]},
            {"$enum": [1]},
            "x" * 4096,
            {"$tuple": ["x" * 4095]},
        ),
    ],
)
def test_invalid_json_notation_for_a_key_is_refused(shown: Any) -> None:
    with pytest.raises(CopycatError):
        key_from_json(shown)
