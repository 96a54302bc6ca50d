"""Events: the inputs that the driver passes to `Raft.step`."""

from msgspec import Struct

from copycat.raft.core.membership_log import Membership
from copycat.raft.protocol.messages import Message, SnapshotId


class Received(Struct):
    """A message has arrived from `member`, as identified by the handshake of the connection."""

    member: str
    message: Message


class Proposed(Struct, kw_only=True):
    """A request to append a block that occupies `count` log indices.

    The block holds the items collected during one event-loop iteration. Only a leader that has applied the first entry
    of its term accepts it.
    """

    count: int
    body: bytes  # the core only checksums it, and returns it in `Store`
    keeps_time: bool = False  # whether the block gets the time of the previous block, so that it fires no timer


class ChangeProposed(Struct):
    """A request to change the cluster membership to the configuration encoded in `body`.

    It is refused unless this member is the leader, has applied an entry of its own term, and has no other change in
    progress.
    """

    body: bytes


class LeadershipTransferRequested(Struct):
    """A request for a leadership transfer to `member`, or to the most up-to-date voter if `member` is None.

    It is ignored unless this member is the leader.
    """

    member: str | None


class Flushed(Struct):
    """The log is now durable up to `index`.

    `term` is the term that the entry at `index` had when the flush started.
    """

    index: int
    term: int


class Persisted(Struct):
    """The term, the vote and the lease duration of a `Persist` effect are now durable."""

    term: int
    vote: str
    lease_ms: int = 0


class FaultMarkerCleared(Struct):
    """The on-disk marker that flagged the log as damaged or rolled back has been removed."""


class RollbackDetected(Struct):
    """This member's data directory was rolled back: it lacks entries or a vote that the member had acknowledged.

    The member must not vote until it has caught up with a leader.

    Attributes:
        term: A term that the member is known to have reached before the rollback.
    """

    term: int


class PeerLogEndReported(Struct):
    """A peer that could become leader has reported the term and index of its last log entry in its handshake."""

    member: str
    last_term: int
    last_index: int


class DiskSpaceChanged(Struct):
    """This member's disk has become full, or has free space for new entries again.

    Until the first such event, the core assumes that there is space.
    """

    has_space: bool


class Applied(Struct):
    """The state machine has applied every log entry up to `index`."""

    index: int


class CommitAwaited(Struct):
    """A request that the leader send its commit index to the followers immediately.

    Clients that are connected to followers are waiting for a committed entry to be applied there, for example to
    receive the events that the entry publishes.
    """


class SnapshotTaken(Struct):
    """This member has durably stored a snapshot of its own state.

    The log up to `discard_index` may be discarded, and lagging followers will be sent this snapshot.
    """

    snapshot: SnapshotId
    discard_index: int


class ChunkStored(Struct):
    """The first `offset` bytes of a snapshot that the leader is sending have been stored."""

    snapshot: SnapshotId
    offset: int


class SnapshotReceived(Struct):
    """A snapshot from the leader has been fully received, verified and stored durably.

    Attributes:
        membership: The cluster configuration at the snapshot's index.
        state: The state loaded from the snapshot. It is opaque to the core, which returns it in `InstallSnapshot`.
    """

    snapshot: SnapshotId
    membership: Membership
    state: object = None


class RepairRequested(Struct):
    """A follower whose state differs needs the leader's newest snapshot, although its log lacks nothing."""

    member: str


class SnapshotUnreadable(Struct):
    """This member's own snapshot cannot be sent, because its file is missing or corrupt."""

    snapshot: SnapshotId


class SnapshotReceiveFailed(Struct):
    """A snapshot from the leader cannot be used, because it is corrupt or the disk had no space for it."""

    snapshot: SnapshotId


class ReadRequested(Struct):
    """A request for a read index, on behalf of the linearizable reads that `token` identifies.

    The core responds exactly once, with `ReadReady` or `ReadRefused`.
    """

    token: object


class LeaseRequested(Struct):
    """Clients are using lease reads, so the leader should maintain a leader lease.

    The driver repeats this event periodically while lease reads continue.
    """


class Unreachable(Struct):
    """The connection to a member has broken.

    Attributes:
        is_connection_refused: Whether an attempt to reconnect was refused, which shows that no process is listening at
            the member's address (protocol §3.3).
    """

    member: str
    is_connection_refused: bool


class PeerActivity(Struct):
    """Part of a large message from a member has arrived, which shows that the member is alive (protocol §3.9)."""

    member: str


class Reachable(Struct):
    """A connection to a member has been established."""

    member: str


Event = (
    Received
    | Proposed
    | ChangeProposed
    | LeadershipTransferRequested
    | Flushed
    | Persisted
    | FaultMarkerCleared
    | RollbackDetected
    | PeerLogEndReported
    | DiskSpaceChanged
    | Applied
    | CommitAwaited
    | SnapshotTaken
    | ChunkStored
    | SnapshotReceived
    | RepairRequested
    | SnapshotUnreadable
    | SnapshotReceiveFailed
    | ReadRequested
    | LeaseRequested
    | Unreachable
    | PeerActivity
    | Reachable
)
