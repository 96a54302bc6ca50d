"""The program cancels the task in which its own function runs: as a watchdog, or as the first step of a shutdown."""

import asyncio
from functools import partial

import pytest

from copycat.coordination import DistributedLeaderElection, DistributedQueue, Retry
from copycat.testing import simulate
from tests.periodic.support import START, Workers, read_record, simulated


async def hang_until_watchdog():
    asyncio.get_running_loop().call_later(0.5, asyncio.current_task().cancel)
    await asyncio.sleep(1000)


@pytest.mark.parametrize("at_once", [1, 2])
def test_watchdog_fails_the_attempt_at_an_item(at_once, caplog):
    async def scenario(cluster):
        async def job(held):
            calls.append((held.item, held.attempt))
            await (hang_until_watchdog() if held.item == "slow" else asyncio.sleep(1))

        calls = []
        queue = await (await cluster.client()).create("jobs", DistributedQueue[str])
        await queue.put_all(["slow", "good"])
        worker = asyncio.create_task(queue.run(job, attempts=2, at_once=at_once))
        await queue.join(timeout=20)
        assert sorted(calls) == [("good", 1), ("slow", 1), ("slow", 2)]
        assert [(each.item, each.why) async for each in queue.dead()] == [("slow", "CancelledError: ")]
        assert not worker.done()

    simulate(scenario, 1)
    assert "attempt 2 at an item failed; the item is set aside" in caplog.text


@pytest.mark.parametrize("workers_count", [1, 2])
@pytest.mark.parametrize("attempts", [1, 3])
def test_watchdog_fails_the_attempt_at_a_run(workers_count, attempts, caplog):
    async def scenario(cluster):
        async def job(run):
            seconds.append((run.scheduled_at - START).seconds)
            if seconds[-1] == 20:
                await hang_until_watchdog()

        seconds = []
        for _ in range(workers_count):
            cc = await cluster.client()
            await cc.start_periodic("job", job, every=20, retry=Retry(attempts=attempts))
        await asyncio.sleep(45)
        assert seconds == [20] * attempts + [40]
        assert (await read_record(cc)).last_error == "CancelledError: "

    simulate(scenario, 1)
    assert caplog.text.count("00:00:20+00:00 failed") == attempts


def test_keep_logs_the_cancellation_by_a_watchdog_but_not_its_own(caplog):
    async def scenario(cluster):
        async def lead(term):
            terms.append(term)
            await (hang_until_watchdog() if len(terms) == 1 else asyncio.sleep(1000))

        terms = []
        election = await (await cluster.client()).create("leader", DistributedLeaderElection)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(election.keep(lead), 5)
        assert len(terms) == 2

    simulate(scenario, 1)
    assert caplog.text.count("'leader': the task of a worker was cancelled") == 1


@pytest.mark.parametrize("kind", ["queue", "periodic", "keep"])
def test_watchdog_that_fires_after_its_job_does_not_end_the_worker(kind):
    async def scenario(cluster):
        async def job(argument):
            calls.append(argument)
            asyncio.get_running_loop().call_later(0.5, asyncio.current_task().cancel)

        calls = []
        cc = await cluster.client()
        queue = await cc.create("jobs", DistributedQueue[int])
        election = await cc.create("leader", DistributedLeaderElection)
        for number in range(3):
            await queue.put(number, delay=2 * number)
        start = {"queue": queue.run, "periodic": partial(cc.run_periodic, "job", every=2), "keep": election.keep}[kind]
        worker = asyncio.create_task(start(job))
        await asyncio.sleep(7)
        assert len(calls) >= 3
        assert not worker.done()
        worker.cancel()
        await asyncio.wait([worker], timeout=1)
        assert worker.cancelled()

    simulate(scenario, 1)


@pytest.mark.parametrize("kind", ["queue", "periodic"])
@pytest.mark.parametrize("shutdown_timeout", [0, 5])
@pytest.mark.parametrize("delay", [None, 0, 0.1])
def test_shutdown_that_cancels_the_task_of_a_job_first_uses_up_no_attempt(kind, shutdown_timeout, delay):
    async def scenario(cluster):
        async def job(_):
            started.set_result(asyncio.current_task())
            await asyncio.sleep(1000)

        started = asyncio.get_running_loop().create_future()
        cc = await cluster.client()
        queue = await cc.create("jobs", DistributedQueue[int])
        await queue.put(1)
        start = queue.run if kind == "queue" else partial(cc.run_periodic, "job", every=1)
        worker = asyncio.create_task(start(job, retry=Retry(attempts=1), shutdown_timeout=shutdown_timeout))
        (await started).cancel()
        if delay is not None:
            await asyncio.sleep(delay)
        worker.cancel()
        await asyncio.wait([worker], timeout=2)
        assert worker.cancelled()
        if kind == "queue":
            assert [each.attempts for each in await queue.waiting()] == [0]
        else:
            record = await read_record(cc)
            assert (record.last_run, record.current.failures, record.current.unreported_epochs) == (None, 0, ())

    simulate(scenario, 1)


@simulated
async def test_all_workers_continue_after_their_election_is_deleted(workers: Workers):
    first = await workers.add("first")
    await workers.add("second")
    await workers.sleep_until(15)
    await first.delete("job")
    await workers.sleep_until(25)
    assert not any(task.done() for task in workers.tasks.values())
    workers.tasks[workers.started[-1][0]].cancel()
    await workers.sleep_until(35)

    assert workers.finished == [10, 20, 30]
