"""Processes of two releases share one directory, and take over from each other."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from tools.release.commits import COMMITS, PREVIOUS_COMMIT
from tools.release.released import HERE, Release

from copycat.io.storage.disk import OsDisk
from copycat.shared.files import read_notes
from copycat.shared.takeover import find_keeper_release
from copycat.util.release import RELEASE
from tests.support.waiting import block_until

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

COUNTING_WORKER = """
import sys
from copycat import blocking

with blocking.open(sys.argv[1], shared=True, timeout=150) as cc:
    turns = cc.create("turns", blocking.DistributedCounter)
    for line in sys.stdin:
        print(turns.add(), flush=True)
"""


IS_NEWER = """
import sys
from copycat.shared.holder import RELEASE, _parse_release_version as parse

print(parse(sys.argv[1]) > parse(RELEASE))
"""


@pytest.mark.long
def test_previous_release_takes_this_version_for_the_newer_one(old: Release) -> None:
    """Otherwise its workers would take the directory from this release's keeper."""
    assert subprocess.check_output([sys.executable, "-c", IS_NEWER, RELEASE], env=old.environment()).strip() == b"True"


@pytest.mark.long
def test_other_release_takes_over_lock_and_data_after_kill(old: Release, tmp_path: Path) -> None:
    """Each kill causes a takeover. The new serving process reads the last-will file, which releases the lock."""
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


@pytest.mark.long
@pytest.mark.posix
def test_keepers_and_workers_of_both_releases_take_over_from_each_other(old: Release, tmp_path: Path) -> None:
    lock_file = tmp_path / "lock"
    workers: list[subprocess.Popen[str]] = []
    counts: list[int] = []

    def add_with_each_worker() -> None:
        for worker in workers:
            print(file=worker.stdin, flush=True)
            counts.append(int(worker.stdout.readline()))

    def start(release: Release) -> None:
        command = [sys.executable, "-c", COUNTING_WORKER, str(tmp_path)]
        environment = release.environment() | {"COPYCAT_KEEPER": "1"}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        workers.append(processes.enter_context(subprocess.Popen(command, env=environment, text=True, **pipes)))
        processes.callback(workers[-1].kill)
        add_with_each_worker()

    def keeper_release() -> str | None:
        return find_keeper_release(read_notes(OsDisk(), str(lock_file)))

    def serving_pid() -> int:
        words = lock_file.read_text().split()
        return int(words[1]) if words else 0

    def stop_all() -> None:
        while workers:
            workers.pop(0).communicate()
            add_with_each_worker()
        block_until(lambda: OsDisk().describe_lock_holder(str(lock_file)) is None)

    with ExitStack() as processes:
        start(old)
        start(old)
        block_until(lambda: keeper_release() == COMMITS[PREVIOUS_COMMIT])
        add_with_each_worker()

        start(HERE)  # a worker of a newer release replaces the keeper
        # On a busy host, the other workers may stop waiting for the successor, and then one of them serves.
        block_until(lambda: serving_pid() in [each.pid for each in workers])
        add_with_each_worker()
        stop_all()  # after so young a keeper, the next one would start only in a minute

        start(HERE)
        start(old)
        block_until(lambda: keeper_release() == RELEASE)
        add_with_each_worker()
        workers.pop(0).communicate()
        add_with_each_worker()
        assert keeper_release() == RELEASE

        keeper_pid = serving_pid()
        start(old)  # a worker of an older release leaves the keeper alone
        workers.pop().communicate()
        assert serving_pid() == keeper_pid

        os.kill(serving_pid(), signal.SIGKILL)
        add_with_each_worker()
        assert serving_pid() == workers[0].pid  # the worker of the previous release
        start(HERE)
        stop_all()

    assert counts == list(range(1, len(counts) + 1))
