"""What a member does before it stops, so that no other code repeats a call that it has acknowledged.

The next process may run edited classes, and would replay the end of the log with them. A member therefore passes its
state to a successor, hands over the leadership, and takes a last snapshot. From then on, it answers no command and does
not campaign, so that the snapshot of the last leader has all results.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import cast

from copycat.errors import ClosedError, CopycatError, SnapshotError
from copycat.raft.core.events import LeadershipTransferRequested
from copycat.raft.server.checks.state_checks import StateChecks
from copycat.raft.server.checks.state_handover import StateHandover
from copycat.raft.server.clients import ClientRequests
from copycat.raft.server.driver import Driver
from copycat.raft.server.health import HealthChecks
from copycat.raft.server.incoming import NetworkComponents
from copycat.util.clock import Clock
from copycat.util.tasks import TaskOwner
from copycat.util.threads import is_exiting
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

_NO_FINAL_SNAPSHOT = "%s stops without a new snapshot, and will replay its log: %s"

CLOSE_SECONDS = 5.0
BLOCKED_EXIT_SECONDS = 10.0  # how long an exit waits for a blocked event loop, as behind a query that never returns
FINAL_SNAPSHOT_SECONDS = 3.0  # unless this member may be the only one that has the results
SUCCESSOR_POLL_SECONDS = 1.0
SHORT_PROGRAM_MS = 60_000
"""A sole member that closes within this time counts as a short program, such as a cron job."""


class Shutdown:
    """Saves a member's results when its server closes, or when its program exits. The server releases the resources.

    Args:
        is_open: Returns whether the server is still open.
        has_failed: Returns whether the member has halted.
        take_snapshot: `RaftServer.take_snapshot`.
    """

    def __init__(
        self,
        *,
        driver: Driver,
        checks: StateChecks,
        links: NetworkComponents,
        health: HealthChecks,
        is_open: Callable[[], bool],
        has_failed: Callable[[], bool],
        take_snapshot: Callable[[], Awaitable[int]],
    ) -> None:
        self._driver = driver
        self._checks = checks
        self._links = links
        self._health = health
        self._is_open = is_open
        self._has_failed = has_failed
        self._take_snapshot = take_snapshot
        self._is_closing = False

    async def save_within(self, seconds: float) -> None:
        """Save the results, and give each step at most `seconds`."""
        await self._save_for_close(seconds, min(seconds, self._final_snapshot_seconds or seconds))

    async def save_all_results(self) -> None:
        """Save the results. No step has a time limit if nothing else can preserve them."""
        await self._save_for_close(None, self._final_snapshot_seconds)

    async def save_with_program(self) -> None:
        """Like `save_all_results`, but a short program also waits for its snapshots without a time limit."""
        await self._save_for_close(None, None if self._is_short_program else self._final_snapshot_seconds)

    async def _save_for_close(self, transfer_seconds: float | None, snapshot_seconds: float | None) -> None:
        self._is_closing = True
        try:
            await self._save_results(transfer_seconds, snapshot_seconds)
        except asyncio.CancelledError:
            # At exit, `close` is cancelled after half a second, so that a session without a leader cannot block the
            # process. That limit must not cut short the saving of users' results, so start again.
            if is_exiting() and self._has_users_resources:
                await self._save_results(transfer_seconds, snapshot_seconds)
            raise

    @property
    def _final_snapshot_seconds(self) -> float | None:
        """The time limit of the closing snapshot. With users' resources, only a successor can end the wait."""
        return None if self._has_users_resources else FINAL_SNAPSHOT_SECONDS

    @property
    def _is_short_program(self) -> bool:
        """Whether this is a sole member that has run only briefly, or too briefly for the snapshot that was due."""
        driver = self._driver
        taker = driver.snapshots.taker
        return not driver.raft.peers and (taker.is_overdue or driver.now_ms() < taker.started_ms + SHORT_PROGRAM_MS)

    @property
    def _has_users_resources(self) -> bool:
        """Whether a start would need a user's class: for a resource, or to replay the log up to its deletion."""
        context = self._driver.executor.context
        has_unsaved_deletion = context.user_deletion_index > self._driver.snapshots.taker.newest_snapshot_index
        return has_unsaved_deletion or bool(context.user_defined_hosts)

    @property
    def _needs_final_snapshot(self) -> bool:
        return self._driver.snapshots.taker.needs_final_snapshot(self._driver.executor.context)

    def block_exit(self, loop: asyncio.AbstractEventLoop, tasks: TaskOwner, clock: Clock) -> None:
        """Block the exit of a program that has not closed its server, until the results of its classes are safe.

        Call this on the exiting thread. `loop` and `tasks` are those of the server.
        """
        if not self._has_users_resources:
            return
        driver = self._driver
        has_started = is_done = False

        async def save() -> None:
            nonlocal is_done
            try:
                await self._save_results(None, self._final_snapshot_seconds)
            finally:
                is_done = True

        def start() -> None:
            nonlocal has_started
            has_started = True
            if not self._is_closing:
                tasks.start(save(), name="exit")

        with suppress(RuntimeError):  # the server and its loop have just closed
            loop.call_soon_threadsafe(start)
        pauses = Backoff(0.001, 0.02)
        deadline = clock.monotonic() + BLOCKED_EXIT_SECONDS
        queries = None
        while not is_done and self._is_open() and loop.is_running():
            replica = driver.executor.context
            earlier_queries = queries
            queries = replica.running_queries
            # Other processes may send a query at any step of the exit, also in the middle of the snapshot.
            is_in_same_query = queries is not None and queries is earlier_queries
            # A slow command or a pickle blocks the loop, too. Without them, the next process would repeat commands.
            is_saving = has_started or replica.is_applying or driver.snapshots.taker.is_snapshot_in_progress
            if is_saving and not is_in_same_query:
                deadline = clock.monotonic() + BLOCKED_EXIT_SECONDS
            elif clock.monotonic() > deadline:
                reason = "a query has not returned" if is_in_same_query else "its event loop is blocked"
                _log.warning(_NO_FINAL_SNAPSHOT, driver.raft.member_id, reason)
                return
            pauses.sleep_blocking()

    async def _save_results(self, transfer_seconds: float | None, snapshot_seconds: float | None) -> None:
        """Hand over the leadership and take a last snapshot, so that no other code repeats an acknowledged call."""
        driver = self._driver
        if not self._is_open() or self._has_failed() or (transfer_seconds is not None and transfer_seconds <= 0):
            return
        successor = None
        if self._has_users_resources:
            self._checks.is_stopping = driver.raft.is_stopping = True
            await self._handover.cancel()
            if (admission := driver.requests.admission) is not None and driver.raft.other_voters:
                unsafe_state = self._health.check_user_state(driver)
                successor = await self._handover.find_successor(admission, transfer_seconds, unsafe_state)
        seconds = min(transfer_seconds or CLOSE_SECONDS, 2 * driver.raft.config.election_timeout_ms / 1000)
        is_saved = successor is not None and not self._needs_final_snapshot
        has_stepped_down = await self._links.own_membership.transfer_leadership(successor, seconds)
        # A further snapshot would only add the successor's calls, as this member's outdated code computes them.
        if not (is_saved and has_stepped_down):
            await self._snapshot_before_stopping(snapshot_seconds)

    @property
    def _handover(self) -> StateHandover:
        return cast("ClientRequests", self._driver.requests).handover

    @property
    def _has_successor(self) -> bool:
        """Whether another member leads and has the results. A marked leader appends nothing after its first entry."""
        raft = self._driver.raft
        is_led = raft.leader is not None and self._links.peers.is_up(raft.leader)
        return is_led and raft.log.term_at(raft.log.last_index - 1) == raft.term

    @asynccontextmanager
    async def _limit_snapshot(self, seconds: float | None) -> AsyncIterator[None]:
        """Raise TimeoutError after `seconds`, or after `FINAL_SNAPSHOT_SECONDS` once there is a successor."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def poll() -> None:
            nonlocal timer
            if self._has_successor and not limit.expired():
                limit.reschedule(loop.time())
                return
            if self._driver.raft.is_leader and self._driver.raft.other_voters:  # commands wait while this member leads
                self._driver.post(LeadershipTransferRequested(None))
            timer = loop.call_later(SUCCESSOR_POLL_SECONDS, poll)

        async with asyncio.timeout(seconds) as limit:
            timer = loop.call_later(FINAL_SNAPSHOT_SECONDS, poll)
            try:
                yield
            finally:
                timer.cancel()

    async def _stop_serving(self) -> None:
        """Apply all commands that this member will answer, and tell the snapshot of any others in its log."""
        driver = self._driver
        raft = driver.raft
        pauses = Backoff(0.001, 0.01)
        while driver.is_running and raft.is_leader and raft.other_voters and not raft.is_ready_leader:
            await pauses.pause()  # the previous leader may rely on this snapshot
        if (admission := driver.requests.admission) is not None:
            await self._handover.finish_commands(admission)
        # A leader that has lost its quorum could not log its pause. Its last entries may be committed after a restart.
        term = self._checks.marks.served_term
        applied = driver.executor.applied_index
        has_unanswered_entries = raft.log.term_at(applied) == raft.log.term_at(applied + 1) == term
        if has_unanswered_entries and raft.leader is None and self._checks.edits.has_marks:
            driver.snapshots.taker.ended_term = term

    async def _snapshot_before_stopping(self, seconds: float | None) -> None:
        """Try to cover the commands of users' state machines with a snapshot, so that no new code replays them.

        A short program also finishes a due snapshot, or a directory that only such programs use would never get one.
        """
        driver = self._driver
        driver.forks.is_closing = True  # a child shortens the pause, but lengthens the snapshot
        driver.long_steps.close()  # closing waits for a step in any case, so it must not use up the time limit
        try:
            async with self._limit_snapshot(seconds):
                if self._has_users_resources:
                    await self._stop_serving()
                if self._is_short_program:
                    await wait_for_due_snapshots(driver)
                # A snapshot in progress may cover all commands, such as that of a `close` which the exit has cancelled.
                taker = driver.snapshots.taker
                pauses = Backoff(0.001, 0.01)
                while driver.is_running and taker.is_snapshot_in_progress and self._needs_final_snapshot:
                    await pauses.pause()
                if self._needs_final_snapshot:
                    if problem := self._health.check_user_state(driver):  # a replay rebuilds what a restore would lose
                        raise SnapshotError(problem)
                    await self._take_snapshot()
            self._health.report_unsafe_state()  # a snapshot finds more than the check of a sample
        except ClosedError:
            pass  # another call of `close` has finished first
        except (CopycatError, TimeoutError) as error:
            reason = str(error) or "it took too long"
            _log.warning(_NO_FINAL_SNAPSHOT, driver.raft.member_id, reason)


async def wait_for_due_snapshots(driver: Driver) -> None:
    """Wait until the snapshots that are now running or due have finished, one fails, or the member halts.

    There can be two, because the log may have filled up again during the snapshot in progress.
    """
    taker = driver.snapshots.taker
    index = driver.executor.applied_index
    pauses = Backoff(0.001, 0.01)
    while driver.is_running and taker.newest_snapshot_index < index and taker.has_unfinished_snapshot(index):
        await pauses.pause()
