"""Jobs that use task groups, and functions that are given to the wrong API."""

import asyncio
from contextlib import suppress
from threading import Event, Thread

import anyio
import pytest

from copycat import blocking
from copycat.coordination import DistributedLeaderElection, DistributedQueue
from copycat.testing import simulate
from tests.periodic.support import do_nothing, read_record


async def fail_in_task_group(_=None, text="vat"):
    """Raise an ExceptionGroup."""

    async def fail():
        raise ValueError(text)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(fail())


async def start(cluster, kind, job):
    cc = await cluster.client("worker", session_timeout=2)
    queue = await cc.create("jobs", DistributedQueue[int])
    await queue.put(1)
    work = queue.run(job, attempts=2, shutdown_timeout=5) if kind == "queue" else cc.run_periodic("job", job, every=1)
    return cc, queue, asyncio.create_task(work)


@pytest.mark.parametrize("kind", ["queue", "periodic"])
@pytest.mark.parametrize("event", ["shutdown", "outage"])
def test_handled_failure_of_a_task_group_is_no_cancellation(kind, event):
    async def scenario(cluster):
        async def job(_):
            with suppress(ExceptionGroup):
                await fail_in_task_group()
            started.set()
            await asyncio.sleep(3)

        started = asyncio.Event()
        cc, queue, task = await start(cluster, kind, job)
        await started.wait()
        if event == "outage":
            started.clear()
            cluster.later(3, cluster.isolate("worker"))
            await asyncio.wait_for(started.wait(), 20)
        task.cancel()
        await asyncio.wait([task])
        if kind == "queue":
            await queue.join(timeout=1)
        else:
            assert (await read_record(cc)).last_success is not None

    simulate(scenario, 1)


def test_run_that_swallows_the_cancellation_of_all_tasks_is_not_finished():
    async def scenario(cluster):
        async def job(_):
            started.set()
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(3)
            await asyncio.sleep(0.1)

        started = asyncio.Event()
        cc, _, task = await start(cluster, "periodic", job)
        await started.wait()
        for each in [task, *(each for each in asyncio.all_tasks() if "periodic job" in each.get_name())]:
            each.cancel()
        await asyncio.wait([task])
        assert (await read_record(cc)).last_run is None

    simulate(scenario, 1)


@pytest.mark.parametrize("kind", ["queue", "periodic"])
def test_stored_error_names_the_failure_within_a_task_group(kind, caplog):
    caplog.set_level("CRITICAL", "copycat")  # xdist cannot report a lone surrogate

    async def scenario(cluster):
        cc, queue, _ = await start(cluster, kind, lambda _: fail_in_task_group(text="file \udcff"))
        await asyncio.sleep(2)
        texts = [each.why async for each in queue.dead()] if kind == "queue" else [(await read_record(cc)).error]
        assert texts == ["ExceptionGroup: unhandled errors in a TaskGroup (1 sub-exception): ValueError: file \\udcff"]

    simulate(scenario, 1)


@pytest.mark.slow
@pytest.mark.parametrize("cancels_again", [False, True])
async def test_anyio_cancellation_that_gather_passes_on_counts_once(copycat_async, cancels_again):
    async def job(item):
        scope.cancel()
        for _ in range(50):  # AnyIO keeps the loop busy, so virtual time would stand still
            await asyncio.sleep(0)
        if cancels_again:
            task.cancel()
            await asyncio.sleep(10)
        finished.append(item.item)

    finished = []
    queue = await copycat_async.create("jobs", DistributedQueue[int])
    await queue.put_all([1, 2])
    task = asyncio.create_task(queue.run(job, shutdown_timeout=30))
    with anyio.CancelScope() as scope:
        await asyncio.gather(task)
    assert finished == ([] if cancels_again else [1])


def test_keep_refuses_a_plain_function():
    async def scenario(cluster):
        def job(term):
            calls.append(term)

        calls = []
        election = await (await cluster.client()).create("job", DistributedLeaderElection)
        for function, count in [(job, 0), (calls.append, 1)]:
            with pytest.raises(TypeError, match="expected an `async def`"):
                await asyncio.wait_for(election.keep(function), 5)
            assert len(calls) == count

    simulate(scenario, 1)


def test_run_that_passes_a_plain_function_to_another_call_only_fails():
    async def scenario(cluster):
        async def job(_):
            await queue.run(lambda _: None)

        cc, queue, task = await start(cluster, "periodic", job)
        await asyncio.sleep(2)
        assert not task.done()
        assert "<lambda>" in (await read_record(cc)).error

    simulate(scenario, 1)


def test_blocking_job_whose_body_never_runs_is_not_done():
    def generate(_):
        yield

    def wrapper(item):
        return do_nothing(item)

    is_dead = Event()
    with blocking.open() as cc:
        queue = cc.create("jobs", blocking.DistributedQueue[int])
        queue.on_dead(lambda _: is_dead.set())
        queue.put(1)
        worker = Thread(target=lambda: queue.run(wrapper, attempts=1))
        worker.start()
        assert is_dead.wait(20)
        with pytest.raises(TypeError, match="generator"):
            cc.run_periodic("job", generate, every=1)
    worker.join()


@pytest.mark.parametrize("event", ["failure", "outage"])
def test_keep_continues_after_a_failure_in_a_task_group(event):
    async def scenario(cluster):
        async def job(term):
            terms.put_nowait(term)
            if event == "failure":
                await fail_in_task_group()
            with suppress(ExceptionGroup):
                await fail_in_task_group()
            await asyncio.Event().wait()

        terms = asyncio.Queue()
        cc = await cluster.client("worker", session_timeout=2)
        task = asyncio.create_task((await cc.create("job", DistributedLeaderElection)).keep(job))
        await terms.get()
        if event == "outage":
            cluster.later(3, cluster.isolate("worker"))
        await asyncio.wait_for(terms.get(), 20)
        await asyncio.sleep(0.1)  # a task group that is failing would swallow the cancellation
        await cc.close()
        assert await task is None

    simulate(scenario, 1)


def test_job_of_keep_can_shield_its_cleanup_from_anyio():
    async def scenario(cluster):
        async def job(term):
            try:
                await asyncio.Event().wait()
            finally:
                with anyio.CancelScope(shield=True):
                    await asyncio.sleep(0.1)
                    cleaned.append(term)

        cleaned = []
        election = await (await cluster.client()).create("job", DistributedLeaderElection)
        with anyio.move_on_after(1):
            await election.keep(job)
        assert len(cleaned) == 1

    simulate(scenario, 1)
