"""Latency histograms that are cheap enough for the hot path, and immutable snapshots of them."""

from collections import deque
from collections.abc import Callable
from itertools import accumulate

from copycat.util.data_struct import DataStruct

BUCKET_COUNT = 65  # bucket n holds durations of n significant bits; 64 bits of nanoseconds are 584 years


class Latencies(DataStruct, frozen=True, kw_only=True):
    """An immutable summary of a latency histogram.

    All fields are zero if nothing was recorded. The quantiles are upper bounds that are accurate within a factor of 2.
    """

    count: int = 0
    mean_ns: int = 0
    maximum_ns: int = 0
    p50_ns: int = 0
    p99_ns: int = 0
    p999_ns: int = 0


class Histogram:
    """A histogram of durations with 65 power-of-two buckets, which takes constant memory."""

    __slots__ = ("_buckets", "count", "maximum_ns", "total_ns")

    def __init__(self) -> None:
        self._buckets = [0] * BUCKET_COUNT
        self.count = 0
        self.total_ns = 0
        self.maximum_ns = 0

    def record(self, duration_ns: int) -> None:
        """Record one duration in nanoseconds. A negative duration counts as 0."""
        if duration_ns < 0:
            duration_ns = 0
        self._buckets[min(duration_ns.bit_length(), BUCKET_COUNT - 1)] += 1
        self.count += 1
        self.total_ns += duration_ns
        if duration_ns > self.maximum_ns:
            self.maximum_ns = duration_ns

    def count_above(self, bits: int) -> int:
        """Return the number of recorded durations of at least `2**bits` nanoseconds."""
        return sum(self._buckets[bits + 1 :])

    def cumulative_counts(self, bits: range) -> list[int]:
        """Return the cumulative number of durations below `2**n` nanoseconds for each `n` in the range `bits`."""
        first = sum(self._buckets[: bits.start + 1])
        return list(accumulate(self._buckets[bits.start + 1 : bits.stop], initial=first))

    def quantile(self, q: float) -> int:
        """Return an upper bound in nanoseconds for the quantile `q`, or 0 if the histogram is empty.

        The bound is less than twice the exact value.

        Raises:
            ValueError: If `q` is not between 0 and 1.
        """
        if not 0 <= q <= 1:
            raise ValueError(f"a quantile must be between 0 and 1, not {q}")
        seen = 0
        for bits, count in enumerate(self._buckets):
            seen += count
            if count and seen >= q * self.count:
                return min((1 << bits) - 1, self.maximum_ns)
        return self.maximum_ns

    def snapshot(self) -> Latencies:
        """Return an immutable summary of the durations recorded so far."""
        return Latencies(
            count=self.count,
            mean_ns=self.total_ns // self.count if self.count else 0,
            maximum_ns=self.maximum_ns,
            p50_ns=self.quantile(0.5),
            p99_ns=self.quantile(0.99),
            p999_ns=self.quantile(0.999),
        )


class CommitLatencyTracker:
    """Measures the time from appending a block to the leader's log until the block is applied.

    The clock is read twice per block, however many commands the block holds.

    Args:
        monotonic: Returns the current time in seconds.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self.durations = Histogram()
        self._monotonic = monotonic
        self.in_flight: deque[tuple[int, float]] = deque()  # last index and append time of each unapplied block

    def record_appended(self, last_index: int) -> None:
        """Record that the leader has appended a block that ends at `last_index`."""
        self.in_flight.append((last_index, self._monotonic()))

    def record_applied(self, index: int) -> None:
        """Record the latency of all blocks up to `index`, which are now applied. `in_flight` must not be empty."""
        under_way = self.in_flight
        if under_way[0][0] <= index:
            now = self._monotonic()
            while under_way and under_way[0][0] <= index:
                self.durations.record(round((now - under_way.popleft()[1]) * 1e9))

    def discard_in_flight(self) -> None:
        """Discard the unapplied blocks after losing leadership, because the new leader may overwrite them."""
        self.in_flight.clear()
