"""The Raft messages that members exchange.

Messages are plain records, so that the core can create and read them without I/O. A member normally sends each peer at
most one per event-loop iteration. `message_wire` encodes and decodes the fields by position, and all other code
accesses them by name. An `Append` describes its blocks by their headers, and the raw log records are transmitted after
it.

Source: Raft dissertation §3, §4.2.3, §6.4, §9.6; protocol §3.
"""

from collections.abc import Sequence
from typing import Protocol

from msgspec import Struct, field


class BlockHead(Protocol):
    """The attributes of a log block that the Raft core may use.

    The core treats the body as opaque, unless it holds a cluster configuration. `io.storage.Block` implements this
    protocol.
    """

    first_index: int
    count: int
    term: int
    kind: int
    time: int
    chain_before: int
    chain: int
    body: bytes

    @property
    def last_index(self) -> int: ...

    @property
    def size(self) -> int: ...


class PreVoteRequest(Struct):
    """A pre-vote request, which asks whether the receiver would vote for the sender in `term`.

    It changes neither member's term or vote.
    """

    term: int  # the term in which the sender would campaign: its current term plus one
    last_index: int
    last_term: int


class PreVoteResponse(Struct):
    """The response to a pre-vote request.

    Attributes:
        term: The responder's current term.
        proposed_term: The term of the request, by which the candidate recognizes stale responses.
    """

    term: int
    proposed_term: int
    granted: bool


class VoteRequest(Struct):
    """Raft's RequestVote request, sent only after the candidate's own vote is durable.

    Attributes:
        is_leadership_transfer: Whether the previous leader requested this election, and so has given up its lease
            (protocol §3.2).
    """

    term: int
    last_index: int
    last_term: int
    is_leadership_transfer: bool = False


class VoteResponse(Struct):
    """The response to a `VoteRequest`. A granted vote is sent only after it is durable."""

    term: int
    granted: bool


class Append(Struct):
    """Raft's AppendEntries request. It carries the blocks after `previous_index`, or no blocks as a heartbeat.

    Attributes:
        previous_chain: The running checksum of the leader's log at `previous_index`, used in the consistency check.
        last_index: The last index of the leader's log when the request was sent.
        round: The number of the heartbeat round. The response repeats this number.
        lease_ms: How long the follower must grant no votes after accepting this append, which protects the leader's
            lease. During that time, the follower also ignores the terms of vote requests.
        echo_ms: The clock reading that the follower sent in its latest response. From this value, the follower can tell
            how recent the leader's commit index is (protocol §3.6).
        confirm: Whether the follower must respond immediately, without waiting for a flush. The response confirms the
            sender's leadership, and supplies a recent clock reading for `echo_ms`.
        has_committed_in_term: Whether the leader has committed an entry of its own term. If so, a follower that is
            recovering from lost entries needs no entries beyond `last_index`.
        leader_durable_index: The highest index that is durable on the leader's own disk, or 0 if it is not reported.
            The leader counts this index when it advances the commit index.
    """

    term: int
    previous_index: int
    previous_term: int
    previous_chain: int
    commit_index: int
    last_index: int
    round: int
    lease_ms: int
    echo_ms: int
    confirm: bool
    has_committed_in_term: bool
    leader_durable_index: int = 0
    blocks: Sequence[BlockHead] = field(default_factory=list)


class AppendResponse(Struct):
    """A follower's response to an `Append`.

    Attributes:
        accepted: Whether the append passed the consistency check.
        round: The heartbeat round that this response acknowledges.
        match_index: The highest index that is known to match the leader's log and is durable. It may lag behind the
            accepted blocks.
        hint_index: If the append was rejected, the highest index at which the logs may still match. The leader
            continues from there. If the append was accepted, this field is nonzero only when the follower's disk is
            full.
        sent_ms: The follower's clock reading. The leader sends it back in later appends.
        is_recovering: Whether the follower has lost durable entries. If so, the follower's earlier acknowledgements
            beyond `hint_index` are no longer valid.
    """

    term: int
    round: int
    accepted: bool
    match_index: int
    hint_index: int
    sent_ms: int
    is_recovering: bool = False


class SnapshotId(Struct, frozen=True, kw_only=True):
    """Identifies a snapshot by its file size and the index, term, checksum and log time of its last entry."""

    index: int
    term: int
    chain: int
    time: int
    size: int


class Install(Struct):
    """Raft's InstallSnapshot request, which carries one chunk of the leader's snapshot file.

    A request without data asks the follower how many bytes it has received. The fields from `index` to `size` identify
    the snapshot, and `serial` numbers the requests of a transfer.
    """

    term: int
    index: int
    last_term: int
    chain: int
    time: int
    size: int
    serial: int
    offset: int
    data: bytes

    @property
    def snapshot(self) -> SnapshotId:
        return SnapshotId(index=self.index, term=self.last_term, chain=self.chain, time=self.time, size=self.size)


class InstallResponse(Struct):
    """A follower's report that it has received `offset` bytes of the snapshot at `index`.

    The follower reports the full size only once it has installed the snapshot and can accept the entries that follow.
    """

    term: int
    index: int
    serial: int
    offset: int


class TimeoutNow(Struct):
    """The message that completes a leadership transfer by making the receiver start an election immediately.

    The leader sends it once the receiver has the whole log, and serves no lease reads afterwards.
    """

    term: int


Message = (
    PreVoteRequest
    | PreVoteResponse
    | VoteRequest
    | VoteResponse
    | Append
    | AppendResponse
    | Install
    | InstallResponse
    | TimeoutNow
)
