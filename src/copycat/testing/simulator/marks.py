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
from copycat.raft.core.events import Event, FaultCleared, Received, SnapshotTaken
from copycat.raft.core.leader import Leader
from copycat.raft.core.raft import Raft
from copycat.raft.core.recovering import Recovering
from copycat.raft.machine.executor import CommittedBlock, Configured, Ended, Kept, Outcome, Raised, Results
from copycat.raft.protocol.entries import End
from copycat.raft.protocol.members import Configuration, decode_configuration
from copycat.raft.protocol.messages import AppendResponse, PollResponse, TimeoutNow, VoteResponse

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
)

MANY = 500
MUCH_BYTES = 1 << 19

TELLING: Final[dict[type[Effect], str]] = {
    InstallSnapshot: "a member continued from its leader's snapshot",
    Truncate: "a conflicting tail was truncated",
    ReadReady: "a read was confirmed by a later round",
    ReadRefused: "a read was refused by who no longer leads",
    ProposalRefused: "a proposal was refused by who no longer leads",
}
"""The coverage mark that each of these effect types reaches, regardless of the effect's fields."""

ENDS: Final = {End.EXPIRED: "a session expired", End.UNREGISTERED: "a session ended in order"}


class Marks:
    """Counts how often one simulation reached each coverage mark in MARKS."""

    def __init__(self) -> None:
        self.reached: Counter[str] = Counter()
        self.messages: Counter[str] = Counter()  # messages received between members, by type
        self._sent_up_to: dict[tuple[int, str], int] = {}  # by term and member
        self._servers: dict[str, str] = {}
        self._certain: tuple[int, Configuration | None] = (0, None)  # with its log index
        self._expired: set[str] = set()  # clients that lost a session and have no new session yet
        self._heirs: dict[str, str | None] = {}
        self._config: RaftConfig | None = None
        self.is_away: Callable[[str], bool] = lambda _member: False

    def reach(self, mark: str) -> None:
        """Count one occurrence of a coverage mark, which must be in MARKS."""
        self.reached[mark] += 1

    def stepping(self, raft: Raft, events: Iterable[Event]) -> None:
        """Count the messages and coverage marks in the events that a member is about to process."""
        for event in events:
            if isinstance(event, Received):
                self.messages[type(event.message).__name__] += 1
                self._answered(raft, event.message)
            elif isinstance(event, SnapshotTaken):
                self.reach("a snapshot was taken")
            elif isinstance(event, FaultCleared):
                self.reach("a hole was refilled")

    def stepped(self, raft: Raft, was: object, term: int, effects: Sequence[Effect]) -> None:
        """Count the coverage marks in the effects of a member's Raft step.

        Args:
            previous_role: The member's role before the step.
            term: The member's term before the step.
        """
        self._led(raft)
        before: Effect | None = None
        for effect in effects:
            if isinstance(effect, Send):
                self._sent(effect)
            elif (mark := TELLING.get(type(effect))) is not None:
                self.reach(mark)
            elif isinstance(effect, MembershipChanged) and isinstance(before, Truncate):
                self.reach("a list of members was taken back")
            elif isinstance(effect, StoreChunk) and effect.offset > 0:
                self.reach("a snapshot came to a member in several pieces")
            elif isinstance(effect, Replicate):
                self._replicated(raft, effect)
            elif isinstance(effect, RoleChanged):
                self._changed(raft, was, term, effect)
            before = effect

    def _answered(self, raft: Raft, message: object) -> None:
        if isinstance(message, AppendResponse) and isinstance(raft.role, Leader):
            for number, sent_ms in raft.role.sent:
                if number == message.round:
                    if raft.now - sent_ms > raft.config.heartbeat_ms:
                        self.reach("an answer took longer than a heartbeat")
                    return

    def _led(self, raft: Raft) -> None:
        """Count a coverage mark if the member has abandoned a leadership transfer and is still the leader."""
        heir = raft.role.successor if isinstance(raft.role, Leader) else None
        before = self._heirs.get(raft.member_id)
        if before is not None and heir is None and raft.is_leader:
            self.reach("a hand-over came to nothing")
        if before != heir:
            self._heirs[raft.member_id] = heir

    def _replicated(self, raft: Raft, effect: Replicate) -> None:
        progress = raft.role.members.get(effect.member) if isinstance(raft.role, Leader) else None
        if progress is not None and progress.inflight_bytes > MUCH_BYTES:
            self.reach("half a megabyte was on its way to a member")
        place = (effect.term, effect.member)
        if effect.last_index <= self._sent_up_to.get(place, 0) and effect.first_index <= effect.last_index:
            self.reach("an append was sent again")
        self._sent_up_to[place] = max(effect.last_index, self._sent_up_to.get(place, 0))

    def _sent(self, effect: Send) -> None:
        message = effect.message
        if isinstance(message, AppendResponse):
            if not message.accepted:
                self.reach("a follower refused what did not follow its log")
        elif isinstance(message, PollResponse):
            if not message.granted:
                self.reach("a poll was refused")
        elif isinstance(message, VoteResponse) and not message.granted:
            self.reach("a vote was refused")
        elif isinstance(message, TimeoutNow):
            self.reach("a leader handed over")

    def _changed(self, raft: Raft, was: object, term: int, effect: RoleChanged) -> None:
        if isinstance(was, Leader) and effect.role != "leader":
            self.reach("a leader met a later term" if raft.term > term else "a leader stepped down without a majority")
        elif isinstance(was, Candidate) and not was.polling and effect.role == "candidate":
            self.reach("an election was held again")
        elif effect.role == "leader":
            if raft.log.last_index > raft.commit_index + 1:
                self.reach("a leader was elected over entries of earlier terms")
            if raft.dead:
                self.reach("an election was won early, on evidence")

    def began(self, raft: Raft, torn_path: str | None) -> None:
        """Count the coverage marks in the state that a starting member has recovered from its disk."""
        self._config = self._config if self._config is not None else raft.config
        if raft.config != self._config:
            self.reach("members had settings unlike one another's")
        if isinstance(raft.role, Recovering):
            self.reach("a member began with a hole in its log")
        if torn_path is not None:
            self.reach("a torn end was cut off a log")
        if raft.applied_index > 0:
            self.reach("a member began with a snapshot")

    def spoke(self, client: str, server: str) -> None:
        """Record that a client's data reached `server`, and count a coverage mark if the client switched servers."""
        before = self._servers.get(client)
        if before != server:
            self._servers[client] = server
            if before is not None:
                self.reach("a client changed servers")

    def became(self, client: str, state: ClientState, *, shares: bool) -> None:
        """Count the coverage marks for a change of a client's session state.

        Args:
            shares: Whether the client shares its connection with another client.
        """
        if shares:
            self.reach("clients shared a connection")
        if state is ClientState.SUSPENDED:
            self.reach("a client was suspended")
        elif state is ClientState.EXPIRED:
            self.reach("a client lost its session")
            self._expired.add(client)
        elif state is ClientState.CONNECTED and client in self._expired:
            self.reach("a client began another session")
            self._expired.discard(client)

    def applied(self, block: CommittedBlock, outcomes: Sequence[Outcome]) -> None:
        """Count the coverage marks in the outcomes of an applied block."""
        kinds = {type(outcome) for outcome in outcomes}
        if Raised in kinds and kinds & {Results, Kept}:
            self.reach("a level rose amid what clients sent")
        for outcome in outcomes:
            if isinstance(outcome, Results) and outcome.event_index:
                self.reach("events waited for a client's word")
            elif isinstance(outcome, Ended) and outcome.why in ENDS:
                self.reach(ENDS[outcome.why])
            elif isinstance(outcome, Configured):
                self._configured(outcome.index, decode_configuration(outcome.body))

    def _configured(self, index: int, now: Configuration) -> None:
        """Count the members that joined, left, or gained or lost a vote since the previous committed configuration."""
        known, before = self._certain
        if index <= known:
            return
        self._certain = (index, now)
        if len(now.removed) >= MANY:
            self.reach("hundreds of members had left")
        if before is None:
            return
        old, new = [[each.id for each in list_.all_members] for list_ in (before, now)]
        voted, vote = [[each.id for each in list_.active_members] for list_ in (before, now)]
        changes = {
            "a member joined": set(new) - set(old),
            "a member left": set(old) - set(new),
            "a member got a vote": (set(vote) - set(voted)) & set(old),
            "a member lost its vote": (set(voted) - set(vote)) & set(new),
        }
        for mark, members in changes.items():
            if members:
                self.reach(mark)
                if any(map(self.is_away, voted)):
                    self.reach("members changed while a voter was away")
