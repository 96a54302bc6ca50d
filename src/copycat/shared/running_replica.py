"""Runs the server of a shared directory, from the moment this process has locked the directory until it stops."""

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from math import inf
from typing import TYPE_CHECKING

from copycat.errors import (
    CopycatError,
    NoLeaderError,
)
from copycat.io.transport.transport import Accept, Connection, FrameHandler, Server, Transport
from copycat.shared.change_table import REQUEST_PREFIX, SharedMemory
from copycat.shared.files import (
    DeadClientReaper,
    LastWillRegistry,
)
from copycat.shared.takeover import (
    TakeoverPolicy,
)
from copycat.util.address import Address
from copycat.util.tasks import TaskOwner
from copycat.util.typedefs import CoroutineOf

if TYPE_CHECKING:
    from copycat.raft.server.server import RaftServer
    from copycat.shared.publisher import ChangePublisher

_log = logging.getLogger("copycat.shared.holder")

SHARED_SERVER_ADDRESS = Address("shared", 1)
"""A placeholder address for the only server of a shared directory, for interfaces that require an address."""

FAILURE_COOLDOWN_SECONDS = 10.0
"""How long a process waits before serving again after its replica has failed.

After a disk failure, the process also keeps the lock for this long, so that no other process uses the disk.
"""

STARTUP_SNAPSHOT_BYTES_MAX = 1 << 20
"""The largest state for which a process takes a snapshot as soon as it starts to serve the directory.

The snapshot speeds up the next start. For a larger state, writing it would cost clients more time than it saves.
"""

ServerEndpoints = Sequence[tuple[Transport, Address]]

ServerFactory = Callable[[ServerEndpoints, Callable[[BaseException], None]], "RaftServer"]
"""A function that creates a server from the endpoints to listen on and a callback for fatal errors."""


class SupersededError(CopycatError):
    """The serving process is stopping its replica so that a better-suited process can take over."""


class RunningReplica:
    """The running server of a shared directory, with its background tasks. It is used on the server's event loop.

    Args:
        in_process_transport: The transport through which this process connects to the server.
        socket_transport: The transport through which other processes connect.
        on_halt: Called with the error when the server cannot continue, or stops so that another process can take over.
        while_serving: Runs in the background while the server runs.
        shared_memory: Provides the change table for local reads. With None, there is no table.

    Attributes:
        clients_changed: Set when a client has connected or disconnected, or was found to be dead.
    """

    def __init__(
        self,
        make_server: ServerFactory,
        in_process_transport: Transport,
        socket_transport: Transport,
        registry: LastWillRegistry,
        succession: TakeoverPolicy,
        on_halt: Callable[[BaseException], object],
        while_serving: "Callable[[RunningReplica], CoroutineOf[None]] | None",
        shared_memory: SharedMemory | None,
    ) -> None:
        from copycat.raft.server.control import ServerControl  # only a process that serves loads the server code

        self._shared_memory = shared_memory
        self._publisher: ChangePublisher | None = None  # created when the first process asks for the change table
        self._publisher_class: type[ChangePublisher]
        self._last_recovered_index = inf
        self.clients_changed = asyncio.Event()
        self.halt_reason: BaseException | None = None
        self._dead_client_reaper = DeadClientReaper(
            registry, in_process_transport, SHARED_SERVER_ADDRESS, on_scan=self.clients_changed.set
        )
        self._takeover_policy = succession
        self._socket_listener = ConnectionCountingTransport(
            socket_transport, self._stop_if_successor_waits, self._dead_client_reaper.start_scanning, self._send_table
        )
        self.server = make_server(
            [(in_process_transport, SHARED_SERVER_ADDRESS), (self._socket_listener, SHARED_SERVER_ADDRESS)], self._halt
        )
        self.control = ServerControl(self.server)
        self._on_halt = on_halt
        self._run_background_task = while_serving
        self._tasks = TaskOwner("copycat-holder")
        self._shutdown_task: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Start the server, without waiting for a leader. Other errors of `RaftServer.open` propagate."""
        # This needs the server code. It is not imported at the first request, which may come after a package upgrade.
        from copycat.shared.publisher import ChangePublisher

        self._publisher_class = ChangePublisher
        try:
            await self.server.open(0)
        except NoLeaderError as error:
            _log.debug("there is no leader yet: %s", error)
        await self._dead_client_reaper.open()
        if self._run_background_task is not None:
            self._tasks.start(self._run_background_task(self), name="company")
        self._last_recovered_index = self.control.last_log_index
        if self.control.executor is not None and self.control.snapshot_bytes <= STARTUP_SNAPSHOT_BYTES_MAX:
            self._tasks.start(self._take_snapshot(), name="snapshot")

    async def _take_snapshot(self) -> None:
        """Take a snapshot after startup, to keep the log short for the next process that serves the directory.

        Every start appends log entries, which all later starts would otherwise have to read.
        """
        try:
            await self.control.take_snapshot_after_start(self._last_recovered_index)
        except CopycatError as error:
            _log.debug("cannot take a snapshot after startup: %s", error)  # the next one is taken when it is due

    @property
    def connection_count(self) -> int:
        """The number of connections from other processes to the server."""
        return self._socket_listener.connection_count

    def live_processes(self) -> Iterator[str]:
        """Yield the names of the live processes that use the directory, including this process if it is a client."""
        return self._dead_client_reaper.live_processes()

    def _send_table(self, session_id: int, connection: Connection) -> None:
        """Send the change table to a process that wants to read locally, if this server can provide one."""
        if self._shared_memory is None:
            return
        if (state := self.control.find_state_after(self._last_recovered_index)) is None:
            return  # the state may still lack writes that an earlier serving process or another member has acknowledged
        try:
            if self._publisher is None or not self._publisher.is_trusted:
                self._publisher = self._publisher_class(*state, self.server.storage, self._shared_memory)
        except OSError as error:
            _log.debug("no local reads in %s: %s", self.server.storage.directory, error)
        else:
            self._publisher.send_table(session_id, connection)

    def _close_table(self) -> None:
        if self._publisher is not None:
            self._publisher.close()
        if self._shared_memory is not None:
            self._shared_memory.close()
        self._publisher = self._shared_memory = None

    def _stop_if_successor_waits(self) -> None:
        """After a new connection, stop the replica if another process has claimed to serve the directory next."""
        self.clients_changed.set()
        if self._shutdown_task is None and self._takeover_policy.is_claimed_by_other():
            self._halt(SupersededError("another process is better suited"))

    def _halt(self, error: BaseException) -> None:
        """Stop the server and unlock the directory, without depending on the program's own event loop."""
        self.halt_reason = error
        self._close_table()
        if not self._tasks.is_closed:
            self._shutdown_task = self._tasks.start(self._shut_down(error), name="retire")
        self._on_halt(error)

    async def _shut_down(self, error: BaseException) -> None:
        if isinstance(error, OSError) or isinstance(error.__cause__, OSError):
            # Keep the lock for a while, or the failed disk would make one process after another fail.
            await asyncio.sleep(FAILURE_COOLDOWN_SECONDS)
        # Unlike a short program, do not wait for all due snapshots, because a successor may be waiting.
        await self.control.close_with_all_results()
        await self.close()  # the program that would otherwise close this may be gone

    async def wait_for_shutdown(self) -> None:
        """Wait until a halted server has closed and unlocked the directory."""
        if self._shutdown_task is not None:
            await self._shutdown_task

    async def close(self) -> None:
        """Stop the background tasks, and then close the server, which unlocks the directory."""
        try:
            self._close_table()
            await self._tasks.close()
            await self._dead_client_reaper.close()
        finally:
            await self.control.close_with_program()


class ConnectionCountingTransport:
    """Wraps a listening transport, and runs callbacks when a client connects or disconnects.

    Args:
        on_table_request: Called with the session id and the connection of a process that only asks for the change
            table. Such a connection is not counted, and is closed immediately afterwards.

    Attributes:
        connection_count: The number of open connections.
    """

    def __init__(
        self,
        transport: Transport,
        on_connect: Callable[[], object],
        on_disconnect: Callable[[], object],
        on_table_request: Callable[[int, Connection], object],
    ) -> None:
        self._on_table_request = on_table_request
        self.connection_count = 0
        self._transport = transport
        self._on_connect = on_connect
        self._on_disconnect = on_disconnect
        self.connect = transport.connect
        self.statistics = transport.statistics
        self.close = transport.close

    async def listen(self, address: Address, accept: Accept, handler: FrameHandler) -> Server:
        """Listen on the wrapped transport, and count the accepted connections."""

        def on_close(_connection: Connection, _error: Exception | None) -> None:
            self.connection_count -= 1
            self._on_disconnect()

        def on_accept(hello: bytes, connection: Connection) -> bytes:
            if hello.startswith(REQUEST_PREFIX):
                self._on_table_request(int.from_bytes(hello.removeprefix(REQUEST_PREFIX)), connection)
                connection.close()
                return b""
            self.connection_count += 1
            connection.on_close.append(on_close)
            asyncio.get_running_loop().call_soon(self._on_connect)
            return accept(hello, connection)

        return await self._transport.listen(address, on_accept, handler)
