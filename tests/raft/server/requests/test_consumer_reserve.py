"""Tests of the memory that a leader reserves for the consumers of queues.

Source: protocol §5.3.
"""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue
from copycat.errors import OverloadedError, UnknownResourceError
from copycat.raft.protocol.wire import RESERVE_REQUEST
from copycat.testing import simulate

LIMIT = 800 << 20
FREE_SPACE_MIN = 16 << 20


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", [None, "new item", "end of the reserve", "quota", "disk"])
def test_only_consumers_write_at_the_memory_limit(obstacle):
    async def scenario(cluster):
        producer, consumer = await cluster.client(), await cluster.client()
        sent = await producer.create("mail", DistributedQueue)
        results = await consumer.create("results", DistributedMap)
        await sent.put(1)
        node = cluster.nodes["a"]
        node.memory.used = LIMIT
        await asyncio.sleep(3)
        queue = await consumer.get("mail", DistributedQueue)
        async with queue.take(lease=60):
            with pytest.raises(OverloadedError):
                await results.put(1, "done")
            with pytest.raises(UnknownResourceError):
                await consumer._client.command(*RESERVE_REQUEST, ())
            await results.put(1, "done")
        with pytest.raises(OverloadedError):
            await sent.put(2)
        match obstacle:
            case "new item":
                await queue.put(2)
            case "end of the reserve":
                node.memory.used = LIMIT + LIMIT // 16
            case "quota":
                await producer.access.set_quota(path="results", entries=1)
            case "disk":
                node.disk.free_bytes = FREE_SPACE_MIN * 3 // 4
        await asyncio.sleep(10)
        (outcome,) = await asyncio.gather(results.put(2, "done", timeout=3), return_exceptions=True)
        assert isinstance(outcome, OverloadedError) if obstacle else outcome is None

    simulate(scenario, 1, options={"memory_limit": LIMIT}, storage={"free_space_min": FREE_SPACE_MIN})
