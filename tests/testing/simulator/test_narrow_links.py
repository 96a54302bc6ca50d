"""Tests that clients on low-bandwidth links keep their connections and locks while data is flowing."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.network import LinkRule

MEGABIT = 1_000_000 / 8
VALUE = bytes(700_000)
FAIR_SECONDS = len(VALUE) / MEGABIT  # more than a session's timeout


def narrow(cluster: SimulatedCluster, client: str) -> None:
    rule = LinkRule(bytes_per_second=MEGABIT)
    cluster.network.set_rule(
        rule, *((client, name) for name in cluster.nodes), *((name, client) for name in cluster.nodes)
    )


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(2))
def test_large_transfer_neither_loses_a_lock_nor_starves_another_client(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        large = await cluster.client("large")
        small = await cluster.client("small", beside="large")
        values = await large.create("values", DistributedMap[str, bytes])
        counts = await small.create("counts", DistributedMap[str, int])
        lock = await large.create("lock", DistributedLock)
        changes: list[str] = []
        large.on_state_change(changes.append)
        narrow(cluster, "large")
        async with lock.hold():
            for call in (lambda: values.put("k", VALUE, timeout=None), lambda: values.get("k", timeout=None)):
                began = cluster.loop.now
                calling = asyncio.ensure_future(call())
                while not calling.done():
                    asked = cluster.loop.now
                    await counts.put("n", 1)
                    assert cluster.loop.now - asked < 1.5
                    await asyncio.sleep(0.5)
                assert cluster.loop.now - began < 1.5 * FAIR_SECONDS
                await calling
        assert changes == []

    simulate(scenario, seed=seed)


@pytest.mark.long
@pytest.mark.simulation
def test_small_calls_stay_fast_during_large_reads_on_the_same_connection() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        small = await cluster.client("small")
        values = await small.create("values", DistributedMap[str, bytes])
        await values.put("large", VALUE)
        readers = [await cluster.client(f"reader-{number}", beside="small") for number in range(5)]
        theirs = [await each.get("values", DistributedMap[str, bytes]) for each in readers]
        cluster.network.set_rule(LinkRule(bytes_per_second=40 * MEGABIT), ("a", "small"))
        began, waits = cluster.now, []
        reading = asyncio.gather(*(each.get("large", timeout=None) for each in theirs * 6))
        while not reading.done():
            asked = cluster.now
            await values.put("small", b"")
            waits.append(cluster.now - asked)
            await asyncio.sleep(0.1)
        assert await reading == [VALUE] * 30
        assert cluster.now - began < 1.3 * 30 * FAIR_SECONDS / 40
        assert max(waits[len(waits) // 2 :]) < 0.06

    simulate(scenario, members=1)
