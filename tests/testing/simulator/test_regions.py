"""Tests of write latency in a cluster that spans regions."""

import pytest

from copycat.collections import DistributedMap
from copycat.raft.core.config import RaftConfig
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.network import LinkRule

pytestmark = pytest.mark.simulation

AWAY = {frozenset("ab"): 0.08, frozenset("ac"): 0.15, frozenset("bc"): 0.15}
"""Seconds from one region to another, and back."""


@pytest.mark.long
@pytest.mark.parametrize(("region", "seconds"), [("a", 0.08), ("b", 0.16), ("c", 0.23)])
def test_write_latency_is_the_round_trip_to_the_leader_plus_the_nearest_quorum(region: str, seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> float:
        for pair, away in AWAY.items():
            rule = LinkRule(latency=(away / 2, away / 2))
            one, other = sorted(pair)
            cluster.network.set_rule(rule, (one, other), (other, one))
        if (leader := cluster.leader()) != "a":
            await cluster.nodes[leader].host.start(cluster.nodes[leader].server.transfer_leadership("a"))  # type: ignore[union-attr]  # it runs
            await cluster.until(lambda: cluster.leader() == "a", 10, "the member of the first region to lead")
            await cluster.elected()
        cluster.partition(["client"], [name for name in cluster.nodes if name != region], refusing=True)
        users = await (await cluster.client("client")).create("users", DistributedMap[str, int])
        began = cluster.loop.now
        await users.put("ann", 1)
        return cluster.loop.now - began

    took = simulate(scenario, config=RaftConfig(election_timeout_ms=750), rule=LinkRule(latency=(0.0001, 0.0002)))
    assert took == pytest.approx(seconds, abs=0.015)
