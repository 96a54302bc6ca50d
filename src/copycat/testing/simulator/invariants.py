"""Invariants of a cluster, which must hold at every moment: `Invariants` sees every step of all members.

Each member has a `MemberWatch` while it runs. That shows every step to the other watches: `Watch` compares one member
with what it was a step ago; `ClusterWatch`, `MembershipWatch` and `ReadWatch` see all members at once, which only a
test can. A `Word` is what a member must remember when it starts again.

What is looked at in every step calls nothing but to raise: such calls were a fifth of a simulation.

Names and numbers are those of reliability §1.
"""

from bisect import bisect_right, insort
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import Context
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

from copycat.errors import InvariantError, broken, check
from copycat.io.storage.snapshot_file import snapshot_file_name
from copycat.raft.core.candidate import Candidate
from copycat.raft.core.config import NEVER
from copycat.raft.core.effects import (
    Effect,
    InstallSnapshot,
    ReadReady,
    ReadRefused,
    RoleChanged,
    Send,
    Store,
    Truncate,
)
from copycat.raft.core.events import Event, ReadRequested, SnapshotTaken
from copycat.raft.core.leader import Leader
from copycat.raft.core.member_lists import majority
from copycat.raft.core.raft import CARRY_MEMBERSHIP, Raft
from copycat.raft.core.recovering import Recovering
from copycat.raft.machine.executor import CommittedBlock, Ended, LogExecutor, Outcome, Raised, Registered
from copycat.raft.machine.snapshot import capture, restore, sections
from copycat.raft.machine.tables import at_once
from copycat.raft.protocol.entries import NOT_YET, BlockKind, End
from copycat.raft.protocol.messages import AppendResponse, SnapshotId, VoteRequest, VoteResponse
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.wire import decode_chunks, encode_chunks
from copycat.raft.server.driver import Driver, Observer
from copycat.testing.simulator.disk import FaultyDisk
from copycat.testing.simulator.loop import Host
from copycat.testing.simulator.marks import Marks
from copycat.testing.state_dump import ReplicaDump, dump_replica, replica_differences

LOG_NAME = "copycat"  # of every member, in its directory
COMPARE_EVERY = 128
"""How many blocks apart the members' whole state is compared, which is dear. What each block does is always."""

REPLAYED_BLOCKS = 32
"""The number of blocks for which a state that was restored from a snapshot follows the member that took it."""


class Invariants:
    """Looks at every step of every member, over all their lives.

    Attributes:
        replays_snapshots: whether each snapshot is restored at once, and must apply the next blocks as its member does.
            Otherwise only the few snapshots from which a member happens to restart are tested in that way.
        marks: what was brought about. Raises InvariantError within the member that breaks a rule, which halts it.
    """

    def __init__(self) -> None:
        self.marks = Marks()
        self.cluster = ClusterWatch()
        self.membership = MembershipWatch(self.cluster)
        self.reads = ReadWatch()
        self.replays_snapshots = False
        self.steps = 0
        self.states_compared = 0
        self.snapshots_compared = 0
        self.on_expired: Callable[[int], object] = lambda _session: None  # told once of each
        self.ended: set[int] = set()  # the sessions whose end some member has applied; only tested
        self.levels: Mapping[str, int] = {}  # as they were raised last
        self.on_raised: Callable[[Mapping[str, int]], object] = lambda _levels: None  # told once of each
        self._raised: set[int] = set()  # at which indices, of the ends of blocks; only tested
        self._words: dict[str, Word] = {}
        self._effects: dict[int, tuple[int, str]] = {}  # last index of a block -> what applying it did, who did first
        self.are_mixed = False  # members may be of several releases, whose objects are not alike
        self._states: dict[int, dict[tuple[type, ...], tuple[ReplicaDump, str]]] = {}  # by index, and classes
        self._stored: dict[int, tuple[list[Any], str]] = {}  # as snapshots have it
        self._snapshots: dict[int, tuple[int, str]] = {}

    @property
    def leaders(self) -> dict[int, str]:
        """The leader of each term."""
        return self.cluster.leaders

    def observer(self, disk: FaultyDisk) -> "MemberWatch":
        """Make the observer that looks at a member while it runs once, on this disk."""
        return MemberWatch(self, disk)

    def word_of(self, member: str) -> "Word":
        """Return what this member has told others, in all its lives."""
        return self._words.setdefault(member, Word())

    def forget(self, member: str) -> None:
        """Its directory was put back: it may have less than it has told others."""
        self._words.pop(member, None)

    def snapshot_taken(self, member: str, snapshot: SnapshotId, disk: FaultyDisk) -> None:
        """28: members that take a snapshot at the same index write the same bytes."""
        path = f"{member}/{snapshot_file_name(LOG_NAME, snapshot.index, snapshot.term)}"
        if not disk.exists(path):
            return  # there are newer ones by now
        digest = hash(disk.contents(path))
        known, first = self._snapshots.setdefault(snapshot.index, (digest, member))
        self.snapshots_compared += first != member
        check(known == digest, "28: two members took unlike snapshots", snapshot.index, first, member)

    def applied(self, member: str, executor: LogExecutor, block: CommittedBlock, outcomes: Sequence[Outcome]) -> None:
        """6: members that apply the same block do the same."""
        index = executor.applied_index
        for outcome in outcomes:
            if isinstance(outcome, Ended) and outcome.session not in self.ended:
                self.ended.add(outcome.session)
                if outcome.why is End.EXPIRED:
                    self.on_expired(outcome.session)
            elif isinstance(outcome, Raised) and index not in self._raised:
                self._raised.add(index)
                self.levels = outcome.levels
                self.on_raised(outcome.levels)
        told = [("registered", o.session.id) if isinstance(o, Registered) else o for o in outcomes]
        sessions = [(s.id, s.sequence, s.ack, s.activity_index, s.event_index) for s in executor.sessions]
        digest = hash((repr((int(block.kind), block.time, told, sessions)), block.body))
        is_first = index not in self._effects
        known, first = self._effects.setdefault(index, (digest, member))
        check(known == digest, "6: two members applied the same index unlike", index, first, member, told)
        if index in self._states or (is_first and len(self._effects) % COMPARE_EVERY == 0):
            self.compare_state(member, executor)

    def compare_state(self, member: str, executor: LogExecutor) -> None:
        """30: members at the same index are in the same state; down to each object, if the same classes made it."""
        index = executor.applied_index
        state = dump_replica(executor)
        machines = executor.machines
        classes = (type(machines), *(type(host.machine) for host in machines.hosts.values()))
        if self.are_mixed:
            found = at_once(sections(executor))  # as members do
            parts = [record for _, records in found for record in records if record is not NOT_YET]
            stored, first = self._stored.setdefault(index, (parts, member))
            unlike = next((pair for pair in zip_longest(stored, parts) if pair[0] != pair[1]), None)
            check(unlike is None, "30: members of several releases differ", index, first, member, unlike)
        known, first = self._states.setdefault(index, {}).setdefault(classes, (state, member))
        self.states_compared += known is not state
        if known != state:
            apart = replica_differences(known, state)
            raise InvariantError(f"30: at {index}, {first} and {member} differ: {apart}")


class MemberWatch(Observer):
    """Looks at one member from its start to its end, as its server's `observer`."""

    def __init__(self, invariants: Invariants, disk: FaultyDisk) -> None:
        self._all = invariants
        self._disk = disk
        self._core = Watch()
        self._before: tuple[object, int] = (None, 0)  # role and term before the step that is being taken
        self._restored: LogExecutor | None = None  # from this member's latest snapshot
        self._blocks_to_replay = 0

    def began(self, driver: Driver) -> None:
        """Check that a member which begins remembers what it has told others."""
        raft = driver.raft
        self._core.term, self._core.vote, self._core.log_time = raft.term, raft.vote, raft.log_time
        self._all.word_of(raft.member_id).check(raft)
        self._all.marks.began(raft, getattr(driver.log, "torn_path", None))
        if driver.executor.applied_index:
            self._all.compare_state(raft.member_id, driver.executor)  # 27: what it begins with was a state once

    def stepping(self, driver: Driver, events: Sequence[Event]) -> None:
        """Notes what is so before a step."""
        raft = driver.raft
        self._before = (raft.role, raft.term)
        self._all.marks.stepping(raft, events)
        if getattr(driver, "is_scanning", False):  # members of earlier releases do not say
            self._all.marks.reach("a scan of the state took several event-loop iterations")
            if driver.snapshots.taker.is_due(driver.now_ms(), driver.executor.applied_index):
                self._all.marks.reach("a snapshot fell due during another scan")
        self._all.reads.stepping(events)
        for event in events:
            if isinstance(event, SnapshotTaken):
                self._all.snapshot_taken(raft.member_id, event.snapshot, self._disk)

    def stepped(self, driver: Driver, effects: Sequence[Effect]) -> None:
        """Checks a step of the core."""
        raft = driver.raft
        every = self._all
        every.marks.stepped(raft, *self._before, effects)
        for effect in effects:
            if isinstance(effect, InstallSnapshot) and isinstance(effect.state, LogExecutor):
                if driver.snapshots.taker.is_taking:
                    every.marks.reach("a member continued from its leader's snapshot while it took its own")
                every.compare_state(raft.member_id, effect.state)  # 27: as at a start
        self._core.check(raft, effects)
        every.cluster.check(raft, effects)
        every.membership.check(raft, effects)
        base = raft.log.base_index
        snapshot = raft.snapshot
        if base and (snapshot is None or snapshot.index < base):
            raise broken("27: no snapshot stands for what was cut off the log", raft.member_id, base, snapshot)
        every.reads.stepped(raft, effects)
        every.word_of(raft.member_id).note(raft, effects)
        every.steps += 1

    def applied(self, driver: Driver, block: CommittedBlock, outcomes: Sequence[Outcome]) -> None:
        """Compares what a block did here with what it did elsewhere."""
        raft = driver.raft
        host = Host.current()
        if host is not None and 1000 * (host.free_at - host.loop.now) > raft.config.election_timeout_ms:
            self._all.marks.reach("a command took longer than an election timeout")
        self._all.marks.applied(block, outcomes)
        self._all.reads.applied(raft, driver.executor.applied_index)
        self._all.applied(raft.member_id, driver.executor, block, outcomes)
        if self._blocks_to_replay:
            self._replay(raft.member_id, block)

    def _replay(self, member: str, block: CommittedBlock) -> None:
        """6: a state that was restored from a snapshot applies a block as the member that took the snapshot does."""
        restored = self._restored
        if restored is None or restored.applied_index + 1 != block.first_index:
            self._blocks_to_replay = 0  # a leader's snapshot has replaced the member's state
            return
        self._blocks_to_replay -= 1
        outcomes = Context().run(restored.apply, block)  # on no host, so that slow commands take no time
        restored.take_published()
        self._all.applied(f"a snapshot of {member}", restored, block, outcomes)

    def captured(self, driver: Driver) -> None:
        """Keeps this state, so that members which begin with the snapshot can be compared."""
        self._all.compare_state(driver.raft.member_id, driver.executor)
        if self._all.replays_snapshots:
            self._restored = driver.snapshots.receiver._make_executor()
            restore(self._restored, decode_chunks(encode_chunks(capture(driver.executor))))
            self._blocks_to_replay = REPLAYED_BLOCKS
        if getattr(driver.executor, "is_late", False):  # members of earlier releases fire all timers at once
            self._all.marks.reach("a snapshot was taken during a mass expiry")

    def answering(self, driver: Driver, consistency: int) -> None:
        """12: who answers by its lease has applied everything for which a client was answered."""
        if consistency != ConsistencyLevel.LINEARIZABLE_LEASE:
            return
        try:
            self._all.reads.at_once(driver.raft, driver.executor.applied_index)
        except InvariantError as error:  # outside of a turn, where it would only cost the client its connection
            driver.fail(error)
            raise


@dataclass(slots=True)
class Watch:
    """Compares a member with what it was a step ago."""

    term: int = 0
    vote: str = ""
    commit_index: int = 0
    applied_index: int = 0
    log_time: int = 0
    match: dict[str, int] = field(default_factory=dict)

    def check(self, raft: Raft, effects: Iterable[Effect]) -> None:
        """Raise InvariantError when state, change of state or an effect is impossible."""
        term = raft.term
        vote = raft.vote
        role = raft.role
        last_index = raft.log.last_index
        commit_index = raft.commit_index
        applied_index = raft.applied_index
        log_time = raft.log_time
        if term < self.term:
            raise broken("2: a term fell", self.term, term)
        if term == self.term and self.vote and self.vote != vote:
            raise broken("2: a vote changed within its term", term, self.vote, vote)
        if commit_index < self.commit_index:
            raise broken("8: the commit index fell", self.commit_index, commit_index)
        if applied_index < self.applied_index:
            raise broken("8: the applied index fell", applied_index)
        if not applied_index <= commit_index <= last_index:
            raise broken("8: applied, commit and last out of order")
        if raft.durable_index > last_index:
            raise broken("7: durable beyond the log", raft.durable_index)
        if log_time < self.log_time:
            raise broken("24: log time fell", self.log_time, log_time)
        if raft.persisted_term > term:
            raise broken("2: a term was persisted before it was entered")
        if isinstance(role, Leader):
            self._check_leader(raft, role)
        else:
            self.match = {}
            if role.name == "passive" and any(type(effect) is Store for effect in effects):
                raise broken("passives propose")
            if isinstance(role, Candidate) and not role.polling and vote != raft.member_id:
                raise broken("a candidate votes for itself", vote)
        for effect in effects:
            if isinstance(effect, Send):
                self._check_message(raft, effect.message)
            elif isinstance(effect, Truncate) and effect.index < self.commit_index:
                raise broken("5: a committed entry was truncated", effect.index)
        self.term = term
        self.vote = vote
        self.commit_index = commit_index
        self.applied_index = applied_index
        self.log_time = log_time

    def _check_leader(self, raft: Raft, role: Leader) -> None:
        if raft.leader != raft.member_id:
            raise broken("a leader knows itself", raft.leader)
        last_index, before, self.match = raft.log.last_index, self.match, {}
        for member, progress in role.members.items():
            match_index = self.match[member] = progress.match_index
            if match_index < before.get(member, 0) and not progress.refilling:
                raise broken("7: a match index fell", member)
            if progress.next_index <= match_index:
                raise broken("next must stay above match", member)
            if match_index > last_index:
                raise broken("7: match beyond the log", member)
        if raft.commit_index > self.commit_index:
            term = raft.log.term_at(raft.commit_index)
            check(term == raft.term, "5: a leader counts who holds its own entries alone", raft.commit_index, term)
        if raft.commit_index > self.commit_index and not any(p.refilling for p in role.members.values()):
            voters = raft.membership.active
            holds = {member: progress.match_index for member, progress in role.members.items()}
            holds[raft.member_id] = raft.durable_index
            holders = sum(holds[voter] >= raft.commit_index for voter in voters)
            check(holders >= majority(len(voters)), "5: committed without a durable majority", raft.commit_index)

    def _check_message(self, raft: Raft, message: object) -> None:
        if isinstance(message, AppendResponse):
            if message.accepted and message.match_index > raft.durable_index:
                raise broken("7: acknowledged before the flush", message)
            if message.accepted and raft.persisted_term < message.term:
                raise broken("2: an answer left before its term was durable", message)
        elif isinstance(message, (VoteRequest, VoteResponse)) and getattr(message, "granted", True):
            check(raft.persisted_term >= message.term, "2: a vote left before it was durable", message)


@dataclass(slots=True)
class ClusterWatch:
    """Remembers, over the life of a test, who led each term, who voted for whom, and what was committed."""

    leaders: dict[int, str] = field(default_factory=dict)
    votes: dict[tuple[str, int], str] = field(default_factory=dict)
    committed: dict[int, tuple[int, int]] = field(default_factory=dict)  # end of a block -> (term, chain)
    ends: list[int] = field(default_factory=list)  # the keys of `committed`, in order of discovery
    # The latest term with a leader, and how many of `ends` its log was seen to hold.
    looked_at: tuple[int, int] = (0, 0)
    # How far each member was seen to have committed: below nothing of its log changes without a Truncate, which Watch
    # refuses there.
    compared: dict[int, tuple[Raft, int]] = field(default_factory=dict)

    def check(self, raft: Raft, effects: Iterable[Effect]) -> None:
        """1: one leader a term; 2: one vote a term; 4, 5, 6: what is committed stands in each later leader's log."""
        if isinstance(raft.role, Leader):
            known = self.leaders.setdefault(raft.term, raft.member_id)
            if known != raft.member_id:
                raise broken("1: two leaders in a term", raft.term, known, raft.member_id)
            if raft.term >= self.looked_at[0]:
                self._check_completeness(raft, self.looked_at[1] if raft.term == self.looked_at[0] else 0)
        for effect in effects:
            if isinstance(effect, Send) and isinstance(effect.message, VoteResponse) and effect.message.granted:
                known = self.votes.setdefault((raft.member_id, effect.message.term), effect.member)
                check(known == effect.member, "2: two votes in a term", raft.member_id, effect.message.term)
        compared = self.compared.get(id(raft))
        if compared is not None and compared[0] is raft and compared[1] == raft.commit_index:
            return
        self.compared[id(raft)] = (raft, raft.commit_index)
        # Also of an index long known: that its second holder has the same there is the point.
        end = raft.log.boundary_at_or_below(raft.commit_index)
        position = (raft.log.term_at(end) or 0, raft.log.chain_at(end) or 0)
        if end not in self.committed:
            self.ends.append(end)
        known_position = self.committed.setdefault(end, position)
        check(known_position == position, "6: two members committed different entries", end)

    def _check_completeness(self, raft: Raft, since: int) -> None:
        """A leader's log only grows: what it was seen to hold it holds."""
        for index in self.ends[since:]:
            if index < raft.log.base_index:
                continue  # a snapshot stands for it, whose last entry is compared
            term, chain = self.committed[index]
            check(raft.log.term_at(index) == term, "5: a leader lacks a committed entry", index)
            check(raft.log.chain_at(index) == chain, "4: a leader holds another entry", index)
        self.looked_at = (raft.term, len(self.ends))


@dataclass(slots=True)
class MembershipWatch:
    """Remembers all lists of members that ever stood in a log; from the first step of a cluster on.

    `cluster` sees each step first.
    """

    cluster: ClusterWatch
    lists: dict[tuple[int, int], bytes] = field(default_factory=dict)  # by index and term of their entries
    places: list[tuple[int, int]] = field(default_factory=list)  # the keys of `lists`, sorted

    def check(self, raft: Raft, effects: Iterable[Effect]) -> None:
        """9: who takes part; 36: and has a vote."""
        for effect in effects:
            if isinstance(effect, Store) and effect.kind in CARRY_MEMBERSHIP:
                self._note_list(raft, effect)
            elif isinstance(effect, RoleChanged) and effect.role == "leader":
                self._check_election(raft, effect.term)  # in which it may be no more
        self._check_list(raft)

    def _check_election(self, raft: Raft, term: int) -> None:
        """36: those who vote, and they alone, elect."""
        name = raft.member_id
        voters = raft.membership.active
        granted = [voter for voter in voters if voter == name or self.cluster.votes.get((voter, term)) == name]
        check(len(granted) >= majority(len(voters)), "36: elected without a majority of the voters", name, granted)

    def _note_list(self, raft: Raft, effect: Store) -> None:
        """9: one change at a time, and none before something of the leader's own term is committed."""
        self.lists[effect.first_index, effect.term] = effect.body
        insort(self.places, (effect.first_index, effect.term))
        if effect.kind == BlockKind.CONFIGURE and effect.term == raft.term:  # else it was deposed in the same step
            term = raft.log.term_at(raft.commit_index)
            check(
                term == effect.term, "9: a change before anything of the own term was committed", raft.member_id, term
            )
            possible = {each.body for each in raft.memberships.possible(raft.commit_index)}
            check(len(possible) <= 2, "9: two changes of members at a time", raft.member_id, effect.first_index)

    def _check_list(self, raft: Raft) -> None:
        """9: in force is the latest list in the log, be it certain or not."""
        membership = raft.membership
        log = raft.log
        index = membership.index
        if index > log.base_index and self.lists.get((index, log.term_at(index) or 0)) != membership.body:
            raise broken("9: a list is in force that the log does not hold", raft.member_id)
        if self.places and self.places[-1][0] > index:
            for place, term in self.places[bisect_right(self.places, (index, NEVER)) :]:
                is_held = log.base_index < place <= log.last_index and log.term_at(place) == term
                check(not is_held, "9: a list in the log is not in force", raft.member_id, index, place)


class ReadWatch:
    """The watch over reads: what is committed anywhere, and applied by any leader, while they arrive and are
    answered.

    What a linearizable read must show is committed somewhere when it arrives. Its server may not know that yet, or no
    longer: then it must find that out before it answers, and the index it answers from shows whether it has. So a
    leader that was replaced is found out by any read, even if nothing was written since.
    """

    def __init__(self) -> None:
        self.checked = 0
        self._committed = 0
        self._led = 0  # the last index that a leader applied
        self._asked: dict[int, tuple[object, int]] = {}  # by identity: a read that waits, and what it must show

    @property
    def acknowledged_index(self) -> int:
        """The highest index for which a leader may have answered a client."""
        return self._led

    def stepping(self, events: Iterable[Event]) -> None:
        """A member is about to take these in."""
        for event in events:
            if isinstance(event, ReadRequested):
                self._asked[id(event.token)] = (event.token, self._committed)

    def stepped(self, raft: Raft, effects: Iterable[Effect]) -> None:
        """11: a read shows all that was committed when it arrived."""
        for effect in effects:
            if isinstance(effect, ReadReady):
                for token in effect.tokens:
                    _, committed = self._asked.pop(id(token))
                    self.checked += 1
                    check(
                        effect.index >= committed,
                        "11: a read was let in without what was committed before it",
                        raft.member_id,
                        effect.index,
                        committed,
                    )
            elif isinstance(effect, ReadRefused):
                for token in effect.tokens:
                    self._asked.pop(id(token), None)
        if raft.commit_index > self._committed:
            self._committed = raft.commit_index

    def applied(self, raft: Raft, index: int) -> None:
        """A member has applied so far, and may answer for it if it leads."""
        if raft.is_leader:
            self._led = max(self._led, index)

    def at_once(self, raft: Raft, applied_index: int) -> None:
        """12: who answers by its lease has applied everything for which a client was answered."""
        self.checked += 1
        check(
            applied_index >= self._led,
            "12: a read by lease is answered without what another leader has applied",
            raft.member_id,
            applied_index,
            self._led,
        )


@dataclass(slots=True)
class Word:
    """The word of a member: what it has told others that it holds, and no crash may take back: a term, a vote in it, a
    place in the log up to which it is durable."""

    term: int = 0
    vote: str = ""
    match_index: int = 0

    def note(self, raft: Raft, effects: Iterable[Effect]) -> None:
        """Note what it says in these effects of a step."""
        for effect in effects:
            if isinstance(effect, Truncate):
                self.match_index = min(self.match_index, effect.index)
            elif isinstance(effect, Send):
                message = effect.message
                if isinstance(message, VoteResponse) and message.granted:
                    self.term = message.term
                    self.vote = effect.member
                elif isinstance(message, VoteRequest):
                    self.term = message.term
                    self.vote = raft.member_id
                elif isinstance(message, AppendResponse) and message.accepted:
                    self.match_index = max(self.match_index, message.match_index)
                    if message.term > self.term:
                        self.term = message.term
                        self.vote = ""
        if raft.is_leader:
            self.match_index = max(self.match_index, min(raft.durable_index, raft.commit_index))

    def check(self, raft: Raft) -> None:
        """Check that a member which has started again remembers."""
        check(raft.term >= self.term, "2: a term was forgotten", raft.member_id, self.term, raft.term)
        if self.vote and raft.term == self.term:
            check(raft.vote == self.vote, "2: a vote was forgotten", raft.member_id, self.term, self.vote, raft.vote)
        if not isinstance(raft.role, Recovering):  # which knows that its log has a hole
            held = raft.log.last_index
            check(held >= self.match_index, "7: durable entries were lost", raft.member_id, self.match_index, held)
