"""Encodes the responses of the etcd state machine, and calculates only the size of one that is too large.

A response is one bytes value, and a transaction can ask for the same records thousands of times. So the state machine
counts records as it finds them, instead of leaving that to the executor.
"""

from collections.abc import Callable
from typing import Final

from copycat.etcd.messages import EtcdMessage, KeyValue, RangeRequest, RangeResponse, encode_message
from copycat.io.msgpack import READABLE_DEPTH_MAX, array_header
from copycat.io.sizes import PlainSize, encode_within
from copycat.resource.state import RESULT_BYTES_MAX, Oversized

RECORD_BYTES_MIN: Final = 9
"""An encoded record has at least so many bytes besides its key and value."""

BYTES_HEADER: Final = 5
"""The bytes that MessagePack writes before a large response."""


def encode_response(response: EtcdMessage) -> bytes | Oversized:
    """Encode a response that may be too large."""
    data = encode_within(response, RESULT_BYTES_MAX)
    return Oversized(BYTES_HEADER + PlainSize(response, READABLE_DEPTH_MAX).size) if data is None else data


class _RecordSizes(dict[KeyValue, int]):
    """The encoded size of each record, calculated when it is first needed."""

    def __missing__(self, record: KeyValue) -> int:
        size = self[record] = len(encode_message(record))
        return size


class ResponseBudget:
    """Counts the records of one response. Once they are too many to be sent, it keeps only their sizes."""

    __slots__ = ("_omitted", "_ranges", "_size_min", "_sizes")

    _sizes: _RecordSizes
    _ranges: dict[tuple[RangeRequest, int], tuple[RangeResponse, int]]

    def __init__(self) -> None:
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
            self._sizes = _RecordSizes()
            self._ranges = {}
        self._omitted += len(array_header(len(records))) - 1 + sum(map(self._sizes.__getitem__, records))
        return ()

    def take_one(self, record: KeyValue) -> KeyValue | None:
        """Return the record to put into the response, or None if the response is too large."""
        if self.take((record,)):
            return record
        self._omitted -= 1  # for the None
        return None

    def read(self, request: RangeRequest, version: int, read: Callable[[RangeRequest], RangeResponse]) -> RangeResponse:
        """Return the response to a range, with the records that `take` returns.

        Args:
            request: The range.
            version: A number that differs whenever the keys have changed within the transaction.
            read: Returns the whole response. It is not called again for a range whose records were omitted.
        """
        before = self._omitted
        if before and (known := self._ranges.get((request, version))) is not None:
            self._omitted += known[1]
            return known[0]
        response = read(request)
        self.take(response.kvs)
        if self._omitted:
            response = RangeResponse(response.revision, (), response.more, response.count)
            self._ranges[request, version] = response, self._omitted - before
        return response

    def encode(self, response: EtcdMessage) -> bytes | Oversized:
        """Encode the response whose records came from this budget."""
        data = encode_message(response)
        return Oversized(BYTES_HEADER + len(data) + self._omitted) if self._omitted else data
