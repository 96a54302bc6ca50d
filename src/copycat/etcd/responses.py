"""Encodes the responses of the etcd state machine. For an oversized response, it computes only the size.

A response is a single bytes value, and a transaction can request the same records thousands of times. The state machine
therefore adds up record sizes as it reads them, instead of leaving the size check to the executor.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace

from copycat.etcd.messages import (
    UNBOUNDED_RANGE_END,
    EtcdMessage,
    KeyValue,
    RangeRequest,
    RangeResponse,
    SortOrder,
    SortTarget,
    copy_without_value,
    encode_message,
    filter_and_sort,
)
from copycat.io.msgpack import READABLE_DEPTH_MAX, array_header, bytes_header
from copycat.io.sizes import MessagePackSizeCalculator, encode_if_fits
from copycat.resource.state import RESULT_BYTES_MAX, OversizedValue

RECORD_OVERHEAD_BYTES_MIN: Final = 9
"""The minimum number of bytes that an encoded record needs in addition to its key and value."""

BIN32_HEADER_BYTES: Final = 5
"""The size of the header that MessagePack writes before a large bytes value."""

SMALL_RECORD_BYTES_MAX: Final = 4 << 10
"""The record size up to which encoding the record is the fastest way to find its encoded size."""

SHORT_RANGE_KEYS_MAX: Final = 32
"""A range with at most this many keys is measured by reading its records.

The encoded size of a longer range is computed from prefix sums, which pays off only for many keys.
"""

CACHED_VIEWS_MAX: Final = 8
"""The maximum number of distinct range filters for which prefix sums of record sizes are cached.

A filter consists of a range request's options other than its keys, limit and order. The cache of each filter takes
about 60 bytes per key.
"""

RangeReader = Callable[[RangeRequest], RangeResponse]

_get_key: Final = attrgetter("key")

_NON_FILTER_FIELD_DEFAULTS: Final[dict[str, Any]] = {
    "key": b"",
    "range_end": b"",
    "limit": 0,
    "sort_order": SortOrder.NONE,
    "sort_target": SortTarget.KEY,
    "count_only": False,
}


def encode_response(response: EtcdMessage) -> bytes | OversizedValue:
    """Encode a response, or return an `OversizedValue` with its size if it exceeds the result limit."""
    data = encode_if_fits(response, RESULT_BYTES_MAX)
    return (
        OversizedValue(BIN32_HEADER_BYTES + MessagePackSizeCalculator(response, READABLE_DEPTH_MAX).size)
        if data is None
        else data
    )


def _record_size(record: KeyValue) -> int:
    """Return the encoded size of a record, without copying a large key or value."""
    key_size = len(record.key)
    value_size = len(record.value)
    if key_size + value_size <= SMALL_RECORD_BYTES_MAX:
        return len(encode_message(record))
    rest = len(encode_message(replace(record, key=b"", value=b""))) - 2 * len(bytes_header(0))
    return rest + len(bytes_header(key_size)) + key_size + len(bytes_header(value_size)) + value_size


class KeySpaceReader(Protocol):
    """The methods of `KeySpace` that are needed to compute the size of a response."""

    revision: int

    def find(self, key: bytes, range_end: bytes, revision: int = 0) -> tuple[int, Iterable[KeyValue]]: ...

    def changed_keys(self, start: int) -> list[bytes]: ...

    def key_block_boundaries(self) -> list[bytes]: ...


class _KeyBlock(NamedTuple):
    """A run of consecutive keys, with the cumulative encoded sizes of the records that pass a range's filters.

    Attributes:
        keys: All keys of the run, in order.
        matching_keys: The keys whose revisions are within the filters' bounds.
        prefix_sums: The total encoded size of the first 0, 1, 2, ... matching records.
    """

    keys: list[bytes]
    matching_keys: list[bytes]
    prefix_sums: list[int]


class _RangeSizeCalculator:
    """Calculates the encoded sizes of one transaction's range responses from prefix sums of record sizes.

    The keys are divided into blocks. The sums of a block are computed when a range first needs them, and again after a
    write to the block. Ranges share their blocks if they have the same *filter* (or view): the same options apart from
    keys, limit and order.
    """

    def __init__(self, keys: KeySpaceReader) -> None:
        self._keys = keys
        self._block_starts = [b"", *(key for key in keys.key_block_boundaries() if key > UNBOUNDED_RANGE_END)]
        self._block_ends = [*self._block_starts[1:], UNBOUNDED_RANGE_END]
        self._blocks_by_filter: dict[RangeRequest, dict[int, _KeyBlock]] = {}
        self._processed_change_count = 0
        self._cached_results: dict[RangeRequest, tuple[RangeResponse, int]] = {}  # since the last write

    def measure(self, request: RangeRequest, read: RangeReader) -> tuple[RangeResponse, int]:
        """Return the response to a range without its records, and the encoded size that the records would add."""
        self._invalidate_changed_blocks()
        known = self._cached_results.get(request)
        if known is None:
            known = self._cached_results[request] = self._measure_from_prefix_sums(
                request
            ) or _strip_and_measure_records(read(request))
        return known

    def _invalidate_changed_blocks(self) -> None:
        changed = self._keys.changed_keys(self._processed_change_count)
        if not changed:
            return
        self._processed_change_count += len(changed)
        self._cached_results.clear()
        numbers = {bisect_right(self._block_starts, key) - 1 for key in changed}
        for view, blocks in self._blocks_by_filter.items():
            if not view.revision:
                for number in numbers:
                    blocks.pop(number, None)

    def _measure_from_prefix_sums(self, request: RangeRequest) -> tuple[RangeResponse, int] | None:
        """Compute the result of `measure` from prefix sums, or return None if the range must be read instead.

        That is the case if the range is short, or if sorting decides which records are within its limit.
        """
        key = request.key
        range_end = request.range_end
        is_open = range_end == UNBOUNDED_RANGE_END
        revision = request.revision if 0 < request.revision < self._keys.revision else 0
        if not is_open and range_end <= key:
            return None
        if not revision and (request.count_only or self._keys.find(key, range_end)[0] <= SHORT_RANGE_KEYS_MAX):
            return None
        limit = max(request.limit, 0)
        view = replace(request, **_NON_FILTER_FIELD_DEFAULTS, revision=revision)
        first = bisect_right(self._block_starts, key) - 1
        last = len(self._block_starts) - 1 if is_open else bisect_left(self._block_starts, range_end) - 1
        count = 0
        matched = 0
        size = 0
        for number, (keys, matches, sums) in enumerate(self._get_key_blocks(view, first, last), first):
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
        return RangeResponse(self._keys.revision, (), more, count), _extra_array_header_bytes(
            limit if more else matched
        ) + size

    def _get_key_blocks(self, view: RangeRequest, first: int, last: int) -> list[_KeyBlock]:
        """Return the key blocks numbered `first` to `last`, and compute the prefix sums of those not yet cached."""
        if view not in self._blocks_by_filter and len(self._blocks_by_filter) >= CACHED_VIEWS_MAX:
            del self._blocks_by_filter[next(iter(self._blocks_by_filter))]
        blocks = self._blocks_by_filter.setdefault(view, {})
        numbers = range(first, last + 1)
        for is_there, run in groupby(numbers, blocks.__contains__):
            if not is_there:
                blocks.update(self._build_blocks(view, list(run)))
        return [blocks[number] for number in numbers]

    def _build_blocks(self, view: RangeRequest, numbers: list[int]) -> Iterator[tuple[int, _KeyBlock]]:
        """Compute the prefix sums of adjacent key blocks, and yield each block with its number.

        The blocks are read together, because every read at an old revision scans the history.
        """
        found = list(self._keys.find(self._block_starts[numbers[0]], self._block_ends[numbers[-1]], view.revision)[1])
        start = 0
        for number in numbers:
            end = len(found) if number == numbers[-1] else bisect_left(found, self._block_ends[number], key=_get_key)
            records = found[start:end]
            start = end
            matches = filter_and_sort(view, records, False)[0]
            sizes = map(_record_size, map(copy_without_value, matches) if view.keys_only else matches)
            yield number, _KeyBlock(list(map(_get_key, records)), list(map(_get_key, matches)), [0, *accumulate(sizes)])


def _extra_array_header_bytes(count: int) -> int:
    """Return how many bytes longer the MessagePack header for `count` items is than that of an empty array."""
    return len(array_header(count)) - 1


def _records_size_bytes(records: tuple[KeyValue, ...]) -> int:
    return _extra_array_header_bytes(len(records)) + sum(map(_record_size, records))


def _strip_and_measure_records(response: RangeResponse) -> tuple[RangeResponse, int]:
    return replace(response, kvs=()), _records_size_bytes(response.kvs)


class ResponseBudget:
    """Tracks the total size of the records in one response, and drops records once the size limit is exceeded.

    The sizes of the dropped records are still counted, so that the size of the complete response is known.
    """

    __slots__ = ("_included_bytes_lower_bound", "_keys", "_omitted_bytes", "_size_calculator")

    def __init__(self, keys: KeySpaceReader) -> None:
        self._keys = keys
        self._size_calculator: _RangeSizeCalculator | None = None
        self._included_bytes_lower_bound = 0
        self._omitted_bytes = 0

    def keep_records_if_fit(self, records: tuple[KeyValue, ...]) -> tuple[KeyValue, ...]:
        """Return `records` if they fit into the response. Otherwise count their size as omitted, and return `()`."""
        if not self._omitted_bytes:
            size = self._included_bytes_lower_bound
            for each in records:
                size += RECORD_OVERHEAD_BYTES_MIN + len(each.key) + len(each.value)
            if size <= RESULT_BYTES_MAX:
                self._included_bytes_lower_bound = size
                return records
        self._omitted_bytes += _records_size_bytes(records)
        return ()

    def keep_record_if_fits(self, record: KeyValue) -> KeyValue | None:
        """Return `record` if it fits into the response. Otherwise count its size as omitted bytes, and return None."""
        if self.keep_records_if_fit((record,)):
            return record
        self._omitted_bytes -= 1  # the None that replaces the record takes one byte
        return None

    def read(self, request: RangeRequest, read: RangeReader) -> RangeResponse:
        """Return the response to a range request, without its records if they do not fit.

        Args:
            request: The range to read.
            read: Returns the complete response. After the limit is exceeded, it is called only if prefix sums cannot
                give the size.
        """
        if not self._omitted_bytes:
            response = read(request)
            return response if self.keep_records_if_fit(response.kvs) is response.kvs else replace(response, kvs=())
        if self._size_calculator is None:
            self._size_calculator = _RangeSizeCalculator(self._keys)
        response, size = self._size_calculator.measure(request, read)
        self._omitted_bytes += size
        return response

    def encode(self, response: EtcdMessage) -> bytes | OversizedValue:
        """Encode the final response, or return an `OversizedValue` with its full size if records were dropped."""
        data = encode_message(response)
        return OversizedValue(BIN32_HEADER_BYTES + len(data) + self._omitted_bytes) if self._omitted_bytes else data
