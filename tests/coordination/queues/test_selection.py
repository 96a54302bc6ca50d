"""Tests that workers skip empty queues, and nevertheless take every item, in the order of the queues."""

import asyncio
import gc
import weakref
from random import Random

import pytest

from copycat.coordination import DistributedQueue, queue_selection
from copycat.coordination.queue_selection import WATCH_SECONDS, next_scope
from copycat.errors import UnknownResourceError
from copycat.testing.simulator.cluster import simulate
from tests.support.claims import cancel_and_wait, client, count_commands
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns

UNKNOWN_OPERATION = 999


async def create_queues(cc, count):
    return await asyncio.gather(*(cc.create(f"q{number:02}", DistributedQueue) for number in range(count)))


def refuse_watches(monkeypatch):
    """Make the servers refuse every watch, by sending it as an operation that they do not have."""
    monkeypatch.setattr(queue_selection, "WATCH_IF_EMPTY", UNKNOWN_OPERATION)


def start_worker(queues, done, **options):
    async def record(job):
        done.append(job.item)

    return asyncio.create_task(queues[0].run(record, then=queues[1:], **options))


@pytest.mark.slow
@pytest.mark.parametrize("has_backlog", [True, False])
def test_an_item_behind_empty_queues_costs_one_command_to_take(monkeypatch, has_backlog):
    async def scenario(cluster):
        queues, done = await create_queues(await cluster.client(), 30), []
        worker = start_worker(queues, done)
        await queues[-1].put("first")
        await asyncio.sleep(0.5)
        counts = count_commands(monkeypatch)
        if has_backlog:
            await queues[-1].put_all(range(20))
        else:
            for item in range(20):
                await queues[-1].put(item)
                await asyncio.sleep(0.05)
        await asyncio.sleep(1)
        assert done == ["first", *range(20)]
        assert counts.total() == 20 + 2 * has_backlog  # a backlog ends with a refused request and a new watch
        await cancel_and_wait(worker)

    simulate(scenario, members=1)


@pytest.mark.slow
@pytest.mark.parametrize("are_watches_refused", [False, True])
def test_each_item_comes_from_the_first_queue_that_has_one(monkeypatch, are_watches_refused):
    if are_watches_refused:
        refuse_watches(monkeypatch)

    async def scenario(cluster):
        producers = await create_queues(await cluster.client(), 5)
        queues = await create_queues(await cluster.client(), 5)
        random, waiting, expected, done = Random(1), [[4, 0]], [], []
        counts = count_commands(monkeypatch)

        async def put_more(job):
            done.append(job.item)
            expected.append(min(waiting))
            waiting.remove(job.item)
            for position in random.sample(range(5), 2 if len(done) <= 10 else 0):
                waiting.append([position, len(done)])
                await producers[position].put(waiting[-1])

        await producers[4].put(waiting[0])
        worker = asyncio.create_task(queues[0].run(put_more, then=queues[1:]))
        await cluster.until(lambda: len(done) == 21, 10, "all items are done")
        assert done == expected
        # A refused watch is not repeated for each item.
        assert (counts[queue_selection.WATCH_IF_EMPTY] == 5) == are_watches_refused
        await cancel_and_wait(worker)

    simulate(scenario)


async def test_items_that_arrive_together_are_taken_in_the_order_of_the_queues():
    queues, done = await create_queues(await connect(Replicas(DistributedQueue)), 3), []
    worker = start_worker(queues, done)
    await queues[2].put("first")
    await turns(100)
    await asyncio.gather(*(queues[position].put(position) for position in (2, 1, 0)))
    await turns(200)
    assert done == ["first", 0, 1, 2]
    await cancel_and_wait(worker)


@pytest.mark.parametrize("cause", ["puts", "ttl", "delay", "put_back", "revive", "holder expires", "worker expires"])
async def test_an_idle_worker_notices_each_way_in_which_an_item_becomes_available(cause):
    replicas, done = Replicas(DistributedQueue, count=2), []
    (other,) = await create_queues(await connect(replicas), 1)
    queues = await create_queues(await connect(replicas), 2)
    await other.put("item")
    job = await other.take(attempts=1 if cause == "revive" else 5)._acquire()
    worker = start_worker(queues, done)
    await turns(100)
    assert queues[0]._empty_watch.is_empty
    match cause:
        case "puts":
            await asyncio.gather(*(other.put("item") for _ in range(20)))
        case "ttl":
            await other.put("item", ttl=5)
        case "delay":
            await other.put("item", delay=1)
            replicas.advance(2)
        case "put_back":
            await other.put_back(job)
        case "revive":
            await other.put_back(job, counts=True)
            await other.revive()
        case "holder expires":
            client(other).expire()
        case "worker expires":
            client(queues[0]).expire()
            await other.put("item")
    await turns(100)
    assert done[:1] == ["item"]
    await cancel_and_wait(worker)


async def test_a_busy_worker_reserves_no_item_of_a_watched_queue():
    replicas = Replicas(DistributedQueue)
    urgent, usual = await create_queues(await connect(replicas), 2)
    await usual.put("slow")
    worker = asyncio.create_task(urgent.run(lambda _: asyncio.Event().wait(), then=[usual]))
    await turns(100)
    await urgent.put("expires", ttl=1)
    await turns(100)
    assert await urgent.size() == 1
    replicas.advance(2)
    assert await urgent.size() == 0
    await cancel_and_wait(worker)


@pytest.mark.parametrize("end", ["delete", "close", "close copy", "close client"])
def test_an_idle_worker_stops_when_a_watched_queue_ends(end):
    async def scenario(cluster):
        cc = await cluster.client()
        first, second = await create_queues(cc, 2)
        copy = second.with_timeout(5)
        worker = start_worker([first, copy], [])
        await asyncio.sleep(0.2)
        await {"delete": second.delete, "close": second.close, "close copy": copy.close, "close client": cc.close}[
            end
        ]()
        await asyncio.sleep(0.2)
        assert type(worker.exception()) is (UnknownResourceError if end == "delete" else type(None))

    simulate(scenario, members=1)


def test_watches_last_while_a_worker_waits_and_then_leave_nothing_behind(monkeypatch):
    monkeypatch.setattr(queue_selection, "WATCH_SECONDS", 1)

    async def scenario(cluster):
        queues = await create_queues(await cluster.client(), 2)
        audience = cluster.nodes["a"].server.driver.executor.machines.hosts[queues[1]._target].machine._audience
        worker = asyncio.create_task(next_scope(queues, lambda queue, timeout: queue.take(timeout=timeout)))
        await asyncio.sleep(2.5)
        assert audience.by_topic
        await cancel_and_wait(worker)
        handle = weakref.ref(queues[1])
        del queues, worker
        await asyncio.sleep(1)
        gc.collect()
        assert (audience.by_topic, handle()) == ({}, None)

    simulate(scenario, members=1)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_no_item_is_left_waiting_after_failovers_and_lost_sessions(monkeypatch, seed):
    monkeypatch.setattr(queue_selection, "WATCH_SECONDS", 100 * WATCH_SECONDS)  # a renewal would hide a missed event
    if seed % 4 == 3:
        refuse_watches(monkeypatch)

    async def scenario(cluster):
        random, done, count = Random(seed), [], 0
        producers = await create_queues(await cluster.client(), 6)
        queues = await create_queues(await cluster.client("worker", session_timeout=3), 6)
        worker = start_worker(queues, done, at_once=random.randint(1, 3))
        for fault in random.sample(["failover", "lost session", "partition", "restart"], 4):
            puts = [random.choice(producers).put(count + each, delay=random.choice([0, 0, 1])) for each in range(6)]
            count += 6
            await asyncio.sleep(random.random() / 30)
            if fault in ("failover", "restart"):
                names = [cluster.leader()] if fault == "failover" else "abc"
                cluster.crash(*names)
                await asyncio.sleep(1)
                cluster.start(*names)
            else:
                heal = cluster.isolate("worker")
                await asyncio.sleep(6 if fault == "lost session" else 1.5)
                heal()
            await asyncio.gather(*puts)
            await asyncio.gather(*(each.join(timeout=15) for each in producers))
            assert set(done) == set(range(count)), seed
        await cancel_and_wait(worker)

    simulate(scenario, seed=seed)
