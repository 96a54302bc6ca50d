"""Coverage marks: rare situations that a run of many seeds must reach at least once.

A failing seed has found a bug, but passing seeds prove something only if they reached the situations in which bugs
hide. Each such situation has a mark, and the tests fail if a run of many seeds misses a mark.

Marks are derived by observing members and clients. The production code does not know about them.

Source: reliability §3 (the `sometimes` marks of FoundationDB).
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from copycat.raft.client.options import ClientState
from copycat.raft.core.candidate import Candidate
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.effects import (
    Effect,
    InstallSnapshot,
    MembershipChanged,
    ProposalRefused,
    ReadReady,
    ReadRefused,
    Replicate,
    RoleChanged,
    Send,
    StoreChunk,
    Truncate,
)
from copycat.raft.core.events import Event, FaultMarkerCleared, Received, SnapshotTaken
from copycat.raft.core.leader import Leader
from copycat.raft.core.raft import Raft
from copycat.raft.core.recovering import Recovering
from copycat.raft.machine.executor import (
    CommittedBlock,
    ConfigurationCommitted,
    KeepAlivesApplied,
    LevelsRaised,
    Outcome,
    Results,
    SessionTerminated,
)
from copycat.raft.protocol.entries import SessionEndReason
from copycat.raft.protocol.members import Configuration, decode_configuration
from copycat.raft.protocol.messages import AppendResponse, PreVoteResponse, TimeoutNow, VoteResponse

REPAIR_FAULT_KINDS: Final = ("a crash", "a partition", "a leader change", "a membership change", "a disk fault")
REPAIR_STEPS: Final = ("saved the state", "asked for the snapshot", "received it", "loaded it", "had just ended")


def repair_fault_mark(kind: str, step: str) -> str:
    """Return the mark for a fault during a step of a repair. These marks are too rare to be required in MARKS."""
    return f"{kind} while a repair {step}"


MARKS: Final = (
    "a conflicting tail was truncated",
    "a follower refused what did not follow its log",
    "a poll was refused",
    "a vote was refused",
    "an election was held again",
    "an election was won early, on evidence",
    "a leader stepped down without a majority",
    "a leader met a later term",
    "a leader was elected over entries of earlier terms",
    "an append was sent again",
    "a read was confirmed by a later round",
    "a read was refused by who no longer leads",
    "a proposal was refused by who no longer leads",
    "a member began with a hole in its log",
    "a hole was refilled",
    "a torn end was cut off a log",
    "a snapshot was taken",
    "a scan of the state took several event-loop iterations",
    "a snapshot fell due during another scan",
    "a snapshot was taken during a mass expiry",
    "a backup was restored",
    "a member began with a snapshot",
    "a member continued from its leader's snapshot",
    "a snapshot came to a member in several pieces",
    "a member joined",
    "a member got a vote",
    "a member lost its vote",
    "a member left",
    "a removed member ended by itself",
    "a list of members was taken back",
    "a change of members was refused",
    "members changed while a voter was away",
    "hundreds of members had left",
    "members had settings unlike one another's",
    "a directory was lost before there was a cluster",
    "the others got along without a minority",
    "a hand-over came to nothing",
    "a member continued from its leader's snapshot while it took its own",
    "an answer took longer than a heartbeat",
    "half a megabyte was on its way to a member",
    "a command took longer than an election timeout",
    "a leader handed over",
    "a member stopped by itself",
    "a session expired",
    "a session ended in order",
    "events waited for a client's word",
    "a client was suspended",
    "a client lost its session",
    "a client began another session",
    "a client changed servers",
    "clients shared a connection",
    "a level rose after members were upgraded",
    "a level rose amid what clients sent",
    "one member held a level back",
    "a member was repaired",
    "a leader evicted sessions after a transaction",
)

MANY_REMOVED_MEMBERS_THRESHOLD = 500
LARGE_IN_FLIGHT_BYTES = 1 << 19

COVERAGE_MARK_BY_EFFECT_TYPE: Final[dict[type[Effect], str]] = {
    InstallSnapshot: "a member continued from its leader's snapshot",
    Truncate: "a conflicting tail was truncated",
    ReadReady: "a read was confirmed by a later round",
    ReadRefused: "a read was refused by who no longer leads",
    ProposalRefused: "a proposal was refused by who no longer leads",
}
"""Maps a type of Raft effect to the name of the test-coverage counter that such an effect increments."""

COVERAGE_MARK_BY_SESSION_END_REASON: Final = {
    SessionEndReason.EXPIRED: "a session expired",
    SessionEndReason.UNREGISTERED: "a session ended in order",
}


class Marks:
    """Test-coverage counters for one simulation, which show how often each rare situation occurred.

    MARKS lists the situations, such as a truncated log or an expired session.
    """

    def __init__(self) -> None:
        self.reached: Counter[str] = Counter()
        self.messages: Counter[str] = Counter()  # messages received between members, by type
        self._last_replicated_index: dict[tuple[int, str], int] = {}  # by term and member
        self._last_server_by_client: dict[str, str] = {}
        self._committed_configuration: tuple[int, Configuration | None] = (0, None)  # with its log index
        self._expired_clients: set[str] = set()  # clients that lost a session and have no new session yet
        self._transferee_by_leader: dict[str, str | None] = {}
        self._first_seen_raft_config: RaftConfig | None = None
        self.is_member_down: Callable[[str], bool] = lambda _member: False

    def reach(self, mark: str) -> None:
        """Increment the test-coverage counter named `mark`, which is in MARKS or from `repair_fault_mark`."""
        self.reached[mark] += 1

    def before_step(self, raft: Raft, events: Iterable[Event]) -> None:
        """Update the test-coverage and message counters from the events that a member is about to process."""
        for event in events:
            if isinstance(event, Received):
                self.messages[type(event.message).__name__] += 1
                self._count_slow_response(raft, event.message)
            elif isinstance(event, SnapshotTaken):
                self.reach("a snapshot was taken")
            elif isinstance(event, FaultMarkerCleared):
                self.reach("a hole was refilled")

    def after_step(self, raft: Raft, previous_role: object, term: int, effects: Sequence[Effect]) -> None:
        """Update the test-coverage counters from the effects of one Raft step, such as a log truncation.

        Args:
            previous_role: The member's role before the step.
            term: The member's term before the step.
        """
        self._count_abandoned_transfer(raft)
        before: Effect | None = None
        for effect in effects:
            if isinstance(effect, Send):
                self._count_refusal_or_transfer(effect)
            elif (mark := COVERAGE_MARK_BY_EFFECT_TYPE.get(type(effect))) is not None:
                self.reach(mark)
            elif isinstance(effect, MembershipChanged) and isinstance(before, Truncate):
                self.reach("a list of members was taken back")
            elif isinstance(effect, StoreChunk) and effect.offset > 0:
                self.reach("a snapshot came to a member in several pieces")
            elif isinstance(effect, Replicate):
                self._count_resent_or_large_append(raft, effect)
            elif isinstance(effect, RoleChanged):
                self._count_role_change(raft, previous_role, term, effect)
            before = effect

    def _count_slow_response(self, raft: Raft, message: object) -> None:
        if isinstance(message, AppendResponse) and isinstance(raft.role, Leader):
            for number, sent_ms in raft.role.round_send_times:
                if number == message.round:
                    if raft.now - sent_ms > raft.config.heartbeat_ms:
                        self.reach("an answer took longer than a heartbeat")
                    return

    def _count_abandoned_transfer(self, raft: Raft) -> None:
        """Count a failed leadership transfer: the member is still the leader, but no longer has a transferee."""
        transferee = raft.role.transferee if isinstance(raft.role, Leader) else None
        before = self._transferee_by_leader.get(raft.member_id)
        if before is not None and transferee is None and raft.is_leader:
            self.reach("a hand-over came to nothing")
        if before != transferee:
            self._transferee_by_leader[raft.member_id] = transferee

    def _count_resent_or_large_append(self, raft: Raft, effect: Replicate) -> None:
        progress = raft.role.members.get(effect.member) if isinstance(raft.role, Leader) else None
        if progress is not None and progress.inflight_bytes > LARGE_IN_FLIGHT_BYTES:
            self.reach("half a megabyte was on its way to a member")
        place = (effect.term, effect.member)
        if effect.last_index <= self._last_replicated_index.get(place, 0) and effect.first_index <= effect.last_index:
            self.reach("an append was sent again")
        self._last_replicated_index[place] = max(effect.last_index, self._last_replicated_index.get(place, 0))

    def _count_refusal_or_transfer(self, effect: Send) -> None:
        message = effect.message
        if isinstance(message, AppendResponse):
            if not message.accepted:
                self.reach("a follower refused what did not follow its log")
        elif isinstance(message, PreVoteResponse):
            if not message.granted:
                self.reach("a poll was refused")
        elif isinstance(message, VoteResponse) and not message.granted:
            self.reach("a vote was refused")
        elif isinstance(message, TimeoutNow):
            self.reach("a leader handed over")

    def _count_role_change(self, raft: Raft, previous_role: object, term: int, effect: RoleChanged) -> None:
        if isinstance(previous_role, Leader) and effect.role != "leader":
            self.reach("a leader met a later term" if raft.term > term else "a leader stepped down without a majority")
        elif isinstance(previous_role, Candidate) and not previous_role.is_pre_vote and effect.role == "candidate":
            self.reach("an election was held again")
        elif effect.role == "leader":
            if raft.log.last_index > raft.commit_index + 1:
                self.reach("a leader was elected over entries of earlier terms")
            if raft.dead_members:
                self.reach("an election was won early, on evidence")

    def on_member_started(self, raft: Raft, torn_path: str | None) -> None:
        """Update the test-coverage counters when a member starts, for example with a torn log or from a snapshot."""
        self._first_seen_raft_config = (
            self._first_seen_raft_config if self._first_seen_raft_config is not None else raft.config
        )
        if raft.config != self._first_seen_raft_config:
            self.reach("members had settings unlike one another's")
        if isinstance(raft.role, Recovering):
            self.reach("a member began with a hole in its log")
        if torn_path is not None:
            self.reach("a torn end was cut off a log")
        if raft.applied_index > 0:
            self.reach("a member began with a snapshot")

    def on_client_data(self, client: str, server: str) -> None:
        """Record that `server` received data from `client`, and count a server switch if the server is a new one."""
        before = self._last_server_by_client.get(client)
        if before != server:
            self._last_server_by_client[client] = server
            if before is not None:
                self.reach("a client changed servers")

    def on_client_state(self, client: str, state: ClientState, *, shares: bool) -> None:
        """Update the test-coverage counters when a client is suspended, loses its session, or opens a new session.

        Args:
            shares: Whether the client shares its connection with another client.
        """
        if shares:
            self.reach("clients shared a connection")
        if state is ClientState.SUSPENDED:
            self.reach("a client was suspended")
        elif state is ClientState.EXPIRED:
            self.reach("a client lost its session")
            self._expired_clients.add(client)
        elif state is ClientState.CONNECTED and client in self._expired_clients:
            self.reach("a client began another session")
            self._expired_clients.discard(client)

    def on_block_applied(self, block: CommittedBlock, outcomes: Sequence[Outcome]) -> None:
        """Update the test-coverage counters from the outcomes of an applied log block, such as an expired session."""
        kinds = {type(outcome) for outcome in outcomes}
        if LevelsRaised in kinds and kinds & {Results, KeepAlivesApplied}:
            self.reach("a level rose amid what clients sent")
        for outcome in outcomes:
            if isinstance(outcome, Results) and outcome.event_index:
                self.reach("events waited for a client's word")
            elif isinstance(outcome, SessionTerminated) and outcome.why in COVERAGE_MARK_BY_SESSION_END_REASON:
                self.reach(COVERAGE_MARK_BY_SESSION_END_REASON[outcome.why])
            elif isinstance(outcome, ConfigurationCommitted):
                self._count_configuration_change(outcome.index, decode_configuration(outcome.body))

    def _count_configuration_change(self, index: int, now: Configuration) -> None:
        """Count the members that joined, left, or gained or lost a vote since the previous committed configuration."""
        known, before = self._committed_configuration
        if index <= known:
            return
        self._committed_configuration = (index, now)
        if len(now.removed) >= MANY_REMOVED_MEMBERS_THRESHOLD:
            self.reach("hundreds of members had left")
        if before is None:
            return
        old, new = [[each.id for each in list_.all_members] for list_ in (before, now)]
        voted, vote = [[each.id for each in list_.voter_members] for list_ in (before, now)]
        changes = {
            "a member joined": set(new) - set(old),
            "a member left": set(old) - set(new),
            "a member got a vote": (set(vote) - set(voted)) & set(old),
            "a member lost its vote": (set(voted) - set(vote)) & set(new),
        }
        for mark, members in changes.items():
            if members:
                self.reach(mark)
                if any(map(self.is_member_down, voted)):
                    self.reach("members changed while a voter was away")
