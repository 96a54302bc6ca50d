"""The TCP transport, with or without TLS, for any asyncio event loop.

Most of the logic is in the `connection` module. This module adds the socket-specific parts: resolving host names,
connecting to each address of a host, binding, setting up TLS, and describing failures.
"""

import asyncio
import errno
import logging
import socket
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import cast
from weakref import WeakKeyDictionary

from msgspec import Struct
from msgspec.structs import replace

from copycat.errors import NOT_ALLOWED, AuthenticationError, ClosedError, ConfigurationError, HandshakeError
from copycat.io.transport.connection import FramedConnection, describe_error
from copycat.io.transport.frame import MAX_FRAME
from copycat.io.transport.group import OUT_OF_FILES, ConnectionGroup, GroupedServer, GroupedTransport, Limits
from copycat.io.transport.tls import (
    AcceptedTls,
    Credentials,
    DialledTls,
    NotTlsError,
    Turnstile,
)
from copycat.io.transport.transport import Accept, Connection, DialError, FrameHandler, Role, TlsSource
from copycat.util.address import Address
from copycat.util.loop_thread import on_own_thread
from copycat.util.open_files import (
    descriptors_for_connections,
    forget,
    is_short_of_descriptors,
    keep_from_children,
    stop_listening,
)
from copycat.util.options import Buildable
from copycat.util.tasks import Way, shielded, side_by_side

_log = logging.getLogger(__name__)

# TCP keep-alive detects a dead peer after idle + count × interval = 30 s, unless a higher layer notices sooner. That
# works only while all sent data has been acknowledged. Otherwise the kernel retransmits with backoff for a quarter of
# an hour, unless a user timeout is set. That timeout also applies to a peer that does not read, so it must be long
# enough for a slow reader. Source: tcp(7), TCP_USER_TIMEOUT.
KEEPALIVE_IDLE_S = 15
KEEPALIVE_INTERVAL_S = 5
KEEPALIVE_COUNT = 3
UNACKNOWLEDGED_MS = 30_000

BACKLOG = 128
ACCEPTS_MAX = 8
"""The maximum number of connections that asyncio accepts per event-loop iteration.

Closing a refused connection takes four iterations, so a larger number would let a burst of clients use up the file
descriptors that are reserved for data files.
"""

PLACES_FOR_MEMBERS = 64
"""The connections that a TLS listener accepts from members beyond its limit, so that clients cannot lock them out."""


LOOK_UP_SECONDS = 30.0
"""The timeout for resolving a host name.

The C library can take 20 seconds: it queries two name servers twice each, and waits five seconds for each query.
"""

NEWEST_SECONDS = 0.25  # how long to wait for DNS before using cached addresses


class Names:
    """Resolves host names for one event loop, and caches the results in case DNS becomes slow.

    If one of two name servers is down, each lookup takes five seconds, which exceeds the connection timeout and is as
    long as a session timeout. A lookup therefore continues after the connection attempt that started it has timed out,
    and the next attempt uses its result. If DNS does not respond quickly, cached addresses are used, so that
    reconnecting does not take another five seconds.
    """

    def __init__(self) -> None:
        self._known: dict[str, list[str]] = {}
        self._looking: dict[str, asyncio.Future[list[str]]] = {}

    async def find(self, address: Address) -> list[str]:
        """Return the IP addresses of a host, in the system's order, using cached addresses if DNS is slow.

        Raises:
            socket.gaierror: If the name cannot be resolved.
            UnicodeError: If the name is not a valid host name.
            TimeoutError: If there is no response within DNS_TIMEOUT_SECONDS.
        """
        if address.is_numeric:
            return [address.host]
        known = self._known.get(address.host)
        try:
            async with asyncio.timeout(LOOK_UP_SECONDS if known is None else NEWEST_SECONDS):
                return await shielded(self._look_up(address))
        except (TimeoutError, socket.gaierror) as error:
            is_known_to_fail = isinstance(error, socket.gaierror) and error.errno != socket.EAI_AGAIN
            if known is None or is_known_to_fail:
                raise
            return known

    def _look_up(self, address: Address) -> "asyncio.Future[list[str]]":
        """Return the DNS lookup that is in flight for this host, or start a new lookup."""
        host = address.host
        looking = self._looking.get(host)
        if looking is None:
            looking = self._looking[host] = asyncio.get_running_loop().create_task(look_up(address))
            looking.add_done_callback(partial(self._looked_up, host))
        return looking

    def _looked_up(self, host: str, found: "asyncio.Future[list[str]]") -> None:
        del self._looking[host]
        if not found.cancelled() and found.exception() is None:
            self._known[host] = found.result()


async def look_up(address: Address) -> list[str]:
    """Resolve a host name on a separate thread, and return its IP addresses in the system's order.

    Raises:
        socket.gaierror: If the name cannot be resolved.
        UnicodeError: If the name is not a valid host name.
    """
    if address.is_numeric:
        return [address.host]
    search = partial(socket.getaddrinfo, address.host, address.port, type=socket.SOCK_STREAM)
    infos = await on_own_thread(search, "copycat-look-up")
    return list(dict.fromkeys(str(info[4][0]) for info in infos))


class TcpTransport(GroupedTransport, Buildable):
    """A `Transport` over TCP.

    Args:
        tls: This process's key and certificate, and the CA that it trusts, as a PEM file, a directory, or an
            ssl.SSLContext (see `credentials`). Clients without a certificate from that CA are refused.
        tls_optional: Also accept and make connections without TLS, while a cluster migrates to TLS.
        ssl_context: A context for outgoing connections, instead of `tls`. Certificates then do not identify users.
        server_ssl_context: A context for incoming connections, instead of `tls`.
        insecure: Accept connections from other hosts without TLS, on a network that you trust. This is logged.
        max_frame: The maximum size of a frame, in bytes.
        max_buffered: The number of unsent bytes above which the connection to a peer that does not read is closed.
        handshake_timeout: The number of seconds that a client has to complete the handshake.
        max_connections: The maximum number of connections per port. The limit on open files (`ulimit -n`) also applies.
    """

    def __init__(
        self,
        *,
        tls: TlsSource | None = None,
        tls_optional: bool = False,
        ssl_context: ssl.SSLContext | None = None,
        server_ssl_context: ssl.SSLContext | None = None,
        insecure: bool = False,
        max_frame: int = MAX_FRAME,
        max_buffered: int = 64 * 1024 * 1024,
        handshake_timeout: float = 5.0,
        max_connections: int = 10_000,
    ) -> None:
        super().__init__(
            Limits(
                max_frame=max_frame,
                max_buffered=max_buffered,
                max_connections=max_connections,
                handshake_timeout=handshake_timeout,
            )
        )
        if tls is not None and (ssl_context is not None or server_ssl_context is not None):
            raise ConfigurationError("tls= is for both directions: leave out ssl_context= and server_ssl_context=")
        if tls_optional and tls is None:
            raise ConfigurationError("tls_optional requires tls=: give it as well", option="tls")
        self._credentials = Credentials(tls) if tls is not None else None
        self._is_tls_optional = tls_optional
        self._ssl_context = ssl_context
        self._server_ssl_context = server_ssl_context
        self._insecure = insecure
        self._names: WeakKeyDictionary[asyncio.AbstractEventLoop, Names] = WeakKeyDictionary()

    @property
    def credentials(self) -> Credentials | None:
        """The TLS credentials that were loaded from the `tls` argument, or None if it was not given."""
        return self._credentials

    async def connect(
        self, address: Address, hello: bytes, handler: FrameHandler, *, timeout: float = 5.0
    ) -> FramedConnection:
        """Connect to `address` and complete the handshake; see `Transport.connect`."""
        group = self.dialling_group(hello)
        names = self._names.setdefault(group.loop, Names())
        connection = await _Dial(address, group, hello, handler, self._tls_of_dials(), timeout).run(names)
        try:
            self.check_open()
        except ClosedError:
            connection.abandon()
            raise
        connection.begin()
        return connection

    async def listen(self, address: Address, accept: Accept, handler: FrameHandler) -> "TcpServer":
        """Listen on `address`; see `Transport.listen`."""
        self.check_open()
        self.require_secure(address)
        if self._is_tls_optional and not address.is_loopback:
            _log.warning("listening on %s for callers without TLS, too", address, extra={"address": str(address)})
        elif self._is_open_to_all(address):
            _log.warning("listening on %s without TLS", address, extra={"address": str(address)})
        loop = asyncio.get_running_loop()
        limit = connections_within(self._limits.max_connections)
        make_connection: Callable[[], asyncio.Protocol]
        if (context := self._tls_of_callers()) is None:
            group = listening_group(self._limits)
            make_connection = partial(_TcpConnection, group, handler, accept=accept)
        else:
            group = ConnectionGroup(
                replace(self._limits, max_connections=limit + PLACES_FOR_MEMBERS), PLACES_FOR_MEMBERS
            )
            is_named, turnstile = self._credentials is not None, Turnstile()
            door = _Door(accept, group, limit, is_named=is_named, is_open=self._is_tls_optional)

            def make_connection() -> asyncio.Protocol:
                above = _TcpConnection(group, handler, accept=door.accept)
                return AcceptedTls(above, context, turnstile, is_named=is_named)

        try:
            hosts = await look_up(address)
            if address.port == 0:
                del hosts[1:]  # each socket would get a different port, but a server has one address
            elif address.host == "::":
                hosts.append("0.0.0.0")  # listen on all IPv4 addresses too
            listener = await loop.create_server(make_connection, hosts, address.port, backlog=ACCEPTS_MAX)
        except (OSError, UnicodeError, OverflowError) as error:
            raise cannot_listen(address, error) from error
        restore_backlog(listener)
        port = int(listener.sockets[0].getsockname()[1])
        server = TcpServer(self, Address(address.host, port), listener, group)
        self.add_server(server, group)
        return server

    async def close(self) -> None:
        """Stop reloading certificates, and close all of this transport's servers and connections."""
        if self._credentials is not None:
            self._credentials.close()
        await super().close()

    def _tls_of_dials(self) -> "_TlsDial | None":
        """Return the TLS settings for outgoing connections, or None if they do not use TLS."""
        if self._credentials is not None:
            self._credentials.keep_up()
            context = self._credentials.contexts.dialling
            return _TlsDial(context, is_named=True, is_optional=self._is_tls_optional)
        return _TlsDial(self._ssl_context) if self._ssl_context is not None else None

    def _tls_of_callers(self) -> Callable[[], ssl.SSLContext] | None:
        """Return a function that provides the current TLS context for incoming connections, or None without TLS.

        Raises:
            ConfigurationError: If `tls` is a client-only SSL context.
        """
        if (credentials := self._credentials) is not None:
            if credentials.contexts.listening.protocol is ssl.PROTOCOL_TLS_CLIENT:
                raise ConfigurationError(
                    "tls= is a context for clients, and a member listens, too: give a PEM file or a directory, or "
                    "transport=TcpTransport(ssl_context=..., server_ssl_context=...)"
                )
            credentials.keep_up()
            return lambda: credentials.contexts.listening
        own = self._server_ssl_context
        return (lambda: own) if own is not None else None

    def require_secure(self, address: Address) -> None:
        """Check that listening on `address` would not expose the server to other hosts without TLS.

        Raises:
            ConfigurationError: If the address is not a loopback address, and neither TLS nor `insecure` is configured.
        """
        if self._is_open_to_all(address) and not self._insecure:
            raise ConfigurationError(
                f"refusing to listen on {address} without TLS, because anyone who reaches it could read and write "
                "everything: give tls= a file that `copycat certificates` makes; or listen on 127.0.0.1 only; or "
                "say transport=TcpTransport(insecure=True) if the network is trusted"
            )

    def _is_open_to_all(self, address: Address) -> bool:
        return not address.is_loopback and self._credentials is None and self._server_ssl_context is None


NettyTransport = TcpTransport
"""An alias of `TcpTransport`, under the name that the manual uses."""


class TcpServer(GroupedServer):
    """A `Server` over TCP."""

    def __init__(
        self, transport: TcpTransport, address: Address, listener: asyncio.Server, group: ConnectionGroup
    ) -> None:
        super().__init__(transport, address, group)
        self._listener = listener
        self._descriptors = [each.fileno() for each in listener.sockets]
        for descriptor in self._descriptors:
            keep_from_children(descriptor)

    def stop_listening(self) -> None:
        """Stop accepting new connections. It is safe to call this twice."""
        while self._descriptors:
            descriptor = self._descriptors.pop()
            stop_listening(descriptor)
            forget(descriptor)
        self._listener.close()

    async def close(self) -> None:
        """Stop listening and close every connection that this server accepted. It is safe to call this twice.

        This does not use asyncio's `wait_closed`, which would also wait for clients that never finish their TLS
        handshake. Those clients are dropped when their handshake finishes or times out.
        """
        for descriptor in self._descriptors:
            self._group.loop.remove_reader(descriptor)
        # Yield once, because closing the listener would make asyncio lose the connections accepted in this iteration.
        await asyncio.sleep(0)
        await super().close()


class _Door:
    """Decides whether a TLS listener accepts a connection, based on its certificate and the connection limits.

    Args:
        limit: The number of connections above which only cluster members are accepted.
        uses_principals: Whether certificates must identify a member or a user.
        is_tls_optional: Whether clients without a certificate are accepted anyway.
    """

    def __init__(self, accept: Accept, group: ConnectionGroup, limit: int, *, is_named: bool, is_open: bool) -> None:
        self._accept = accept
        self._group = group
        self._limit = limit
        self._is_named = is_named
        self._is_open = is_open

    def accept(self, hello: bytes, connection: Connection) -> bytes:
        """Check the client's certificate and the connection limits, and then return the response to its hello.

        Raises:
            HandshakeError: If the connection is refused.
        """
        principal = connection.principal
        if principal is None and self._is_named and not self._is_open:
            raise AuthenticationError(
                f"{NOT_ALLOWED}this server takes nobody without a certificate: give tls= the file that "
                "`copycat certificates` made for you"
            )
        is_member = principal is not None and principal.role is Role.MEMBER
        if len(self._group.connections) > self._limit and not is_member:
            raise HandshakeError(f"too many connections (limit {self._limit})")
        descriptor = cast(FramedConnection, connection).descriptor
        if not is_member and is_short_of_descriptors(descriptor, len(self._group.connections) - 1):
            raise HandshakeError(OUT_OF_FILES)
        answer = self._accept(hello, connection)
        if principal is None and self._is_named:
            self._group.count_unnamed(connection)
        return answer


class _TcpConnection(FramedConnection):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if (sock := transport.get_extra_info("socket")) is not None:
            _set_options(sock)
        super().connection_made(transport)


class _TlsDial(Struct, frozen=True):
    """The TLS settings for an outgoing connection.

    Attributes:
        uses_principals: Whether the server's certificate must identify a cluster member.
        is_optional: Whether to reconnect without TLS if the server does not support it.
    """

    context: ssl.SSLContext
    is_named: bool = False
    is_optional: bool = False


class _Dial:
    """A single `connect` call, which races all IP addresses of a host and uses the first completed handshake."""

    def __init__(
        self,
        address: Address,
        group: ConnectionGroup,
        hello: bytes,
        handler: FrameHandler,
        tls: _TlsDial | None,
        timeout: float,
    ) -> None:
        self._address = address
        self._group = group
        self._hello = hello
        self._handler = handler
        self._tls = tls
        self._timeout = timeout
        self._reasons: dict[str, None] = {}  # why each attempt failed, without duplicates
        self._is_refused = True  # whether every address refused the connection

    async def run(self, names: Names) -> FramedConnection:
        """Resolve the host name, connect to its addresses, and return the first established connection.

        Raises:
            DialError: If no address can be reached in time.
            HandshakeError: If the server refuses the connection.
        """
        hosts = await self._look_up(names)
        try:
            async with asyncio.timeout(self._timeout):
                ways: deque[Way[FramedConnection]] = deque(partial(self._attempt, host) for host in hosts)
                connection = await side_by_side(ways, discard=FramedConnection.abandon)
        except TimeoutError:
            self._reasons[f"no answer within {self._timeout:g} s"] = None
            self._is_refused = False
            connection = None
        if connection is None:
            raise DialError(self._address, ", ".join(self._reasons), refused=self._is_refused)
        return connection

    async def _look_up(self, names: Names) -> list[str]:
        try:
            return await names.find(self._address)
        except TimeoutError:
            raise DialError(self._address, f"no name server answers within {LOOK_UP_SECONDS:g} s") from None
        except (socket.gaierror, UnicodeError) as error:
            is_silent = isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN
            raise DialError(self._address, "no name server answers" if is_silent else "name not found") from error

    async def _attempt(self, host: str) -> FramedConnection | None:
        """Connect to one IP address and complete the handshake. Return None if the address cannot be reached.

        Raises:
            HandshakeError: If the server refuses the connection.
        """
        made: list[FramedConnection] = []
        try:
            connection = await self._try(host, made)
            await connection.wait_greeted()
        except BaseException as error:
            for each in made:
                each.abandon()
            if isinstance(error, HandshakeError) or not isinstance(error, OSError | DialError):
                raise
            self._reasons[error.reason if isinstance(error, DialError) else describe_error(error)] = None
            self._is_refused = self._is_refused and isinstance(error, ConnectionRefusedError)
            return None
        return connection

    async def _try(self, host: str, made: list[FramedConnection]) -> FramedConnection:
        if self._tls is None:
            return await self._try_plain(host, made)
        try:
            return await self._try_tls(host, self._tls, made)
        except NotTlsError:
            if not self._tls.is_optional:
                raise
        connection = await self._try_plain(host, made)
        self._group.count_unnamed(connection)
        return connection

    async def _try_plain(self, host: str, made: list[FramedConnection]) -> FramedConnection:
        connection = self._make_connection(made)
        await self._group.loop.create_connection(lambda: connection, host, self._address.port)
        return connection

    async def _try_tls(self, host: str, tls: _TlsDial, made: list[FramedConnection]) -> FramedConnection:
        connection = self._make_connection(made)
        layer = DialledTls(connection, tls.context, self._address.host, is_named=tls.is_named)
        transport: asyncio.Transport | None = None
        try:
            transport, _ = await self._group.loop.create_connection(lambda: layer, host, self._address.port)
            await layer.secured
        except asyncio.CancelledError:
            layer.abandon()
            if transport is not None:
                transport.abort()
            raise
        return connection

    def _make_connection(self, made: list[FramedConnection]) -> FramedConnection:
        made.append(_TcpConnection(self._group, self._handler, hello=self._hello, remote=str(self._address)))
        return made[-1]


def restore_backlog(listener: asyncio.Server) -> None:
    """Raise the backlog of the listener's sockets to LISTEN_BACKLOG.

    asyncio uses a single parameter for both the backlog and the number of accepts per iteration, which must stay low.
    """
    for each in listener.sockets:
        borrowed = socket.socket(each.family, each.type, fileno=each.fileno())
        try:
            borrowed.listen(BACKLOG)
        finally:
            borrowed.detach()


def listening_group(limits: Limits) -> ConnectionGroup:
    """Create a listener's connection group, with its connection limit capped by the available file descriptors."""
    within = connections_within(limits.max_connections)
    group = ConnectionGroup(replace(limits, max_connections=within))
    if within < limits.max_connections:
        group.crowded += ": let the process that listens open more files (ulimit -n)"
    return group


def connections_within(wanted: int, share: float = 1.0) -> int:
    """Return `wanted`, capped at the fraction `share` of the file descriptors that are available for connections."""
    return max(1, int(min(wanted, share * descriptors_for_connections())))


def _set_options(sock: socket.socket) -> None:
    keep_alive(sock)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        with suppress(OSError):  # the peer has disconnected, which the event loop will report
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS)


def keep_alive(sock: socket.socket) -> None:
    """Enable TCP keep-alive probes and TCP_NODELAY on a socket."""
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in (
            ("TCP_KEEPIDLE", KEEPALIVE_IDLE_S),
            ("TCP_KEEPALIVE", KEEPALIVE_IDLE_S),  # macOS's name for TCP_KEEPIDLE, see its tcp(4)
            ("TCP_KEEPINTVL", KEEPALIVE_INTERVAL_S),
            ("TCP_KEEPCNT", KEEPALIVE_COUNT),
        ):
            if hasattr(socket, name):  # not every platform has all of them
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    except OSError:
        pass  # the peer has disconnected, which the event loop will report


def cannot_listen(address: Address, error: Exception) -> ConfigurationError:
    """Convert an error from binding `address` to a ConfigurationError that explains how to fix it."""
    number = error.errno if isinstance(error, OSError) else None
    if type(error) is OSError and number is None:
        # Since Python 3.13, asyncio skips unavailable addresses, and raises a plain OSError if none is left.
        number = errno.EADDRNOTAVAIL
    if number == errno.EADDRINUSE:
        advice = "it is in use; stop the process that listens there, perhaps an earlier run, or choose another port"
    elif number == errno.EACCES:
        advice = "permission denied; ports below 1024 are reserved, choose a higher one"
    elif number == errno.EADDRNOTAVAIL:
        advice = "this machine has no such address; listen on one it has, or on 0.0.0.0 for all"
    elif isinstance(error, socket.gaierror | UnicodeError):
        advice = "name not found; listen on an address of this machine, or on 0.0.0.0 for all"
    else:
        advice = describe_error(error)
    return ConfigurationError(f"cannot listen on {address}: {advice}")
