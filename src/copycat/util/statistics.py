"""Durations counted on the hot path, and snapshots of them that do not change while they are read."""

from collections import deque
from collections.abc import Callable
from itertools import accumulate

from copycat.util.data_struct import DataStruct

BUCKETS = 65  # bucket n holds durations of n significant bits; 64 bits of nanoseconds are 584 years


class Latencies(DataStruct, frozen=True, kw_only=True):
    """A histogram at one moment. All zero if nothing was recorded; quantiles are upper bounds within a factor of 2."""

    count: int = 0
    mean_ns: int = 0
    maximum_ns: int = 0
    p50_ns: int = 0
    p99_ns: int = 0
    p999_ns: int = 0


class Histogram:
    """Durations in buckets of powers of two: a fixed 65 integers, whatever is recorded."""

    __slots__ = ("_buckets", "count", "maximum_ns", "total_ns")

    def __init__(self) -> None:
        self._buckets = [0] * BUCKETS
        self.count = 0
        self.total_ns = 0
        self.maximum_ns = 0

    def record(self, duration_ns: int) -> None:
        """Count one duration in nanoseconds; a negative one counts as 0."""
        if duration_ns < 0:
            duration_ns = 0
        self._buckets[min(duration_ns.bit_length(), BUCKETS - 1)] += 1
        self.count += 1
        self.total_ns += duration_ns
        if duration_ns > self.maximum_ns:
            self.maximum_ns = duration_ns

    def count_above(self, bits: int) -> int:
        """Count the durations that have more significant bits than so many."""
        return sum(self._buckets[bits + 1 :])

    def counts_up_to(self, bits: range) -> list[int]:
        """Count the durations that have no more significant bits than each of these, which are consecutive."""
        first = sum(self._buckets[: bits.start + 1])
        return list(accumulate(self._buckets[bits.start + 1 : bits.stop], initial=first))

    def quantile(self, q: float) -> int:
        """Nanoseconds that a share `q` (0..1) of the durations did not exceed; less than twice too high; 0 when empty.

        Raises: ValueError if `q` is outside 0..1.
        """
        if not 0 <= q <= 1:
            raise ValueError(f"a quantile lies in 0..1, not at {q}")
        seen = 0
        for bits, count in enumerate(self._buckets):
            seen += count
            if count and seen >= q * self.count:
                return min((1 << bits) - 1, self.maximum_ns)
        return self.maximum_ns

    def snapshot(self) -> Latencies:
        """The histogram as it is now."""
        return Latencies(
            count=self.count,
            mean_ns=self.total_ns // self.count if self.count else 0,
            maximum_ns=self.maximum_ns,
            p50_ns=self.quantile(0.5),
            p99_ns=self.quantile(0.99),
            p999_ns=self.quantile(0.999),
        )


class CommitTimes:
    """The times that blocks take from a leader's log to its state. The clock is read twice for each, whatever it holds.

    Args:
        monotonic: gives the time in seconds.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self.durations = Histogram()
        self._monotonic = monotonic
        self.under_way: deque[tuple[int, float]] = deque()  # last index and beginning of each block

    def stored(self, last_index: int) -> None:
        """A block of this leader's has entered its log."""
        self.under_way.append((last_index, self._monotonic()))

    def applied(self, index: int) -> None:
        """The state has all up to `index`. To be called only while some are `under_way`."""
        under_way = self.under_way
        if under_way[0][0] <= index:
            now = self._monotonic()
            while under_way and under_way[0][0] <= index:
                self.durations.record(round((now - under_way.popleft()[1]) * 1e9))

    def forget(self) -> None:
        """Another leads, who may replace the blocks that are under way."""
        self.under_way.clear()
