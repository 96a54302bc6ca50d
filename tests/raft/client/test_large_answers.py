"""Tests that a client limits queries with large results to the number that a server can answer at once."""

import asyncio
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.raft.machine.executor import LogExecutor
from copycat.testing.simulator.cluster import SimulatedCluster, simulate

VALUE = bytes(1_000_000)


@pytest.mark.long
@pytest.mark.parametrize("has_read_before", [False, True])
def test_concurrent_reads_of_a_large_value_are_throttled(
    has_read_before: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    query = LogExecutor.query
    answered: dict[float, int] = {}  # bytes at each moment

    def counting(*arguments: Any) -> bytes | None:
        answer = query(*arguments)
        now = asyncio.get_running_loop().time()
        answered[now] = answered.get(now, 0) + len(answer or b"")
        return answer

    async def main(cluster: SimulatedCluster) -> None:
        values = await (await cluster.client()).create("map", DistributedMap[str, bytes])
        await values.put("large", VALUE)
        if has_read_before:
            await values.get("large")
        monkeypatch.setattr(LogExecutor, "query", counting)
        assert await asyncio.gather(*[values.entry("large") for _ in range(48)])

    simulate(main, members=1)
    assert sum(answered.values()) < 49 * len(VALUE)
    assert max(answered.values()) < 16 << 20


def test_close_sends_throttled_reads() -> None:
    async def main(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        values = await client.create("map", DistributedMap[str, bytes])
        await values.put("large", VALUE)
        await values.get("large")
        reads = [values.entry("other") for _ in range(20)]
        await client.close()
        assert await asyncio.gather(*reads) == [None] * 20

    simulate(main, members=1)
