"""Indexes over the items of a queue. They are rebuilt from the items, and are not stored in snapshots."""

from collections.abc import Iterator
from heapq import heapify, heappop, heappush, merge
from itertools import groupby, islice
from typing import Final, TypeVar

from copycat.resource import Derived, Executor

SPARE: Final = 64
"""The number of stale entries, beyond one per valid entry, that a heap may contain before it is rebuilt."""

T = TypeVar("T", int, tuple[int, int])


class ReadyItems(list[int], Derived):
    """A heap of the ids of the items that are ready to be taken.

    Since version 5 of the queue, items with a time to live are in `ExpiringItems` instead.
    """


class DeadIds(list[int], Derived):
    """The sorted ids of the dead-lettered items."""


class ExpiringItems(Derived):
    """The ids of the ready items that have a time to live, grouped by the log time at which they expire.

    Expired items stay in the queue until their timers fire, which may take many log blocks. A search skips a whole
    expired group in one step, and only once. It therefore takes at most one step per elapsed millisecond of log time,
    however many items have expired. It needs no work limit, which would make its result depend on earlier searches.
    """

    def __init__(self) -> None:
        self._groups: dict[int, list[int]] = {}  # expiry time -> heap of ids, never empty
        self._heads: list[tuple[int, int]] = []  # heap of (lowest id, expiry time) of each group, and stale entries

    def add(self, id_: int, until: int) -> None:
        """Add an item that expires at log time `expires_at`."""
        group = self._groups.setdefault(until, [])
        heappush(group, id_)
        if group[0] == id_:
            heappush(self._heads, (id_, until))

    def first(self, now: int) -> int | None:
        """Return the lowest id of an item that has not expired, or None."""
        heads = self._heads
        while heads and not self._is_valid(heads[0], now):
            heappop(heads)
        return heads[0][0] if heads else None

    def pop(self) -> int:
        """Remove and return the id that `peek` has just returned."""
        id_, until = heappop(self._heads)
        group = self._groups[until]
        heappop(group)
        if group:
            heappush(self._heads, (group[0], until))
        else:
            del self._groups[until]
        return id_

    def in_order(self, now: int, limit: int) -> Iterator[int]:
        """Yield the lowest `limit` ids of items that have not expired, in order."""
        heads = (head for head, _ in groupby(in_order(self._heads)) if self._is_valid(head, now))
        return islice(merge(*(in_order(self._groups[until]) for _, until in islice(heads, limit))), limit)

    def drop(self, executor: Executor, until: int) -> None:
        """Remove all items that expire at exactly the log time `expires_at`."""
        executor.let_go(self._groups.pop(until, []))
        if len(self._heads) > SPARE + 2 * len(self._groups):
            self._heads = [(group[0], each) for each, group in self._groups.items()]
            heapify(self._heads)

    def clear(self, executor: Executor) -> None:
        """Remove all items from the index."""
        executor.let_go(self._groups)
        executor.let_go(self._heads)
        self._groups = {}
        self._heads = []

    def _is_valid(self, head: tuple[int, int], now: int) -> bool:
        id_, until = head
        group = self._groups.get(until)
        return until > now and group is not None and group[0] == id_


def in_order(heap: list[T]) -> Iterator[T]:
    """Yield the items of a heap in ascending order without modifying it.

    The cost depends only on the number of items yielded, not on the size of the heap.
    """
    edge = [(heap[0], 0)] if heap else []
    while edge:
        least, place = heappop(edge)
        yield least
        for child in range(2 * place + 1, min(2 * place + 3, len(heap))):
            heappush(edge, (heap[child], child))
