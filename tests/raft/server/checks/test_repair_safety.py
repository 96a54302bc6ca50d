"""Tests that a difference in a user's class neither halts members nor harms the clients of built-in resources.

Source: protocol §6, §8.10.
"""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import chain, pairwise

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedQueue
from copycat.errors import LostError
from copycat.raft.client.in_flight import EventInbox
from copycat.raft.client.options import ServerSelection
from copycat.raft.core.events import LeadershipTransferRequested
from copycat.raft.machine import sessions
from copycat.raft.protocol.members import Change
from copycat.raft.protocol.wire import encode_events, encode_events_part, encode_msgpack
from copycat.testing.simulator.cluster import simulate
from copycat.testing.simulator.releases import Release
from tests.raft.server.checks.diverging import OPTIONS, Box, Dice, open_box, wait_for_state_check
from tests.raft.server.checks.repairs import (
    NEW_RELEASE,
    OLD_RELEASE,
    allow_repairs,  # noqa: F401
    by_role,
    driver,
    repairs,
    server_of,
)

pytestmark = pytest.mark.slow


async def followers_client(cluster):
    client = await cluster.client(selection=ServerSelection.FOLLOWERS, session_timeout=30)
    return client, await client.create("drift", OLD_RELEASE)


@pytest.mark.parametrize("loses_event", [False, True])
def test_event_that_only_the_leader_has_published_holds_back_no_call(loses_event):
    async def scenario(cluster):
        for name in by_role(cluster)[1:]:
            cluster.releases.upgrade(name, Release.of(NEW_RELEASE))
            await asyncio.sleep(2)
        client, drifting = await followers_client(cluster)
        lock = await client.create("lock", DistributedLock)
        async with drifting.changed.watch():
            await wait_for_state_check(cluster)
            call = drifting.with_timeout(None).act("event", ["old"])
            await asyncio.sleep(0.05)
            if loses_event:
                cluster.releases.upgrade(cluster.leader(), Release.of(NEW_RELEASE))
            async with asyncio.timeout(900 if loses_event else 5):
                await call
                await lock.lock()

    simulate(scenario, resources=[OLD_RELEASE], options={"check_interval": 600})


@pytest.mark.parametrize("members", [2, 3])
@pytest.mark.parametrize("cause", ["transaction", "moved timer", "deleted resource"])
def test_built_in_difference_that_a_users_class_has_caused_is_repaired(members, cause):
    async def scenario(cluster):
        client, drifting = await followers_client(cluster)
        values = await client.create("values", DistributedMap)
        *others, name = by_role(cluster)

        async def write(transaction):
            transaction.submit(drifting, OLD_RELEASE.act("error", [name]))
            transaction.use(values).put("key", 1)

        await wait_for_state_check(cluster)
        if cause == "transaction":
            await client.transaction(write)
        else:
            await drifting.act("timer", [name])
            await values.put("key", 1, ttl=1000)
            await (drifting.act("timer", others) if cause == "moved timer" else drifting.delete())
        await wait_for_state_check(cluster)
        assert repairs(cluster)[name] == 1
        assert await values.get("key") == 1

    simulate(scenario, members, resources=[OLD_RELEASE], options=OPTIONS)


@pytest.mark.parametrize("count", [1, 600])
def test_users_timers_on_one_member_move_no_built_in_timer_to_another_index(count):
    async def scenario(cluster):
        client, drifting = await followers_client(cluster)
        values = await client.create("values", DistributedMap)
        fired = {name: [] for name in cluster.nodes}

        def record(name, fire, timer):
            if timer.method != "ring":
                fired[name].append(driver(cluster, name).executor.context.index)
            fire(timer)

        for name in cluster.nodes:
            machines = driver(cluster, name).executor.machines
            machines.fire_timer = partial(record, name, machines.fire_timer)
        calls = [drifting.act("timer", ["a"]) for _ in range(count)]
        await asyncio.gather(*calls, *(values.put(key, 1, ttl=0.3) for key in range(600)))
        await asyncio.sleep(5)
        assert len(fired["a"]) == 600
        assert fired["a"] == fired["b"]
        assert not driver(cluster, "a").executor.has_overdue_timers

    simulate(scenario, resources=[OLD_RELEASE])


@pytest.mark.parametrize("later", [[], ["next"]])
@pytest.mark.parametrize("commits", [True, False])
def test_worker_at_a_follower_that_disagrees_about_a_transaction_gets_the_committed_jobs(commits, later):
    async def scenario(cluster):
        client, drifting = await followers_client(cluster)
        queue = await client.create("jobs", DistributedQueue)
        taken = []

        async def work():
            while True:
                with suppress(LostError):
                    async with queue.take() as job:
                        taken.append(job.item)

        async def write(transaction):
            transaction.submit(
                drifting, OLD_RELEASE.act("error", [each for each in "abc" if (each == name) == commits])
            )
            transaction.use(queue).put("job")

        worker = asyncio.create_task(work())
        others = await (await cluster.client()).create("jobs", DistributedQueue)
        await wait_for_state_check(cluster)
        name = server_of(cluster, client)
        call = asyncio.gather(client.transaction(write), return_exceptions=True)
        await asyncio.sleep(0.5)
        await others.put_all(later)
        await call
        await wait_for_state_check(cluster)
        worker.cancel()
        assert taken == ["job"] * commits + later

    simulate(scenario, resources=[OLD_RELEASE], options=OPTIONS)


@pytest.mark.parametrize("place", ["leader", "follower"])
def test_session_that_overflows_on_one_member_loses_no_grant(place, monkeypatch):
    async def scenario(cluster):
        client, drifting = await followers_client(cluster)
        theirs = await (await cluster.client()).create("lock", DistributedLock)
        lock = await client.create("lock", DistributedLock)
        await theirs.lock()
        waiting = asyncio.ensure_future(lock.lock())
        await wait_for_state_check(cluster)
        name = cluster.leader() if place == "leader" else server_of(cluster, client)
        await asyncio.gather(*(drifting.act("events", [name]) for _ in range(20)), return_exceptions=True)
        await theirs.unlock()
        await asyncio.gather(drifting.act("value", []), return_exceptions=True)
        await asyncio.wait([waiting], timeout=90)
        assert waiting.exception() is None or place == "leader"
        await wait_for_state_check(cluster)

    monkeypatch.setattr(sessions, "EVENTS_COUNT_MAX", 8)
    simulate(scenario, resources=[OLD_RELEASE], options=OPTIONS)


async def slow_repair(cluster, count=1):
    """Return a box, the leader, and `count` followers that have begun to receive its snapshot."""
    client, box = await open_box(cluster)
    leader, *others = by_role(cluster)
    await (await client.create("large", DistributedMap)).put(1, b"x" * 900_000)
    await wait_for_state_check(cluster)
    waiting = others[-count:]
    for name in waiting:
        cluster.slow_link(leader, name, 0.005, 200_000)
    await box.roll(**{name: name for name in waiting})
    await cluster.until(lambda: all(driver(cluster, each).raft.role.incoming_snapshot for each in waiting), 9, "it")
    return box, leader, *waiting


def test_followers_that_both_await_a_repair_elect_a_leader():
    async def scenario(cluster):
        box, leader, *_ = await slow_repair(cluster, 2)
        cluster.crash(leader, power=True)
        await asyncio.wait_for(box.roll(), 8)
        cluster.heal()
        cluster.start(leader)
        await asyncio.sleep(1)
        await wait_for_state_check(cluster)

    simulate(scenario, resources=[Dice], options=OPTIONS)


async def repair_far_behind(cluster):
    """Return a map, the leader, and a follower that receives a snapshot far beyond the end of its log."""
    client = await cluster.client(selection=ServerSelection.LEADER)
    values = await client.create("large", DistributedMap)
    leader, name, _ = by_role(cluster)
    own = driver(cluster, name).requests.state_checks.repairs
    own._request = id
    await (await client.create("dice", Box)).roll(**{name: 6})
    await cluster.until(lambda: own.saved_path, 5, "a repair")
    cluster.slow_link(leader, name, 0.005, 200_000)
    for number in range(100):
        await values.put(number % 20, bytes(20_000))
    del own._request
    cluster.nodes[name].host.call(own._request, own._repair)
    await cluster.until(lambda: driver(cluster, leader).raft.role.members[name].outgoing_snapshot, 5, "a transfer")
    return values, leader, name


def test_repair_finishes_although_the_log_is_compacted_past_the_follower():
    async def scenario(cluster):
        values, leader, name = await repair_far_behind(cluster)
        await values.put(0, bytes(20_000))
        await cluster.nodes[leader].host.call(driver(cluster, leader).snapshots.taker.request_snapshot)
        await cluster.until(lambda: repairs(cluster)[name], 10, "the repair")
        await wait_for_state_check(cluster)

    simulate(scenario, resources=[Dice], options=OPTIONS)


def test_lagging_follower_that_cannot_load_the_snapshot_does_not_halt_at_the_leaders_retry(monkeypatch):
    async def scenario(cluster):
        await repair_far_behind(cluster)
        monkeypatch.setattr(Dice, "restore", lambda _self, _parts: 1 / 0)
        await cluster.level()

    simulate(scenario, resources=[Dice], options=OPTIONS)


def test_leader_hands_over_to_a_follower_that_awaits_no_repair():
    async def scenario(cluster):
        _, box = await open_box(cluster)
        leader, name, other = by_role(cluster)
        driver(cluster, name).requests.state_checks.repairs._request = id  # as if the leader's snapshot took long
        await box.roll(**{name: 6})
        await cluster.until(lambda: driver(cluster, name).raft.awaits_repair, 5, "a repair")
        cluster.slow_link(other, leader, 0.05)
        await box.roll()
        cluster.nodes[leader].host.call(driver(cluster, leader).post, LeadershipTransferRequested(None))
        await asyncio.sleep(3)
        assert [*cluster.invariants.leaders.values()] == [leader, other]

    simulate(scenario, resources=[Dice], options=OPTIONS)


def test_follower_that_is_removed_during_its_repair_ends():
    async def scenario(cluster):
        _, _, name = await slow_repair(cluster)
        cluster.membership.request_unchecked_change(Change.REMOVE, name)
        await cluster.until(lambda: cluster.nodes[name].has_left, 10, "its end")

    simulate(scenario, resources=[Dice], options=OPTIONS)


@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize(
    ("batches", "delivered"),
    [({20: "G"}, "abG"), ({5: "x", 10: "abc", 20: "G"}, "abcG"), ({10: "a", 20: "G"}, "abG")],
)
def test_client_in_the_middle_of_a_batch_gets_each_later_event_from_a_differing_member(batches, delivered, is_split):
    def encode(letters):
        return [encode_msgpack([1, 1, 1, each]) for each in letters]

    frames = [encode_events_part(1, 0, 10, 0, encode("ab"), False)]
    for previous, index in pairwise([0, *batches]):
        events = encode(batches[index])
        whole = encode_events(1, previous, [sessions.EventBatch(index, previous, events, 0)])
        frames.append(encode_events_part(1, previous, index, 0, events, True) if is_split else whole)
    received = chain.from_iterable(map(EventInbox().receive, frames))
    assert "".join(event[3] for batch in received for event in batch[1:]) == delivered
