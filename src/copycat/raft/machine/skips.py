"""Log indices that follow the wall clock, and what the replicated state records about the indices that were skipped.

Indices serve as fencing tokens, versions and session ids, so they must never be reused. But a directory may be put back
from a copy, or restored from a backup, and nothing shows how far the lost history had got. Its log therefore skips to
the *clock's index*: one million for each second since the start of 2026. No cluster is older or writes that fast, so
that index is above every index issued so far. It stays below 2**52 for as long as a clock is plausible.

Source: protocol §1.11, §8.8.
"""

from bisect import bisect_right
from typing import Final

SKIPPED_INDICES_PER_MS: Final = 1000
INDEX_EPOCH_UNIX_MS: Final = 1_767_225_600_000  # the start of 2026, before the first release
DAY_MS: Final = 86_400_000
DAYS_SINCE_EPOCH_MAX: Final = 100 * 366  # a clock that is further ahead is wrong

RECORDED_SKIPS_MAX: Final = 1000
"""The number of starts whose skipped indices are remembered. A watcher of a lost history returns long before that."""

TOKENS_PER_INDEX: Final = 1 << 16
"""The number of fencing tokens of pools, such as semaphores, that are reserved for a log index."""

TOKEN_RESERVING_INDEX_MAX: Final = 1 << 36
"""The last index that reserves `TOKENS_PER_INDEX`. Its tokens begin at 2**52, and only a skip goes beyond it."""


def clock_index(now_ms: int) -> int:
    """Return the index for a time in milliseconds since 1970, or 0 if the clock is obviously wrong."""
    since_ms = now_ms - INDEX_EPOCH_UNIX_MS
    return since_ms * SKIPPED_INDICES_PER_MS if 0 <= since_ms // DAY_MS <= DAYS_SINCE_EPOCH_MAX else 0


class Skips:
    """The ranges of indices that a sole member has skipped at its starts, and the tokens of pools after a skip.

    With `TOKENS_PER_INDEX`, the tokens at the clock's index would be inexact in JSON, and exceed 63 bits in 2030. From
    `Level.RELEASE_1_0` on, tokens therefore grow by only one for each index after `last_reserving_index`. Several
    grants at one index run ahead of that, so all pools share one counter, which outlasts a deleted resource.

    Attributes:
        last_reserving_index: It exceeds `TOKEN_RESERVING_INDEX_MAX` if the cluster was restored at an earlier level.
    """

    def __init__(self) -> None:
        self._bounds: list[int] = []  # of each range: its first index, and its last index, at which clients may read
        self.last_reserving_index = TOKEN_RESERVING_INDEX_MAX
        self._last_token = 0

    def add(self, first_index: int, last_index: int) -> None:
        """Record the indices of a SKIP block."""
        if self._bounds and self._bounds[-1] + 1 == first_index:
            self._bounds[-1] = last_index
        else:
            self._bounds += first_index, last_index
            del self._bounds[: -2 * RECORDED_SKIPS_MAX]

    def __contains__(self, index: int) -> bool:
        """Return whether `index` was skipped, so that only a lost history can have shown it to a client."""
        return bisect_right(self._bounds, index) % 2 == 1

    def issue_token(self, index: int) -> int:
        """Return the lowest token that a pool may grant at `index`."""
        if index <= self.last_reserving_index:
            return index * TOKENS_PER_INDEX
        lowest = (self.last_reserving_index + 1) * TOKENS_PER_INDEX + index - self.last_reserving_index
        self._last_token = max(lowest, self._last_token + 1)
        return self._last_token

    def snapshot(self) -> list[int]:
        """Return the state as numbers, or [] if it is the initial state."""
        state = [self.last_reserving_index, self._last_token, *self._bounds]
        return [] if state == [TOKEN_RESERVING_INDEX_MAX, 0] else state

    def restore(self, state: list[int]) -> None:
        """Load the result of `snapshot`."""
        self.last_reserving_index, self._last_token, *self._bounds = state
