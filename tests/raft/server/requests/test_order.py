"""Tests that a client's commands take effect exactly once and in call order, despite faults.

The tests send puts to one key without awaiting them. Each put returns the value that it replaced, so put number i must
return i - 1. A lost, repeated or reordered put breaks this chain.

Source: protocol §5.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from copycat.raft.client.client import RaftClient
from copycat.raft.protocol.entries import SESSION_WINDOW
from copycat.raft.protocol.wire import Tag
from copycat.raft.server.options import ServerLimits
from tests.support.loop_cluster import LoopCluster, add, put
from tests.support.seeds import seeds
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

COUNT = 1000
SEEDS = pytest.mark.parametrize("seed", seeds(3, quick=1))

Fault = Callable[[LoopCluster, str, random.Random], Awaitable[object]]


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaders hand over sooner when their disk hangs: else each costs six seconds."""
    monkeypatch.setattr("copycat.raft.core.stalled_disks.TRANSFER_AFTER_ELECTION_TIMEOUTS", 4)


class Chain:
    """Un-awaited puts to one key."""

    def __init__(self, client: RaftClient) -> None:
        self._client = client
        self._futures: list[asyncio.Future[Any]] = []

    def put(self, count: int) -> None:
        for _ in range(count):
            self._futures.append(put(self._client, "k", len(self._futures), timeout=None))

    @property
    def answered(self) -> int:
        return sum(map(asyncio.Future.done, self._futures))

    async def check(self, cluster: LoopCluster) -> None:
        """Wait for every answer; then the members that are open must agree with them."""
        count = len(self._futures)
        assert await asyncio.gather(*self._futures) == [None, *range(count - 1)]
        await cluster.level()
        assert [cluster.machines[name].values for name in cluster.servers] == [{"k": count - 1}] * len(cluster.servers)


async def write_across(cluster: LoopCluster, client: RaftClient, seed: int, fault: Fault) -> None:
    """A thousand puts, and somewhere in the middle the fault, with some of them on their way."""
    chooser = random.Random(seed)
    leader = await cluster.elected()
    chain = Chain(client)
    chain.put(200)
    await wait_until(lambda: chain.answered)
    chain.put(400)
    for _ in range(chooser.randrange(12)):
        await asyncio.sleep(0)
    chain.put(300)
    await fault(cluster, leader, chooser)
    chain.put(COUNT - 900)
    await chain.check(cluster)


# -- the leader is lost ------------------------------------------------------------------------------------------------


async def stop(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
    await cluster.stop(leader)


async def lose_power(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
    await cluster.crash(leader, chooser=chooser)


async def lose_power_and_return(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
    await cluster.crash(leader, chooser=chooser)
    await cluster.start(leader)


async def cut_off(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
    others = cluster.others(leader)
    cluster.network.separate([leader], [*others, "client"])
    await cluster.elected(others)
    cluster.network.heal()


async def hang_its_disk(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
    cluster.hold_syncs(leader)
    await cluster.elected(cluster.others(leader))
    cluster.disks[leader].release_syncs()


FAULTS = pytest.mark.parametrize("fault", [stop, lose_power, lose_power_and_return, cut_off, hang_its_disk])


@pytest.mark.long
@pytest.mark.slow
@SEEDS
@FAULTS
@pytest.mark.nightly_after(6)
async def test_command_order_is_preserved_when_leader_fails(fault: Fault, seed: int) -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        await write_across(cluster, await cluster.client(session_timeout=30.0), seed, fault)


@pytest.mark.long
@pytest.mark.slow
@FAULTS
async def test_command_order_via_follower_is_preserved_when_leader_fails(fault: Fault) -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        follower = cluster.others(await cluster.elected())[0]
        client = await cluster.client(to=[follower], session_timeout=30.0)
        await write_across(cluster, client, 1, fault)
        assert client.connected_to == follower


@pytest.mark.long
@virtual
async def test_command_order_is_preserved_when_leader_is_partitioned_with_its_client() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        leader = await cluster.elected()
        client = await cluster.client(to=[leader], session_timeout=30.0)
        chain = Chain(client)
        chain.put(300)
        await wait_until(lambda: chain.answered == 300)
        cluster.network.separate([leader], cluster.others(leader))
        chain.put(300)
        await cluster.elected(cluster.others(leader))
        assert chain.answered == 300
        cluster.network.heal()
        chain.put(400)
        await chain.check(cluster)


@pytest.mark.long
@SEEDS
@virtual
async def test_command_order_is_preserved_when_connected_server_crashes(seed: int) -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        follower, other = cluster.others(await cluster.elected())
        client = await cluster.client(to=[follower, other], session_timeout=30.0)

        async def lose_it(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
            assert client.connected_to is not None
            await cluster.crash(client.connected_to, chooser=chooser)

        await write_across(cluster, client, seed, lose_it)


# -- links that break --------------------------------------------------------------------------------------------------


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(6, quick=1))
@virtual
async def test_command_order_is_preserved_while_links_break_at_random(seed: int) -> None:
    chooser = random.Random(seed)
    async with LoopCluster(3) as cluster:
        client = await cluster.client(session_timeout=30.0)
        chain = Chain(client)
        for _ in range(50):
            chain.put(COUNT // 50)
            one, other = chooser.sample([*cluster.servers, "client"], 2)
            cluster.network.break_links(one, other)
            for _ in range(chooser.randrange(20)):
                await asyncio.sleep(0)
        await chain.check(cluster)


@pytest.mark.long
async def test_unanswered_commands_are_resent_to_next_leader() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        old = await cluster.elected()
        one, other = cluster.others(old)
        client = await cluster.client(to=[one], session_timeout=30.0)
        chain = Chain(client)
        cluster.hold_syncs(one, other)
        chain.put(COUNT)
        await wait_until(lambda: cluster.status(one).last_index >= COUNT)
        sent = cluster.network.sent(Tag.BATCH, source="client")
        assert chain.answered == 0
        await cluster.stop(old)
        for name in (one, other):
            cluster.disks[name].release_syncs()
        await chain.check(cluster)
        assert cluster.network.sent(Tag.BATCH, source="client") >= 2 * sent


# -- servers that are full ---------------------------------------------------------------------------------------------


@pytest.mark.long
@virtual
async def test_commands_beyond_session_window_are_sent_as_results_arrive() -> None:
    async with LoopCluster(3) as cluster:
        chain = Chain(await cluster.client())
        chain.put(2 * SESSION_WINDOW + 100)
        await chain.check(cluster)


@pytest.mark.long
@virtual
async def test_command_order_is_preserved_when_leader_rejects_batches_as_overloaded() -> None:
    async with LoopCluster(3, faulty=True, limits=ServerLimits(max_pending_bytes=1000)) as cluster:
        client = await cluster.client()
        chain = Chain(client)
        for _ in range(50):
            chain.put(COUNT // 50)
            await asyncio.sleep(0)
        await chain.check(cluster)


@pytest.mark.long
async def test_command_order_is_preserved_when_new_leader_cannot_buffer_requests() -> None:
    async with LoopCluster(3, faulty=True, limits=ServerLimits(max_held_bytes=1)) as cluster:
        one, other = cluster.others(await cluster.elected())
        client = await cluster.client(to=[one])
        for name in (one, other):
            cluster.disks[name].sync_delay_s = 0.02  # between the first word of a new leader and its being ready
        await write_across(cluster, client, 1, stop)


# -- many clients ------------------------------------------------------------------------------------------------------


@pytest.mark.long
@virtual
async def test_commands_of_many_clients_execute_exactly_once_across_leader_change() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        clients = [await cluster.client(name, session_timeout=30.0) for name in ("one", "two", "three")]
        totals = [add(client, 1, timeout=None) for _ in range(150) for client in clients]
        await asyncio.wait(totals, return_when=asyncio.FIRST_COMPLETED)
        totals += [add(client, 1, timeout=None) for _ in range(150) for client in clients]
        await asyncio.sleep(0)
        await cluster.stop(await cluster.elected())
        assert sorted(await asyncio.gather(*totals)) == list(range(1, 901))
