"""Tests that large results of batched commands arrive complete, despite faults."""

import asyncio
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.raft.machine import executor
from copycat.testing.simulator.cluster import SimulatedCluster, simulate

COUNT, SIZE = 16, 1000


@pytest.mark.long
def test_large_results_split_into_parts_survive_leader_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "RESULTS_PART_BYTES", 3 * SIZE)
    parts = list[int]()
    keep = executor.LogExecutor._store_split_results

    def counted(*arguments: Any) -> Any:
        parts.append(len(runs := keep(*arguments)))
        return runs

    monkeypatch.setattr(executor.LogExecutor, "_store_split_results", counted)

    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        users = await client.create("users", DistributedMap[int, bytes])
        await asyncio.gather(*(users.put(key, bytes([key]) * SIZE) for key in range(COUNT)))
        taken = [asyncio.ensure_future(users.remove(key)) for key in range(COUNT)]
        await asyncio.sleep(0.005)
        cluster.crash(await cluster.elected())
        assert await asyncio.gather(*taken) == [bytes([key]) * SIZE for key in range(COUNT)]

    simulate(scenario)

    assert max(parts) > 1
