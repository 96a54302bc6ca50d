"""etcd's own requests and responses, under their own names; and what etcd makes of them whatever its data: how it picks
and sorts the records of an answer, and what it refuses.

The defaults are those of etcd: 0, b"", False, nothing in a tuple. In the log and on the wire, a message is an array of
its fields. So new fields come last, with a default, and names may change.

A `ClientMessage` never gets into the log.

Source: etcd 3.4 and 3.5, `rpc.proto`, `kv.proto`, `v3lock.proto` and `v3election.proto`; etcd 3.4,
`applierV3backend.Range` and `etcdserver/api/v3rpc/key.go`.
"""

from collections.abc import Callable, Sequence
from enum import Enum, IntEnum
from operator import attrgetter
from typing import Any, Final, TypeVar

import msgspec

from copycat.errors import UsageError
from copycat.io.msgpack import UNREADABLE

M = TypeVar("M")

EVERYTHING: Final = b"\0"
"""As `range_end`: all keys from `key` on. As `key` and `range_end`: all keys."""

LEVELS_MAX: Final = 16
"""So deep transactions may stand in one another: few enough for every Python, whatever it is in the midst of."""


class SortOrder(IntEnum):
    """The order of the records in an answer."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    """By what they are sorted."""

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class CompareResult(IntEnum):
    """The claim of a comparison: what there is ... what was given."""

    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3


class CompareTarget(IntEnum):
    """The field of a record that is compared."""

    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class EtcdMessage(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One of those below."""


class KeyValue(EtcdMessage, frozen=True):
    """A record: a key, and what it holds.

    Attributes:
        create_revision: at which it came, and was put the last time.
        mod_revision: at which it came, and was put the last time.
        version: how often it was put since it came, from 1 on.
        lease: with which it goes; 0: it stays.
    """

    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


class KeyEvent(EtcdMessage, frozen=True):
    """A change of one key.

    Attributes:
        kv: what it holds since; for a key that went, only `key` and `mod_revision` are set.
        prev_kv: what it held before; None: it is new.
    """

    kv: KeyValue
    prev_kv: KeyValue | None = None

    @property
    def is_delete(self) -> bool:
        """Whether the key went."""
        return not self.kv.version


class RangeRequest(EtcdMessage, frozen=True, tag=0):
    """Read the records of a key, or of a range of keys.

    Attributes:
        key: of `range_end` b"" only the record at `key`; else those from `key` on and before `range_end`, or to the
            last with EVERYTHING.
        range_end: of `range_end` b"" only the record at `key`; else those from `key` on and before `range_end`, or to
            the last with EVERYTHING.
        limit: no more records than that; 0: all.
        revision: as they were then; 0: as they are.
        sort_order: NONE and KEY: by key. Of a target without an order, etcd sorts the first `limit` + 1 keys, not all.
        sort_target: NONE and KEY: by key. Of a target without an order, etcd sorts the first `limit` + 1 keys, not all.
        keys_only: leave out the values.
        count_only: leave out the records. min_..., max_...: leave out those beyond; they count in `count` all the same.
            0: there is no bound.
    """

    key: bytes
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_order: SortOrder = SortOrder.NONE
    sort_target: SortTarget = SortTarget.KEY
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


class PutRequest(EtcdMessage, frozen=True, tag=1):
    """Write a value.

    Attributes:
        lease: the id of the lease with which the key goes; 0: none.
        prev_kv: answer the record there was.
        ignore_value: keep what the key has; it must be there then, and `value` or `lease` must not be given.
        ignore_lease: keep what the key has; it must be there then, and `value` or `lease` must not be given.
    """

    key: bytes
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class DeleteRangeRequest(EtcdMessage, frozen=True, tag=2):
    """Delete a key, or a range of keys, as of RangeRequest.

    Attributes:
        prev_kv: answer the records there were.
    """

    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False


class Compare(EtcdMessage, frozen=True):
    """A condition of a transaction: `target` of the record at `key` is `result` to `wanted`.

    Attributes:
        wanted: bytes for VALUE, else a number.
        range_end: it must hold for every record of the range. Where there is none, all is compared as 0, and of VALUE
            nothing holds.
    """

    key: bytes
    target: CompareTarget = CompareTarget.VERSION
    result: CompareResult = CompareResult.EQUAL
    wanted: int | bytes = 0
    range_end: bytes = b""


class TxnRequest(EtcdMessage, frozen=True, tag=3):
    """Do `success`, in order, if everything in `compare` holds, else `failure`: at one revision, all or nothing.

    Every branch, also of transactions within it, is chosen by what there was before. Reads see the writes before them.
    """

    compare: tuple[Compare, ...] = ()
    success: tuple["RequestOp", ...] = ()
    failure: tuple["RequestOp", ...] = ()

    @property
    def writes(self) -> bool:
        """Whether either branch may change something."""
        return any(
            op.writes if isinstance(op, TxnRequest) else not isinstance(op, RangeRequest)
            for op in (*self.success, *self.failure)
        )


RequestOp = RangeRequest | PutRequest | DeleteRangeRequest | TxnRequest


class RangeResponse(EtcdMessage, frozen=True, tag=0):
    """revision: the newest there is, as in every response; in a transaction, with its own writes up to there.

    kvs: the records. more: whether `limit` has left out some. count: how many keys the range has, whatever `limit` and
    the bounds leave out.
    """

    revision: int
    kvs: tuple[KeyValue, ...] = ()
    more: bool = False
    count: int = 0


class PutResponse(EtcdMessage, frozen=True, tag=1):
    """prev_kv: the record there was, if it was asked for."""

    revision: int
    prev_kv: KeyValue | None = None


class DeleteRangeResponse(EtcdMessage, frozen=True, tag=2):
    """deleted: how many keys went. prev_kvs: their records, if they were asked for."""

    revision: int
    deleted: int = 0
    prev_kvs: tuple[KeyValue, ...] = ()


class TxnResponse(EtcdMessage, frozen=True, tag=3):
    """succeeded: whether the comparisons held. responses: one for each request of the branch that was done."""

    revision: int
    succeeded: bool = False
    responses: tuple["ResponseOp", ...] = ()


ResponseOp = RangeResponse | PutResponse | DeleteRangeResponse | TxnResponse


def fields_of(response: ResponseOp) -> dict[str, Any]:
    """Return what a response says beside the revision, by the names of etcd."""
    return {name: getattr(response, name) for name in response.__struct_fields__ if name != "revision"}


class CompactionResponse(EtcdMessage, frozen=True):
    """The response to a compaction: what was before a revision is forgotten."""

    revision: int


class LeaseResponse(EtcdMessage, frozen=True):
    """The response to a request about a lease.

    Attributes:
        ttl: the seconds it has from now on; 0: there is none of this id.
    """

    revision: int
    ttl: int = 0


class TimeToLiveResponse(EtcdMessage, frozen=True):
    """ttl: the seconds that a lease has left, -1: there is none of this id. granted_ttl: what it had at first, and has
    again after each keep-alive. keys: those that go with it, in order."""

    revision: int
    ttl: int = -1
    granted_ttl: int = 0
    keys: tuple[bytes, ...] = ()


class LeasesResponse(EtcdMessage, frozen=True):
    """ids: of the leases there are, the oldest first."""

    revision: int
    ids: tuple[int, ...] = ()


class UrlsResponse(EtcdMessage, frozen=True):
    """urls: where clients reach the gateway of each member that has announced one, by the member's id."""

    revision: int
    urls: dict[str, tuple[str, ...]] = {}


class SizeResponse(EtcdMessage, frozen=True):
    """size_bytes: of all keys and values."""

    revision: int
    size_bytes: int = 0


class Code(IntEnum):
    """The kinds of errors that clients get, of those that gRPC knows."""

    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    UNAVAILABLE = 14


class EtcdRefusal(Enum):
    """A reason why nothing was done: the number by which members say so, 0 for what no member is asked; the kind of
    error; and etcd's own words, which clients compare."""

    FUTURE_REVISION = 1, Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"
    COMPACTED = 2, Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
    LEASE_NOT_FOUND = 3, Code.NOT_FOUND, "etcdserver: requested lease not found"
    LEASE_EXISTS = 4, Code.FAILED_PRECONDITION, "etcdserver: lease already exists"
    KEY_NOT_FOUND = 5, Code.INVALID_ARGUMENT, "etcdserver: key not found"
    NO_KEY = 0, Code.INVALID_ARGUMENT, "etcdserver: key is not provided"
    VALUE_PROVIDED = 0, Code.INVALID_ARGUMENT, "etcdserver: value is provided"
    LEASE_PROVIDED = 0, Code.INVALID_ARGUMENT, "etcdserver: lease is provided"
    TOO_MANY_OPERATIONS = 0, Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"
    DUPLICATE_KEY = 0, Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"
    TTL_TOO_LARGE = 0, Code.OUT_OF_RANGE, "etcdserver: too large lease TTL"

    def __init__(self, number: int, code: Code, text: str) -> None:
        self.number = number
        self.code = code
        self.text = text


class EtcdError(UsageError):
    """Refused, with nothing done; the message is etcd's own.

    Args:
        refusal: why, with the `code` of gRPC.
        compact_revision: where changes were asked for that are gone, the first revision that can be watched; else 0.
    """

    def __init__(self, refusal: EtcdRefusal, *, compact_revision: int = 0) -> None:
        super().__init__(refusal.text)
        self.refusal = refusal
        self.compact_revision = compact_revision


encode_message: Final[Callable[[Any], bytes]] = msgspec.msgpack.Encoder().encode


def message_decoder(kind: type[M]) -> Callable[[bytes], M]:
    """Make a decoder for messages of a kind. It raises ValueError for any other bytes, whatever is wrong with them: so
    all members have one result."""
    decode = msgspec.msgpack.Decoder(kind).decode

    def read(data: bytes) -> M:
        try:
            return decode(data)
        except UNREADABLE as error:
            raise ValueError(f"no message of etcd: {error}") from None

    return read


# -- what only clients send --------------------------------------------------------------------------------------------


class MalformedError(UsageError):
    """An error for what is no message of etcd."""


class ClientMessage(msgspec.Struct):
    """A message that only clients send, by the names of etcd: as JSON (`protobuf_json`) or as protobuf (`protobuf`)."""


class NoRequest(ClientMessage):
    """The request of calls that say nothing but their name."""


class ReadRequest(RangeRequest, frozen=True, tag=0):
    """serializable: any member may answer, perhaps with the past."""

    serializable: bool = False


class CompactionRequest(ClientMessage):
    """Forget what was before `revision`."""

    revision: int = 0


class LeaseGrantRequest(ClientMessage):
    """Begin a lease of so many seconds.

    Attributes:
        ID: 0 has one drawn.
    """

    TTL: int = 0
    ID: int = 0


class LeaseRequest(ClientMessage):
    """The request of all other calls about a lease.

    Attributes:
        keys: whether to answer those that go with it.
    """

    ID: int = 0
    keys: bool = False


class LockRequest(ClientMessage):
    """Wait for the lock `name`, which goes with the lease; 0: with one of a minute."""

    name: bytes = b""
    lease: int = 0


class UnlockRequest(ClientMessage):
    """key: which the answer to LockRequest has named."""

    key: bytes = b""


class CampaignRequest(ClientMessage):
    """A request to lead the election `name`, otherwise as LockRequest.

    Attributes:
        value: what others see then.
    """

    name: bytes = b""
    lease: int = 0
    value: bytes = b""


class LeaderKey(ClientMessage):
    """The key of a leader, as the answer to CampaignRequest has it.

    Attributes:
        rev: the revision at which its key came.
    """

    name: bytes = b""
    key: bytes = b""
    rev: int = 0
    lease: int = 0


class ProclaimRequest(ClientMessage):
    """Have others see another value."""

    leader: LeaderKey | None = None
    value: bytes = b""


class ResignRequest(ClientMessage):
    """Lead no longer."""

    leader: LeaderKey | None = None


class LeaderRequest(ClientMessage):
    """A question for the leader of the election `name`."""

    name: bytes = b""


class AlarmAction(IntEnum):
    """The actions that a request about alarms can ask for."""

    GET = 0
    ACTIVATE = 1
    DEACTIVATE = 2


class AlarmRequest(ClientMessage):
    """A request about etcd's alarms, of which none is ever there."""

    action: AlarmAction = AlarmAction.GET


class CompareRequest(ClientMessage):
    """A comparison as it comes: what is wanted has a name of its own for each target."""

    key: bytes = b""
    range_end: bytes = b""
    target: CompareTarget = CompareTarget.VERSION
    result: CompareResult = CompareResult.EQUAL
    version: int = 0
    create_revision: int = 0
    mod_revision: int = 0
    value: bytes = b""
    lease: int = 0


_WANTED: Final = {
    CompareTarget.VERSION: "version",
    CompareTarget.CREATE: "create_revision",
    CompareTarget.MOD: "mod_revision",
    CompareTarget.VALUE: "value",
    CompareTarget.LEASE: "lease",
}


def comparison(asked: CompareRequest) -> Compare:
    """Make the comparison that the cluster takes."""
    return Compare(asked.key, asked.target, asked.result, getattr(asked, _WANTED[asked.target]), asked.range_end)


class OperationRequest(ClientMessage):
    """An operation of a transaction as it comes: one of these."""

    request_range: RangeRequest | None = None
    request_put: PutRequest | None = None
    request_delete_range: DeleteRangeRequest | None = None
    request_txn: TxnRequest | None = None


def operation(asked: OperationRequest) -> RequestOp:
    """Make the operation that the cluster takes. Raises EtcdError and MalformedError unless it is exactly one."""
    found = [each for each in msgspec.structs.astuple(asked) if each is not None]
    if not found:
        raise EtcdError(EtcdRefusal.KEY_NOT_FOUND)  # as etcd says
    if len(found) > 1:
        raise MalformedError(f"one of {', '.join(asked.__struct_fields__)} is expected")
    only: RequestOp = found[0]
    return only


# -- ranges of keys ----------------------------------------------------------------------------------------------------


Span = tuple[bytes, bytes]  # key and range_end

_FIELDS: Final = {
    SortTarget.KEY: "key",
    SortTarget.VERSION: "version",
    SortTarget.CREATE: "create_revision",
    SortTarget.MOD: "mod_revision",
    SortTarget.VALUE: "value",
}


def covers(key: bytes, range_end: bytes, each: bytes) -> bool:
    """Whether a range holds the key `each`."""
    if not range_end:
        return each == key
    return key <= each and (range_end == EVERYTHING or each < range_end)


def plain(request: RangeRequest) -> RangeRequest:
    """Return the request to ask in order of the keys, so that `arrange` can make the answer of it.

    The state machine answers in that order. Any other order needs every record of the range. One quirk of etcd is kept:
    if a request names a target but no order, etcd sorts only the first `limit` + 1 records.
    """
    has_bounds = any(_bounds(request))
    limit = max(request.limit, 0)
    if request.sort_order or has_bounds:
        limit = 0
    elif limit and request.sort_target:
        limit += 1
    return RangeRequest(
        request.key,
        request.range_end,
        limit=limit,
        revision=request.revision,
        keys_only=request.keys_only and request.sort_target != SortTarget.VALUE,
        count_only=request.count_only,
    )


def arrange(request: RangeRequest, kvs: Sequence[KeyValue], more: bool) -> tuple[tuple[KeyValue, ...], bool]:
    """The records of the answer, and whether there are more: from those that `plain` asks for."""
    if any(_bounds(request)):
        kvs = [each for each in kvs if _is_within(request, each)]
    if request.sort_order or request.sort_target:
        kvs = sorted(kvs, key=attrgetter(_FIELDS[request.sort_target]), reverse=request.sort_order == SortOrder.DESCEND)
    if 0 < request.limit < len(kvs):
        kvs = kvs[: request.limit]
        more = True
    if request.keys_only and request.sort_target == SortTarget.VALUE:
        kvs = [without_value(each) for each in kvs]
    return tuple(kvs), more


def without_value(kv: KeyValue) -> KeyValue:
    """The record, but for its value."""
    return KeyValue(kv.key, b"", kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def _bounds(request: RangeRequest) -> tuple[int, ...]:
    return (
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    )


def _is_within(request: RangeRequest, kv: KeyValue) -> bool:
    return request.min_mod_revision <= kv.mod_revision <= (
        request.max_mod_revision or kv.mod_revision
    ) and request.min_create_revision <= kv.create_revision <= (request.max_create_revision or kv.create_revision)


# -- what etcd refuses before it looks at its data ---------------------------------------------------------------------


OPERATIONS_MAX: Final = 128
"""In each part of a transaction; in those within it, as many as it leaves of that."""


def check_request(request: RequestOp) -> None:
    """Raise EtcdError for a request that etcd refuses, whatever there is."""
    _check(request, OPERATIONS_MAX, 1)
    if isinstance(request, TxnRequest):
        _check_writes(request.success)
        _check_writes(request.failure)


def _check(request: RequestOp, operations_max: int, level: int) -> None:
    if isinstance(request, TxnRequest):
        count = max(len(request.compare), len(request.success), len(request.failure))
        if count > operations_max or level > LEVELS_MAX:
            raise EtcdError(EtcdRefusal.TOO_MANY_OPERATIONS)
        if not all(compare.key for compare in request.compare):
            raise EtcdError(EtcdRefusal.NO_KEY)
        for each in (*request.success, *request.failure):
            _check(each, operations_max - count, level + 1)
    elif not request.key:
        raise EtcdError(EtcdRefusal.NO_KEY)
    elif isinstance(request, PutRequest):
        if request.ignore_value and request.value:
            raise EtcdError(EtcdRefusal.VALUE_PROVIDED)
        if request.ignore_lease and request.lease:
            raise EtcdError(EtcdRefusal.LEASE_PROVIDED)


def _check_writes(requests: Sequence[RequestOp]) -> tuple[set[bytes], list[Span]]:
    """Return what is put, and what is deleted. Raise EtcdError if a key is put twice at one revision, or deleted, too.

    As etcd, this looks at the transactions among `requests` first, and at what they delete only from there on.
    """
    puts: set[bytes] = set()
    deletes: list[Span] = [(each.key, each.range_end) for each in requests if isinstance(each, DeleteRangeRequest)]

    def add(new: set[bytes]) -> None:
        if not puts.isdisjoint(new) or any(covers(*span, key) for span in deletes for key in new):
            raise EtcdError(EtcdRefusal.DUPLICATE_KEY)
        puts.update(new)

    for request in requests:
        if isinstance(request, TxnRequest):
            (first, first_gone), (second, second_gone) = map(_check_writes, (request.success, request.failure))
            add(first | second)
            deletes += first_gone + second_gone
    for request in requests:
        if isinstance(request, PutRequest):
            add({request.key})
    return puts, deletes
