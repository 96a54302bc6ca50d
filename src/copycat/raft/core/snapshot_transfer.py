"""The transfer of a snapshot from a leader to a member that lacks entries which the leader has discarded.

The leader learns this from a refusal: the two logs may agree only below the beginning of the leader's. It then sends
the file of its newest snapshot, a piece at a time. Heartbeats continue, so this causes no election. The member collects
the pieces. Once the snapshot is complete, verified, durable and read into a new state machine, it replaces log and
state in one step. A new leader starts over, because each has its own snapshots.

Pieces follow one another as fast as the link allows (`SendWindow`), and the member handles them in order. An answer
names the latest piece that it covers. Earlier pieces that have not arrived are lost, and sent again once. If there is
no answer for a heartbeat, the leader asks how much has arrived. Pieces are large, so it repeats none without an answer.

If a member makes no progress, for example because its disk is full, the leader tries more and more rarely, each time
with its newest snapshot. It keeps no entries for that member.

Source: Raft dissertation §5.3; protocol §8.5.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from msgspec import Struct, field

from copycat.errors import broken, check
from copycat.raft.core.effects import Discard, SendSnapshot, StoreChunk
from copycat.raft.protocol.messages import Install, InstallResponse, SnapshotId

if TYPE_CHECKING:
    from copycat.raft.core.events import ChunkStored, SnapshotLost, SnapshotReceived, SnapshotSpoiled, SnapshotTaken
    from copycat.raft.core.follower import Follower
    from copycat.raft.core.leader import Leader
    from copycat.raft.core.progress import Progress
    from copycat.raft.core.raft import Raft


FIRST_BYTES = 16 << 10  # before anything is known of a link: 64 ms of 2 Mbit/s
WAITING_MS = 50  # half a heartbeat: how much longer than the shortest an answer may take
PIECE_MS = 10  # of a round trip, for each of which one more piece may be on its way
PIECES_MAX = 32

TRIES = 2  # after so many without progress, entries are kept for it no longer, and it is tried again ever more rarely
PAUSE_MS_MAX = 10_000
PAUSES = 8  # each twice as long as the one before
PATIENCE_MS = 60_000
PATIENCE_BYTES_A_MS = 1_000  # a member that has a whole snapshot reads it before it says so


class SendWindow(Struct):
    """The number of pieces that may be on their way to a member, by how long its answers take.

    Heartbeats share the link, and wait behind all that was written to it before. So what is sent grows for as long as
    answers take hardly longer than the shortest did, and shrinks when they do: the rest is waiting in some queue. Over
    a short way a piece at a time is enough; over a long one several follow one another, none of them large.
    """

    window_bytes: int = FIRST_BYTES
    shortest_ms: int | None = None
    pieces_max: int = PIECES_MAX  # one for a member that drops pieces while it is busy with another

    @property
    def pieces(self) -> int:
        """The number of pieces that may be on the way."""
        return min(self.pieces_max, 1 + (self.shortest_ms or 0) // PIECE_MS)

    def piece_bytes(self, bytes_max: int) -> int:
        return max(1, min(bytes_max, max(FIRST_BYTES, self.window_bytes // min(self.pieces, 4))))

    def answered(self, size: int, took_ms: int, bytes_max: int) -> None:
        """The answer to a piece of `size` has come after so long; none is larger than `bytes_max`."""
        self.shortest_ms = took_ms if self.shortest_ms is None else min(self.shortest_ms, took_ms)
        change = size // 2 if took_ms - self.shortest_ms <= WAITING_MS else -size // 2
        self.window_bytes = max(FIRST_BYTES, min(self.window_bytes + change, self.pieces * bytes_max))


class Flight(Struct):
    """A piece or a question under way. If it arrives, the member has the snapshot up to `end`."""

    serial: int
    end: int
    size: int
    sent_ms: int


class OutgoingSnapshot(Struct, kw_only=True):
    """A snapshot that a leader sends, as far as it knows."""

    snapshot: SnapshotId
    offset: int = 0  # how much the member has acknowledged
    serial: int = 0  # of the latest piece or question
    sent_ms: int = 0  # when that left
    moved_ms: int  # when the member was first known to hold as much ...
    reached: int = 0  # ... as it ever has
    tries: int = 0  # that have come to nothing since
    resumes_ms: int = 0  # until then nothing is sent; 0: it goes on
    next_offset: int = 0  # of the next piece
    answered: int = 0  # the latest serial of which the member has spoken
    flights: deque[Flight] = field(default_factory=deque)  # oldest first
    pace: SendWindow = field(default_factory=SendWindow)

    def room(self, bytes_max: int) -> int:
        """The size of the piece that may leave now, none larger than `bytes_max`; 0: none before an answer."""
        pieces = [flight.size for flight in self.flights if flight.size]
        size = min(self.pace.piece_bytes(bytes_max), self.snapshot.size - self.next_offset)
        if pieces and (len(pieces) >= self.pace.pieces or sum(pieces) + size > self.pace.window_bytes):
            return 0
        return size

    def sent(self, size: int, now_ms: int) -> None:
        """A piece leaves, or a question: that has no size."""
        self.serial += 1
        self.sent_ms = now_ms
        self.next_offset += size
        self.flights.append(Flight(self.serial, self.next_offset, size, now_ms))

    def heard(self, serial: int, offset: int, now_ms: int, bytes_max: int) -> None:
        """Learn that the member, of everything sent up to `serial`, has only what is before `offset`: the rest has to
        be sent again.

        At once, unless that has failed before. Whatever else is under way is sent again as well. Answers to it are
        ignored from now on, so that nothing is repeated twice.
        """
        is_lost = False
        while self.flights and self.flights[0].serial <= serial:
            flight = self.flights.popleft()
            if flight.end > offset:
                is_lost = True
            elif flight.size:
                self.pace.answered(flight.size, now_ms - flight.sent_ms, bytes_max)
        if is_lost:
            if offset and offset >= self.offset:
                self.pace.pieces_max = 1
            self.flights.clear()
            serial = self.serial
            self.next_offset = offset
            self.tries += 1
        if offset > self.reached:
            self.reached = offset
            self.moved_ms = now_ms
            self.tries = 0
        self.answered, self.offset, self.next_offset = serial, offset, max(offset, self.next_offset)

    def interrupt(self) -> None:
        """Everything under way is lost, and answers to it are ignored from now on."""
        self.flights.clear()
        self.answered, self.next_offset = self.serial, self.offset

    def holds_entries(self, now_ms: int) -> bool:
        """Whether the entries after this snapshot are kept: not for a member that makes no progress."""
        patience = PATIENCE_MS + self.snapshot.size // PATIENCE_BYTES_A_MS
        return self.tries < TRIES and now_ms - self.moved_ms <= patience


class IncomingSnapshot(Struct, kw_only=True):
    """A snapshot that a follower is sent, by the leader of `term`."""

    snapshot: SnapshotId
    term: int
    serial: int  # up to which all that came is dealt with, or lies with the disk
    offset: int = 0  # what lies aside
    is_storing: bool = True  # a piece is on its way to the disk
    waiting: deque[Install] = field(default_factory=deque)  # what has come since, in order

    def is_next(self, request: Install) -> bool:
        return bool(request.data) and request.offset == self.offset


# -- every member: what the log no longer needs to hold ---------------------------------------------------------------


def on_snapshot_taken(raft: Raft, role: Leader | None, event: SnapshotTaken) -> None:
    """Send this one to lagging members from now on, and discard entries, except those that must follow a transfer.

    `role` is that of a leader, else None. A newer one may have come from a leader while this one was taken.
    """
    if raft.snapshot is None or raft.snapshot.index <= event.snapshot.index:
        raft.snapshot = event.snapshot
    index = min(event.discard_index, event.snapshot.index, raft.applied_index, raft.durable_index)
    if role is not None:
        transfers = [progress.transfer for progress in role.members.values() if progress.transfer is not None]
        index = min([index, *(each.snapshot.index for each in transfers if each.holds_entries(raft.now))])
    index = raft.log.boundary_at_or_below(index)
    if index <= raft.log.base_index:
        return
    raft.log.discard_to(index)
    raft.memberships.discard_to(index)
    raft.effects.append(Discard(index))
    if role is not None:
        for progress in role.members.values():
            if progress.next_index <= index:
                progress.probe(index + 1)


# -- the leader -------------------------------------------------------------------------------------------------------


def begin(raft: Raft, member: str, progress: Progress) -> None:
    """The member lacks what the log no longer holds: send the newest snapshot, unless one is on its way already."""
    if progress.transfer is None:
        progress.transfer = OutgoingSnapshot(snapshot=_newest(raft), moved_ms=raft.now)
        _send(raft, member, progress, progress.transfer)


def _newest(raft: Raft) -> SnapshotId:
    snapshot = raft.snapshot
    if snapshot is None or snapshot.index < raft.log.base_index:
        raise broken("no snapshot stands for what is discarded", snapshot, raft.log.base_index)
    return snapshot


def ask_again(raft: Raft, role: Leader) -> None:
    """Every heartbeat: a piece or its answer may be lost, or the member is busy with what it has."""
    for member, progress in role.members.items():
        transfer = progress.transfer
        if transfer is None or not progress.reachable or raft.now < transfer.resumes_ms:
            continue
        if transfer.offset and transfer.snapshot.index < raft.log.base_index:
            progress.transfer = None  # it would lack what follows: the newest is sent once it refuses an append
            continue
        if transfer.resumes_ms:
            transfer.resumes_ms = 0
            _send(raft, member, progress, transfer)
        elif raft.now - transfer.sent_ms >= raft.config.heartbeat_ms:
            _send_piece(raft, member, progress, transfer, 0)


def on_install_response(raft: Raft, role: Leader, member: str, response: InstallResponse) -> None:
    """Send the next pieces; or, after the last one, the log that follows the snapshot."""
    progress = role.members.get(member)
    transfer = progress.transfer if progress is not None else None
    if progress is None or transfer is None or response.term < raft.term:
        return
    if response.index != transfer.snapshot.index or not transfer.answered <= response.serial <= transfer.serial:
        return
    check(response.offset <= transfer.snapshot.size, "a member has more of a snapshot than there is", member)
    if response.offset == transfer.snapshot.size:
        progress.transfer = None
        progress.probe(max(transfer.snapshot.index, raft.log.base_index) + 1)
        return
    if response.serial == transfer.answered and response.offset <= transfer.offset:
        return  # it came twice
    transfer.heard(response.serial, response.offset, raft.now, raft.config.install_bytes_max)
    if transfer.tries >= TRIES:
        pause_ms = min(PAUSE_MS_MAX, raft.config.heartbeat_ms << min(transfer.tries, PAUSES))
        transfer.resumes_ms = raft.now + pause_ms
    else:
        _send(raft, member, progress, transfer)


def interrupt(raft: Raft, progress: Progress) -> None:
    """The link broke. When it is back, the transfer continues, even if there is a newer snapshot by then: otherwise one
    that takes longer than links last would never arrive."""
    transfer = progress.transfer
    if transfer is None or not transfer.offset or not transfer.holds_entries(raft.now):
        progress.transfer = None
    else:
        transfer.interrupt()


def on_snapshot_lost(_raft: Raft, role: Leader, event: SnapshotLost) -> None:
    """Members that were being sent it get the newest one instead, once they have refused an append again."""
    for progress in role.members.values():
        if progress.transfer is not None and progress.transfer.snapshot == event.snapshot:
            progress.transfer = None


def _send(raft: Raft, member: str, progress: Progress, transfer: OutgoingSnapshot) -> None:
    """Send as many pieces as may be on their way. A transfer that starts over does so with the newest snapshot."""
    if transfer.next_offset == 0:
        transfer.snapshot = _newest(raft)
    while size := transfer.room(raft.config.install_bytes_max):
        _send_piece(raft, member, progress, transfer, size)


def _send_piece(raft: Raft, member: str, progress: Progress, transfer: OutgoingSnapshot, size: int) -> None:
    """The next `size` bytes; none: the question how much has come."""
    offset = transfer.next_offset if size else transfer.offset
    transfer.sent(size, raft.now)
    progress.sent_beside(size)
    raft.effects.append(
        SendSnapshot(
            member=member,
            term=raft.term,
            snapshot=transfer.snapshot,
            serial=transfer.serial,
            offset=offset,
            length=size,
        )
    )


# -- the member -------------------------------------------------------------------------------------------------------


def on_install(raft: Raft, role: Follower, member: str, request: Install) -> None:
    """Store the next piece, and answer when that is done; answer at once if it is another one. Pieces are handled in
    order."""
    if request.term < raft.term:
        refuse(raft, member, request)
        return
    raft.follow(member)
    snapshot = request.snapshot
    reception = role.reception
    if snapshot.index <= raft.commit_index:
        _answer(raft, member, snapshot.index, request.serial, snapshot.size)
    elif reception is None or (reception.snapshot, reception.term) != (snapshot, raft.term):
        if request.offset != 0 or not request.data:
            _answer(raft, member, snapshot.index, request.serial, 0)
        else:
            role.reception = IncomingSnapshot(snapshot=snapshot, term=raft.term, serial=request.serial)
            raft.effects.append(StoreChunk(snapshot, 0, request.data))
    elif not reception.is_storing:
        _take(raft, member, reception, request)
    elif sum(len(each.data) for each in reception.waiting) < raft.config.inflight_bytes_max:
        reception.waiting.append(request)


def _take(raft: Raft, member: str, reception: IncomingSnapshot, request: Install) -> None:
    """Handle the next piece that has arrived, unless the disk still writes one."""
    reception.serial = max(reception.serial, request.serial)
    if reception.is_next(request):
        reception.is_storing = True
        raft.effects.append(StoreChunk(reception.snapshot, request.offset, request.data))
    else:
        _answer(raft, member, reception.snapshot.index, reception.serial, reception.offset)


def refuse(raft: Raft, member: str, request: Install) -> None:
    """From a leader of an earlier term: tell it of this one."""
    _answer(raft, member, request.index, request.serial, 0)


def _answer(raft: Raft, member: str, index: int, serial: int, offset: int) -> None:
    if raft.persisted_term == raft.term:
        raft.send(member, InstallResponse(term=raft.term, index=index, serial=serial, offset=offset))


def on_chunk_stored(raft: Raft, role: Follower, event: ChunkStored) -> None:
    """Answer, also the pieces that arrived meanwhile and need nothing more; then store the next one."""
    reception = role.reception
    if reception is None or reception.snapshot != event.snapshot or not reception.is_storing:
        return
    reception.offset = event.offset
    reception.is_storing = False
    waiting = reception.waiting
    while waiting and not reception.is_next(waiting[0]):
        reception.serial = max(reception.serial, waiting.popleft().serial)
    if raft.leader is not None and reception.term == raft.term:
        _answer(raft, raft.leader, event.snapshot.index, reception.serial, event.offset)
        if waiting:
            _take(raft, raft.leader, reception, waiting.popleft())


def on_snapshot_spoiled(raft: Raft, role: Follower, event: SnapshotSpoiled) -> None:
    """Start over when the leader asks next: not at once, because a full disk stays full for a while."""
    if role.reception is not None and role.reception.snapshot == event.snapshot:
        role.reception = None


def on_snapshot_received(raft: Raft, role: Follower, event: SnapshotReceived) -> None:
    """Everything up to the snapshot's index is committed. If the log agrees there, apply it; else continue from the
    snapshot.

    This holds whichever member leads by now. This one refuses snapshots older than its own, and the leader's may be.
    """
    reception = role.reception
    snapshot = event.snapshot
    if snapshot.index > raft.commit_index:
        log = raft.log
        if (log.term_at(snapshot.index), log.chain_at(snapshot.index)) == (snapshot.term, snapshot.chain):
            role.verified_index = max(role.verified_index, snapshot.index)
            raft.commit(snapshot.index)
        else:
            raft.install_snapshot(snapshot, event.membership, event.state)
            role.verified_index = snapshot.index
            role.told_match = 0
    if reception is None or reception.snapshot != snapshot:
        return
    role.reception = None
    if raft.leader is not None and reception.term == raft.term:
        serial = max([reception.serial, *(each.serial for each in reception.waiting)])
        _answer(raft, raft.leader, snapshot.index, serial, snapshot.size)
