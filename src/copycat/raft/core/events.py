"""Everything that can happen to the core."""

from msgspec import Struct

from copycat.raft.core.member_lists import Membership
from copycat.raft.protocol.messages import Message, SnapshotId


class Received(Struct):
    """A message from a member, over a connection whose handshake named it."""

    member: str
    message: Message


class Proposed(Struct, kw_only=True):
    """The items of a turn, which take `count` indices. Only a leader whose first entry is applied accepts them."""

    count: int
    body: bytes  # opaque here but for its checksum; comes back in `Store`


class ChangeProposed(Struct):
    """The next list of members. Refused unless this member leads, has applied an entry of its own term, and no other
    change is under way."""

    body: bytes


class TransferRequested(Struct):
    """Let `member` lead; None: the most suitable one. Does nothing unless this member leads."""

    member: str | None


class Flushed(Struct):
    """The log is durable up to `index`, whose block had `term` when the flush began."""

    index: int
    term: int


class Persisted(Struct):
    """Term, vote and promise are durable."""

    term: int
    vote: str
    lease_ms: int = 0


class FaultCleared(Struct):
    """The log is complete again, and its mark on disk is removed."""


class Outdated(Struct):
    """This member's data turned out to be older than what it has acknowledged, in `term` at least. It has no vote until
    a leader has refilled it."""

    term: int


class LogAnnounced(Struct):
    """A member that could be elected has said in its hello where its log ends."""

    member: str
    last_term: int
    last_index: int


class RoomChanged(Struct):
    """Whether this member's disk has room for a leader's entries. Until the first such event, it has."""

    has_room: bool


class Applied(Struct):
    """Every entry up to `index` has been applied."""

    index: int


class CommitAwaited(Struct):
    """Clients of other members wait for something committed, such as events: tell the members at once."""


class SnapshotTaken(Struct):
    """This member has a snapshot of its own, durably: the log up to `discard_index` may go, and laggards get this."""

    snapshot: SnapshotId
    discard_index: int


class ChunkStored(Struct):
    """The report that so many bytes of a leader's snapshot are stored."""

    snapshot: SnapshotId
    offset: int


class SnapshotReceived(Struct):
    """A leader's snapshot is whole, sound and durable. `state`, opaque here, is what this member could continue from.

    `membership`: who took part as of the snapshot.
    """

    snapshot: SnapshotId
    membership: Membership
    state: object = None


class SnapshotLost(Struct):
    """This member's own snapshot cannot be sent: its file is gone or has rotted."""

    snapshot: SnapshotId


class SnapshotSpoiled(Struct):
    """A leader's snapshot cannot be used: it was damaged, or the disk had no space for it."""

    snapshot: SnapshotId


class ReadRequested(Struct):
    """Linearizable reads wait under `token`; answered by `ReadReady` or `ReadRefused`, once."""

    token: object


class LeaseWanted(Struct):
    """Clients read by lease. Repeated now and then while they do."""


class Unreachable(Struct):
    """The link to a member broke. `refused`: a redial was refused too, so no process listens there (protocol §3.3)."""

    member: str
    refused: bool


class SignOfLife(Struct):
    """Part of something large that a member says has arrived, and more is on its way (protocol §3.9)."""

    member: str


class Reachable(Struct):
    """The link to a member stands."""

    member: str


Event = (
    Received
    | Proposed
    | ChangeProposed
    | TransferRequested
    | Flushed
    | Persisted
    | FaultCleared
    | Outdated
    | LogAnnounced
    | RoomChanged
    | Applied
    | CommitAwaited
    | SnapshotTaken
    | ChunkStored
    | SnapshotReceived
    | SnapshotLost
    | SnapshotSpoiled
    | ReadRequested
    | LeaseWanted
    | Unreachable
    | SignOfLife
    | Reachable
)
