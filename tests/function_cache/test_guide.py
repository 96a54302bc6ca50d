"""Runs the program of docs/how-to/cache-a-function.md from the page's text, in three processes with faults."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from copycat.io.storage.storage import LOCK_FILE
from tests.support.forked import Popen
from tests.support.repository import ROOT

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.posix]

PAGE = ROOT / "docs" / "how-to" / "cache-a-function.md"

WORKER = """
import asyncio, builtins, os, sys
from copycat import function_cache
from copycat.function_cache.computation import Computation

function_cache.OPEN_WAIT_SECONDS = 120  # a busy host is not an outage
function_cache._FAIL_FAST = function_cache.FailFast.create(120, 120)

def report(*words):
    os.write(1, f"{sys.argv[1]} {' '.join(map(str, words))}\\n".encode())

def report_and_wait(*words):
    report(*words)
    input()

async def wait(self, *arguments, original=Computation._wait):
    if self._is_waiter and not vars(self).get("is_reported"):
        self.is_reported = True
        report("waiting")
    return await original(self, *arguments)

builtins.print, Computation._wait = report, wait
import shop

shop.print = report_and_wait  # from now on, each computation lasts until the test ends it
report("ready")
for line in sys.stdin:
    report(asyncio.run(eval(line, vars(shop))))
"""


class Workers:
    """Processes that have run the page's program, and then evaluate calls of its function. They share one pipe."""

    def __init__(self, directory, stack):
        (program,) = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
        (directory / "shop.py").write_text(program)
        reader, self._writer = os.pipe()
        self._reports = stack.enter_context(open(reader))  # noqa: SIM115
        stack.callback(os.close, self._writer)
        self._directory = directory
        self._stack = stack
        self.processes = {}

    def start(self, name):
        command = [sys.executable, "-c", WORKER, name]
        process = Popen(command, cwd=self._directory, stdin=subprocess.PIPE, stdout=self._writer, text=True)
        self.processes[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)
        self.expect(f"{name} computing", f"{name} 1.5 1.5", f"{name} ready")

    def send(self, names, line=""):
        for name in names:
            print(line, file=self.processes[name].stdin, flush=True)

    def read(self):
        return self._reports.readline().strip()

    def expect(self, *lines):
        assert sorted(self.read() for _ in lines) == sorted(lines)

    def compute_with_waiters(self, computing, waiting):
        self.send(computing, "price('apple')")
        if (report := self.read()) == f"{computing} waiting":  # an earlier waiter is still withdrawing its request
            report = self.read()
        assert report == f"{computing} computing"
        self.send(waiting, "price(item='apple', currency='EUR')")
        self.expect(*(f"{name} waiting" for name in waiting))


@pytest.fixture
def workers(tmp_path):
    with ExitStack() as stack:
        started = Workers(tmp_path, stack)
        for name in "abc":
            started.start(name)
        yield started


def test_calls_that_miss_together_share_one_computation_even_if_its_process_is_killed(workers):
    workers.compute_with_waiters("a", "bc")
    workers.send("a")
    workers.expect("a 1.5", "b 1.5", "c 1.5")

    workers.send("b", "price.invalidate('apple')")
    workers.expect("b None")
    workers.compute_with_waiters("a", "bc")
    workers.processes["a"].kill()
    successor, what = workers.read().split()
    assert what == "computing"
    workers.send(successor)
    workers.expect("b 1.5", "c 1.5")


def test_result_from_before_an_invalidation_is_not_served_even_after_a_takeover(workers, tmp_path):
    server = int((tmp_path / "data" / LOCK_FILE).read_text().split()[1])
    computing, invalidating, *_ = (name for name, process in workers.processes.items() if process.pid != server)

    workers.compute_with_waiters(computing, "")
    workers.send(invalidating, "price.invalidate_all()")
    workers.expect(f"{invalidating} None")
    os.kill(server, signal.SIGKILL)
    workers.send(computing)
    workers.expect(f"{computing} 1.5")

    workers.compute_with_waiters(invalidating, computing)
    workers.send(invalidating)
    workers.expect(f"{computing} 1.5", f"{invalidating} 1.5")
