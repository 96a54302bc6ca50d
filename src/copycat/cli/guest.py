"""Connects a command to a shared data directory, through the process that serves the directory."""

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
    """A `Transport` that reaches the process serving a shared directory through its Unix socket.

    It never serves the directory itself.

    Args:
        network: The transport for all other addresses, such as those of other members.
    """

    def __init__(self, directory: str, beyond: Transport) -> None:
        self._socket = UnixTransport(f"{directory}/{SOCKET_FILE}")
        self._beyond = beyond
        self._doors = (DOOR, Address(ALONE.host, ALONE.port))

    async def connect(
        self, address: Address, hello: bytes, handler: FrameHandler, *, timeout: float = 5.0
    ) -> Connection:
        """Connect through the Unix socket if `address` means the serving process, and over the network otherwise."""
        way: Transport = self._socket if address in self._doors else self._beyond
        return await way.connect(address, hello, handler, timeout=timeout)

    async def listen(self, address: Address, accept: Accept, handler: FrameHandler) -> Server:
        """Listen on the network transport."""
        return await self._beyond.listen(address, accept, handler)

    def statistics(self) -> TransportStatistics:
        """Return the combined counters of the Unix and network transports."""
        return self._socket.statistics() + self._beyond.statistics()

    async def close(self) -> None:
        """Close both underlying transports. It is safe to call this twice."""
        await self._socket.close()
        await self._beyond.close()


@asynccontextmanager
async def sharing(
    directory: str, beyond: Transport, resources: Sequence[str]
) -> AsyncIterator[tuple[tuple[Member, ...], dict[str, Any]]]:
    """Open a shared directory, and yield the members and client arguments for connecting to its serving process.

    The command opens the directory like any program that shares it, so it can serve the directory itself if no other
    process does, or if the serving process exits.

    The command then uses a separate session, which other processes do not end early if this process is killed. This
    matters because a program that runs under a lock may outlive the command for a moment. Errors from `copycat.open`
    propagate.

    Raises:
        SettingError: If the directory contains files that are not Copycat's.
    """
    _require_data(directory)
    async with AsyncExitStack() as stack:
        try:
            with quiet():
                await stack.enter_async_context(open(directory, shared=True, resources=resources_of(resources)))
            way = _way(directory, beyond)
        # For example, the directory belongs to a member of a cluster.
        except (DirectoryInUseError, ForeignDirectoryError) as error:
            if holder_of(f"{directory}/{LOCK_FILE}") is None:
                raise ConnectError(
                    f"no process of this host has {directory} open, and a command cannot hold it: {error}"
                ) from error
            way = holder_of_shared(directory, beyond)
        yield way


def _require_data(directory: str) -> None:
    """Raise SettingError unless the directory is empty or is a Copycat data directory."""
    try:
        is_other = not os.path.exists(f"{directory}/{LOCK_FILE}") and set(os.listdir(directory)) - {GITIGNORE_FILE}
    except OSError as error:
        raise explain(directory, error) from error
    if is_other:
        raise SettingError(f"{directory} is not a Copycat data directory: name the directory that your programs open")


def holder_of_shared(directory: str, beyond: Transport) -> tuple[tuple[Member, ...], dict[str, Any]]:
    """Return the members and client arguments for connecting to the process that serves a shared directory.

    Raises:
        ConnectError: If no process has the directory open, or that process does not share it.
    """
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
