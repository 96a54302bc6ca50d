"""Tests that followers in other regions are ready, with the election timeouts that the manual recommends."""

import asyncio

import pytest

from copycat.raft import RaftConfig
from copycat.testing.simulator.cluster import simulate
from copycat.testing.simulator.network import LinkRule


@pytest.mark.slow
@pytest.mark.parametrize(("round_trip_ms", "timeout_ms"), [(2, 500), (100, 500), (150, 750), (300, 1500)])
def test_follower_is_ready_until_it_is_cut_off(round_trip_ms, timeout_ms):
    async def scenario(cluster):
        def why_not_ready(name):
            node = cluster.nodes[name]
            return node.host.call(node.server.status).why_not_ready

        await cluster.level()
        await asyncio.sleep(5)
        follower = next(name for name in cluster.nodes if name != cluster.leader())
        for _ in range(100):
            assert why_not_ready(follower) is None
            await asyncio.sleep(0.029)

        cluster.isolate(follower)
        await asyncio.sleep(timeout_ms / 1000)
        assert why_not_ready(follower) is not None

    latency = round_trip_ms / 2000
    rule = LinkRule(latency=(latency, latency * 1.1))
    simulate(scenario, config=RaftConfig(election_timeout_ms=timeout_ms), rule=rule)
