"""Tests of rolled-back data directories during membership changes, in virtual time (protocol §2.8)."""

import asyncio
import random
from functools import partial

import pytest

from copycat.collections import DistributedMap
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.node import Node
from tests.support.seeds import seeds

copied, put_back = Node.copy, SimulatedCluster.put_back


def follows(node: Node) -> bool:
    return node.server is not None and node.server.status().role == "follower"


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("members", [3, 5])
@pytest.mark.parametrize("seed", seeds(4, quick=1))
def test_rolling_back_a_directory_causes_no_lost_write_or_double_vote(members: int, seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        chooser = random.Random(seed)
        client = await cluster.client()
        numbers = await client.create("numbers", DistributedMap[str, int])
        written = 0

        async def write() -> None:
            nonlocal written
            while True:
                await numbers.put("n", written + 1)
                written += 1
                await asyncio.sleep(0.02)

        writing = cluster.run_on(next(iter(cluster.hosts)), write())
        for _ in range(3):
            await asyncio.sleep(chooser.uniform(0.2, 2))
            old = chooser.choice(list(cluster.nodes))
            files = copied(cluster.nodes[old])
            await asyncio.sleep(chooser.uniform(0, 2))
            if chooser.random() < 0.5:  # another start, or another leader, between the copy and its return
                hurt = chooser.choice(list(cluster.nodes))
                cluster.crash(hurt)
                await asyncio.sleep(chooser.uniform(0, 2))
                cluster.start(hurt)
                await cluster.elected()
            cluster.crash(old, power=chooser.random() < 0.5)
            put_back(cluster, old, files)
            await asyncio.sleep(chooser.uniform(0, 1))
            cluster.start(old)
            await asyncio.sleep(chooser.uniform(0, 0.5))
            leader = await cluster.elected()
            await cluster.level()
            if leader != old:
                await cluster.until(partial(follows, cluster.nodes[old]), 10, f"{old} to count again")
        writing.cancel()
        await asyncio.wait([writing])
        assert (await numbers.get("n") or 0) in (written, written + 1)

    simulate(scenario, members=members, seed=seed)
