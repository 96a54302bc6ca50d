"""A cluster of cores without any I/O: messages, disks and clocks are lists, numbers and a seeded random stream.

Every step of every member is checked by the invariants. A disk has a log of which some is durable, snapshots, and the
state that its member has applied. A snapshot's file is that state as bytes, so the next member continues from exactly
what it was sent in pieces.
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
    ChangeRefused,
    ClearFault,
    Committed,
    Discard,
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
    Store,
    StoreChunk,
    StoreReceived,
    Truncate,
)
from copycat.raft.core.events import (
    Applied,
    ChangeProposed,
    ChunkStored,
    Event,
    FaultCleared,
    Flushed,
    Persisted,
    Proposed,
    Reachable,
    ReadRequested,
    Received,
    SnapshotLost,
    SnapshotReceived,
    SnapshotSpoiled,
    SnapshotTaken,
    Unreachable,
)
from copycat.raft.core.leader import Leader
from copycat.raft.core.log_view import LogView
from copycat.raft.core.member_lists import Membership, Memberships
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.entries import BlockKind
from copycat.raft.protocol.messages import Append, AppendResponse, Install, SnapshotId
from copycat.testing.simulator.invariants import ClusterWatch, MembershipWatch, Watch, Word

# -- the disk of a core ------------------------------------------------------------------------------------------------


def list_of(active: Iterable[str], passive: Iterable[str] = (), places: str = "") -> bytes:
    """A list of members as tests write it into a log: a,b,c;d;places, of which the core knows nothing"""
    return ";".join([",".join(active), ",".join(passive), places]).rstrip(";").encode()


def read_list(index: int, body: bytes) -> Membership:
    active, passive, *_ = [*body.decode().split(";"), ""]
    return Membership(
        index, tuple(active.split(",")) if active else (), tuple(passive.split(",")) if passive else (), body
    )


Entry = tuple[int, int, int, bytes]  # last index, term, chain, body


@dataclass(slots=True)
class FakeBlock:
    """A block as the core sees it, and its body for the test to compare."""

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
    """`durable` is how many of `blocks` a crash leaves; `base` is the entry they follow."""

    blocks: list[FakeBlock] = field(default_factory=list)
    durable: int = 0
    base: tuple[int, int, int] = (0, 0, 0)  # index, term, chain
    formed: bytes = b""  # the list of members that the cluster formed with
    snapshots: list[tuple[SnapshotId, bytes]] = field(default_factory=list)  # durable, oldest first, two at most
    aside: bytes = b""  # of a leader's snapshot, so far
    state: list[Entry] = field(default_factory=list)

    def open(self) -> LogView:
        """Return what a start finds: what was durable, from the newest snapshot on, whose state is the first."""
        del self.blocks[self.durable :]
        self.aside = b""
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

    def lists(self) -> list[Membership]:
        """Return who takes part, as the start finds it: in the snapshot, then along the log behind it."""
        first = decode_list(self.snapshots[-1][1]) if self.snapshots else read_list(0, self.formed)
        carry = [block for block in self.blocks if block.kind in (BlockKind.INITIALIZE, BlockKind.CONFIGURE)]
        return [first, *(read_list(b.first_index, b.body) for b in carry if b.first_index > first.index)]

    @property
    def newest(self) -> SnapshotId | None:
        return self.snapshots[-1][0] if self.snapshots else None

    def reset(self, snapshot: SnapshotId) -> None:
        self.blocks = []
        self.durable = 0
        self.base = (snapshot.index, snapshot.term, snapshot.chain)

    def flushed(self, index: int, term: int) -> bool:
        """Whether the log still holds what a flush wrote; then it is durable."""
        for number, block in enumerate(self.blocks, 1):
            if (block.last_index, block.term) == (index, term):
                self.durable = max(self.durable, number)
                return True
        return False

    def apply(self, index: int) -> None:
        applied = self.state[-1][0] if self.state else 0
        ahead = [block for block in self.blocks if applied < block.last_index <= index]
        check(not ahead or ahead[0].first_index == applied + 1, "nothing is left out when applying", applied)
        self.state += [(block.last_index, block.term, block.chain, block.body) for block in ahead]

    def discard(self, index: int) -> None:
        gone = [block for block in self.blocks if block.last_index <= index]
        check(len(gone) <= self.durable and gone[-1].last_index == index, "only what is durable goes", index)
        del self.blocks[: len(gone)]
        self.durable -= len(gone)
        self.base = (gone[-1].last_index, gone[-1].term, gone[-1].chain)

    # Snapshots.

    def take_snapshot(self, memberships: Memberships, keep: int = 0) -> SnapshotTaken | None:
        """Take one of what is applied; `keep`: how many of the last entries before it the log should keep."""
        if not self.state or (self.newest is not None and self.newest.index >= self.state[-1][0]):
            return None
        index, term, chain, _ = self.state[-1]
        membership = memberships.at(index)
        data = encode_state(self.state, membership.index, membership.body)
        taken = SnapshotId(index=index, term=term, chain=chain, time=0, size=len(data))
        self.keep(taken, data)
        return SnapshotTaken(taken, max(index - keep, 0))

    def keep(self, snapshot: SnapshotId, data: bytes) -> None:
        others = [each for each in self.snapshots if each[0].index != snapshot.index]
        self.snapshots = sorted([*others, (snapshot, data)], key=lambda each: each[0].index)[-2:]

    def piece(self, effect: SendSnapshot) -> Install | None:
        """None when the file is gone meanwhile."""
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

    def store_chunk(self, effect: StoreChunk) -> ChunkStored | SnapshotReceived | SnapshotSpoiled:
        if effect.offset == 0:
            self.aside = b""
        if effect.offset != len(self.aside):
            return SnapshotSpoiled(effect.snapshot)
        self.aside += effect.data
        if len(self.aside) < effect.snapshot.size:
            return ChunkStored(effect.snapshot, len(self.aside))
        data, self.aside = self.aside, b""
        try:
            state = decode_state(data)
        except ValueError:
            return SnapshotSpoiled(effect.snapshot)
        check(state[-1][:3] == (effect.snapshot.index, effect.snapshot.term, effect.snapshot.chain), "another snapshot")
        self.keep(effect.snapshot, data)
        return SnapshotReceived(effect.snapshot, decode_list(data))

    def install(self, snapshot: SnapshotId) -> None:
        self.state = decode_state(next(data for known, data in self.snapshots if known == snapshot))
        self.reset(snapshot)


Contents = tuple[list[Entry], int, bytes]


def encode_state(state: list[Entry], index: int, members: bytes) -> bytes:
    """A snapshot: the state, and who takes part as of which entry."""
    data = msgspec.msgpack.encode((state, index, members))
    return data + crc32(data).to_bytes(4, "little")


def decode_state(data: bytes) -> list[Entry]:
    """Raises: ValueError when it is not what was encoded."""
    return _decode(data)[0]


def decode_list(data: bytes) -> Membership:
    _, index, members = _decode(data)
    return read_list(index, members)


def _decode(data: bytes) -> Contents:
    if crc32(data[:-4]) != int.from_bytes(data[-4:], "little"):
        raise ValueError("the checksum differs")
    contents: Contents = msgspec.msgpack.decode(data[:-4], type=Contents)
    return contents


# -- the cluster -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Written:
    """A flush of everything up to this block has ended: of this very write, not of an equal one that came after it."""

    block: FakeBlock


@dataclass(slots=True, kw_only=True)
class CoreNode(FakeDisk):
    """A member: its core, and a disk that outlives it."""

    name: str
    raft: Raft | None = None
    watch: Watch = field(default_factory=Watch)
    word: Word = field(default_factory=Word)  # what it has told others, in all its lives
    metadata: tuple[int, str] = (0, "")
    faulty: bool = False  # durable blocks were lost
    life: int = 0  # counts restarts, so that what an earlier life began is not believed
    flush_ms: tuple[int, int] = (1, 3)
    persisted_at: int = 0  # when the metadata that were written last are durable
    clear_ms: tuple[int, int] = (0, 2)  # until it is durable that a member lacks nothing any more
    paused: list[Event] | None = None
    refused: list[bytes] = field(default_factory=list)
    changes: list[Membership] = field(default_factory=list)
    changes_refused: list[str] = field(default_factory=list)
    reads_ready: list[tuple[object, int]] = field(default_factory=list)
    reads_refused: list[object] = field(default_factory=list)

    @property
    def acknowledged(self) -> list[bytes]:
        """The bodies that it has applied."""
        return [body for *_, body in self.state]


class CoreCluster:
    """`size` cores, a network with delays and losses drawn from `seed`, and a clock in milliseconds."""

    BEGINNING_MS = 1_000

    def __init__(self, size: int, seed: int = 0, config: RaftConfig | None = None) -> None:
        self.random = random.Random(seed)
        self.config = config or RaftConfig(notice_ms=0)
        self.now = self.BEGINNING_MS
        self.queue: list[tuple[int, int, str, int, Any]] = []
        self.count = 0
        self.names = [chr(ord("a") + position) for position in range(size)]
        self.nodes = {name: CoreNode(name=name) for name in self.names}
        self.cut: set[tuple[str, str]] = set()
        self.loss = 0.0
        self.delay_ms = (1, 5)
        self.cluster = ClusterWatch()
        self.membership = MembershipWatch(self.cluster)
        for name in self.names:
            self.nodes[name].formed = list_of(self.names)
            self.start(name)

    def join(self, *names: str) -> None:
        """Members more, of whom the others do not know yet."""
        formed = self.nodes[self.names[0]].formed
        for name in names:
            self.names.append(name)
            self.nodes[name] = CoreNode(name=name, formed=formed)
            self.start(name)

    def start(self, name: str) -> None:
        """Start a member from what its disk holds."""
        node = self.nodes[name]
        node.life += 1
        log = node.open()
        term, vote = node.metadata if node.metadata[0] >= log.last_term else (log.last_term, "")
        node.raft = Raft(
            member_id=name,
            memberships=node.lists(),
            read_membership=read_list,
            config=self.config,
            log=log,
            term=term,
            vote=vote,
            log_time=node.blocks[-1].time if node.blocks else 0,
            random=self.chance_of(name),
            now_ms=self.now,
            snapshot=node.newest,
            voting=not node.faulty,
        )
        node.watch = Watch()
        node.word.check(node.raft)
        node.paused = None
        self.wake(name)

    def chance_of(self, _name: str) -> Callable[[], float]:
        """Return the source of this member's election timeouts."""
        return self.random.random

    def kill(self, name: str) -> None:
        """Stop a member at once: only what was flushed remains."""
        self.nodes[name].raft = None

    def damage(self, name: str, kept: int) -> None:
        """A dead member's disk loses all but the first `kept` durable blocks. It knows, and is refilled."""
        node = self.nodes[name]
        del node.blocks[kept:]
        node.durable = kept
        node.faulty = True

    def tell_dead(self, name: str, *witnesses: str) -> None:
        """The connections to `name` are reset and its port refuses: `witnesses` notice, all others by default."""
        for other in witnesses or self.names:
            if other != name:
                self.step(other, [Unreachable(name, refused=False)])
                self.step(other, [Unreachable(name, refused=True)])

    def tell_back(self, name: str) -> None:
        """Everyone has a connection to `name` again."""
        for other in self.names:
            if other != name:
                self.step(other, [Reachable(name)])

    def isolate(self, name: str) -> None:
        """Cut a member off from all others, both ways."""
        for other in self.names:
            if other != name:
                self.cut |= {(name, other), (other, name)}

    def heal(self) -> None:
        self.cut.clear()

    def post(self, delay: int, name: str, event: Any) -> None:
        self.count += 1
        heapq.heappush(self.queue, (self.now + delay, self.count, name, self.nodes[name].life, event))

    def wake(self, name: str) -> None:
        raft = self.nodes[name].raft
        if raft is not None and raft.deadline_ms < 1 << 60:
            self.post(max(raft.deadline_ms - self.now, 0), name, "wake")

    def step(self, name: str, events: list[Event]) -> None:
        """One turn of one member."""
        node = self.nodes[name]
        if node.raft is None:
            return
        if node.paused is not None:
            node.paused.extend(events)
            return
        effects = node.raft.step(self.now, events)
        node.watch.check(node.raft, effects)
        node.word.note(node.raft, effects)
        self.cluster.check(node.raft, effects)
        self.membership.check(node.raft, effects)
        self.check_rounds(node.raft)
        for effect in effects:
            self.perform(node, effect)
        self.wake(name)

    def check_rounds(self, raft: Raft) -> None:
        """11: nobody has answered a round that its leader has yet to send."""
        if isinstance(raft.role, Leader):
            for member, progress in raft.role.members.items():
                known = progress.acknowledged_round
                check(known <= raft.role.round, "11: a round was answered before it was sent", raft.member_id, member)

    def check_word(self, node: CoreNode, leader: str, answer: AppendResponse) -> None:
        """7: a member acknowledges what is durable with it and agrees with its leader's log."""
        raft = node.raft
        index = answer.match_index
        others = self.nodes[leader].raft
        if raft is None or not index:
            return
        durable = node.blocks[node.durable - 1].last_index if node.durable else node.base[0]
        check(index <= durable, "7: acknowledged before it was durable", node.name, index, durable)
        if others is not None and others.is_leader and others.term == answer.term:
            chains = [log.chain_at(index) for log in (raft.log, others.log)]
            check(
                None in chains or chains[0] == chains[1],
                "7: acknowledged what the leader does not have",
                node.name,
                index,
            )

    def pause(self, name: str) -> None:
        """Let a member do nothing until `resume`: what comes meanwhile waits."""
        node = self.nodes[name]
        if node.raft is not None and node.paused is None:
            node.paused = []

    def resume(self, name: str) -> None:
        """After a pause, handle everything that waited, in one turn."""
        node = self.nodes[name]
        events = node.paused or []
        node.paused = None
        self.step(name, events)

    def perform(self, node: CoreNode, effect: Any) -> None:
        if isinstance(effect, Store):
            check(effect.chain == crc32(effect.body, effect.chain_before), "a wrong chain")
            self.store(node, [FakeBlock(*(getattr(effect, f) for f in FakeBlock.__slots__))])
        elif isinstance(effect, StoreReceived):
            self.store(node, [block for block in effect.blocks if isinstance(block, FakeBlock)])
        elif isinstance(effect, Truncate):
            while node.blocks and node.blocks[-1].last_index > effect.index:
                node.blocks.pop()
            node.durable = min(node.durable, len(node.blocks))
        elif isinstance(effect, Persist):
            node.persisted_at = max(self.now + self.random.randint(0, 2), node.persisted_at)  # one after another
            self.post(node.persisted_at - self.now, node.name, Persisted(effect.term, effect.vote, effect.lease_ms))
        elif isinstance(effect, ClearFault):
            node.faulty = False
            self.post(self.random.randint(*node.clear_ms), node.name, FaultCleared())
        elif isinstance(effect, Send):
            if isinstance(effect.message, AppendResponse) and effect.message.accepted:
                self.check_word(node, effect.member, effect.message)
            self.transmit(node.name, effect.member, Received(node.name, effect.message))
        elif isinstance(effect, Replicate):
            blocks = [b for b in node.blocks if effect.first_index <= b.first_index <= effect.last_index]
            self.transmit(node.name, effect.member, Received(node.name, append_of(effect, blocks)))
        elif isinstance(effect, Committed):
            node.apply(effect.index)
            self.post(0, node.name, Applied(effect.index))
        elif isinstance(effect, SendSnapshot):
            if (message := node.piece(effect)) is not None:
                self.transmit(node.name, effect.member, Received(node.name, message))
            else:
                self.post(0, node.name, SnapshotLost(effect.snapshot))
        elif isinstance(effect, StoreChunk):
            self.post(self.random.randint(*node.flush_ms), node.name, effect)
        elif isinstance(effect, InstallSnapshot):
            node.install(effect.snapshot)
        elif isinstance(effect, Discard):
            node.discard(effect.index)
        elif isinstance(effect, ReadReady):
            node.reads_ready += [(token, effect.index) for token in effect.tokens]
        elif isinstance(effect, ReadRefused):
            node.reads_refused += effect.tokens
        elif isinstance(effect, ProposalRefused):
            node.refused += effect.bodies
        elif isinstance(effect, ChangeRefused):
            node.changes_refused.append(effect.reason)
        elif isinstance(effect, MembershipChanged):
            node.changes.append(effect.membership)
        else:
            check(isinstance(effect, RoleChanged), "every effect is done", effect)

    def store(self, node: CoreNode, blocks: list[FakeBlock]) -> None:
        node.blocks += blocks
        self.post(self.random.randint(*node.flush_ms), node.name, Written(node.blocks[-1]))

    def transmit(self, sender: str, receiver: str, event: Received) -> None:
        if (sender, receiver) not in self.cut and self.random.random() >= self.loss:
            self.post(self.random.randint(*self.delay_ms), receiver, event)

    def run(self, duration_ms: int) -> None:
        """Let time pass."""
        end = self.now + duration_ms
        while self.queue and self.queue[0][0] <= end:
            self.now, _, name, life, event = heapq.heappop(self.queue)
            if self.concerns(name, life, event):
                self.happen(name, event)
        self.now = end

    def concerns(self, name: str, life: int, event: Any) -> bool:
        """Whether what was to happen to a member still has a meaning there."""
        node = self.nodes[name]
        if node.raft is None or node.life != life:
            return False
        if event == "wake":
            return node.raft.deadline_ms <= self.now  # else it has been put off since
        if isinstance(event, Written):
            return any(block is event.block for block in node.blocks)
        return not isinstance(event, Applied) or event.index > node.raft.applied_index

    def happen(self, name: str, event: Any) -> None:
        """A message has come, a write has ended, or it is time for something."""
        node = self.nodes[name]
        if event == "wake":
            self.step(name, [])
        elif isinstance(event, StoreChunk):
            self.step(name, [node.store_chunk(event)])
        elif isinstance(event, Written):
            node.flushed(event.block.last_index, event.block.term)
            self.step(name, [Flushed(event.block.last_index, event.block.term)])
        else:
            if isinstance(event, Persisted):
                node.metadata = (event.term, event.vote)  # only now: a crash before that takes the vote with it
            self.step(name, [event])

    def leader(self) -> str | None:
        """The ready leader of the highest term, if there is one."""
        ready = [node for node in self.nodes.values() if node.raft is not None and node.raft.is_ready]
        return max(ready, key=lambda node: node.raft.term if node.raft else 0).name if ready else None

    def elect(self, limit_ms: int = 10_000) -> str:
        """Run until a leader is ready."""
        for _ in range(limit_ms // 10):
            self.run(10)
            if (name := self.leader()) is not None:
                return name
        raise AssertionError("no leader came up")

    def propose(self, name: str, body: bytes, count: int = 1) -> None:
        self.step(name, [Proposed(count=count, body=body)])

    def take_snapshot(self, name: str, keep: int) -> None:
        """A member that is up snapshots what it has applied, and lets go of all but `keep` entries before that."""
        node = self.nodes[name]
        if node.raft is not None and node.paused is None:
            event = node.take_snapshot(node.raft.memberships, keep)
            if event is not None:
                self.step(name, [event])

    def change(self, name: str, active: Iterable[str], passive: Iterable[str] = ()) -> None:
        """Ask a member to have the list of members replaced."""
        self.step(name, [ChangeProposed(list_of(active, passive))])

    def read(self, name: str, token: object) -> None:
        self.step(name, [ReadRequested(token)])

    def bodies(self, name: str) -> list[bytes]:
        """Return what a member's log holds, without the leaders' own first entries."""
        return [block.body for block in self.nodes[name].blocks if block.kind == 2]


def append_of(effect: Replicate, blocks: list[FakeBlock]) -> Append:
    """The message a replication effect stands for."""
    return Append(
        term=effect.term,
        previous_index=effect.previous_index,
        previous_term=effect.previous_term,
        previous_chain=effect.previous_chain,
        commit_index=effect.commit_index,
        last_index=effect.log_index,
        round=effect.round,
        lease_ms=effect.lease_ms,
        echo_ms=effect.echo_ms,
        confirm=effect.confirm,
        settled=effect.settled,
        held_index=effect.held_index,
        blocks=blocks,
    )
