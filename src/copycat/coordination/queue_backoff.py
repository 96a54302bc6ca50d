"""The replicated record of the queue items that keep failing blamelessly, although other items succeed.

A blameless error uses no attempt, so the attempts cannot make the item's pause grow. While all items fail, each worker
derives the pause from the length of the outage. A success ends the outage, so an item whose own destination is down
would be retried after the shortest pause forever. The queue therefore doubles that item's pause each time it fails
again after another item has succeeded. An outage of all items doubles no pause, and so does not delay the recovery.

The servers keep this record, because each retry may go to another worker.
"""

from collections.abc import Iterator, Set
from itertools import chain

from copycat.resource import Executor, iter_parts, rows, section
from copycat.resource.state import FlatRows, Section


class ItemBackoffs:
    """Counts how often the pause of each item has doubled, from the item's first blameless failure until it leaves."""

    def __init__(self) -> None:
        # By item id: the number of doublings, and the value of `_success_count` at the item's latest failure.
        self._by_item_id: dict[int, tuple[int, int]] = {}
        self._success_count = 0

    def record_failure(self, item_id: int) -> None:
        """Record that an item has failed blamelessly."""
        self._by_item_id[item_id] = self.doublings(item_id), self._success_count

    def record_success(self) -> None:
        """Record that some item is done."""
        if self._by_item_id:  # so the snapshots of versions without backoffs never contain the count
            self._success_count += 1

    def doublings(self, item_id: int) -> int:
        """Return how often the pause of an item is doubled if the item fails now."""
        doublings, success_count = self._by_item_id.get(item_id, (0, self._success_count))
        return doublings + (success_count != self._success_count)

    def remove(self, item_id: int) -> None:
        """Forget an item that is removed or set aside."""
        self._by_item_id.pop(item_id, None)

    def retain_only(self, executor: Executor, item_ids: Set[int]) -> None:
        """Forget all items except those in `item_ids`."""
        before = self._by_item_id
        self._by_item_id = {id_: before[id_] for id_ in sorted(item_ids & before.keys())}
        executor.let_go(before)

    def snapshot(self, executor: Executor) -> Iterator[Section]:
        """Return the sections "successes" and "backoffs", which are absent until an item has failed blamelessly."""
        return chain(
            section("successes", [[self._success_count]] if self._success_count else []),
            section("backoffs", iter_parts((id_, *backoff) for id_, backoff in executor.copy(self._by_item_id))),
        )

    def restore(self, name: str, part: FlatRows) -> None:
        """Load a part of one of the sections that `snapshot` returned."""
        if name == "successes":
            (self._success_count,) = part
        else:
            self._by_item_id.update((id_, (doublings, successes)) for id_, doublings, successes in rows(part, 3))
