"""Connects a command to a shared data directory, through the process that serves the directory."""

import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

from copycat.cli.command import SettingError, import_resource_classes, suppress_logging
from copycat.cli.servers import ConnectionInfo, EmptyFolderError
from copycat.errors import ConnectError, CopycatError, DirectoryInUseError, ForeignDirectoryError
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.locks import FIRST_METADATA_FILE, find_lock_holder, require_no_other_system
from copycat.io.storage.metadata import FILE_NAMES, Levels, Metadata, peek_metadata
from copycat.io.storage.storage import GITIGNORE_FILE, LOCK_FILE, to_storage_error
from copycat.io.transport.transport import (
    Accept,
    Connection,
    DialError,
    FrameHandler,
    Server,
    Transport,
    TransportStatistics,
)
from copycat.opening import open
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, SERVING_LEVEL_MIN, Level
from copycat.raft.protocol.members import STANDALONE_MEMBER, Member
from copycat.shared.files import SHARED_MARKER_LINE_PREFIX, SOCKET_FILE, make_socket_transport, read_notes
from copycat.shared.running_replica import SHARED_SERVER_ADDRESS
from copycat.shared.takeover import why_address_is_needed
from copycat.util.address import Address
from copycat.util.clock import CENTURY_SECONDS
from copycat.util.system.commands import join_command


class SharedDirectoryClientTransport:
    """A `Transport` that reaches the process serving a shared directory through its local socket.

    It never serves the directory itself.

    Args:
        network: The transport for all other addresses, such as those of other members.
    """

    def __init__(self, directory: str, network: Transport) -> None:
        self._directory = directory
        self._local_transport = make_socket_transport(f"{directory}/{SOCKET_FILE}")
        self._network_transport = network
        self._local_addresses = (SHARED_SERVER_ADDRESS, Address(STANDALONE_MEMBER.host, STANDALONE_MEMBER.port))

    async def connect(
        self, address: Address, hello: bytes, handler: FrameHandler, *, timeout: float = 5.0
    ) -> Connection:
        """Connect through the local socket if `address` means the serving process, and over the network otherwise."""
        if address not in self._local_addresses:
            return await self._network_transport.connect(address, hello, handler, timeout=timeout)
        try:
            return await self._local_transport.connect(address, hello, handler, timeout=timeout)
        except DialError as error:
            if error.refused and (reason := why_address_is_needed(OsDisk(), self._directory)):
                raise DialError(address, reason, refused=True) from error
            raise

    async def listen(self, address: Address, accept: Accept, handler: FrameHandler) -> Server:
        """Listen on the network transport."""
        return await self._network_transport.listen(address, accept, handler)

    def statistics(self) -> TransportStatistics:
        """Return the combined counters of the local and network transports."""
        return self._local_transport.statistics() + self._network_transport.statistics()

    async def close(self) -> None:
        """Close both underlying transports. It is safe to call this twice."""
        await self._local_transport.close()
        await self._network_transport.close()


@asynccontextmanager
async def open_shared_directory(
    directory: str, network: Transport, resources: Sequence[str], *, may_begin: bool = False
) -> AsyncIterator[ConnectionInfo]:
    """Open a shared directory, and yield the members and client arguments for connecting to its serving process.

    The command opens the directory like any program that shares it, so it can serve the directory itself if no other
    process does, or if the serving process exits. If the directory's cluster has other voters, it only connects.

    The command then uses a separate session, which other processes do not end early if this process is killed. This
    matters because a program that runs under a lock may outlive the command for a moment. Errors from `copycat.open`
    propagate.

    Raises:
        SettingError: If the directory contains files that are not Copycat's.
        ForeignDirectoryError: If the command would have to serve a directory that is below `SERVING_LEVEL_MIN`.
        EmptyFolderError: Without `may_begin`, if the directory holds no cluster's data.
    """
    _require_data_directory(directory)
    stored = peek_metadata(OsDisk(), directory)
    if not may_begin:
        _require_cluster_data(directory, stored)
    if why_address_is_needed(OsDisk(), directory):
        # Opening would wait for a leader, regardless of the command's --timeout and --stale.
        with _naming_directory_in_advice(directory):
            yield (
                find_serving_process(directory, network)
                if _is_in_use(directory)
                else _connection_info(directory, network)
            )
        return
    if stored is not None and _would_end_rollback(stored):
        if not _is_in_use(directory):
            raise _outdated_directory_error(directory, stored)
        with _naming_directory_in_advice(directory):
            yield find_serving_process(directory, network)
        return
    # A command keeps the options of the last serving process. Otherwise a backup could end the chance to go back to an
    # earlier release, or expire entries whose time should stand still. The program's `level_after` is not stored, so a
    # command leaves new versions of the user's classes to the program.
    async with AsyncExitStack() as stack:
        try:
            with suppress_logging():
                await stack.enter_async_context(
                    open(
                        directory,
                        shared=True,
                        resources=import_resource_classes(resources),
                        level_max=max(stored.level_max, SERVING_LEVEL_MIN) if stored and stored.level_max else None,
                        level_after=CENTURY_SECONDS if resources else None,
                        count_downtime=stored is None or stored.count_downtime is not False,
                    )
                )
            info = _connection_info(directory, network)
        # For example, the directory belongs to a member of a cluster.
        except (DirectoryInUseError, ForeignDirectoryError) as error:
            if not _is_in_use(directory):
                reason = str(error)
                if isinstance(error, ForeignDirectoryError) and stored and stored.member_id != STANDALONE_MEMBER.id:
                    reason = f"it belongs to member {stored.member_id!r}. Start that member"
                    if len(stored.members) == 1:
                        reason += f", or take a backup with: {join_command(['copycat', 'repair', directory])} --to FILE"
                raise ConnectError(
                    f"no process of this host has {directory} open, and a command cannot open it: {reason}"
                ) from error
            info = find_serving_process(directory, network)
        with _naming_directory_in_advice(directory):
            yield info


@contextmanager
def _naming_directory_in_advice(directory: str) -> Iterator[None]:
    """Make errors advise a command on the directory, because clients know only its placeholder address."""
    try:
        yield
    except CopycatError as error:
        if (advice := f"copycat status {SHARED_SERVER_ADDRESS}") in str(error):
            error.args = (str(error).replace(advice, join_command(["copycat", "status", directory])),)
        raise


def _would_end_rollback(stored: Metadata) -> bool:
    """Return whether serving a directory would raise it to `SERVING_LEVEL_MIN`, and so lock out its own release."""
    if not stored.cluster_id:
        return False  # the directory is new, or was just restored from a backup
    levels = stored.levels or Levels()
    if levels.tried_since_ms == 0 and levels.tried.get(CORE_LEVEL_NAME, Level.FIRST) > SERVING_LEVEL_MIN:
        return False  # a release after 0.18 has created it, and may have been killed before it stored a level
    return levels.in_force.get(CORE_LEVEL_NAME, Level.FIRST) < SERVING_LEVEL_MIN


def _outdated_directory_error(directory: str, stored: Metadata) -> ForeignDirectoryError:
    if stored.member_id == STANDALONE_MEMBER.id:
        upgrade = f"start your program, or `{join_command(['copycat', 'server', '--shared', '--data', directory])}`"
    else:
        upgrade = f"start member {stored.member_id!r}"
    return ForeignDirectoryError(
        f"{directory} is below level {SERVING_LEVEL_MIN}, and this command would raise its level, after which releases "
        "before 0.18 could no longer open it. Nothing was changed. Use the command of the release that wrote the "
        f"directory. To upgrade the directory instead, {upgrade}. To take a backup first, run: "
        f"{join_command(['copycat', 'repair', directory])} --to FILE"
    )


def _is_in_use(directory: str) -> bool:
    try:
        return find_lock_holder(f"{directory}/{LOCK_FILE}") is not None
    except OSError as error:
        raise to_storage_error(directory, error) from error


def _require_cluster_data(directory: str, stored: Metadata | None) -> None:
    """Raise EmptyFolderError if opening the directory would form a new, empty cluster."""
    if stored is None:
        # If the files exist, opening the directory reports why they cannot be read.
        has_data = any(os.path.exists(f"{directory}/{name}") for name in FILE_NAMES)
    else:
        # A running member may be about to form or join its cluster.
        has_data = bool(stored.cluster_id or stored.begins_with) or _is_in_use(directory)
    if not has_data:
        raise EmptyFolderError(
            f"{directory} has no metadata of a Copycat cluster, so nothing was written: check the path, and whether "
            "its volume is mounted"
        )


def _require_data_directory(directory: str) -> None:
    """Raise SettingError unless the directory is empty or is a Copycat data directory."""
    try:
        # A user may have deleted the lock file to move the directory to another system.
        is_ours = any(os.path.exists(f"{directory}/{name}") for name in (LOCK_FILE, FIRST_METADATA_FILE))
        is_other = not is_ours and set(os.listdir(directory)) - {GITIGNORE_FILE, "lost+found"}
    except OSError as error:
        raise to_storage_error(directory, error) from error
    if is_other:
        raise SettingError(f"{directory} is not a Copycat data directory: name the directory that your programs open")


def find_serving_process(directory: str, network: Transport) -> ConnectionInfo:
    """Return the members and client arguments for connecting to the process that serves a shared directory.

    Raises:
        ConnectError: If no process has the directory open, or that process does not share it.
        DirectoryInUseError: If a process of another operating system has the directory open.
    """
    require_no_other_system(directory)
    lock = f"{directory}/{LOCK_FILE}"
    try:
        holder = find_lock_holder(lock)
        notes = [] if holder is None else read_notes(OsDisk(), lock)
    except OSError as error:
        raise to_storage_error(directory, error) from error
    if holder is None:
        raise ConnectError(f"no process has {directory} open; to see what is in it: copycat inspect {directory}")
    if not any(note.startswith(SHARED_MARKER_LINE_PREFIX) for note in notes):
        raise ConnectError(f"{directory} is in use by {holder}, which does not share it: name its address instead")
    return _connection_info(directory, network)


def _connection_info(directory: str, network: Transport) -> ConnectionInfo:
    return (Member("shared", SHARED_SERVER_ADDRESS.host, SHARED_SERVER_ADDRESS.port),), {
        "transport": SharedDirectoryClientTransport(directory, network)
    }
