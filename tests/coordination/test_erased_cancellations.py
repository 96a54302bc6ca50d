"""A task group of AnyIO can reset `Task.cancelling`, so that a real cancellation looks like a job's own error."""

import asyncio
from asyncio import create_task, sleep

import pytest

from copycat.coordination import DistributedQueue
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


async def erase_cancellation():
    try:
        await sleep(1000)
    finally:
        while asyncio.current_task().uncancel():
            pass


def test_cancelled_keep_ends():
    async def scenario(cc):
        task = await start_worker(cc, "keep", erase_cancellation)
        task.cancel()
        await sleep(5)
        assert task.cancelled()

    run(scenario)


def test_cancelled_queue_worker_uses_up_no_attempt():
    async def scenario(cc):
        queue = await cc.create("queue", DistributedQueue[int])
        await queue.put(1)
        task = create_task(queue.run(lambda _: erase_cancellation()))
        await sleep(1)
        task.cancel()
        await asyncio.wait([task])
        async with queue.take(timeout=0) as job:
            assert job.attempt == 1

    run(scenario)


def test_run_that_a_pause_interrupts_is_repeated(monkeypatch):
    monkeypatch.setattr("copycat.coordination.jobs.stalls.StallDetector.has_caused_loss", lambda *_: True)
    runs = []

    def job(run):
        runs.append(run.scheduled_at)
        return erase_cancellation()

    async def scenario(cc):
        task = create_task(cc.run_periodic("daily", job, every=86400, first_run_now=True))
        lose_soon(cc)
        await sleep(30)
        assert runs == [runs[0]] * 2
        assert not task.done()

    run(scenario)


@pytest.mark.parametrize("hold", [in_lock, in_all_locks, as_leader, in_nested_blocks])
@pytest.mark.parametrize("is_lost", [True, False])
def test_block_that_ends_as_cancelled_is_logged_only_after_a_loss(hold, is_lost, caplog):
    async def scenario(cc):
        task = create_task(hold(cc, erase_cancellation))
        await sleep(1)
        if is_lost:
            lose_soon(cc)
        else:
            task.cancel()
        await sleep(5)
        assert task.cancelled()

    run(scenario)
    assert caplog.text.count(WARNING) == is_lost
