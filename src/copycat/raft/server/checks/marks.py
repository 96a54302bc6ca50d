"""Keeps a member from serving while its state may contradict results that callers have been told.

Only the leader answers calls. A member that repeats one of them with other code is *marked*, until a state check finds
that it has an unmarked leader's state, or a repair gives it that state. A marked member stores entries and votes. If it
is elected, it serves nothing and records no code of its own, and hands over to an unmarked voter.

The mark is `Lineages.edited_index`. A replay sets it again, and a snapshot keeps it. There are no marks below
`Level.RELEASE_1_0`, so members of release 0.18 get none of the frames of this module.

Source: protocol §8.10.
"""

import logging

from copycat.raft.core.events import LeadershipTransferRequested
from copycat.raft.core.leader import Leader
from copycat.raft.protocol.status import RepairStep, StateCheckResult, StateVerdict
from copycat.raft.protocol.wire import HEADER_REPAIR, Tag, encode_msgpack
from copycat.raft.server.checks.state_repairs import LeaderRepairs
from copycat.raft.server.connections import Peers
from copycat.raft.server.driver import Driver
from copycat.raft.server.storage.start_check import describe_edited_calls, repeats_edited_calls
from copycat.util.class_edits import REPEAT_EDITED_ENV_VAR

_log = logging.getLogger(__name__)

ANSWER_ELECTION_TIMEOUTS = 10
"""How long a marked leader waits for the other voters' replays, before it warns or accepts its own state."""


class Marks:
    """This member's mark, and what it does about that mark as a leader. Use this class only on the event-loop thread.

    Attributes:
        served_term: The latest term in which this process has served as the leader, or 0.
    """

    def __init__(self, driver: Driver, peers: Peers, followers: LeaderRepairs) -> None:
        self.served_term = 0
        self._driver = driver
        self._peers = peers
        self._followers = followers
        self._refusal = (0, "")  # the latest term with a leader that serves nothing, and its reason
        self._waiting_term = self._waiting_since_ms = self._next_question_ms = 0
        self._confirmed_index = 0

    @property
    def is_marked(self) -> bool:
        return self._driver.executor.context.lineages.edited_index > 0

    @property
    def may_be_marked(self) -> bool:
        """Whether this member is marked, or has edited a method or an initial value of the leader's code."""
        lineages = self._driver.executor.context.lineages
        return self.is_marked or (lineages.has_leaders_digests and bool(lineages.edits))

    @property
    def refusal(self) -> str:
        """The reason that the current leader has given for refusing all calls, or "" if it has given none."""
        term, reason = self._refusal
        return reason if term == self._driver.raft.term else ""

    def confirm(self, index: int) -> None:
        """Remove the mark, unless an edited call has followed `index`, at which this member's state was right."""
        lineages = self._driver.executor.context.lineages
        if 0 < lineages.edited_index <= index:
            lineages.edited_index = 0
            lineages.edited_names.clear()
            # Otherwise a restart would repeat the same calls, and might find all members marked.
            self._confirmed_index = index
            if (taker := self._driver.snapshots.taker).problem is None:  # retries keep their backoff
                taker.request_early_snapshot()
            self._driver.wake()

    @property
    def _is_saving_confirmation(self) -> bool:
        """Whether the first snapshot without the mark is due or in progress."""
        driver = self._driver
        taker = driver.snapshots.taker
        is_coming = taker.is_snapshot_in_progress or taker.is_due(driver.now_ms(), driver.executor.applied_index)
        return is_coming and taker.problem is None and taker.newest_snapshot_index < self._confirmed_index

    def may_serve(self, role: Leader) -> bool:
        """Return whether this new leader may serve, or else look for a successor. The driver asks until it may."""
        raft = self._driver.raft
        if self.is_marked and (self._driver.now_ms() >= self._next_question_ms or self._waiting_term != raft.term):
            self._look_for_successor(role)
        if not self.is_marked:
            self.served_term = raft.term
        return not self.is_marked

    def _look_for_successor(self, role: Leader) -> None:
        driver = self._driver
        raft = driver.raft
        followers = self._followers
        now = driver.now_ms()
        self._next_question_ms = now + raft.config.heartbeat_ms // 2
        if self._waiting_term != raft.term:
            self._waiting_term = raft.term
            self._waiting_since_ms = now
        voters = [*filter(self._peers.is_up, raft.other_voters)]
        # A voter that has not applied all earlier terms may still become marked.
        successors = [each for each in voters if followers.is_unmarked(each, role.first_index)]
        for member in successors:  # the core takes the first that can lead
            driver.post(LeadershipTransferRequested(member))
        have_all_answered = {*voters} <= followers.marked_members | followers.failed_members
        is_overdue = now >= self._waiting_since_ms + ANSWER_ELECTION_TIMEOUTS * raft.config.election_timeout_ms
        if not successors and (have_all_answered or is_overdue) and not self.refusal:
            if repeats_edited_calls():
                self._accept_own_state()
                return
            reason = describe_edited_calls(driver.executor.context.lineages.edited_names, has_peers=True)
            self._refusal = raft.term, f"{raft.member_id} leads, but serves nothing: {reason}"
            _log.error("%s", self.refusal, extra={"event": "edited_class"})
            driver.requests.announce_leader()
        self.ask_followers()

    def _accept_own_state(self) -> None:
        raft = self._driver.raft
        why = f"{REPEAT_EDITED_ENV_VAR} is set" + (" and no unmarked voter is running" if raft.other_voters else "")
        _log.warning("%s accepts the results of its edited code, because %s", raft.member_id, why)
        self.confirm(self._driver.executor.applied_index)

    def ask_followers(self) -> None:
        """Ask the other members whether they are marked. `LeaderRepairs` collects the answers."""
        raft = self._driver.raft
        question = StateVerdict(raft.term, StateCheckResult.ASKS_FOR_MARK, [], self.refusal)
        for member in raft.peers:
            self._peers.send(member, bytes([Tag.STATE_VERDICT]) + encode_msgpack(question))
        self._peers.flush()

    def answer(self, leader: str, question: StateVerdict, *, is_stopping: bool) -> None:
        """Tell `leader` whether this member could succeed it."""
        raft = self._driver.raft
        if question.index != raft.term or leader != raft.leader:
            return
        if question.detail != self.refusal:
            self._refusal = raft.term, question.detail
            self._driver.requests.announce_leader()
        if self.refusal and self.is_marked and raft.is_voter and repeats_edited_calls():
            self._accept_own_state()
        step = RepairStep.MARKED if self.is_marked else RepairStep.UNMARKED
        self._tell(leader, RepairStep.FAILED if is_stopping else step)

    def poll(self) -> None:
        """Remind the leader of this member's mark or edits. Call this about once a second."""
        raft = self._driver.raft
        if self.may_be_marked and raft.leader is not None and not raft.is_leader:
            self._tell(raft.leader, RepairStep.MARKED if self.is_marked else RepairStep.HAS_EDITS)

    def _tell(self, leader: str, step: RepairStep) -> None:
        driver = self._driver
        if driver.raft.awaits_repair and step != RepairStep.FAILED:
            return  # the leader takes a report on the mark as proof that no repair is in progress
        if step in (RepairStep.UNMARKED, RepairStep.HAS_EDITS) and self._is_saving_confirmation:
            step = RepairStep.JUST_CONFIRMED
        self._peers.send(leader, HEADER_REPAIR.pack(Tag.REPAIR, step, driver.raft.term, driver.executor.applied_index))
        self._peers.flush()
