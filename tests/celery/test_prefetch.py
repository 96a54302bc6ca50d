"""Tests that prefetching consumers take turns, and that a large prefetch count is cheap while the queues are empty."""

import asyncio
from math import inf
from types import SimpleNamespace

import pytest
from kombu.utils.scheduling import cycle_by_name

from copycat.celery.consumer import Consumer, MessageOutcome
from copycat.celery.queues import Queue
from copycat.testing.simulator.cluster import simulate
from tests.support.claims import count_commands

MESSAGE = {"body": "", "properties": {"delivery_info": {}}}


async def start_consumer(cluster, names, prefetch, processes=1):
    """Return a consumer that acknowledges nothing, and the list of its messages."""
    cc, received = await cluster.client(), []
    consumer = Consumer(
        lambda _, message: received.append(message),
        lambda error: pytest.fail(repr(error)),
        attempts=5,
        get_pool=lambda: SimpleNamespace(size=processes, capacity=inf),
        claim_report=None,
        get_parts=None,
        on_lost_body=None,
    )
    for name in names:
        consumer.consume(name, [await cc.create(name, Queue)], cycle_by_name("priority")())
    consumer.set_prefetch_limit(prefetch)
    consumer.request_messages()
    return consumer, received


def acknowledge_all(consumer, received):
    while received:
        consumer.settle(received.pop()["properties"]["delivery_tag"], MessageOutcome.REMOVED)


@pytest.mark.parametrize("names", ["a a a", "ab ab ab", "a ab cba"])
def test_idle_consumers_take_turns_although_one_has_worked_off_a_backlog(names):
    async def scenario(cluster):
        queue = await (await cluster.client()).create("a", Queue)
        await queue.put_all([MESSAGE] * 12)
        consumers = []
        for each in names.split():
            consumers.append(await start_consumer(cluster, each, prefetch=16))
            await asyncio.sleep(1)
            acknowledge_all(*consumers[-1])
        for _ in range(6):
            await queue.put(MESSAGE)
            await asyncio.sleep(0.1)
        assert [len(received) for _, received in consumers] == [2, 2, 2]
        for consumer, _ in consumers:
            await consumer.close()

    simulate(scenario, members=1)


@pytest.mark.parametrize("sizes", [(2, 16), (16, 2)])
def test_a_burst_goes_to_the_free_processes(sizes):
    async def scenario(cluster):
        consumers = [await start_consumer(cluster, "a", 4 * size, size) for size in sizes]
        queue = await (await cluster.client()).create("a", Queue)
        await queue.put_all([MESSAGE] * sum(sizes))
        await asyncio.sleep(0.1)
        assert tuple(len(received) for _, received in consumers) == sizes
        for consumer, _ in consumers:
            await consumer.close()

    simulate(scenario, members=1)


def test_messages_outside_the_pool_leave_its_processes_free():
    async def scenario(cluster):
        queue = await (await cluster.client()).create("a", Queue)
        large, received = await start_consumer(cluster, "a", prefetch=32, processes=8)
        await queue.put_all([MESSAGE] * 8)
        await asyncio.sleep(0.1)
        while received:
            large.on_delivered(received.pop()["properties"]["delivery_tag"], inf)
        small, _ = await start_consumer(cluster, "a", prefetch=8, processes=2)
        await asyncio.sleep(0.1)
        await queue.put_all([MESSAGE] * 8)
        await asyncio.sleep(0.1)
        assert len(received) == 8
        await asyncio.gather(large.close(), small.close())

    simulate(scenario, members=1)


def test_the_cost_of_a_message_does_not_grow_with_the_prefetch_count(monkeypatch):
    async def scenario(cluster):
        cc, counts = await cluster.client(), count_commands(monkeypatch)
        consumer, received = await start_consumer(cluster, "abc", prefetch=4000, processes=1000)
        for name in "abcabc":
            await asyncio.sleep(0.2)
            await (await cc.create(name, Queue)).put(MESSAGE)
        await asyncio.sleep(0.2)
        assert len(received) == 6
        assert counts.total() < 300
        await consumer.close()

    simulate(scenario, members=1)


@pytest.mark.slow
@pytest.mark.parametrize("names", ["a", "ba"])
@pytest.mark.parametrize("outage_seconds", [0, 40])
def test_a_backlog_fills_the_prefetch_count_in_few_round_trips(names, outage_seconds):
    async def scenario(cluster):
        await (await (await cluster.client()).create("a", Queue)).put_all([MESSAGE] * 700)
        consumer, received = await start_consumer(cluster, names, prefetch=300)
        await asyncio.sleep(0.6)
        assert len(received) == 300
        cluster.later(outage_seconds, cluster.pause("a"))
        acknowledge_all(consumer, received)
        await asyncio.sleep(outage_seconds + 10)
        assert len(received) == 300
        await consumer.close()

    simulate(scenario, members=1)


@pytest.mark.slow
def test_polls_that_time_out_in_an_outage_keep_the_order_of_the_queue():
    async def scenario(cluster):
        queue = await (await cluster.client()).create("a", Queue)
        await queue.put_all([{**MESSAGE, "body": number} for number in range(80)])
        consumer, received = await start_consumer(cluster, "a", prefetch=20, processes=20)
        await asyncio.sleep(0.5)
        cluster.crash("a")
        consumer.set_prefetch_limit(80)  # the pool is full, so this starts polls
        acknowledge_all(consumer, received)  # the free processes add waiting requests behind them
        await asyncio.sleep(3)
        cluster.start("a")
        await asyncio.sleep(5)
        assert [each["body"] for each in received] == [*range(20, 80)]
        await consumer.close()

    simulate(scenario, members=1)
