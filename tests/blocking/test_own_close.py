"""Tests of a blocking `close` that is called by, or interrupts, the work for which it waits."""

import asyncio
import logging
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.util import find_spec
from threading import Barrier, Event

import pytest

from copycat import blocking
from copycat.errors import ClosedError, LockLostError, LockTimeoutError, LostError
from tests.support.forked import run

SCOPES = {
    "lock": lambda cc, **options: cc.create("it", blocking.DistributedLock).hold(**options),
    "semaphore": lambda cc, **options: cc.create("it", blocking.DistributedSemaphore).hold(limit=1, **options),
    "lead": lambda cc, **options: cc.create("it", blocking.DistributedLeaderElection).lead(**options),
    "take": lambda cc, **options: cc.create("it", blocking.DistributedQueue).take(**options),
    "hold_all": lambda cc, **options: blocking.hold_all(cc.create("it", blocking.DistributedLock).hold(), **options),
}


@pytest.fixture
def pair(tmp_path, monkeypatch, caplog):
    """Return a Copycat whose close waits long for its blocks, and an observer."""
    monkeypatch.setattr("copycat.raft.client.client.CALLBACK_TIMEOUT_SECONDS", 60.0)
    with blocking.open(tmp_path, shared=True) as other, blocking.open(tmp_path, shared=True) as cc:
        yield cc, other
    assert [each.getMessage() for each in caplog.get_records("call") if each.levelno >= logging.ERROR] == []
    assert "left to time out" not in caplog.text


def assert_passed_on(other, kind):
    with SCOPES[kind](other, timeout=20) as held:
        assert getattr(held, "attempt", 1) == 1


@pytest.mark.posix
@pytest.mark.parametrize("kind", SCOPES)
def test_close_in_a_signal_handler_keeps_the_grant_until_the_interrupted_block_exits(pair, kind):
    cc, other = pair
    if kind == "take":
        cc.create("it", blocking.DistributedQueue).put(1)
    previous = signal.signal(signal.SIGUSR1, lambda *_: cc.close())
    try:
        with pytest.raises(LostError), SCOPES[kind](cc) as held:  # noqa: PT012  # the exit of the block raises
            signal.raise_signal(signal.SIGUSR1)
            assert (held[0] if kind == "hold_all" else held).lost
            with pytest.raises(LockTimeoutError if kind != "take" else TimeoutError), SCOPES[kind](other, timeout=0):
                pass
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert_passed_on(other, kind)


@pytest.mark.posix
def test_close_in_a_signal_handler_returns_after_the_started_writes(pair, monkeypatch):
    async def put_later():
        await asyncio.sleep(0.2)
        await stock._awaited.put("key", 1)

    cc, other = pair
    monkeypatch.setattr("copycat.blocking.bridge.STARTED_CALL_WAIT_SECONDS", 60.0)
    stock = cc.create("stock", blocking.DistributedMap)
    previous = signal.signal(signal.SIGUSR1, lambda *_: cc.close())
    try:
        with suppress(LostError), SCOPES["lock"](cc):
            started = cc._bridge.start(put_later)
            signal.raise_signal(signal.SIGUSR1)
            assert started.is_done
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert other.get("stock", blocking.DistributedMap).get("key") == 1


@pytest.mark.posix
@pytest.mark.parametrize("kind", ["lock", "lead", "hold_all"])
def test_directory_can_be_reopened_after_the_blocks_that_a_closing_handler_interrupted(tmp_path, monkeypatch, kind):
    monkeypatch.setattr("copycat.raft.client.client.CALLBACK_TIMEOUT_SECONDS", 60.0)
    with blocking.open(tmp_path) as cc:
        previous = signal.signal(signal.SIGUSR1, lambda *_: cc.close())
        try:
            with suppress(LostError), SCOPES[kind](cc):
                with suppress(LostError), cc.create("inner", blocking.DistributedLock):
                    signal.raise_signal(signal.SIGUSR1)
                assert not cc._bridge.has_closed()
        finally:
            signal.signal(signal.SIGUSR1, previous)
        with blocking.open(tmp_path) as reopened:
            assert_passed_on(reopened, kind)


@pytest.mark.parametrize("is_second", [False, True])
@pytest.mark.parametrize("kind", ["lock", "take", "hold_all"])
def test_block_that_closes_passes_its_grant_on_at_once(pair, kind, is_second):
    cc, other = pair
    if kind == "take":
        cc.create("it", blocking.DistributedQueue).put(1)
    with ThreadPoolExecutor() as threads, suppress(LostError), SCOPES[kind](cc) as held:
        if is_second:
            threads.submit(cc.close)
            assert (held[0] if kind == "hold_all" else held).wait(20)
        cc.close()
        assert_passed_on(other, kind)


def test_jobs_that_close_together_use_no_attempt_and_run_returns_after_the_close(pair):
    def work(job):
        together.wait(20)
        cc.close()
        are_lost.append(job.lost)

    cc, other = pair
    together, are_lost = Barrier(2), []
    jobs = cc.create("jobs", blocking.DistributedQueue)
    jobs.put_all([1, 2, 3])
    jobs.run(work, at_once=2, attempts=1)

    assert (are_lost, cc._bridge.has_closed()) == ([True, True], True)
    assert [each.attempts for each in other.get("jobs", blocking.DistributedQueue).waiting()] == [0, 0, 0]


@pytest.mark.posix
def test_job_that_calls_the_signal_handler_of_its_program_is_repeated(pair):
    def stop(*_):
        cc.close()

    cc, other = pair
    jobs = cc.create("it", blocking.DistributedQueue)
    jobs.put(1)
    previous = signal.signal(signal.SIGUSR1, stop)
    try:
        jobs.run(lambda _: stop(), shutdown_timeout=60)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert_passed_on(other, "take")


@pytest.mark.parametrize("kind", ["queue", "periodic"])
def test_run_returns_although_its_job_outlasts_the_grace_of_a_close(cc, monkeypatch, kind):
    def work(_):
        started.set()
        while not cc._bridge.is_closed:
            Event().wait(0.002)

    monkeypatch.setattr("copycat.raft.client.client.CALLBACK_TIMEOUT_SECONDS", 0.01)
    started = Event()
    jobs = cc.create("jobs", blocking.DistributedQueue)
    jobs.put(1)
    with ThreadPoolExecutor() as threads:
        if kind == "queue":
            worker = threads.submit(jobs.run, work)
        else:
            worker = threads.submit(cc.run_periodic, "job", work, every=0.01, shutdown_timeout=0)
        assert started.wait(20)
        cc.close()
        assert worker.exception() is None
    with pytest.raises(ClosedError):
        jobs.run(work)


def test_job_may_close_its_supervisor(tmp_path):
    def job(_):
        supervisor.close()
        has_returned.set()

    has_returned = Event()
    with blocking.open(tmp_path, shared=True) as other:
        theirs = other.create("jobs", blocking.DistributedQueue)
        supervisor = blocking.Supervisor(
            tmp_path, shared=True, work=lambda cc: cc.get("jobs", blocking.DistributedQueue).run(job)
        )
        with supervisor:
            theirs.put(1)
            assert has_returned.wait(20)
        assert [each.attempts for each in theirs.waiting()] == [0]


def test_on_lost_may_close_during_a_close(pair):
    cc, other = pair
    is_elected = Event()
    election = cc.create("it", blocking.DistributedLeaderElection)
    election.on_election(lambda _: is_elected.set(), on_lost=lambda _: cc.close())
    assert is_elected.wait(20)
    cc.close()
    assert_passed_on(other, "lead")


@pytest.mark.parametrize("cause", ["lease", "close"])
def test_hold_all_reports_a_loss_only_to_its_caller(cc, monkeypatch, caplog, cause):
    monkeypatch.setattr("copycat.raft.client.client.CALLBACK_TIMEOUT_SECONDS", 0.01)
    locks = cc.create("locks", blocking.DistributedLocks[int])
    scope = blocking.hold_all(locks.hold(1), locks.hold(2, lease=0.5 if cause == "lease" else None))
    with ThreadPoolExecutor() as threads, pytest.raises(LockLostError), scope as (_, held):  # noqa: PT012  # at the exit
        if cause == "close":
            threads.submit(cc.close).result(20)
        assert held.wait(20)
    cc.close()
    assert [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR] == []


HANDLER_PROGRAM = """
import sys
directory, runtime, ending = sys.argv[1:]
if runtime == "gevent":
    from gevent import monkey
    monkey.patch_all()
import signal, time
from copycat import blocking
from copycat.errors import LostError

def stop(*_):
    cc.close()
    if ending == "exit":
        sys.exit()

cc = blocking.open(directory)
jobs = cc.create("jobs", blocking.DistributedQueue)
jobs.put(1)
signal.signal(signal.SIGALRM, stop)
try:
    with jobs.take() as job:
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        while not job.lost:
            time.sleep(0.02)
        print("still taken:", len(jobs.taken()))
except LostError:
    pass
"""


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.parametrize("ending", ["return", "exit"])
@pytest.mark.parametrize("runtime", ["threads", "gevent"])
def test_exit_waits_for_the_close_that_a_signal_handler_has_begun(tmp_path, runtime, ending):
    if runtime == "gevent" and find_spec("gevent") is None:
        pytest.skip("needs gevent")
    command = [sys.executable, "-c", HANDLER_PROGRAM, str(tmp_path), runtime, ending]
    ended = run(command, capture_output=True, text=True, timeout=50, check=False)

    assert (ended.returncode, ended.stdout) == (0, "still taken: 1\n" * (ending == "return")), ended.stderr
    with blocking.open(tmp_path) as cc:
        assert [each.attempts for each in cc.get("jobs", blocking.DistributedQueue).waiting()] == [0], ended.stderr
