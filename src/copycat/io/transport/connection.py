"""The connection class that all transports share: handshake, batching, back-pressure and shutdown.

`FramedConnection` is an asyncio protocol, so the same code runs over a socket, over TLS, and over an in-process pipe
between two event loops. A connection goes through stages, and `_current_frame_handler` is the frame handler of the
current stage. `_handle_handshake` expects the peer's hello. On the client side, `_buffer_frames` then holds frames
until `connect` has returned. After that, the user's own handler is called directly, so a batch of frames on an open
connection costs only one decoding pass and one call.

An exception from user code (handlers, callbacks or `accept`) affects only its own connection.
"""

import asyncio
import logging
import socket
import ssl
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from math import inf
from typing import cast

from copycat.errors import HandshakeError, ProtocolError, TransportError, refusal
from copycat.io.transport.frame import (
    CANCELLATION_FRAGMENT,
    HANDSHAKE_ACCEPTED,
    HANDSHAKE_BYTES_MAX,
    HANDSHAKE_REFUSED,
    HEADER_SIZE,
    PREAMBLE,
    UNFRAGMENTED_BYTES_MAX,
    VERSION,
    FrameDecoder,
    OversizedFrameHandler,
    encode_fragment,
    encode_frame,
    encode_frames,
    encode_ping,
    encode_pong,
)
from copycat.io.transport.group import ConnectionGroup, frame_too_large_error
from copycat.io.transport.transport import Accept, Connection, DialError, FrameHandler, Principal
from copycat.util.open_files import protect_from_forks, unprotect_descriptor
from copycat.util.system import sockets

_log = logging.getLogger(__name__)

# Above this size, `writable` becomes False. It is several socket buffers, so a fast reader never triggers it.
WRITE_HIGH_WATER_BYTES = 1024 * 1024
WRITE_LOW_WATER_BYTES = 256 * 1024
SOCKET_READ_BYTES = 96 * 1024
# A graceful close is aborted after this time, so that a peer that does not read cannot hold the connection open.
CLOSE_TIMEOUT_SECONDS = 5.0
REFUSAL_TEXT_LENGTH_MAX = 1000

QUEUE_DELAY_TARGET_SECONDS = 0.1
"""The target time that a new frame may wait behind data already in flight.

It is short compared with a session timeout, and long compared with an event-loop iteration.
"""

LOW_LATENCY_DELAY_TARGET_SECONDS = 0.025
"""The target queueing delay on a connection that carries small requests alongside a bulk transfer.

This target is lower than QUEUE_DELAY_TARGET_SECONDS, because each small request waits about this long behind the data
in flight. On a high-latency link, the target rises to a third of the link's base round-trip time.
"""

ROUND_TRIPS_BETWEEN_RTT_PROBES, RTT_PROBE_WINDOW_FRACTION = 10, 0.7
"""How often, and how far, the send window is shrunk to empty the network's buffers and remeasure the round-trip time.

This happens only while small frames compete with a bulk transfer: every ROUND_TRIPS_BETWEEN_RTT_PROBES round trips, and
at most once per WINDOW_IDLE_RESET_SECONDS. For one round trip, the window is RTT_PROBE_WINDOW_FRACTION of the size that
keeps the link busy.
"""

WINDOW_BYTES_MIN = 16 << 10
WINDOW_BYTES_INITIAL = 64 << 10
WINDOW_BYTES_MAX = 4 << 20

PING_INTERVAL_BYTES_MIN, PING_INTERVAL_BYTES_MAX = 16 << 10, 64 << 10
"""The minimum and maximum number of bytes between two flow-control pings.

Within these bounds, a ping is sent after every eighth of the send window.
"""

WINDOW_IDLE_RESET_SECONDS = 1.0
"""The idle time after which the send window shrinks back to its initial size, as in TCP's slow start.

The route may have changed while the connection was idle.
"""

PING_NUMBER_MODULUS = 1 << 32


class CongestionWindow:
    """A congestion window that limits a connection's bytes in flight, so that an urgent frame is not delayed for long.

    Kernels, routers and load balancers all buffer data. On a slow link they can hold seconds of data, which nothing can
    overtake, not even a session's keep-alive. The sender therefore inserts numbered pings between its frames, and the
    peer responds with a pong as soon as it reads each ping. The round-trip time shows how fast the link is. The window
    then allows enough data to keep the link busy, plus as much as the link can carry within a short target delay.

    The link's base round-trip time may have been overestimated, because the reverse direction was congested or the peer
    was busy. While the window stays full, no lower time can be measured. So while small frames are waiting, the window
    is periodically shrunk to drain the buffers and measure again.

    Source: S. Shalunov and others, "Low Extra Delay Background Transport (LEDBAT)", RFC 6817, has the same aim.

    Attributes:
        size: The maximum number of bytes in flight.
        acknowledged_bytes: The total number of bytes that the peer is known to have read.
        round_trip_seconds: The round-trip time of the latest ping.
        has_small_frame_bypassed_queue: Set by the sender when a small frame overtakes queued large frames.
    """

    __slots__ = (
        "_base_round_trip_seconds",
        "_last_ping_number",
        "_last_pong_at",
        "_low_latency_until",
        "_next_rtt_probe_at",
        "_ping_interval_bytes",
        "_pings_in_flight",
        "_written_bytes",
        "_written_bytes_at_last_ping",
        "_written_bytes_at_last_rtt_probe",
        "acknowledged_bytes",
        "has_small_frame_bypassed_queue",
        "round_trip_seconds",
        "size",
    )  # fmt: skip

    def __init__(self) -> None:
        self._resize(WINDOW_BYTES_INITIAL)
        self.acknowledged_bytes = 0
        self.round_trip_seconds = 0.0
        self._written_bytes = 0
        self._written_bytes_at_last_ping = 0  # `_written_bytes` when the last ping was sent
        # For each ping without a pong: its number, the bytes written, the bytes in flight, and the send time.
        self._pings_in_flight: deque[tuple[int, int, int, float]] = deque()
        self._last_ping_number = 0
        self._last_pong_at = -inf
        # The round-trip time of a ping on an idle link, or any shorter time that was measured since.
        self._base_round_trip_seconds = inf
        self.has_small_frame_bypassed_queue = False
        self._low_latency_until = self._next_rtt_probe_at = -inf
        self._written_bytes_at_last_rtt_probe = -1  # `_written_bytes` when the window was last drained

    @property
    def is_open(self) -> bool:
        """Whether the bytes in flight are below the window size, so that more data may be sent."""
        return self._written_bytes - self.acknowledged_bytes < self.size

    @property
    def is_awaiting_pong(self) -> bool:
        """Whether a flow-control ping has been sent and its pong has not yet arrived."""
        return bool(self._pings_in_flight)

    @property
    def needs_ping(self) -> bool:
        """Whether a flow-control ping should be sent after the bytes written so far.

        A full window with no ping in flight always needs a ping, because only a pong can free up the window.
        """
        unmarked = self._written_bytes - self._written_bytes_at_last_ping
        return unmarked >= self._ping_interval_bytes or (
            unmarked > 0 and not self._pings_in_flight and not self.is_open
        )

    def add_written_bytes(self, count: int) -> None:
        self._written_bytes += count

    def record_ping_sent(self, now: float) -> int:
        """Record that a flow-control ping is being sent now, and return its sequence number."""
        if not self._pings_in_flight and now > self._last_pong_at + WINDOW_IDLE_RESET_SECONDS:
            self._resize(min(self.size, WINDOW_BYTES_INITIAL))
        self._last_ping_number = (self._last_ping_number + 1) % PING_NUMBER_MODULUS
        self._written_bytes_at_last_ping = self._written_bytes
        self._pings_in_flight.append(
            (self._last_ping_number, self._written_bytes, self._written_bytes - self.acknowledged_bytes, now)
        )
        return self._last_ping_number

    def on_pong(self, number: int, now: float) -> None:
        """Handle a pong: count the bytes sent before its ping as acknowledged, and resize the window from the RTT."""
        marks = self._pings_in_flight
        if all(number != each for each, _, _, _ in marks):
            return  # ignore an unknown ping number
        each, written, in_flight, sent_at = marks.popleft()
        while each != number:
            each, written, in_flight, sent_at = marks.popleft()
        self.acknowledged_bytes = written
        self._last_pong_at = now
        self.round_trip_seconds = rtt = max(now - sent_at, 1e-6)
        if rtt < (1 + RTT_PROBE_WINDOW_FRACTION) / 2 * self._base_round_trip_seconds:
            self._next_rtt_probe_at = now  # the base round-trip time may be lower still, so drain again
        if in_flight < 2 * PING_INTERVAL_BYTES_MIN or rtt < self._base_round_trip_seconds:
            self._base_round_trip_seconds = rtt
        if self.has_small_frame_bypassed_queue:
            self.has_small_frame_bypassed_queue = False
            self._low_latency_until = now + WINDOW_IDLE_RESET_SECONDS
        is_low_latency = now < self._low_latency_until
        delay = (
            min(max(LOW_LATENCY_DELAY_TARGET_SECONDS, self._base_round_trip_seconds / 3), QUEUE_DELAY_TARGET_SECONDS)
            if is_low_latency
            else QUEUE_DELAY_TARGET_SECONDS
        )
        allowed = self._base_round_trip_seconds + delay
        carried = int(in_flight * allowed / rtt)  # bytes that the link carries in `allowed` seconds
        if written <= self._written_bytes_at_last_rtt_probe:
            return  # the ping was sent before the last drain
        if (
            is_low_latency
            and now >= self._next_rtt_probe_at
            and self._base_round_trip_seconds > LOW_LATENCY_DELAY_TARGET_SECONDS
        ):
            self._next_rtt_probe_at, self._written_bytes_at_last_rtt_probe = (
                now + max(WINDOW_IDLE_RESET_SECONDS, ROUND_TRIPS_BETWEEN_RTT_PROBES * allowed),
                self._written_bytes,
            )
            self._resize(
                max(
                    WINDOW_BYTES_MIN,
                    int(RTT_PROBE_WINDOW_FRACTION * min(self.size, self.size * self._base_round_trip_seconds / rtt)),
                )
            )
        elif rtt > allowed and in_flight >= PING_INTERVAL_BYTES_MIN:
            self._resize(max(WINDOW_BYTES_MIN, min(self.size, carried)))
        elif 2 * in_flight >= self.size:  # grow only if at least half of the window was used
            self._resize(min(max(self.size, carried), 2 * self.size, WINDOW_BYTES_MAX))

    def _resize(self, size: int) -> None:
        self.size = size
        self._ping_interval_bytes = max(PING_INTERVAL_BYTES_MIN, min(size // 8, PING_INTERVAL_BYTES_MAX))


def limit_read_size(transport: asyncio.BaseTransport) -> asyncio.Transport:
    """Limit the transport's socket reads to SOCKET_READ_BYTES each, and return the transport.

    By default, asyncio reads 256 KiB at a time. Mapping and unmapping that much memory for each read takes ten times as
    long as reading a typical few hundred bytes. uvloop reuses a buffer, and needs no limit.
    """
    if hasattr(transport, "max_size"):
        transport.max_size = SOCKET_READ_BYTES
    return cast(asyncio.Transport, transport)


class FramedConnection(asyncio.Protocol):
    """A `Connection` over any asyncio transport: the server side if `accept` is given, otherwise the client side."""

    def __init__(
        self,
        group: ConnectionGroup,
        handler: FrameHandler,
        *,
        accept: Accept | None = None,
        hello: bytes = b"",
        remote: str = "",
    ) -> None:
        self.on_close: list[Callable[[Connection, Exception | None], None]] = []
        self.on_writable: list[Callable[[Connection], None]] = []
        self.principal: Principal | None = None
        self.peer_hello = b""
        self.remote = remote
        self.is_closed = False
        self.is_established = False
        self.writable = True
        self._is_writing_paused = False  # the asyncio transport has paused writing
        self.received_bytes = 0  # includes incomplete frames
        self.window: CongestionWindow | None = None  # set if the peer supports fragments and pings
        self._group = group
        self._loop = group.loop
        self._handler = handler
        self._current_frame_handler: FrameHandler = self._handle_handshake
        self._accept_callback = accept
        self._hello = hello
        self.max_frame = group.limits.max_frame  # in bytes
        self._max_buffered_bytes = group.limits.max_buffered
        self.decoder = FrameDecoder(self.max_frame)
        self._transport: asyncio.Transport | None = None
        self._handshake_done: asyncio.Future[None] | None = group.loop.create_future() if accept is None else None
        self._timeout_timer: asyncio.TimerHandle | None = None  # the handshake timeout, and later the close timeout
        self._undelivered_frames: list[bytes] = []
        self._unsent_frames: list[bytes] = []
        self._unsent_bytes = 0
        self.is_flush_scheduled = False  # the group flushes at the end of this loop iteration
        self._error: Exception | None = None
        self.descriptor = -1  # the socket's descriptor, or -1 if there is no socket

    # Methods for users of the connection

    @property
    def buffered_bytes(self) -> int:
        return self._unsent_bytes + (self._transport.get_write_buffer_size() if self._transport else 0)

    def set_oversized_frame_handler(self, handler: OversizedFrameHandler) -> None:
        """Set a callback that supplies a substitute for each incoming frame that is larger than `max_frame`.

        Without a callback, such a frame closes the connection.
        """
        self.decoder.on_oversized_frame = handler

    def enable_flow_control(self) -> None:
        """Start limiting the bytes in flight with a send window, so that urgent frames are not delayed for long.

        Call this once the peer has announced that it supports fragmented frames and responds to flow-control pings.
        """
        self.window = CongestionWindow()

    @property
    def round_trip(self) -> float:
        """The most recently measured round-trip time to the peer, in seconds, or 0 if none has been measured."""
        return self.window.round_trip_seconds if self.window is not None else 0.0

    def send_ping(self) -> None:
        """Send a flow-control ping to measure the round-trip time, if flow control is enabled."""
        if self.window is not None and self._transport is not None and not self.is_closed:
            self._transport.write(encode_ping(self.window.record_ping_sent(self._loop.time())))

    def send_fragment(self, frame: bytes, start: int, end: int) -> None:
        """Write `frame[start:end]` immediately, as one fragment of a large frame.

        The remaining fragments must follow in order. Whole frames may be sent in between, but fragments of another
        frame may not.
        """
        self.flush()
        if not self.is_closed:
            self._write_data(encode_fragment(frame, start, end), int(end >= len(frame)))

    def cancel_fragmented_frame(self) -> None:
        """Notify the peer that a partly sent frame is cancelled, so that it discards the fragments received so far."""
        self.flush()
        if not self.is_closed:
            self._write_data(CANCELLATION_FRAGMENT, 0)

    @property
    def is_receiving(self) -> bool:
        """Whether part of an incoming frame has arrived and the rest is still expected."""
        return self.decoder.has_partial_frame

    def send(self, frame: bytes) -> None:
        size = len(frame)
        if size > self.max_frame:
            raise frame_too_large_error(size, self.max_frame)
        if not self.is_closed:
            self._unsent_frames.append(frame)
            self._add_unsent_bytes(size + HEADER_SIZE)

    def send_many(self, frames: list[bytes]) -> None:
        if not frames:
            return
        sizes = list(map(len, frames))
        if max(sizes) > self.max_frame:
            raise frame_too_large_error(max(sizes), self.max_frame)
        if self.is_closed:
            return
        self._unsent_frames += frames
        self._add_unsent_bytes(sum(sizes) + HEADER_SIZE * len(sizes))

    def _add_unsent_bytes(self, size: int) -> None:
        self._unsent_bytes += size
        if not self.is_flush_scheduled:
            self.is_flush_scheduled = True
            self._group.flush_soon(self)
        if self._unsent_bytes > self._max_buffered_bytes:
            self._abort_slow_reader()

    def send_now(self, frames: list[bytes]) -> None:
        if self._unsent_frames or not self.is_established or self.is_closed or max(map(len, frames)) > self.max_frame:
            self.send_many(frames)
            self.flush()
        else:
            self._write_data(encode_frames(frames), len(frames))

    def flush(self) -> None:
        self.is_flush_scheduled = False
        # Frames wait until the handshake is complete, because this side's hello must be the first thing the peer reads.
        if not self._unsent_frames or not self.is_established or self.is_closed:
            return
        frames, self._unsent_frames = self._unsent_frames, []
        self._unsent_bytes = 0
        self._write_data(encode_frames(frames), len(frames))

    def _write_data(self, data: bytes, count: int) -> None:
        """Write `count` encoded frames in `data` to the transport, and update the statistics and send window."""
        if self._transport is None:
            return
        group = self._group
        group.frames_out += count
        group.bytes_out += len(data)
        if (window := self.window) is not None:
            window.add_written_bytes(len(data))
            if window.needs_ping:
                data += encode_ping(window.record_ping_sent(self._loop.time()))
        self._transport.write(data)
        if window is not None:
            self.writable = window.is_open and not self._is_writing_paused
        if not self.writable and self._transport.get_write_buffer_size() > self._max_buffered_bytes:
            self._abort_slow_reader()

    def pause_reading(self) -> None:
        if self._transport is not None and not self.is_closed:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and not self.is_closed:
            try:
                self._transport.resume_reading()
            except OSError as error:  # the kernel cannot poll the socket, so no more data would arrive
                self.abort(TransportError(f"{self.remote}: connection lost: {describe_error(error)}"))

    @property
    def asyncio_transport(self) -> asyncio.Transport | None:
        """The underlying asyncio transport, or None if the connection is not connected."""
        return self._transport

    def close(self) -> None:
        if self.is_closed:
            return
        self.flush()
        if not self.is_closed:
            self._close_gracefully(None)

    def abort(self, error: Exception | None = None) -> None:
        if self._error is None:
            self._error = error
        self.is_closed = True
        self._drop_unsent_frames()
        self._cancel_timer()
        if self._transport is not None:
            self._transport.abort()

    async def wait_open(self) -> None:
        """Wait for the handshake to complete, and then start delivering frames to the handler.

        Raises:
            DialError: If the connection fails during the handshake.
            HandshakeError: If the server refuses the connection.
        """
        await self.wait_handshake()
        self.start_delivering()

    async def wait_handshake(self) -> None:
        """Wait for the handshake to complete. On the server side, this returns immediately.

        Raises:
            DialError: If the connection fails during the handshake.
            HandshakeError: If the server refuses the connection.
        """
        if self._handshake_done is not None:
            await self._handshake_done

    def start_delivering(self) -> None:
        """Start delivering frames in the next event-loop iteration, after `connect` has returned to its caller."""
        self._loop.call_soon(self._deliver_buffered_frames)

    def abandon(self) -> None:
        """Cancel a connection attempt: abort the connection without reporting a handshake error."""
        if self._handshake_done is not None:
            if self._handshake_done.done() and not self._handshake_done.cancelled():
                self._handshake_done.exception()  # so that asyncio does not report it as never retrieved
            self._handshake_done.cancel()
        self.abort()

    def close_with_error(self, error: TransportError) -> None:
        """Close the connection gracefully because of `error`, such as a TLS failure or a peer's protocol violation."""
        if isinstance(error, HandshakeError):
            self._close_gracefully(error)
        else:
            self._on_protocol_error(error, graceful=True)

    # asyncio protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = limit_read_size(transport)
        transport.set_write_buffer_limits(high=WRITE_HIGH_WATER_BYTES, low=WRITE_LOW_WATER_BYTES)
        group = self._group
        if (sock := transport.get_extra_info("socket")) is not None:
            self.descriptor = sock.fileno()
            protect_from_forks(self.descriptor)
        if not self.remote:
            self.remote = describe_peer(transport.get_extra_info("peername"))
        group.connections[self] = None
        if self.is_closed or group.is_closed:  # closed while the connection was being established
            transport.abort()
        elif self._accept_callback is None:
            self._write_handshake(self._hello)
        elif (why := group.capacity_refusal_reason(self.descriptor)) is not None:
            group.log_dropped_connection("", self.remote, why)
            self._refuse(why)
        else:
            self._timeout_timer = self._loop.call_later(group.limits.handshake_timeout, self._on_handshake_deadline)

    @sockets.receives_bytes
    def data_received(self, data: bytes) -> None:
        if self.is_closed:
            return
        group = self._group
        size = len(data)
        group.bytes_in += size
        self.received_bytes += size
        try:
            frames = self.decoder.feed(data)
        except ProtocolError as error:
            self._on_protocol_error(error)
            return
        if self._accept_callback is not None and (self.decoder.has_partial_frame or self in group.frame_deadlines):
            group.update_frame_deadline(self, has_completed_frame=bool(frames))
        if self.decoder.received_pings or self.decoder.received_pongs:
            self._handle_pings_and_pongs()
        if frames:
            group.frames_in += len(frames)
            self.deliver_frames(frames)

    def _handle_pings_and_pongs(self) -> None:
        decoder = self.decoder
        window = self.window
        marks, decoder.received_pings = decoder.received_pings, []
        echoes, decoder.received_pongs = decoder.received_pongs, []
        if marks and self._transport is not None:
            self._transport.write(b"".join(map(encode_pong, marks)))
            if self._is_writing_paused and self.buffered_bytes > self._max_buffered_bytes:
                self._abort_slow_reader()
        if echoes and window is not None:
            for number in echoes:
                window.on_pong(number, self._loop.time())
            if window.needs_ping:
                self.send_ping()
            self._update_writable()

    def pause_writing(self) -> None:
        self._is_writing_paused = True
        self.writable = False

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self._update_writable()

    def _update_writable(self) -> None:
        """Set `writable` and run the `on_writable` callbacks if the write buffer and the window have space again."""
        if self.writable or self._is_writing_paused or not (self.window is None or self.window.is_open):
            return
        self.writable = True
        if not self.is_closed:
            for callback in list(self.on_writable):
                try:
                    callback(self)
                except Exception:
                    _log.exception("on_writable callback failed for %s", self.remote, extra={"remote": self.remote})

    def connection_lost(self, exception: Exception | None) -> None:
        unprotect_descriptor(self.descriptor)  # asyncio closes the descriptor next
        self._deliver_buffered_frames()
        self._cancel_timer()
        self._group.discard(self)
        error = self._error
        if error is None and not self.is_closed:
            if exception is not None:
                error = TransportError(f"{self.remote}: connection lost: {describe_error(exception)}")
                error.__cause__ = exception
            elif self.decoder.has_partial_frame:
                error = TransportError(f"{self.remote}: closed in the middle of a frame")
        self.is_closed = True
        self.is_established = False
        self._drop_unsent_frames()
        if self._handshake_done is not None and not self._handshake_done.done():
            reason = "closed during handshake"
            if isinstance(exception, ssl.SSLError):
                reason = describe_error(exception)
            self._handshake_done.set_exception(DialError(self.remote, reason))
        for callback in list(self.on_close):
            try:
                callback(self, error)
            except Exception:
                _log.exception("on_close callback failed for %s", self.remote, extra={"remote": self.remote})
        # The owner may keep a closed connection for a long time, so drop the references that it holds.
        self._current_frame_handler = self._handler = _ignore_frames
        self._accept_callback = None
        self._transport = None
        self._error = None  # its traceback refers to this connection, and to the buffers of the TLS layer

    # Stages

    def _handle_handshake(self, _: Connection, frames: list[bytes]) -> None:
        if self._accept_callback is None:
            self._on_handshake_response(frames)
        else:
            self._on_hello(self._accept_callback, frames)

    def _on_hello(self, accept: Accept, frames: list[bytes]) -> None:
        self.peer_hello = frames[0]
        try:
            answer = accept(frames[0], self)
            if len(answer) >= HANDSHAKE_BYTES_MAX:
                raise frame_too_large_error(len(answer), HANDSHAKE_BYTES_MAX - 1)
        except HandshakeError as refusal:
            self._refuse(str(refusal) or "refused")
            return
        except Exception:
            _log.exception("accept failed for %s", self.remote, extra={"remote": self.remote})
            self._refuse("internal error while accepting the connection")
            return
        if self.is_closed:
            return
        self._cancel_timer()
        self._write_handshake(HANDSHAKE_ACCEPTED + answer)
        self.is_established = True
        self._group.accepted_count += 1
        self._current_frame_handler = self._handler
        self.flush()
        if len(frames) > 1:
            self._current_frame_handler(self, frames[1:])

    def _on_handshake_response(self, frames: list[bytes]) -> None:
        status = frames[0][:1]
        body = frames[0][1:]
        if status == HANDSHAKE_REFUSED:
            self._close_gracefully(refusal(body.decode(errors="replace")))
            return
        if status != HANDSHAKE_ACCEPTED:
            raise ProtocolError("answered the hello with an unknown status")
        self.peer_hello = body
        self.is_established = True
        self._group.dialled_count += 1
        self._undelivered_frames = frames[1:]
        self._current_frame_handler = self._buffer_frames
        if self._handshake_done is not None and not self._handshake_done.done():
            self._handshake_done.set_result(None)

    def _buffer_frames(self, _: Connection, frames: list[bytes]) -> None:
        self._undelivered_frames += frames

    def _deliver_buffered_frames(self) -> None:
        if self.is_established and not self.is_closed and self._current_frame_handler == self._buffer_frames:
            self._current_frame_handler = self._handler
            held, self._undelivered_frames = self._undelivered_frames, []
            if held:
                self.deliver_frames(held)

    def deliver_frames(self, frames: list[bytes]) -> None:
        """Pass received frames to the current handler, and close the connection if the handler raises."""
        try:
            self._current_frame_handler(self, frames)
        except ProtocolError as error:
            self._on_protocol_error(error)
        except Exception as error:
            _log.exception("frame handler failed for %s", self.remote, extra={"remote": self.remote})
            failure = TransportError(f"{self.remote}: the frame handler failed: {error!r}")
            failure.__cause__ = error
            self.abort(failure)

    # Writing and closing

    def _write_handshake(self, payload: bytes) -> None:
        if self._transport is None:
            return
        data = PREAMBLE + encode_frame(payload)
        self._group.frames_out += 1
        self._group.bytes_out += len(data)
        self._transport.write(data)

    def _refuse(self, text: str) -> None:
        if self.is_closed:
            return
        self._group.refused_count += 1
        self._write_handshake(HANDSHAKE_REFUSED + text[:REFUSAL_TEXT_LENGTH_MAX].encode())
        self._close_gracefully(HandshakeError(text))

    def _on_protocol_error(self, error: TransportError, *, graceful: bool = False) -> None:
        """Close the connection after a protocol error by the peer, count the error, and report it once."""
        if self.is_closed:
            return
        self._group.protocol_errors += 1
        if self._handshake_done is not None and not self._handshake_done.done():
            # The caller of `connect` receives the error, so it is not logged.
            self._handshake_done.set_exception(DialError(self.remote, str(error)))
        else:
            self._group.log_dropped_connection(self.remote.rpartition(":")[0], self.remote, str(error))
        is_other_version = self._accept_callback is not None and self.decoder.peer_version not in (None, VERSION)
        if is_other_version and self._transport is not None:
            self._transport.write(PREAMBLE)  # let the peer see which wire version this side uses
            graceful = True
        if graceful:
            self._close_gracefully(error)
        else:
            self.abort(error)

    def _close_gracefully(self, error: Exception | None) -> None:
        """Close the connection gracefully, allowing CLOSE_TIMEOUT_SECONDS for written data to be sent."""
        self.is_closed = True
        self._error = error
        if error is not None and self._handshake_done is not None and not self._handshake_done.done():
            self._handshake_done.set_exception(error)
        self._drop_unsent_frames()
        self._cancel_timer()
        if self._transport is not None:
            self._timeout_timer = self._loop.call_later(CLOSE_TIMEOUT_SECONDS, self._transport.abort)
            self._transport.close()

    def _abort_slow_reader(self) -> None:
        text = (
            f"is not reading: {self.buffered_bytes} bytes are buffered for it, and the limit is "
            f"{self._max_buffered_bytes}"
        )
        self.abort(TransportError(f"{self.remote} {text}"))

    def _on_handshake_deadline(self) -> None:
        self._timeout_timer = None
        self._on_protocol_error(
            ProtocolError(f"did not finish its handshake within {self._group.limits.handshake_timeout:g} s")
        )

    def _drop_unsent_frames(self) -> None:
        self._unsent_frames = []
        self._unsent_bytes = 0

    def _cancel_timer(self) -> None:
        if self._timeout_timer is not None:
            self._timeout_timer.cancel()
            self._timeout_timer = None


def describe_peer(name: object) -> str:
    """Format a socket's peer address as `host:port`, with an IPv6 host in brackets."""
    if isinstance(name, tuple) and len(name) >= 2:
        host = str(name[0])
        port = name[1]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return str(name) if name else "unknown"


def describe_error(error: BaseException) -> str:
    """Return a short description of a socket or TLS error, for use inside a longer message."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"TLS failed: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
            return "does not speak TLS"
        return f"TLS failed: {(error.reason or str(error)).lower().replace('_', ' ')}"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, ConnectionResetError):
        return "connection reset"
    if isinstance(error, OSError) and error.strerror:
        # asyncio replaces the system's message with the call and its address, so look the message up by errno. DNS
        # errors have their own numbering.
        if error.errno is not None and not isinstance(error, socket.gaierror):
            return sockets.describe_error_number(error.errno, error).lower()
        return error.strerror.lower()
    return str(error) or type(error).__name__


def _ignore_frames(_: Connection, frames: list[bytes]) -> None:
    """Drop the frames of a closed connection."""


SENDER_BYTES_PER_ROUND = 256 * 1024
"""The number of bytes that each sender may send per round-robin round of a `FairQueue`.

A larger frame is still sent whole. Its sender then skips rounds until it has made up for the excess.
"""

QUEUE_BYPASS_BYTES_PER_SENDER = 16 * 1024
"""The number of bytes that each sender may write without waiting in the `FairQueue` of a congested connection."""

BUFFERED_BYTES_MAX_FOR_BYPASS = 4 * 1024 * 1024
"""The size of the connection's write buffer above which no sender may bypass the fair queue."""

FRAGMENT_BYTES = 16 * 1024


class SenderQueue:
    """The frames that one sender has waiting in a `FairQueue`."""

    __slots__ = ("credit_bytes", "fragment_offset", "frames", "size")

    def __init__(self) -> None:
        self.frames: deque[bytes] = deque()
        self.size = 0  # in bytes
        self.credit_bytes = 0  # bytes that may be sent; negative after a large frame, until enough rounds have passed
        self.fragment_offset = 0  # bytes of the first frame that were already sent as fragments


class FairQueue:
    """Multiplexes many senders on one connection, so that no sender can starve the others.

    Each sender is identified by a key that the caller chooses. While the connection is writable, frames are sent
    immediately. Otherwise each sender's frames wait in their own queue. When the connection becomes writable again, the
    queues are served round-robin, with about the same number of bytes each. A sender with little data bypasses the
    queues.

    Data that has been written cannot be overtaken, and one megabyte takes eight seconds on a 1 Mbit/s link. A large
    frame is therefore sent in fragments if the peer supports that, and small frames are sent between the fragments.
    Only one frame is fragmented at a time.

    Call `send_queued_frames` whenever the connection becomes writable.

    Args:
        flush_threshold_bytes: The number of buffered bytes above which the connection is flushed immediately, instead
            of at the end of the event-loop iteration.

    Attributes:
        sender_queues: The queue of each sender that has frames waiting. It is empty while the connection is writable.
    """

    def __init__(self, connection: Connection, *, flush_threshold_bytes: int) -> None:
        self.sender_queues: OrderedDict[Hashable, SenderQueue] = OrderedDict()
        self._connection = connection
        self._connection_for_fragments: FramedConnection | None = None
        self._window: CongestionWindow | None = None
        self._bytes_per_round = SENDER_BYTES_PER_ROUND
        self._unfragmented_bytes_max = inf
        self._bypass_buffer_bytes_max = BUFFERED_BYTES_MAX_FOR_BYPASS
        if isinstance(connection, FramedConnection) and connection.window is not None:
            self._connection_for_fragments = connection
            self._window = connection.window
            self._bytes_per_round = self._unfragmented_bytes_max = self._bypass_buffer_bytes_max = (
                UNFRAGMENTED_BYTES_MAX
            )
        self.flush_threshold_bytes = min(flush_threshold_bytes, self._bytes_per_round)
        self._queue_with_partly_sent_frame: SenderQueue | None = None  # the queue whose first frame is partly sent
        self._bypass_bytes_by_sender: dict[Hashable, int] = {}

    @property
    def size(self) -> int:
        """The total number of bytes waiting in all senders' queues."""
        return sum(line.size for line in self.sender_queues.values())

    def can_send_directly(self, frame: bytes) -> bool:
        """Return whether `frame` can be sent directly on the connection, without overtaking any queued frame."""
        return self._connection.writable and not self.sender_queues and len(frame) <= self._unfragmented_bytes_max

    def send(self, sender: Hashable, frames: list[bytes]) -> None:
        """Send or queue `frames` in order, after any earlier frames from the same sender."""
        connection = self._connection
        size = sum(map(len, frames))
        queue = self.sender_queues.get(sender)
        if queue is None:
            if self.sender_queues and size <= QUEUE_BYPASS_BYTES_PER_SENDER and self._window is not None:
                self._window.has_small_frame_bypassed_queue = True
            if connection.writable:
                if size <= self._bytes_per_round or (len(frames) == 1 and size <= self._unfragmented_bytes_max):
                    connection.send_many(frames)
                    if connection.buffered_bytes > self.flush_threshold_bytes:
                        connection.flush()  # this also updates `writable`
                    return
            elif (ahead := self._bypass_bytes_by_sender.get(sender, 0) + size) <= QUEUE_BYPASS_BYTES_PER_SENDER and (
                connection.buffered_bytes <= self._bypass_buffer_bytes_max
            ):
                self._bypass_bytes_by_sender[sender] = ahead
                connection.send_many(frames)
                return
            queue = self.sender_queues[sender] = SenderQueue()
        queue.frames += frames
        queue.size += size
        self.send_queued_frames()

    def send_queued_frames(self) -> None:
        """Send queued frames round-robin, for as long as the connection is writable."""
        connection = self._connection
        queues = self.sender_queues
        if connection.writable:
            self._bypass_bytes_by_sender.clear()
        while queues and connection.writable:
            sender, queue = queues.popitem(last=False)
            if leaving := self._take_frames_for_round(queue):
                connection.send_many(leaving)
                connection.flush()
            elif self._connection_for_fragments is not None and self._queue_with_partly_sent_frame in (None, queue):
                self._send_fragment(self._connection_for_fragments, queue)
            if queue.frames:
                queues[sender] = queue

    def _take_frames_for_round(self, queue: SenderQueue) -> list[bytes]:
        """Remove and return the frames that a sender may send in this round.

        The list is empty if the sender exceeded its share in an earlier round, or if its next frame must be fragmented.
        """
        queue.credit_bytes = min(queue.credit_bytes + self._bytes_per_round, self._bytes_per_round)
        leaving = []
        while queue.frames and queue.credit_bytes > 0 and len(queue.frames[0]) <= self._unfragmented_bytes_max:
            leaving.append(queue.frames.popleft())
            queue.credit_bytes -= len(leaving[-1])
            queue.size -= len(leaving[-1])
        return leaving

    def _send_fragment(self, connection: FramedConnection, queue: SenderQueue) -> None:
        frame = queue.frames[0]
        start = queue.fragment_offset
        queue.fragment_offset = end = min(start + FRAGMENT_BYTES, len(frame))
        self._queue_with_partly_sent_frame = queue
        if end == len(frame):
            queue.frames.popleft()
            queue.size -= end
            queue.fragment_offset = 0
            self._queue_with_partly_sent_frame = None
        connection.send_fragment(frame, start, end)

    def remove_sender(self, sender: Hashable) -> list[bytes]:
        """Remove and return a sender's queued frames, and cancel its partly sent frame if it has one."""
        queue = self.sender_queues.pop(sender, None)
        if queue is None:
            return []
        if queue is self._queue_with_partly_sent_frame and self._connection_for_fragments is not None:
            self._queue_with_partly_sent_frame = None
            self._connection_for_fragments.cancel_fragmented_frame()
        return list(queue.frames)

    def remove_all_senders(self) -> None:
        """Discard the queued frames of all senders."""
        for sender in list(self.sender_queues):
            self.remove_sender(sender)
