"""Micro-benchmarks of encoding and decoding frames, operations, results and append messages."""

from collections.abc import Callable
from functools import partial
from typing import Any

from benchmarks.harness.micro import Timer, micro_benchmark, time_with_pyperf
from copycat.collections.map_machine import PUT
from copycat.io.serializer import encode_key, encode_value
from copycat.io.transport.frame import PREAMBLE, FrameDecoder, encode_frame, encode_frames
from copycat.raft.protocol.message_wire import decode_append, encode_append
from copycat.raft.protocol.wire import (
    HEADER_BATCH,
    Tag,
    decode_operations,
    decode_results,
    encode_operations,
    encode_results,
    unpack,
)

LARGE_BATCH_SIZE = 256
SAMPLE_VALUE = bytes(100)


def put_operations(count: int) -> list[list[Any]]:
    """Return `count` put operations with 100-byte values, in the list form that is encoded for the wire."""
    return [[7, 1, PUT, encode_key(f"user-{number}"), encode_value(SAMPLE_VALUE), 0, 0] for number in range(count)]


def encoded_batch(count: int) -> bytes:
    """Encode a batch message that contains `count` puts."""
    return HEADER_BATCH.pack(Tag.BATCH, 1, 1, 0, count) + encode_operations(put_operations(count))


def decode_frames_timer(payloads: list[bytes]) -> Timer:
    """Create a timer for decoding `payloads` as frames that all arrive in one read."""

    def setup() -> Callable[[], Any]:
        data = encode_frames(payloads)
        decoder = FrameDecoder()
        decoder.feed(PREAMBLE + encode_frame(b"hello"))
        return lambda: decoder.feed(data)

    return Timer(setup, len(payloads))


APPEND_FIELDS = (3, 4711, 3, 1 << 31, 4700, 4711, 815, 250, 1 << 40, False, True)
"""The fields of an append in their order: term, previous index, term and chain, commit index, and so on."""

TIMERS = {
    "frame of 100 B": Timer(lambda: partial(encode_frame, bytes(100))),
    f"read a frame, {LARGE_BATCH_SIZE} at once": decode_frames_timer([bytes(100)] * LARGE_BATCH_SIZE),
    "read a frame, alone": decode_frames_timer([bytes(100)]),
    "header of a batch": Timer(lambda: partial(unpack, HEADER_BATCH, encoded_batch(1))),
    "encode 1 put": Timer(lambda: partial(encode_operations, put_operations(1))),
    f"encode 1 of {LARGE_BATCH_SIZE} puts": Timer(
        lambda: partial(encode_operations, put_operations(LARGE_BATCH_SIZE)), LARGE_BATCH_SIZE
    ),
    "decode 1 put": Timer(lambda: partial(decode_operations, encode_operations(put_operations(1)))),
    f"decode 1 of {LARGE_BATCH_SIZE} puts": Timer(
        lambda: partial(decode_operations, encode_operations(put_operations(LARGE_BATCH_SIZE))), LARGE_BATCH_SIZE
    ),
    f"encode 1 of {LARGE_BATCH_SIZE} results": Timer(
        lambda: partial(encode_results, [SAMPLE_VALUE] * LARGE_BATCH_SIZE), LARGE_BATCH_SIZE
    ),
    f"decode 1 of {LARGE_BATCH_SIZE} results": Timer(
        lambda: partial(decode_results, encode_results([SAMPLE_VALUE] * LARGE_BATCH_SIZE)), LARGE_BATCH_SIZE
    ),
    "encode an append": Timer(lambda: partial(encode_append, APPEND_FIELDS, bytes(4096))),
    "decode an append": Timer(lambda: partial(decode_append, encode_append(APPEND_FIELDS, bytes(4096)))),
}

BENCHMARK = micro_benchmark("wire", "Microseconds for one frame, operation or result.", TIMERS)

if __name__ == "__main__":
    time_with_pyperf("benchmarks.cases.micro.wire", TIMERS)
