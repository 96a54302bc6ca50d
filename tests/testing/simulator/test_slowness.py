"""Tests that disks and commands slower than the election timeout only add latency."""

import asyncio

import pytest

from copycat import Commit, Executor, StateMachine
from copycat.collections import DistributedMap
from copycat.resource import Resource
from copycat.testing import SimulatedCluster, simulate
from copycat.testing.simulator.loop import Host
from tests.testing.simulator.support import term


class Slow(StateMachine, name="acme.slow"):
    def configure(self, executor: Executor) -> None:
        executor.register_command(1, self.work)

    def work(self, commit: Commit, seconds: float) -> None:
        host = Host.current()
        assert host is not None
        host.block(seconds)  # as a loop over a large state does


class Work(Resource, machine=Slow):
    def work(self, seconds: float) -> "asyncio.Future[None]":
        return self.command(1, seconds, what="work")


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("seconds", [0.6, 2.0])
@pytest.mark.parametrize("members", [1, 2, 3, 5])
@pytest.mark.nightly_after(3)
def test_commands_slower_than_the_election_timeout_cause_no_election(members: int, seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        work = await (await cluster.client()).create("work", Work)
        before = term(cluster)
        for _ in range(3):
            await asyncio.gather(*(work.work(seconds) for _ in range(2)))
            await asyncio.sleep(2)
        assert term(cluster) == before

    simulate(scenario, members, seed=members, resources=[Slow])


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("seconds", [0.6, 2.0])
@pytest.mark.parametrize("members", [1, 2, 3, 5])
@pytest.mark.nightly_after(3)
def test_cluster_serves_and_fails_over_with_disks_slower_than_the_election_timeout(
    members: int, seconds: float
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        for node in cluster.nodes.values():
            node.disk_job_seconds_range = (0.9 * seconds, 1.1 * seconds)
        users = await (await cluster.client(timeout=60)).create("users", DistributedMap[str, int])
        before = term(cluster)
        for number in range(5):
            await users.put("ann", number)
        assert term(cluster) == before
        if members > 2:
            cluster.crash(cluster.leader())
            await users.put("ann", 5)
            assert term(cluster) <= before + 6

    simulate(scenario, members, seed=members)
