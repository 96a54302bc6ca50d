"""The replicated record of the deduplication keys and the times to live of a queue's items."""

from collections.abc import Callable, Iterator, Set
from typing import NamedTuple

from copycat.resource import Derived, Executor, iter_parts, rows
from copycat.resource.state import FlatRows


class ItemMetadata(NamedTuple):
    """The deduplication key and the expiry of one queue item.

    Attributes:
        key: The deduplication key as canonical bytes, or None.
        keep_ms: How long the key stays reserved after the item is done.
        expires_at: The log time at which the item expires, or 0 if it never does.
        timer: The id of the expiry timer, or 0 if no timer is scheduled.
    """

    key: bytes | None
    keep_ms: int
    expires_at: int = 0
    timer: int = 0


class _ItemIdsByKey(dict[bytes, int], Derived):
    """The id of the item that owns each deduplication key."""


class ItemMetadataTable:
    """Tracks the deduplication keys and the times to live of a queue's items.

    A deduplication key belongs to one item at a time, and blocks other items with the same key. The key stays reserved
    while its item is waiting or held, and for `ItemMetadata.keep_ms` after the item is done. An expiry timer runs only
    while the item is waiting, so an item never expires while a worker holds it.

    Args:
        on_item_expired: A state machine method, called with an item's id when its time to live has elapsed. It should
            call `remove`.
        on_key_expired: A state machine method, called with a key when its reservation ends. It should call `free_key`.
    """

    def __init__(self, on_item_expired: Callable[[int], None], on_key_expired: Callable[[bytes], None]) -> None:
        self._on_item_expired = on_item_expired
        self._on_key_expired = on_key_expired
        self._by_item_id: dict[int, ItemMetadata] = {}
        self._item_ids_by_key = _ItemIdsByKey()
        self._reserved_keys: dict[bytes, int] = {}  # the reserved keys of completed items, with their timer ids

    def __len__(self) -> int:
        return len(self._by_item_id)

    def add(self, executor: Executor, item_id: int, key: bytes | None, keep_ms: int, ttl_ms: int) -> None:
        """Record the deduplication key and the time to live of a newly put item."""
        if key is not None:
            self._item_ids_by_key[key] = item_id
        if key is not None or ttl_ms:
            self._by_item_id[item_id] = ItemMetadata(key, keep_ms, executor.time + ttl_ms if ttl_ms else 0)
            self.schedule_expiry(executor, item_id)

    def item_id_for_key(self, key: bytes) -> int | None:
        """Return the id of the item that has the deduplication key `key`, or None if the key is free.

        The result is 0 if that item is done, but its key is still reserved.
        """
        return 0 if key in self._reserved_keys else self._item_ids_by_key.get(key)

    def key_of(self, item_id: int) -> bytes | None:
        """Return the deduplication key of an item, or None if it has none."""
        mark = self._by_item_id.get(item_id)
        return None if mark is None else mark.key

    def key_and_keep_ms(self, item_id: int) -> tuple[bytes, int] | tuple[()]:
        """Return the deduplication key of an item, and how long it outlasts the item. Return () if there is none."""
        mark = self._by_item_id.get(item_id)
        return () if mark is None or mark.key is None else (mark.key, mark.keep_ms)

    def expires_at(self, item_id: int) -> int:
        """Return the log time at which a waiting item expires, or 0 if it never does."""
        mark = self._by_item_id.get(item_id)
        return 0 if mark is None else mark.expires_at

    def is_expired(self, executor: Executor, item_id: int) -> bool:
        """Return whether a waiting item has expired, but is not yet removed.

        Removal lags behind when many items expire together.
        """
        mark = self._by_item_id.get(item_id)
        return mark is not None and mark.timer != 0 and mark.expires_at <= executor.time

    def free_key_if_reservation_ended(self, executor: Executor, key: bytes) -> None:
        """Free a completed item's deduplication key if the time to keep it has elapsed.

        This does not wait for the key's timer, which may fire late.
        """
        timer = executor.timer(self._reserved_keys.get(key, 0))
        if timer is not None and timer.due <= executor.time:
            timer.cancel()
            self.free_key(key)

    def schedule_expiry(self, executor: Executor, item_id: int) -> bool:
        """Schedule the expiry of an item that starts to wait. Return False if its time to live has already elapsed."""
        mark = self._by_item_id.get(item_id)
        if mark is None or not mark.expires_at:
            return True
        rest_ms = mark.expires_at - executor.time
        if rest_ms <= 0:
            return False
        self._by_item_id[item_id] = mark._replace(timer=executor.schedule(rest_ms, self._on_item_expired, item_id).id)
        return True

    def cancel_expiry_timer(self, executor: Executor, item_id: int) -> None:
        """Cancel the expiry timer of an item that a worker has taken."""
        mark = self._by_item_id.get(item_id)
        if mark is not None and mark.timer:
            cancel_timer(executor, mark.timer)
            self._by_item_id[item_id] = mark._replace(timer=0)

    def clear_ttl(self, item_id: int) -> None:
        """Remove an item's time to live, because the item was taken in time or has been dead-lettered."""
        mark = self._by_item_id.get(item_id)
        if mark is None:
            return
        if mark.key is None:
            del self._by_item_id[item_id]
        else:
            self._by_item_id[item_id] = mark._replace(expires_at=0)

    def remove(self, executor: Executor, item_id: int, *, is_done: bool = False) -> None:
        """Stop tracking a removed item.

        If the item is done, its deduplication key stays reserved for the item's `keep_ms`.
        """
        mark = self._by_item_id.pop(item_id, None)
        if mark is None:
            return
        if mark.timer:
            cancel_timer(executor, mark.timer)
        if mark.key is not None:
            del self._item_ids_by_key[mark.key]
            if is_done and mark.keep_ms:
                self.reserve_key(executor, mark.key, mark.keep_ms)

    def reserve_key(self, executor: Executor, key: bytes, keep_ms: int) -> None:
        """Keep a deduplication key that no item has in use for `keep_ms`."""
        self._reserved_keys[key] = executor.schedule(keep_ms, self._on_key_expired, key).id

    def end_reservation(self, executor: Executor, key: bytes) -> None:
        """Free a deduplication key before its time, if a completed item has reserved it."""
        if key in self._reserved_keys:
            cancel_timer(executor, self._reserved_keys.pop(key))

    def free_key(self, key: bytes) -> None:
        """End the reservation of a completed item's deduplication key."""
        del self._reserved_keys[key]

    def retain_only(self, executor: Executor, item_ids: Set[int]) -> None:
        """Stop tracking all items except those in `item_ids`."""
        marks = self._by_item_id
        holders = self._item_ids_by_key
        self._by_item_id = {place: marks[place] for place in sorted(item_ids & marks.keys())}
        self._item_ids_by_key = _ItemIdsByKey(
            (mark.key, place) for place, mark in self._by_item_id.items() if mark.key is not None
        )
        executor.let_go(marks)
        executor.let_go(holders)

    def clear(self, executor: Executor) -> None:
        """Discard all metadata, because the queue was deleted."""
        self.retain_only(executor, frozenset())
        executor.let_go(self._reserved_keys)

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def snapshot_items(self, executor: Executor) -> Iterator[FlatRows]:
        """Return the snapshot parts that contain each item's deduplication key and expiry."""
        return iter_parts((place, *mark) for place, mark in executor.copy(self._by_item_id))

    def snapshot_reserved_keys(self, executor: Executor) -> Iterator[FlatRows]:
        """Return the snapshot parts that contain the reserved keys of completed items."""
        return iter_parts(executor.copy(self._reserved_keys))

    def restore_items(self, part: FlatRows) -> None:
        """Load one of the parts that `snapshot_items` returned."""
        for place, *mark in rows(part, 5):
            self._by_item_id[place] = ItemMetadata(*mark)
            if mark[0] is not None:
                self._item_ids_by_key[mark[0]] = place

    def restore_reserved_keys(self, part: FlatRows) -> None:
        """Load one of the parts that `snapshot_reserved_keys` returned."""
        self._reserved_keys.update(rows(part, 2))


def cancel_timer(executor: Executor, timer_id: int) -> None:
    """Cancel a timer, unless it has already fired or been cancelled."""
    timer = executor.timer(timer_id)
    if timer is not None:
        timer.cancel()
