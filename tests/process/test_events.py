"""Tests of event delivery across failovers and server switches.

Each event arrives once, in order, and before the responses that follow it.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedTopic
from copycat.handle import Copycat
from tests.support.process_cluster import ProcessCluster, client_at, client_of, running
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

MESSAGES, CHANGES, WAVE = 100_000, 20_000, 500


async def in_waves(cluster: ProcessCluster, count: int, start: Callable[[int], list[asyncio.Future[Any]]]) -> list[Any]:
    """Start operations 0, 1, 2, … in waves; a third and two thirds on, the leader dies, and comes back."""
    results: list[Any] = []
    deaths = {count // 3 // WAVE * WAVE, 2 * count // 3 // WAVE * WAVE}
    for first in range(0, count, WAVE):
        leader = await cluster.leader() if first in deaths else None
        wave = [operation for number in range(first, first + WAVE) for operation in start(number)]
        if leader is not None:
            await asyncio.sleep(0)
            cluster.kill([leader])
            cluster.start([leader])
        results += await asyncio.gather(*wave)
    return results


async def until_heard(heard: list[list[int]], count: int) -> None:
    """Wait until every list is that long."""
    await wait_until(lambda: min(map(len, heard)) >= count, seconds=150, interval=0.01)


async def wander(clients: list[Copycat], done: asyncio.Event) -> None:
    """Make the listeners change servers, one after another, while messages are on their way."""
    turn = 0
    while not done.is_set():
        engine = clients[turn % len(clients)]._client._engine  # type: ignore[attr-defined]  # what a lost connection does
        engine.connector.disconnect("the test")
        turn += 1
        try:
            async with asyncio.timeout(0.2):
                await done.wait()
        except TimeoutError:
            pass


@pytest.mark.nightly
async def test_topic_messages_arrive_once_and_in_order_across_failovers(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as cluster, client_of(cluster) as publisher:
        listeners = [client_at(cluster, name, discover=True) for name in cluster.members]
        heard: list[list[int]] = []
        for client in listeners:
            await client.open()
            topic = await client.create("numbers", DistributedTopic[int])
            heard.append([])
            await topic.on_message(heard[-1].append)
        topic = await publisher.create("numbers", DistributedTopic[int])
        done = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(wander(listeners, done))
            told = await in_waves(cluster, MESSAGES, lambda number: [topic.publish(number)])
            await until_heard(heard, MESSAGES)
            done.set()
        for client in listeners:
            await client.close()
        assert told == [len(listeners)] * MESSAGES
        assert all(mine == list(range(MESSAGES)) for mine in heard)


async def test_map_and_value_changes_arrive_once_and_in_order_across_failovers(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster, client_of(cluster) as writer:
        listeners = [client_at(cluster, name, discover=True) for name in cluster.members]
        heard: list[list[int]] = []
        for client in listeners:
            await client.open()
            numbers = await client.create("map", DistributedMap[str, int])
            value = await client.create("value", DistributedAtomicValue[int])
            of_map: list[int] = []
            of_value: list[int] = []
            heard += [of_map, of_value]
            await numbers.on_add(lambda change, mine=of_map: mine.append(change.new))  # type: ignore[misc]  # binds it
            await numbers.on_update(lambda change, mine=of_map: mine.append(change.new))  # type: ignore[misc]  # binds it
            await value.on_change(lambda change, mine=of_value: mine.append(change.new))  # type: ignore[misc]  # binds it
        numbers = await writer.create("map", DistributedMap[str, int])
        value = await writer.create("value", DistributedAtomicValue[int])
        done = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(wander(listeners, done))
            await in_waves(cluster, CHANGES, lambda number: [numbers.put("key", number), value.set(number)])
            await until_heard(heard, CHANGES)
            done.set()
        for client in listeners:
            await client.close()
        assert all(mine == list(range(CHANGES)) for mine in heard)


async def test_stalled_subscriber_keeps_its_lock_and_is_notified_of_event_gap(
    tmp_path: Path,
) -> None:
    async def publish(cluster: ProcessCluster) -> None:
        async with client_of(cluster) as publisher:
            topic = await publisher.create("numbers", DistributedTopic[bytes])
            for _ in range(42):
                await topic.publish(bytes(1_000_000))

    async with running(tmp_path) as cluster, client_of(cluster) as client:
        topic = await client.create("numbers", DistributedTopic[bytes])
        heard: list[int | str] = []
        hears_again = asyncio.Event()

        def hear(message: bytes) -> None:
            heard.append(len(message))
            if not message:
                hears_again.set()

        await topic.on_message(hear, on_gap=lambda: heard.append("gap"))
        lock = await client.create("lock", DistributedLock)
        async with lock.hold() as held, asyncio.timeout(150):
            publishing = Thread(target=lambda: asyncio.run(publish(cluster)))
            publishing.start()
            publishing.join()  # on this loop nothing else happens meanwhile
            while "gap" not in heard:  # noqa: ASYNC110  # events ring no bell here
                await asyncio.sleep(0.01)
            await topic.publish(b"")
            await hears_again.wait()
            held.check()
        assert heard == [*[1_000_000] * 34, "gap", 0]
