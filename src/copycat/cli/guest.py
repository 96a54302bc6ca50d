"""Connects a command to a directory that programs share, through the process that holds it."""

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from copycat.cli.command import SettingError, quiet, resources_of
from copycat.errors import ConnectError, DirectoryInUseError, ForeignDirectoryError
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.locks import holder_of
from copycat.io.storage.storage import GITIGNORE_FILE, LOCK_FILE, explain
from copycat.io.transport.transport import Accept, Connection, FrameHandler, Server, Transport, TransportStatistics
from copycat.io.transport.unix import UnixTransport
from copycat.opening import open
from copycat.raft.protocol.members import ALONE, Member
from copycat.shared.files import SHARED_ON, SOCKET_FILE, read_notes
from copycat.shared.holder import DOOR
from copycat.util.address import Address


class VisitorTransport:
    """A `Transport` to the holder of a shared directory, without ever holding it; `beyond` reaches other members."""

    def __init__(self, directory: str, beyond: Transport) -> None:
        self._socket = UnixTransport(f"{directory}/{SOCKET_FILE}")
        self._beyond = beyond
        self._doors = (DOOR, Address(ALONE.host, ALONE.port))

    async def connect(
        self, address: Address, hello: bytes, handler: FrameHandler, *, timeout: float = 5.0
    ) -> Connection:
        """See `Transport.connect`."""
        way: Transport = self._socket if address in self._doors else self._beyond
        return await way.connect(address, hello, handler, timeout=timeout)

    async def listen(self, address: Address, accept: Accept, handler: FrameHandler) -> Server:
        """See `Transport.listen`."""
        return await self._beyond.listen(address, accept, handler)

    def statistics(self) -> TransportStatistics:
        """A snapshot of the counters."""
        return self._socket.statistics() + self._beyond.statistics()

    async def close(self) -> None:
        """Close everything that was dialled. Harmless when repeated."""
        await self._socket.close()
        await self._beyond.close()


@asynccontextmanager
async def sharing(
    directory: str, beyond: Transport, resources: Sequence[str]
) -> AsyncIterator[tuple[tuple[Member, ...], dict[str, Any]]]:
    """Reach servers as `holder_of_shared` does. Meanwhile the directory is open here as in the programs that share it:
    the one that holds it may end, and there may be none.

    The command has a session of its own, which no other process ends early when this one is killed: what runs under a
    lock may live a moment longer. Raises SettingError for a directory of something else; as `copycat.open`.
    """
    _require_data(directory)
    async with AsyncExitStack() as stack:
        try:
            with quiet():
                await stack.enter_async_context(open(directory, shared=True, resources=resources_of(resources)))
            way = _way(directory, beyond)
        except (DirectoryInUseError, ForeignDirectoryError) as error:  # such as that of a member of a cluster
            if holder_of(f"{directory}/{LOCK_FILE}") is None:
                raise ConnectError(
                    f"no process of this host has {directory} open, and a command cannot hold it: {error}"
                ) from error
            way = holder_of_shared(directory, beyond)
        yield way


def _require_data(directory: str) -> None:
    """An empty directory may become one of Copycat's."""
    try:
        is_other = not os.path.exists(f"{directory}/{LOCK_FILE}") and set(os.listdir(directory)) - {GITIGNORE_FILE}
    except OSError as error:
        raise explain(directory, error) from error
    if is_other:
        raise SettingError(f"{directory} holds no data of Copycat: name the directory that your programs open")


def holder_of_shared(directory: str, beyond: Transport) -> tuple[tuple[Member, ...], dict[str, Any]]:
    """Find the servers of a directory, as `servers_of` does. Raises ConnectError when no process has it open,
    or the one that has does not share it."""
    lock = f"{directory}/{LOCK_FILE}"
    try:
        holder = holder_of(lock)
        notes = [] if holder is None else read_notes(OsDisk(), lock)
    except OSError as error:
        raise explain(directory, error) from error
    if holder is None:
        raise ConnectError(f"no process has {directory} open; to see what is in it: copycat inspect {directory}")
    if not any(note.startswith(SHARED_ON) for note in notes):
        raise ConnectError(f"{directory} is in use by {holder}, which does not share it: name its address instead")
    return _way(directory, beyond)


def _way(directory: str, beyond: Transport) -> tuple[tuple[Member, ...], dict[str, Any]]:
    return (Member("shared", DOOR.host, DOOR.port),), {"transport": VisitorTransport(directory, beyond)}
