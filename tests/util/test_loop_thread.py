"""A loop in a thread of its own ends when it is told to, with its last work done, whoever waits for that."""

import asyncio
import os
import subprocess
import sys
import threading

import pytest

from copycat.errors import ClosedError
from copycat.util.loop_thread import LoopThread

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


def test_one_that_has_no_memory_for_its_first_step_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    def first_step(_thread: threading.Thread) -> None:
        raise MemoryError

    monkeypatch.setattr(threading.Thread, "_bootstrap", first_step)
    monkeypatch.setattr(threading, "_limbo", {})  # where Python keeps it forever
    monkeypatch.setattr(sys, "unraisablehook", lambda _what: None)
    with pytest.raises(RuntimeError, match="no memory"):
        LoopThread(NAME).start()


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
