"""etcd's requests and responses, and the rules that do not depend on stored data: validation, filtering, sorting.

The defaults are etcd's: 0, b"", False and the empty tuple. In the log and on the wire, a message is an array of its
fields. New fields must therefore come last and have a default, and field names are not stored.

A `ClientMessage` is never written to the log.

Source: etcd 3.4 and 3.5, `rpc.proto`, `kv.proto`, `v3lock.proto` and `v3election.proto`; etcd 3.4,
`applierV3backend.Range` and `etcdserver/api/v3rpc/key.go`.
"""

from collections.abc import Callable, Sequence
from enum import Enum, IntEnum
from operator import attrgetter
from typing import Any, Final, TypeVar

import msgspec

from copycat.errors import UsageError
from copycat.io.msgpack import DECODE_ERRORS

M = TypeVar("M")

UNBOUNDED_RANGE_END: Final = b"\0"
"""The `range_end` that selects all keys from `key` onwards. If `key` has this value too, all keys are selected."""

TXN_DEPTH_MAX: Final = 16
"""The maximum nesting depth of transactions. It is low enough never to reach Python's recursion limit."""


class SortOrder(IntEnum):
    """The sort order of the records in a range response."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    """The field by which the records in a range response are sorted."""

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class CompareResult(IntEnum):
    """The operator of a transaction's comparison, with the stored value on the left and the operand on the right."""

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
    """The base class of the etcd messages that the state machine receives and returns, encoded as arrays."""


class KeyValue(EtcdMessage, frozen=True):
    """A record in the store: a key with its value and metadata.

    Attributes:
        create_revision: The revision at which the key was created.
        mod_revision: The revision at which the key was last written.
        version: The number of times the key was written since its creation, starting at 1.
        lease: The id of the lease that the key is attached to, or 0 for none.
    """

    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


class KeyEvent(EtcdMessage, frozen=True):
    """A change to one key, as reported to watches.

    Attributes:
        kv: The record after the change. For a deletion, only `key` and `mod_revision` are set.
        prev_kv: The record before the change, or None if the key is new.
    """

    kv: KeyValue
    prev_kv: KeyValue | None = None

    @property
    def is_delete(self) -> bool:
        """Whether the key was deleted."""
        return not self.kv.version


class RangeRequest(EtcdMessage, frozen=True, tag=0):
    """A request to read one key or a range of keys.

    The four `min_` and `max_` fields filter the records by revision, and 0 means no bound. Records that are filtered
    out are still included in the response's `count`.

    Attributes:
        key: The key to read, or the first key of the range.
        range_end: The exclusive end of the range. b"" selects only `key`, and UNBOUNDED_RANGE_END selects all keys from
            `key` onwards.
        limit: The maximum number of records to return. 0 means no limit.
        revision: The revision at which to read. 0 means the current revision.
        sort_order: The direction of sorting. With NONE and another target than KEY, etcd sorts only the first `limit` +
            1 keys.
        sort_target: The field to sort by. By default, records are sorted by key.
        keys_only: Whether to omit the values.
        count_only: Whether to omit the records, and return only their count.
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
    """A request to write the value of a key.

    Attributes:
        lease: The id of the lease to attach the key to, or 0 for none.
        prev_kv: Whether to return the previous record.
        ignore_value: Whether to keep the current value. The key must exist, and `value` must be empty.
        ignore_lease: Whether to keep the current lease. The key must exist, and `lease` must be 0.
    """

    key: bytes
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class DeleteRangeRequest(EtcdMessage, frozen=True, tag=2):
    """A request to delete one key or a range of keys, which is specified as in `RangeRequest`.

    Attributes:
        prev_kv: Whether to return the deleted records.
    """

    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False


class Compare(EtcdMessage, frozen=True):
    """A condition of a transaction, which compares the field `target` of a key's record with a given value.

    Attributes:
        result: The comparison operator.
        wanted: The value to compare with: bytes for the target VALUE, and otherwise an integer.
        range_end: If set, the condition must hold for every record in the range. If no record exists, numeric fields
            count as 0, and any comparison of VALUE is false.
    """

    key: bytes
    target: CompareTarget = CompareTarget.VERSION
    result: CompareResult = CompareResult.EQUAL
    wanted: int | bytes = 0
    range_end: bytes = b""


class TxnRequest(EtcdMessage, frozen=True, tag=3):
    """A transaction, which runs `success` in order if all comparisons hold, and otherwise `failure`.

    It is applied atomically, at one revision. All branches, including those of nested transactions, are chosen from the
    state before the transaction. Reads see the earlier writes of the same transaction.
    """

    compare: tuple[Compare, ...] = ()
    success: tuple["RequestOp", ...] = ()
    failure: tuple["RequestOp", ...] = ()

    @property
    def writes(self) -> bool:
        """Whether either branch of the transaction contains a put or a delete."""
        return any(
            op.writes if isinstance(op, TxnRequest) else not isinstance(op, RangeRequest)
            for op in (*self.success, *self.failure)
        )


RequestOp = RangeRequest | PutRequest | DeleteRangeRequest | TxnRequest


class RangeResponse(EtcdMessage, frozen=True, tag=0):
    """The response to a `RangeRequest`.

    Attributes:
        revision: The store's current revision, as in every response. Within a transaction, it includes the
            transaction's writes so far.
        kvs: The records.
        more: Whether `limit` has cut off further records.
        count: The number of keys in the range, regardless of `limit` and the revision filters.
    """

    revision: int
    kvs: tuple[KeyValue, ...] = ()
    more: bool = False
    count: int = 0


class PutResponse(EtcdMessage, frozen=True, tag=1):
    """The response to a `PutRequest`.

    Attributes:
        prev_kv: The previous record, if it was requested.
    """

    revision: int
    prev_kv: KeyValue | None = None


class DeleteRangeResponse(EtcdMessage, frozen=True, tag=2):
    """The response to a `DeleteRangeRequest`.

    Attributes:
        deleted: The number of keys that were deleted.
        prev_kvs: The deleted records, if they were requested.
    """

    revision: int
    deleted: int = 0
    prev_kvs: tuple[KeyValue, ...] = ()


class TxnResponse(EtcdMessage, frozen=True, tag=3):
    """The response to a `TxnRequest`.

    Attributes:
        succeeded: Whether all comparisons held.
        responses: The response to each operation of the branch that was executed.
    """

    revision: int
    succeeded: bool = False
    responses: tuple["ResponseOp", ...] = ()


ResponseOp = RangeResponse | PutResponse | DeleteRangeResponse | TxnResponse


Message = dict[str, Any]
"""A response as a dict, keyed by etcd's field names. Fields that are zero or empty are not sent."""


def response_fields(response: ResponseOp) -> Message:
    """Return all fields of a response except `revision`, keyed by etcd's field names."""
    return {name: getattr(response, name) for name in response.__struct_fields__ if name != "revision"}


class CompactionResponse(EtcdMessage, frozen=True):
    """The response to a compaction, which discards the history before a revision."""

    revision: int


class LeaseResponse(EtcdMessage, frozen=True):
    """The response to granting, renewing or revoking a lease.

    Attributes:
        ttl: The seconds until the lease expires, or 0 if it does not exist.
    """

    revision: int
    ttl: int = 0


class TimeToLiveResponse(EtcdMessage, frozen=True):
    """The response to a query for the remaining time of a lease.

    Attributes:
        ttl: The seconds until the lease expires, or -1 if it does not exist.
        granted_ttl: The TTL with which the lease was granted, and to which each keep-alive resets it.
        keys: The keys that are attached to the lease, sorted.
    """

    revision: int
    ttl: int = -1
    granted_ttl: int = 0
    keys: tuple[bytes, ...] = ()


class LeasesResponse(EtcdMessage, frozen=True):
    """The response to a request to list all leases.

    Attributes:
        ids: The lease ids, ordered by expiry time.
    """

    revision: int
    ids: tuple[int, ...] = ()


class UrlsResponse(EtcdMessage, frozen=True):
    """The response to a query for the client URLs of the members' etcd gateways.

    Attributes:
        urls: The URLs by member id, for each member that has announced a gateway.
    """

    revision: int
    urls: dict[str, tuple[str, ...]] = {}


class SizeResponse(EtcdMessage, frozen=True):
    """The response to a query for the size of the store.

    Attributes:
        size_bytes: The total size of all keys and values.
    """

    revision: int
    size_bytes: int = 0


class GrpcStatusCode(IntEnum):
    """The gRPC status codes that the gateway returns to clients."""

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
    """A reason for refusing an etcd request. A refused request has no effect.

    Attributes:
        number: The integer that the state machine returns to report this refusal. It is 0 for a refusal that is
            detected before the request is sent to the cluster.
        code: The gRPC status code.
        text: etcd's own error text, which clients compare.
    """

    FUTURE_REVISION = 1, GrpcStatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"
    COMPACTED = 2, GrpcStatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
    LEASE_NOT_FOUND = 3, GrpcStatusCode.NOT_FOUND, "etcdserver: requested lease not found"
    LEASE_EXISTS = 4, GrpcStatusCode.FAILED_PRECONDITION, "etcdserver: lease already exists"
    KEY_NOT_FOUND = 5, GrpcStatusCode.INVALID_ARGUMENT, "etcdserver: key not found"
    NO_KEY = 0, GrpcStatusCode.INVALID_ARGUMENT, "etcdserver: key is not provided"
    VALUE_PROVIDED = 0, GrpcStatusCode.INVALID_ARGUMENT, "etcdserver: value is provided"
    LEASE_PROVIDED = 0, GrpcStatusCode.INVALID_ARGUMENT, "etcdserver: lease is provided"
    TOO_MANY_OPERATIONS = 0, GrpcStatusCode.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"
    DUPLICATE_KEY = 0, GrpcStatusCode.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"
    TTL_TOO_LARGE = 0, GrpcStatusCode.OUT_OF_RANGE, "etcdserver: too large lease TTL"

    def __init__(self, number: int, code: GrpcStatusCode, text: str) -> None:
        self.number = number
        self.code = code
        self.text = text


class EtcdError(UsageError):
    """A request was refused and had no effect. The message is etcd's own error text.

    Args:
        refusal: The reason, which includes the gRPC status code.
        compact_revision: If the requested changes were compacted, the first revision that can be watched. Otherwise 0.
    """

    def __init__(self, refusal: EtcdRefusal, *, compact_revision: int = 0) -> None:
        super().__init__(refusal.text)
        self.refusal = refusal
        self.compact_revision = compact_revision


encode_message: Final[Callable[[EtcdMessage], bytes]] = msgspec.msgpack.Encoder().encode


def message_decoder(message_type: type[M]) -> Callable[[bytes], M]:
    """Return a function that decodes MessagePack bytes into a message of the given type.

    The function raises ValueError for all invalid input, whatever the cause, so that every member gets the same result.
    """
    decode = msgspec.msgpack.Decoder(message_type).decode

    def read(data: bytes) -> M:
        try:
            return decode(data)
        except DECODE_ERRORS as error:
            raise ValueError(f"no message of etcd: {error}") from None

    return read


# -- messages that only clients send -----------------------------------------------------------------------------------


class MalformedError(UsageError):
    """A client's request is not a valid etcd message."""


class ClientMessage(msgspec.Struct):
    """The base class of requests that the gateway decodes from JSON or protobuf, but never writes to the log.

    The fields have etcd's names.
    """


class EmptyRequest(ClientMessage):
    """The request of an RPC that takes no arguments."""


class ClientRangeRequest(RangeRequest, frozen=True, tag=0):
    """A range request as an etcd client sends it, including the consistency option.

    Attributes:
        serializable: Whether any member may serve the read, possibly with stale data.
    """

    serializable: bool = False


class CompactionRequest(ClientMessage):
    """A request to discard the history before `revision`."""

    revision: int = 0


class LeaseGrantRequest(ClientMessage):
    """A request to create a lease.

    Attributes:
        TTL: The lease's time to live in seconds.
        ID: The id of the lease. With 0, the gateway picks a random id.
    """

    TTL: int = 0
    ID: int = 0


class LeaseRequest(ClientMessage):
    """A request to revoke, renew or inspect an existing lease.

    Attributes:
        keys: Whether to return the keys that are attached to the lease.
    """

    ID: int = 0
    keys: bool = False


class LockRequest(ClientMessage):
    """A request to acquire the lock `name`, and to hold it at most until `lease` expires.

    If `lease` is 0, the gateway creates a lease of one minute.
    """

    name: bytes = b""
    lease: int = 0


class UnlockRequest(ClientMessage):
    """A request to release a lock.

    Attributes:
        key: The key that was returned in the response to the `LockRequest`.
    """

    key: bytes = b""


class CampaignRequest(ClientMessage):
    """A request to become the leader of the election `name`. `lease` works as in `LockRequest`.

    Attributes:
        value: The value that observers see once the caller is the leader.
    """

    name: bytes = b""
    lease: int = 0
    value: bytes = b""


class LeaderKey(ClientMessage):
    """Identifies the leader of an election, as returned in the response to a `CampaignRequest`.

    Attributes:
        rev: The revision at which the leader's key was created.
    """

    name: bytes = b""
    key: bytes = b""
    rev: int = 0
    lease: int = 0


class ProclaimRequest(ClientMessage):
    """A request from an election's leader to publish a new value."""

    leader: LeaderKey | None = None
    value: bytes = b""


class ResignRequest(ClientMessage):
    """A request from an election's leader to give up its leadership."""

    leader: LeaderKey | None = None


class LeaderRequest(ClientMessage):
    """A request for the current leader of the election `name`."""

    name: bytes = b""


class AlarmAction(IntEnum):
    """The action of an `AlarmRequest`."""

    GET = 0
    ACTIVATE = 1
    DEACTIVATE = 2


class AlarmRequest(ClientMessage):
    """A request to list or change etcd's alarms. Copycat never raises an alarm."""

    action: AlarmAction = AlarmAction.GET


class CompareRequest(ClientMessage):
    """A comparison as an etcd client sends it, with a separate operand field for each target."""

    key: bytes = b""
    range_end: bytes = b""
    target: CompareTarget = CompareTarget.VERSION
    result: CompareResult = CompareResult.EQUAL
    version: int = 0
    create_revision: int = 0
    mod_revision: int = 0
    value: bytes = b""
    lease: int = 0


_OPERAND_FIELD_BY_TARGET: Final = {
    CompareTarget.VERSION: "version",
    CompareTarget.CREATE: "create_revision",
    CompareTarget.MOD: "mod_revision",
    CompareTarget.VALUE: "value",
    CompareTarget.LEASE: "lease",
}


def to_compare(request: CompareRequest) -> Compare:
    """Convert a client's comparison to the `Compare` message that the state machine accepts."""
    return Compare(
        request.key,
        request.target,
        request.result,
        getattr(request, _OPERAND_FIELD_BY_TARGET[request.target]),
        request.range_end,
    )


class OperationRequest(ClientMessage):
    """An operation of a transaction as an etcd client sends it. Exactly one field must be set."""

    request_range: RangeRequest | None = None
    request_put: PutRequest | None = None
    request_delete_range: DeleteRangeRequest | None = None
    request_txn: TxnRequest | None = None


def to_request_op(request: OperationRequest) -> RequestOp:
    """Return the single request that a client's transaction operation contains.

    Raises:
        EtcdError: If no field is set.
        MalformedError: If more than one field is set.
    """
    found = [each for each in msgspec.structs.astuple(request) if each is not None]
    if not found:
        raise EtcdError(EtcdRefusal.KEY_NOT_FOUND)  # etcd returns this error too
    if len(found) > 1:
        raise MalformedError(f"one of {', '.join(request.__struct_fields__)} is expected")
    only: RequestOp = found[0]
    return only


# -- ranges of keys ----------------------------------------------------------------------------------------------------


KeyRange = tuple[bytes, bytes]  # key and range_end

_FIELD_BY_SORT_TARGET: Final = {
    SortTarget.KEY: "key",
    SortTarget.VERSION: "version",
    SortTarget.CREATE: "create_revision",
    SortTarget.MOD: "mod_revision",
    SortTarget.VALUE: "value",
}


def range_contains(key: bytes, range_end: bytes, candidate: bytes) -> bool:
    """Whether the key `candidate` lies in the range that `key` and `range_end` specify."""
    if not range_end:
        return candidate == key
    return key <= candidate and (range_end == UNBOUNDED_RANGE_END or candidate < range_end)


def to_key_order_request(request: RangeRequest) -> RangeRequest:
    """Simplify a range request so that it reads in key order. `filter_and_sort` then applies the removed options.

    The state machine returns records in key order, so any other order needs every record of the range. One quirk of
    etcd is kept: if a request names a sort target but no order, etcd sorts only the first `limit` + 1 records.
    """
    has_bounds = any(_revision_bounds(request))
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


def filter_and_sort(request: RangeRequest, kvs: Sequence[KeyValue], more: bool) -> tuple[tuple[KeyValue, ...], bool]:
    """Apply the revision filters, sort order and limit of a range request to records that were read in key order.

    Returns:
        The records for the response, and whether further records were cut off.
    """
    if any(_revision_bounds(request)):
        kvs = [each for each in kvs if _is_within_revision_bounds(request, each)]
    if request.sort_order or request.sort_target:
        kvs = sorted(
            kvs,
            key=attrgetter(_FIELD_BY_SORT_TARGET[request.sort_target]),
            reverse=request.sort_order == SortOrder.DESCEND,
        )
    if 0 < request.limit < len(kvs):
        kvs = kvs[: request.limit]
        more = True
    if request.keys_only and request.sort_target == SortTarget.VALUE:
        kvs = [copy_without_value(each) for each in kvs]
    return tuple(kvs), more


def copy_without_value(kv: KeyValue) -> KeyValue:
    """Return a copy of a record with an empty value."""
    return KeyValue(kv.key, b"", kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def _revision_bounds(request: RangeRequest) -> tuple[int, ...]:
    return (
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    )


def _is_within_revision_bounds(request: RangeRequest, kv: KeyValue) -> bool:
    return request.min_mod_revision <= kv.mod_revision <= (
        request.max_mod_revision or kv.mod_revision
    ) and request.min_create_revision <= kv.create_revision <= (request.max_create_revision or kv.create_revision)


# -- validation that needs no stored data ------------------------------------------------------------------------------


TXN_OPERATIONS_MAX: Final = 128
"""The maximum number of comparisons in a transaction, and of operations in each of its branches.

For a nested transaction, the limit is reduced by the number that its parent uses.
"""


def check_request(request: RequestOp) -> None:
    """Raise EtcdError for a request that etcd refuses regardless of the stored data."""
    _check_request_op(request, TXN_OPERATIONS_MAX, 1)
    if isinstance(request, TxnRequest):
        _check_duplicate_writes(request.success)
        _check_duplicate_writes(request.failure)


def _check_request_op(request: RequestOp, operations_max: int, level: int) -> None:
    if isinstance(request, TxnRequest):
        count = max(len(request.compare), len(request.success), len(request.failure))
        if count > operations_max or level > TXN_DEPTH_MAX:
            raise EtcdError(EtcdRefusal.TOO_MANY_OPERATIONS)
        if not all(compare.key for compare in request.compare):
            raise EtcdError(EtcdRefusal.NO_KEY)
        for each in (*request.success, *request.failure):
            _check_request_op(each, operations_max - count, level + 1)
    elif not request.key:
        raise EtcdError(EtcdRefusal.NO_KEY)
    elif isinstance(request, PutRequest):
        if request.ignore_value and request.value:
            raise EtcdError(EtcdRefusal.VALUE_PROVIDED)
        if request.ignore_lease and request.lease:
            raise EtcdError(EtcdRefusal.LEASE_PROVIDED)


def _check_duplicate_writes(requests: Sequence[RequestOp]) -> tuple[set[bytes], list[KeyRange]]:
    """Check a transaction branch for conflicting writes, and return the keys it puts and the ranges it deletes.

    Like etcd, this checks nested transactions first, and their deletions apply only to the puts that are checked later.

    Raises:
        EtcdError: If a key is put twice, or is both put and deleted.
    """
    puts: set[bytes] = set()
    deletes: list[KeyRange] = [(each.key, each.range_end) for each in requests if isinstance(each, DeleteRangeRequest)]

    def add(new: set[bytes]) -> None:
        if not puts.isdisjoint(new) or any(range_contains(*span, key) for span in deletes for key in new):
            raise EtcdError(EtcdRefusal.DUPLICATE_KEY)
        puts.update(new)

    for request in requests:
        if isinstance(request, TxnRequest):
            (first, first_deletes), (second, second_deletes) = map(
                _check_duplicate_writes, (request.success, request.failure)
            )
            add(first | second)
            deletes += first_deletes + second_deletes
    for request in requests:
        if isinstance(request, PutRequest):
            add({request.key})
    return puts, deletes
