"""Tests, in virtual time, of a `close` that is called by the work for which it waits."""

import asyncio
import logging
from contextlib import suppress

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedQueue, DistributedSemaphore
from copycat.errors import LostError
from copycat.periodic.record import JobRecord
from copycat.testing import simulate

SESSION_SECONDS = 30

SCOPES = {
    DistributedLock: lambda handle, **options: handle.hold(**options),
    DistributedSemaphore: lambda handle, **options: handle.hold(limit=1, **options),
    DistributedLeaderElection: lambda handle, **options: handle.lead(**options),
    DistributedQueue: lambda handle, **options: handle.take(**options),
}


@pytest.fixture(autouse=True)
def logs_no_problem(caplog):
    yield
    records = [each for each in caplog.get_records("call") if each.levelno >= logging.WARNING]
    assert [each.getMessage() for each in records if ".raft.server" not in each.name] == []


@pytest.mark.parametrize("is_second", [False, True])
@pytest.mark.parametrize("kind", SCOPES)
def test_block_that_closes_passes_its_grant_on_at_once(kind, is_second):
    async def scenario(cluster):
        async def hold():
            with suppress(LostError):
                async with SCOPES[kind](await cc.create("it", kind)):
                    try:
                        await asyncio.sleep(60 if is_second else 2)
                    finally:
                        await cc.close()

        cc = await cluster.client(session_timeout=SESSION_SECONDS)
        theirs = await (await cluster.client()).create("it", kind)
        if kind is DistributedQueue:
            await theirs.put("item")
        holder = asyncio.create_task(hold())
        await asyncio.sleep(2)
        async with asyncio.timeout(0.9):
            if is_second:
                await cc.close()
            async with SCOPES[kind](theirs) as held:
                assert getattr(held, "attempt", 1) == 1
            await holder

    simulate(scenario, members=1, seed=1)


@pytest.mark.parametrize("seconds", [0, 20])
@pytest.mark.parametrize("closers", [1, 2])
def test_job_that_closes_keeps_its_item_until_it_ends_and_uses_no_attempt(closers, seconds):
    async def scenario(cluster):
        async def work(job):
            await asyncio.sleep(1)
            try:
                await cc.close()
                assert job.lost
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(0.1)
                await asyncio.sleep(0.3)
            finally:
                taken.append(job.item in [each.item for each in await theirs.taken()])

        taken = []
        cc = await cluster.client(session_timeout=SESSION_SECONDS)
        theirs = await (await cluster.client()).create("jobs", DistributedQueue[int])
        await theirs.put_all(range(3))
        jobs = await cc.create("jobs", DistributedQueue[int])
        async with asyncio.timeout(3):
            await jobs.run(work, at_once=closers, attempts=1, shutdown_timeout=seconds)
        assert cc.state.name == "CLOSED"
        assert taken == [True] * closers
        assert [each.attempts for each in await theirs.waiting()] == [0, 0, 0]

    simulate(scenario, members=1, seed=1)


def test_job_inside_a_lock_may_close():
    async def scenario(cluster):
        cc, other = await cluster.client(session_timeout=SESSION_SECONDS), await cluster.client()
        jobs = await cc.create("jobs", DistributedQueue[int])
        await jobs.put(1)
        with suppress(LostError):
            async with await cc.create("lock", DistributedLock):
                await jobs.run(lambda _: cc.close())
        await (await other.create("lock", DistributedLock)).lock(timeout=0.9)
        assert [each.attempts for each in await (await other.get("jobs", DistributedQueue)).waiting()] == [0]

    simulate(scenario, members=1, seed=1)


@pytest.mark.parametrize("method", ["run_periodic", "start_periodic"])
def test_periodic_run_that_closes_is_repeated_and_is_no_crash(method):
    async def scenario(cluster):
        cc, other = await cluster.client(session_timeout=SESSION_SECONDS), await cluster.client()
        await getattr(cc, method)("job", lambda: cc.close(), every=10**8, coalesce=False, first_run_now=True)
        await asyncio.sleep(0.9)
        record = await (await other.get("job/last-run", DistributedAtomicValue[JobRecord])).get()
        assert (cc.state.name, record.last_run, list(record.current.unreported_epochs)) == ("CLOSED", None, [])

    simulate(scenario, members=1, seed=1)


def test_jobs_that_close_their_handle_do_not_wait_for_each_other():
    async def scenario(cluster):
        async def work(_job):
            await asyncio.sleep(1)
            await jobs.close()

        jobs = await (await cluster.client()).create("jobs", DistributedQueue[int])
        await jobs.put_all([1, 2])
        async with asyncio.timeout(3):
            await jobs.run(work, at_once=2, shutdown_timeout=60)

    simulate(scenario, members=1, seed=1)


def test_on_lost_that_closes_during_a_close_lets_the_session_end():
    async def scenario(cluster):
        cc, other = await cluster.client(session_timeout=SESSION_SECONDS), await cluster.client()
        election = await cc.create("it", DistributedLeaderElection)
        await election.on_election(lambda _: None, on_lost=lambda _: cc.close())
        await asyncio.sleep(1)
        async with asyncio.timeout(0.9):
            await cc.close()
        assert await (await other.get("it", DistributedLeaderElection)).epoch() == 0

    simulate(scenario, members=1, seed=1)


@pytest.mark.parametrize("closes_handle", [False, True])
@pytest.mark.parametrize(("seconds", "ending"), [(0.5, "finished"), (3600, "cancelled")])
def test_close_gives_a_second_to_an_on_lost_that_has_begun(closes_handle, seconds, ending):
    async def scenario(cluster):
        async def save(_epoch):
            try:
                await asyncio.sleep(seconds)
                endings.append("finished")
            except asyncio.CancelledError:
                endings.append("cancelled")
                raise

        endings = []
        cc = await cluster.client()
        election = await cc.create("it", DistributedLeaderElection)
        await election.on_election(lambda _: None, on_lost=save)
        await (await (await cluster.client()).get("it", DistributedLeaderElection)).on_election(lambda _: None)
        await election.resign()
        async with asyncio.timeout(1.5):
            await (election if closes_handle else cc).close()
        assert endings == [ending]

    simulate(scenario, members=1, seed=1)
