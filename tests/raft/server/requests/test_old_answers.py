"""Tests that SERIALIZABLE reads stay within the staleness bound of protocol §3.6, even at a deposed leader."""

import asyncio
from bisect import bisect_right
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from copycat import ConsistencyLevel, ServerSelection
from copycat.collections import DistributedMap
from copycat.testing import SimulatedCluster, simulate
from copycat.testing.simulator.cluster import engine_of
from copycat_trials.workload.reads import staleness_seconds
from tests.support.seeds import seeds

pytestmark = pytest.mark.simulation

KEY, PACE_SECONDS, SECONDS = "key", 0.02, 3.0


class Watch:
    """Somebody who counts, and somebody who reads the count: how old is what they are told?"""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.ages: list[float] = []
        self.is_over = False
        self._cluster = cluster
        self._counted_at: list[float] = []  # when each number was acknowledged

    async def count(self, values: DistributedMap[str, int]) -> None:
        while not self.is_over:
            await values.put(KEY, len(self._counted_at) + 1)
            self._counted_at.append(self._cluster.loop.now)
            await asyncio.sleep(PACE_SECONDS)

    async def ask(self, values: DistributedMap[str, int]) -> None:
        """How much earlier than this the next number was there already."""
        asked = self._cluster.loop.now
        found = await values.get(KEY, consistency=ConsistencyLevel.SERIALIZABLE) or 0
        known = bisect_right(self._counted_at, asked)
        self.ages.append(asked - self._counted_at[found] if found < known else 0.0)


@asynccontextmanager
async def watching(
    cluster: SimulatedCluster, near_leader: bool = True
) -> AsyncIterator[tuple[Watch, DistributedMap[str, int], str]]:
    """Somebody counts through a follower, and somebody else has a map to read that through a server, which is named."""
    selection = ServerSelection.LEADER if near_leader else ServerSelection.FOLLOWERS
    reader = await cluster.client("reader", selection=selection, session_timeout=30.0)
    counter = await cluster.client("counter", selection=ServerSelection.FOLLOWERS)
    values = await reader.create("values", DistributedMap[str, int])
    watch = Watch(cluster)
    counting = cluster.run_on("counter", watch.count(await counter.create("values", DistributedMap[str, int])))
    engine = engine_of(reader)
    assert engine is not None
    server = await cluster.until(
        lambda: engine.connector.member_id if (engine.connector.member_id == cluster.leader()) is near_leader else None,
        60.0,
        "a reader at the server it wishes for",
    )
    yield watch, values, server
    watch.is_over = True
    await counting


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_serializable_read_from_paused_leader_stays_within_staleness_bound(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with watching(cluster) as (watch, values, leader):
            cluster.pause(leader)
            await asyncio.sleep(SECONDS)
            asking = cluster.run_on("reader", watch.ask(values))
            await asyncio.sleep(PACE_SECONDS)
            cluster.resume(leader)
            await asking

        assert watch.ages[0] <= staleness_seconds(cluster.config)

    simulate(scenario, seed=seed)


@pytest.mark.long
@pytest.mark.parametrize("near_leader", [True, False])
def test_serializable_read_in_minority_partition_stays_within_staleness_bound(near_leader: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with watching(cluster, near_leader) as (watch, values, server):
            side = {"reader", server, cluster.leader()}
            cluster.partition(side, {*cluster.nodes, "counter"} - side)
            asking = []
            for _ in range(round(SECONDS / PACE_SECONDS)):
                asking.append(cluster.run_on("reader", watch.ask(values)))
                await asyncio.sleep(PACE_SECONDS)
            cluster.heal()
            await asyncio.gather(*asking)

        assert max(watch.ages) <= staleness_seconds(cluster.config)

    simulate(scenario, 5)
