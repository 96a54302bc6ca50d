"""Sets the clock back to the time at which stored data was last used.

Deadlines count downtime, so an archive's entries would otherwise expire, and its timers fire, as the archive ages.

    python -m tests.releases.clocks WALL_MS PROGRAM ARGUMENTS...    runs a program of any release from that time on
"""

import runpy
import sys
import time

import pytest

from copycat.util.clock import SystemClock


def set_clock(monkeypatch: pytest.MonkeyPatch, wall_ms: int) -> None:
    """Let the wall clock run on from `wall_ms`, and hide the boot id, so that the wall clock measures the downtime."""
    started = time.monotonic()
    monkeypatch.setattr(SystemClock, "wall_ms", lambda _: wall_ms + int((time.monotonic() - started) * 1000))
    monkeypatch.setattr(SystemClock, "boot_clock_id", lambda _: "", raising=False)


if __name__ == "__main__":
    set_clock(pytest.MonkeyPatch(), int(sys.argv[1]))
    del sys.argv[:2]
    runpy.run_path(sys.argv[0], run_name="__main__")
