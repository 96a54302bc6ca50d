"""Calls etcd by gRPC, with frames that h2 writes as the client, over a connection in memory."""

import asyncio
from collections import defaultdict
from types import TracebackType
from typing import Any, Self
from urllib.parse import unquote

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, PingAckReceived, ResponseReceived, StreamEnded, StreamReset, TrailersReceived

from copycat.etcd.gateway import Etcd
from copycat.etcd.grpc import EtcdGrpcHandler
from copycat.etcd.http2 import GrpcConnection
from copycat.io.transport.transport import PRINCIPAL_SCOPE_KEY, Principal

Message = dict[int, list[Any]]
"""What is in a message of protobuf: values by the numbers of their fields, whatever they mean."""


def pack(*fields: tuple[int, int | bytes]) -> bytes:
    """A message of protobuf."""
    parts = []
    for number, value in fields:
        if isinstance(value, int):
            parts.append(_varint(number << 3) + _varint(value))
        else:
            parts.append(_varint(number << 3 | 2) + _varint(len(value)) + value)
    return b"".join(parts)


def unpack(data: bytes) -> Message:
    """What `pack` made, and whatever else has only numbers and bytes."""
    found: Message = defaultdict(list)
    while data:
        tag, data = _first(data)
        value: Any
        value, data = _first(data)
        if tag & 7 == 2:
            value, data = data[:value], data[value:]
        found[tag >> 3].append(value)
    return found


def _varint(number: int) -> bytes:
    low, number = number & 0x7F, (number & (1 << 64) - 1) >> 7
    return bytes([low | 0x80]) + _varint(number) if number else bytes([low])


def _first(data: bytes) -> tuple[int, bytes]:
    size = next(at for at, byte in enumerate(data, 1) if byte < 0x80)
    return sum((byte & 0x7F) << 7 * at for at, byte in enumerate(data[:size])), data[size:]


class RefusedError(Exception):
    """code, text: as gRPC has them."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(code, text)
        self.code, self.text = code, text


class GrpcCaller:
    """A client of `app`, connected inside `async with`. It is the server's transport, too.

    writes: how often the server has written. has_vanished: nothing arrives at the client, and it says nothing.
    """

    def __init__(
        self, app: Etcd, *, client: str = "127.0.0.1", tls: bool = False, principal: Principal | None = None
    ) -> None:
        self.app = app
        self.writes = 0
        self.has_vanished = False
        self.connections: set[Any] = set()
        self.is_closed = asyncio.Event()
        self._info = {"peername": (client, 40_000), "ssl_object": "any" if tls else None}
        self._h2 = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self._streams: dict[int, GrpcCall] = {}
        self._server = GrpcConnection(
            EtcdGrpcHandler(app).handle_call, {PRINCIPAL_SCOPE_KEY: principal}, self.connections
        )

    async def __aenter__(self) -> Self:
        self._h2.initiate_connection()
        self._server.connection_made(self)  # type: ignore[arg-type]  # what it uses of one
        self.flush()
        await asyncio.sleep(0.001)  # until the server has said what it takes
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # -- what a server uses of a transport -----------------------------------------------------------------------------

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._info.get(name, default)

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self.is_closed.is_set()

    def close(self) -> None:
        if not self.is_closed.is_set():
            self.is_closed.set()
            self._server.connection_lost(None)

    abort = close

    def write(self, data: bytes) -> None:
        self.writes += 1
        if not self.has_vanished:
            asyncio.get_running_loop().call_soon(self._take, data)

    # -- the client ----------------------------------------------------------------------------------------------------

    def send(self, data: bytes) -> None:
        """Say this, whatever it is."""
        self._server.data_received(data)

    def flush(self) -> None:
        """Send what h2 has."""
        if not self.is_closing() and (data := self._h2.data_to_send()):
            self.send(data)

    def _take(self, data: bytes) -> None:
        for event in self._h2.receive_data(data):
            if isinstance(event, PingAckReceived) or getattr(event, "stream_id", None) not in self._streams:
                continue
            stream = self._streams[event.stream_id]
            if isinstance(event, DataReceived):
                self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                stream.take(event.data)
            elif isinstance(event, ResponseReceived | TrailersReceived):
                stream.headers |= dict(event.headers)
            elif isinstance(event, StreamEnded | StreamReset):
                stream.messages.put_nowait(None)
        self.flush()

    def start(self, method: str, *messages: bytes, more: bool = False, **headers: str) -> "GrpcCall":
        """A call under way. more: it goes on with `GrpcCall.send`."""
        id_ = self._h2.get_next_available_stream_id()
        call = self._streams[id_] = GrpcCall(self, self._h2, id_)
        asked = {":method": "POST", ":scheme": "http", ":authority": "any.example:2379", ":path": f"/{method}"}
        self._h2.send_headers(id_, [*asked.items(), ("content-type", "application/grpc"), *headers.items()])
        for message in messages:
            call.send(message)
        if not more:
            self._h2.end_stream(id_)
        return call

    async def ask(self, method: str, request: bytes = b"", **headers: str) -> Message:
        """The answer to a call that has one."""
        call = self.start(method, request, **headers)
        self.flush()
        answer = await call.message()
        await call.end()
        return answer


class GrpcCall:
    """headers: of the answer, with what comes after it."""

    def __init__(self, caller: GrpcCaller, h2: H2Connection, id_: int) -> None:
        self.headers: dict[Any, Any] = {}
        self.messages: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._caller, self._h2, self._id = caller, h2, id_
        self._part = b""

    def send(self, message: bytes, is_compressed: int = 0) -> None:
        """One more message, with the next `flush`; of a message that is too large, only the beginning."""
        data = bytes([is_compressed]) + len(message).to_bytes(4, "big") + message
        while data and (room := self._h2.local_flow_control_window(self._id)):
            size = min(self._h2.max_outbound_frame_size, room)
            self._h2.send_data(self._id, data[:size])
            data = data[size:]
            self._caller.flush()

    def end_request(self) -> None:
        """Nothing more comes."""
        self._h2.end_stream(self._id)
        self._caller.flush()

    def cancel(self) -> None:
        """Take it back."""
        self._h2.reset_stream(self._id)
        self._caller.flush()

    def take(self, data: bytes) -> None:
        self._part += data
        while len(self._part) >= 5 and len(self._part) >= (end := 5 + int.from_bytes(self._part[1:5], "big")):
            self.messages.put_nowait(self._part[5:end])
            self._part = self._part[end:]

    async def message(self) -> Message:
        """The next one. Raises RefusedError when the call has failed."""
        data = await self.messages.get()
        if data is None:
            raise RefusedError(int(self.headers.get("grpc-status", -1)), unquote(self.headers.get("grpc-message", "")))
        return unpack(data)

    async def end(self) -> None:
        """After the last message: nothing has failed."""
        assert await self.messages.get() is None
        assert self.headers["grpc-status"] == "0", self.headers
