"""Tests that a full disk blocks no reads or removals, whatever happened to the writes before them.

Each seed combines one shortage, one reason to resend, and some calls in flight. `FULL_DISK_SEEDS=2000` runs more seeds.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import product
from random import Random
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedQueue
from copycat.errors import CommandTimeoutError, NoAnswerError, OverloadedError, RetryableError
from copycat.resource import PersistenceMode
from copycat.testing import SimulatedCluster, simulate
from copycat.testing.simulator.cluster import engine_of
from tests.raft.client.full_disks import FREE_SPACE_MIN, fill_disks, pause_all, resent_writes_wait_for_space

MEMORY_LIMIT = 1 << 30
OLD_VALUE = "x" * 300
TIMEOUT = 12.0
"""Of every call: enough for an election and a new connection."""


async def exceed_quota(_cluster: SimulatedCluster, client: CopycatClient) -> None:
    await client.access.set_quota(path="shop", size_bytes=1000)
    await asyncio.sleep(3)


async def fill_memory(cluster: SimulatedCluster, _client: CopycatClient) -> None:
    for node in cluster.nodes.values():
        node.memory.used = 2 * MEMORY_LIMIT
    await asyncio.sleep(3)


SHORTAGES = {
    "low disk": fill_disks,
    "very low disk": partial(fill_disks, share=0.4),
    "quota": exceed_quota,
    "memory": fill_memory,
}


def isolate_leader(cluster: SimulatedCluster) -> None:
    cluster.later(4, cluster.isolate(cluster.leader()))


def restart_leader(cluster: SimulatedCluster) -> None:
    name = cluster.leader()
    disk = cluster.nodes[name].disk
    free_bytes = disk.free_bytes
    used = cluster.nodes[name].memory.used

    def restart() -> None:
        cluster.crash(name)
        cluster.start(name)
        disk.free_bytes = free_bytes
        cluster.nodes[name].memory.used = used

    cluster.pause(name)
    cluster.later(0.1, restart)


def lose_answers(cluster: SimulatedCluster) -> None:
    cluster.later(2.5, cluster.partition(list(cluster.nodes), list(cluster.hosts), one_way=True))


FAULTS: dict[str, Callable[[SimulatedCluster], None]] = {
    "none": lambda _: None,
    "pause": pause_all,
    "new leader": isolate_leader,
    "restart": restart_leader,
    "lost answers": lose_answers,
}
CASES = list(product(SHORTAGES, FAULTS))


async def is_applied(write: "asyncio.Future[Any]") -> bool:
    try:
        await write
    except CommandTimeoutError as error:
        return await is_applied(error.operation)
    except RetryableError:
        return False
    return True


async def open_client(cluster: SimulatedCluster, chance: Random) -> CopycatClient:
    client = await cluster.client("new", timeout=TIMEOUT, session_timeout=60)
    engine = engine_of(client)
    assert engine is not None
    for _ in range(chance.randrange(3)):  # so that some clients call through a follower
        engine.connector.disconnect("to try another member", is_suspect=True)
        await asyncio.sleep(0.5)
    return client


async def calls_behind_refused_writes(cluster: SimulatedCluster, seed: int) -> None:
    chance = Random(seed)
    shortage, fault = CASES[seed % len(CASES)]
    can_remove = shortage != "very low disk"
    await cluster.level()
    client = await open_client(cluster, chance)
    users = await client.create("shop/users", DistributedMap[str, str])
    jobs = await client.create("shop/jobs", DistributedQueue[str])
    lock = await client.create("shop/lock", DistributedLock)
    await asyncio.gather(*(users.put(f"old {number}", OLD_VALUE) for number in range(20)), jobs.put("job"))
    await lock.lock()
    await SHORTAGES[shortage](cluster, client)

    FAULTS[fault](cluster)
    writes = dict[str, Any]()
    expected = list[tuple[Any, object]]()  # reads and removals, with their results
    key, value = "old 0", OLD_VALUE  # the latest removal tells whether a read overtakes it
    for number in range(chance.randint(2, 8)):
        kind = "write" if number == 0 else chance.choice(["write", "remove", "read"])
        if kind == "read":
            expected.append((users.get(key, ""), value))
        elif kind == "remove" and can_remove:
            key, value = f"old {number}", ""
            expected.append((users.remove(key), OLD_VALUE))
        elif chance.random() < 0.3:
            cluster.later(0.05, users.put(f"new {number}", "x", timeout=None).cancel)
        else:
            writes[f"new {number}"] = users.put(f"new {number}", "x", timeout=chance.choice([0.5, 4, TIMEOUT]))
        if chance.random() < 0.5:
            await asyncio.sleep(0.001)  # the next call is in another batch
    expected.append((users.get(key, ""), value))

    async with asyncio.timeout(3 * TIMEOUT):
        applied = await asyncio.gather(*map(is_applied, writes.values()))
        assert await asyncio.gather(*(call for call, _ in expected)) == [result for _, result in expected]
        assert [await users.get(name, timeout=2) is not None for name in writes] == applied
        assert not any(applied) or fault == "restart"  # a member that starts has yet to measure its memory
        if can_remove:
            assert await jobs.get(timeout=2) == "job"
            await lock.unlock()
            assert not await lock.is_locked()
    cluster.heal()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(int(os.environ.get("FULL_DISK_SEEDS", len(CASES)))))
@pytest.mark.nightly_after(7)
def test_reads_and_removals_succeed_behind_writes_refused_for_lack_of_space(seed: int) -> None:
    members = 1 if seed % 3 == 2 else 3
    scenario = partial(calls_behind_refused_writes, seed=seed)
    limits: dict[str, Any] = {"storage": {"free_space_min": FREE_SPACE_MIN}, "options": {"memory_limit": MEMORY_LIMIT}}
    simulate(scenario, members, seed=seed, **limits)


@pytest.mark.slow
def test_resent_writes_are_applied_once_and_in_order_when_space_returns() -> None:
    simulate(resent_writes_wait_for_space, storage={"free_space_min": FREE_SPACE_MIN})


@pytest.mark.parametrize("seconds", [0, 2])
def test_close_sends_calls_queued_behind_a_write_refused_for_lack_of_space(seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client, other = await cluster.client(), await cluster.client()
        users = await client.create("users", DistributedMap[str, int])
        await asyncio.gather(users.put("ann", 1), users.put("bob", 2))
        await fill_disks(cluster, client)
        write = users.put("cem", 3, timeout=None)
        if seconds:
            await asyncio.sleep(seconds)
        calls = [users.remove("ann"), users.remove("bob"), users.size()]

        await client.close()

        with pytest.raises(OverloadedError, match="certainly not applied"):
            await write
        assert await asyncio.gather(*calls) == [1, 2, 0]
        assert await (await other.get("users", DistributedMap[str, int])).size() == 0

    simulate(scenario, 1, storage={"free_space_min": FREE_SPACE_MIN})


# -- commands that Copycat itself sends without a timeout --------------------------------------------------------------

Check = Callable[[], Awaitable[object]]
"""Runs when there is space again."""


async def claim_that_times_out(cluster: SimulatedCluster, client: CopycatClient) -> Check:
    lock = await client.create("lock", DistributedLock)
    await fill_disks(cluster, client)
    with pytest.raises(NoAnswerError):
        await lock.lock(timeout=1)

    async def check() -> None:
        assert not await lock.is_locked()

    return check


async def claims_that_wait(cluster: SimulatedCluster, client: CopycatClient) -> Check:
    lock = await client.create("lock", DistributedLock)
    jobs = await client.create("jobs", DistributedQueue[str])
    await jobs.put("job")
    await fill_disks(cluster, client)
    first = lock.lock(timeout=None)
    second = lock.lock(timeout=None)
    assert await jobs.get(timeout=2) == "job"

    async def check() -> None:
        await first
        assert not second.done()
        second.cancel()

    return check


async def wait_for_that_times_out(cluster: SimulatedCluster, client: CopycatClient) -> Check:
    value = await client.create("value", DistributedAtomicValue[int])
    await fill_disks(cluster, client)
    with suppress(TimeoutError):
        await value.wait_for(bool, timeout=1)
    return value.get


async def lost_session(cluster: SimulatedCluster, client: CopycatClient) -> Check:
    workers = await client.create("workers", DistributedMap[str, int])
    heard = list[object]()
    await workers.put("me", 1, mode=PersistenceMode.EPHEMERAL)
    await workers.on_add(heard.append)
    await fill_disks(cluster, client)
    lost = workers.session.session_id
    cluster.later(8, cluster.partition(list(cluster.nodes), list(cluster.hosts)))
    await asyncio.sleep(15)
    assert workers.session.session_id not in (0, lost)

    async def check() -> None:
        assert await workers.get("me") == 1
        heard.clear()
        await workers.put("you", 2)
        await asyncio.sleep(0.1)
        assert len(heard) == 1

    return check


async def release_on_very_low_disk(cluster: SimulatedCluster, client: CopycatClient) -> Check:
    lock = await client.create("lock", DistributedLock)
    listener = await (await client.create("workers", DistributedMap[str, int])).on_add(print)
    await lock.lock()
    await fill_disks(cluster, client, share=0.4)
    listener.close()
    released = lock.unlock()
    return lambda: released


@pytest.mark.parametrize(
    "begin", [claim_that_times_out, claims_that_wait, wait_for_that_times_out, lost_session, release_on_very_low_disk]
)
def test_internal_commands_do_not_block_reads_and_removals_on_a_full_disk(
    begin: Callable[[SimulatedCluster, CopycatClient], Awaitable[Check]],
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        users = await client.create("users", DistributedMap[str, int])
        await users.put("ann", 1)
        check = await begin(cluster, client)

        for _ in range(3):
            await asyncio.sleep(0.7)
            assert await users.get("ann", timeout=0.2) == 1
        if begin is not release_on_very_low_disk:
            assert await users.remove("ann", timeout=0.2) == 1

        cluster.heal()
        await asyncio.sleep(10)
        async with asyncio.timeout(5):
            await check()

    simulate(scenario, 1, storage={"free_space_min": FREE_SPACE_MIN})


@pytest.mark.slow
def test_client_names_the_obstacle_until_a_command_is_executed() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client("new", timeout=60, session_timeout=60)
        users = await client.create("users", DistributedMap[str, int])
        await fill_disks(cluster, client)
        written = users.put("ann", 1)
        await asyncio.sleep(1)
        assert "free" in client._session.obstacle

        cluster.heal()
        await written
        assert client._session.obstacle == ""

    simulate(scenario, storage={"free_space_min": FREE_SPACE_MIN})
