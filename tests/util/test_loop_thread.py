"""Tests of `LoopThread`, `Gate`, and the `Context` that ties a handle to its thread and process."""

import asyncio
import math
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from copycat.errors import ClosedError, ForkedError, ThreadError
from copycat.util.gate import Gate
from copycat.util.loop_thread import Context, LoopThread
from copycat.util.threads import run_in_new_thread

NAME = "the thread of this test"


def is_running() -> bool:
    return any(thread.name == NAME for thread in threading.enumerate())


@pytest.fixture
def thread() -> LoopThread:
    thread = LoopThread(NAME)
    thread.start()
    return thread


async def answer() -> int:
    return 42


async def test_loop_thread_runs_coroutines_until_closed(thread: LoopThread) -> None:
    assert await thread.run(answer()) == 42
    await thread.close()
    assert not is_running()
    with pytest.raises(ClosedError, match="is not running"):
        await thread.run(answer())


@pytest.mark.posix
def test_failed_thread_start_leaks_no_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail)
    descriptors = os.listdir("/dev/fd")
    with pytest.raises(RuntimeError, match="can't start new thread"):
        LoopThread(NAME).start()
    assert os.listdir("/dev/fd") == descriptors


@pytest.mark.long
def test_descriptor_exhaustion_raises_os_error_instead_of_aborting() -> None:
    program = """
import os, resource, sys
from copycat.util.loop_thread import LoopThread
import uvloop
next_one = os.dup(0)
for room in range(12):
    resource.setrlimit(resource.RLIMIT_NOFILE, (next_one + room, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    thread = LoopThread("x")
    try:
        thread.start()
    except OSError as error:
        print(error.strerror)
    else:
        thread.close_and_wait()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stderr == ""
    assert set(done.stdout.splitlines()) == {"Too many open files"}


async def test_close_runs_the_final_coroutine_and_propagates_its_error(thread: LoopThread) -> None:
    async def last() -> None:
        await asyncio.sleep(0)
        raise KeyError("of the last work")

    with pytest.raises(KeyError, match="of the last work"):
        await thread.close(last())
    assert not is_running()
    await thread.close(answer())  # harmless, and the work is not left unawaited


@pytest.mark.long
@pytest.mark.parametrize("times", [1, 2, 1000])
async def test_cancelled_close_cancels_the_final_coroutine_and_waits_for_it(thread: LoopThread, times: int) -> None:
    steps: list[str] = []

    async def last() -> None:
        for step in range(min(times, 2)):
            with pytest.raises(asyncio.CancelledError):
                await asyncio.get_running_loop().create_future()
            steps.append(f"hurried {step}")
        steps.append("let go")

    closing = asyncio.ensure_future(thread.close(last()))
    await asyncio.sleep(0)
    for _ in range(times):
        closing.cancel()
        await asyncio.sleep(0)
    while not closing.done():  # as some cancel: again and again
        if times > 1:
            closing.cancel()
        await asyncio.sleep(0)

    assert closing.cancelled()
    assert steps == [*["hurried 0", "hurried 1"][:times], "let go"]
    assert not is_running()


def test_blocking_close_runs_the_final_coroutine_and_propagates_its_error(thread: LoopThread) -> None:
    async def last() -> None:
        await asyncio.sleep(0)
        raise KeyError("of the last work")

    with pytest.raises(KeyError, match="of the last work"):
        thread.close_and_wait(last())
    assert not is_running()
    thread.close_and_wait(answer())


def test_blocking_close_cancels_the_final_coroutine_after_its_timeout(thread: LoopThread) -> None:
    steps: list[str] = []

    async def last() -> None:
        with pytest.raises(asyncio.CancelledError):
            await asyncio.get_running_loop().create_future()
        steps.append("hurried")

    thread.close_and_wait(last(), timeout=0.001)

    assert steps == ["hurried"]
    assert not is_running()


# -- a gate is waited for by any number of threads ---------------------------------------------------------------------


def test_opening_a_gate_releases_current_and_future_waiters() -> None:
    gate, begun = Gate(), threading.Barrier(5)

    def wait(seconds: float | None) -> bool:
        begun.wait()
        return gate.wait(seconds)

    with ThreadPoolExecutor(4) as threads:
        waits = threads.map(wait, [None, 60, 1e12, math.inf])
        begun.wait()
        while len(gate._waiters) < 4:
            time.sleep(0)  # lets them run
        gate.open()
        assert all(waits)
    gate.open()
    assert gate.wait()


def test_gate_wait_returns_false_on_timeout() -> None:
    gate = Gate()

    assert not gate.wait(0)
    assert not gate.wait(0.001)
    assert not gate.is_open


@pytest.mark.posix
def test_waiting_on_a_closed_gate_in_a_forked_child_raises_forked_error() -> None:
    closed, opened = Gate(), Gate()
    opened.open()
    child = os.fork()
    if not child:
        try:
            with pytest.raises(ForkedError, match=f"occurs only in its parent {os.getppid()}: open Copycat in each"):
                closed.wait()
            os._exit(0 if opened.wait() else 1)
        finally:
            os._exit(2)

    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


async def test_current_context_is_bound_to_the_running_loop() -> None:
    context = Context.current()
    assert context.loop is asyncio.get_running_loop()
    context.check_thread()
    context.check_process()


def test_current_context_requires_a_running_loop() -> None:
    with pytest.raises(RuntimeError):
        Context.current()


async def test_context_check_from_another_thread_names_both_threads() -> None:
    context = Context.current()
    caught: list[ThreadError] = []

    def use() -> None:
        try:
            context.check_thread()
        except ThreadError as error:
            caught.append(error)

    thread = threading.Thread(target=use, name="stranger")
    thread.start()
    thread.join()
    assert "'stranger'" in str(caught[0])
    assert repr(threading.current_thread().name) in str(caught[0])


async def test_context_check_in_a_child_process_raises_forked_error(monkeypatch: pytest.MonkeyPatch) -> None:
    context = Context.current()
    monkeypatch.setattr(os, "getpid", lambda: -5)
    with pytest.raises(ForkedError, match="-5"):
        context.check_process()


async def test_job_on_its_own_thread_returns_its_outcome_and_survives_cancellation() -> None:
    assert await run_in_new_thread(lambda: threading.current_thread().name, "errand") == "errand"
    with pytest.raises(ZeroDivisionError):
        await run_in_new_thread(lambda: 1 // 0, "errand")

    is_over, ended = threading.Event(), threading.Event()

    def job() -> None:
        is_over.wait()
        ended.set()

    future = run_in_new_thread(job, "errand")
    future.cancel()
    with pytest.raises(asyncio.CancelledError):
        await future
    is_over.set()
    ended.wait()
