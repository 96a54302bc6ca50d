"""The history of etcd's keys, in which the changes of other keys cancel no watch.

etcd retains every change until a client compacts it. This history is limited, so one large request displaces all
earlier changes, or even its own, before a gateway has read them. A second, smaller history therefore takes in what the
first discards. It stores a small revision whole, and a large revision as a few *spans*, each from one changed key to
another. A watch continues past such a revision unless one of its keys lies in a span.

Invariant: the second history covers exactly the revisions after its own start, up to the start of the first.

Source: protocol §6.5.
"""

from bisect import bisect_right
from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import chain, zip_longest
from operator import itemgetter
from typing import Final

from copycat.etcd.messages import UNBOUNDED_RANGE_END, range_contains
from copycat.resource.state import Change, ChangeHistory, ChangePage, FlatRows, Section, change_size, rows

DISPLACED_CHANGES_MAX: Final = 2000
DISPLACED_BYTES_MAX: Final = 2 << 20
"""The limits of the second history. They say how far a gateway may lag when a large request arrives."""

SMALL_REVISION_CHANGES_MAX: Final = 128  # as many as a transaction has operations
SMALL_REVISION_BYTES_MAX: Final = 64 << 10
SPANS_MAX: Final = 32  # for each revision
SPAN_KEY_BYTES_MAX: Final = 256
"""The length to which the ends of a span are cut. That can only widen the span."""

_SPAN: Final = b""  # a span is stored as the change (revision, first key, _SPAN, last key); no record is empty


class _DisplacedChanges(ChangeHistory):
    def trim_to_limits(self) -> None:
        while len(self._changes) > DISPLACED_CHANGES_MAX or self._size_bytes > DISPLACED_BYTES_MAX:
            self.discard_through(self._changes[0][0])

    def add_spans(self, revision: int, keys: list[bytes]) -> None:
        for first, last in cover_with_spans(keys):
            self.add(revision, first, _SPAN, last)


class KeyHistory(ChangeHistory):
    """The recent changes of an etcd store, by revision."""

    def __init__(self, start: int, is_requested: bool = True, *, is_limited: bool = True) -> None:
        super().__init__(start, is_requested, is_limited=is_limited)
        self._displaced: _DisplacedChanges | None = None

    def keep_displaced_changes(self) -> None:
        """Start the second history, unless it exists."""
        if self._displaced is None:
            self._displaced = _DisplacedChanges(self.start)

    def discard_through(self, index: int) -> None:
        """Make room, by moving the changes up to and including the revision `index` to the second history."""
        changes = self._changes
        while self._displaced is not None and changes and changes[0][0] <= index:
            revision = changes[0][0]
            together: list[Change] = []
            size = 0
            while changes and changes[0][0] == revision:
                together.append(changes.popleft())
                size += change_size(*together[-1][1:])
            self._size_bytes -= size
            if len(together) > SMALL_REVISION_CHANGES_MAX or size > SMALL_REVISION_BYTES_MAX:
                self._displaced.add_spans(revision, [key for _, key, _, _ in together])
            else:
                for change in together:
                    self._displaced.add(*change)
        super().discard_through(index)

    def skip_revision(self, revision: int, keys: list[bytes]) -> None:
        """Note that `keys` have changed in a revision that is too large to retain."""
        self.discard_through(revision)
        if self._displaced is not None:
            self._displaced.add_spans(revision, keys)

    def compact_through(self, revision: int) -> None:
        """Discard the changes up to and including `revision` from both histories."""
        super().discard_through(revision)
        if self._displaced is not None:
            self._displaced.discard_through(revision)

    def displaced_page(self, key: bytes, range_end: bytes, after: int) -> ChangePage | None:
        """Return a page of the changes of a key range from the second history, or None if the next ones are lost."""
        page = None if self._displaced is None else self._displaced.page(self.start, b"", after)
        if page is None:
            return None
        last_revision, _, *fields = page
        found = []
        for revision, changed, old, new in rows(fields, 4):
            if old != _SPAN:
                if range_contains(key, range_end, changed):
                    found.append((revision, changed, old, new))
            elif _overlaps(key, range_end, changed, new):
                last_revision = revision - 1
                break
        return [last_revision, True, *chain.from_iterable(found)] if last_revision > after else None

    def snapshot(self) -> Iterator[Section]:
        displaced = () if self._displaced is None else self._displaced.snapshot()
        return chain(super().snapshot(), ((f"displaced {name}", part) for name, part in displaced))

    def restore_section(self, name: str, part: FlatRows) -> None:
        """Load one part of a snapshot, other than the first.

        Raises:
            ValueError: If the section name is unknown.
        """
        if name == "changes":
            self.restore(part)
        elif name == "displaced history":
            self._displaced = _DisplacedChanges(*part)
        elif name == "displaced changes" and self._displaced is not None:
            self._displaced.restore(part)
        else:
            raise ValueError(f"etcd has no {name!r}")


def cover_with_spans(keys: list[bytes]) -> list[tuple[bytes, bytes]]:
    """Return at most SPANS_MAX sorted pairs of a first and a last key, which together cover `keys`.

    The span whose ends have the shortest common prefix is split first, because unrelated keys are most likely there.
    """
    keys = sorted(key[:SPAN_KEY_BYTES_MAX] for key in keys)

    def rank(first: int, last: int) -> tuple[int, int, int]:
        differences = (at for at, (low, high) in enumerate(zip_longest(keys[first], keys[last])) if low != high)
        return next(differences, SPAN_KEY_BYTES_MAX), first, last

    spans = [rank(0, len(keys) - 1)]
    while len(spans) < SPANS_MAX and spans[0][0] < SPAN_KEY_BYTES_MAX:
        common, first, last = heappop(spans)
        cut = slice(common + 1)
        split = bisect_right(keys, keys[first][cut], first, last, key=itemgetter(cut))
        heappush(spans, rank(first, split - 1))
        heappush(spans, rank(split, last))
    return sorted((keys[first], keys[last]) for _, first, last in spans)


def _overlaps(key: bytes, range_end: bytes, first: bytes, last: bytes) -> bool:
    """Return whether a key or a range may have a key in the span from `first` to `last`."""
    end = range_end or key + b"\0"
    return key[:SPAN_KEY_BYTES_MAX] <= last and (first < end or end == UNBOUNDED_RANGE_END)
