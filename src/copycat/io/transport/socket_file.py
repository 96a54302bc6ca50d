"""The base classes of transports between the processes of one host, whose clients find the listener through a file."""

import asyncio
import os
from collections.abc import Callable
from functools import partial

from copycat.errors import CopycatError
from copycat.io.transport.connection import FramedConnection, describe_error
from copycat.io.transport.group import ConnectionGroup, GroupedTransport, Limits
from copycat.io.transport.tcp import SocketServer, create_incoming_connection_group
from copycat.io.transport.transport import Accept, DialError, FrameHandler
from copycat.util import system
from copycat.util.address import Address


class SocketFileTransport(GroupedTransport):
    """A `Transport` to the listener that created the file at `path`. Addresses are used only as labels in messages.

    A new listener replaces the previous file, so only one process may listen at a time.
    """

    server_class: "type[SocketFileServer]"

    def __init__(self, path: str, limits: Limits | None = None) -> None:
        super().__init__(limits if limits is not None else Limits())
        self.path = path

    async def connect(
        self, address: Address, hello: bytes, handler: FrameHandler, *, timeout: float = 5.0
    ) -> FramedConnection:
        """Connect to the listener and complete the handshake; see `Transport.connect`.

        A DialError has `refused` set if no process is listening, but not if the listener's backlog is full.
        """
        group = self.dialling_group(hello)
        connection = FramedConnection(group, handler, hello=hello, remote=str(address))
        try:
            async with asyncio.timeout(timeout):
                await self._dial(group.loop, connection)
                await connection.wait_open()
            self.check_open()
        except BaseException as error:
            connection.abandon()
            if isinstance(error, TimeoutError):
                raise DialError(address, f"no answer within {timeout:g} s") from error
            if isinstance(error, OSError) and not isinstance(error, CopycatError):
                is_refused = isinstance(error, ConnectionRefusedError | FileNotFoundError)
                raise DialError(address, describe_error(error), refused=is_refused) from error
            raise
        return connection

    async def _dial(self, loop: asyncio.AbstractEventLoop, connection: FramedConnection) -> None:
        """Attach `connection` to a new socket that is connected to the listener, or raise OSError."""
        raise NotImplementedError

    async def listen(self, address: Address, accept: Accept, handler: FrameHandler) -> "SocketFileServer":
        """Listen for the users who may open the file; see `Transport.listen`."""
        self.check_open()
        group = create_incoming_connection_group(self._limits)
        make_connection = partial(FramedConnection, group, handler, accept=accept, remote=str(address))
        server = self.server_class(self, address, group, make_connection)
        await server.rebind_socket()
        self.add_server(server, group)
        return server


class SocketFileServer(SocketServer):
    """The `Server` of a `SocketFileTransport`. Its file remains after it closes, and connections are then refused."""

    def __init__(
        self,
        transport: SocketFileTransport,
        address: Address,
        group: ConnectionGroup,
        make_connection: Callable[[], FramedConnection],
    ) -> None:
        super().__init__(transport, address, group)
        self._path = transport.path
        self._make_connection = make_connection
        self._socket_inode = 0  # the inode number of the file

    @property
    def is_socket_file_in_place(self) -> bool:
        """Whether this server's file is still at its path, and has not been removed or replaced."""
        try:
            return os.stat(system.native_path(self._path)).st_ino == self._socket_inode
        except OSError:
            return False

    async def rebind_socket(self) -> None:
        """Listen on a new socket, and create a new file for it. Existing connections stay open.

        Raises:
            ConfigurationError: If the socket or the file cannot be created.
        """
        raise NotImplementedError
