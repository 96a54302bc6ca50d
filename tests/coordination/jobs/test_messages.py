"""The log of a queue worker or a periodic job says what really happens to the item or the run."""

import asyncio

import pytest

from copycat.coordination import DistributedQueue
from copycat.testing import simulate
from tests.periodic.support import Workers

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("step", "message", "size"),
    [("done", "is not retried", 0), ("put back", "had already been put back", 1), ("nothing", "is retried in 1 s", 1)],
)
def test_error_of_a_job_is_logged_with_the_fate_of_its_item(caplog, step, message, size):
    async def scenario(cluster):
        async def work(job):
            async def finish(t):
                t.use(jobs).done(job)

            if step == "done":
                await cc.transaction(finish)
            elif step == "put back":
                await jobs.put_back(job, delay=60)
            raise ValueError

        cc = await cluster.client("w")
        jobs = await cc.create("jobs", DistributedQueue[int])
        await jobs.put(1)
        cluster.run_on("w", jobs.run(work))
        await asyncio.sleep(0.5)
        assert await jobs.size() == size

    simulate(scenario, 1)
    (logged,) = [each for each in caplog.records if each.exc_info]
    assert message in logged.getMessage()


def test_dead_item_has_no_reason_if_its_last_attempt_raised_no_error(caplog):
    async def scenario(cluster):
        async def work(job):
            if job.attempt == 1:
                raise ValueError("the first error")
            await asyncio.sleep(60)

        jobs = await (await cluster.client("w")).create("jobs", DistributedQueue[int])
        await jobs.put(1)
        cluster.run_on("w", jobs.run(work, attempts=2, lease=1))
        await jobs.join()
        assert [(each.attempts, each.why) async for each in jobs.dead()] == [(2, "")]

    simulate(scenario, 1)
    assert "ValueError: the first error" in caplog.text


@pytest.mark.parametrize("run_seconds", [0, 1.5])
def test_run_that_an_outage_delays_is_reported_as_too_long_only_if_its_function_is_slow(caplog, run_seconds):
    async def scenario(cluster):
        workers = Workers(cluster)
        await workers.add("w", every=1)
        await workers.sleep_until(3.9)
        workers.run_seconds = run_seconds
        cluster.later(2, cluster.isolate("w"))
        await workers.sleep_until(12)
        assert {4, 5} <= set(workers.finished)

    simulate(scenario, 1)
    assert ("took longer" in caplog.text) == bool(run_seconds)


@pytest.mark.parametrize(("every", "runs"), [(10, [10, 20, 30, 40]), (20, [10, 40])])
def test_changed_schedule_warns_that_it_drops_missed_runs(caplog, every, runs):
    async def scenario(cluster):
        workers = Workers(cluster)
        await (await workers.add("old")).close()
        await workers.sleep_until(35)
        await workers.add("new", every=every)
        await workers.sleep_until(41)
        assert workers.finished == runs

    simulate(scenario, 1)
    assert caplog.text.count("are dropped") == (every != 10)


@pytest.mark.parametrize("has_outage", [False, True])
def test_stopping_worker_warns_if_it_cannot_mark_its_item_as_done(caplog, has_outage):
    async def scenario(cluster):
        async def work(_):
            if has_outage:
                cluster.isolate("w")
            worker.cancel()
            await asyncio.sleep(0.1)

        jobs = await (await cluster.client("w")).create("jobs", DistributedQueue[int])
        await jobs.put(1)
        worker = cluster.run_on("w", jobs.run(work, shutdown_timeout=20))
        await asyncio.wait([worker])

    simulate(scenario, 1)
    assert ("may be repeated" in caplog.text) == has_outage
