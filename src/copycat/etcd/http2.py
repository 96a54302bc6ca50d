"""A gRPC server on top of the h2 library. Each request and each response is a stream of messages.

All data that one event-loop iteration produces for a connection is sent in a single write.

h2 is a general-purpose library, and accounts for half the cost of a call. But all gRPC requests look alike, and so do
the responses. This module therefore caches decoded request headers, encodes response headers only once, and does the
flow-control accounting for sent data itself. See `Http2Connection`.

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
"""The maximum size of an incoming gRPC message."""

PREFIX_BYTES: Final = 5
"""The size of the prefix of every gRPC message, which holds a compression flag and the length."""

ANSWER_BYTES_MAX: Final = (1 << 32) - 1
"""The largest message length that fits into gRPC's four-byte length prefix."""

WRITE_BYTES: Final = 64 << 10
"""The amount of queued data that is written immediately, so that a full transport can pause the senders."""

STREAM_BYTES: Final = MESSAGE_BYTES_MAX + PREFIX_BYTES
"""The flow-control window of a stream: the bytes that a client may send before the handler consumes any."""

WAITING_BYTES_MAX: Final = 64 << 20
"""The limit on a connection's buffered request bytes, and separately on its buffered response bytes."""

CONNECTION_BYTES: Final = 16 << 20
"""The flow-control window of a connection. It is replenished each time the client has used half of it."""

RESETS_MAX: Final = 20_000
"""The limit on streams that a client resets, minus those that complete. Beyond it, the connection is closed.

This protects against a client that floods the server with requests and cancels them.
"""

SILENCE_SECONDS: Final = 30.0
"""The idle time after which a client is pinged. After twice this time it is disconnected, and its watches end."""

STALLED_SECONDS: Final = 2.0
"""How long a client may read nothing before further responses fail, if BUFFERED_BYTES_MAX are already waiting."""

UNFINISHED_BYTES_MAX: Final = 2 << 20
"""The maximum size of an incomplete frame or header block. h2 checks a frame's size only once it is complete."""

TOO_LONG: Final = b"too-long"
"""A header name that replaces the headers of a call if they exceed HEADER_BYTES_MAX, so that the call is refused."""

Headers = Sequence[tuple[bytes, bytes]]


class KnownHeaders:
    """Frequently sent headers, which are HPACK-encoded only once.

    Attributes:
        block: The encoded headers. They do not use the dynamic table, so they are valid on any connection at any time.
    """

    def __init__(self, headers: Headers) -> None:
        self.headers = headers
        self.block = Encoder().encode([NeverIndexedHeaderTuple(*each) for each in headers])


_START: Final = [(b":status", b"200"), (b"content-type", b"application/grpc")]
_BEGUN: Final = KnownHeaders(_START)
_DONE: Final = KnownHeaders([(b"grpc-status", b"0")])
_DONE_AT_ONCE: Final = KnownHeaders([*_START, *_DONE.headers])
_PLAIN: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")


class GrpcStream:
    """One gRPC call on an HTTP/2 connection.

    A handler reads the request with `read_message` or `read_messages`. `respond` sends a unary response, and `send`
    sends one message of a streaming response.

    Args:
        scope: The request's metadata, as an ASGI scope.
    """

    __slots__ = (
        *("_connection", "_news", "_part", "_received", "_turn", "_whole"),
        *("has_begun", "id", "is_whole", "scope", "task", "waiting"),
    )

    def __init__(self, connection: "GrpcConnection", id_: int, scope: Scope) -> None:
        self.scope = scope
        self.id = id_
        self.task: asyncio.Task[None] | None = None
        self.has_begun = False
        self.is_whole = False
        self.waiting = 0  # received, but not yet consumed by the handler
        self._connection = connection
        self._received = 0
        self._part = bytearray()
        self._whole: deque[bytes] = deque()
        self._news: asyncio.Future[None] | None = None
        self._turn = asyncio.Lock()  # keeps the frames of concurrent messages from interleaving

    def take(self, data: bytes) -> None:
        """Buffer data that was received from the client, and extract any complete messages.

        Raises:
            CallError: If a message is compressed or too large.
        """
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
        """Record that the client has finished sending its request."""
        self.is_whole = True
        self._wake()

    def _wake(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    async def message(self) -> bytes:
        """Wait until the client has finished sending, and return the call's only message, or b"" if it sent none.

        Waiting for the end matters, because some clients treat an earlier response as an error.

        Raises:
            CallError: If the request stalls, or ends in the middle of a message.
        """
        if not self.is_whole:
            await self._wait_for_rest(lambda: self.is_whole)
        self._check_end()
        return self._next() if self._whole else b""

    async def messages(self) -> AsyncIterator[bytes]:
        """Yield each request message as soon as it is complete. There is no time limit between messages.

        Raises:
            CallError: If the request stalls or ends in the middle of a message.
        """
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
        """Wait for the rest of a partly received request, until `has_arrived` returns True.

        Raises:
            CallError: If the client sends too slowly.
        """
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
        """Wait until more request data arrives, or the client finishes sending."""
        self._news = asyncio.get_running_loop().create_future()
        await self._news

    async def send(self, message: bytes) -> None:
        """Send one message of a streaming response. Wait while the client is not reading."""
        async with self._turn:
            if len(message) <= WRITE_BYTES:
                await self._connection.send(self, _prefix(len(message)) + message)
            else:  # without a copy, because thousands of watches may be sending the same bytes
                await self._connection.send(self, _prefix(len(message)))
                await self._connection.send(self, message)

    async def answer(self, message: bytes) -> None:
        """Send the response of a unary call.

        Raises:
            CallError: If the client does not read the response.
        """
        await self.answer_in_pieces(len(message), (message,))

    async def answer_in_pieces(self, size: int, pieces: Iterable[bytes]) -> None:
        """Send the response of a unary call, given as one or more chunks that total `size` bytes.

        Raises:
            CallError: If the response is too large for gRPC, or the client does not read it.
        """
        if size > ANSWER_BYTES_MAX:
            raise CallError(Code.RESOURCE_EXHAUSTED, f"gRPC cannot send {size:,} bytes at once: use limit")
        rest = iter(pieces)
        await self._connection.send_answer(self, PREFIX_BYTES + size, chain((_prefix(size) + next(rest),), rest))


def _prefix(size: int) -> bytes:
    return b"\0" + size.to_bytes(4, "big")


Serve = Callable[[GrpcStream], Coroutine[Any, Any, None]]


class GrpcConnection(asyncio.Protocol):
    """The server side of one HTTP/2 connection that carries gRPC calls.

    Args:
        serve: Handles one call. An exception that it raises becomes the call's error status.
        principal: The identity in the client's certificate, if any.
        connections: The set of open connections. This connection adds and removes itself.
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
        self._room: asyncio.Future[None] | None = None  # resolved when blocked senders may try again
        self._is_full = False
        self._is_ending = False
        self._will_write = False
        self._unwritten = 0  # message bytes that wait for the next write
        self._heard = 0
        self._waiting = 0  # summed over all streams
        self._resets = 0
        self._silences = 0  # keep-alive checks since the client last sent data
        self._timer: asyncio.TimerHandle | None = None
        self._unfinished = 0  # received since the last complete frame
        self._frame_timer: asyncio.TimerHandle | None = None  # set while a frame is incomplete
        self._unread = 0  # total size of the unary responses that wait for the client to read
        self._read_at = 0.0  # when a waiting response last advanced, or the first started to wait

    @property
    def is_established(self) -> bool:
        """Whether the client has sent the HTTP/2 preface and at least one frame."""
        return self._h2.frames_received > 0

    @property
    def is_busy(self) -> bool:
        """Whether a request is in flight."""
        return bool(self._streams)

    # -- the connection ------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]  # always a stream transport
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
        """Ping an idle client, and disconnect it if it stays silent, so that its watches do not last forever."""
        if self._silences == 2:
            _log.info("disconnecting an etcd client that does not respond to pings: %s", self._scope["client"])
            self.transport.abort()
            return
        if self._silences == 1:
            self._h2.ping(b"copycat?")
            self._write_soon()
        self._silences += 1
        self._timer = self._loop.call_later(SILENCE_SECONDS, self._look)

    def shutdown(self) -> None:
        """Refuse new requests, and close the connection once the requests in flight have finished."""
        self._is_ending = True
        self._end_if_done()

    def _end_if_done(self) -> None:
        if self._is_ending and not self._streams:
            self._hang_up()

    def _hang_up(self, code: ErrorCodes = ErrorCodes.NO_ERROR) -> None:
        self._h2.close_connection(code)
        self._close()

    def _close(self) -> None:
        """Flush the pending data, cancel all calls and close the transport, after h2 has closed the connection."""
        self._write()
        self._streams.clear()
        self._tasks.cancel_all()
        self.transport.close()

    # -- receiving -----------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        self._silences = 0
        frames = self._h2.frames_received
        try:
            for event in self._h2.receive_data(data):
                self._take(event)
        except ProtocolError as error:  # h2 has already queued a GOAWAY frame
            _log.info(
                "disconnecting an etcd client after an HTTP/2 protocol error: %s: %r", self._scope["client"], error
            )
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
        """Count `size` more bytes of an incomplete frame, and abort the connection if it is too large or too slow.

        A header block counts as one frame.
        """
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
            # Refuse in the next iteration, because the frames that arrived with the headers are not processed yet.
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
            return  # the call has already finished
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
        """Record that a handler has consumed `size` bytes of a stream, and extend the stream's flow-control window."""
        if stream.id in self._streams:
            stream.waiting -= size
            self._waiting -= size
            if not stream.is_whole:
                self._h2.increment_flow_control_window(size, stream.id)
                self._write_soon()

    # -- sending -------------------------------------------------------------------------------------------------------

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
        if not stream.is_whole:  # the client need not send the rest of the request
            self._h2.reset_stream(stream.id)
        self._write_soon()
        self._end_if_done()

    def _drop(self, stream: GrpcStream) -> None:
        del self._streams[stream.id]
        self._waiting -= stream.waiting

    async def send(self, stream: GrpcStream, data: bytes) -> None:
        """Send all of `data` on a stream, and wait without a time limit whenever flow control blocks it."""
        at = 0
        while (at := self._send_from(stream, data, at)) < len(data):
            await self._wait_for_room()

    async def send_answer(self, stream: GrpcStream, size: int, pieces: Iterable[bytes]) -> None:
        """Send a unary response of `size` bytes, and fail if the client stops reading.

        A watch may wait for its client indefinitely, but a unary response must not, because each of 10,000 calls could
        hold megabytes of memory.

        Raises:
            CallError: If the client does not read.
        """
        patience: float | None = None  # None until the response first has to wait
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
        """Send `data[offset:]` as the client reads it.

        Raises:
            CallError: If the client reads no response data for `stall_timeout` seconds.
        """
        while at < len(data):
            # Always wait briefly, because this event loop may not have read the client's window update yet.
            with suppress(TimeoutError):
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
        """Send as much of `data[offset:]` as flow control allows, and return the offset of the unsent rest."""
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
        """Schedule a single write for all data that is queued during this event-loop iteration."""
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
                self.transport.abort()  # the client keeps sending requests without reading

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
    """Convert a socket address to ASGI's (host, port) form, or return None for a Unix socket."""
    return (str(found[0]), int(found[1])) if isinstance(found, tuple) else None


STREAMS_MAX: Final = 10_000

READ_BYTES_MAX: Final = 16 << 20
"""The hard limit on the decoded size of a header block, which is far above the limit for accepting a call.

Oversized headers must still be decoded completely. Otherwise the HPACK state would be lost, and the headers of other
calls on the connection could not be decoded.
"""

CLOSED_MAX: Final = 100
"""The minimum number of closed streams that accumulate before h2 removes them, because removal scans all streams."""

_CONFIGURATION: Final = H2Configuration(  # headers are only inspected here, and never forwarded
    client_side=False,
    header_encoding=None,
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
)

_DATA, _HEADERS, _LAST_HEADERS = b"\0\0", b"\1\4", b"\1\5"
"""The type and flags bytes of the HTTP/2 frames that this module encodes itself."""


class Http2Connection(H2Connection):
    """A server-side h2 connection with faster methods for sending headers and data.

    `take_outgoing_data` returns the frames from `queue_headers` and `queue_data`, in order with h2's own frames.

    Args:
        stream_bytes: The initial flow-control window of each incoming stream.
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
        """An upper bound on the number of open streams, which h2 checks before each request.

        h2's exact count scans all streams and removes the closed ones, so it runs only occasionally.
        """
        if len(self.streams) >= self._looks_at:
            self._looks_at = min(2 * super().open_inbound_streams + CLOSED_MAX, STREAMS_MAX)
        return len(self.streams)

    def _receive_frame(self, frame: Frame) -> list[Event]:
        self.frames_received += 1
        return super()._receive_frame(frame)

    def _receive_goaway_frame(self, frame: GoAwayFrame) -> tuple[list[Frame], list[Event]]:
        """Ignore a client's GOAWAY frame, so that its calls in flight can finish."""
        return [], []

    def send_headers_of(self, stream_id: int, headers: KnownHeaders | Headers, *, ends: bool = False) -> None:
        """Queue a HEADERS frame for a stream. With `end_stream`, the headers are trailers and end the stream."""
        if not isinstance(headers, KnownHeaders):
            block = self.encoder.encode(headers)
        elif self.encoder.table_size_changes:  # the encoder must first announce the new table size
            block = self.encoder.encode(headers.headers)
        else:
            block = headers.block
        self._add(_LAST_HEADERS if ends else _HEADERS, stream_id, block)
        if ends:
            self.streams[stream_id].state_machine.process_input(StreamInputs.SEND_END_STREAM)

    def send_part(self, stream_id: int, data: bytes) -> None:
        """Queue a DATA frame for a stream. The caller must have checked that it fits the flow-control window."""
        self.outbound_flow_control_window -= len(data)
        self.streams[stream_id].outbound_flow_control_window -= len(data)
        self._add(_DATA, stream_id, data)

    def _add(self, kind: bytes, stream_id: int, data: bytes) -> None:
        self._parts += (
            self.data_to_send(),  # frames that h2 queued earlier must be sent first
            len(data).to_bytes(3, "big") + kind + stream_id.to_bytes(4, "big"),
            data,
        )

    def take_all(self) -> bytes:
        """Return all queued outgoing bytes, and clear the queue."""
        data = b"".join((*self._parts, self.data_to_send()))
        self._parts.clear()
        return data


KNOWN_MAX: Final = 100
KNOWN_BYTES_MAX: Final = 1000
"""The maximum encoded size of a header block whose decoded form is cached."""


class RememberingDecoder(Decoder):
    """An HPACK decoder that caches decoded header blocks for as long as the dynamic table does not change."""

    def __init__(self, max_header_list_size: int) -> None:
        super().__init__(max_header_list_size)
        self._known: dict[bytes, Iterable[HeaderTuple]] = {}

    def decode(self, data: bytes, raw: bool = False) -> Iterable[HeaderTuple]:
        """Decode a header block, or return the cached result for the same bytes."""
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
