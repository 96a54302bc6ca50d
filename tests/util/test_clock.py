"""Tests of the system clocks."""

import time
from pathlib import Path

import pytest

from copycat.testing.simulator.loop import SimulatedClock
from copycat.util import system
from copycat.util.clock import Clock, SystemClock, boot_clock_id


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
    for name in ("CLOCK_BOOTTIME", "CLOCK_MONOTONIC_RAW", "CLOCK_MONOTONIC"):  # Linux, macOS, others
        monkeypatch.setattr(time, name, 77, raising=False)
        assert find_boottime_clock()() == 77
        monkeypatch.delattr(time, name)
    assert find_boottime_clock() is time.monotonic_ns


@pytest.mark.posix
def test_boot_clock_id_differs_between_time_namespaces(monkeypatch):
    def read_id(offset):
        text = f"monotonic   5   0\nboottime   {offset}   0\n"
        with monkeypatch.context() as patch:
            patch.setattr(Path, "read_text", lambda path, **_: text if path.name == "timens_offsets" else "boot\n")
            return boot_clock_id(SystemClock())

    assert boot_clock_id(SystemClock()).startswith(system.read_boot_id())
    assert read_id(0) == read_id(0) != read_id(86_400)


def test_boot_clock_id_is_empty_if_the_system_or_the_clock_has_none(monkeypatch):
    def refuse():
        raise PermissionError

    monkeypatch.setattr(system, "read_boot_clock_id", refuse)
    assert boot_clock_id(SystemClock()) == boot_clock_id(object()) == ""


def test_simulated_reboot_changes_the_boot_clock_id_but_not_the_wall_time():
    clock = SimulatedClock(lambda: 100.0)
    first_id, wall_ms = boot_clock_id(clock), clock.wall_ms()
    clock.restart()
    assert (boot_clock_id(clock), clock.wall_ms()) == (first_id, wall_ms)
    clock.set_uptime(3)
    assert boot_clock_id(clock) != first_id
    assert (clock.boottime_ms(), clock.wall_ms()) == (3000, wall_ms)
