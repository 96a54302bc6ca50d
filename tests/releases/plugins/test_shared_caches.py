"""Processes of the previous and of this release share cached results and large values, while some are killed."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest
from tools.release.released import HERE

from copycat.io.storage.storage import LOCK_FILE
from tests.support.forked import Popen

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.posix]

WORKERS_MAX = 6

PROGRAM = """
import random, sys
import copycat
from copycat import blocking, function_cache
from copycat.function_cache.computation import Computation

function_cache._FAIL_FAST = function_cache.FailFast.create(120, 120)
number, workers_max = map(int, sys.argv[1:])
RING = 4
rng = random.Random(number)
atomic_stores = []
accept_unlock = Computation.accept_unlock
Computation.accept_unlock = lambda self, response: atomic_stores.append(response) or accept_unlock(self, response)

with blocking.open("data", shared=True, timeout=120) as cc:
    numbers = cc.create("numbers", blocking.DistributedMap[str, int])
    pages = cc.create("pages", blocking.DistributedCache[str, bytes])
    written = 0

    @copycat.FunctionCache(cc).memoize(ttl=None, name="read")
    def read(item: int) -> int:
        return numbers.get("n", 0)

    def check_results():
        invalidated = max(numbers.get_many([str(each) for each in range(workers_max)]).values(), default=0)
        assert read(rng.randrange(4)) >= invalidated, "a stale result"
        if rng.random() < 0.2:
            latest = numbers.add("n")
            read.invalidate_all()
            numbers.put(str(number), latest)

    def check_pages():
        # Each worker writes consecutive numbers to its keys in turn, so an atomic read finds no gap between them.
        global written
        written += 1
        pages.put(f"{number}/{written % RING}", str(written).encode().ljust(5000))
        rings = [[f"{worker}/{place}" for place in range(RING)] for worker in range(workers_max)]
        for _ in range(3):
            found = pages.get_many([f"absent {rng.random()}", *(key for ring in rings for key in ring)])
            for ring in rings:
                values = [int(found[key]) for key in ring if key in found]
                assert not values or max(values) - min(values) == len(values) - 1, f"a torn read: {values}"

    print(0, flush=True)
    for line in sys.stdin:
        for step in range(30):
            check_results()
            check_pages()
            if step in (10, 29):
                print(len(atomic_stores), flush=True)
"""


class Workers:
    """The worker processes of one directory. A worker reports twice in each round of calls."""

    def __init__(self, directory, stack):
        self.running = {}
        self.atomic_store_count = 0
        self._directory = directory
        self._stack = stack
        self._started_count = 0

    def start(self, release):
        command = [sys.executable, "-c", PROGRAM, *map(str, (self._started_count, WORKERS_MAX))]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        worker = self._stack.enter_context(Popen(command, cwd=self._directory, env=release.environment(), **pipes))
        self._stack.callback(worker.kill)
        self._started_count += 1
        self.running[worker] = release
        self._read_report(worker)

    def _read_report(self, worker):
        line = worker.stdout.readline()
        assert line, f"a worker of {self.running[worker]} has failed: see its standard error"
        self.atomic_store_count = max(self.atomic_store_count, int(line))

    def run_round(self, find_victim=lambda: None):
        """Let all workers make calls, and kill the process whose id `find_victim` returns in the middle of that."""
        for worker in self.running:
            print(file=worker.stdin, flush=True)
        first = next(iter(self.running))
        self._read_report(first)
        if victim := find_victim():
            with suppress(ProcessLookupError):  # a keeper may have handed the directory over
                os.kill(victim, signal.SIGKILL)
        killed = [self.running.pop(worker) for worker in list(self.running) if worker.pid == victim]
        for worker in self.running:
            for _ in range(1 if worker is first else 2):
                self._read_report(worker)
        for release in killed:
            self.start(release)

    def find_server(self):
        while not (words := (self._directory / "data" / LOCK_FILE).read_text().split()):
            pass  # a process is taking over
        return int(words[1])

    def close(self):
        for worker in self.running:
            worker.stdin.close()
        assert [worker.wait(120) for worker in self.running] == [0] * len(self.running)
        self.running.clear()


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("creator", ["old", "new"])
def test_no_result_is_stale_and_no_read_is_torn_while_both_releases_are_killed(creator, old, tmp_path):
    with ExitStack() as stack:
        workers = Workers(tmp_path, stack)
        for release in (old, HERE, HERE) if creator == "old" else (HERE, old, HERE):
            workers.start(release)
        workers.run_round(workers.find_server)
        workers.run_round(lambda: next(each.pid for each, release in workers.running.items() if release is old))
        workers.run_round(workers.find_server)
        workers.close()
        assert workers.atomic_store_count > 0
