"""The calls that transports make on Linux and macOS."""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

__all__ = [
    "CONNECTION_LIMIT_ADVICE", "Listener", "create_connection", "create_server", "describe_error_number",
    "find_tcp_option", "is_private_file", "receives_bytes", "reserve_port", "stop_accepting",
]  # fmt: skip

T = TypeVar("T")

CONNECTION_LIMIT_ADVICE: Final[str] = "let the process that listens open more files (ulimit -n)"

Listener = asyncio.Server


def create_connection(
    loop: asyncio.AbstractEventLoop, protocol: asyncio.Protocol, host: str, port: int
) -> Awaitable[tuple[asyncio.Transport, object]]:
    """Connect `protocol` to the IP address `host`, as `loop.create_connection` does."""
    return loop.create_connection(lambda: protocol, host, port)


def create_server(
    loop: asyncio.AbstractEventLoop, make_protocol: Callable[[], asyncio.Protocol], *address: Any, **options: Any
) -> Awaitable[Listener]:
    """Listen for TCP connections, as `loop.create_server` does."""
    return loop.create_server(make_protocol, *address, **options)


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
