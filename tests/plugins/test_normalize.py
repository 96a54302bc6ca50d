"""Plug-ins accept the keys, values and timeouts that Redis clients accept."""

import random
from collections import OrderedDict, defaultdict, namedtuple
from datetime import timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from math import inf, nan

import pytest

from copycat import PersistenceMode
from copycat.errors import ConfigurationError, SerializationError
from copycat.io.serializer import Serializer
from copycat.plugins import key_text, original_key, plain_value, stored_key, stored_prefix, stored_ttl
from copycat.resource.entries import encode_lifetime


class Html(str):
    def __str__(self):
        return self


class Mixed(str, Enum):  # noqa: UP042  # its str() is "Mixed.PAID"
    PAID = "paid"


class Text(StrEnum):
    PAID = "paid"


class Number(IntEnum):
    ONE = 1


class Bare(Enum):
    PAID = "paid"


@pytest.mark.parametrize("key", ["é", Html("<p>"), Mixed.PAID, Text.PAID, Number.ONE, 7, 1.5, "é".encode(), b"\xff"])
def test_key_text_matches_redis_key_encoding(key):
    encoder = pytest.importorskip("redis.connection").Encoder("utf-8", "strict", False)
    assert type(key_text(key)) is str
    assert key_text(key).encode(errors="surrogateescape") == encoder.encode(key)


@pytest.mark.parametrize("key", [None, True, ("a",)])
def test_stored_key_rejects_unsupported_types(key):
    with pytest.raises(SerializationError, match="convert it to str"):
        stored_key(key)


@pytest.mark.parametrize("key", ["", "a" * 4095, "é" * 2047 + "a", "\ufffddcff", "\0"], ids=len)
def test_stored_key_leaves_valid_map_keys_unchanged(key):
    assert stored_key(key) == key
    assert original_key(key) == (key, True)


def test_stored_key_encoding_is_stable_across_releases():
    digest = "d76edf051366ef7ec1a4753c3d4d47852d4cd2ca107b6f078cd5f9094a62b10e"
    assert stored_key("a\udcff") == f"a\ufffddcff~sha256~{digest}"
    assert stored_key("a" * 4096).startswith("a" * 4023 + "~sha256~c93eee2d")


@pytest.mark.slow
def test_stored_keys_are_unique_encodable_and_searchable_by_prefix():
    choices = random.Random(1)
    letters = ["a", "é", "😀", "\udcff", "\ud83d", "\ude00", "\ufffd", "dcff", "\n"]
    keys = {
        "a" * choices.choice([0, 4015, 4090]) + "".join(choices.choices(letters, k=choices.randrange(8)))
        for _ in range(600)
    }
    assert len(set(map(stored_key, keys))) == len(keys)
    serializer = Serializer()
    for key in keys:
        stored = stored_key(key)
        serializer.encode_key(stored)
        assert stored_key(stored) == stored
        assert stored.startswith(stored_prefix(key))
        text, is_complete = original_key(stored)
        assert key.startswith(text)
        assert is_complete == (text == key)
        assert is_complete or len(text) > 4000
        assert len(stored_key(key, 100).encode()) <= 100


def test_plain_value_converts_subclasses_to_builtin_types():
    point = namedtuple("Point", "x y")
    subclasses = [type("Sub", (kind,), {})(each) for kind, each in [(float, 1.5), (bytes, b"b"), (list, [Bare.PAID])]]
    value = OrderedDict(
        {Mixed.PAID: [Html("<p>"), Number.ONE, point(1, True)], "more": defaultdict(list, a=subclasses)}
    )
    expected = {"paid": ["<p>", 1, (1, True)], "more": {"a": [1.5, b"b", ["paid"]]}}
    assert Serializer().encode_value(plain_value(value)) == Serializer().encode_value(expected)


def test_plain_value_preserves_registered_types():
    serializer = Serializer().register(Text, id=1)
    kept, converted = plain_value([Text.PAID, Mixed.PAID], serializer.is_registered)
    assert (type(kept), type(converted)) == (Text, str)


def test_plain_value_rejects_circular_reference():
    value = []
    value.append(value)
    with pytest.raises(SerializationError, match="contains itself"):
        plain_value(value)


@pytest.mark.parametrize("timeout", [inf, 10**10, 10**400, timedelta.max], ids=["inf", "long", "huge", "timedelta"])
def test_stored_ttl_clamps_very_long_timeout_to_maximum(timeout):
    milliseconds, _ = encode_lifetime(stored_ttl(timeout), PersistenceMode.PERSISTENT)
    assert milliseconds > 99 * 365 * 86_400_000


def test_stored_ttl_converts_timeouts_to_seconds_and_rejects_invalid_values():
    timeouts = [1, "2", Decimal("0.5"), timedelta(minutes=1), -1, -inf, -(10**400)]
    assert list(map(stored_ttl, timeouts)) == [1, 2, 0.5, 60, 0, 0, 0]
    for timeout in (nan, None, "soon"):
        with pytest.raises(ConfigurationError, match="a number of seconds"):
            stored_ttl(timeout)
