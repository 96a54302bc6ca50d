"""A transport between the processes of one user over loopback TCP, for systems that have no Unix sockets.

Any local user can connect to a loopback port, or bind it once it is free. So the listener writes its port and a new
secret to a *port file* that only its own user can read, and clients trust no other kind of file. Both sides then prove
that they know the secret, before either sends or accepts a frame:

1. The client sends a proof. It could be a replay, so it only keeps strangers from displacing this client.
2. The server sends a proof that covers the first message.
3. The client sends a proof that covers both messages.

A proof is a random nonce, and an HMAC of the sender's role, the port, the earlier messages and that nonce. It does not
reveal the secret, and is useless in the other direction, on another port, or on another connection.

The listener keeps the port file locked, so that clients do not dial a port that it has given up.
"""

import asyncio
import hmac
import os
import socket
import struct
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, cast

from copycat.errors import ConfigurationError
from copycat.io.transport.connection import FramedConnection, describe_error
from copycat.io.transport.socket_file import SocketFileServer, SocketFileTransport
from copycat.io.transport.tcp import ACCEPTS_PER_ITERATION_MAX, enable_keep_alive, raise_listen_backlog
from copycat.util import system
from copycat.util.system import sockets

HOST: Final = "127.0.0.1"
SECRET_BYTES: Final = 32
PORT_FILE: Final = struct.Struct(f">H{SECRET_BYTES}s")
NONCE_BYTES: Final = 32
PROOF_BYTES: Final = NONCE_BYTES + 32  # the nonce, and then its HMAC-SHA256
CLIENT: Final = b"client"
SERVER: Final = b"server"
SENDERS: Final = (CLIENT, SERVER, CLIENT)

UNPROVEN_CLIENTS_MAX: Final = 64
"""How many clients may be connected without having finished their proof. Each one beyond that displaces another.

Together with the limit on connections, this stays below the 512 sockets that `select` can watch on Windows.
"""


class LoopbackServer(SocketFileServer):
    """A `Server` on a loopback port, which it publishes in a port file."""

    _listening: ExitStack | None = None

    async def rebind_socket(self) -> None:
        """Listen on a new port, with a new secret; see `SocketFileServer.rebind_socket`."""
        secret = os.urandom(SECRET_BYTES)
        unproven: dict[_Authentication, None] = {}  # oldest first
        try:
            with ExitStack() as cleanup:
                cleanup.callback(_abort_all, unproven)
                bound = cleanup.enter_context(socket.socket())
                sockets.reserve_port(bound)
                bound.bind((HOST, 0))
                port = bound.getsockname()[1]
                accept = partial(self._accept, port, secret, unproven)
                listener = await sockets.create_server(
                    self._group.loop, accept, sock=bound, backlog=ACCEPTS_PER_ITERATION_MAX
                )
                cleanup.callback(listener.close)
                raise_listen_backlog(listener)
                self.stop_listening()  # first, because a deleted port file may keep its name until it is closed
                self._socket_inode = _write_port_file(self._path, PORT_FILE.pack(port, secret), cleanup)
                self._listening = cleanup.pop_all()
                self._listener = listener
        except OSError as error:
            raise ConfigurationError(f"cannot listen on {self._path}: {describe_error(error)}") from error

    def _accept(self, port: int, secret: bytes, unproven: "dict[_Authentication, None]") -> "_Authentication":
        def forget() -> None:
            unproven.pop(client, None)
            deadline.cancel()

        client = _Authentication(SERVER, port, secret, self._make_connection, forget)
        deadline = self._group.loop.call_later(self._group.limits.handshake_timeout, client.abort)
        unproven[client] = None
        if len(unproven) > UNPROVEN_CLIENTS_MAX:
            min(unproven, key=lambda each: len(each.proofs)).abort()  # the oldest of those that have proved the least
        return client

    def stop_listening(self) -> None:
        """Unlock the port file, close the port, and drop unproven clients. It is safe to call this twice."""
        if self._listening is not None:
            self._listening.close()


class LoopbackTransport(SocketFileTransport):
    """A `Transport` to the loopback port that the port file at `path` names."""

    server_class = LoopbackServer

    async def _dial(self, loop: asyncio.AbstractEventLoop, connection: FramedConnection) -> None:
        port, secret = _read_port_file(self.path)
        has_ended = asyncio.Event()
        authentication = _Authentication(CLIENT, port, secret, lambda: connection, has_ended.set)
        try:
            await sockets.create_connection(loop, authentication, HOST, port)
            await has_ended.wait()
            if len(authentication.proofs) < len(SENDERS):
                raise OSError(f"the listener on port {port} did not prove that it knows the secret in {self.path}")
        except BaseException:
            authentication.abort()
            raise


class _Authentication(asyncio.Protocol):
    """Exchanges the proofs on a new socket, and then passes the socket to the result of `make_connection`.

    Args:
        on_end: Called at least once when the exchange has succeeded or failed.
    """

    def __init__(
        self, role: bytes, port: int, secret: bytes, make: Callable[[], FramedConnection], on_end: Callable[[], None]
    ) -> None:
        self.proofs: list[bytes] = []  # those that were sent or verified so far
        self._role = role
        self._port = port
        self._secret = secret
        self._make_connection = make
        self._on_end = on_end
        self._received = b""
        self._transport: asyncio.Transport | None = None
        self._is_aborted = False

    def abort(self) -> None:
        self._is_aborted = True
        self._on_end()
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast(asyncio.Transport, transport)
        enable_keep_alive(transport.get_extra_info("socket"))  # for TCP_NODELAY
        if self._is_aborted:
            transport.abort()
        elif self._role == CLIENT:
            self._send_proof(transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) < PROOF_BYTES or self._is_aborted or (transport := self._transport) is None:
            return
        proof = self._received[:PROOF_BYTES]
        self._received = self._received[PROOF_BYTES:]
        if not hmac.compare_digest(proof, self._next_proof(proof[:NONCE_BYTES])):
            self.abort()
            return
        self.proofs.append(proof)
        if len(self.proofs) < len(SENDERS):
            self._send_proof(transport)
        if len(self.proofs) == len(SENDERS):
            self._on_end()
            connection = self._make_connection()
            transport.set_protocol(connection)
            connection.connection_made(transport)
            connection.data_received(self._received)  # the client's hello may have arrived with its proof

    def connection_lost(self, _error: Exception | None) -> None:
        self._on_end()

    def _send_proof(self, transport: asyncio.Transport) -> None:
        self.proofs.append(self._next_proof(os.urandom(NONCE_BYTES)))
        transport.write(self.proofs[-1])

    def _next_proof(self, nonce: bytes) -> bytes:
        message = b"".join([SENDERS[len(self.proofs)], self._port.to_bytes(2), *self.proofs, nonce])
        return nonce + hmac.digest(self._secret, message, "sha256")


def _abort_all(clients: dict[_Authentication, None]) -> None:
    for each in list(clients):
        each.abort()


def _write_port_file(path: str, contents: bytes, cleanup: ExitStack) -> int:
    """Replace the port file, keep it locked until `cleanup` closes, and return its inode number."""
    with suppress(FileNotFoundError):
        system.remove(path)  # another user may have created it, and may still have it open
    descriptor = system.open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
    cleanup.callback(os.close, descriptor)
    if not system.try_lock(descriptor):  # clients do not try the lock while the file is empty
        raise OSError("another program has locked the file")
    cleanup.callback(system.unlock, descriptor)
    system.write_at(descriptor, contents, 0)
    return os.fstat(descriptor).st_ino


def _read_port_file(path: str) -> tuple[int, bytes]:
    """Return the port and the secret of the listener.

    Raises:
        ConnectionRefusedError: If no process listens.
        OSError: If the file cannot be read, or another user could have read or written it.
    """
    descriptor = system.open_file(path, os.O_RDONLY)
    try:
        contents = system.read_at(descriptor, PORT_FILE.size + 1, 0)
        if len(contents) != PORT_FILE.size:
            raise ConnectionRefusedError
        if system.try_lock(descriptor, shared=True):
            system.unlock(descriptor)
            raise ConnectionRefusedError
        if not sockets.is_private_file(descriptor):
            raise OSError(f"{path} is not private to this user, so its listener is not trusted")
    finally:
        os.close(descriptor)
    return PORT_FILE.unpack(contents)
