"""Histograms of durations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from copycat.util.statistics import Histogram, Latencies


@pytest.mark.long
@given(st.lists(st.integers(0, 2**63), min_size=1), st.floats(0, 1))
def test_quantile_estimate_is_within_a_factor_of_two(durations: list[int], q: float) -> None:
    histogram = Histogram()
    for duration in durations:
        histogram.record(duration)
    true = next(each for rank, each in enumerate(sorted(durations), 1) if rank >= q * len(durations))
    assert true <= histogram.quantile(q) <= max(2 * true, 0)


def test_an_empty_histogram_is_all_zero() -> None:
    assert Histogram().snapshot() == Latencies()
    with pytest.raises(ValueError, match="quantile"):
        Histogram().quantile(1.1)


def test_out_of_range_durations_are_counted_in_the_outer_buckets() -> None:
    histogram = Histogram()
    histogram.record(-5)
    histogram.record(2**80)
    assert (histogram.count, histogram.quantile(0.5), histogram.maximum_ns) == (2, 0, 2**80)


def test_histogram_snapshot_is_unaffected_by_later_records() -> None:
    histogram = Histogram()
    histogram.record(100)
    before = histogram.snapshot()
    histogram.record(1)
    assert before == Latencies(count=1, mean_ns=100, maximum_ns=100, p50_ns=100, p99_ns=100, p999_ns=100)
