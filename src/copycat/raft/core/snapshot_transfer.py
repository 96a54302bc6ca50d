"""Snapshot transfer (InstallSnapshot) to a follower that needs entries which the leader has compacted.

A transfer starts when a follower rejects an append and asks for entries before the start of the leader's log. The
leader sends its newest snapshot file in chunks. Heartbeats continue, so the transfer causes no election. The follower
verifies the snapshot, stores it durably and loads it into a new state machine. The snapshot then replaces the
follower's log and state in one step. A new leader starts over, because each member takes its own snapshots.

With users' classes, a member with an empty log gets the snapshot, too. So does a follower that requests a *repair* of
its state. That follower keeps its log, and goes on receiving entries, because the quorum may need it.

Chunks are numbered, and pipelined as far as the link allows (`SendWindow`). The follower handles them in order. Each
response states the number of the latest chunk handled, and how many bytes the follower has. If bytes up to that chunk
are missing, the leader resends them once.

Chunks are large, so the leader never resends one merely because no response has arrived. After a heartbeat interval of
silence, it sends an empty chunk to ask how much has arrived.

A follower may make no progress, for example because its disk is full. The leader then retries with exponential backoff,
each time with its newest snapshot, and stops retaining log entries for that follower.

Source: Raft dissertation §5.3; protocol §8.5.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from msgspec import Struct, field

from copycat.errors import broken, check
from copycat.raft.core.effects import CompactLog, InstallSnapshot, SendSnapshot, StoreChunk
from copycat.raft.protocol.messages import Install, InstallResponse, SnapshotId

if TYPE_CHECKING:
    from copycat.raft.core.events import (
        ChunkStored,
        RepairRequested,
        SnapshotReceived,
        SnapshotReceiveFailed,
        SnapshotTaken,
        SnapshotUnreadable,
    )
    from copycat.raft.core.follower import Follower
    from copycat.raft.core.leader import Leader
    from copycat.raft.core.progress import Progress
    from copycat.raft.core.raft import Raft


INITIAL_WINDOW_BYTES = 16 << 10  # for a link of unknown speed: 64 ms at 2 Mbit/s
QUEUEING_DELAY_MS_MAX = 50  # tolerated delay beyond the shortest round trip: half a heartbeat
RTT_MS_PER_INFLIGHT_CHUNK = 10  # one more chunk may be in flight for each such span of round-trip time
INFLIGHT_CHUNKS_MAX = 32

# After this many attempts without progress, the leader backs off and stops retaining entries for the follower.
ATTEMPTS_BEFORE_BACKOFF = 2
BACKOFF_MS_MAX = 10_000
BACKOFF_STEPS_MAX = 8  # each step doubles the backoff
PROGRESS_TIMEOUT_MS = 60_000
# Extends the timeout for large snapshots, because a follower loads the snapshot before its final response.
SNAPSHOT_LOAD_BYTES_PER_MS = 1_000


class SendWindow(Struct):
    """Delay-based congestion control for the chunks of a snapshot transfer.

    Heartbeats share the connection, and queue behind all chunks written before them. The window therefore grows while
    round trips take little longer than the shortest round trip seen. It shrinks when they take longer, which indicates
    queueing. On a low-latency link, one chunk at a time is enough. On a high-latency link, several smaller chunks are
    pipelined.
    """

    window_bytes: int = INITIAL_WINDOW_BYTES
    shortest_rtt_ms: int | None = None
    chunks_max: int = INFLIGHT_CHUNKS_MAX  # reduced to 1 if the follower drops chunks while it is storing another

    @property
    def window_chunks(self) -> int:
        """The number of chunks that may be in flight at once."""
        return min(self.chunks_max, 1 + (self.shortest_rtt_ms or 0) // RTT_MS_PER_INFLIGHT_CHUNK)

    def chunk_bytes(self, bytes_max: int) -> int:
        return max(1, min(bytes_max, max(INITIAL_WINDOW_BYTES, self.window_bytes // min(self.window_chunks, 4))))

    def record_acknowledgement(self, size: int, rtt_ms: int, bytes_max: int) -> None:
        """Grow or shrink the window after a chunk of `size` bytes was acknowledged in `rtt_ms`.

        Args:
            bytes_max: The maximum size of a chunk.
        """
        self.shortest_rtt_ms = rtt_ms if self.shortest_rtt_ms is None else min(self.shortest_rtt_ms, rtt_ms)
        change = size // 2 if rtt_ms - self.shortest_rtt_ms <= QUEUEING_DELAY_MS_MAX else -size // 2
        self.window_bytes = max(INITIAL_WINDOW_BYTES, min(self.window_bytes + change, self.window_chunks * bytes_max))


class InflightChunk(Struct):
    """A snapshot chunk that has been sent but not yet acknowledged.

    Attributes:
        end: The offset up to which the follower has the snapshot once this chunk arrives.
        size: The size in bytes, or 0 for an empty chunk that only asks for the follower's offset.
    """

    serial: int
    end: int
    size: int
    sent_ms: int


class OutgoingSnapshot(Struct, kw_only=True):
    """The leader's state for sending a snapshot to one follower.

    Attributes:
        offset: The number of bytes that the follower has acknowledged.
        serial: The serial number of the latest chunk sent, including empty chunks.
        last_sent_ms: The time at which that chunk was sent.
        last_progress_ms: The time at which `highest_offset` last increased.
        highest_offset: The highest offset that the follower has ever acknowledged.
        failed_attempts: The number of times that chunks were lost since `highest_offset` last increased.
        backoff_until_ms: The time until which nothing is sent, or 0 if the transfer is not backing off.
        next_offset: The offset of the next chunk.
        acknowledged_serial: The latest serial number that the follower has responded to.
        inflight_chunks: The unacknowledged chunks, oldest first.
    """

    snapshot: SnapshotId
    is_repair: bool = False
    offset: int = 0
    serial: int = 0
    last_sent_ms: int = 0
    last_progress_ms: int
    highest_offset: int = 0
    failed_attempts: int = 0
    backoff_until_ms: int = 0
    next_offset: int = 0
    acknowledged_serial: int = 0
    inflight_chunks: deque[InflightChunk] = field(default_factory=deque)
    window: SendWindow = field(default_factory=SendWindow)

    def next_chunk_size(self, bytes_max: int) -> int:
        """Return the size of the next chunk, at most `bytes_max`, or 0 if the window is full or all data was sent."""
        chunk_sizes = [flight.size for flight in self.inflight_chunks if flight.size]
        size = min(self.window.chunk_bytes(bytes_max), self.snapshot.size - self.next_offset)
        if chunk_sizes and (
            len(chunk_sizes) >= self.window.window_chunks or sum(chunk_sizes) + size > self.window.window_bytes
        ):
            return 0
        return size

    def record_sent(self, size: int, now_ms: int) -> None:
        """Record that a chunk of `size` bytes was sent. A size of 0 is a request for the follower's offset."""
        self.serial += 1
        self.last_sent_ms = now_ms
        self.next_offset += size
        self.inflight_chunks.append(InflightChunk(self.serial, self.next_offset, size, now_ms))

    def record_response(self, serial: int, offset: int, now_ms: int, bytes_max: int) -> None:
        """Record that the follower has `offset` bytes after handling all chunks up to number `serial`.

        If the follower has fewer bytes than those chunks held, a chunk was lost. The transfer then rewinds to `offset`
        and abandons all chunks in flight. Later responses to the abandoned chunks are ignored, so that one loss causes
        only one resend. This method sends nothing: the caller resends the data.
        """
        is_lost = False
        while self.inflight_chunks and self.inflight_chunks[0].serial <= serial:
            flight = self.inflight_chunks.popleft()
            if flight.end > offset:
                is_lost = True
            elif flight.size:
                self.window.record_acknowledgement(flight.size, now_ms - flight.sent_ms, bytes_max)
        if is_lost:
            if offset and offset >= self.offset:
                self.window.chunks_max = 1
            self.inflight_chunks.clear()
            serial = self.serial
            self.next_offset = offset
            self.failed_attempts += 1
        if offset > self.highest_offset:
            self.highest_offset = offset
            self.last_progress_ms = now_ms
            self.failed_attempts = 0
        self.acknowledged_serial, self.offset, self.next_offset = serial, offset, max(offset, self.next_offset)

    def abandon_inflight(self) -> None:
        """Treat all chunks in flight as lost, and ignore any later responses to them."""
        self.inflight_chunks.clear()
        self.acknowledged_serial, self.next_offset = self.serial, self.offset

    def retains_log_entries(self, now_ms: int) -> bool:
        """Return whether the leader should retain the log entries that follow this snapshot.

        It retains them only while the follower is making progress.
        """
        timeout_ms = PROGRESS_TIMEOUT_MS + self.snapshot.size // SNAPSHOT_LOAD_BYTES_PER_MS
        return self.failed_attempts < ATTEMPTS_BEFORE_BACKOFF and now_ms - self.last_progress_ms <= timeout_ms


class IncomingSnapshot(Struct, kw_only=True):
    """A follower's state for receiving a snapshot from the leader of `term`."""

    snapshot: SnapshotId
    term: int
    serial: int  # all chunks up to this serial number are handled or being written
    stored_bytes: int = 0  # the number of bytes stored so far
    is_storing: bool = True  # whether a chunk is being written
    queued_chunks: deque[Install] = field(default_factory=deque)  # chunks that arrived during the write, in order

    def is_next_chunk(self, request: Install) -> bool:
        return bool(request.data) and request.offset == self.stored_bytes


# -- log compaction, on every member -----------------------------------------------------------------------------------


def on_snapshot_taken(raft: Raft, role: Leader | None, event: SnapshotTaken) -> None:
    """Record that this member has taken a snapshot, and compact the log.

    If this member is sending an older snapshot to a follower, it keeps the entries that follow that older snapshot. The
    follower will need them next.

    Later transfers use the new snapshot, unless this member has meanwhile received an even newer one from a leader.

    Args:
        role: The leader's state, or None if this member is not the leader.
    """
    if raft.snapshot is None or raft.snapshot.index <= event.snapshot.index:
        raft.snapshot = event.snapshot
    index = min(event.discard_index, event.snapshot.index, raft.applied_index, raft.durable_index)
    if role is not None:
        transfers = [
            progress.outgoing_snapshot for progress in role.members.values() if progress.outgoing_snapshot is not None
        ]
        index = min([index, *(each.snapshot.index for each in transfers if each.retains_log_entries(raft.now))])
    index = raft.log.block_end_at_or_below(index)
    if index <= raft.log.base_index:
        return
    raft.log.discard_to(index)
    raft.memberships.discard_to(index)
    raft.effects.append(CompactLog(index))
    if role is not None:
        for progress in role.members.values():
            if progress.next_index <= index:
                progress.start_probing(index + 1)


# -- leader side -------------------------------------------------------------------------------------------------------


def start_transfer(raft: Raft, member: str, progress: Progress, *, is_repair: bool = False) -> None:
    """Start sending the newest snapshot to a follower, unless a snapshot is already being sent to it."""
    if progress.outgoing_snapshot is None:
        progress.outgoing_snapshot = OutgoingSnapshot(
            snapshot=_newest_snapshot(raft), is_repair=is_repair, last_progress_ms=raft.now
        )
        _send_chunks(raft, member, progress, progress.outgoing_snapshot)
    elif not is_repair:
        # The log was compacted past the follower. Appends that it must reject would crowd out the chunks.
        progress.outgoing_snapshot.is_repair = False


def on_repair_requested(raft: Raft, role: Leader, event: RepairRequested) -> None:
    if event.member in role.members and raft.snapshot is not None:
        start_transfer(raft, event.member, role.members[event.member], is_repair=True)


def _newest_snapshot(raft: Raft) -> SnapshotId:
    snapshot = raft.snapshot
    if snapshot is None or snapshot.index < raft.log.base_index:
        raise broken("no snapshot covers the compacted entries", snapshot, raft.log.base_index)
    return snapshot


def retry_transfers(raft: Raft, role: Leader) -> None:
    """Resume snapshot transfers whose backoff has expired, and ask silent followers how much they have received.

    This runs at every heartbeat, because a chunk or its response may have been lost, or the follower may still be busy.
    """
    for member, progress in role.members.items():
        transfer = progress.outgoing_snapshot
        if transfer is None or not progress.reachable or raft.now < transfer.backoff_until_ms:
            continue
        if transfer.offset and transfer.snapshot.index < raft.log.base_index:
            # The entries after this snapshot have been compacted. The follower gets the newest snapshot once it rejects
            # another append.
            progress.outgoing_snapshot = None
            continue
        if transfer.backoff_until_ms:
            transfer.backoff_until_ms = 0
            _send_chunks(raft, member, progress, transfer)
        elif raft.now - transfer.last_sent_ms >= raft.config.heartbeat_ms:
            _send_chunk(raft, member, progress, transfer, 0)


def on_install_response(raft: Raft, role: Leader, member: str, response: InstallResponse) -> None:
    """Send the next chunks of the snapshot, or resume log replication if the follower has the whole snapshot."""
    progress = role.members.get(member)
    transfer = progress.outgoing_snapshot if progress is not None else None
    if progress is None or transfer is None or response.term < raft.term:
        return
    if (
        response.index != transfer.snapshot.index
        or not transfer.acknowledged_serial <= response.serial <= transfer.serial
    ):
        return
    check(response.offset <= transfer.snapshot.size, "a member acknowledged more bytes than the snapshot has", member)
    if response.offset == transfer.snapshot.size:
        progress.outgoing_snapshot = None
        if progress.match_index < transfer.snapshot.index or not transfer.is_repair:
            progress.start_probing(max(transfer.snapshot.index, raft.log.base_index) + 1)
        return
    if response.serial == transfer.acknowledged_serial and response.offset <= transfer.offset:
        return  # a duplicate response
    transfer.record_response(response.serial, response.offset, raft.now, raft.config.install_bytes_max)
    if transfer.failed_attempts >= ATTEMPTS_BEFORE_BACKOFF:
        backoff_ms = min(BACKOFF_MS_MAX, raft.config.heartbeat_ms << min(transfer.failed_attempts, BACKOFF_STEPS_MAX))
        transfer.backoff_until_ms = raft.now + backoff_ms
    else:
        _send_chunks(raft, member, progress, transfer)


def suspend_transfer(raft: Raft, progress: Progress) -> None:
    """Suspend a snapshot transfer because the connection broke, or cancel it if it was not making progress.

    A suspended transfer resumes with the same snapshot, even if there is a newer snapshot by then. Otherwise a transfer
    that takes longer than a connection lasts would never finish.
    """
    transfer = progress.outgoing_snapshot
    if transfer is None or not transfer.offset or not transfer.retains_log_entries(raft.now):
        progress.outgoing_snapshot = None
    else:
        transfer.abandon_inflight()


def on_snapshot_unreadable(raft: Raft, role: Leader, event: SnapshotUnreadable) -> None:
    """Cancel the transfers of a snapshot whose file is unreadable.

    Each affected follower gets the newest snapshot once it rejects another append, or else the whole log.
    """
    for progress in role.members.values():
        if progress.outgoing_snapshot is not None and progress.outgoing_snapshot.snapshot == event.snapshot:
            progress.outgoing_snapshot = None
            if raft.log.base_index == 0:
                progress.start_probing(1)


def _send_chunks(raft: Raft, member: str, progress: Progress, transfer: OutgoingSnapshot) -> None:
    """Send as many snapshot chunks as the window allows.

    A transfer that restarts at offset 0 switches to the newest snapshot.
    """
    if transfer.next_offset == 0:
        transfer.snapshot = _newest_snapshot(raft)
    while size := transfer.next_chunk_size(raft.config.install_bytes_max):
        _send_chunk(raft, member, progress, transfer, size)


def _send_chunk(raft: Raft, member: str, progress: Progress, transfer: OutgoingSnapshot, size: int) -> None:
    """Send the next `size` bytes of the snapshot. An empty chunk asks the follower how much it has received."""
    offset = transfer.next_offset if size else transfer.offset
    transfer.record_sent(size, raft.now)
    progress.record_other_traffic(size)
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


# -- follower side -----------------------------------------------------------------------------------------------------


def on_snapshot_chunk(raft: Raft, role: Follower, member: str, request: Install) -> None:
    """Handle a snapshot chunk from the leader.

    Chunks are handled in order. The expected chunk is acknowledged once it is stored. For any other chunk, the follower
    responds with its current offset without storing anything.
    """
    if request.term < raft.term:
        reject_stale_chunk(raft, member, request)
        return
    raft.set_leader(member)
    snapshot = request.snapshot
    incoming = role.incoming_snapshot
    if snapshot.index <= (raft.applied_index if role.awaits_repair else raft.commit_index):
        _send_response(raft, member, snapshot.index, request.serial, snapshot.size)
    elif incoming is None or (incoming.snapshot, incoming.term) != (snapshot, raft.term):
        if request.offset != 0 or not request.data:
            _send_response(raft, member, snapshot.index, request.serial, 0)
        else:
            role.incoming_snapshot = IncomingSnapshot(snapshot=snapshot, term=raft.term, serial=request.serial)
            raft.effects.append(StoreChunk(snapshot, 0, request.data))
    elif not incoming.is_storing:
        _handle_chunk(raft, member, incoming, request)
    elif sum(len(each.data) for each in incoming.queued_chunks) < raft.config.inflight_bytes_max:
        incoming.queued_chunks.append(request)


def _handle_chunk(raft: Raft, member: str, incoming: IncomingSnapshot, request: Install) -> None:
    """Store a snapshot chunk if it is the expected one, and otherwise report the current offset to the leader.

    The caller ensures that no other chunk is being written.
    """
    incoming.serial = max(incoming.serial, request.serial)
    if incoming.is_next_chunk(request):
        incoming.is_storing = True
        raft.effects.append(StoreChunk(incoming.snapshot, request.offset, request.data))
    else:
        _send_response(raft, member, incoming.snapshot.index, incoming.serial, incoming.stored_bytes)


def reject_stale_chunk(raft: Raft, member: str, request: Install) -> None:
    """Reject a snapshot chunk from the leader of an earlier term, with a response that carries the current term."""
    _send_response(raft, member, request.index, request.serial, 0)


def _send_response(raft: Raft, member: str, index: int, serial: int, offset: int) -> None:
    if raft.persisted_term == raft.term:
        raft.send(member, InstallResponse(term=raft.term, index=index, serial=serial, offset=offset))


def on_chunk_stored(raft: Raft, role: Follower, event: ChunkStored) -> None:
    """Acknowledge a stored snapshot chunk, and start storing the next queued chunk.

    Empty or out-of-order chunks at the front of the queue are dropped. The acknowledgement carries their highest serial
    number, so the leader learns that they were handled.
    """
    incoming = role.incoming_snapshot
    if incoming is None or incoming.snapshot != event.snapshot or not incoming.is_storing:
        return
    incoming.stored_bytes = event.offset
    incoming.is_storing = False
    waiting = incoming.queued_chunks
    while waiting and not incoming.is_next_chunk(waiting[0]):
        incoming.serial = max(incoming.serial, waiting.popleft().serial)
    if raft.leader is not None and incoming.term == raft.term:
        _send_response(raft, raft.leader, event.snapshot.index, incoming.serial, event.offset)
        if waiting:
            _handle_chunk(raft, raft.leader, incoming, waiting.popleft())


def on_snapshot_receive_failed(raft: Raft, role: Follower, event: SnapshotReceiveFailed) -> None:
    """Abandon an incoming snapshot that could not be stored or verified.

    The transfer restarts at the leader's next request rather than immediately, because a full disk stays full for a
    while.
    """
    if role.incoming_snapshot is not None and role.incoming_snapshot.snapshot == event.snapshot:
        role.incoming_snapshot = None
        role.failed_snapshot_index = event.snapshot.index


def on_snapshot_received(raft: Raft, role: Follower, event: SnapshotReceived) -> None:
    """Install a fully received snapshot, or only commit up to its index if the log already contains its last entry.

    For a repair, the snapshot also replaces the state in that second case. The log and its later entries stay.

    The snapshot is used even if the leader has changed during the transfer. The new leader's snapshot may be older than
    this one, and this member would then refuse it, because this one is already stored.
    """
    incoming = role.incoming_snapshot
    snapshot = event.snapshot
    is_repair = role.awaits_repair and snapshot.index > raft.applied_index
    if snapshot.index > raft.commit_index:
        log = raft.log
        if (log.term_at(snapshot.index), log.checksum_at(snapshot.index)) == (snapshot.term, snapshot.chain):
            role.verified_index = max(role.verified_index, snapshot.index)
            raft.commit(snapshot.index)
        else:
            raft.install_snapshot(snapshot, event.membership, event.state)
            role.verified_index = snapshot.index
            role.reported_match_index = 0
    if is_repair:
        role.awaits_repair = False
        if raft.applied_index < snapshot.index:
            raft.applied_index = snapshot.index
            raft.effects.append(InstallSnapshot(snapshot, event.state, keeps_log=True))
    if incoming is None or incoming.snapshot != snapshot:
        return
    role.incoming_snapshot = None
    if raft.leader is not None and incoming.term == raft.term:
        serial = max([incoming.serial, *(each.serial for each in incoming.queued_chunks)])
        _send_response(raft, raft.leader, snapshot.index, serial, snapshot.size)
