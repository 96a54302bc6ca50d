"""A cluster of Raft cores without I/O. The network, disks and clock are simulated in memory from a random seed.

The invariants are checked after every step of every member. A fake disk holds a log with a durable prefix, snapshots,
and the member's applied state. A snapshot file is that state encoded as bytes, so a follower continues from exactly the
chunks that it received.
"""

import heapq
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any
from zlib import crc32

import msgspec

from copycat.errors import check
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.effects import (
    AppendReceivedBlocks,
    AppendToLog,
    ChangeRefused,
    ClearFaultMarker,
    Committed,
    CompactLog,
    InstallSnapshot,
    MembershipChanged,
    Persist,
    ProposalRefused,
    ReadReady,
    ReadRefused,
    Replicate,
    RoleChanged,
    Send,
    SendSnapshot,
    StoreChunk,
    Truncate,
)
from copycat.raft.core.events import (
    Applied,
    ChangeProposed,
    ChunkStored,
    Event,
    FaultMarkerCleared,
    Flushed,
    Persisted,
    Proposed,
    Reachable,
    ReadRequested,
    Received,
    SnapshotReceived,
    SnapshotReceiveFailed,
    SnapshotTaken,
    SnapshotUnreadable,
    Unreachable,
)
from copycat.raft.core.leader import Leader
from copycat.raft.core.log_view import LogView
from copycat.raft.core.membership_log import Membership, MembershipLog
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.entries import BlockKind
from copycat.raft.protocol.messages import Append, AppendResponse, Install, SnapshotId
from copycat.testing.simulator.invariants import AcknowledgedState, ClusterChecker, MembershipChecker, StepChecker

# -- the disk of a core ------------------------------------------------------------------------------------------------


def encode_configuration(active: Iterable[str], passive: Iterable[str] = (), addresses: str = "") -> bytes:
    """Encode a configuration as the tests store it in a log entry: `voters;learners;addresses`, such as `a,b,c;d`.

    The Raft core treats the encoding as opaque.
    """
    return ";".join([",".join(active), ",".join(passive), addresses]).rstrip(";").encode()


def decode_configuration(index: int, body: bytes) -> Membership:
    active, passive, *_ = [*body.decode().split(";"), ""]
    return Membership(
        index, tuple(active.split(",")) if active else (), tuple(passive.split(",")) if passive else (), body
    )


Entry = tuple[int, int, int, bytes]  # last index, term, chain, body


@dataclass(slots=True)
class FakeBlock:
    """A block of log entries, with the fields that the Raft core reads and a body that tests can compare."""

    first_index: int
    count: int
    term: int
    kind: int
    time: int
    chain_before: int
    chain: int
    body: bytes

    @property
    def last_index(self) -> int:
        return self.first_index + self.count - 1

    @property
    def size(self) -> int:
        return len(self.body)


@dataclass(slots=True)
class FakeDisk:
    """An in-memory disk with a member's log, snapshots and applied state.

    Attributes:
        durable_block_count: The number of leading `blocks` that survive a crash.
        base: The index, term and chain checksum of the entry that precedes the first block.
    """

    blocks: list[FakeBlock] = field(default_factory=list)
    durable_block_count: int = 0
    base: tuple[int, int, int] = (0, 0, 0)
    initial_configuration: bytes = b""  # the encoded configuration with which the cluster was formed
    snapshots: list[tuple[SnapshotId, bytes]] = field(default_factory=list)  # durable, oldest first, two at most
    partial_snapshot: bytes = b""  # the chunks of a leader's snapshot that have been received so far
    state: list[Entry] = field(default_factory=list)

    def open(self) -> LogView:
        """Recover as at startup: drop unsynced blocks, restore the newest snapshot, and return a view of the log."""
        del self.blocks[self.durable_block_count :]
        self.partial_snapshot = b""
        self.state = []
        if self.snapshots:
            newest, data = self.snapshots[-1]
            self.state = decode_state(data)
            held = [block for block in self.blocks if block.last_index == newest.index]
            is_base = self.base == (newest.index, newest.term, newest.chain)
            if not is_base and (not held or (held[0].term, held[0].chain) != (newest.term, newest.chain)):
                self.reset(newest)
        log = LogView(*self.base)
        for block in self.blocks:
            log.append(block.first_index, block.count, block.term, block.chain, block.size)
        return log

    def configurations(self) -> list[Membership]:
        """Return the configurations found at startup: the snapshot's or the initial one, then later ones in the log."""
        first = (
            decode_snapshot_configuration(self.snapshots[-1][1])
            if self.snapshots
            else decode_configuration(0, self.initial_configuration)
        )
        carry = [block for block in self.blocks if block.kind in (BlockKind.INITIALIZE, BlockKind.CONFIGURE)]
        return [first, *(decode_configuration(b.first_index, b.body) for b in carry if b.first_index > first.index)]

    @property
    def newest_snapshot(self) -> SnapshotId | None:
        return self.snapshots[-1][0] if self.snapshots else None

    def reset(self, snapshot: SnapshotId) -> None:
        self.blocks = []
        self.durable_block_count = 0
        self.base = (snapshot.index, snapshot.term, snapshot.chain)

    def mark_durable(self, index: int, term: int) -> bool:
        """Mark the log as durable up to the block that ends at (`index`, `term`). Return False if no block does."""
        for number, block in enumerate(self.blocks, 1):
            if (block.last_index, block.term) == (index, term):
                self.durable_block_count = max(self.durable_block_count, number)
                return True
        return False

    def apply(self, index: int) -> None:
        applied = self.state[-1][0] if self.state else 0
        ahead = [block for block in self.blocks if applied < block.last_index <= index]
        check(not ahead or ahead[0].first_index == applied + 1, "applying skips no entries", applied)
        self.state += [(block.last_index, block.term, block.chain, block.body) for block in ahead]

    def discard(self, index: int) -> None:
        gone = [block for block in self.blocks if block.last_index <= index]
        check(
            len(gone) <= self.durable_block_count and gone[-1].last_index == index,
            "only whole, durable blocks are discarded",
            index,
        )
        del self.blocks[: len(gone)]
        self.durable_block_count -= len(gone)
        self.base = (gone[-1].last_index, gone[-1].term, gone[-1].chain)

    # Snapshots.

    def take_snapshot(self, memberships: MembershipLog, keep: int = 0) -> SnapshotTaken | None:
        """Take a snapshot of the applied state. Return None if nothing was applied since the last snapshot.

        Args:
            keep: The number of entries before the snapshot's index that the log should retain.
        """
        if not self.state or (self.newest_snapshot is not None and self.newest_snapshot.index >= self.state[-1][0]):
            return None
        index, term, chain, _ = self.state[-1]
        membership = memberships.at(index)
        data = encode_state(self.state, membership.index, membership.body)
        time = next(block.time for block in self.blocks if block.last_index == index)
        taken = SnapshotId(index=index, term=term, chain=chain, time=time, size=len(data))
        self.store_snapshot(taken, data)
        return SnapshotTaken(taken, max(index - keep, 0))

    def store_snapshot(self, snapshot: SnapshotId, data: bytes) -> None:
        others = [each for each in self.snapshots if each[0].index != snapshot.index]
        self.snapshots = sorted([*others, (snapshot, data)], key=lambda each: each[0].index)[-2:]

    def chunk_message(self, effect: SendSnapshot) -> Install | None:
        """Build the message with the requested snapshot chunk, or return None if the snapshot has been deleted."""
        for snapshot, data in self.snapshots:
            if snapshot == effect.snapshot:
                return Install(
                    term=effect.term,
                    index=snapshot.index,
                    last_term=snapshot.term,
                    chain=snapshot.chain,
                    time=snapshot.time,
                    size=snapshot.size,
                    serial=effect.serial,
                    offset=effect.offset,
                    data=data[effect.offset : effect.offset + effect.length],
                )
        return None

    def store_chunk(self, effect: StoreChunk) -> ChunkStored | SnapshotReceived | SnapshotReceiveFailed:
        if effect.offset == 0:
            self.partial_snapshot = b""
        if effect.offset != len(self.partial_snapshot):
            return SnapshotReceiveFailed(effect.snapshot)
        self.partial_snapshot += effect.data
        if len(self.partial_snapshot) < effect.snapshot.size:
            return ChunkStored(effect.snapshot, len(self.partial_snapshot))
        data, self.partial_snapshot = self.partial_snapshot, b""
        try:
            state = decode_state(data)
        except ValueError:
            return SnapshotReceiveFailed(effect.snapshot)
        check(
            state[-1][:3] == (effect.snapshot.index, effect.snapshot.term, effect.snapshot.chain),
            "the received snapshot matches its ID",
        )
        self.store_snapshot(effect.snapshot, data)
        return SnapshotReceived(effect.snapshot, decode_snapshot_configuration(data))

    def install(self, snapshot: SnapshotId) -> None:
        self.state = decode_state(next(data for known, data in self.snapshots if known == snapshot))
        self.reset(snapshot)


SnapshotContents = tuple[list[Entry], int, bytes]


def encode_state(state: list[Entry], index: int, members: bytes) -> bytes:
    """Encode a snapshot file with the applied state, the configuration and its log index, and a checksum."""
    data = msgspec.msgpack.encode((state, index, members))
    return data + crc32(data).to_bytes(4, "little")


def decode_state(data: bytes) -> list[Entry]:
    """Return the applied state from a snapshot file.

    Raises:
        ValueError: If the checksum does not match.
    """
    return _decode(data)[0]


def decode_snapshot_configuration(data: bytes) -> Membership:
    _, index, members = _decode(data)
    return decode_configuration(index, members)


def _decode(data: bytes) -> SnapshotContents:
    if crc32(data[:-4]) != int.from_bytes(data[-4:], "little"):
        raise ValueError("the checksum differs")
    contents: SnapshotContents = msgspec.msgpack.decode(data[:-4], type=SnapshotContents)
    return contents


# -- the cluster -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Written:
    """An event that reports that the log is flushed up to `block`.

    The block is compared by identity, so that the event does not apply to an equal block that was written later.
    """

    block: FakeBlock


@dataclass(slots=True, kw_only=True)
class CoreNode(FakeDisk):
    """A simulated member: its Raft core, and a fake disk that survives crashes."""

    name: str
    raft: Raft | None = None
    checker: StepChecker = field(default_factory=StepChecker)
    # The promises made to peers, across all restarts.
    promises: AcknowledgedState = field(default_factory=AcknowledgedState)
    metadata: tuple[int, str] = (0, "")
    faulty: bool = False  # durable blocks were lost
    start_count: int = 0  # used to discard events that were scheduled before a restart
    flush_ms: tuple[int, int] = (1, 3)
    persisted_at: int = 0  # the time at which the latest metadata write becomes durable
    clear_fault_ms: tuple[int, int] = (0, 2)  # the range of delays for durably clearing `faulty`
    paused_events: list[Event] | None = None
    refused_proposals: list[bytes] = field(default_factory=list)
    configuration_changes: list[Membership] = field(default_factory=list)
    changes_refused: list[str] = field(default_factory=list)
    reads_ready: list[tuple[object, int]] = field(default_factory=list)
    reads_refused: list[object] = field(default_factory=list)

    @property
    def applied_bodies(self) -> list[bytes]:
        """The bodies of the blocks that this member has applied."""
        return [body for *_, body in self.state]


class CoreCluster:
    """A cluster of `size` Raft cores, with a millisecond clock and a network whose delays and losses follow `seed`."""

    START_TIME_MS = 1_000

    def __init__(self, size: int, seed: int = 0, config: RaftConfig | None = None) -> None:
        self.random = random.Random(seed)
        self.config = config or RaftConfig(notice_ms=0)
        self.now = self.START_TIME_MS
        self.queue: list[tuple[int, int, str, int, Any]] = []
        self.event_count = 0
        self.names = [chr(ord("a") + position) for position in range(size)]
        self.nodes = {name: CoreNode(name=name) for name in self.names}
        self.cut_links: set[tuple[str, str]] = set()
        self.loss_rate = 0.0
        self.delay_ms = (1, 5)
        self.cluster_checker = ClusterChecker()
        self.membership_checker = MembershipChecker(self.cluster_checker)
        for name in self.names:
            self.nodes[name].initial_configuration = encode_configuration(self.names)
            self.start(name)

    def join(self, *names: str) -> None:
        """Start new members that are not yet in the cluster's configuration."""
        formed = self.nodes[self.names[0]].initial_configuration
        for name in names:
            self.names.append(name)
            self.nodes[name] = CoreNode(name=name, initial_configuration=formed)
            self.start(name)

    def start(self, name: str) -> None:
        """Start a member from the contents of its disk."""
        node = self.nodes[name]
        node.start_count += 1
        log = node.open()
        term, vote = node.metadata if node.metadata[0] >= log.last_term else (log.last_term, "")
        node.raft = Raft(
            member_id=name,
            memberships=node.configurations(),
            read_membership=decode_configuration,
            config=self.config,
            log=log,
            term=term,
            vote=vote,
            log_time=max((each.time for each in (*node.blocks[-1:], node.newest_snapshot) if each), default=0),
            random=self.election_rng(name),
            now_ms=self.now,
            snapshot=node.newest_snapshot,
            is_log_intact=not node.faulty,
        )
        node.checker = StepChecker()
        node.promises.check(node.raft)
        node.paused_events = None
        self.schedule_timer(name)

    def election_rng(self, _name: str) -> Callable[[], float]:
        """Return the random source for the member's election timeouts."""
        return self.random.random

    def kill(self, name: str) -> None:
        """Crash a member. Only data that was flushed to its disk survives."""
        self.nodes[name].raft = None

    def damage(self, name: str, kept: int) -> None:
        """Truncate a crashed member's log to its first `kept` durable blocks.

        The member detects the loss when it restarts, and catches up before it votes again.
        """
        node = self.nodes[name]
        del node.blocks[kept:]
        node.durable_block_count = kept
        node.faulty = True

    def report_unreachable(self, name: str, *witnesses: str) -> None:
        """Report to `witnesses` (by default all other members) that connections to `name` are reset and refused."""
        for other in witnesses or self.names:
            if other != name:
                self.step(other, [Unreachable(name, is_connection_refused=False)])
                self.step(other, [Unreachable(name, is_connection_refused=True)])

    def report_reachable(self, name: str) -> None:
        """Report to all other members that `name` is reachable again."""
        for other in self.names:
            if other != name:
                self.step(other, [Reachable(name)])

    def isolate(self, name: str) -> None:
        """Drop all messages to and from a member."""
        for other in self.names:
            if other != name:
                self.cut_links |= {(name, other), (other, name)}

    def heal(self) -> None:
        self.cut_links.clear()

    def schedule(self, delay: int, name: str, event: Any) -> None:
        self.event_count += 1
        heapq.heappush(self.queue, (self.now + delay, self.event_count, name, self.nodes[name].start_count, event))

    def schedule_timer(self, name: str) -> None:
        raft = self.nodes[name].raft
        if raft is not None and raft.deadline_ms < 1 << 60:
            self.schedule(max(raft.deadline_ms - self.now, 0), name, "wake")

    def step(self, name: str, events: list[Event]) -> None:
        """Feed events to a member's Raft core, check the invariants, and carry out the resulting effects."""
        node = self.nodes[name]
        if node.raft is None:
            return
        if node.paused_events is not None:
            node.paused_events.extend(events)
            return
        effects = node.raft.step(self.now, events)
        node.checker.check(node.raft, effects)
        node.promises.record_effects(node.raft, effects)
        self.cluster_checker.check(node.raft, effects)
        self.membership_checker.check(node.raft, effects)
        self.check_rounds(node.raft)
        for effect in effects:
            self.perform_effect(node, effect)
        self.schedule_timer(name)

    def check_rounds(self, raft: Raft) -> None:
        """Check that no follower has acknowledged a heartbeat round that the leader has not sent (invariant 11)."""
        if isinstance(raft.role, Leader):
            for member, progress in raft.role.members.items():
                known = progress.acknowledged_round
                check(
                    known <= raft.role.heartbeat_round,
                    "11: a round was answered before it was sent",
                    raft.member_id,
                    member,
                )

    def check_acknowledgement(self, node: CoreNode, leader: str, response: AppendResponse) -> None:
        """Check that the entries that a follower acknowledges are durable and match the leader's log (invariant 7)."""
        raft = node.raft
        index = response.match_index
        others = self.nodes[leader].raft
        if raft is None or not index:
            return
        durable = node.blocks[node.durable_block_count - 1].last_index if node.durable_block_count else node.base[0]
        check(index <= durable, "7: acknowledged before it was durable", node.name, index, durable)
        if others is not None and others.is_leader and others.term == response.term:
            chains = [log.checksum_at(index) for log in (raft.log, others.log)]
            check(
                None in chains or chains[0] == chains[1],
                "7: acknowledged what the leader does not have",
                node.name,
                index,
            )

    def pause(self, name: str) -> None:
        """Pause a member until `resume` is called. Its events are queued meanwhile."""
        node = self.nodes[name]
        if node.raft is not None and node.paused_events is None:
            node.paused_events = []

    def resume(self, name: str) -> None:
        """Resume a paused member, and deliver all its queued events in one step."""
        node = self.nodes[name]
        events = node.paused_events or []
        node.paused_events = None
        self.step(name, events)

    def perform_effect(self, node: CoreNode, effect: Any) -> None:
        if isinstance(effect, AppendToLog):
            check(
                effect.chain == crc32(effect.body, effect.chain_before), "a stored block has the correct chain checksum"
            )
            self.store(node, [FakeBlock(*(getattr(effect, f) for f in FakeBlock.__slots__))])
        elif isinstance(effect, AppendReceivedBlocks):
            self.store(node, [block for block in effect.blocks if isinstance(block, FakeBlock)])
        elif isinstance(effect, Truncate):
            while node.blocks and node.blocks[-1].last_index > effect.index:
                node.blocks.pop()
            node.durable_block_count = min(node.durable_block_count, len(node.blocks))
        elif isinstance(effect, Persist):
            # Metadata writes complete in order.
            node.persisted_at = max(self.now + self.random.randint(0, 2), node.persisted_at)
            self.schedule(node.persisted_at - self.now, node.name, Persisted(effect.term, effect.vote, effect.lease_ms))
        elif isinstance(effect, ClearFaultMarker):
            node.faulty = False
            self.schedule(self.random.randint(*node.clear_fault_ms), node.name, FaultMarkerCleared())
        elif isinstance(effect, Send):
            if isinstance(effect.message, AppendResponse) and effect.message.accepted:
                self.check_acknowledgement(node, effect.member, effect.message)
            self.transmit(node.name, effect.member, Received(node.name, effect.message))
        elif isinstance(effect, Replicate):
            blocks = [b for b in node.blocks if effect.first_index <= b.first_index <= effect.last_index]
            self.transmit(node.name, effect.member, Received(node.name, build_append(effect, blocks)))
        elif isinstance(effect, Committed):
            node.apply(effect.index)
            self.schedule(0, node.name, Applied(effect.index))
        elif isinstance(effect, SendSnapshot):
            if (message := node.chunk_message(effect)) is not None:
                self.transmit(node.name, effect.member, Received(node.name, message))
            else:
                self.schedule(0, node.name, SnapshotUnreadable(effect.snapshot))
        elif isinstance(effect, StoreChunk):
            self.schedule(self.random.randint(*node.flush_ms), node.name, effect)
        elif isinstance(effect, InstallSnapshot):
            node.install(effect.snapshot)
        elif isinstance(effect, CompactLog):
            node.discard(effect.index)
        elif isinstance(effect, ReadReady):
            node.reads_ready += [(token, effect.index) for token in effect.tokens]
        elif isinstance(effect, ReadRefused):
            node.reads_refused += effect.tokens
        elif isinstance(effect, ProposalRefused):
            node.refused_proposals += effect.bodies
        elif isinstance(effect, ChangeRefused):
            node.changes_refused.append(effect.reason)
        elif isinstance(effect, MembershipChanged):
            node.configuration_changes.append(effect.membership)
        else:
            check(isinstance(effect, RoleChanged), "every type of effect is handled", effect)

    def store(self, node: CoreNode, blocks: list[FakeBlock]) -> None:
        node.blocks += blocks
        self.schedule(self.random.randint(*node.flush_ms), node.name, Written(node.blocks[-1]))

    def transmit(self, sender: str, receiver: str, event: Received) -> None:
        if (sender, receiver) not in self.cut_links and self.random.random() >= self.loss_rate:
            self.schedule(self.random.randint(*self.delay_ms), receiver, event)

    def run(self, duration_ms: int) -> None:
        """Advance the clock by `duration_ms`, and process all events that are due in that time."""
        end = self.now + duration_ms
        while self.queue and self.queue[0][0] <= end:
            self.now, _, name, start_count, event = heapq.heappop(self.queue)
            if self.is_event_current(name, start_count, event):
                self.deliver_event(name, event)
        self.now = end

    def is_event_current(self, name: str, start_count: int, event: Any) -> bool:
        """Return whether a scheduled event still applies, given restarts, moved timers and truncations since then."""
        node = self.nodes[name]
        if node.raft is None or node.start_count != start_count:
            return False
        if event == "wake":
            return node.raft.deadline_ms <= self.now  # otherwise the deadline has been postponed
        if isinstance(event, Written):
            return any(block is event.block for block in node.blocks)
        return not isinstance(event, Applied) or event.index > node.raft.applied_index

    def deliver_event(self, name: str, event: Any) -> None:
        """Deliver a scheduled event to a member: a message, a completed write or a timer."""
        node = self.nodes[name]
        if event == "wake":
            self.step(name, [])
        elif isinstance(event, StoreChunk):
            self.step(name, [node.store_chunk(event)])
        elif isinstance(event, Written):
            node.mark_durable(event.block.last_index, event.block.term)
            self.step(name, [Flushed(event.block.last_index, event.block.term)])
        else:
            if isinstance(event, Persisted):
                # Store the term and vote only now, so that an earlier crash loses them.
                node.metadata = (event.term, event.vote)
            self.step(name, [event])

    def leader(self) -> str | None:
        """Return the name of the ready leader with the highest term, or None if there is no ready leader."""
        ready = [node for node in self.nodes.values() if node.raft is not None and node.raft.is_ready_leader]
        return max(ready, key=lambda node: node.raft.term if node.raft else 0).name if ready else None

    def elect(self, limit_ms: int = 10_000) -> str:
        """Run until a leader is ready, and return its name."""
        for _ in range(limit_ms // 10):
            self.run(10)
            if (name := self.leader()) is not None:
                return name
        raise AssertionError("no leader came up")

    def propose(self, name: str, body: bytes, count: int = 1) -> None:
        self.step(name, [Proposed(count=count, body=body)])

    def take_snapshot(self, name: str, keep: int) -> None:
        """Make a running member take a snapshot, and compact its log except for the last `keep` entries before it."""
        node = self.nodes[name]
        if node.raft is not None and node.paused_events is None:
            event = node.take_snapshot(node.raft.memberships, keep)
            if event is not None:
                self.step(name, [event])

    def propose_configuration(self, name: str, active: Iterable[str], passive: Iterable[str] = ()) -> None:
        """Propose a new configuration to the member `name`, with `active` as voters and `passive` as learners."""
        self.step(name, [ChangeProposed(encode_configuration(active, passive))])

    def read(self, name: str, token: object) -> None:
        self.step(name, [ReadRequested(token)])

    def command_bodies(self, name: str) -> list[bytes]:
        """Return the bodies of the command blocks in a member's log, without the leaders' initial entries."""
        return [block.body for block in self.nodes[name].blocks if block.kind == 2]


def build_append(effect: Replicate, blocks: list[FakeBlock]) -> Append:
    """Build the `Append` message that a `Replicate` effect describes."""
    return Append(
        term=effect.term,
        previous_index=effect.previous_index,
        previous_term=effect.previous_term,
        previous_chain=effect.previous_chain,
        commit_index=effect.commit_index,
        last_index=effect.leader_last_index,
        round=effect.round,
        lease_ms=effect.lease_ms,
        echo_ms=effect.echo_ms,
        confirm=effect.confirm,
        has_committed_in_term=effect.has_committed_in_term,
        leader_durable_index=effect.leader_durable_index,
        blocks=blocks,
    )
