"""Tests of prefetching: consumers take turns, empty queues are cheap, and a prefetched task keeps its last attempt."""

import asyncio
from math import inf
from types import SimpleNamespace

import pytest
from kombu.utils.scheduling import cycle_by_name

from copycat.celery.consumer import Consumer, MessageOutcome, WorkerPool
from copycat.celery.queues import Queue
from copycat.testing.simulator.cluster import simulate
from tests.support.claims import count_commands

MESSAGE = {"body": "", "properties": {"delivery_info": {}}}


class Pool(WorkerPool):
    """The pool of a worker, whose `requests` are the tasks that run or wait for a process."""

    def __init__(self, processes, **settings):
        self.requests = []
        worker = SimpleNamespace(
            app=SimpleNamespace(conf=settings),
            pool=SimpleNamespace(num_processes=processes),
            controller=SimpleNamespace(max_concurrency=None, state=SimpleNamespace(reserved_requests=self.requests)),
            initial_prefetch_count=4 * processes,
            task_buckets={},
        )
        receiver = SimpleNamespace(on_decode_error=SimpleNamespace(__self__=worker))
        super().__init__(SimpleNamespace(__self__=receiver))


async def start_consumer(cluster, names, prefetch, processes=1, *, pool=None, attempts=5, order="priority"):
    """Return a consumer that acknowledges nothing, and the list of its messages."""
    cc, received = await cluster.client(), []
    pool = pool or SimpleNamespace(size=processes, capacity=inf, belongs_to_worker=False, is_prefetch_disabled=False)
    consumer = Consumer(
        lambda _, message: received.append(message),
        lambda error: pytest.fail(repr(error)),
        attempts=attempts,
        get_pool=lambda: pool,
        claim_report=None,
        get_parts=None,
        on_lost_body=None,
    )
    for name in names:
        consumer.consume(name, [await cc.create(name, Queue)], cycle_by_name(order)())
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


async def fill(cluster, name, bodies, *, redelivered=0):
    """Return a queue with these messages, of which the first few have used an attempt."""
    queue = await (await cluster.client()).create(name, Queue)
    await queue.put_all([{**MESSAGE, "body": body} for body in bodies])
    if redelivered:
        consumer, received = await start_consumer(cluster, [name], prefetch=redelivered)
        await asyncio.sleep(1)
        for message in received:
            consumer.settle(message["properties"]["delivery_tag"], MessageOutcome.REQUEUED_AS_FAILED)
        await consumer.close()
    return queue


def start_tasks(consumer, received, pool, *, acks_late):
    """Do what a worker does with the messages that it has received, and return their bodies."""
    messages, received[:] = received[:], []
    for message in messages:
        tag = message["properties"]["delivery_tag"]
        consumer.mark_delivered(tag)
        pool.requests.append(SimpleNamespace(message=SimpleNamespace(delivery_tag=tag)))
        if not acks_late:
            consumer.settle(tag, MessageOutcome.REMOVED)
    return [message["body"] for message in messages]


def finish_tasks(consumer, pool):
    while pool.requests:
        consumer.settle(pool.requests.pop().message.delivery_tag, MessageOutcome.REMOVED)


@pytest.mark.slow
@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize(
    ("processes", "attempts", "redelivered", "settings"),
    [(1, 2, 6, {}), (2, 20, 6, {}), (2, 1, 0, {}), (2, 20, 0, {"worker_disable_prefetch": True})],
)
def test_worker_takes_a_message_that_must_not_wait_only_for_a_free_process(
    processes, attempts, redelivered, settings, acks_late
):
    async def scenario(cluster):
        queue, pool = await fill(cluster, "a", range(6), redelivered=redelivered), Pool(processes, **settings)
        consumer, received = await start_consumer(cluster, "a", 4 * processes, pool=pool, attempts=attempts)
        for done in range(0, 6, processes):
            await asyncio.sleep(0.3)
            assert start_tasks(consumer, received, pool, acks_late=acks_late) == [*range(done, done + processes)]
            await asyncio.sleep(0.3)
            assert [each.attempts for each in await queue.waiting()] == [bool(redelivered)] * (6 - done - processes)
            finish_tasks(consumer, pool)
        await consumer.close()

    simulate(scenario, members=1)


@pytest.mark.slow
def test_busy_worker_returns_a_redelivered_message_uncounted_and_prefetches_again_later(monkeypatch):
    async def scenario(cluster):
        busy, pool = await fill(cluster, "b", ["new"]), Pool(1)
        again = await fill(cluster, "a", ["again"], redelivered=1)
        consumer, received = await start_consumer(cluster, "ba", 4, pool=pool)
        await asyncio.sleep(0.3)
        assert start_tasks(consumer, received, pool, acks_late=False) == ["new"]
        counts = count_commands(monkeypatch)
        await asyncio.sleep(5)
        assert [each.attempts for each in await again.waiting()] == [1]
        assert counts.total() <= 1  # the acknowledgement

        for expected in ("again", 0, 1):
            finish_tasks(consumer, pool)
            await asyncio.sleep(0.3)
            assert start_tasks(consumer, received, pool, acks_late=True) == [expected]
            if expected == "again":
                await busy.put_all([{**MESSAGE, "body": number} for number in range(9)])
        assert len(await busy.taken()) == 4
        await consumer.close()

    simulate(scenario, members=1)


@pytest.mark.slow
@pytest.mark.parametrize("names", ["ab", "ba", "bca"])
def test_busy_queues_do_not_starve_redelivered_messages(names):
    async def scenario(cluster):
        await fill(cluster, "a", ["again"] * 3, redelivered=3)
        for name in "bc":
            await fill(cluster, name, ["new"] * 30)
        pool, bodies = Pool(1), []
        consumer, received = await start_consumer(cluster, names, 4, pool=pool, order="round_robin")
        for _ in range(12):
            await asyncio.sleep(0.3)
            bodies += start_tasks(consumer, received, pool, acks_late=True)
            await asyncio.sleep(0.3)
            finish_tasks(consumer, pool)
        assert bodies.count("again") == 3
        await consumer.close()

    simulate(scenario, members=1)


def test_task_that_leaves_the_pool_unacknowledged_frees_its_process():
    async def scenario(cluster):
        await fill(cluster, "a", range(2))
        pool = Pool(1)
        consumer, received = await start_consumer(cluster, "a", 4, pool=pool, attempts=1)
        for number in range(2):
            await asyncio.sleep(4)
            assert start_tasks(consumer, received, pool, acks_late=True) == [number]
            pool.requests.clear()
        await consumer.close()

    simulate(scenario, members=1)


def test_consumer_that_does_not_prefetch_returns_its_messages_after_the_pool_has_stopped():
    async def scenario(cluster):
        queue, pool = await fill(cluster, "a", range(2)), Pool(2)
        consumer, received = await start_consumer(cluster, "a", 8, pool=pool, attempts=1)
        await asyncio.sleep(0.3)
        start_tasks(consumer, received, pool, acks_late=True)
        consumer.cancel("a")
        del pool._worker.pool.num_processes  # a prefork pool that has stopped raises AttributeError, too

        await consumer.close()

        assert [each.attempts for each in await queue.waiting()] == [0, 0]

    simulate(scenario, members=1)
