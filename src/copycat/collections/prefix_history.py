"""A change history in which the changes of other keys end no watch.

A collection retains the latest changes of all its keys together. A watch of a quiet prefix does not advance while other
keys change, so its log index may leave the history although it has missed nothing. The history therefore records, for
each watched prefix, the log index of its last discarded change. Only a watch that is behind that index has a gap.

Source: protocol §6.
"""

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final

from copycat.io.keys import KEY_SIZE_BYTES_MAX
from copycat.resource.state import ChangeHistory, FlatRows, Section, iter_parts, rows, section

PREFIX_STARTS_SECTION: Final = "prefix starts"

IDLE_PREFIXES_MAX: Final = 1000
"""How many prefixes a history tracks beyond the watched ones, so that watches can resume. It then forgets half."""


class PrefixHistory(ChangeHistory):
    """The recent changes of a collection, and the last discarded change of each tracked prefix."""

    def __init__(self, start: int, is_requested: bool = True) -> None:
        super().__init__(start, is_requested)
        self._start_by_prefix: dict[bytes, int] = {}  # in the order in which they were last watched
        self._prefix_lengths: set[int] = set()

    def start_of(self, prefix: bytes) -> int:
        return self._start_by_prefix.get(prefix, self.start)

    def track(self, prefix: bytes) -> None:
        """Record the discarded changes of `prefix` from now on."""
        if 0 < len(prefix) <= KEY_SIZE_BYTES_MAX:  # other prefixes match every key, or no key
            self._start_by_prefix[prefix] = self._start_by_prefix.pop(prefix, self.start)
            self._prefix_lengths.add(len(prefix))

    def limit_idle_prefixes(self, watched_count: int, is_watched: Callable[[bytes], bool]) -> None:
        """Forget the older half of the prefixes that are no longer watched, if there are too many."""
        starts = self._start_by_prefix
        if len(starts) > watched_count + IDLE_PREFIXES_MAX:
            idle = [prefix for prefix in starts if not is_watched(prefix)]
            for prefix in idle[: len(idle) - IDLE_PREFIXES_MAX // 2]:
                del starts[prefix]
            self._prefix_lengths = set(map(len, starts))

    def discard_through(self, index: int) -> None:
        starts = self._start_by_prefix
        for change in self._changes if starts else ():
            if change[0] > index:
                break
            for length in self._prefix_lengths:
                if (prefix := change[1][:length]) in starts:
                    starts[prefix] = change[0]
        super().discard_through(index)

    def skip_changes(self, index: int) -> None:
        """Note that any key may have changed at `index` without being recorded."""
        super().discard_through(index)
        self._start_by_prefix = dict.fromkeys(self._start_by_prefix, index)

    def snapshot(self) -> Iterator[Section]:
        starts = self._start_by_prefix.copy()
        return chain(super().snapshot(), section(PREFIX_STARTS_SECTION, iter_parts(starts.items())))

    def restore_prefix_starts(self, part: FlatRows) -> None:
        """Load one part of the section PREFIX_STARTS_SECTION."""
        for prefix, start in rows(part, 2):
            self._start_by_prefix[prefix] = start
            self._prefix_lengths.add(len(prefix))
