"""Tests of the decoding of operations, and of snapshot chunks: each is readable alone, and a record may span them."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from copycat.errors import ProtocolError
from copycat.raft.protocol import wire
from copycat.raft.protocol.wire import (
    CHUNK_BYTES,
    FRAGMENT_BYTES,
    FRAGMENT_KIND,
    decode_chunks,
    encode_chunks,
    encode_msgpack,
)

HEAD_BYTES = 16  # of a piece and of a chunk

sizes = st.sampled_from(
    [0, 1, 5_000, CHUNK_BYTES - 8, CHUNK_BYTES, FRAGMENT_BYTES - 8, FRAGMENT_BYTES, 2 * FRAGMENT_BYTES + 3]
)


@pytest.mark.long
@given(st.lists(sizes, max_size=8))
def test_records_of_any_size_round_trip_through_bounded_chunks(lengths: list[int]) -> None:
    records: list[list[Any]] = [[number + 1, bytes(length), "text"] for number, length in enumerate(lengths)]
    chunks = list(encode_chunks(records))

    assert list(decode_chunks(chunks)) == records
    assert all(len(chunk) >= CHUNK_BYTES for chunk in chunks[:-1])
    assert all(0 < len(chunk) < CHUNK_BYTES + FRAGMENT_BYTES + HEAD_BYTES for chunk in chunks)


def test_chunks_are_encoded_lazily() -> None:
    made: list[int] = []

    def records() -> Any:
        for number in range(1, 1000):
            made.append(number)
            yield [number, bytes(1000)]

    chunks = encode_chunks(records())
    assert made == []
    next(chunks)
    assert len(made) == CHUNK_BYTES // 1000 + 1


def test_chunk_can_be_decoded_without_earlier_chunks() -> None:
    chunks = list(encode_chunks([number, bytes(1000)] for number in range(1, 200)))

    (first, _), *_ = decode_chunks(chunks[1:])
    assert first == CHUNK_BYTES // 1000 + 2


@pytest.mark.parametrize(
    "records",
    [
        [[FRAGMENT_KIND, b"\x91", True]],
        [[FRAGMENT_KIND, b"\x91", True], [1, 2]],
        [[FRAGMENT_KIND, b"\xc1", False]],
        [[FRAGMENT_KIND, "text", False]],
        [[FRAGMENT_KIND, b"\x90"]],
        [1],
        {"a": 1},
    ],
)
def test_malformed_chunks_raise_protocol_error(records: Any) -> None:
    with pytest.raises(ProtocolError):
        list(decode_chunks([encode_msgpack(records)]))


@pytest.mark.slow
@given(st.binary(max_size=50))
def test_arbitrary_bytes_decode_to_records_or_raise_protocol_error(data: bytes) -> None:
    try:
        records = list(decode_chunks([data]))
    except ProtocolError:
        return
    assert all(type(record) is list for record in records)


@pytest.mark.parametrize("argument", [[], [b"a", b"b"], ["a"], [b"a", 1], [[b"a"]]], ids=repr)
def test_list_of_keys_skips_the_depth_check(argument: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    checked: list[object] = []
    monkeypatch.setattr(wire, "_exceeds_depth", lambda values, _: checked.append(values))
    operations = [[1, 0, 33, argument]]
    assert wire.decode_operations(encode_msgpack(operations)) == operations
    assert checked == ([] if all(type(each) is bytes for each in argument) else operations)
