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
from copycat.util.loop_thread import Context, Gate, LoopThread, on_own_thread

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


async def test_work_runs_there_until_it_is_closed(thread: LoopThread) -> None:
    assert await thread.run(answer()) == 42
    await thread.close()
    assert not is_running()
    with pytest.raises(ClosedError, match="does not run"):
        await thread.run(answer())


def test_one_that_cannot_begin_says_so_and_leaves_nothing_open(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail)
    descriptors = os.listdir("/dev/fd")
    with pytest.raises(RuntimeError, match="can't start new thread"):
        LoopThread(NAME).start()
    assert os.listdir("/dev/fd") == descriptors


def test_without_files_it_raises_instead_of_ending_the_process() -> None:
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


async def test_closing_runs_the_last_work_and_raises_what_that_raises(thread: LoopThread) -> None:
    async def last() -> None:
        await asyncio.sleep(0)
        raise KeyError("of the last work")

    with pytest.raises(KeyError, match="of the last work"):
        await thread.close(last())
    assert not is_running()
    await thread.close(answer())  # harmless, and the work is not left unawaited


@pytest.mark.parametrize("times", [1, 2, 1000])
async def test_a_closing_that_is_cancelled_hurries_the_last_work_and_waits_for_its_end(
    thread: LoopThread, times: int
) -> None:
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


def test_a_thread_without_a_loop_waits_for_the_last_work_and_hears_what_that_raises(thread: LoopThread) -> None:
    async def last() -> None:
        await asyncio.sleep(0)
        raise KeyError("of the last work")

    with pytest.raises(KeyError, match="of the last work"):
        thread.close_and_wait(last())
    assert not is_running()
    thread.close_and_wait(answer())


def test_who_has_no_patience_hurries_the_last_work(thread: LoopThread) -> None:
    steps: list[str] = []

    async def last() -> None:
        with pytest.raises(asyncio.CancelledError):
            await asyncio.get_running_loop().create_future()
        steps.append("hurried")

    thread.close_and_wait(last(), patience=0.001)

    assert steps == ["hurried"]
    assert not is_running()


# -- a gate is waited for by any number of threads ---------------------------------------------------------------------


def test_whoever_waits_goes_on_when_it_is_opened_and_nobody_waits_afterwards() -> None:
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


def test_one_that_stays_closed_says_so_when_time_is_up() -> None:
    gate = Gate()

    assert not gate.wait(0)
    assert not gate.wait(0.001)
    assert not gate.is_open


def test_a_child_waits_for_none_that_only_its_parent_can_open() -> None:
    closed, opened = Gate(), Gate()
    opened.open()
    child = os.fork()
    if not child:
        try:
            with pytest.raises(
                ForkedError, match=f"what happens in its parent {os.getppid()} only: open Copycat in each"
            ):
                closed.wait()
            os._exit(0 if opened.wait() else 1)
        finally:
            os._exit(2)

    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


async def test_a_context_is_of_the_running_loop() -> None:
    context = Context.current()
    assert context.loop is asyncio.get_running_loop()
    context.check_thread()
    context.check_process()


def test_there_is_no_context_without_a_loop() -> None:
    with pytest.raises(RuntimeError):
        Context.current()


async def test_another_thread_is_refused_by_name() -> None:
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


async def test_a_child_process_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    context = Context.current()
    monkeypatch.setattr(os, "getpid", lambda: -5)
    with pytest.raises(ForkedError, match="-5"):
        context.check_process()


async def test_a_job_on_its_own_thread_gives_what_comes_of_it_and_outlives_who_waits() -> None:
    assert await on_own_thread(lambda: threading.current_thread().name, "errand") == "errand"
    with pytest.raises(ZeroDivisionError):
        await on_own_thread(lambda: 1 // 0, "errand")

    is_over, ended = threading.Event(), threading.Event()

    def job() -> None:
        is_over.wait()
        ended.set()

    future = on_own_thread(job, "errand")
    future.cancel()
    with pytest.raises(asyncio.CancelledError):
        await future
    is_over.set()
    ended.wait()
