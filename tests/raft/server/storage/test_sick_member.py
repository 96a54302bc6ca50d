"""Tests that one member with a full or stalled disk does not stop the others. The sick member is always `a`."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedQueue, DistributedTopic
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.progress import Progress
from copycat.raft.protocol.members import Change
from copycat.raft.protocol.wire import Tag
from copycat.raft.server import connections
from copycat.raft.server.requests.event_relay import (
    PING_TIMEOUT_MS,
    SNAPSHOT_SHARE_DIVISOR,
    UNMEASURED_WINDOW_BYTES,
    StuckFollower,
)
from copycat.testing import simulate

pytestmark = [pytest.mark.simulation, pytest.mark.slow]

RESERVE = 16 << 20
LOW = RESERVE * 2 // 3
NEARLY_FULL = RESERVE // 10
MEMORY_LIMIT = 1 << 30


def run(scenario, *, leader, members=3, **options):
    async def play(cluster):
        await elect(cluster, leader)
        await scenario(cluster)
        cluster.heal()

    simulate(play, members, storage={"free_space_min": RESERVE}, options={"memory_limit": MEMORY_LIMIT}, **options)


async def elect(cluster, name):
    cluster.membership.request_change_if_safe(Change.TRANSFER, name)
    await cluster.until(lambda: cluster.leader() == name, 5, f"{name} to lead")


async def create_at(cluster, member, kind):
    """Open a resource through a new client that can reach only `member`."""
    name = f"program-{len(cluster.clients)}"
    cluster.partition([name], [each for each in cluster.nodes if each != member], refusing=True)
    return await (await cluster.client(name)).create(kind.__name__, kind)


async def fill(cluster, free):
    cluster.fill_disk("a", free)
    await asyncio.sleep(2)  # until the member has measured its disk


@pytest.fixture
def clients_stay_connected(monkeypatch):
    """Keep a stuck follower from disconnecting its clients, because a new connection gets all events again."""
    monkeypatch.setattr("copycat.raft.server.clients.is_held_back_by_disk", lambda raft: False)


# -- relayed events ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("leader", ["a", "b"])
@pytest.mark.parametrize("free", [LOW, NEARLY_FULL, 0], ids=["low", "nearly full", "full"])
def test_lock_passes_through_a_sick_member(free, leader):
    async def scenario(cluster):
        locks = [await create_at(cluster, name, DistributedLock) for name in "bac"]
        await fill(cluster, free)

        async def take_turns(lock):
            for _ in range(2):
                async with lock.hold(timeout=13):
                    await asyncio.sleep(0.2)

        await asyncio.gather(*map(take_turns, locks))

    run(scenario, leader=leader)


def test_program_of_a_stalled_follower_learns_of_its_item_and_its_election():
    async def scenario(cluster):
        producer, consumer = [await create_at(cluster, name, DistributedQueue[bytes]) for name in "ba"]
        incumbent, successor = [await create_at(cluster, name, DistributedLeaderElection) for name in "ba"]

        async def work():
            for _ in range(3):
                async with consumer.take():
                    pass
            async with successor.lead():
                pass

        async with incumbent.lead():
            working = asyncio.create_task(work())
            cluster.stall_disk("a", 10, ["sync"])
            for number in range(3):
                await producer.put(Random(number).randbytes(4000))
                await asyncio.sleep(1)
        await asyncio.wait_for(working, 3)

    run(scenario, leader="b", config=RaftConfig(inflight_bytes_max=2000))


def test_events_arrive_once_and_in_order_through_a_shortage_an_election_and_the_catch_up():
    async def scenario(cluster):
        heard = []
        sent = []
        await (await create_at(cluster, "a", DistributedTopic[int])).on_message(heard.append)
        topic = await create_at(cluster, "b", DistributedTopic[int])
        for change in (
            lambda: cluster.fill_disk("a", 0),
            lambda: cluster.membership.request_change_if_safe(Change.TRANSFER, "c"),
            cluster.nodes["a"].disk.heal,
        ):
            change()
            for _ in range(20):
                sent.append(len(sent))
                await topic.publish(sent[-1])
                await asyncio.sleep(0.2)
            await cluster.until(lambda: heard == sent, 2, "the events")

    run(scenario, leader="b")


@pytest.mark.usefixtures("clients_stay_connected")
def test_lost_event_is_relayed_again(monkeypatch):
    send = connections.RelayedClient.send
    lost = []

    def lose_first_event(origin, frame):
        if frame[0] == Tag.EVENTS and not lost:
            lost.append(frame)
        else:
            send(origin, frame)

    async def scenario(cluster):
        heard = []
        await (await create_at(cluster, "a", DistributedTopic[int])).on_message(heard.append)
        topic = await create_at(cluster, "b", DistributedTopic[int])
        await fill(cluster, NEARLY_FULL)
        for number in range(3):
            await topic.publish(number)
        await cluster.until(lambda: heard == [0, 1, 2], 7, "the events")

    monkeypatch.setattr(connections.RelayedClient, "send", lose_first_event)
    run(scenario, leader="b")
    assert lost


@pytest.mark.parametrize("is_stalled", [False, True])
def test_follower_that_applies_all_entries_is_never_considered_stuck(is_stalled):
    async def scenario(cluster):
        values = await create_at(cluster, "a", DistributedMap[int, int])
        if is_stalled:
            cluster.stall_disk("a", 4, ["sync"])
        for number in range(30):
            await values.put(0, number)
            assert not cluster.nodes["b"].server.driver.requests.event_relay.stuck_members
            await asyncio.sleep(0.05 if number % 10 else 1)

    run(scenario, leader="b")


@pytest.mark.long
@pytest.mark.parametrize("megabits", [2, *(pytest.param(each, marks=pytest.mark.nightly) for each in (0.3, 1, 10))])
@pytest.mark.parametrize("first_leader", ["b", "c"], ids=["unmeasured", "measured"])
def test_busy_listeners_on_a_slow_link_cost_no_lock_and_block_no_grant(monkeypatch, first_leader, megabits):
    # The kernel's socket buffers hide a backlog from the sender. The simulated network has no such buffers.
    monkeypatch.setattr(connections, "LINK_SEND_BUFFER_BYTES_MAX", 4 << 20)

    async def scenario(cluster):
        for _ in range(6):
            await (await create_at(cluster, "a", DistributedTopic[bytes])).on_message(lambda _: None)
        topic = await create_at(cluster, "c", DistributedTopic[bytes])
        holder, waiter = [await create_at(cluster, "a", DistributedLock) for _ in range(2)]
        async with holder.hold():
            waiting = waiter.lock(timeout=None)
            await fill(cluster, 0)
            cluster.slow_link("c", "a", 0.03, megabits * 1e6 / 8)
            await elect(cluster, "c")
            for _ in range(60):  # the entries fill half of the link, and the events would fill it three times
                await topic.publish(bytes(int(megabits * 15_000)))
                await asyncio.sleep(0.25)
        await asyncio.wait_for(waiting, 8)

    run(scenario, leader=first_leader)


def test_large_batch_arrives_quickly_over_a_fast_link_that_is_not_measured():
    async def scenario(cluster):
        heard = []
        await (await create_at(cluster, "a", DistributedTopic[bytes])).on_message(heard.append)
        topic = await create_at(cluster, "c", DistributedTopic[bytes])
        await fill(cluster, 0)
        await elect(cluster, "c")
        await asyncio.sleep(2)
        messages = [bytes([number]) * 10_000 for number in range(60)]
        await asyncio.gather(*map(topic.publish, messages))
        await cluster.until(lambda: heard == messages, 4, "the events")

    run(scenario, leader="b")


def test_budget_of_a_quiet_link_is_small_and_entries_reduce_it_at_once():
    progress = Progress(next_index=1, acknowledged_round_sent_ms=0, acknowledged_round=1)
    follower = StuckFollower(progress)
    follower.renew_budget(0)
    assert follower.budget_bytes == UNMEASURED_WINDOW_BYTES < progress.flow.window_bytes

    progress.flow.record_append(progress.flow.window_bytes, round=2, now=0, confirm=True)

    assert follower.budget_bytes <= 0


def test_events_get_only_a_share_of_the_link_while_a_snapshot_advances():
    progress = Progress(next_index=1, acknowledged_round_sent_ms=0, acknowledged_round=1)
    progress.outgoing_snapshot = SimpleNamespace(last_progress_ms=0)
    follower = StuckFollower(progress)
    frame_bytes = progress.flow.window_bytes // 2
    frames = 0
    for _ in range(SNAPSHOT_SHARE_DIVISOR):
        follower.renew_budget(0)
        while follower.budget_bytes > 0:
            follower.record_sent(frame_bytes)
            frames += 1
    assert frames == 2


def test_lost_ping_is_repeated_and_only_its_response_renews_the_budget():
    progress = Progress(next_index=1, acknowledged_round_sent_ms=0)
    follower = StuckFollower(progress)
    assert not follower.record_ping_if_due(0)
    follower.record_sent(UNMEASURED_WINDOW_BYTES)

    assert [follower.record_ping_if_due(now) for now in (0, 100, PING_TIMEOUT_MS)] == [True, False, True]
    follower.renew_budget(0)
    assert follower.budget_bytes == 0

    progress.is_relay_ping_in_flight = False
    follower.renew_budget(0)
    assert follower.budget_bytes == UNMEASURED_WINDOW_BYTES


# -- the hand-over -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("reserves", "successor"),
    [({"b": 9, "c": 3}, "c"), ({"b": 3, "c": 9}, "b"), ({"b": 2, "c": 9, "d": 4, "e": 7}, "d")],
)
def test_leader_hands_over_to_the_member_of_a_quorum_with_least_room(reserves, successor):
    async def scenario(cluster):
        values = await create_at(cluster, "b", DistributedMap[int, int])
        for name, count in reserves.items():
            cluster.fill_disk(name, count * RESERVE)
        await fill(cluster, LOW)
        await values.put(0, 0, timeout=8)
        assert cluster.leader() == successor

    run(scenario, leader="a", members=1 + len(reserves))


@pytest.mark.parametrize(
    ("low_disks", "low_memory", "down"),
    [("abc", "", ""), ("ab", "", ""), ("a", "", "c"), ("a", "b", ""), ("", "a", ""), ("a", "a", "")],
)
def test_leader_stays_at_its_memory_limit_or_if_no_quorum_has_room(low_disks, low_memory, down):
    async def scenario(cluster):
        term = cluster.term("a")
        for name in low_disks:
            cluster.fill_disk(name, LOW)
        for name in low_memory:
            cluster.nodes[name].memory.used = MEMORY_LIMIT
        await asyncio.sleep(4)  # the followers have announced their room by now
        for name in down:
            cluster.crash(name)
        await asyncio.sleep(8)
        assert (cluster.leader(), cluster.term("a")) == ("a", term)

    run(scenario, leader="a")


def test_short_shortages_cause_no_hand_over_and_leave_no_offers():
    async def scenario(cluster):
        for _ in range(3):
            cure = cluster.fill_disk("a", LOW)
            await asyncio.sleep(3)
            cure()
            await asyncio.sleep(3)
        assert cluster.leader() == "a"
        assert cluster.nodes["a"].server.identity.announced_room == {"b": None, "c": None}

    run(scenario, leader="a")
