"""The outcome of a blocking job that ends during a stop is stored, even if the event loop learns of it late."""

import sys

import pytest

from copycat import blocking
from tests.support.forked import run
from tests.support.manual import blocks
from tests.support.repository import ROOT

PROGRAM = """
import asyncio, logging, os, signal, sys, threading, time
from copycat import blocking
from copycat.blocking import function_threads
from copycat.coordination.jobs import threads as job_threads

directory, stop, seconds = sys.argv[1:]
started = threading.Barrier(4)
is_logged = threading.Event()
job_threads.LONG_WAIT_SECONDS = 0.01
logging.getLogger(job_threads.__name__).addFilter(lambda record: is_logged.set() or True)

async def wait_and_lose_the_race(thread, wait=job_threads.JobThread.wait):
    await wait(thread)
    await asyncio.sleep(0.1)

job_threads.JobThread.wait = wait_and_lose_the_race

def job(held):
    started.wait()
    if seconds == "0":
        is_logged.wait()
    while not all(pool._is_shutting_down for pool in function_threads._own_pools()):
        time.sleep(0.001)
    held.check()
    if held.item == "fails":
        raise ValueError

def work():
    jobs = cc.create("jobs", blocking.DistributedQueue)
    jobs.put_all(["first", "second", "fails", "later"])
    jobs.run(job, at_once=3, shutdown_timeout=int(seconds))

def send_signal():
    started.wait()
    os.kill(os.getpid(), signal.SIGINT if stop == "Ctrl-C" else signal.SIGTERM)

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
signal.signal(signal.SIGINT, signal.default_int_handler)
cc = blocking.open(directory)
threading.Thread(target=work if stop == "exit" else send_signal, daemon=True).start()
if stop == "exit":
    started.wait()
elif stop == "SIGTERM without close":
    work()
else:
    with cc:
        work()
"""


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.parametrize("seconds", [0, 60])
@pytest.mark.parametrize("stop", ["SIGTERM", "SIGTERM without close", "Ctrl-C", "exit"])
def test_job_that_finishes_during_a_stop_is_done_and_a_failure_counts(tmp_path, stop, seconds):
    command = [sys.executable, "-c", PROGRAM, str(tmp_path), stop, str(seconds)]
    log = run(command, capture_output=True, text=True, timeout=50, check=False).stderr

    with blocking.open(tmp_path) as cc:
        left = {each.item: each.attempts for each in cc.get("jobs", blocking.DistributedQueue).waiting()}
    assert left == {"fails": 1, "later": 0}, log
    assert ("shutdown_timeout is 0" in log) == (seconds == 0)
    assert "which should return" not in log


AROUND_THE_PAGE = """
import os, signal, sys, time
from itertools import count
from copycat import blocking
from copycat.coordination import HeldItem

def scenes(video):
    return count()

def render(scene):
    if scene == 0:
        os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(0.001)

with blocking.open(sys.argv[1]) as cc:
    cc.create("videos", blocking.DistributedQueue[str]).put("endless")
    exec(sys.argv[2])
"""


@pytest.mark.long
@pytest.mark.posix
def test_job_of_the_manual_sees_the_stop_and_uses_up_no_attempt(tmp_path):
    (worker,) = [each for each in blocks(ROOT / "docs" / "topics" / "stopping.md") if "signal.signal(" in each]
    worker = worker.replace("shutdown_timeout=20", "shutdown_timeout=0.01")

    run([sys.executable, "-c", AROUND_THE_PAGE, str(tmp_path), worker], timeout=50, check=True)

    with blocking.open(tmp_path) as cc:
        assert [each.attempts for each in cc.get("videos", blocking.DistributedQueue).waiting()] == [0]
