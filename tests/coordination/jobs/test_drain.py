"""Tests of `DistributedQueue.run` with a `shutdown_timeout`, in virtual time."""

import asyncio
from functools import partial
from typing import Any

import anyio
import pytest

from copycat import Copycat
from copycat.coordination import DistributedLock, DistributedQueue, HeldItem
from copycat.coordination.jobs.drain import Drain
from copycat.testing import SimulatedCluster, simulate
from copycat.util.tasks import HolderTracker

STOPS = ["close the Copycat", "close the handle", "cancel"]


class Worker:
    """A process that runs a queue. Each item is the number of seconds that its job takes."""

    def __init__(self, cc: Copycat, queue: DistributedQueue[int], work: Any = None, **options: Any) -> None:
        self.cc = cc
        self.queue = queue
        self.finished: list[int] = []
        self.task = asyncio.create_task(queue.with_timeout(10).run(work or self.work, **options))

    async def work(self, job: HeldItem[int]) -> None:
        await asyncio.sleep(job.item)
        async with (await self.cc.create("lock", DistributedLock)).hold():  # the Copycat is still fully usable
            self.finished.append(job.item)

    async def stop(self, how: str) -> None:
        if how == "cancel":
            self.task.cancel()
        else:
            await (self.cc if how == "close the Copycat" else self.queue).close()
        await asyncio.wait([self.task])
        assert self.task.cancelled() if how == "cancel" else self.task.result() is None


async def start(cluster: SimulatedCluster, items: list[int], **options: Any) -> tuple[Worker, DistributedQueue[int]]:
    """Return a worker that has taken its first items, and another process's handle on the queue."""
    other = await (await cluster.client()).create("jobs", DistributedQueue[int])
    await other.put_all(items)
    cc = await cluster.client("worker")
    worker = Worker(cc, await cc.create("jobs", DistributedQueue[int]), **options)
    await asyncio.sleep(0.5)
    return worker, other


async def waiting(queue: DistributedQueue[int]) -> list[tuple[int, int]]:
    await asyncio.sleep(0.1)
    return [(each.item, each.attempts) for each in await queue.waiting()]


@pytest.mark.parametrize("how", STOPS)
def test_running_jobs_finish_until_the_timeout_and_the_others_use_no_attempt(how: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        worker, other = await start(cluster, [2, 60, 0], at_once=2, shutdown_timeout=3)
        began = cluster.loop.now
        await worker.stop(how)
        assert cluster.loop.now - began == pytest.approx(3, abs=0.2)
        assert (worker.finished, await waiting(other)) == ([2], [(60, 0), (0, 0)])

    simulate(scenario, 1)


@pytest.mark.parametrize("how", STOPS)
def test_idle_workers_take_nothing_and_the_drain_ends_with_the_last_job(how: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        worker, other = await start(cluster, [2], at_once=3, shutdown_timeout=60)
        began = cluster.loop.now
        put = other.put(0)  # the cluster may grant this item before it learns of the drain
        await worker.stop(how)
        await put
        assert cluster.loop.now - began < 2
        assert (worker.finished, await waiting(other)) == ([2], [(0, 0)])

    simulate(scenario, 1)


@pytest.mark.parametrize("how", STOPS)
def test_jobs_are_cancelled_immediately_by_default(how: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        worker, other = await start(cluster, [1])
        await worker.stop(how)
        assert (worker.finished, await waiting(other)) == ([], [(1, 0)])

    simulate(scenario, 1)


@pytest.mark.parametrize("how", STOPS)
def test_cancelling_the_drain_interrupts_the_jobs(how: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        worker, other = await start(cluster, [5], shutdown_timeout=60)
        stopping = asyncio.create_task(worker.stop(how))
        await asyncio.sleep(1)
        (worker.task if how == "cancel" else stopping).cancel()
        await asyncio.wait([worker.task, stopping])
        assert (worker.finished, await waiting(other)) == ([], [(5, 0)])

    simulate(scenario, 1)


@pytest.mark.parametrize("how", STOPS)
def test_job_that_outlasts_the_timeout_is_cancelled_only_once(how: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async def work(job: HeldItem[int]) -> None:
            try:
                await asyncio.sleep(60)
            finally:
                await asyncio.sleep(0.2)  # such as a rollback
                worker.finished.append(job.item)

        cc = await cluster.client()
        worker = Worker(cc, await cc.create("jobs", DistributedQueue[int]), work, shutdown_timeout=1)
        await worker.queue.put(7)
        await asyncio.sleep(0.5)
        await worker.stop(how)
        assert worker.finished == [7]

    simulate(scenario, 1)


def test_cancelling_and_then_closing_share_one_deadline() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        worker, _ = await start(cluster, [3, 60], at_once=2, shutdown_timeout=4)
        began = cluster.loop.now
        worker.task.cancel()
        await asyncio.sleep(1)
        await worker.cc.close()
        assert (worker.finished, cluster.loop.now - began) == ([3], pytest.approx(4, abs=0.2))

    simulate(scenario, 1)


def test_job_that_closes_its_copycat_waits_only_for_the_other_jobs() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async def work(job: HeldItem[int]) -> None:
            await asyncio.sleep(job.item)
            finished.append(job.item)
            if job.item == 1:
                await cc.close()

        finished: list[int] = []
        cc = await cluster.client()
        queue = await cc.create("jobs", DistributedQueue[int])
        await queue.put_all([1, 2])
        async with asyncio.timeout(10):
            await queue.run(work, at_once=2, shutdown_timeout=60)
        assert finished == [1, 2]

    simulate(scenario, 1)


@pytest.mark.slow
def test_run_that_starts_during_the_drain_takes_no_item() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        worker, other = await start(cluster, [2, 0], shutdown_timeout=60)
        closing = asyncio.create_task(worker.cc.close())
        await asyncio.sleep(0.1)
        await worker.queue.run(worker.work)
        await closing
        assert (worker.finished, await waiting(other)) == ([2], [(0, 0)])

    simulate(scenario, 1)


@pytest.mark.parametrize("closes", ["nothing", "queue", "Copycat"])
def test_cancelled_anyio_task_group_drains_queues_and_periodic_jobs(closes: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async def work(argument: object) -> None:
            await asyncio.sleep(3)
            finished.append(type(argument).__name__)

        finished: list[str] = []
        cc = await cluster.client()
        queue = await cc.create("jobs", DistributedQueue[int])
        await queue.put_all([1, 2])
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(partial(queue.run, work, shutdown_timeout=20))
            tasks.start_soon(partial(cc.run_periodic, "job", work, every=1))
            await asyncio.sleep(1.5)
            tasks.cancel_scope.cancel()
            if closes != "nothing":
                await (cc if closes == "Copycat" else queue).close()
        assert finished == ["HeldItem", "PeriodicRun"]

    simulate(scenario, 1)


@pytest.mark.parametrize("seconds", [0, 60])
def test_task_cancel_ends_a_drain_that_anyio_started_and_the_job_can_clean_up(seconds: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async def work(job: HeldItem[int]) -> None:
            scope.cancel()
            try:
                await asyncio.sleep(30)
            except asyncio.CancelledError:
                await asyncio.sleep(0.2)
                rolled_back.append(job.item)
                raise

        async def serve() -> None:
            with scope:
                await queue.run(work, shutdown_timeout=seconds)

        rolled_back: list[int] = []
        scope = anyio.CancelScope()
        queue = await (await cluster.client()).create("jobs", DistributedQueue[int])
        await queue.put(1)
        task = asyncio.create_task(serve())
        await asyncio.sleep(1)
        assert task.cancel() == bool(seconds)
        await asyncio.wait([task])
        assert (rolled_back, await waiting(queue)) == ([1], [(1, 0)])

    simulate(scenario, 1)


def test_queue_without_a_timeout_takes_no_item_while_another_queue_drains() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        slow, _ = await start(cluster, [4], shutdown_timeout=60)
        quick = Worker(slow.cc, await slow.cc.create("quick", DistributedQueue[int]))
        await quick.queue.put_all([1, 0])
        await asyncio.sleep(0.1)
        await slow.cc.close()
        assert (slow.finished, quick.finished) == ([4], [1])

    simulate(scenario, 1)


@pytest.mark.parametrize(
    ("steps", "result"),
    [
        ([Drain.start], "finished"),
        ([Drain.abandon_job], "finished"),
        ([Drain.start, Drain.abandon_job], None),
        ([Drain.abandon_job, Drain.start], None),
    ],
)
async def test_drain_cancels_a_worker_that_has_abandoned_its_job(steps, result):
    drain = Drain("jobs", 600)

    async def worker():
        drain.begin_job(object())
        for step in steps:
            step(drain)
        await asyncio.sleep(0)
        return "finished"

    assert await drain.run(HolderTracker(), [worker]) == [result]
