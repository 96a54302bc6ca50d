"""The connection that all transports share: hello, batches, back-pressure, and the end.

`FramedConnection` is an asyncio protocol. So the same code runs over a socket, over TLS, and over the pipe between two
event loops of one process. A connection passes through stages, and the function in `_deliver` is the present one.
`_greet` expects the hello. On the side that dialled, `_hold` keeps frames until `connect` has returned. Then comes the
user's own handler. So a batch of frames on an open connection costs one decoding and one call.

User code (handlers, callbacks, `accept`) may raise anything. That ends only its own connection.
"""

import asyncio
import logging
import os
import socket
import ssl
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from math import inf
from typing import cast

from copycat.errors import HandshakeError, ProtocolError, TransportError, refusal
from copycat.io.transport.frame import (
    ACCEPTED,
    HEADER_SIZE,
    MAX_GREETING,
    PREAMBLE,
    REFUSED,
    TAKEN_BACK,
    VERSION,
    WHOLE_BYTES,
    FrameDecoder,
    Instead,
    encode_echo,
    encode_frame,
    encode_frames,
    encode_mark,
    encode_part,
)
from copycat.io.transport.group import ConnectionGroup, too_large
from copycat.io.transport.transport import Accept, Connection, DialError, FrameHandler, Principal
from copycat.util.open_files import forget, keep_from_children

_log = logging.getLogger(__name__)

# `writable` turns False here: several socket buffers, so that a reader at full speed never notices.
WRITE_HIGH = 1024 * 1024
WRITE_LOW = 256 * 1024
READ_BYTES = 96 * 1024
# How long an orderly close may take before it is an abort: a peer that does not read must not hold us.
CLOSE_GRACE = 5.0
REFUSAL_TEXT_MAX = 1000

DELAY_SECONDS = 0.1
"""So long what is sent next may wait for what is under way: little for a session, and much for an event loop."""

HURRIED_DELAY_SECONDS = 0.025
"""The same while small frames pass large ones, because each call of their senders waits so long; on a long link a
third of its own delay."""

DRAIN_TRIPS, DRAIN_SHARE = 10, 0.7
"""After so many round trips in a hurry, and PAUSE_SECONDS at least, one is made with so much of what fills the link."""

BYTES_MIN = 16 << 10
BYTES_FIRST = 64 << 10
BYTES_MAX = 4 << 20

MARK_BYTES, MARK_BYTES_MAX = 16 << 10, 64 << 10
"""A mark follows an eighth of what may be under way, within these bounds."""

PAUSE_SECONDS = 1.0
"""After which the link may be another one: it begins with BYTES_FIRST again, as TCP begins slowly."""

NUMBERS = 1 << 32


class Window:
    """The limit for what is under way on a connection, so that what is sent next arrives soon.

    Between two programs lie buffers: of their systems, of routers, of a balancer. On a narrow link they hold seconds of
    data, and nothing overtakes it: not even the word that a session lives. So a sender puts *marks* between its frames,
    and the other side echoes each as soon as it has read so far. The time that takes tells how fast the link is. From
    then on only so much is sent ahead as it carries in a moment, besides what it needs to be busy all the time.

    The link's own delay may have been measured while the other direction was full, or the other side busy. A window
    that is always full would never show that. So while small frames wait for it, it is drained now and then.

    Source: S. Shalunov and others, "Low Extra Delay Background Transport (LEDBAT)", RFC 6817, has the same aim.

    Sizes are in bytes, times in seconds.

    Attributes:
        size: how much may be under way.
        heard: how much the other side has read so far.
        round_trip: how long the latest mark took.
        is_passed: to be set when a small frame goes before large ones.
    """

    __slots__ = (
        "_alone", "_drain_at", "_drained", "_echoed_at", "_hurried_until", "_interval", "_marked", "_marks", "_number",
        "_written", "heard", "is_passed", "round_trip", "size",
    )  # fmt: skip

    def __init__(self) -> None:
        self._resize(BYTES_FIRST)
        self.heard = 0
        self.round_trip = 0.0
        self._written = 0
        self._marked = 0  # `_written` at the last mark
        self._marks: deque[tuple[int, int, int, float]] = deque()  # number, written, under way and when
        self._number = 0
        self._echoed_at = -inf
        self._alone = inf  # how long a mark took when nothing else was under way; or less, if one did since
        self.is_passed = False
        self._hurried_until = self._drain_at = -inf
        self._drained = -1  # `_written` when that was done last

    @property
    def is_open(self) -> bool:
        """Whether more may be sent."""
        return self._written - self.heard < self.size

    @property
    def is_awaited(self) -> bool:
        """Whether some mark has no echo yet."""
        return bool(self._marks)

    @property
    def wants_mark(self) -> bool:
        """Whether one should follow what was written. Without any on its way, a window that is full would stay so."""
        unmarked = self._written - self._marked
        return unmarked >= self._interval or (unmarked > 0 and not self._marks and not self.is_open)

    def wrote(self, count: int) -> None:
        """Note that so many bytes were written."""
        self._written += count

    def mark(self, now: float) -> int:
        """A mark follows what was written. Returns its number."""
        if not self._marks and now > self._echoed_at + PAUSE_SECONDS:
            self._resize(min(self.size, BYTES_FIRST))
        self._number = (self._number + 1) % NUMBERS
        self._marked = self._written
        self._marks.append((self._number, self._written, self._written - self.heard, now))
        return self._number

    def echoed(self, number: int, now: float) -> None:
        """The other side has read as far as this mark."""
        marks = self._marks
        if all(number != each for each, _, _, _ in marks):
            return  # it is no mark of this side
        each, written, under_way, since = marks.popleft()
        while each != number:
            each, written, under_way, since = marks.popleft()
        self.heard = written
        self._echoed_at = now
        self.round_trip = took = max(now - since, 1e-6)
        if took < (1 + DRAIN_SHARE) / 2 * self._alone:
            self._drain_at = now  # the link may be shorter still
        if under_way < 2 * MARK_BYTES or took < self._alone:
            self._alone = took
        if self.is_passed:
            self.is_passed = False
            self._hurried_until = now + PAUSE_SECONDS
        is_hurried = now < self._hurried_until
        delay = min(max(HURRIED_DELAY_SECONDS, self._alone / 3), DELAY_SECONDS) if is_hurried else DELAY_SECONDS
        allowed = self._alone + delay
        carried = int(under_way * allowed / took)  # in the time that is allowed
        if written <= self._drained:
            return  # it says nothing about the window as it is now
        if is_hurried and now >= self._drain_at and self._alone > HURRIED_DELAY_SECONDS:
            self._drain_at, self._drained = now + max(PAUSE_SECONDS, DRAIN_TRIPS * allowed), self._written
            self._resize(max(BYTES_MIN, int(DRAIN_SHARE * min(self.size, self.size * self._alone / took))))
        elif took > allowed and under_way >= MARK_BYTES:
            self._resize(max(BYTES_MIN, min(self.size, carried)))
        elif 2 * under_way >= self.size:  # else it only says that little was sent
            self._resize(min(max(self.size, carried), 2 * self.size, BYTES_MAX))

    def _resize(self, size: int) -> None:
        self.size = size
        self._interval = max(MARK_BYTES, min(size // 8, MARK_BYTES_MAX))


def with_short_reads(transport: asyncio.BaseTransport) -> asyncio.Transport:
    """The same, which from now on asks its socket for READ_BYTES at a time.

    Transports of asyncio ask for 256 KiB. So much memory is mapped and unmapped for each read, and that takes ten times
    as long as to read the few hundred bytes that have come. Those of uvloop have a buffer.
    """
    if hasattr(transport, "max_size"):
        transport.max_size = READ_BYTES
    return cast(asyncio.Transport, transport)


class FramedConnection(asyncio.Protocol):
    """A `Connection` over any asyncio transport. With `accept` it is the listener's side, else the dialler's."""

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
        self._is_full = False  # the transport below
        self.received_bytes = 0  # so far, frames that are not whole yet included
        self.window: Window | None = None  # if the other side takes frames in parts, and echoes marks
        self._group = group
        self._loop = group.loop
        self._handler = handler
        self._deliver: FrameHandler = self._greet
        self._accept = accept
        self._hello = hello
        self.max_frame = group.limits.max_frame  # the largest that can be sent, in bytes
        self._max_buffered = group.limits.max_buffered
        self.decoder = FrameDecoder(self.max_frame)
        self._transport: asyncio.Transport | None = None
        self._opened: asyncio.Future[None] | None = group.loop.create_future() if accept is None else None
        self._timer: asyncio.TimerHandle | None = None  # first the handshake's deadline, later the close's
        self._held: list[bytes] = []
        self._out: list[bytes] = []
        self._out_bytes = 0
        self.is_to_be_flushed = False  # its group does so at the end of the turn
        self._error: Exception | None = None
        self.descriptor = -1  # of its socket, if there is one

    # What users call

    @property
    def buffered_bytes(self) -> int:
        return self._out_bytes + (self._transport.get_write_buffer_size() if self._transport else 0)

    def replace_large(self, instead: Instead) -> None:
        """Let a frame beyond `max_frame` not cost the connection: hand over what `instead` gives in its place."""
        self.decoder.instead = instead

    def send_ahead_little(self) -> None:
        """The other side has said that it takes frames in parts, and echoes marks: from now on keep little between the
        two, so that an urgent frame need not wait long."""
        self.window = Window()

    @property
    def round_trip(self) -> float:
        """The seconds that the other side took to echo the latest mark; 0 if it never did."""
        return self.window.round_trip if self.window is not None else 0.0

    def ask(self) -> None:
        """Have the other side say something, if it echoes marks."""
        if self.window is not None and self._transport is not None and not self.is_closed:
            self._transport.write(encode_mark(self.window.mark(self._loop.time())))

    def send_part(self, frame: bytes, start: int, end: int) -> None:
        """Write what `frame` has from `start` to `end`, now. The rest is to follow, in order; whole frames may be sent
        in between, and no parts of another."""
        self.flush()
        if not self.is_closed:
            self._write_data(encode_part(frame, start, end), int(end >= len(frame)))

    def take_back(self) -> None:
        """The rest of a frame of which parts were sent will not follow."""
        self.flush()
        if not self.is_closed:
            self._write_data(TAKEN_BACK, 0)

    @property
    def is_receiving(self) -> bool:
        """Whether a frame has begun to arrive and is not whole yet."""
        return self.decoder.is_partial

    def send(self, frame: bytes) -> None:
        size = len(frame)
        if size > self.max_frame:
            raise too_large(size, self.max_frame)
        if not self.is_closed:
            self._out.append(frame)
            self._count_unsent(size + HEADER_SIZE)

    def send_many(self, frames: list[bytes]) -> None:
        if not frames:
            return
        sizes = list(map(len, frames))
        if max(sizes) > self.max_frame:
            raise too_large(max(sizes), self.max_frame)
        if self.is_closed:
            return
        self._out += frames
        self._count_unsent(sum(sizes) + HEADER_SIZE * len(sizes))

    def _count_unsent(self, size: int) -> None:
        self._out_bytes += size
        if not self.is_to_be_flushed:
            self.is_to_be_flushed = True
            self._group.flush_soon(self)
        if self._out_bytes > self._max_buffered:
            self._abort_slow_reader()

    def send_now(self, frames: list[bytes]) -> None:
        if self._out or not self.is_established or self.is_closed or max(map(len, frames)) > self.max_frame:
            self.send_many(frames)
            self.flush()
        else:
            self._write_data(encode_frames(frames), len(frames))

    def flush(self) -> None:
        self.is_to_be_flushed = False
        # Before the greeting is answered, frames wait: our hello must be the first thing the peer reads.
        if not self._out or not self.is_established or self.is_closed:
            return
        frames, self._out = self._out, []
        self._out_bytes = 0
        self._write_data(encode_frames(frames), len(frames))

    def _write_data(self, data: bytes, count: int) -> None:
        """Hand over the bytes of so many frames."""
        if self._transport is None:
            return
        group = self._group
        group.frames_out += count
        group.bytes_out += len(data)
        if (window := self.window) is not None:
            window.wrote(len(data))
            if window.wants_mark:
                data += encode_mark(window.mark(self._loop.time()))
        self._transport.write(data)
        if window is not None:
            self.writable = window.is_open and not self._is_full
        if not self.writable and self._transport.get_write_buffer_size() > self._max_buffered:
            self._abort_slow_reader()

    def pause_reading(self) -> None:
        if self._transport is not None and not self.is_closed:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and not self.is_closed:
            try:
                self._transport.resume_reading()
            except OSError as error:  # the system has no room to watch it, so nothing would arrive any more
                self.abort(TransportError(f"{self.remote}: connection lost: {describe_error(error)}"))

    @property
    def carrier(self) -> asyncio.Transport | None:
        """The transport that takes its bytes; None when there is none any more."""
        return self._transport

    def close(self) -> None:
        if self.is_closed:
            return
        self.flush()
        if not self.is_closed:
            self._end(None)

    def abort(self, error: Exception | None = None) -> None:
        if self._error is None:
            self._error = error
        self.is_closed = True
        self._drop_unsent()
        self._cancel_timer()
        if self._transport is not None:
            self._transport.abort()

    async def wait_open(self) -> None:
        """Wait until the greeting is over, and `begin`. Raises: DialError, HandshakeError."""
        await self.wait_greeted()
        self.begin()

    async def wait_greeted(self) -> None:
        """Wait until the greeting is over. On the listener's side, return at once.

        Raises: DialError, HandshakeError.
        """
        if self._opened is not None:
            await self._opened

    def begin(self) -> None:
        """Hand over what arrives from the next turn on: after the task that awaits `connect` has heard of it."""
        self._loop.call_soon(self._release)

    def abandon(self) -> None:
        """Give up a dial: abort without calling anybody back."""
        if self._opened is not None:
            if self._opened.done() and not self._opened.cancelled():
                self._opened.exception()  # so that asyncio does not report it as never retrieved
            self._opened.cancel()
        self.abort()

    def break_off(self, error: TransportError) -> None:
        """The carrier of the bytes reports that the other side has closed: close in order."""
        if isinstance(error, HandshakeError):
            self._end(error)
        else:
            self._fail(error, in_order=True)

    # What asyncio calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = with_short_reads(transport)
        transport.set_write_buffer_limits(high=WRITE_HIGH, low=WRITE_LOW)
        group = self._group
        if (sock := transport.get_extra_info("socket")) is not None:
            self.descriptor = sock.fileno()
            keep_from_children(self.descriptor)
        if not self.remote:
            self.remote = describe_peer(transport.get_extra_info("peername"))
        group.connections[self] = None
        if self.is_closed or group.is_closed:  # closed while this connection was on its way
            transport.abort()
        elif self._accept is None:
            self._write_greeting(self._hello)
        elif (why := group.why_full(self.descriptor)) is not None:
            group.complain("", self.remote, why)
            self._refuse(why)
        else:
            self._timer = self._loop.call_later(group.limits.handshake_timeout, self._on_handshake_deadline)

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
            self._fail(error)
            return
        if self._accept is not None and (self.decoder.is_partial or self in group.frame_deadlines):
            group.limit_frame_time(self, has_completed_frame=bool(frames))
        if self.decoder.marks or self.decoder.echoes:
            self._take_marks()
        if frames:
            group.frames_in += len(frames)
            self.hand_over(frames)

    def _take_marks(self) -> None:
        decoder = self.decoder
        window = self.window
        marks, decoder.marks = decoder.marks, []
        echoes, decoder.echoes = decoder.echoes, []
        if marks and self._transport is not None:
            self._transport.write(b"".join(map(encode_echo, marks)))
            if self._is_full and self.buffered_bytes > self._max_buffered:
                self._abort_slow_reader()
        if echoes and window is not None:
            for number in echoes:
                window.echoed(number, self._loop.time())
            if window.wants_mark:
                self.ask()
            self._look_for_room()

    def pause_writing(self) -> None:
        self._is_full = True
        self.writable = False

    def resume_writing(self) -> None:
        self._is_full = False
        self._look_for_room()

    def _look_for_room(self) -> None:
        """Tell if the connection is writable again."""
        if self.writable or self._is_full or not (self.window is None or self.window.is_open):
            return
        self.writable = True
        if not self.is_closed:
            for callback in list(self.on_writable):
                try:
                    callback(self)
                except Exception:
                    _log.exception("on_writable callback failed for %s", self.remote, extra={"remote": self.remote})

    def connection_lost(self, exception: Exception | None) -> None:
        forget(self.descriptor)  # it is closed next
        self._release()
        self._cancel_timer()
        self._group.discard(self)
        error = self._error
        if error is None and not self.is_closed:
            if exception is not None:
                error = TransportError(f"{self.remote}: connection lost: {describe_error(exception)}")
                error.__cause__ = exception
            elif self.decoder.is_partial:
                error = TransportError(f"{self.remote}: closed in the middle of a frame")
        self.is_closed = True
        self.is_established = False
        self._drop_unsent()
        if self._opened is not None and not self._opened.done():
            reason = "closed during handshake"
            if isinstance(exception, ssl.SSLError):
                reason = describe_error(exception)
            self._opened.set_exception(DialError(self.remote, reason))
        for callback in list(self.on_close):
            try:
                callback(self, error)
            except Exception:
                _log.exception("on_close callback failed for %s", self.remote, extra={"remote": self.remote})
        # A closed connection may be kept for long by its owner; what it references should not be.
        self._deliver = self._handler = _ignore
        self._accept = None
        self._transport = None

    # Stages

    def _greet(self, _: Connection, frames: list[bytes]) -> None:
        if self._accept is None:
            self._on_answer(frames)
        else:
            self._on_hello(self._accept, frames)

    def _on_hello(self, accept: Accept, frames: list[bytes]) -> None:
        self.peer_hello = frames[0]
        try:
            answer = accept(frames[0], self)
            if len(answer) >= MAX_GREETING:
                raise too_large(len(answer), MAX_GREETING - 1)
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
        self._write_greeting(ACCEPTED + answer)
        self.is_established = True
        self._group.accepted += 1
        self._deliver = self._handler
        self.flush()
        if len(frames) > 1:
            self._deliver(self, frames[1:])

    def _on_answer(self, frames: list[bytes]) -> None:
        status = frames[0][:1]
        body = frames[0][1:]
        if status == REFUSED:
            self._end(refusal(body.decode(errors="replace")))
            return
        if status != ACCEPTED:
            raise ProtocolError("answered the hello with an unknown status")
        self.peer_hello = body
        self.is_established = True
        self._group.dialled += 1
        self._held = frames[1:]
        self._deliver = self._hold
        if self._opened is not None and not self._opened.done():
            self._opened.set_result(None)

    def _hold(self, _: Connection, frames: list[bytes]) -> None:
        self._held += frames

    def _release(self) -> None:
        if self.is_established and not self.is_closed and self._deliver == self._hold:
            self._deliver = self._handler
            held, self._held = self._held, []
            if held:
                self.hand_over(held)

    def hand_over(self, frames: list[bytes]) -> None:
        """Give frames that have arrived to the present stage."""
        try:
            self._deliver(self, frames)
        except ProtocolError as error:
            self._fail(error)
        except Exception as error:
            _log.exception("frame handler failed for %s", self.remote, extra={"remote": self.remote})
            failure = TransportError(f"{self.remote}: the frame handler failed: {error!r}")
            failure.__cause__ = error
            self.abort(failure)

    # Writing and ending

    def _write_greeting(self, payload: bytes) -> None:
        if self._transport is None:
            return
        data = PREAMBLE + encode_frame(payload)
        self._group.frames_out += 1
        self._group.bytes_out += len(data)
        self._transport.write(data)

    def _refuse(self, text: str) -> None:
        if self.is_closed:
            return
        self._group.refused += 1
        self._write_greeting(REFUSED + text[:REFUSAL_TEXT_MAX].encode())
        self._end(HandshakeError(text))

    def _fail(self, error: TransportError, *, in_order: bool = False) -> None:
        """The peer broke the protocol: drop it, count it, say so once."""
        if self.is_closed:
            return
        self._group.protocol_errors += 1
        if self._opened is not None and not self._opened.done():
            self._opened.set_exception(DialError(self.remote, str(error)))  # the dialler hears it; no log
        else:
            self._group.complain(self.remote.rpartition(":")[0], self.remote, str(error))
        is_other_version = self._accept is not None and self.decoder.peer_version not in (None, VERSION)
        if is_other_version and self._transport is not None:
            self._transport.write(PREAMBLE)  # it tells a Copycat of another version which one we speak
            in_order = True
        if in_order:
            self._end(error)
        else:
            self.abort(error)

    def _end(self, error: Exception | None) -> None:
        """Close in order, within CLOSE_GRACE; what was written still leaves."""
        self.is_closed = True
        self._error = error
        if error is not None and self._opened is not None and not self._opened.done():
            self._opened.set_exception(error)
        self._drop_unsent()
        self._cancel_timer()
        if self._transport is not None:
            self._timer = self._loop.call_later(CLOSE_GRACE, self._transport.abort)
            self._transport.close()

    def _abort_slow_reader(self) -> None:
        text = f"does not read: {self.buffered_bytes} bytes wait for it, the limit is {self._max_buffered}"
        self.abort(TransportError(f"{self.remote} {text}"))

    def _on_handshake_deadline(self) -> None:
        self._timer = None
        self._fail(ProtocolError(f"did not finish its handshake within {self._group.limits.handshake_timeout:g} s"))

    def _drop_unsent(self) -> None:
        self._out = []
        self._out_bytes = 0

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def describe_peer(name: object) -> str:
    """A socket's peer name as host:port, IPv6 in brackets."""
    if isinstance(name, tuple) and len(name) >= 2:
        host = str(name[0])
        port = name[1]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return str(name) if name else "unknown"


def describe_error(error: BaseException) -> str:
    """An exception from a socket in a few words, for lists."""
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
        # asyncio puts the call and its address in the place of the system's words. Those of names have other numbers.
        if error.errno is not None and not isinstance(error, socket.gaierror):
            return os.strerror(error.errno).lower()
        return error.strerror.lower()
    return str(error) or type(error).__name__


def _ignore(_: Connection, frames: list[bytes]) -> None:
    """Drop the frames of a closed connection."""


SHARE_BYTES = 256 * 1024
"""So much each sender sends in a round. A frame that is larger leaves whole, and counts for as many rounds."""

AHEAD_BYTES = 16 * 1024
"""So much each may send ahead of the lines, until the connection has had room again."""

AHEAD_BYTES_MAX = 4 * 1024 * 1024
"""And so much may wait within the connection by then, of all together."""

PART_BYTES = 16 * 1024


class SenderLine:
    """The frames that one sender has waiting."""

    __slots__ = ("credit", "frames", "sent", "size")

    def __init__(self) -> None:
        self.frames: deque[bytes] = deque()
        self.size = 0  # in bytes
        self.credit = 0  # bytes it may send; below 0 after a large frame, until enough rounds have passed
        self.sent = 0  # bytes of the first frame, which leaves in parts


class FairQueue:
    """Many senders on one connection, none of which delays the others. Each has a name of the caller's choice.

    While the connection has room, frames are sent at once. Otherwise the frames of each sender wait in a line of their
    own. Whenever there is room again, all lines move, by about as many bytes each. A sender of little does not wait: it
    goes first.

    What was written cannot be overtaken, and a megabyte needs eight seconds on a link of 1 Mbit/s. So a large frame
    leaves in parts, if the other side takes them, and small ones pass in between. Of several large frames, one follows
    the other.

    Args:
        together: so many bytes are worth a write before the turn of the loop is over. Call `send_waiting` whenever the
            connection says that it is writable.

    Attributes:
        lines: of those that wait; empty while the connection has room.
    """

    def __init__(self, connection: Connection, *, together: int) -> None:
        self.lines: OrderedDict[Hashable, SenderLine] = OrderedDict()
        self._connection = connection
        self._in_parts: FramedConnection | None = None
        self._window: Window | None = None
        self._share = SHARE_BYTES
        self._whole_bytes = inf
        self._ahead_max = AHEAD_BYTES_MAX
        if isinstance(connection, FramedConnection) and connection.window is not None:
            self._in_parts = connection
            self._window = connection.window
            self._share = self._whole_bytes = self._ahead_max = WHOLE_BYTES
        self.together = min(together, self._share)
        self._begun: SenderLine | None = None  # whose first frame is leaving in parts
        self._ahead: dict[Hashable, int] = {}

    @property
    def size(self) -> int:
        """Bytes that wait."""
        return sum(line.size for line in self.lines.values())

    def passes(self, frame: bytes) -> bool:
        """Whether this frame may be given to the connection itself, because it overtakes no other."""
        return self._connection.writable and not self.lines and len(frame) <= self._whole_bytes

    def send(self, sender: Hashable, frames: list[bytes]) -> None:
        """Send these frames, in order, after those this sender has sent before."""
        connection = self._connection
        size = sum(map(len, frames))
        line = self.lines.get(sender)
        if line is None:
            if self.lines and size <= AHEAD_BYTES and self._window is not None:
                self._window.is_passed = True
            if connection.writable:
                if size <= self._share or (len(frames) == 1 and size <= self._whole_bytes):
                    connection.send_many(frames)
                    if connection.buffered_bytes > self.together:
                        connection.flush()  # so that `writable` knows
                    return
            elif (ahead := self._ahead.get(sender, 0) + size) <= AHEAD_BYTES and (
                connection.buffered_bytes <= self._ahead_max
            ):
                self._ahead[sender] = ahead
                connection.send_many(frames)
                return
            line = self.lines[sender] = SenderLine()
        line.frames += frames
        line.size += size
        self.send_waiting()

    def send_waiting(self) -> None:
        """Send what waits, as far as there is room."""
        connection = self._connection
        lines = self.lines
        if connection.writable:
            self._ahead.clear()
        while lines and connection.writable:
            sender, line = lines.popitem(last=False)
            if leaving := self._take_share(line):
                connection.send_many(leaving)
                connection.flush()
            elif self._in_parts is not None and self._begun in (None, line):
                self._send_part(self._in_parts, line)
            if line.frames:
                lines[sender] = line

    def _take_share(self, line: SenderLine) -> list[bytes]:
        """The frames that leave now; none when this sender had more than its share before, or the next one has to leave
        in parts."""
        line.credit = min(line.credit + self._share, self._share)
        leaving = []
        while line.frames and line.credit > 0 and len(line.frames[0]) <= self._whole_bytes:
            leaving.append(line.frames.popleft())
            line.credit -= len(leaving[-1])
            line.size -= len(leaving[-1])
        return leaving

    def _send_part(self, connection: FramedConnection, line: SenderLine) -> None:
        frame = line.frames[0]
        start = line.sent
        line.sent = end = min(start + PART_BYTES, len(frame))
        self._begun = line
        if end == len(frame):
            line.frames.popleft()
            line.size -= end
            line.sent = 0
            self._begun = None
        connection.send_part(frame, start, end)

    def forget(self, sender: Hashable) -> list[bytes]:
        """Send nothing more of what this sender has waiting; returns it."""
        line = self.lines.pop(sender, None)
        if line is None:
            return []
        if line is self._begun and self._in_parts is not None:
            self._begun = None
            self._in_parts.take_back()
        return list(line.frames)

    def forget_all(self) -> None:
        """Send nothing more of what waits."""
        for sender in list(self.lines):
            self.forget(sender)
