"""Lets the last leader with some code pass its state to a successor, so that an edit changes no acknowledged result.

Callers get their results from the leader. A follower with edited code has computed other results for the same calls,
and is marked. The leader therefore admits no more commands, starts a state check, waits until a follower has been
confirmed or repaired, and transfers the leadership to it. Keep-alives and queries continue.

A leader does that when it stops. From `Level.RELEASE_1_0` on, it also does that as soon as the handover is *due*: no
other voter has its code, and a quorum has one other code that may repeat its calls differently. A deployment may
then kill it. Code that only adds methods needs no handover. The last leader with its code also hands over before it
is removed or demoted, because it could never lead again.

A handover may take as long as the size of the state requires. It fails only if it makes no progress.

Source: protocol §8.10.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from copycat.raft.core.events import LeadershipTransferRequested
from copycat.raft.core.leader import Leader, responsive_members
from copycat.raft.core.membership_log import quorum_size
from copycat.raft.machine.leader_notes import UNSAFE_STATE_NOTE
from copycat.raft.server.checks.state_checks import StateChecks
from copycat.raft.server.driver import Driver
from copycat.raft.server.requests.admission import Admission
from copycat.raft.server.storage.start_check import repeats_edited_calls
from copycat.util.tasks import TaskOwner
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

CATCH_UP_SECONDS_MAX = 2.0  # for a leader that stops: with the other steps, that should fit into Docker's ten seconds
STALL_MS_MAX = 10_000
RETRY_MS = 10_000
RETRY_MS_MAX = 600_000  # each attempt pauses the commands


class _HandoverError(Exception):
    """Raised if a leader cannot confirm that a successor has its state. The message says why."""


class StateHandover:
    """Passes the state of user-defined classes from a leader to its successor.

    Args:
        is_up: Returns whether a member is connected.
        encode_notice: Returns the frame that makes a client resend its unanswered commands.
    """

    def __init__(
        self, driver: Driver, checks: StateChecks, is_up: Callable[[str], bool], encode_notice: Callable[[], bytes]
    ) -> None:
        self._driver = driver
        self._is_up = is_up
        self._checks = checks
        self._encode_notice = encode_notice
        self._task: asyncio.Task[None] | None = None
        self._retry_ms = self._next_attempt_ms = 0
        self._has_been_ready = False
        self._is_departure_requested = False

    def _leads_with(self, admission: Admission) -> bool:
        return self._driver.is_running and self._driver.requests.admission is admission

    def _connected_voters(self) -> list[str]:
        return [each for each in self._driver.raft.other_voters if self._is_up(each)]

    def _voters_with_same_code(self) -> list[str]:
        return [each for each in self._connected_voters() if self._checks.edits.runs_same_code(each)]

    def why_not_ready(self) -> str | None:
        """Return a reason while a member that has just started waits for a state, so that a deployment waits, too.

        That is the voter whose update has made a handover due, and a marked member that has the leader's code.
        """
        raft = self._driver.raft
        if self._has_been_ready or raft.leader is None or repeats_edited_calls():
            return None
        if self._checks.marks.may_be_marked and raft.member_id in self._checks.edits.due_successors(raft.leader):
            return f"{raft.leader} is the last voter with its code, and has not passed on its state yet"
        if self._checks.marks.is_marked and self._checks.edits.runs_same_code(raft.leader):
            return f"{raft.member_id} has repeated calls with edited code, and waits for a state check"
        return None

    def prepare_departure(self) -> str:
        """Return why this leader cannot lose its vote yet, and plan a handover. Return "" if it needs none."""
        context = self._driver.executor.context
        if not self._checks.edits.has_marks or not context.user_defined_hosts or not self._connected_voters():
            return ""
        has_heir = not self._checks.leader_repairs.marked_members.issuperset(self._voters_with_same_code())
        if has_heir or UNSAFE_STATE_NOTE in context.recorded_capabilities:  # no repair can pass on unsafe state
            return ""
        self._is_departure_requested = True
        return f"{self._driver.raft.member_id} may be the last voter with its results, and first passes on its state"

    def poll(self, tasks: TaskOwner, is_unsafe: Callable[[], object]) -> None:
        """Start a handover if one is due. Call this about once a second.

        Args:
            is_unsafe: Returns whether a snapshot would lose some of a user's state, so that no repair can succeed.
        """
        driver = self._driver
        edits = self._checks.edits
        admission = driver.requests.admission
        if driver.raft.leader is None or self._checks.is_stopping:
            return
        if not self._has_been_ready:  # a replay may not have reached the resources yet
            self._has_been_ready = edits.knows_all_voters and driver.is_state_up_to_date() and not self.why_not_ready()
        successors = edits.due_successors(driver.raft.leader)
        is_departing = self._is_departure_requested
        self._is_departure_requested = False  # a client that still waits repeats its request
        if not successors and not is_departing:
            self._retry_ms = self._next_attempt_ms = 0
        is_idle = self._task is None or self._task.done()
        if admission is None or not is_idle or driver.now_ms() < self._next_attempt_ms:
            return
        edited = self._checks.leader_repairs.edited_members.intersection(successors)
        if is_departing or (any(map(self._is_up, edited)) and not driver.snapshots.problem and not is_unsafe()):
            self._task = tasks.start(self._hand_over(admission, is_departing=is_departing), name="handover")

    async def _hand_over(self, admission: Admission, *, is_departing: bool) -> None:
        """Pass on the state and the leadership, or else admit commands again."""
        driver = self._driver
        own = driver.raft.member_id
        try:
            await self._wait_for_candidates(admission)
            if not is_departing and not self._checks.edits.due_successors(own):
                return
            successor = await self._pass_on_state(admission)
            if successor is not None:
                _log.info("%s is the last voter with its code, and hands over to %s", own, successor)
                driver.post(LeadershipTransferRequested(successor))
                deadline_ms = driver.now_ms() + 2 * driver.raft.config.election_timeout_ms
                while self._leads_with(admission):
                    if driver.now_ms() > deadline_ms:
                        raise _HandoverError(f"{successor} has not taken the leadership")
                    await asyncio.sleep(driver.raft.config.heartbeat_ms / 1000)
        except _HandoverError as error:
            self._retry_ms = min(max(RETRY_MS, 2 * self._retry_ms), RETRY_MS_MAX)
            self._next_attempt_ms = driver.now_ms() + self._retry_ms
            _log.warning("%s cannot pass on its state, because %s: it keeps serving, and tries again", own, error)
        finally:
            self._checks.is_handing_over = False
            if self._leads_with(admission) and admission.is_stopping and not self._checks.is_stopping:
                driver.forks.is_closing = False
                driver.leader_tasks.resume_commands()
                origins = dict.fromkeys(admission.origin_of_session(each.id) for each in driver.executor.sessions)
                for origin in filter(None, origins):
                    origin.send(self._encode_notice())

    async def cancel(self) -> None:
        """End a handover that is in progress, because this member stops. Its repairs continue."""
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    async def finish_commands(self, admission: Admission) -> int:
        """Admit no more commands, apply the admitted commands, and return an index that covers them all."""
        driver = self._driver
        pauses = Backoff(0.001, 0.02)

        def can_commit() -> bool:
            return self._leads_with(admission) and not driver.snapshots.disk_space.is_full

        driver.leader_tasks.pause_commands()
        driver.forks.is_closing = True  # a child is slower, and helps only while commands are admitted
        while can_commit() and admission.has_pending_items:
            await pauses.pause()
        index = driver.raft.log.last_index
        while can_commit() and driver.executor.applied_index < index:
            await pauses.pause()
        return index

    async def find_successor(self, admission: Admission, seconds: float | None, unsafe_state: str | None) -> str | None:
        """Before a stop, pass on the state if members may differ. Return the best next leader, or None if any will do.

        Args:
            seconds: The longest time for which commands wait. None means no limit.
            unsafe_state: Says what a snapshot would lose, if anything.
        """
        if not self._connected_voters() or not self._checks.suspects_difference():
            return None
        try:
            if unsafe_state:
                raise _HandoverError(f"it has {unsafe_state}")
            with suppress(TimeoutError):
                async with asyncio.timeout(min(seconds or CATCH_UP_SECONDS_MAX, CATCH_UP_SECONDS_MAX)):
                    await self._wait_for_candidates(admission)
            async with asyncio.timeout(seconds):
                return await self._pass_on_state(admission)
        except (_HandoverError, TimeoutError) as error:
            successor = next(iter(self._voters_with_same_code()), None)
            effect = "edited code may change its latest results. A new version of the class avoids that"
            if successor is not None:
                effect = f"{successor} has the same code, and leads next"
            elif self._checks.edits.has_marks:
                effect = "calls may fail until this member is back"
            reason = str(error) or f"that took more than {seconds:g} s"
            # Without a marked follower, the other voters are only stopping, too.
            is_expected = self._checks.edits.has_marks and not (
                self._checks.leader_repairs.marked_members or unsafe_state
            )
            level = logging.INFO if is_expected else logging.WARNING
            _log.log(level, "%s cannot pass on its state, because %s: %s", self._driver.raft.member_id, reason, effect)
            return successor

    async def _wait_for_candidates(self, admission: Admission) -> None:
        """Let the followers finish their replays and earlier repairs, while commands continue."""
        checks = self._checks
        followers = checks.leader_repairs
        index = self._driver.raft.commit_index
        pauses = Backoff(0.001, 0.05)
        while self._leads_with(admission) and (candidates := self._candidates()):
            is_repairing = any(map(self._is_up, followers.waiting_members))
            has_caught_up = any(followers.applied_indices.get(each, 0) >= index for each in candidates)
            if not is_repairing and (has_caught_up or not checks.edits.has_marks):
                return
            if checks.edits.has_marks:
                if {*candidates} <= followers.failed_members:
                    return
                checks.marks.ask_followers()
            await pauses.pause()

    def _candidates(self) -> list[str]:
        """Return the voters that may lead next. Those with this leader's code need no repair, and come first."""
        raft = self._driver.raft
        responsive = responsive_members(raft, raft.role) if isinstance(raft.role, Leader) else ()
        # A voter that is busy with a large state may miss heartbeats, but a silent voter must not displace the others.
        same = [each for each in self._voters_with_same_code() if each in responsive]
        return [each for each in same if each not in self._checks.leader_repairs.failed_members] or (
            self._connected_voters()
        )

    async def _pass_on_state(self, admission: Admission) -> str | None:
        """Pause the commands, wait until enough voters have this leader's state, and return one of them."""
        driver = self._driver
        checks = self._checks
        followers = checks.leader_repairs
        checks.is_handing_over = True
        index = await self.finish_commands(admission)
        followers.failed_members.clear()  # each member gets another attempt
        pauses = Backoff(0.001, 0.02)
        progress: object = None
        progress_ms = 0
        while self._leads_with(admission):
            candidates = self._candidates()
            if checks.edits.has_marks:
                needed = 1  # an unmarked leader wins a check against any number of marked members
                equal = [each for each in candidates if followers.is_unmarked(each, index)]
                # The successor's first call marks this member, so a power loss must not mark the successor again.
                equal = [each for each in equal if each not in followers.saving_members]
                needs_check = not followers.marked_members.isdisjoint(candidates)
                checks.marks.ask_followers()
            else:
                # A successor with edited code wins only as part of a quorum, which this member joins after its restart.
                needed = 1 if self._voters_with_same_code() else quorum_size(len(driver.raft.voters)) - 1
                equal = [each for each in candidates if followers.equal_indices.get(each, 0) > index]
                needs_check = True
            if len(equal) >= needed:
                return next(iter(equal), None)
            if len({*candidates} - followers.failed_members) < needed:
                raise _HandoverError("too few voters can be repaired")
            if checks.undecided_index > index:
                raise _HandoverError("too few voters are running to decide whose state is right")
            # A repair or a snapshot ends by itself. Apart from those, only a replay counts, and not repeated checks.
            applied = [min(index, followers.applied_indices.get(each, 0)) for each in candidates]
            if applied != progress or (followers.waiting_members | followers.saving_members) & {*candidates}:
                progress = applied
                progress_ms = driver.now_ms()
            elif driver.now_ms() > progress_ms + STALL_MS_MAX + checks.check_duration_ms:
                raise _HandoverError("no voter confirms that it has that state")
            if needs_check:
                checks.check_for_handover(admission, index)
            await pauses.pause()
        return None
