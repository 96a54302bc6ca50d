"""Tests that members restarted with different timeouts honour the leases granted earlier (protocol §3.2)."""

import asyncio

import pytest

from copycat import ConsistencyLevel
from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.raft.core.config import RaftConfig
from copycat.testing.simulator.cluster import SimulatedCluster, simulate

LONG, SHORT = RaftConfig(election_timeout_ms=4000, lease_ms=2000), RaftConfig()


@pytest.mark.long
@pytest.mark.simulation
def test_lease_reads_stay_fresh_when_followers_restart_with_shorter_timeouts() -> None:
    async def scenario(cluster: SimulatedCluster) -> list[int]:
        old = cluster.leader()
        others = [name for name in cluster.nodes if name != old]
        cluster.partition(["reader"], others, refusing=True)
        cluster.partition(["writer"], [old], refusing=True)
        reader, writer = await cluster.client("reader"), await cluster.client("writer")
        seen = await reader.create("map", DistributedMap[str, int])
        written = await writer.create("map", DistributedMap[str, int])
        await written.put("x", 1)
        found = []

        async def read() -> None:
            before = acknowledged
            try:
                value = await seen.get("x", consistency=ConsistencyLevel.LINEARIZABLE_LEASE, timeout=1)
            except CopycatError:
                return
            assert value is not None
            assert value >= before
            found.append(value)

        acknowledged = 1
        for _ in range(20):
            await read()
            await asyncio.sleep(0.05)
        cluster.partition([old, "reader"], [*others, "writer"])
        cluster.crash(*others)
        cluster.configs = dict.fromkeys(others, SHORT)
        cluster.start(*others)
        writing = asyncio.ensure_future(written.put("x", 2, timeout=20))
        while not writing.done():
            await read()
            await asyncio.sleep(0.01)
        acknowledged = 2
        for _ in range(100):
            await read()
            await asyncio.sleep(0.01)
        return found

    assert len(simulate(scenario, members=3, seed=1, config=LONG)) > 30
