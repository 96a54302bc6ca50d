"""Tests of shifting the wall clock of a running process without affecting its other clocks."""

import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from copycat_trials.chaos.servers import ClockError, build_clock_library, set_clock_shift
from copycat_trials.chaos.servers import clock_environment as environment
from tests.support.command_line import first_line

PROGRAM = """
import sys, time, datetime
for _ in sys.stdin:
    print(time.time(), datetime.datetime.now().timestamp(), time.monotonic(), flush=True)
"""


@pytest.fixture
def library(tmp_path: Path) -> Path:
    try:
        return build_clock_library(tmp_path)
    except ClockError as error:
        pytest.skip(str(error))


@pytest.mark.long
def test_clock_shift_immediately_changes_the_wall_clock_but_not_the_monotonic_clock(
    library: Path, tmp_path: Path
) -> None:
    file = tmp_path / "shift"
    set_clock_shift(file, 0)
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=environment(library, file),
    ) as process:
        assert process.stdin is not None
        for shift in (0, 100_000_000, -86_400, 0):
            set_clock_shift(file, shift)
            process.stdin.write("\n")
            process.stdin.flush()
            wall, date, monotonic = map(float, first_line(process).split())
            # Within an hour: this machine may be busy, and its clock may be corrected.
            assert abs(wall - time.time() - shift) < 3600
            assert abs(date - wall) < 3600
            assert abs(monotonic - time.monotonic()) < 3600
        process.stdin.close()


def test_build_library_raises_clock_error_without_a_c_compiler(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("copycat_trials.chaos.servers.HAS_LD_PRELOAD", True)
    monkeypatch.setattr(shutil, "which", lambda _name: None)

    with pytest.raises(ClockError, match="there is no C compiler"):
        build_clock_library(tmp_path)
