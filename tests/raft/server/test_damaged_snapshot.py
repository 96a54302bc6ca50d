"""Tests that a leader replaces a snapshot that it cannot send."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.testing import simulate


@pytest.mark.slow
def test_follower_catches_up_although_the_snapshot_of_its_leader_is_damaged():
    async def scenario(cluster):
        entries = await (await cluster.client()).create("entries", DistributedMap)
        leader = cluster.nodes[cluster.leader()]
        follower = next(name for name in cluster.nodes if name != cluster.leader())
        cluster.crash(follower)
        await asyncio.sleep(2)
        for key in range(4):
            await entries.put(key, bytes(10_000))
            await leader.server.take_snapshot()
        newest = max(path for path in leader.copy() if path.endswith(".snapshot"))
        leader.disk.flip_bit(f"{leader.name}/{newest}", 20_000)
        cluster.start(follower)
        await cluster.level(30)
        assert max(path for path in leader.copy() if path.endswith(".snapshot")) > newest

    simulate(scenario)
