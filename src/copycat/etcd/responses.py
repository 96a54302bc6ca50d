"""Encodes the responses of the etcd state machine, and calculates only the size of one that is too large.

A response is one bytes value, and a transaction can ask for the same records thousands of times. So the state machine
counts records as it finds them, instead of leaving that to the executor.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace

from copycat.etcd.messages import (
    EVERYTHING,
    EtcdMessage,
    KeyValue,
    RangeRequest,
    RangeResponse,
    SortOrder,
    SortTarget,
    arrange,
    encode_message,
    without_value,
)
from copycat.io.msgpack import READABLE_DEPTH_MAX, array_header, bytes_header
from copycat.io.sizes import PlainSize, encode_within
from copycat.resource.state import RESULT_BYTES_MAX, Oversized

RECORD_BYTES_MIN: Final = 9
"""An encoded record has at least so many bytes besides its key and value."""

BYTES_HEADER: Final = 5
"""The bytes that MessagePack writes before a large response."""

COPIED_BYTES_MAX: Final = 4 << 10
"""Up to this size, encoding a record is the quickest way to its size."""

SHORT_KEYS_MAX: Final = 32
"""Reading a range of so few keys is cheaper than summing a block."""

VIEWS_MAX: Final = 8
"""The sums of so many views are kept. Each takes about 60 bytes for a key."""

Read = Callable[[RangeRequest], RangeResponse]

_key: Final = attrgetter("key")

_WITHOUT_SELECTION: Final[dict[str, Any]] = {
    "key": b"",
    "range_end": b"",
    "limit": 0,
    "sort_order": SortOrder.NONE,
    "sort_target": SortTarget.KEY,
    "count_only": False,
}


def encode_response(response: EtcdMessage) -> bytes | Oversized:
    """Encode a response that may be too large."""
    data = encode_within(response, RESULT_BYTES_MAX)
    return Oversized(BYTES_HEADER + PlainSize(response, READABLE_DEPTH_MAX).size) if data is None else data


def _record_size(record: KeyValue) -> int:
    """Return the size of an encoded record, without copying a large one."""
    key_size = len(record.key)
    value_size = len(record.value)
    if key_size + value_size <= COPIED_BYTES_MAX:
        return len(encode_message(record))
    rest = len(encode_message(replace(record, key=b"", value=b""))) - 2 * len(bytes_header(0))
    return rest + len(bytes_header(key_size)) + key_size + len(bytes_header(value_size)) + value_size


class Keys(Protocol):
    """The part of `KeySpace` that a response needs."""

    revision: int

    def find(self, key: bytes, range_end: bytes, revision: int = 0) -> tuple[int, Iterable[KeyValue]]: ...

    def changed_keys(self, start: int) -> list[bytes]: ...

    def boundaries(self) -> list[bytes]: ...


class _Block(NamedTuple):
    """The keys between two boundaries, as a view has them.

    Attributes: keys: All of them, in order.

    Attributes:
        matches: Those whose revisions are within the bounds of the view.
        sums: The size of the records of the first 0, 1, 2, ... matches.
    """

    keys: list[bytes]
    matches: list[bytes]
    sums: list[int]


class _RangeSizes:
    """Calculates the sizes of the ranges of one transaction from prefix sums.

    The keys are divided into blocks. A block is summed when a range first needs it, and again after a write to it. A
    *view* is a request without its keys, limit and order: ranges with the same view share their blocks.
    """

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self._starts = [b"", *(key for key in keys.boundaries() if key > EVERYTHING)]
        self._ends = [*self._starts[1:], EVERYTHING]
        self._views: dict[RangeRequest, dict[int, _Block]] = {}
        self._changes_seen = 0
        self._known: dict[RangeRequest, tuple[RangeResponse, int]] = {}  # since the last write

    def measure(self, request: RangeRequest, read: Read) -> tuple[RangeResponse, int]:
        """Return the response to a range without its records, and the number of bytes that they would add."""
        self._forget_changed()
        known = self._known.get(request)
        if known is None:
            known = self._known[request] = self._calculate(request) or _without_records(read(request))
        return known

    def _forget_changed(self) -> None:
        changed = self._keys.changed_keys(self._changes_seen)
        if not changed:
            return
        self._changes_seen += len(changed)
        self._known.clear()
        numbers = {bisect_right(self._starts, key) - 1 for key in changed}
        for view, blocks in self._views.items():
            if not view.revision:
                for number in numbers:
                    blocks.pop(number, None)

    def _calculate(self, request: RangeRequest) -> tuple[RangeResponse, int] | None:
        """Return the same as `measure`, or None if the range is short, or its records depend on sorting."""
        key = request.key
        range_end = request.range_end
        is_open = range_end == EVERYTHING
        revision = request.revision if 0 < request.revision < self._keys.revision else 0
        if not is_open and range_end <= key:
            return None
        if not revision and (request.count_only or self._keys.find(key, range_end)[0] <= SHORT_KEYS_MAX):
            return None
        limit = max(request.limit, 0)
        view = replace(request, **_WITHOUT_SELECTION, revision=revision)
        first = bisect_right(self._starts, key) - 1
        last = len(self._starts) - 1 if is_open else bisect_left(self._starts, range_end) - 1
        count = 0
        matched = 0
        size = 0
        for number, (keys, matches, sums) in enumerate(self._blocks(view, first, last), first):
            start = 0
            end = len(matches)
            count += len(keys)
            if number == first:
                start = bisect_left(matches, key)
                count -= bisect_left(keys, key)
            if number == last and not is_open:
                end = bisect_left(matches, range_end)
                count -= len(keys) - bisect_left(keys, range_end)
            if not limit:
                size += sums[end] - sums[start]
            elif matched < limit:
                size += sums[min(end, start + limit - matched)] - sums[start]
            matched += end - start
        if request.count_only:
            return RangeResponse(self._keys.revision, count=count), 0
        more = 0 < limit < matched
        if more and (request.sort_target or request.sort_order == SortOrder.DESCEND):
            return None
        return RangeResponse(self._keys.revision, (), more, count), _array_growth(limit if more else matched) + size

    def _blocks(self, view: RangeRequest, first: int, last: int) -> list[_Block]:
        """Return the blocks from `first` to `last`, and sum those that are missing."""
        if view not in self._views and len(self._views) >= VIEWS_MAX:
            del self._views[next(iter(self._views))]
        blocks = self._views.setdefault(view, {})
        numbers = range(first, last + 1)
        for is_there, run in groupby(numbers, blocks.__contains__):
            if not is_there:
                blocks.update(self._sum(view, list(run)))
        return [blocks[number] for number in numbers]

    def _sum(self, view: RangeRequest, numbers: list[int]) -> Iterator[tuple[int, _Block]]:
        """Sum adjacent blocks. They are read together, because each read of the past goes through the history."""
        found = list(self._keys.find(self._starts[numbers[0]], self._ends[numbers[-1]], view.revision)[1])
        start = 0
        for number in numbers:
            end = len(found) if number == numbers[-1] else bisect_left(found, self._ends[number], key=_key)
            records = found[start:end]
            start = end
            matches = arrange(view, records, False)[0]
            sizes = map(_record_size, map(without_value, matches) if view.keys_only else matches)
            yield number, _Block(list(map(_key, records)), list(map(_key, matches)), [0, *accumulate(sizes)])


def _array_growth(count: int) -> int:
    """Return by how many bytes the header of an array exceeds that of an empty one."""
    return len(array_header(count)) - 1


def _size_of(records: tuple[KeyValue, ...]) -> int:
    return _array_growth(len(records)) + sum(map(_record_size, records))


def _without_records(response: RangeResponse) -> tuple[RangeResponse, int]:
    return replace(response, kvs=()), _size_of(response.kvs)


class ResponseBudget:
    """Counts the records of one response. Once they are too many to be sent, it keeps only their sizes."""

    __slots__ = ("_keys", "_omitted", "_size_min", "_sizes")

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self._sizes: _RangeSizes | None = None
        self._size_min = 0
        self._omitted = 0  # the bytes that the response lacks

    def take(self, records: tuple[KeyValue, ...]) -> tuple[KeyValue, ...]:
        """Return the records to put into the response: these, or none if the response is too large."""
        if not self._omitted:
            size = self._size_min
            for each in records:
                size += RECORD_BYTES_MIN + len(each.key) + len(each.value)
            if size <= RESULT_BYTES_MAX:
                self._size_min = size
                return records
        self._omitted += _size_of(records)
        return ()

    def take_one(self, record: KeyValue) -> KeyValue | None:
        """Return the record to put into the response, or None if the response is too large."""
        if self.take((record,)):
            return record
        self._omitted -= 1  # for the None
        return None

    def read(self, request: RangeRequest, read: Read) -> RangeResponse:
        """Return the response to a range, with the records that `take` returns.

        Args: request: The range.

        Args:
            read: Returns the whole response. Once records are omitted, it is called only where sums do not help.
        """
        if not self._omitted:
            response = read(request)
            return response if self.take(response.kvs) is response.kvs else replace(response, kvs=())
        if self._sizes is None:
            self._sizes = _RangeSizes(self._keys)
        response, size = self._sizes.measure(request, read)
        self._omitted += size
        return response

    def encode(self, response: EtcdMessage) -> bytes | Oversized:
        """Encode the response whose records came from this budget."""
        data = encode_message(response)
        return Oversized(BYTES_HEADER + len(data) + self._omitted) if self._omitted else data
