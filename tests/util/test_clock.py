"""Tests of the system clocks."""

import time

import pytest

from copycat.util.clock import Clock, SystemClock


def test_the_system_clock_moves_forward() -> None:
    clock: Clock = SystemClock()
    one = (clock.monotonic(), clock.boottime_ms(), clock.wall_ms())
    two = (clock.monotonic(), clock.boottime_ms(), clock.wall_ms())
    assert two[0] >= one[0]
    assert two[1] >= one[1] > 0
    assert one[2] > 1_600_000_000_000


@pytest.mark.posix
def test_suspend_aware_clock_is_chosen_per_platform(monkeypatch: pytest.MonkeyPatch) -> None:
    from copycat.util.system.posix import find_boottime_clock

    monkeypatch.setattr(time, "clock_gettime_ns", lambda clock: clock)
    for name in ("CLOCK_BOOTTIME", "CLOCK_MONOTONIC"):  # Linux; macOS, where time.monotonic() stands still
        monkeypatch.setattr(time, name, 77, raising=False)
        assert find_boottime_clock()() == 77
        monkeypatch.delattr(time, name)
    assert find_boottime_clock() is time.monotonic_ns
