"""Limits the memory and the time on the event loop that large responses take in the gateway.

A range has no size limit. The gateway must hold all its records before it answers, because it starts again if the
revision is compacted between two pages. So it holds them once, however many ranges have them, and encodes them while it
sends.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final
from weakref import WeakValueDictionary

from copycat.etcd.messages import KeyValue

PIECE_BYTES: Final = 128 << 10
"""About so much of a response is encoded at a time. A record is never divided."""

WHOLE_BYTES_MAX: Final = 2 << 20
"""A larger response is encoded twice: first for its size, which HTTP and gRPC send ahead, and then to be sent."""

ITEM_BYTES: Final = 100
"""Counted for each item of a repeated field, besides its key and value."""

_key: Final = attrgetter("key")


def is_one_piece(message: Mapping[str, Any]) -> bool:
    """Return whether there is nothing to divide, as in most responses: no transaction, and at most one item."""
    for value in message.values():
        if value.__class__ in (list, tuple) and len(value) > 1:
            return False
    return "responses" not in message


def slices(items: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Divide the items of a repeated field into slices of about PIECE_BYTES."""
    start = 0
    size = 0
    for at, item in enumerate(items):
        if size >= PIECE_BYTES:
            yield items[start:at]
            start = at
            size = 0
        size += ITEM_BYTES
        if item.__class__ is KeyValue:
            size += len(item.key) + len(item.value)
        elif item.__class__ is bytes:
            size += len(item)
    yield items[start:]


async def measure(encode: Callable[[], Iterable[bytes]]) -> tuple[int, Iterable[bytes]]:
    """Find the size of a response, and let other tasks run meanwhile.

    Args:
        encode: Returns the encoding in fragments of any size, the same on every call.

    Returns:
        The size, and the encoding in at least one piece. Those of a large response are encoded on demand.
    """
    kept: list[bytes] = []
    size = 0
    pause_at = PIECE_BYTES
    for fragment in encode():
        size += len(fragment)
        if size <= WHOLE_BYTES_MAX:
            kept.append(fragment)
        else:
            kept.clear()
        if size >= pause_at:
            pause_at = size + PIECE_BYTES
            await asyncio.sleep(0)
    return size, (b"".join(kept),) if size <= WHOLE_BYTES_MAX else _joined(encode())


def _joined(fragments: Iterable[bytes]) -> Iterator[bytes]:
    piece: list[bytes] = []
    size = 0
    for fragment in fragments:
        piece.append(fragment)
        size += len(fragment)
        if size >= PIECE_BYTES:
            yield b"".join(piece)
            piece.clear()
            size = 0
    if size:
        yield b"".join(piece)


class RangesInFlight:
    """The ranges of several pages that a gateway is reading or sending. They share the records that are equal."""

    def __init__(self) -> None:
        self._ranges = WeakValueDictionary[int, RangeRecords]()

    def add(self, records: "RangeRecords") -> None:
        """Offer these records to other ranges, for as long as something else refers to them."""
        self._ranges[id(records)] = records

    def share(self, page: Sequence[KeyValue]) -> list[KeyValue]:
        """Return the records of a page, each replaced by an equal one that is in memory already, if there is one."""
        missing = set(page)
        found: dict[KeyValue, KeyValue] = {}
        for other in self._ranges.values():
            if not missing:
                break
            start = bisect_left(other, page[0].key, key=_key)
            for record in other[start : bisect_right(other, page[-1].key, key=_key)]:
                if record in missing:
                    missing.remove(record)
                    found[record] = record
        return list(map(found.get, page, page))


class RangeRecords(list[KeyValue]):
    """The records of one range, in order of their keys.

    Args:
        in_flight: The ranges with which this one shares records, or None if it shares none.
    """

    def __init__(self, in_flight: RangesInFlight | None = None) -> None:
        self._in_flight = in_flight

    def add_page(self, page: Sequence[KeyValue], more: bool) -> None:
        """Append the next page. A range that ends with its first page is not worth sharing."""
        if self._in_flight is not None and (more or self):
            page = self._in_flight.share(page)
            self._in_flight.add(self)
        self.extend(page)
