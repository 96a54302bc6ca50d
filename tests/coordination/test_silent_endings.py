"""Code that cannot continue after a loss is logged once, and an ordinary loss or shutdown is not."""

import asyncio
import inspect
import logging
import threading
from abc import ABCMeta
from asyncio import CancelledError, TaskGroup, create_task, sleep
from contextlib import suppress

import pytest

from copycat import blocking
from copycat.coordination import DistributedLocks, Retry
from copycat.coordination.jobs import threads as job_threads
from copycat.errors import LockLostError, MembershipLostError
from copycat.group import DistributedGroup
from copycat.testing import local_client
from tests.coordination.losses import (
    WARNING,
    as_leader,
    in_all_locks,
    in_lock,
    in_nested_blocks,
    lose_soon,
    run,
    start_worker,
)
from tests.support.waiting import block_until


async def work():
    await sleep(1000)


async def fail():
    raise OSError


async def fail_task_group():
    with suppress(ExceptionGroup):
        async with TaskGroup() as tasks:
            tasks.create_task(fail())


async def work_after_a_failed_task_group():
    await fail_task_group()
    await work()


async def work_after_absorbing_a_cancellation():
    asyncio.current_task().cancel()
    with suppress(CancelledError):
        await sleep(0)
    await work()


async def as_leader_that_returns(cc, body):
    async def lead():
        with suppress(CancelledError):
            await body()

    await as_leader(cc, lead)


async def as_member(cc, body):
    async with (await cc.create("group", DistributedGroup)).join("a"):
        await body()


HOLDERS = [in_lock, in_all_locks, as_leader, as_leader_that_returns, in_nested_blocks, as_member]


@pytest.mark.parametrize("body", [work, work_after_absorbing_a_cancellation])
@pytest.mark.parametrize("hold", HOLDERS)
def test_loss_is_logged_once_if_it_ends_the_task_as_cancelled(hold, body, caplog):
    async def scenario(cc):
        task = create_task(hold(cc, body))
        await sleep(1)
        if hold is as_member:
            await as_member(cc, lambda: sleep(1))
        else:
            lose_soon(cc)
        await sleep(30)
        assert task.cancelled() == (body is not work)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    run(scenario)
    assert caplog.text.count(WARNING) == (body is not work)


@pytest.mark.parametrize("hold", [in_lock, in_all_locks, in_nested_blocks, as_leader])
def test_failed_task_group_does_not_turn_a_loss_into_a_cancellation(hold, caplog):
    async def body():
        calls.append(True)
        await work_after_a_failed_task_group()

    async def scenario(cc):
        task = create_task(hold(cc, body))
        lose_soon(cc)
        await sleep(30)
        if hold in (in_lock, in_all_locks):
            assert isinstance(task.exception(), LockLostError)
            assert inspect.isbuiltin(task.cancel)
        else:
            assert len(calls) == 2
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled()

    calls = []
    run(scenario)
    assert WARNING not in caplog.text


def test_failed_task_group_does_not_turn_a_lost_membership_into_a_cancellation(caplog):
    async def scenario(cc):
        task = create_task(as_member(cc, work_after_a_failed_task_group))
        await sleep(1)
        await as_member(cc, lambda: sleep(1))
        assert isinstance(task.exception(), MembershipLostError)
        assert inspect.isbuiltin(task.cancel)

    run(scenario)
    assert WARNING not in caplog.text


def test_leader_campaigns_again_although_a_task_group_failed_before_its_run():
    async def lead(_):
        terms.append(True)
        if len(terms) == 1:
            await work()

    async def scenario(cc):
        await fail_task_group()
        lose_soon(cc)
        await as_leader(cc, lead)

    terms = []
    run(scenario)
    assert len(terms) == 2


def test_task_group_whose_body_still_runs_does_not_hide_a_shutdown():
    async def body():
        with suppress(ExceptionGroup):
            async with TaskGroup() as tasks:
                tasks.create_task(fail())
                await work()
        await work()

    async def scenario(cc):
        task = create_task(in_lock(cc, body))
        await sleep(1)
        task.cancel()
        local_client(cc).expire()
        await asyncio.wait([task])
        assert task.cancelled()

    run(scenario)


@pytest.mark.parametrize("steps", ["cancel", "close", "cancel and close"])
@pytest.mark.parametrize("hold", HOLDERS)
def test_shutdown_is_not_logged(hold, steps, caplog):
    async def scenario(cc):
        task = create_task(hold(cc, work_after_a_failed_task_group))
        await sleep(1)
        if "cancel" in steps:
            task.cancel()
        if "close" in steps:
            await cc.close()
        await asyncio.gather(task, return_exceptions=True)

    run(scenario)
    assert WARNING not in caplog.text


def test_lost_tasks_that_their_task_group_cancels_are_not_logged(caplog):
    async def hold(locks, key):
        async with locks.hold(key):
            try:
                await work()
            finally:
                await sleep(key)

    async def scenario(cc):
        locks = await cc.create("locks", DistributedLocks[int])
        lose_soon(cc)
        async with TaskGroup() as tasks:
            for key in range(3):
                tasks.create_task(hold(locks, key))

    with pytest.raises(ExceptionGroup):
        run(scenario)
    assert WARNING not in caplog.text


@pytest.mark.parametrize("kind", ["keep", "queue", "periodic"])
def test_worker_that_continues_is_not_logged(kind, caplog):
    async def scenario(cc):
        task = await start_worker(cc, kind, work_after_a_failed_task_group)
        lose_soon(cc)
        await sleep(3)
        assert not task.done()

    run(scenario)
    assert WARNING not in caplog.text


@pytest.mark.slow
def test_worker_whose_threads_all_outlast_their_leases_logs_one_error(caplog, monkeypatch):
    monkeypatch.setattr(job_threads, "LONG_WAIT_SECONDS", 0.01)
    may_return = threading.Semaphore(0)
    with blocking.open() as cc:
        queue = cc.create("pages", blocking.DistributedQueue[str])
        options = {"at_once": 2, "lease": 0.2, "attempts": 1}
        worker = threading.Thread(target=queue.run, args=[lambda _: may_return.acquire()], kwargs=options)
        worker.start()
        try:
            queue.put("secret")
            block_until(lambda: "still waiting" in caplog.text)
            queue.put("secret")
            block_until(lambda: caplog.text.count("still waiting") == 2)
            queue.put("secret")
            may_return.release()
            block_until(lambda: caplog.text.count("still waiting") == 3)
        finally:
            may_return.release(3)
    worker.join()

    (error,) = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert caplog.text.partition(error)[0].count("still waiting") == 2
    assert "'pages'" in error
    assert "timeouts" in error
    assert "secret" not in caplog.text


def test_blameless_error_may_have_a_metaclass():
    class ServiceError(Exception, metaclass=ABCMeta):
        pass

    assert Retry(blameless=(ServiceError,))._is_blameless(ServiceError())
