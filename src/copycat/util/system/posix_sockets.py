"""The calls that transports make on Linux and macOS."""

import asyncio
import errno
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from typing import Any, Final, TypeVar

__all__ = [
    "CONNECTION_LIMIT_ADVICE", "Listener", "create_connection", "create_server", "describe_error_number",
    "find_tcp_option", "is_private_file", "receives_bytes", "reserve_port", "stop_accepting",
]  # fmt: skip

T = TypeVar("T")

CONNECTION_LIMIT_ADVICE: Final[str] = "let the process that listens open more files (ulimit -n)"


class _ListenerGroup:
    """The servers for all addresses of one host. An event loop takes only one bound socket for each server."""

    def __init__(self, servers: list[asyncio.Server]) -> None:
        self._servers = servers

    @property
    def sockets(self) -> list[Any]:
        return [each for server in self._servers for each in server.sockets or ()]

    def close(self) -> None:
        for server in self._servers:
            server.close()


Listener = asyncio.Server | _ListenerGroup


def create_connection(
    loop: asyncio.AbstractEventLoop, protocol: asyncio.Protocol, host: str, port: int
) -> Awaitable[tuple[asyncio.Transport, object]]:
    """Connect `protocol` to the IP address `host`, as `loop.create_connection` does."""
    return loop.create_connection(lambda: protocol, host, port)


async def create_server(
    loop: asyncio.AbstractEventLoop, make_protocol: Callable[[], asyncio.Protocol], *address: Any, **options: Any
) -> Listener:
    """Listen for TCP connections, either on IP addresses and a port, or on the bound socket `sock`.

    The loop gets only bound sockets, because uvloop looks up even an IP address in libuv's thread pool. Once that pool
    has started, a forked child crashes at its exit, where libuv joins threads that only the parent has.
    """
    if not address:
        return await loop.create_server(make_protocol, **options)
    servers = []
    with ExitStack() as cleanup:
        for bound in _bind_sockets(cleanup, *address):
            # A server that starts at once could not be closed after a cancellation, because it is not returned.
            server = await loop.create_server(make_protocol, sock=bound, start_serving=False, **options)
            cleanup.callback(server.close)
            servers.append(server)
            await server.start_serving()
        cleanup.pop_all()
    return _ListenerGroup(servers)


def _bind_sockets(cleanup: ExitStack, hosts: str | Sequence[str], port: int) -> list[socket.socket]:
    """Bind a socket to each IP address that this machine has, as asyncio does. Raise OSError if it has none."""
    found = []
    failures = []
    for host in [hosts] if isinstance(hosts, str) else hosts:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            bound = cleanup.enter_context(socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP))
        except OSError as error:  # the system lacks IPv6, or forbids it
            failures.append(error)
            continue
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, True)
        place: tuple[Any, ...] = (host, port)
        if "%" in host:  # `bind` ignores the interface in "fe80::1%eth0"
            place = socket.getaddrinfo(host, port, family, flags=socket.AI_NUMERICHOST)[0][4]
        try:
            bound.bind(place)
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise
            failures.append(error)  # such as ::1 for localhost, where IPv6 is turned off
            bound.close()
        else:
            found.append(bound)
    if not found:
        raise failures[-1]
    return found


def stop_accepting(loop: asyncio.AbstractEventLoop, listener: Listener) -> None:
    """Stop accepting connections, but leave the listener's sockets open."""
    for each in listener.sockets or ():
        loop.remove_reader(each.fileno())


def find_tcp_option(name: str) -> int | None:
    """Return the number of a socket option such as "TCP_KEEPIDLE", or None if this system lacks it."""
    return getattr(socket, name, None)


def reserve_port(unbound: socket.socket) -> None:
    """Prevent other sockets from sharing the port that this socket will bind, which is the default here."""


def receives_bytes(data_received: T) -> T:
    """Decorate a protocol's `data_received` that needs `bytes`, which every event loop passes here."""
    return data_received


def describe_error_number(number: int, _error: OSError) -> str:
    """Return the system's message for the `errno` of a socket error."""
    return os.strerror(number)


def is_private_file(descriptor: int) -> bool:
    """Return whether an open file belongs to this user, and only administrators could also read or write it."""
    status = os.fstat(descriptor)
    return status.st_uid == os.geteuid() and not status.st_mode & 0o077
