"""Tests that integer addition in state machines has the same result on every member, with any msgspec version."""

import msgspec
import pytest

from copycat.resource.state import decode_number


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (msgspec.msgpack.encode("seven"), TypeError),
        (msgspec.msgpack.encode(7.0), TypeError),
        (bytes(10), TypeError),
        (b"\xa1\xff", UnicodeDecodeError),
        (b"\xa5ab", msgspec.DecodeError),
    ],
)
def test_non_integer_value_raises_stable_exception_class(value: bytes, error: type[Exception]) -> None:
    with pytest.raises(Exception) as raised:  # the name of the very class is what members keep
        decode_number(value)
    assert type(raised.value) is error
