"""Tests of the order and the cost of messages when most of a Celery consumer's queues are empty."""

import asyncio
from itertools import product

import pytest
from kombu.utils.scheduling import cycle_by_name

from copycat.celery.consumer import Consumer, MessageOutcome, WorkerPool
from copycat.celery.queues import Queue
from copycat.testing.simulator.cluster import simulate
from tests.support.claims import count_commands

ORDERS = {
    "priority": "n0 n0 n1 n1 m0 m0 m1 m1",
    "sorted": "m0 m0 m1 m1 n0 n0 n1 n1",
    "round_robin": "n0 m0 n0 m0 n1 m1 n1 m1",
}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ORDERS)
def test_consumer_skips_empty_queues_and_priorities_and_keeps_its_order(monkeypatch, strategy):
    async def scenario(cluster):
        cc, received = await cluster.client(), asyncio.Queue()
        consumer = Consumer(
            lambda _, message: received.put_nowait(message),
            received.put_nowait,
            attempts=5,
            get_pool=lambda: WorkerPool(None),
            claim_report=None,
            get_parts=None,
            on_lost_body=None,
        )
        queues = {name: [await cc.create(f"{name}{level}", Queue) for level in (0, 1)] for name in "abcdefghnm"}
        for name, levels in queues.items():
            consumer.consume(name, levels, cycle_by_name(strategy)())
        for name, level, _ in product("mn", (1, 0), range(2)):
            await queues[name][level].put({"body": f"{name}{level}", "properties": {"delivery_info": {}}})
        consumer.set_prefetch_limit(1)
        consumer.request_messages()
        await asyncio.sleep(0.5)
        counts, bodies = count_commands(monkeypatch), []
        for _ in range(8):
            message = await received.get()
            bodies.append(message["body"])
            consumer.settle(message["properties"]["delivery_tag"], MessageOutcome.REMOVED)
        assert bodies == ORDERS[strategy].split()
        assert 7 <= counts.total() <= 7 + 2 * 3  # a queue that becomes empty costs a refused request and a watch
        await consumer.close()

    simulate(scenario, members=1)
