"""Tests that a scan of the state, as for a snapshot, costs no client its lock, and gives no lock two holders."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedQueue, DistributedTopic
from copycat.errors import CopycatError, LockLostError
from copycat.raft.machine.sessions import EventQueue
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.rights import AdminCommand
from copycat.testing import simulate
from copycat.testing.simulator.cluster import engine_of

pytestmark = pytest.mark.simulation


def scan(cluster, name, seconds):
    """Keep a member from applying entries for `seconds`, while its event loop goes on."""
    node = cluster.nodes[name]
    driver = node.server.driver

    def steps():
        for _ in range(round(seconds / 0.02)):
            node.host.block(0.02)
            yield None

    async def start():
        driver.start_scan(steps())
        driver.wake()

    node.host.start(start(), name="scan")


@pytest.mark.parametrize(("members", "is_relayed"), [(1, False), (3, False), (3, True)])
def test_holder_keeps_its_lock_and_the_order_of_its_commands(members, is_relayed):
    async def scenario(cluster):
        leader = await cluster.elected()
        if is_relayed:
            cluster.partition(["holder"], [leader], refusing=True)
        client = await cluster.client("holder", timeout=60)
        values = await client.create("values", DistributedMap[str, int])
        async with (await client.create("lock", DistributedLock)).hold():
            scan(cluster, leader, 40)
            await asyncio.sleep(0.1)
            began = cluster.now
            assert await asyncio.gather(*(values.put("key", each) for each in range(3))) == [None, 0, 1]
            assert cluster.now > began + 39

    simulate(scenario, members=members)


def test_client_is_not_told_that_its_session_lives_while_the_expiry_waits_behind_a_scan():
    async def scenario(cluster):
        leader = await cluster.elected()
        client = await cluster.client("silent")
        session = engine_of(client).session
        cluster.partition(["silent"], "abc".replace(leader, ""), refusing=True)
        await asyncio.sleep(3)
        heal = cluster.partition(["silent"], [leader], refusing=True)
        await asyncio.sleep(1)
        scan(cluster, leader, 20)
        confirmed_at = session.keep_alive.confirmed_at
        await asyncio.sleep(6)
        follower = cluster.nodes["abc".replace(leader, "")[0]]
        assert follower.server.driver.executor.sessions.get(session.id) is None
        heal()
        await asyncio.sleep(10)
        assert session.keep_alive.confirmed_at == confirmed_at
        await asyncio.sleep(5)

    simulate(scenario)


def test_keep_alives_wait_for_the_scan_while_an_overflow_could_end_their_sessions():
    async def scenario(cluster):
        lock = await (await cluster.client()).create("lock", DistributedLock)
        async with lock.hold():
            scan(cluster, await cluster.elected(), 8)
            await asyncio.sleep(10)

    with pytest.raises(LockLostError):
        simulate(scenario, options={"level_max": Level.EARLY_KEEP_ALIVES - 1})


@pytest.mark.parametrize(
    ("cause", "trouble"),
    [
        *((cause, "scan") for cause in ("overflow", "eviction", "deletion", "lock lease", "item lease", "close")),
        ("overflow", "partition"),
        ("overflow", "failover"),
    ],
)
def test_client_of_a_follower_gets_a_grant_only_after_the_client_of_the_leader_has_stopped(monkeypatch, cause, trouble):
    steps = []

    async def hold(name, client):
        lease = 5 if "lease" in cause else None
        while name not in steps:
            lock = await client.create("lock", DistributedLock)
            queue = await client.create("queue", DistributedQueue)
            with suppress(CopycatError):
                async with queue.take(lease=lease) if cause == "item lease" else lock.hold(lease=lease):
                    steps.append(name)
                    try:
                        await asyncio.sleep(100 if name == "first" else 0)
                    finally:
                        steps.append(name)

    async def scenario(cluster):
        leader = await cluster.elected()
        heal = cluster.partition(["first"], "abc".replace(leader, ""), refusing=True)
        cluster.partition(["second"], [leader], refusing=True)
        first, second, third = [await cluster.client(name, timeout=60) for name in ("first", "second", "third")]
        await (await third.create("queue", DistributedQueue)).put(1)
        topics = [f"topic-{number}" for number in range(10)]  # the event of a deletion cannot be dropped
        for path in topics:
            await (await first.create(path, DistributedTopic)).on_message(lambda _: None)
        tasks = []
        for name, client in (("first", first), ("second", second)):
            tasks.append(cluster.run_on(name, hold(name, client)))
            await asyncio.sleep(2)
        monkeypatch.setattr(EventQueue, "exceeds_limits", property(lambda queue: queue.count > 5))
        if trouble == "partition":
            cluster.partition(["first"], [leader])
        else:
            scan(cluster, leader, 12)
        if cause == "close":
            tasks.append(cluster.run_on("first", first.close()))
        if cause == "eviction":
            tasks.append(third._session.administer(AdminCommand.END_SESSION, engine_of(first).session.id, timeout=60))
        tasks += map(third.delete, {"overflow": topics, "deletion": ["lock"]}.get(cause, []))
        finished = asyncio.gather(*tasks)
        if trouble == "failover":
            await asyncio.sleep(7)
            cluster.partition([leader], "abc".replace(leader, ""))
            heal()
        await asyncio.wait_for(finished, 40)

    simulate(scenario)
    assert steps == ["first", "first", "second", "second"]


@pytest.mark.parametrize("seed", range(4))
def test_lock_has_one_holder_through_scans_and_partitions(seed):
    holders = set()

    async def contend(cluster, name, lock):
        while True:
            with suppress(CopycatError):
                async with lock.hold():
                    try:
                        holders.add(name)
                        assert holders == {name}, f"seed {seed} at {cluster.now}"
                        await asyncio.sleep(12)
                    finally:
                        holders.remove(name)
            await asyncio.sleep(0.1)

    async def scenario(cluster):
        random = Random(seed)
        tasks = []
        for name, member in zip("xyz", "abc", strict=True):
            cluster.partition([name], "abc".replace(member, ""), refusing=True)
            lock = await (await cluster.client(name)).create("lock", DistributedLock)
            tasks.append(cluster.run_on(name, contend(cluster, name, lock)))
        for _ in range(3):
            leader = await cluster.elected()
            scan(cluster, leader, 15)
            await asyncio.sleep(random.uniform(0, 3))
            cut_off = random.choice([leader, *holders])
            heal = cluster.partition([cut_off], "abc".replace(cut_off, ""))
            await asyncio.sleep(random.uniform(3, 9))
            heal()
            await asyncio.sleep(14)
        for task in tasks:
            assert task.cancel(), task.exception()
        await asyncio.wait(tasks)

    simulate(scenario, seed=seed)
