"""Tests that results and events keep their order when they arrive together with the end of their session."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.testing import LinkRule, simulate


@pytest.mark.simulation
@pytest.mark.stalls
@pytest.mark.parametrize("members", [1, 3])
def test_read_returns_before_a_later_event_that_arrives_with_the_end_of_the_session(members):
    seen = []

    async def scenario(cluster):
        mine = await (await cluster.client("reader", session_timeout=2)).create("numbers", DistributedMap[str, int])
        theirs = await (await cluster.client("writer")).create("numbers", DistributedMap[str, int])
        await theirs.put("count", 1)
        await mine.on_update(lambda change: seen.append(("event", change.new)))

        async def read():
            seen.append(("read", await mine.get("count")))

        reading = cluster.run_on("reader", read())
        await asyncio.sleep(0.005)  # the query is on its way
        resume = cluster.pause("reader")
        await asyncio.sleep(0.2)
        await theirs.put("count", 2)
        await asyncio.sleep(5)
        resume()
        await reading
        await asyncio.sleep(1)

    simulate(scenario, members=members, rule=LinkRule(latency=(0.01, 0.01)))

    assert seen == [("read", 1), ("event", 2)]
