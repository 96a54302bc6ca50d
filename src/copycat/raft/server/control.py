"""The interface of a server for the packages of Copycat that run it or report on it.

`RaftServer` is public, so every member without an underscore is a promise to users. Whatever else another package needs
of a server is listed here.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any

from copycat.raft.core.raft import Raft
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.protocol.rights import Caller
from copycat.raft.protocol.status import StaleAnswer
from copycat.raft.server.cluster.downtime import DowntimeTracker
from copycat.raft.server.options import MemberOptions
from copycat.raft.server.server import RaftServer
from copycat.raft.server.shutdown import Shutdown, wait_for_due_snapshots
from copycat.raft.server.status import Measurements, read_measurements
from copycat.raft.server.storage.start_check import accepts_edits
from copycat.raft.server.stored_sessions import StoredSessions
from copycat.util.clock import Clock
from copycat.util.waiting import Backoff


class ServerControl:
    """Reads and controls a `RaftServer` on behalf of another package. It has no state of its own."""

    __slots__ = ("_server",)

    def __init__(self, server: RaftServer) -> None:
        self._server = server

    # -- before the server opens ---------------------------------------------------------------------------------------

    def allow_edits(self) -> None:
        """Refuse no start because of an edited class, which is the rule for a takeover. See `start_check`."""
        self._server._refuses_edits = False

    def disable_repairs(self) -> None:
        """Halt at any difference between members. Simulations do so, because a repair would hide a bug."""
        self._server._repairs_states = False

    def set_metrics_reader(self, read: Callable[[], list[Any]]) -> None:
        """Set the function behind `read_metrics`. Metrics describe resources, too, which the server does not know."""
        self._server._read_metrics = read

    def make_executor(self) -> LogExecutor:
        """Create an executor that has the server's state machines, and an empty state."""
        return self._server._make_executor()

    @property
    def options(self) -> MemberOptions:
        return self._server._options

    @property
    def clock(self) -> Clock:
        return self._server._clock

    # -- while it runs -------------------------------------------------------------------------------------------------

    @property
    def snapshot_bytes(self) -> int:
        """The size of the newest snapshot, or 0."""
        return self._server._snapshot_bytes

    def read_metrics(self) -> list[Any]:
        return self._server._read_metrics()

    @property
    def executor(self) -> LogExecutor | None:
        """The replicated state, or None until the cluster has formed. A snapshot from the leader replaces it."""
        return None if self._server.driver is None else self._server.driver.executor

    @property
    def last_log_index(self) -> float:
        """The end of the log, or infinity until the cluster has formed."""
        return inf if self._server.driver is None else self._server.driver.raft.log.last_index

    def read_measurements(self) -> Measurements:
        if self._server.driver is None or self._server._requests is None:
            return Measurements()
        return read_measurements(self._server.driver, self._server._requests)

    def find_staleness(self, caller: Caller) -> StaleAnswer | None:
        """Return how old the local state is, as an answer without results, or None if the state is current."""
        if self._server._requests is None:
            return None
        answer = self._server._requests.stale_reads.answer([], caller, 0)
        # A distant follower often cannot vouch for the last round trip, but it is ready, and its data is not old.
        return None if answer.age_ms == 0 or self._server._requests.why_not_ready() is None else answer

    def find_state_after(self, index: float) -> tuple[LogExecutor, Raft, DowntimeTracker] | None:
        """Return the state for publishing local reads, or None until `index` and the configuration are applied."""
        driver = self._server.driver
        if driver is None or self._server._requests is None:
            return None
        is_applied = driver.executor.applied_index >= max(index, driver.raft.membership.index)
        return (driver.executor, driver.raft, self._server._requests.downtime) if is_applied else None

    async def take_snapshot_after_start(self, recovered_index: float) -> None:
        """Take a snapshot once there is a leader, unless it could harm users' state. Raises like `take_snapshot`."""
        await self._server.wait_for_leader(None)
        if (driver := self._server.driver) is not None and driver.executor.machines.schemas:
            pauses = Backoff(0.001, 1.0)
            while driver.is_running and driver.executor.applied_index < recovered_index:
                await pauses.pause()
            if driver.snapshots.taker.is_deferred_for_rollback(driver.executor) and not accepts_edits():
                driver.snapshots.taker.deferred_index = driver.executor.applied_index
                return
            # Skip a snapshot that would lose state, because only a replay of the log can rebuild that state.
            if self._server.health.check_user_state(driver):
                return
        await self._server.take_snapshot()

    def find_stored_sessions(self) -> StoredSessions | None:
        """Return the sessions that a program may have to outlast. Call this once its own session is open."""
        return (
            None if self._server.driver is None else StoredSessions(self._server.driver, self._server._thread_context)
        )

    async def finish_overdue_snapshot(self, timeout: float | None) -> None:
        """Wait for a snapshot that the previous process left undone, because this one may not call `close` either.

        Call this on any event loop, once the log is replayed. The snapshot continues after `timeout` seconds.
        """
        if self._server.driver is not None and self._server.driver.snapshots.taker.is_overdue:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await wait_for_due_snapshots(self._server.driver)

    # -- closing -------------------------------------------------------------------------------------------------------

    async def close_with_all_results(self) -> None:
        """Stop the server. The last snapshot has no time limit if nothing else can preserve the results."""
        await self._server._close(Shutdown.save_all_results)

    async def close_with_program(self) -> None:
        """Stop the server of a Copycat that closes. A short program waits for its snapshots without a time limit."""
        await self._server._close(Shutdown.save_with_program)

    def note_program_failure(self) -> None:
        """Let the close count as a crash, although the task or the thread that closes cannot see the exception."""
        self._server._has_program_failed = True
