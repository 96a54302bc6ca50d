"""A context belongs to one loop, thread and process; a job may have a thread of its own."""

import asyncio
import os
import threading

import pytest

from copycat.errors import ForkedError, ThreadError
from copycat.util.loop_thread import Context, on_own_thread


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
