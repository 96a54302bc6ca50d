"""Tests that a TTL expires on time in an idle cluster, even if members restart (protocol §4.1)."""

import asyncio
from collections.abc import Callable

import pytest

from copycat.collections import DistributedMap
from copycat.testing.simulator.cluster import SimulatedCluster, simulate

TTL = 60.0
DOWN = 1.0


def nobody(_cluster: SimulatedCluster) -> list[str]:
    return []


def the_leader(cluster: SimulatedCluster) -> list[str]:
    return [cluster.leader()]


def all_members(cluster: SimulatedCluster) -> list[str]:
    return list(cluster.nodes)


def timers(cluster: SimulatedCluster) -> int:
    """How many members still wait for a timer. A client that asked would move the log's time."""
    drivers = [node.server.driver for node in cluster.nodes.values() if node.server is not None]
    return sum(driver is not None and driver.executor.context.timers.next_due_time() is not None for driver in drivers)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize(("who_stops", "late"), [(nobody, 1), (the_leader, 5), (all_members, 8)])
def test_ttl_entry_expires_on_time_in_an_idle_cluster(
    who_stops: Callable[[SimulatedCluster], list[str]], late: float
) -> None:
    async def scenario(cluster: SimulatedCluster) -> float:
        client = await cluster.client("user", session_timeout=5)
        entries = await client.create("entries", DistributedMap[str, int])
        await entries.put("x", 1, ttl=TTL)
        began = cluster.loop.now
        await cluster.run_on("user", client.close())
        for _ in range(2):
            await asyncio.sleep(25)
            stopped = who_stops(cluster)
            cluster.crash(*stopped)
            await asyncio.sleep(DOWN)
            for name in stopped:
                cluster.start(name)
            await cluster.elected()
        await cluster.until(lambda: not timers(cluster), 5 * TTL, "the entry to go")
        return cluster.loop.now - began

    assert TTL <= simulate(scenario, members=3, seed=1) <= TTL + late
