"""Tests of the runs of a periodic job that are outside its schedule."""

import asyncio
from datetime import timedelta
from itertools import count, pairwise
from random import Random

import pytest

from copycat.errors import UnknownResourceError
from copycat.periodic import JobRecord
from copycat.testing import simulate
from tests.periodic.support import START, simulated


@pytest.mark.slow
@simulated
async def test_concurrent_requests_add_one_run_and_keep_the_schedule(workers):
    cc = await workers.cluster.client()
    with pytest.raises(UnknownResourceError):
        await cc.trigger_periodic("job")
    workers.run_seconds = 3
    await workers.add("w1")
    await workers.sleep_until(3.1)
    assert sum(await asyncio.gather(*(cc.trigger_periodic("job") for _ in range(5)))) == 1
    await workers.sleep_until(5)
    assert (len(workers.started), await cc.trigger_periodic("job")) == (1, False)
    await workers.sleep_until(24)
    assert [int(each) for each in workers.finished] == [3, 10, 20]


@pytest.mark.slow
@simulated
async def test_immediate_first_run_survives_a_crash_and_is_not_repeated_by_restarts(workers):
    await workers.sleep_until(1.1)
    workers.run_seconds = 1
    await workers.add("killed", every=30, first_run_now=True)
    workers.cluster.crash("killed")
    for number in range(4):
        cc = await workers.add(f"w{number}", every=30 if number < 3 else 15, first_run_now=True)
        await asyncio.sleep(8)
        await cc.close()
    assert [int(second) for _, second in workers.started] == [1, 1, 30]


def test_request_with_a_slow_clock_repeats_no_finished_run():
    record = JobRecord(last_run=START, next_run=START + timedelta(hours=1), schedule="hourly")
    assert START < record.with_extra_run(START - timedelta(days=1)).next_run < record.next_run


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_runs_match_the_schedule_and_the_requests_under_kills(seed):
    """Each scheduled time and each accepted request gets its run. Runs never overlap, and only faults repeat them."""
    random = Random(seed)

    async def scenario(cluster):
        async def add_worker():
            async def job(run):
                overlaps.extend(running)
                running.add(name)
                started_at = cluster.loop.now
                try:
                    await asyncio.sleep(random.uniform(0, 2))
                finally:
                    running.discard(name)
                finished.append(((run.scheduled_at - START).total_seconds(), started_at))

            name = f"w{next(numbers)}"
            workers[name] = await cluster.client(name, session_timeout=2)
            cluster.run_on(name, workers[name].run_periodic("job", job, every=10, shutdown_timeout=0.5))

        workers, running, overlaps, finished, requests, numbers = {}, set(), [], [], [], count()
        for _ in range(2):
            await add_worker()
        cc = await cluster.client("operator")
        await asyncio.sleep(1)
        faults = 0
        while cluster.loop.now < 60:
            await asyncio.sleep(random.uniform(0, 2))
            action = random.choice(["request"] * 7 + ["kill", "close", "isolate"])
            now = cluster.loop.now
            if action == "request":
                requests += [(now, cluster.loop.now)] if await cc.trigger_periodic("job") else []
                continue
            faults += 1
            name = next(iter(running or workers))
            if action == "isolate":
                cluster.later(3, cluster.isolate(name))
                continue
            if action == "close":
                await asyncio.wait([cluster.run_on(name, workers[name].close())])
            cluster.crash(name)
            running.discard(name)
            del workers[name]
            await add_worker()
        await asyncio.sleep(30)

        times = [due for due, _ in finished]
        assert not overlaps
        assert set(times) >= {*range(10, 70, 10)}
        assert sum(later <= earlier for earlier, later in pairwise(times)) <= faults
        extra = {due for due in times if due % 10}
        for sent, answered in requests:
            own = {due for due in extra if sent - 0.002 <= due <= answered}
            extra -= own
            assert len(own) == 1 or any(due % 10 == 0 and sent < min(due, at) < sent + 4 for due, at in finished)
        assert not extra

    simulate(scenario, 1, seed=seed)
