"""Processes of two releases share one directory, and take over from each other."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from tools.release.commits import COMMITS
from tools.release.released import HERE, Release, released

pytestmark = [pytest.mark.process, pytest.mark.slow]

WORKER = """
import sys
from copycat import blocking
from copycat.blocking import DistributedCounter, DistributedLock

with blocking.open(sys.argv[1], shared=True, session_timeout=3600) as cc:  # none times out
    turns = cc.create("turns", DistributedCounter)
    with cc.create("turn", DistributedLock).hold() as held:
        print(turns.add(), flush=True)
        held.wait(3600)
"""


@pytest.mark.long
@pytest.mark.parametrize("commit", list(COMMITS)[1:], ids=list(COMMITS.values())[1:])
def test_other_release_takes_over_lock_and_data_after_kill(commit: str, tmp_path: Path) -> None:
    """Each kill causes a takeover. The new serving process reads the last-will file, which releases the lock."""
    old = released(commit)
    with ExitStack() as processes:

        def start(release: Release) -> subprocess.Popen[str]:
            command = [sys.executable, "-c", WORKER, str(tmp_path / "data")]
            process = subprocess.Popen(command, env=release.environment(), stdout=subprocess.PIPE, text=True)
            processes.enter_context(process)
            processes.callback(process.kill)
            return process

        def turn(process: subprocess.Popen[str]) -> int:
            assert process.stdout is not None
            return int(process.stdout.readline())

        first = start(old)
        assert turn(first) == 1
        second = start(HERE)
        first.kill()
        assert turn(second) == 2
        third = start(old)
        second.kill()
        assert turn(third) == 3
