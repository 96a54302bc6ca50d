"""The calls that transports make on Windows. The POSIX side documents what each call is for.

Source: Microsoft's pages on SIO_TCP_INITIAL_RTO, SO_EXCLUSIVEADDRUSE, AcceptEx, GetSecurityInfo and the Security
Descriptor String Format.
"""

import asyncio
import ctypes
import errno
import msvcrt
import os
import re
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from ctypes import byref, c_size_t, c_void_p
from ctypes.wintypes import DWORD, HANDLE, LPWSTR
from functools import wraps
from ipaddress import ip_address
from typing import Any, Final, TypeVar

assert sys.platform == "win32"  # makes mypy skip this module on other systems

from copycat.util.system.windows import _private_access  # noqa: E402

__all__ = [
    "CONNECTION_LIMIT_ADVICE", "HAS_SOCKET_OWNERS", "Listener", "SocketOwners", "create_connection", "create_server",
    "describe_error_number", "find_tcp_option", "is_private_file", "receives_bytes", "reserve_port", "stop_accepting",
]  # fmt: skip

T = TypeVar("T")

CONNECTION_LIMIT_ADVICE: Final[str] = "Windows allows no more, so use fewer processes, or serve from Linux"
HAS_SOCKET_OWNERS: Final[bool] = False

SIO_TCP_INITIAL_RTO: Final = 0x9800_0011
NO_SYN_RETRANSMISSIONS: Final = struct.pack("HBx", 0xFFFF, 0xFE)  # TCP_INITIAL_RTO_PARAMETERS, with the default RTT
WINSOCK_ERROR_MIN: Final = 10_000
ACCEPT_RETRY_SECONDS: Final = 0.01

FILE_PERSISTENT_ACLS: Final = 0x8
SE_FILE_OBJECT: Final = 1
OWNER_AND_DACL: Final = 0x1 | 0x4
SDDL_REVISION: Final = 1

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_security = ctypes.WinDLL("advapi32", use_last_error=True)
_winsock = ctypes.WinDLL("ws2_32")


class _Socket(socket.socket):
    def shutdown(self, how: int) -> None:
        # The proactor calls this before `close`. After a reset, it would log the error and leave the socket open.
        with suppress(OSError):
            super().shutdown(how)


class _ProactorListener:
    """Accepts connections on a proactor, in place of an `asyncio.Server`, whose sockets it takes over.

    asyncio closes a listener for good if one client resets its connection before it is accepted (CPython issue 93821).
    """

    def __init__(self, bound: asyncio.Server, make_protocol: Callable[[], asyncio.Protocol], backlog: int) -> None:
        self.sockets = [each.dup() for each in bound.sockets]
        self._loop: Any = bound.get_loop()
        self._make_protocol = make_protocol
        bound.close()
        for each in self.sockets:
            each.setblocking(False)
            each.listen(backlog)
        self._tasks = [self._loop.create_task(self._accept_forever(each)) for each in self.sockets]

    async def _accept_forever(self, listening: socket.socket) -> None:
        while True:
            try:
                # `sock_accept` hides this future, and so leaks a socket that arrives together with the cancellation.
                accepting = self._loop._proactor.accept(listening)
                try:
                    accepted = _Socket(fileno=(await accepting)[0].detach())
                except asyncio.CancelledError:
                    if not accepting.cancelled() and accepting.exception() is None:
                        accepting.result()[0].close()
                    raise
                await self._loop.connect_accepted_socket(self._make_protocol, accepted)
            except OSError:
                await asyncio.sleep(ACCEPT_RETRY_SECONDS)  # the error may last, like a lack of memory

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        while self.sockets:
            self.sockets.pop().close()


Listener = asyncio.Server | _ProactorListener


async def create_connection(
    loop: asyncio.AbstractEventLoop, protocol: asyncio.Protocol, host: str, port: int
) -> tuple[asyncio.Transport, object]:
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)[0]
    dialled = _Socket(family)
    try:
        dialled.setblocking(False)
        if ip_address(host).is_loopback:
            # Windows retries a refused connection for two seconds. If this call fails, only that time is lost.
            option = DWORD(SIO_TCP_INITIAL_RTO), NO_SYN_RETRANSMISSIONS, len(NO_SYN_RETRANSMISSIONS)
            _winsock.WSAIoctl(c_size_t(dialled.fileno()), *option, None, 0, byref(DWORD()), None, None)
        await loop.sock_connect(dialled, address)
    except BaseException:
        dialled.close()
        raise
    return await loop.create_connection(lambda: protocol, sock=dialled)


async def create_server(
    loop: asyncio.AbstractEventLoop, make_protocol: Callable[[], asyncio.Protocol], *address: Any, **options: Any
) -> Listener:
    server = await loop.create_server(make_protocol, *address, start_serving=False, **options)
    if isinstance(loop, asyncio.ProactorEventLoop):
        return _ProactorListener(server, make_protocol, options["backlog"])
    try:
        await server.start_serving()
    except BaseException:
        server.close()  # if the caller closed a socket that is still watched, `select` would fail and end the loop
        raise
    return server


def stop_accepting(loop: asyncio.AbstractEventLoop, listener: Listener) -> None:
    if isinstance(listener, asyncio.Server):  # the other kind of listener loses no connection when it closes
        for each in listener.sockets or ():
            loop.remove_reader(each.fileno())


def find_tcp_option(name: str) -> int | None:
    return getattr(socket, name, None)


def reserve_port(unbound: socket.socket) -> None:
    unbound.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)


def receives_bytes(data_received: Callable[[T, bytes], None]) -> Callable[[T, bytes], None]:
    """The proactor passes a `bytearray` after reading was paused."""
    return wraps(data_received)(lambda protocol, data: data_received(protocol, bytes(data)))


def describe_error_number(number: int, error: OSError) -> str:
    """The C library has no messages for the errors of sockets."""
    code = error.winerror or (number if number >= WINSOCK_ERROR_MIN else None)
    return os.strerror(number) if code is None else ctypes.FormatError(code).rstrip(". ")


def is_private_file(descriptor: int) -> bool:
    """On a volume without access control, such as FAT, every file is as private as the data beside it."""
    handle = HANDLE(msvcrt.get_osfhandle(descriptor))
    flags = DWORD(FILE_PERSISTENT_ACLS)  # assumed if the volume does not tell
    _kernel.GetVolumeInformationByHandleW(handle, None, 0, None, None, byref(flags), None, 0)
    if not flags.value & FILE_PERSISTENT_ACLS:
        return True
    found = c_void_p()
    if code := _security.GetSecurityInfo(handle, SE_FILE_OBJECT, OWNER_AND_DACL, *[None] * 4, byref(found)):
        raise ctypes.WinError(code)
    try:
        access = _describe_security(found)
    finally:
        _kernel.LocalFree(found)
    # This user, the system and the administrators. Some ids have abbreviations, so both texts need the same conversion.
    trusted = "|".join(re.findall(r"([^;]+)\)", _describe_security(c_void_p(_private_access().descriptor))))
    return re.fullmatch(rf"O:({trusted})D:(P|AI|AR)*(\([^()]*;({trusted})\))+", access) is not None


def _describe_security(descriptor: c_void_p) -> str:
    """Return the owner and the access control list of a security descriptor, such as `O:BAD:P(A;;FA;;;SY)`."""
    text = LPWSTR()
    convert = _security.ConvertSecurityDescriptorToStringSecurityDescriptorW
    if not convert(descriptor, SDDL_REVISION, OWNER_AND_DACL, byref(text), None):
        raise ctypes.WinError(ctypes.get_last_error())
    try:
        return text.value or ""
    finally:
        _kernel.LocalFree(text)


class SocketOwners:
    """Windows tells only the process of a socket, and only in a table of all sockets."""

    def find_user(self, own: Sequence[Any], other: Sequence[Any]) -> int | None:
        return None

    def is_ambiguous(self, user: int) -> bool:
        return False

    def probe(self) -> None:
        raise OSError(errno.ENOSYS, "Windows does not tell who owns a socket")

    def close(self) -> None:
        pass
