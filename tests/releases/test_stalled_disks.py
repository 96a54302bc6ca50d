"""A stalled disk in a cluster with members and clients of 0.10."""

import asyncio
from functools import partial

import pytest
from tools.release.released import released

from copycat.coordination import DistributedLock
from copycat.raft.protocol.members import Change
from copycat.testing.simulator import cluster as simulator
from tests.releases.simulated import MixedCluster

pytestmark = [pytest.mark.long, pytest.mark.simulation]


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize(
    ("leader", "stalled"), [("b", "b"), ("b", "a"), ("a", "b")], ids=["new leader", "old follower", "new follower"]
)
def test_clients_of_both_releases_keep_their_locks(leader, stalled, monkeypatch):
    monkeypatch.setattr(simulator, "SimulatedCluster", partial(MixedCluster, released("9cfc85f5")))

    async def scenario(cluster):
        cluster.membership.request_change_if_safe(Change.TRANSFER, leader)
        await cluster.until(lambda: cluster.leader() == leader, 5, "the transfer")
        names = ["new-1", "old-2"]
        heal = cluster.partition(names, sorted(cluster.nodes.keys() - {stalled}), refusing=True)
        new, old = [await (await cluster.client(name)).create(name, DistributedLock) for name in names]
        heal()
        async with new.hold(), old.hold():
            cluster.stall_disk(stalled, 20)
            await asyncio.sleep(8)
            assert await cluster.elected() != stalled
            await asyncio.sleep(14)
        await cluster.level()

    simulator.simulate(scenario)
