"""The server's side of gRPC: each request is a stream of messages, and so is its answer. h2 speaks HTTP/2 for it.

What a turn of the event loop has to send leaves in one write at its end.

h2 is written for any use of HTTP/2, and half of what a call costs is in it. But all calls of gRPC are alike, and so are
the answers. So headers that come again are not read again, those of answers are encoded once, and what is sent is
counted here, as h2 would: see `Http2Connection`.

Source: gRPC, "gRPC over HTTP2"; RFC 9113, "HTTP/2", §4.1, §5.2, §6.1 and §6.2; RFC 7541, "HPACK", §2.2.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, Final
from urllib.parse import quote

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    DataReceived,
    Event,
    RemoteSettingsChanged,
    RequestReceived,
    StreamEnded,
    StreamReset,
    WindowUpdated,
)
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings
from h2.stream import StreamInputs
from hpack import Decoder, Encoder, HeaderTuple, NeverIndexedHeaderTuple
from hyperframe.frame import Frame, GoAwayFrame

from copycat.etcd.calls import CallError, told
from copycat.etcd.messages import Code
from copycat.io.http import HEADER_BYTES_MAX, PROGRESS_BYTES, REQUEST_SECONDS, UNREAD_SECONDS, Scope
from copycat.io.transport.transport import PRINCIPAL, Principal
from copycat.util.tasks import TaskOwner

_log = logging.getLogger(__name__)

MESSAGE_BYTES_MAX: Final = 2 << 20
"""Of one message that comes."""

PREFIX_BYTES: Final = 5
"""Of each message: whether it is compressed, and how long it is."""

ANSWER_BYTES_MAX: Final = (1 << 32) - 1
"""The largest length that the prefix can state."""

WRITE_BYTES: Final = 64 << 10
"""So much is written before the end of the turn, so that a full transport stops those who send."""

STREAM_BYTES: Final = MESSAGE_BYTES_MAX + PREFIX_BYTES
"""So much a client may send of a request before something of it was taken."""

WAITING_BYTES_MAX: Final = 64 << 20
"""So much of all requests of a connection may wait, and so much of what is answered."""

CONNECTION_BYTES: Final = 16 << 20
"""So much a client may send before it has leave for more, which it gets after half of that."""

RESETS_MAX: Final = 20_000
"""Requests taken back before they were answered, less those that were answered. Who takes back more is hung up on."""

SILENCE_SECONDS: Final = 30.0
"""After so long without a word a client is pinged, and after twice as long it is gone, and what it watched ends."""

STALLED_SECONDS: Final = 2.0
"""A client that has read no answer for so long gets no further ones once WAITING_BYTES_MAX of them wait."""

UNFINISHED_BYTES_MAX: Final = 2 << 20
"""Of a frame, or of the frames that carry the headers of one call. h2 checks the size of a frame only at its end."""

TOO_LONG: Final = b"too-long"
"""A header that stands for all those of a call that has more than HEADER_BYTES_MAX, and is refused."""

Headers = Sequence[tuple[bytes, bytes]]


class KnownHeaders:
    """Headers that are sent often. `block`: as HPACK has them, whatever was sent before."""

    def __init__(self, headers: Headers) -> None:
        self.headers = headers
        self.block = Encoder().encode([NeverIndexedHeaderTuple(*each) for each in headers])


_START: Final = [(b":status", b"200"), (b"content-type", b"application/grpc")]
_BEGUN: Final = KnownHeaders(_START)
_DONE: Final = KnownHeaders([(b"grpc-status", b"0")])
_DONE_AT_ONCE: Final = KnownHeaders([*_START, *_DONE.headers])
_PLAIN: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")


class GrpcStream:
    """One request.

    `answer` sends the only response, and `send` one of a stream of responses.

    Args:
        scope: as ASGI describes it. Its messages come by `message` and `messages`.
    """

    __slots__ = (
        *("_connection", "_news", "_part", "_received", "_turn", "_whole"),
        *("has_begun", "id", "is_whole", "scope", "task", "waiting"),
    )

    def __init__(self, connection: "GrpcConnection", id_: int, scope: Scope) -> None:
        self.scope = scope
        self.id = id_
        self.task: asyncio.Task[None] | None = None
        self.has_begun = False  # something was answered
        self.is_whole = False  # nothing more comes
        self.waiting = 0  # bytes that came and were not taken
        self._connection = connection
        self._received = 0  # bytes
        self._part = bytearray()
        self._whole: deque[bytes] = deque()
        self._news: asyncio.Future[None] | None = None
        self._turn = asyncio.Lock()  # one message after the other, however long each takes

    def take(self, data: bytes) -> None:
        """More of what the client sends. Raises CallError for what is no message."""
        part = self._part
        part += data
        self._received += len(data)
        self._wake()
        while len(part) >= PREFIX_BYTES:
            size = int.from_bytes(part[1:PREFIX_BYTES], "big")
            if part[0]:
                raise CallError(Code.UNIMPLEMENTED, "grpc: messages must not be compressed")
            if size > MESSAGE_BYTES_MAX:
                why = f"grpc: received message larger than max ({size} vs. {MESSAGE_BYTES_MAX})"
                raise CallError(Code.RESOURCE_EXHAUSTED, why)
            end = PREFIX_BYTES + size
            if len(part) < end:
                return
            self._whole.append(bytes(part[PREFIX_BYTES:end]))
            del part[:end]

    def end(self) -> None:
        """The client has sent all."""
        self.is_whole = True
        self._wake()

    def _wake(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    async def message(self) -> bytes:
        """The only message, once the client has sent all; b"" without one. Who is answered sooner may take that for an
        error. Raises CallError if the request stalls, or ends in the middle of a message."""
        if not self.is_whole:
            await self._wait_for_rest(lambda: self.is_whole)
        self._check_end()
        return self._next() if self._whole else b""

    async def messages(self) -> AsyncIterator[bytes]:
        """All that come, each as soon as it is whole. Any time may pass between two. Raises as `message`."""
        while self._whole or not self.is_whole:
            if self._whole:
                yield self._next()
            elif self._part:
                await self._wait_for_rest(lambda: bool(self._whole) or self.is_whole)
            else:
                await self._wait()
        self._check_end()

    def _check_end(self) -> None:
        if self._part:
            raise CallError(Code.INVALID_ARGUMENT, "grpc: the request ends in the middle of a message")

    async def _wait_for_rest(self, has_arrived: Callable[[], bool]) -> None:
        """Wait for the rest of what the client has begun to send. Raises CallError if it stalls."""
        try:
            while not has_arrived():
                enough = self._received + PROGRESS_BYTES
                async with asyncio.timeout(REQUEST_SECONDS):
                    while not has_arrived() and self._received < enough:
                        await self._wait()
        except TimeoutError:
            raise CallError(Code.UNAVAILABLE, f"the request did not arrive within {REQUEST_SECONDS:g} s") from None

    def _next(self) -> bytes:
        message = self._whole.popleft()
        self._connection.taken(self, PREFIX_BYTES + len(message))
        return message

    async def _wait(self) -> None:
        """Wait for more of it, or its end."""
        self._news = asyncio.get_running_loop().create_future()
        await self._news

    async def send(self, message: bytes) -> None:
        """Answer with one more message. Waits while the client does not read."""
        async with self._turn:
            if len(message) <= WRITE_BYTES:
                await self._connection.send(self, _prefix(len(message)) + message)
            else:  # without a copy, because thousands of watches may be sending the same bytes
                await self._connection.send(self, _prefix(len(message)))
                await self._connection.send(self, message)

    async def answer(self, message: bytes) -> None:
        """Answer with the only message. Raises CallError if the client does not read it."""
        await self.answer_in_pieces(len(message), (message,))

    async def answer_in_pieces(self, size: int, pieces: Iterable[bytes]) -> None:
        """Answer with the only message, which has `size` bytes in at least one piece. Raises as `answer`."""
        if size > ANSWER_BYTES_MAX:
            raise CallError(Code.RESOURCE_EXHAUSTED, f"gRPC cannot send {size:,} bytes at once: use limit")
        rest = iter(pieces)
        await self._connection.send_answer(self, PREFIX_BYTES + size, chain((_prefix(size) + next(rest),), rest))


def _prefix(size: int) -> bytes:
    return b"\0" + size.to_bytes(4, "big")


Serve = Callable[[GrpcStream], Coroutine[Any, Any, None]]


class GrpcConnection(asyncio.Protocol):
    """serve: answers a request; what it raises the client gets. principal: whose certificate the client has.
    connections: has this one as long as it is open.
    """

    def __init__(self, serve: Serve, principal: Principal | None, connections: set[Any]) -> None:
        self.transport: asyncio.Transport
        self._serve = serve
        self._principal = principal
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self._tasks = TaskOwner("etcd-grpc")
        self._h2 = Http2Connection(STREAM_BYTES)
        self._streams: dict[int, GrpcStream] = {}
        self._scope: Scope = {}
        self._room: asyncio.Future[None] | None = None  # for those who wait until they may send
        self._is_full = False  # the client reads nothing
        self._is_ending = False
        self._will_write = False
        self._unwritten = 0  # bytes of messages that wait for that
        self._heard = 0  # bytes for which the client has not got leave for others
        self._waiting = 0  # bytes that came, of all streams
        self._resets = 0
        self._silences = 0  # looks since it said something
        self._timer: asyncio.TimerHandle | None = None
        self._unfinished = 0  # bytes that came since the last whole frame
        self._frame_timer: asyncio.TimerHandle | None = None  # while there are such bytes
        self._unread = 0  # bytes of the answers that wait for the client to read
        self._read_at = 0.0  # when one of those last made progress, or the first began to wait

    @property
    def is_established(self) -> bool:
        """Whether the client has sent the preface of HTTP/2, and a frame."""
        return self._h2.frames_received > 0

    @property
    def is_busy(self) -> bool:
        """Whether a request is in flight."""
        return bool(self._streams)

    # -- the connection ------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]  # of a stream
        self._connections.add(self)
        self._scope = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "http_version": "2",
            "scheme": "http" if transport.get_extra_info("ssl_object") is None else "https",
            "client": _address(transport.get_extra_info("peername")),
            "server": _address(transport.get_extra_info("sockname")),
            "root_path": "",
            "query_string": b"",
            PRINCIPAL: self._principal,
        }
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(CONNECTION_BYTES)
        self._write_soon()
        self._timer = self._loop.call_later(SILENCE_SECONDS, self._look)

    def connection_lost(self, error: Exception | None) -> None:
        self._connections.discard(self)
        for timer in (self._timer, self._frame_timer):
            if timer is not None:
                timer.cancel()
        self._streams.clear()
        self._tasks.cancel_all()

    def _look(self) -> None:
        """Whether the client is still there: watches of one that vanished would last forever."""
        if self._silences == 2:
            _log.info("a client of etcd has vanished: %s", self._scope["client"])
            self.transport.abort()
            return
        if self._silences == 1:
            self._h2.ping(b"copycat?")
            self._write_soon()
        self._silences += 1
        self._timer = self._loop.call_later(SILENCE_SECONDS, self._look)

    def shutdown(self) -> None:
        """Take no more requests, and hang up when those under way are answered."""
        self._is_ending = True
        self._end_if_done()

    def _end_if_done(self) -> None:
        if self._is_ending and not self._streams:
            self._hang_up()

    def _hang_up(self, code: ErrorCodes = ErrorCodes.NO_ERROR) -> None:
        self._h2.close_connection(code)
        self._close()

    def _close(self) -> None:
        """Send what there is, and hang up: h2 takes and gives nothing more."""
        self._write()
        self._streams.clear()
        self._tasks.cancel_all()
        self.transport.close()

    # -- what comes ----------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        self._silences = 0
        frames = self._h2.frames_received
        try:
            for event in self._h2.receive_data(data):
                self._take(event)
        except ProtocolError as error:  # h2 has told the client
            _log.info("a client of etcd speaks no gRPC, and is hung up on: %s: %r", self._scope["client"], error)
            self._close()
        else:
            self._write_soon()
            if self._h2.frames_received == frames:
                self._wait_for_frame(len(data))
            elif self._frame_timer is not None:
                self._frame_timer.cancel()
                self._frame_timer = None
                self._unfinished = 0

    def _wait_for_frame(self, size: int) -> None:
        """Limit the size and time of a frame, of which `size` more bytes came. Headers count as one frame."""
        self._unfinished += size
        if self._unfinished > UNFINISHED_BYTES_MAX:
            self.transport.abort()
        elif self._frame_timer is None:
            self._frame_timer = self._loop.call_later(REQUEST_SECONDS, self.transport.abort)

    def _take(self, event: Event) -> None:
        if isinstance(event, DataReceived):
            self._take_data(event)
        elif isinstance(event, RequestReceived):
            self._begin(event)
        elif isinstance(event, StreamEnded):
            if (stream := self._streams.get(event.stream_id)) is not None:
                stream.end()
        elif isinstance(event, StreamReset):
            if (stream := self._streams.get(event.stream_id)) is not None:
                self._drop(stream)
                if stream.task is not None:
                    stream.task.cancel()
                self._resets += 1
                if self._resets > RESETS_MAX:
                    self._hang_up(ErrorCodes.ENHANCE_YOUR_CALM)
        elif isinstance(event, WindowUpdated | RemoteSettingsChanged):
            self._wake()

    def _begin(self, event: RequestReceived) -> None:
        scope = {**self._scope, "path": "", "method": "", "headers": (headers := [])}
        for name, value in event.headers:
            if name == b":path":
                scope["path"] = value.decode("latin-1")
            elif name == b":method":
                scope["method"] = value.decode("latin-1")
            elif name == b":authority":
                headers.append((b"host", value))
            elif not name.startswith(b":"):
                headers.append((name, value))
        if self._is_ending:
            self._h2.reset_stream(event.stream_id, ErrorCodes.REFUSED_STREAM)
            return
        stream = self._streams[event.stream_id] = GrpcStream(self, event.stream_id, scope)
        if (TOO_LONG, b"") in headers:
            text = f"the headers of this call have more than {HEADER_BYTES_MAX >> 10} KiB"
            # Later, for what came with them is not taken yet.
            self._loop.call_soon(self._refuse, stream, CallError(Code.RESOURCE_EXHAUSTED, text))
            return
        stream.task = self._tasks.start(self._answer(stream), name="request")

    def _take_data(self, event: DataReceived) -> None:
        self._heard += event.flow_controlled_length
        if self._heard > CONNECTION_BYTES // 2:
            self._h2.increment_flow_control_window(self._heard)
            self._heard = 0
        stream = self._streams.get(event.stream_id)
        if stream is None:
            return  # it was answered already
        size = len(event.data)
        stream.waiting += size
        self._waiting += size
        try:
            if self._waiting > WAITING_BYTES_MAX:
                raise CallError(Code.RESOURCE_EXHAUSTED, "too much was sent at once over this connection")
            stream.take(event.data)
        except CallError as error:
            if stream.task is not None:
                stream.task.cancel()
            self._refuse(stream, error)

    def taken(self, stream: GrpcStream, size: int) -> None:
        """Note that so much of a stream waits no longer."""
        if stream.id in self._streams:
            stream.waiting -= size
            self._waiting -= size
            if not stream.is_whole:
                self._h2.increment_flow_control_window(size, stream.id)
                self._write_soon()

    # -- what goes -----------------------------------------------------------------------------------------------------

    async def _answer(self, stream: GrpcStream) -> None:
        try:
            await self._serve(stream)
        except Exception as error:
            self._refuse(stream, error)
        else:
            self._end(stream, _DONE if stream.has_begun else _DONE_AT_ONCE)
        self._resets = max(0, self._resets - 1)

    def _refuse(self, stream: GrpcStream, error: Exception) -> None:
        code, text = told(error)
        trailers = [(b"grpc-status", b"%d" % code), (b"grpc-message", quote(text, safe=_PLAIN).encode()[:8000])]
        self._end(stream, trailers if stream.has_begun else [*_START, *trailers])

    def _end(self, stream: GrpcStream, trailers: KnownHeaders | Headers) -> None:
        if stream.id not in self._streams:
            return
        self._drop(stream)
        self._h2.send_headers_of(stream.id, trailers, ends=True)
        if not stream.is_whole:  # the rest is not read
            self._h2.reset_stream(stream.id)
        self._write_soon()
        self._end_if_done()

    def _drop(self, stream: GrpcStream) -> None:
        del self._streams[stream.id]
        self._waiting -= stream.waiting

    async def send(self, stream: GrpcStream, data: bytes) -> None:
        """Send this, as far as the client reads, and wait for it with the rest."""
        at = 0
        while (at := self._send_from(stream, data, at)) < len(data):
            await self._wait_for_room()

    async def send_answer(self, stream: GrpcStream, size: int, pieces: Iterable[bytes]) -> None:
        """Send the only answer of a call, of `size` bytes, as `send` does.

        A watch may wait for its client for any time. Answers may not: each of 10,000 calls could hold megabytes.

        Raises:
            CallError: The client does not read.
        """
        patience: float | None = None  # until the answer first has to wait
        left = size
        try:
            for data in pieces:
                at = self._send_from(stream, data, 0)
                if patience is None and at < len(data):
                    if not self._unread:
                        self._read_at = self._loop.time()
                    patience = STALLED_SECONDS if self._unread > WAITING_BYTES_MAX else UNREAD_SECONDS
                    self._unread += size
                if patience is not None:
                    if at:
                        self._read_at = self._loop.time()
                    await self._send_rest(stream, data, at, patience)
                left -= len(data)
                if left:
                    await asyncio.sleep(0)  # a client that keeps up must not delay the others
        finally:
            if patience is not None:
                self._unread -= size

    async def _send_rest(self, stream: GrpcStream, data: bytes, at: int, patience: float) -> None:
        """Send `data[at:]`. Raises CallError once the client has read no answer for `patience` seconds."""
        while at < len(data):
            with suppress(TimeoutError):  # a moment at least: it may be this loop that has not read
                async with asyncio.timeout(max(self._read_at + patience - self._loop.time(), 0.1)):
                    await self._wait_for_room()
            if (sent := self._send_from(stream, data, at)) > at:
                at = sent
                self._read_at = self._loop.time()
            elif self._loop.time() >= self._read_at + patience:
                raise CallError(Code.RESOURCE_EXHAUSTED, "done, but the client does not read its answers")

    async def _wait_for_room(self) -> None:
        self._room = self._room or self._loop.create_future()
        await asyncio.shield(self._room)

    def _send_from(self, stream: GrpcStream, data: bytes, at: int) -> int:
        """Send as much of `data[at:]` as there is room for. Returns where the rest begins."""
        if stream.id not in self._streams:
            return len(data)
        if not stream.has_begun:
            stream.has_begun = True
            self._h2.send_headers_of(stream.id, _BEGUN)
        while at < len(data):
            room = self._h2.local_flow_control_window(stream.id)
            size = min(len(data) - at, room, self._h2.max_outbound_frame_size)
            if size <= 0 or self._is_full:
                break
            self._h2.send_part(stream.id, data[at : at + size])
            at += size
            self._unwritten += size
            if self._unwritten >= WRITE_BYTES:
                self._write()
            else:
                self._write_soon()
        return at

    def _write_soon(self) -> None:
        """At the end of the turn, with all else that it has to send."""
        if not self._will_write:
            self._will_write = True
            self._loop.call_soon(self._write)

    def _write(self) -> None:
        self._will_write = False
        self._unwritten = 0
        data = self._h2.take_all()
        if data and not self.transport.is_closing():
            self.transport.write(data)
            if self.transport.get_write_buffer_size() > WAITING_BYTES_MAX:
                self.transport.abort()  # it asks and asks, and reads nothing

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._wake()

    def _wake(self) -> None:
        room, self._room = self._room, None
        if room is not None:
            room.set_result(None)


def _address(found: Any) -> tuple[str, int] | None:
    """Return an address as ASGI has it; None for a Unix socket."""
    return (str(found[0]), int(found[1])) if isinstance(found, tuple) else None


STREAMS_MAX: Final = 10_000

READ_BYTES_MAX: Final = 16 << 20
"""So much is read of headers all the same: who stops within them cannot read those of other calls any more."""

CLOSED_MAX: Final = 100
"""So many streams that have ended h2 keeps at least: it looks at each when it removes them."""

_CONFIGURATION: Final = H2Configuration(  # headers are looked up here, and never passed on to others
    client_side=False,
    header_encoding=None,
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
)

_DATA, _HEADERS, _LAST_HEADERS = b"\0\0", b"\1\4", b"\1\5"
"""Kinds of frames, with their flags."""


class Http2Connection(H2Connection):
    """A server's side.

    What `send_headers_of` and `send_part` add leaves with `take_all`, in order with what h2 has to say.

    Args:
        stream_bytes: so much a client may send of a request before something of it was taken.
    """

    def __init__(self, stream_bytes: int) -> None:
        super().__init__(_CONFIGURATION)
        settings = {
            SettingCodes.MAX_CONCURRENT_STREAMS: STREAMS_MAX,
            SettingCodes.INITIAL_WINDOW_SIZE: stream_bytes,
            SettingCodes.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX,
        }
        self.local_settings = Settings(client=False, initial_values=settings)
        self.decoder = RememberingDecoder(READ_BYTES_MAX)
        self.frames_received = 0  # headers count once, with their continuations
        self._looks_at = CLOSED_MAX
        self._parts: list[bytes] = []

    @property
    def open_inbound_streams(self) -> int:
        """The most streams that are open: h2 asks before each request, and counting them also removes ended ones."""
        if len(self.streams) >= self._looks_at:
            self._looks_at = min(2 * super().open_inbound_streams + CLOSED_MAX, STREAMS_MAX)
        return len(self.streams)

    def _receive_frame(self, frame: Frame) -> list[Event]:
        self.frames_received += 1
        return super()._receive_frame(frame)

    def _receive_goaway_frame(self, frame: GoAwayFrame) -> tuple[list[Frame], list[Event]]:
        """Go on with what is under way when the client says that it will ask no more."""
        return [], []

    def send_headers_of(self, stream_id: int, headers: KnownHeaders | Headers, *, ends: bool = False) -> None:
        """Send headers, or trailers, with which the stream ends."""
        if not isinstance(headers, KnownHeaders):
            block = self.encoder.encode(headers)
        elif self.encoder.table_size_changes:  # which the client has to hear of first
            block = self.encoder.encode(headers.headers)
        else:
            block = headers.block
        self._add(_LAST_HEADERS if ends else _HEADERS, stream_id, block)
        if ends:
            self.streams[stream_id].state_machine.process_input(StreamInputs.SEND_END_STREAM)

    def send_part(self, stream_id: int, data: bytes) -> None:
        """Send this, for which there is room."""
        self.outbound_flow_control_window -= len(data)
        self.streams[stream_id].outbound_flow_control_window -= len(data)
        self._add(_DATA, stream_id, data)

    def _add(self, kind: bytes, stream_id: int, data: bytes) -> None:
        self._parts += (
            self.data_to_send(),  # it was there before
            len(data).to_bytes(3, "big") + kind + stream_id.to_bytes(4, "big"),
            data,
        )

    def take_all(self) -> bytes:
        """Return everything that is to be sent."""
        data = b"".join((*self._parts, self.data_to_send()))
        self._parts.clear()
        return data


KNOWN_MAX: Final = 100
KNOWN_BYTES_MAX: Final = 1000
"""So many headers are remembered, each of so many bytes at most."""


class RememberingDecoder(Decoder):
    """Reads headers once that come again in the same bytes, and mean the same: as long as the table is as it was."""

    def __init__(self, max_header_list_size: int) -> None:
        super().__init__(max_header_list_size)
        self._known: dict[bytes, Iterable[HeaderTuple]] = {}

    def decode(self, data: bytes, raw: bool = False) -> Iterable[HeaderTuple]:
        """Return the headers of a block, as the parent does."""
        found = self._known.get(data)
        if found is None:
            entries = self.header_table.dynamic_entries
            size = self.header_table_size
            count = len(entries)
            newest = entries[0] if entries else None
            found = super().decode(data, raw)
            if sum(len(name) + len(value) for name, value in found) > HEADER_BYTES_MAX:
                found = [*(each for each in found if each[0].startswith(b":")), HeaderTuple(TOO_LONG, b"")]
            if (size, count) != (self.header_table_size, len(entries)) or (entries and entries[0] is not newest):
                self._known.clear()
            elif len(self._known) < KNOWN_MAX and len(data) <= KNOWN_BYTES_MAX:
                self._known[bytes(data)] = found
        return found
