"""Lets a leader that stops pass its state to its successor, so that edited code changes no acknowledged result.

Callers get their results from the leader. A follower with edited code has computed other results for the same calls,
and its state would win if it led next. A stopping leader therefore admits no more commands, starts a state check, and
waits until the members that differ are repaired. Keep-alives and queries continue.

All commands wait during these steps, so the leader begins them only if they can finish in time. It first times a
snapshot while it still admits commands, and gives up if the snapshot is too slow.

Source: protocol §8.10.
"""

import asyncio
import logging
from collections.abc import Callable

from copycat.raft.core.membership_log import quorum_size
from copycat.raft.server.checks.state_checks import StateChecks
from copycat.raft.server.driver import Driver
from copycat.raft.server.requests.admission import Admission
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

SNAPSHOT_TIMES_PER_HANDOVER = 3
"""How long the check, the snapshots, the transfer and the load take together, as a multiple of one snapshot."""

HANDOVER_BYTES_PER_SECOND_MAX = 8_000_000  # an upper bound, even for a state that consists of a few large values
EARLIER_REPAIR_SECONDS_MAX = 2.0  # with the other steps, a stop should fit into Docker's ten seconds
# The duration of an earlier snapshot counts only from this size on. Below it, the duration mostly reflects the load.
TIMED_SNAPSHOT_BYTES_MIN = 4 << 20


class _HandoverError(Exception):
    """Raised if a stopping leader cannot confirm that a successor has its state. The message says why."""


class StateHandover:
    """Passes the state of user-defined classes from a stopping leader to its successor.

    Args:
        is_up: Returns whether a member is connected.
    """

    def __init__(self, driver: Driver, admission: Admission, checks: StateChecks, is_up: Callable[[str], bool]) -> None:
        self._driver = driver
        self._admission = admission
        self._is_up = is_up
        self._checks = checks
        self._pauses = Backoff(0.001, 0.02)

    @property
    def _is_leading(self) -> bool:
        return self._driver.is_running and self._driver.requests.admission is self._admission

    @property
    def _can_commit(self) -> bool:
        return self._is_leading and not self._driver.snapshots.disk_space.is_full

    def _connected_voters(self) -> list[str]:
        return [each for each in self._driver.raft.other_voters if self._is_up(each)]

    def _voters_with_same_code(self) -> list[str]:
        return [each for each in self._connected_voters() if self._checks.edits.runs_same_code(each)]

    async def finish_commands(self) -> int:
        """Admit no more commands, apply the admitted commands, and return an index that covers them all."""
        driver = self._driver
        self._admission.is_stopping = True
        driver.forks.is_closing = True  # a child is slower, and helps only while commands are admitted
        while self._can_commit and self._admission.has_pending_items:
            await self._pauses.pause()
        index = driver.raft.log.last_index
        while self._can_commit and driver.executor.applied_index < index:
            await self._pauses.pause()
        return index

    async def find_successor(self, seconds: float, unsafe_state: str | None) -> str | None:
        """Pass on the state if the members may differ, and return the best next leader, or None if any voter will do.

        Args:
            seconds: The longest time for which commands wait.
            unsafe_state: Says what a snapshot would lose, if anything.
        """
        if not self._connected_voters() or not self._checks.suspects_difference():
            return None
        self._checks.is_stopping = True
        clock = asyncio.get_running_loop().time
        repairs_end = clock() + min(seconds, EARLIER_REPAIR_SECONDS_MAX)
        try:
            if unsafe_state:
                raise _HandoverError(f"it has {unsafe_state}")
            async with asyncio.timeout(seconds):
                await self._require_quick_snapshots(seconds)
            # A follower cannot take part in a check during a repair. Wait for such repairs before pausing the commands.
            while any(map(self._is_up, self._checks.leader_repairs.waiting_members)) and clock() < repairs_end:
                await self._pauses.pause()
            async with asyncio.timeout(seconds):
                return await self._wait_for_equal_members(await self.finish_commands())
        except (_HandoverError, TimeoutError) as error:
            successor = next(iter(self._voters_with_same_code()), None)
            effect = "edited code may change its latest results. A new version of the class avoids that"
            if successor is not None:
                effect = f"{successor} has the same code, and leads next"
            reason = str(error) or f"that took more than {seconds:g} s"
            _log.warning("%s cannot pass on its state, because %s: %s", self._driver.raft.member_id, reason, effect)
            return successor

    async def _require_quick_snapshots(self, seconds: float) -> None:
        """Raise as soon as the size or the duration of a snapshot shows that `seconds` will not suffice."""
        snapshots = self._driver.snapshots
        taker = snapshots.taker

        def check_limits() -> None:
            is_too_large = snapshots.newest_snapshot_bytes > seconds * HANDOVER_BYTES_PER_SECOND_MAX
            if is_too_large or taker.encoding_seconds * SNAPSHOT_TIMES_PER_HANDOVER > seconds:
                raise _HandoverError(f"commands would wait for more than {seconds:g} s")

        if snapshots.newest_snapshot_bytes >= TIMED_SNAPSHOT_BYTES_MIN:
            check_limits()
        # The state may have grown a lot since the newest snapshot, so only a new snapshot shows that there is time.
        snapshot = taker.request_snapshot(accepts_current=True)
        self._driver.wake()
        try:
            while not snapshot.done():
                if taker.is_snapshot_in_progress:
                    check_limits()
                await self._pauses.pause()
        finally:
            snapshot.cancel()
        if not snapshot.cancelled() and snapshot.exception() is not None:
            raise _HandoverError(f"it cannot take a snapshot ({snapshot.exception()})")
        check_limits()

    async def _wait_for_equal_members(self, index: int) -> str | None:
        """Wait until enough voters have this leader's state from beyond `index`, and return one of them."""
        checks = self._checks
        checks.leader_repairs.failed_members.clear()  # each member gets another attempt
        while self._is_leading:
            # Prefer a successor with this leader's code. One such voter is enough, because a leader with unedited code
            # wins a check even against a quorum. A successor with edited code wins only as part of a quorum. This
            # member counts towards that quorum after its restart.
            candidates = self._voters_with_same_code()
            needed = 1
            if not candidates:
                candidates = self._connected_voters()
                needed = quorum_size(len(self._driver.raft.voters)) - 1
            equal = [each for each in candidates if checks.leader_repairs.equal_indices.get(each, 0) > index]
            if len(equal) >= needed:
                return next(iter(equal), None)
            if len({*candidates} - checks.leader_repairs.failed_members) < needed:
                raise _HandoverError("too few voters can be repaired")
            if checks.undecided_index > index:
                raise _HandoverError("too few voters are running to decide whose state is right")
            checks.check_before_stopping(self._admission, index)
            await self._pauses.pause()
        return None
