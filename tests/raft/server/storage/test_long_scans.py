"""Tests that a scan of the state, as for a snapshot, costs no client its lock, and gives no lock two holders."""

import asyncio
import re
from contextlib import suppress
from random import Random

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedQueue, DistributedTopic
from copycat.errors import CopycatError, LockLostError
from copycat.raft.machine.host import MachineHost
from copycat.raft.machine.sessions import EventQueue
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.rights import AdminCommand, Mode, Right
from copycat.resource import StateMachine, command
from copycat.testing import simulate
from copycat.testing.simulator.cluster import engine_of
from copycat.testing.simulator.loop import Host
from copycat_trials.faults import start_long_scan
from copycat_trials.seeds.run import Settings, run_seed
from copycat_trials.workload.rights import open_unprivileged_client
from copycat_trials.workload.slow_commands import SlowCommands, SlowMachine
from tests.raft.server.held_levels import hold_levels

pytestmark = pytest.mark.simulation


def scan(cluster, name, seconds):
    start_long_scan(cluster, (name,), seconds)


class Shop(StateMachine):
    orders: dict[int, list[int]]

    def __init__(self):
        self.orders = {}

    @command
    def place(self, count: int) -> None:
        self.orders |= {len(self.orders) + number: [number] for number in range(count)}


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.slow
@pytest.mark.parametrize("cause", ["snapshot", "state check", "quota"])
def test_copy_of_a_large_state_costs_no_lock_and_is_logged_with_its_resource(cause, monkeypatch, caplog):
    capture = MachineHost.capture
    slowed = set()

    def capture_slowly(host, **options):
        member = Host.current()
        if host.path == "team/shop" and member not in slowed:
            slowed.add(member)
            for _ in range(400):
                member.block(0.02)
                yield
        return (yield from capture(host, **options))

    async def scenario(cluster):
        client = await cluster.client(timeout=60)
        shop = await client.create("team/shop", Shop)
        await shop.place(20)
        async with (await (await cluster.client()).create("lock", DistributedLock)).hold():
            monkeypatch.setattr(MachineHost, "capture", capture_slowly)
            if cause == "quota":
                await client.access.set_quota(path="team", size_bytes=10**6)
            waits = [0]
            while max(waits) < 5:
                assert len(waits) < 100
                began = cluster.now
                await shop.place(1)
                waits.append(cluster.now - began)
                await asyncio.sleep(0.1)

    monkeypatch.setattr("copycat.raft.machine.host.ENTRIES_COPIED_PER_STEP", 10)
    simulate(
        scenario,
        resources=[Shop],
        storage={"snapshot_interval": 6 if cause == "snapshot" else None},
        options={"check_interval": 6 if cause == "state check" else 0},
    )
    assert re.search(r"no command was applied for \d,\d+ ms, .*; resource 'team/shop' .* took longest", caplog.text)


def test_each_pause_of_over_a_second_is_logged(caplog):
    async def scenario(cluster):
        for seconds in (0.7, 0.7, 1.2, 1.2):
            scan(cluster, await cluster.elected(), seconds)
            await asyncio.sleep(2)

    simulate(scenario, members=1)
    assert re.findall(r"no command was applied for (...)", caplog.text) == ["1,2", "1,2"]


@pytest.mark.slow
def test_holder_keeps_its_lock_while_the_leader_applies_the_backlog_of_a_scan():
    async def scenario(cluster):
        slow = await (await cluster.client(timeout=60)).create("slow", SlowCommands)
        async with (await (await cluster.client()).create("lock", DistributedLock)).hold():
            scan(cluster, await cluster.elected(), 12)
            calls = []
            for _ in range(100):
                calls.append(slow.work(80))
                await asyncio.sleep(0.1)
            assert await asyncio.gather(*calls) == [*range(1, 101)]

    simulate(scenario, members=1, resources=[SlowMachine])


@pytest.mark.slow
def test_user_with_permissions_keeps_its_lock_through_a_scanning_follower():
    async def scenario(cluster):
        cluster.partition(["admin"], [await cluster.elected()], refusing=True)
        admin = await cluster.client("admin")
        await admin.access.grant("guest", "lock", Right.READ | Right.LOCK | Right.CREATE, prepare=True)
        await admin.access.set_mode(Mode.ON)
        guest = await open_unprivileged_client(cluster, "admin", "guest")
        async with (await guest.create("lock", DistributedLock)).hold():
            start_long_scan(cluster, (*"abc",), 15)
            await asyncio.sleep(16)

    simulate(scenario)


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.slow
@pytest.mark.parametrize(("members", "is_relayed"), [(1, False), (3, False), (3, True)])
def test_holder_keeps_its_lock_and_the_order_of_its_commands(members, is_relayed):
    async def scenario(cluster):
        leader = await cluster.elected()
        if is_relayed:
            cluster.partition(["holder"], [leader], refusing=True)
        client = await cluster.client("holder", timeout=60)
        values = await client.create("values", DistributedMap[str, int])
        async with (await client.create("lock", DistributedLock)).hold():
            scan(cluster, leader, 20)
            await asyncio.sleep(0.1)
            began = cluster.now
            assert await asyncio.gather(*(values.put("key", each) for each in range(3))) == [None, 0, 1]
            assert cluster.now > began + 19

    simulate(scenario, members=members)


@pytest.mark.slow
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


@pytest.mark.slow
def test_keep_alives_wait_for_the_scan_while_an_overflow_could_end_their_sessions(monkeypatch):
    hold_levels(monkeypatch, Level.EARLY_KEEP_ALIVES - 1)

    async def scenario(cluster):
        lock = await (await cluster.client()).create("lock", DistributedLock)
        async with lock.hold():
            scan(cluster, await cluster.elected(), 8)
            await asyncio.sleep(10)

    with pytest.raises(LockLostError):
        simulate(scenario)


@pytest.mark.long
@pytest.mark.nightly_after(3)
@pytest.mark.slow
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


@pytest.mark.nightly
@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_invariants_hold_through_scans_partitions_and_overflows(seed):
    report = run_seed(seed, seconds=15, settings=Settings().with_sessions_ending_in_scans(Random(seed)))
    assert not report.problems
    assert report.faults["long scan"] > 1
