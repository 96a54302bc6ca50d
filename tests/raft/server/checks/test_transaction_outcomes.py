"""Tests of transactions whose user's command raises on only some members.

Source: protocol §5.16.
"""

import asyncio
from contextlib import suppress

import pytest

from copycat.coordination import DistributedLock, DistributedQueue
from copycat.errors import ApplicationError, CopycatError
from copycat.raft.client.options import ServerSelection
from copycat.raft.protocol.levels import Level
from copycat.testing.simulator.cluster import engine_of, simulate
from tests.raft.server.checks.diverging import status, wait_for_state_check
from tests.raft.server.checks.repairs import (
    NEW_RELEASE,
    OLD_RELEASE,
    allow_repairs,  # noqa: F401
    by_role,
    deploy,
    driver,
    repairs,
    server_of,
)
from tests.raft.server.checks.repairs import repeat_edited as repeat_edited
from tests.raft.server.held_levels import hold_levels

pytestmark = pytest.mark.slow


class Shop:
    """A producer, a worker, and a client that only holds a lock."""

    async def start(self, cluster, selection=ServerSelection.FOLLOWERS, *, waits=True):
        self.producer = await cluster.client(selection=ServerSelection.LEADER)
        self.drifting = await self.producer.create("drift", OLD_RELEASE)
        self.jobs = await self.producer.create("jobs", DistributedQueue)
        self.lock = await (await cluster.client()).create("lock", DistributedLock)
        await self.lock.lock()
        self.client = await cluster.client(selection=selection)
        self.queue = await self.client.create("jobs", DistributedQueue)
        self.taken = []
        if waits:
            self.start_worker()
        await asyncio.sleep(1)
        return self

    def start_worker(self):
        self.worker = asyncio.create_task(self.work())

    async def work(self):
        while True:
            with suppress(CopycatError):
                async with self.queue.take() as job:
                    self.taken.append(job.item)

    async def order(self, *raises_at):
        async def write(transaction):
            transaction.submit(self.drifting, OLD_RELEASE.act("error", [*raises_at]))
            transaction.use(self.jobs).put("job")

        with suppress(ApplicationError):
            await self.producer.transaction(write)

    async def finish(self):
        """Check that the worker gets a later job, that no job stays taken, and that the lock is still held."""
        await asyncio.sleep(10)
        await self.jobs.put("last")
        await asyncio.sleep(1)
        self.worker.cancel()
        assert self.taken.pop() == "last"
        assert await self.jobs.size() == 0
        await self.lock.unlock()
        return self.taken


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("check_interval", [0, 600])
def test_follower_that_disagrees_hands_out_no_wrong_job_and_ends_no_session(commits, check_interval):
    async def scenario(cluster):
        shop = await Shop().start(cluster)
        session = engine_of(shop.client).session.id
        name = server_of(cluster, shop.client)
        await shop.order(*(each for each in "abc" if (each == name) == commits))
        assert await shop.finish() == ["job"] * commits
        assert engine_of(shop.client).session.id == session
        assert ("built-in resource" if check_interval else "serves no clients") in status(cluster, name).check_problem
        assert check_interval or "write a new version" in status(cluster, name).check_problem
        assert (status(cluster, name).why_not_ready is None) == bool(check_interval)

    simulate(scenario, resources=[OLD_RELEASE], options={"check_interval": check_interval})


@pytest.mark.parametrize("commits", [False, True])
def test_worker_continues_after_the_leader_was_outvoted(commits):
    async def scenario(cluster):
        shop = await Shop().start(cluster)
        leader, *others = by_role(cluster)
        await shop.order(*(others if commits else [leader]))
        assert await shop.finish() == ["job"] * (not commits)
        assert "built-in resource" in status(cluster, leader).check_problem

    simulate(scenario, resources=[OLD_RELEASE], options={"check_interval": 600})


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("raises_with", ["old", "new"])
@pytest.mark.usefixtures("repeat_edited")
def test_worker_continues_after_all_members_have_replayed_the_transaction_with_edited_code(members, raises_with):
    async def scenario(cluster):
        shop = await Shop().start(cluster, ServerSelection.LEADER)
        await shop.order(raises_with)
        await cluster.until(lambda: shop.taken or raises_with == "old", 1, "the job", every=0.0005)
        cluster.crash(*cluster.nodes)
        for name in cluster.nodes:
            cluster.start(name)
            await deploy(cluster, name, is_orderly=False, cls=NEW_RELEASE)
        assert await shop.finish() == ["job"]

    simulate(scenario, members, resources=[OLD_RELEASE])


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("waits", [False, True])
def test_worker_continues_if_the_leader_is_lost_before_it_has_recorded_the_outcome(commits, waits):
    async def scenario(cluster):
        shop = await Shop().start(cluster, ServerSelection.LEADER, waits=waits)
        leader, *others = by_role(cluster)
        driver(cluster, leader).requests.admission.record_transaction_outcomes = lambda: None
        await shop.order(*(others if commits else [leader]))
        if not waits:
            shop.start_worker()
        await asyncio.sleep(0.05)
        cluster.crash(leader)
        assert await shop.finish() == ["job"] * (not commits)

    simulate(scenario, resources=[OLD_RELEASE])


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("level", [Level.STATE_REPAIRS - 1, Level.STATE_REPAIRS])
def test_members_that_agree_keep_their_outcomes_through_snapshots(level, monkeypatch):
    hold_levels(monkeypatch, level)

    async def scenario(cluster):
        cluster.invariants.allows_repairs = False
        shop = await Shop().start(cluster)
        for name in "abc":
            await shop.order("old")
            await shop.order()
            await deploy(cluster, name, cls=OLD_RELEASE)
        await wait_for_state_check(cluster)
        assert await shop.finish() == ["job"] * 3
        assert not any(repairs(cluster).values())
        assert bool(driver(cluster, "a").executor.context.transactions.checksum) == (level == Level.STATE_REPAIRS)

    simulate(scenario, resources=[OLD_RELEASE], options={"check_interval": 5})
