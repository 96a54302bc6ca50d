"""Effects: the actions that the Raft core asks the driver to perform.

The driver must perform the effects in the order in which `Raft.step` returns them.
"""

from collections.abc import Sequence

from msgspec import Struct

from copycat.raft.core.membership_log import Membership
from copycat.raft.protocol.messages import BlockHead, Message, SnapshotId


class AppendToLog(Struct, kw_only=True):
    """Append a block that this leader has proposed to the log.

    The block must be readable immediately. It counts as durable once the driver reports `Flushed`.
    """

    first_index: int
    count: int
    term: int
    kind: int
    time: int
    chain_before: int
    chain: int
    body: bytes


class AppendReceivedBlocks(Struct):
    """Append blocks received from the leader to the log, unchanged."""

    blocks: Sequence[BlockHead]


class Truncate(Struct):
    """Delete all log entries after `index`, because they conflict with the leader's log.

    `index` is never below the commit index.
    """

    index: int


class ClearFaultMarker(Struct):
    """Durably remove the marker that flags the log as damaged or rolled back, then report `FaultMarkerCleared`.

    A recovering member requests this once it has caught up with the leader.
    """


class Persist(Struct):
    """Write the term, the vote and the lease duration durably, then report `Persisted`.

    Attributes:
        lease_ms: How long this member has promised a leader to refuse votes. The duration is stored so that the member
            can keep the promise after a restart. It is 0 if the member's own `RaftConfig.lease_ms` is long enough.
    """

    term: int
    vote: str
    lease_ms: int = 0


class Send(Struct):
    """Send a message to a member. Delivery is not guaranteed."""

    member: str
    message: Message


class Replicate(Struct, kw_only=True):
    """Send a member an `Append` with the blocks from `first_index` to `last_index`.

    If `first_index` is greater than `last_index`, the append has no blocks and is a heartbeat. `leader_last_index` is
    the last index of the leader's log. The other fields are those of `Append`.
    """

    member: str
    term: int
    previous_index: int
    previous_term: int
    previous_chain: int
    first_index: int
    last_index: int
    commit_index: int
    leader_last_index: int
    round: int
    lease_ms: int
    echo_ms: int
    confirm: bool
    has_committed_in_term: bool
    leader_durable_index: int


class SendSnapshot(Struct, kw_only=True):
    """Send a member an `Install` message with `length` bytes of a snapshot file, starting at `offset`.

    A `length` of 0 asks the member how many bytes it has received.
    """

    member: str
    term: int
    snapshot: SnapshotId
    serial: int
    offset: int
    length: int


class StoreChunk(Struct):
    """Store a chunk of the leader's snapshot, then report `ChunkStored`.

    After the last chunk, verify the snapshot, store it durably as this member's own snapshot, load its state, and
    report `SnapshotReceived`. If any of that fails, report `SnapshotReceiveFailed`.
    """

    snapshot: SnapshotId
    offset: int
    data: bytes


class InstallSnapshot(Struct):
    """Replace the state machine's state with a received snapshot, and restart the log after the snapshot's index."""

    snapshot: SnapshotId
    state: object  # the `state` of the `SnapshotReceived` event
    keeps_log: bool = False  # true for a repair, which replaces only the state


class CompactLog(Struct):
    """Compact the log: discard the entries up to `index`, which are applied and covered by a snapshot."""

    index: int


class Committed(Struct):
    """Apply the entries up to `index`, which are now committed, then report `Applied`."""

    index: int


class MembershipChanged(Struct):
    """A notification that the active configuration changed, because an entry was appended or truncated.

    The new configuration can still be reverted until its entry is committed.
    """

    membership: Membership


class ChangeRefused(Struct):
    """A notification that a proposed membership change was refused, and so was not appended to the log."""

    body: bytes
    reason: str


class ReadReady(Struct):
    """Serve these linearizable reads once the log is applied up to `index`, their read index.

    A quorum has confirmed this member's leadership since the reads arrived.
    """

    tokens: list[object]
    index: int


class ReadRefused(Struct):
    """A notification that this member cannot serve these reads. They should be retried at the new leader."""

    tokens: list[object]


class ProposalRefused(Struct):
    """A notification that these proposals were refused, and so were not appended to the log."""

    bodies: list[bytes]


class RoleChanged(Struct, kw_only=True):
    """A notification that this member's role, term or known leader has changed."""

    role: str
    term: int
    leader: str | None


Effect = (
    AppendToLog
    | AppendReceivedBlocks
    | Truncate
    | ClearFaultMarker
    | Persist
    | Send
    | Replicate
    | SendSnapshot
    | StoreChunk
    | InstallSnapshot
    | CompactLog
    | Committed
    | MembershipChanged
    | ChangeRefused
    | ReadReady
    | ReadRefused
    | ProposalRefused
    | RoleChanged
)
