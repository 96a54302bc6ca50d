"""An in-process transport, which also works between event loops on different threads.

A pair of `Pipe`s replaces a pair of sockets. The layers above are the same as for TCP, so a test that uses this
transport still encodes and decodes every byte. A pipe interacts with its other end only by scheduling calls on that
end's event loop. A pipe's attributes are used only on its own event loop.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable

from copycat.errors import ConfigurationError
from copycat.io.transport.connection import FramedConnection
from copycat.io.transport.frame import MAX_FRAME
from copycat.io.transport.group import ConnectionGroup, GroupedServer, GroupedTransport, Limits
from copycat.io.transport.transport import Accept, DialError, FrameHandler, Principal
from copycat.util.address import Address
from copycat.util.gate import new_lock


class LocalRegistry:
    """A thread-safe table of in-process servers by address, which acts as the network for `LocalTransport`."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._servers: dict[Address, LocalServer] = {}
        self._port_counter = itertools.count(49152)
        self.dials = itertools.count(1)  # numbers the clients in log messages

    def register(self, address: Address, make_server: Callable[[Address], "LocalServer"]) -> "LocalServer":
        """Create a server with `make_server` and register it at `address`. Port 0 is replaced with a free port.

        Raises:
            ConfigurationError: If another server is already listening at that address.
        """
        with self._lock:
            while address.port == 0 or (address in self._servers and self._servers[address].is_loop_closed):
                if address.port == 0:
                    candidate = Address(address.host, next(self._port_counter))
                    if candidate not in self._servers:
                        address = candidate
                else:
                    del self._servers[address]
            if address in self._servers:
                raise ConfigurationError(
                    f"cannot listen on {address}: it is in use in this registry; choose another port"
                )
            server = self._servers[address] = make_server(address)
            return server

    def unregister(self, server: "LocalServer") -> None:
        with self._lock:
            if self._servers.get(server.address) is server:
                del self._servers[server.address]

    def find(self, address: Address) -> "LocalServer | None":
        with self._lock:
            return self._servers.get(address)


class LocalTransport(GroupedTransport):
    """A `Transport` within one process. Transports that share a registry can connect to each other.

    Args:
        registry: The shared table of servers. With None, a new registry is created and exposed as `.registry`.
        refusal: The reason in the error for an address that has no listener, or a function that returns it.
        principal: The identity that servers see for this transport's connections, in place of a certificate.
    """

    def __init__(
        self,
        registry: LocalRegistry | None = None,
        *,
        max_frame: int = MAX_FRAME,
        max_buffered: int = 64 * 1024 * 1024,
        handshake_timeout: float = 5.0,
        max_connections: int = 10_000,
        refusal: str | Callable[[], str] = "connection refused",
        principal: Principal | None = None,
    ) -> None:
        super().__init__(
            Limits(
                max_frame=max_frame,
                max_buffered=max_buffered,
                max_connections=max_connections,
                handshake_timeout=handshake_timeout,
            )
        )
        self.registry = LocalRegistry() if registry is None else registry
        self.principal = principal
        self._get_refusal_reason: Callable[[], str] = refusal if callable(refusal) else lambda: refusal

    async def connect(
        self, address: Address, hello: bytes, handler: FrameHandler, *, timeout: float = 5.0
    ) -> FramedConnection:
        """Connect to the in-process server at `address` and complete the handshake; see `Transport.connect`."""
        group = self.dialling_group(hello)
        server = self.registry.find(address)
        if server is None:
            raise DialError(address, self._get_refusal_reason(), refused=True)
        connection = FramedConnection(group, handler, hello=hello, remote=str(address))
        try:
            async with asyncio.timeout(timeout):
                await self._open(connection, server, f"local:{next(self.registry.dials)}")
            self.check_open()
        except BaseException as error:
            connection.abandon()
            if isinstance(error, TimeoutError):
                raise DialError(address, f"no answer within {timeout:g} s") from error
            raise
        return connection

    async def _open(self, connection: FramedConnection, server: "LocalServer", client_name: str) -> None:
        """Join `connection` to a new connection of `server`, and wait for the handshake."""
        near = Pipe(asyncio.get_running_loop(), connection, peer=connection.remote)
        far = Pipe(server.loop, None, peer=client_name)
        near.other, far.other, far.principal = far, near, self.principal
        self._call_on_server_loop(server, lambda: server.accept_connection(far))
        connection.connection_made(near)
        await connection.wait_open()

    def _call_on_server_loop(self, server: "LocalServer", callback: Callable[[], object]) -> None:
        try:
            server.loop.call_soon_threadsafe(callback)
        except RuntimeError as error:  # the listener's loop ended without closing its server
            raise DialError(server.address, self._get_refusal_reason(), refused=True) from error

    async def listen(self, address: Address, accept: Accept, handler: FrameHandler) -> "LocalServer":
        """Listen on `address`; see `Transport.listen`."""
        self.check_open()
        group = ConnectionGroup(self._limits)
        server = self.registry.register(address, lambda bound: LocalServer(self, bound, group, accept, handler))
        self.add_server(server, group)
        return server


class LocalServer(GroupedServer):
    """A `Server` that accepts in-process connections."""

    def __init__(
        self,
        transport: LocalTransport,
        address: Address,
        group: ConnectionGroup,
        accept: Accept,
        handler: FrameHandler,
    ) -> None:
        super().__init__(transport, address, group)
        self.loop = group.loop
        self._registry = transport.registry
        self._accept = accept
        self._handler = handler

    @property
    def is_loop_closed(self) -> bool:
        """Whether the server's event loop was closed without closing the server."""
        return self.loop.is_closed()

    def accept_connection(self, pipe: "Pipe") -> None:
        """Accept a new connection over `pipe`. This runs on the server's event loop."""
        pipe.attach_protocol(self.make_connection(pipe.principal))

    def make_connection(self, principal: Principal | None, remote: str = "") -> FramedConnection:
        """Create the server's side of a connection. This runs on the server's event loop."""
        connection = FramedConnection(self._group, self._handler, accept=self._accept, remote=remote)
        connection.principal = principal
        return connection

    def stop_listening(self) -> None:
        """Stop accepting new connections. It is safe to call this twice."""
        self._registry.unregister(self)


class Pipe(asyncio.Transport):
    """One end of an in-process byte stream between two event loops, which behaves like a socket transport."""

    other: "Pipe"
    principal: Principal | None = None  # the client's identity, on the server's end

    def __init__(self, loop: asyncio.AbstractEventLoop, protocol: asyncio.Protocol | None, *, peer: str) -> None:
        super().__init__({"peername": peer})
        self.loop = loop
        self._protocol = protocol
        self._closing = False
        self._is_connection_lost = False
        self._high_water_bytes = 64 * 1024
        self._low_water_bytes = 16 * 1024
        # The difference of these counters is in flight. Each is changed by only one thread, so neither needs a lock.
        self._bytes_written = 0
        self._bytes_consumed = 0  # changed by the other end
        self._writing_paused = False
        self._reading_paused = False
        self._receive_queue: deque[bytes] = deque()  # data received while reading was paused
        self._peer_closed = False  # the other end has closed gracefully

    def attach_protocol(self, protocol: asyncio.Protocol) -> None:
        """Attach `protocol` to a server-side pipe that was created without a protocol, and start the connection."""
        self._protocol = protocol
        protocol.connection_made(self)

    # Transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing or not data:
            return
        self._bytes_written += len(data)
        must_pause = not self._writing_paused and self.get_write_buffer_size() > self._high_water_bytes
        # The flag is set before the other end can get the data, so that it wakes this end after consuming them.
        self._writing_paused |= must_pause
        self._tell(self.other._on_data, bytes(data))
        if must_pause and self._protocol is not None:
            self._protocol.pause_writing()

    def close(self, error: Exception | None = None) -> None:
        """Close the pipe. The other end first reads the remaining data, or, if `error` is given, fails immediately."""
        if not self._closing:
            self._closing = True
            self._tell(self.other._on_end, error)
            self.loop.call_soon(self._lose, None)

    def abort(self) -> None:
        self.close(ConnectionResetError("the other side aborted"))

    def is_closing(self) -> bool:
        return self._closing

    def is_reading(self) -> bool:
        return not self._reading_paused

    def pause_reading(self) -> None:
        self._reading_paused = True

    def resume_reading(self) -> None:
        if self._reading_paused:
            self._reading_paused = False
            self.loop.call_soon(self._deliver_received_data)

    def get_write_buffer_size(self) -> int:
        return 0 if self._is_connection_lost else self._bytes_written - self._bytes_consumed

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water_bytes = 64 * 1024 if high is None else high
        self._low_water_bytes = self._high_water_bytes // 4 if low is None else low

    # Between the two ends

    def _tell(self, callback: Callable[..., object], *arguments: object) -> None:
        """Schedule `callback` on the other end's event loop, after all previously scheduled calls."""
        loop = self.other.loop
        if loop is self.loop:
            loop.call_soon(callback, *arguments)
            return
        try:
            loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:  # its loop ended without closing its connections
            if not self._closing:
                self._closing = True
                self.loop.call_soon(self._lose, ConnectionResetError("the other side's event loop is closed"))

    def _report_consumed(self, size: int) -> None:
        """Count `size` bytes as consumed. Waking the other end's thread is costly, and needed only if it has paused."""
        self.other._bytes_consumed += size
        if self.other._writing_paused:
            self._tell(self.other._on_consumed)

    def _on_data(self, data: bytes) -> None:
        self._receive_queue.append(data)
        self._deliver_received_data()

    def _deliver_received_data(self) -> None:
        taken = 0
        while self._receive_queue and not self._reading_paused and not self._closing and self._protocol is not None:
            data = self._receive_queue.popleft()
            taken += len(data)
            self._protocol.data_received(data)
        if taken:
            self._report_consumed(taken)
        if self._peer_closed and not self._receive_queue and not self._reading_paused and not self._closing:
            self._closing = True
            self._lose(None)

    def _on_consumed(self, uncounted_bytes: int = 0) -> None:
        """Resume writing if enough was consumed. A simulated network reports the bytes here, after a delay."""
        if self._is_connection_lost:
            return
        self._bytes_written -= uncounted_bytes
        if self._writing_paused and self.get_write_buffer_size() <= self._low_water_bytes:
            self._writing_paused = False
            if self._protocol is not None:
                self._protocol.resume_writing()

    def _on_end(self, error: Exception | None) -> None:
        if error is None:
            self._peer_closed = True
            self._deliver_received_data()
        elif not self._closing:
            self._closing = True
            self._lose(error)

    def _lose(self, error: Exception | None) -> None:
        if self._is_connection_lost:
            return
        self._is_connection_lost = True
        self._receive_queue.clear()
        if self._protocol is not None:
            self._protocol.connection_lost(error)
