"""The calls that transports make on Linux and macOS."""

import _socket
import asyncio
import errno
import fcntl
import os
import socket
import struct
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, closing
from functools import lru_cache
from typing import Any, Final, TypeVar

__all__ = [
    "CONNECTION_LIMIT_ADVICE", "HAS_SOCKET_OWNERS", "Listener", "SocketOwners", "create_connection", "create_server",
    "describe_error_number", "find_tcp_option", "is_private_file", "receives_bytes", "reserve_port", "stop_accepting",
]  # fmt: skip

T = TypeVar("T")

CONNECTION_LIMIT_ADVICE: Final[str] = "let the process that listens open more files (ulimit -n)"

HAS_SOCKET_OWNERS: Final[bool] = sys.platform == "linux"
"""Whether `SocketOwners` works on this system."""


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


AF_NETLINK: Final = 16
NETLINK_SOCK_DIAG: Final = 4
SOCK_DIAG_BY_FAMILY: Final = 20
NLM_F_REQUEST: Final = 1
NLMSG_ERROR: Final = 2
LOOPBACK_INTERFACE: Final = 1  # in every network namespace; sockets that are bound to no interface match, too
ALL_BITS: Final = 0xFFFF_FFFF  # as a mask, every state; as a cookie, none
OVERFLOW_USER: Final = 65_534  # "nobody", and every user who has no id in this process's user namespace
NS_GET_USERNS: Final = 0xB701

_DIAG_REQUEST_HEAD: Final = struct.Struct("=IHH8x BB2xI")  # nlmsghdr, and inet_diag_req_v2 up to its ports
_DIAG_PORTS: Final = struct.Struct("!HH")
_DIAG_REQUEST_TAIL: Final = struct.Struct("=16s16sIII")  # the rest of inet_diag_sockid
_DIAG_REPLY: Final = struct.Struct("=4xH10x i4s56xII")  # the type; nlmsgerr's error; inet_diag_msg's ports, user, inode


@lru_cache(maxsize=64)
def _encode_diag_request(own_host: str, other_host: str) -> tuple[bytes, bytes] | None:
    """Return the parts of a request before and after its ports, or None unless both hosts are IP addresses."""
    family = _socket.AF_INET6 if ":" in own_host else _socket.AF_INET
    try:
        hosts = _socket.inet_pton(family, own_host), _socket.inet_pton(family, other_host)
    except OSError:
        return None
    size = _DIAG_REQUEST_HEAD.size + _DIAG_PORTS.size + _DIAG_REQUEST_TAIL.size
    head = _DIAG_REQUEST_HEAD.pack(size, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, family, _socket.IPPROTO_TCP, ALL_BITS)
    return head, _DIAG_REQUEST_TAIL.pack(*hosts, LOOPBACK_INTERFACE, ALL_BITS, ALL_BITS)


class SocketOwners:
    """Asks Linux which user owns a TCP socket of this host. Use it on one thread, and close it.

    The kernel looks the socket up in a hash table, so the number of other sockets does not matter. It answers before
    `send` returns. The sockets come from `_socket`, because gevent's replacement would need a hub for this thread.

    Source: sock_diag(7); linux/inet_diag.h.
    """

    def __init__(self) -> None:
        self._netlink: _socket.socket | None = None  # kept open, because opening it takes as long as a question

    def find_user(self, own: Sequence[Any], other: Sequence[Any]) -> int | None:
        """Return the id of the user whose socket at the address `own` is connected to `other`.

        Returns:
            None if no process has such a socket open.

        Raises:
            OSError: If the kernel cannot be asked.
        """
        if (request := _encode_diag_request(own[0], other[0])) is None:
            return None
        if self._netlink is None:
            self._netlink = _socket.socket(AF_NETLINK, _socket.SOCK_DGRAM, NETLINK_SOCK_DIAG)
        ports = _DIAG_PORTS.pack(own[1], other[1])
        try:
            self._netlink.send(ports.join(request))
            # The attributes at the end of the reply are cut off.
            reply = self._netlink.recv(_DIAG_REPLY.size, _socket.MSG_DONTWAIT)
        except BaseException:
            self.close()  # otherwise the next question could get this one's reply
            raise
        kind, error, found_ports, user, inode = _DIAG_REPLY.unpack(reply.ljust(_DIAG_REPLY.size, b"\0"))
        if kind == NLMSG_ERROR:
            if -error == errno.ENOENT:
                return None
            raise OSError(-error, os.strerror(-error))
        # A socket that its process has closed has no inode, and is reported as root's. If the socket is gone entirely,
        # the kernel reports a listener at the same port instead, whose other port is 0.
        return user if inode and found_ports == ports else None

    def is_ambiguous(self, user: int) -> bool:
        """Return whether `find_user` also gives this id for the sockets of other users.

        That requires a user namespace that shares its network with users outside it. Source: ioctl_ns(2).
        """
        if user != OVERFLOW_USER:
            return False
        try:
            with open("/proc/self/ns/net", "rb", buffering=0) as network:
                _socket.close(fcntl.ioctl(network, NS_GET_USERNS))
        except OSError as error:
            return error.errno == errno.EPERM  # the network belongs to an outer user namespace
        return False

    def probe(self) -> None:
        """Ask about a socket of this process, and raise OSError unless the answer is right."""
        with closing(_socket.socket()) as listener:
            listener.bind(("127.0.0.1", 0))
            listener.listen()
            if self.find_user(listener.getsockname(), ("0.0.0.0", 0)) != os.fstat(listener.fileno()).st_uid:
                raise OSError(errno.ENOENT, "the kernel lacks tcp_diag")

    def close(self) -> None:
        """Close the socket for asking the kernel. A later question opens another."""
        netlink, self._netlink = self._netlink, None
        if netlink is not None:
            netlink.close()
