"""Tests of measuring CPU usage and waiting for the machine to become idle before a benchmark."""

from pathlib import Path

import pytest
from benchmarks.harness.idle import CpuTicks, IdleWaiter, cpu_utilization, read_cpu_ticks

STAT = """\
cpu  10 20 30 400 50 1 2 3 7 0
cpu0 10 20 30 400 50 1 2 3 7 0
"""


def test_io_wait_is_not_counted_as_busy_cpu_time(tmp_path: Path) -> None:
    (tmp_path / "stat").write_text(STAT)

    assert read_cpu_ticks(tmp_path / "stat") == (66, 516)


def test_cpu_usage_is_none_when_statistics_are_unavailable(tmp_path: Path) -> None:
    assert read_cpu_ticks(tmp_path / "nothing") is None
    assert cpu_utilization(None, (1, 2)) is None
    assert cpu_utilization((1, 2), (1, 2)) is None


@pytest.mark.parametrize(
    ("patience", "readings", "left", "found"),
    [
        (0, [(0, 0), (90, 100), (90, 200)], 1, 0.9),  # does not wait
        (9, [(0, 0), (90, 100), (100, 200), (180, 300), (200, 400), (210, 500)], 0, 0.1),
        (0.001, [(0, 0), (90, 100), (100, 200), (180, 300), (200, 400), (210, 500)], 2, 0.8),  # runs out
        (9, [(0, 0), (25, 100)], 0, 0.25),
    ],
)
async def test_quiet_waits_until_cpu_usage_is_low_or_the_timeout_expires(
    patience: float, readings: list[CpuTicks], left: int, found: float
) -> None:
    quiet = IdleWaiter(patience, sample=0.001, read=lambda: readings.pop(0))

    await quiet.wait()

    assert (len(readings), quiet.utilizations) == (left, [found])


async def test_quiet_does_not_wait_when_cpu_usage_is_unavailable() -> None:
    quiet = IdleWaiter(9, sample=0.001, read=lambda: None)

    await quiet.wait()

    assert quiet.utilizations == []
