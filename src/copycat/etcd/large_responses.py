"""Bounds the memory and the event-loop time that large responses use in the etcd gateway.

A range has no size limit. The gateway must collect all of its records before it responds, because it starts again if
the revision is compacted between two pages. To save memory, concurrent ranges share equal records, and a response is
encoded while it is being sent.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any, Final
from weakref import WeakValueDictionary

from copycat.etcd.messages import KeyValue, Message

RESPONSE_CHUNK_BYTES: Final = 128 << 10
"""The approximate number of bytes of a response that are encoded at a time. A record is never split."""

BUFFERED_RESPONSE_BYTES_MAX: Final = 2 << 20
"""The largest response whose encoding is kept in memory.

A larger response is encoded twice: first to find its size, which HTTP and gRPC send ahead of the data, and then to send
it.
"""

ITEM_OVERHEAD_BYTES: Final = 100
"""The estimated size of each item of a repeated field, in addition to its key and value."""

_get_key: Final = attrgetter("key")


def fits_one_chunk(message: Message) -> bool:
    """Return whether a response needs no splitting: it is not a transaction, and no field has several items."""
    for value in message.values():
        if value.__class__ in (list, tuple) and len(value) > 1:
            return False
    return "responses" not in message


def split_repeated_field(items: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Split the items of a repeated field into slices of about RESPONSE_CHUNK_BYTES."""
    start = 0
    size = 0
    for at, item in enumerate(items):
        if size >= RESPONSE_CHUNK_BYTES:
            yield items[start:at]
            start = at
            size = 0
        size += ITEM_OVERHEAD_BYTES
        if item.__class__ is KeyValue:
            size += len(item.key) + len(item.value)
        elif item.__class__ is bytes:
            size += len(item)
    yield items[start:]


async def measure_and_encode(encode: Callable[[], Iterable[bytes]]) -> tuple[int, Iterable[bytes]]:
    """Compute the encoded size of a response, and yield to the event loop regularly while doing so.

    Args:
        encode: Returns the encoding in fragments of any size. It must produce the same bytes on every call.

    Returns:
        The size, and the encoding in one or more chunks. The chunks of a large response are encoded lazily.
    """
    buffered: list[bytes] = []
    size = 0
    pause_at = RESPONSE_CHUNK_BYTES
    for fragment in encode():
        size += len(fragment)
        if size <= BUFFERED_RESPONSE_BYTES_MAX:
            buffered.append(fragment)
        else:
            buffered.clear()
        if size >= pause_at:
            pause_at = size + RESPONSE_CHUNK_BYTES
            await asyncio.sleep(0)
    return size, (b"".join(buffered),) if size <= BUFFERED_RESPONSE_BYTES_MAX else _join_into_chunks(encode())


def _join_into_chunks(fragments: Iterable[bytes]) -> Iterator[bytes]:
    piece: list[bytes] = []
    size = 0
    for fragment in fragments:
        piece.append(fragment)
        size += len(fragment)
        if size >= RESPONSE_CHUNK_BYTES:
            yield b"".join(piece)
            piece.clear()
            size = 0
    if size:
        yield b"".join(piece)


class RangesInFlight:
    """The multi-page range reads that a gateway has in progress. They share equal records to save memory."""

    def __init__(self) -> None:
        self._ranges = WeakValueDictionary[int, RangeRecords]()

    def add(self, records: "RangeRecords") -> None:
        """Make a range's records available for sharing. Only a weak reference to the list is kept."""
        self._ranges[id(records)] = records

    def deduplicate_records(self, page: Sequence[KeyValue]) -> list[KeyValue]:
        """Return the records of a page, reusing an equal record from another range wherever there is one."""
        missing = set(page)
        found: dict[KeyValue, KeyValue] = {}
        for other in self._ranges.values():
            if not missing:
                break
            start = bisect_left(other, page[0].key, key=_get_key)
            for record in other[start : bisect_right(other, page[-1].key, key=_get_key)]:
                if record in missing:
                    missing.remove(record)
                    found[record] = record
        return list(map(found.get, page, page))


class RangeRecords(list[KeyValue]):
    """The records of one range read, in key order.

    Args:
        in_flight: The other ranges with which to share records, or None to share nothing.
    """

    def __init__(self, in_flight: RangesInFlight | None = None) -> None:
        self._in_flight = in_flight

    def add_page(self, page: Sequence[KeyValue], more: bool) -> None:
        """Append the next page of records. They are shared with other ranges only if the range has several pages."""
        if self._in_flight is not None and (more or self):
            page = self._in_flight.deduplicate_records(page)
            self._in_flight.add(self)
        self.extend(page)
