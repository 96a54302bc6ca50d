"""Tests that the fast path for encoding and decoding plain arguments matches the general path."""

from itertools import product
from typing import Any

import msgspec
import pytest

from copycat.errors import DecodeError, SerializationError
from copycat.io.serializer import Serializer
from copycat.resource import StateMachine, command


class Taker(StateMachine, name="test.taker"):
    """Has a command for each kind of parameters."""

    @command
    def number(self, a: int) -> None: ...

    @command
    def text(self, a: str, b: bytes | None = None) -> None: ...

    @command
    def either(self, a: int | str | None, b: bool = True) -> None: ...


METHODS = [Taker.number, Taker.text, Taker.either]
VALUES: list[Any] = [
    0,
    -1,
    2**63,
    2**64 - 1,
    2**64,
    1.0,
    1.5,
    True,
    None,
    "",
    "ä" * 300,
    "\ud800",
    b"",
    b"x" * 70_000,
    [1],
    (1,),
]
ROWS: list[Any] = [(), *((value,) for value in VALUES), *product(VALUES, [None, b"b", False, 1]), 5, [1], (1, 2, 3)]


def outcome(function: Any, *arguments: Any) -> Any:
    try:
        found = function(*arguments)
    except (DecodeError, SerializationError) as error:
        return type(error), str(error)
    return found, [*map(type, found)]


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS, ids=str)
def test_fast_argument_decoder_matches_general_decoder(method: Any) -> None:
    serializer = Serializer()
    read = method.reader(serializer)
    for row in ROWS:
        try:
            data = serializer.encode_value(row)
        except SerializationError:
            continue
        assert outcome(read, data) == outcome(method.read, serializer, data)
        for damaged in (data[:-1], data + b"\x00", b"\xc7\x01" + data[2:], data[:1], b""):
            assert outcome(read, damaged) == outcome(method.read, serializer, damaged)


def test_fast_decoder_falls_back_on_malformed_rows() -> None:
    serializer, read = Serializer(), Taker.number.reader(Serializer())
    for body in (b"\x91\x01", b"\x91\x01\x02", b"\x01"):
        for code in (1, 2, 3):
            data = msgspec.msgpack.encode(msgspec.msgpack.Ext(code, body))
            assert outcome(read, data) == outcome(Taker.number.read, serializer, data)


def test_fast_argument_encoder_matches_general_encoder() -> None:
    serializer = Serializer()
    for row in ROWS:
        if isinstance(row, tuple) and all(type(each) in (int, str, bytes, bool, type(None)) for each in row):
            assert outcome(serializer.encode_row, row) == outcome(serializer.encode_value, row)
