"""Indexes over the items of a queue. They are rebuilt from the items, and are not stored in snapshots."""

from bisect import bisect_left, insort
from collections.abc import Iterator
from heapq import heapify, heappop, heappush, merge
from itertools import groupby, islice
from typing import Final, TypeVar

from copycat.resource import Derived, Executor

STALE_HEAP_ENTRIES_ALLOWED: Final = 64
"""A heap is rebuilt without its stale entries when its size exceeds twice the valid entries plus this number."""

T = TypeVar("T", int, tuple[int, int])


class ReadyItemIdHeap(list[int], Derived):
    """A heap of the ids of the items that are ready to be taken.

    Since version 5 of the queue, items with a time to live are in `ExpiringItems` instead.
    """

    def has(self, id_: int, place: int = 0) -> bool:
        """Return whether `id_` is at or below `place`. Unlike `in`, this skips the branches that have greater ids."""
        if place >= len(self) or self[place] > id_:
            return False
        return self[place] == id_ or self.has(id_, 2 * place + 1) or self.has(id_, 2 * place + 2)


class HeldItemIds(set[int], Derived):
    """The ids of the items that workers hold, or that are offered to workers."""


class DeadItemIds(list[int], Derived):
    """The sorted ids of the dead-lettered items."""


class ExpiringItems(Derived):
    """The ids of the ready items that have a time to live, grouped by the log time at which they expire.

    An expired item stays in the queue until its timer fires, which may be much later if many items expire together. A
    search for the next item must skip such items.

    With the grouping, a search skips all items with the same expiry time in one step, so it takes at most one step per
    elapsed millisecond. The search thus needs no cap on its work. With a cap, its result would depend on how many items
    earlier searches had skipped.
    """

    def __init__(self) -> None:
        self._ids_by_expiry: dict[int, list[int]] = {}  # expiry time -> sorted ids, never empty
        # Heap of (lowest id, expiry time) of each group, and stale entries.
        self._lowest_id_per_expiry: list[tuple[int, int]] = []

    def add(self, id_: int, expires_at: int) -> None:
        """Add an item that expires at log time `expires_at`."""
        group = self._ids_by_expiry.setdefault(expires_at, [])
        insort(group, id_)
        if group[0] == id_:
            heappush(self._lowest_id_per_expiry, (id_, expires_at))

    def peek(self, now: int) -> int | None:
        """Return the lowest id of an item that has not expired, or None."""
        heads = self._lowest_id_per_expiry
        while heads and not self._is_live_heap_entry(heads[0], now):
            heappop(heads)
        return heads[0][0] if heads else None

    def pop(self) -> int:
        """Remove and return the id that `peek` has just returned."""
        id_, until = heappop(self._lowest_id_per_expiry)
        self.remove(id_, until)
        return id_

    def remove(self, id_: int, expires_at: int) -> None:
        """Remove an item that was added with this expiry time, and has not expired."""
        group = self._ids_by_expiry[expires_at]
        position = bisect_left(group, id_)
        del group[position]
        if not group:
            del self._ids_by_expiry[expires_at]
        elif position == 0:
            heappush(self._lowest_id_per_expiry, (group[0], expires_at))
        self._prune_heap()

    def iter_unexpired_ids(self, now: int, limit: int) -> Iterator[int]:
        """Yield the lowest `limit` ids of items that have not expired, in order."""
        heads = (
            head
            for head, _ in groupby(iter_heap_sorted(self._lowest_id_per_expiry))
            if self._is_live_heap_entry(head, now)
        )
        return islice(merge(*(self._ids_by_expiry[until] for _, until in islice(heads, limit))), limit)

    def remove_expiring_at(self, executor: Executor, expires_at: int) -> None:
        """Remove all items that expire at exactly the log time `expires_at`."""
        executor.let_go(self._ids_by_expiry.pop(expires_at, []))
        self._prune_heap()

    def _prune_heap(self) -> None:
        if len(self._lowest_id_per_expiry) > STALE_HEAP_ENTRIES_ALLOWED + 2 * len(self._ids_by_expiry):
            self._lowest_id_per_expiry = [(group[0], each) for each, group in self._ids_by_expiry.items()]
            heapify(self._lowest_id_per_expiry)

    def clear(self, executor: Executor) -> None:
        """Remove all items from the index."""
        executor.let_go(self._ids_by_expiry)
        executor.let_go(self._lowest_id_per_expiry)
        self._ids_by_expiry = {}
        self._lowest_id_per_expiry = []

    def _is_live_heap_entry(self, head: tuple[int, int], now: int) -> bool:
        id_, until = head
        group = self._ids_by_expiry.get(until)
        return until > now and group is not None and group[0] == id_


def iter_heap_sorted(heap: list[T]) -> Iterator[T]:
    """Yield the items of a heap in ascending order without modifying it.

    The cost depends only on the number of items yielded, not on the size of the heap.
    """
    edge = [(heap[0], 0)] if heap else []
    while edge:
        least, place = heappop(edge)
        yield least
        for child in range(2 * place + 1, min(2 * place + 3, len(heap))):
            heappush(edge, (heap[child], child))
