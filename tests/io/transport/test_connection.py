"""Tests of fair queueing among senders that share a connection.

Each sender's frames stay in order, senders take turns, and senders with little data go first.
"""

import asyncio
from typing import Any

from copycat.io.transport.connection import (
    BUFFERED_BYTES_MAX_FOR_BYPASS,
    QUEUE_BYPASS_BYTES_PER_SENDER,
    SENDER_BYTES_PER_ROUND,
    FairQueue,
    FramedConnection,
)
from copycat.io.transport.frame import PREAMBLE, FrameDecoder, encode_frame, encode_pong
from copycat.io.transport.group import ConnectionGroup, Limits

TOGETHER = 1000


class Pipe:
    """A connection with room for so many bytes. It notices when it is flushed."""

    def __init__(self, room: int) -> None:
        self.room = room
        self.buffered_bytes = 0
        self.writable = True
        self.sent: list[bytes] = []

    def send_many(self, frames: list[bytes]) -> None:
        self.sent += frames
        self.room -= sum(map(len, frames))
        self.buffered_bytes += sum(map(len, frames))

    def flush(self) -> None:
        self.writable = self.room > 0

    def read(self, room: int) -> None:
        self.buffered_bytes, self.room, self.writable = 0, room, True

    def take(self) -> str:
        """Who has sent since the last look, a letter for each frame."""
        sent, self.sent = self.sent, []
        return "".join(chr(frame[0]) for frame in sent)


def made(room: int) -> tuple[FairQueue, Any]:
    pipe: Any = Pipe(room)
    return FairQueue(pipe, flush_threshold_bytes=TOGETHER), pipe


def test_small_frames_are_written_immediately_and_share_one_flush() -> None:
    queue, pipe = made(room=1)
    queue.send("a", [b"a" * 10])
    queue.send("b", [b"b" * 10, b"b"])
    assert pipe.take() == "abb"
    assert pipe.writable  # not flushed: there may come more
    queue.send("a", [b"a" * TOGETHER])
    assert not pipe.writable
    assert not queue.sender_queues


def test_senders_get_equal_byte_shares_per_round_and_keep_their_order() -> None:
    queue, pipe = made(room=1)
    queue.send("x", [b"x" * SENDER_BYTES_PER_ROUND])
    half, double = SENDER_BYTES_PER_ROUND // 2, 2 * SENDER_BYTES_PER_ROUND
    queue.send("a", [b"a" * half] * 6)
    queue.send("b", [b"b" * double] * 3)
    queue.send("a", [b"A"])  # little, but behind its own
    assert pipe.take() == "x"
    pipe.read(1 << 30)
    queue.send_queued_frames()
    assert pipe.take() == "aabaaaabAb"
    assert not queue.sender_queues


def test_sender_with_a_large_backlog_does_not_starve_other_senders() -> None:
    queue, pipe = made(room=SENDER_BYTES_PER_ROUND)
    queue.send("a", [b"a" * SENDER_BYTES_PER_ROUND] * 50)
    assert pipe.take() == "a"
    queue.send("b", [b"b" * SENDER_BYTES_PER_ROUND] * 2)
    for _ in range(4):
        pipe.read(SENDER_BYTES_PER_ROUND)
        queue.send_queued_frames()
    assert pipe.take() == "abab"


def test_small_frames_skip_the_queue_until_their_byte_allowance_is_used() -> None:
    queue, pipe = made(room=1)
    queue.send("a", [b"a" * SENDER_BYTES_PER_ROUND])
    queue.send("a", [b"a" * SENDER_BYTES_PER_ROUND])
    queue.send("b", [b"b" * QUEUE_BYPASS_BYTES_PER_SENDER])
    queue.send("b", [b"b"])
    queue.send("c", [b"c"])
    assert pipe.take() == "abc"
    pipe.read(1)
    queue.send_queued_frames()
    queue.send("b", [b"b"])
    assert pipe.take() == "a"  # it is next
    pipe.buffered_bytes = BUFFERED_BYTES_MAX_FOR_BYPASS + 1
    queue.send("d", [b"d"])
    assert pipe.take() == ""  # too many have said a little
    pipe.read(1 << 30)
    queue.send_queued_frames()
    assert pipe.take() == "bbd"


def test_forget_removes_and_returns_the_queued_frames_of_a_sender() -> None:
    queue, pipe = made(room=1)
    queue.send("x", [b"x" * SENDER_BYTES_PER_ROUND])
    queue.send("a", [b"a" * SENDER_BYTES_PER_ROUND, b"1"])
    queue.send("b", [b"b" * SENDER_BYTES_PER_ROUND])
    assert queue.remove_sender("a") == [b"a" * SENDER_BYTES_PER_ROUND, b"1"]
    assert queue.remove_sender("a") == []
    pipe.read(1 << 30)
    queue.send_queued_frames()
    assert pipe.take() == "xb"


# -- to a side that takes large frames in parts ------------------------------------------------------------------------


class Wire(asyncio.Transport):
    """Takes what is written, and decodes it as the other side does."""

    def __init__(self) -> None:
        super().__init__()
        self.decoder = FrameDecoder()
        self.frames: list[bytes] = []

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.frames += self.decoder.feed(bytes(data))

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0


def shared() -> tuple[FairQueue, FramedConnection, Wire]:
    wire = Wire()
    connection = FramedConnection(ConnectionGroup(Limits()), lambda *_: None, accept=lambda *_: b"")
    connection.connection_made(wire)
    connection.data_received(PREAMBLE + encode_frame(b"hello"))
    connection.enable_flow_control()
    wire.frames.clear()
    return FairQueue(connection, flush_threshold_bytes=TOGETHER), connection, wire


def echo(connection: FramedConnection, wire: Wire) -> None:
    """The other side has read everything."""
    marks, wire.decoder.received_pings = wire.decoder.received_pings, []
    connection.data_received(b"".join(map(encode_pong, marks)))


async def test_small_frame_overtakes_a_large_frame_but_large_frames_stay_in_order() -> None:
    queue, connection, wire = shared()
    connection.on_writable.append(lambda _: queue.send_queued_frames())
    first, second, small = b"1" * (1 << 20), b"2" * (1 << 20), b"s" * QUEUE_BYPASS_BYTES_PER_SENDER
    queue.send("a", [first])
    queue.send("b", [second])
    assert not connection.writable
    assert wire.frames == []
    queue.send("c", [small])
    connection.flush()
    assert wire.frames == [small]
    queue.send("c", [small, small])  # more than may go ahead: it has its share between the parts
    while queue.sender_queues:
        echo(connection, wire)
    assert wire.frames == [small, small, small, first, second]


async def test_forget_cancels_a_partially_sent_frame() -> None:
    queue, connection, wire = shared()
    queue.send("a", [b"a" * (1 << 20)])
    queue.send("b", [b"b" * (1 << 20)])
    assert queue.remove_sender("a") == [b"a" * (1 << 20)]
    assert not wire.decoder.has_partial_frame
    while queue.sender_queues:
        echo(connection, wire)
        queue.send_queued_frames()
    assert wire.frames == [b"b" * (1 << 20)]
    queue.send("a", [b"a" * (1 << 20)])
    queue.remove_all_senders()
    assert not queue.sender_queues
    assert not wire.decoder.has_partial_frame
