"""Tests that a new leader restarts the leases of etcd's clients, as etcd does, from the feature level 34 on."""

import asyncio
import time
from contextlib import closing, suppress

import pytest

from copycat.etcd import Etcd
from copycat.etcd.machine import LEASE_RESTART_DELAY_MS, EtcdMachine
from copycat.etcd.messages import PutRequest, RangeRequest
from copycat.etcd.store import EtcdStore
from copycat.raft.protocol.entries import BlockKind, ItemKind
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.testing import simulate
from copycat.testing.replicas import Block
from tests.etcd import peer
from tests.etcd.caller import Caller, text
from tests.support.claims import handles
from tests.support.replicas import Replicas

pytestmark = pytest.mark.slow

TTL = 8
RESTARTED_TTL = TTL + LEASE_RESTART_DELAY_MS / 1000
OUTAGE_SECONDS = 2 * TTL


async def store_with_lease(cluster):
    """Return a store with the key `lock`, whose lease has two seconds left."""
    store = await (await cluster.client(session_timeout=120, timeout=120)).create("etcd", EtcdStore)
    await store.grant_lease(1, TTL)
    await store.put(PutRequest(b"lock", b"", 1))
    await asyncio.sleep(TTL - 2)
    return store


async def seconds_until_expiry(cluster, store):
    await cluster.elected()
    start = cluster.now
    while True:
        if not (await store.range(RangeRequest(b"lock"))).count:
            return cluster.now - start
        await asyncio.sleep(0.1)


def followers(cluster):
    return [name for name in cluster.nodes if name != cluster.leader()]


async def stop_for_a_while(cluster, *names, power=False, seconds=OUTAGE_SECONDS):
    cluster.crash(*names, power=power)
    await asyncio.sleep(seconds)
    cluster.start(*names)


async def lose_leader(cluster):
    cluster.crash(cluster.leader())


async def lose_followers(cluster):
    await stop_for_a_while(cluster, *followers(cluster))


async def lose_leader_and_follower(cluster):
    await stop_for_a_while(cluster, cluster.leader(), followers(cluster)[0])


async def lose_network(cluster):
    heal = cluster.partition(*([name] for name in cluster.nodes))
    await asyncio.sleep(OUTAGE_SECONDS)
    heal()


async def lose_power(cluster):
    await stop_for_a_while(cluster, *cluster.nodes, power=True)


async def shut_down(cluster):
    for name in cluster.nodes:
        cluster.stop(name)
    await asyncio.sleep(0.5)
    await stop_for_a_while(cluster, *cluster.nodes)


MAJORITY_OUTAGES = [lose_followers, lose_leader_and_follower, lose_network]


@pytest.mark.parametrize(
    ("members", "fault"),
    [*((3, each) for each in (lose_leader, *MAJORITY_OUTAGES, lose_power)), (1, lose_power), (1, shut_down)],
)
def test_lease_lasts_its_whole_ttl_after_an_election_and_then_expires(members, fault):
    async def scenario(cluster):
        store = await store_with_lease(cluster)
        await fault(cluster)
        assert TTL < await seconds_until_expiry(cluster, store) < RESTARTED_TTL + 0.5
        assert (await store.leases()).ids == ()

    simulate(scenario, members, resources=[EtcdStore])


async def replace_leader(cluster):
    """Restart the leader gracefully, as gunicorn does with the worker that serves a shared directory."""
    leader = cluster.leader()
    cluster.stop(leader)
    await asyncio.sleep(0.5)
    cluster.crash(leader)
    cluster.start(leader)
    await cluster.elected()


@pytest.mark.parametrize("members", [1, 3])
def test_frequent_elections_do_not_keep_the_lease_of_a_dead_holder(members):
    async def scenario(cluster):
        store = await store_with_lease(cluster)
        for _ in range(TTL):
            await replace_leader(cluster)
            await asyncio.sleep(1.5)
        assert (await store.leases()).ids == ()

    simulate(scenario, members, resources=[EtcdStore])


@pytest.mark.parametrize("seconds", [2, TTL, OUTAGE_SECONDS])
def test_each_outage_restarts_a_lease_that_was_not_renewed_since_the_previous_outage(seconds):
    async def scenario(cluster):
        store = await store_with_lease(cluster)
        await lose_followers(cluster)
        await cluster.elected()
        await stop_for_a_while(cluster, *followers(cluster), seconds=seconds)
        assert TTL < await seconds_until_expiry(cluster, store) < RESTARTED_TTL + 0.5

    simulate(scenario, resources=[EtcdStore])


@pytest.mark.parametrize("members", [1, 3])
def test_each_stop_of_all_members_restarts_a_lease_beside_a_longer_lease(members):
    async def scenario(cluster):
        store = await store_with_lease(cluster)
        await store.grant_lease(2, 3600)
        await lose_power(cluster)
        await cluster.elected()
        await asyncio.sleep(TTL / 2)
        await lose_power(cluster)
        assert TTL < await seconds_until_expiry(cluster, store) < RESTARTED_TTL + 0.5

    simulate(scenario, members, resources=[EtcdStore])


@pytest.mark.parametrize(("level", "count"), [(Level.RELEASE_1_0 - 1, 0), (Level.RELEASE_1_0, 1)])
async def test_downtime_restarts_leases_only_from_its_level_on(level, count):
    replicas = Replicas(EtcdStore, levels={CORE_LEVEL_NAME: level, "copycat.etcd": 2})
    (store,) = await handles(replicas, EtcdStore, 1)
    await store.grant_lease(1, TTL)
    await store.put(PutRequest(b"lock", b"", 1))
    replicas.advance(TTL - 2)

    replicas.append(ItemKind.DOWNTIME, 0, 0, 3000, 1, b"")
    replicas.advance(3)

    assert (await store.range(RangeRequest(b"lock"))).count == count


def test_members_that_restore_a_snapshot_agree_with_members_that_replay_the_log():
    async def scenario(cluster):
        store = await store_with_lease(cluster)
        await lose_power(cluster)
        for _ in range(TTL):
            await cluster.level()
            await cluster.nodes["a"].host.start(cluster.nodes["a"].server.take_snapshot())
            await stop_for_a_while(cluster, "a", seconds=0.2)
            await cluster.level()
            await replace_leader(cluster)
            await cluster.level()
            machines = [
                host.machine for node in cluster.nodes.values() for host in node.server.driver.executor.hosts.values()
            ]
            states = [list(each.snapshot()) for each in machines if isinstance(each, EtcdMachine)]
            assert states == [states[0]] * 3
            await asyncio.sleep(1)
        assert (await store.leases()).ids == ()

    simulate(scenario, resources=[EtcdStore])


def test_restarted_lease_does_not_count_downtime():
    async def scenario(cluster):
        store = await store_with_lease(cluster)
        await lose_power(cluster)
        await cluster.elected()
        await lose_power(cluster)
        assert TTL - 1 < await seconds_until_expiry(cluster, store) < RESTARTED_TTL + 0.5

    simulate(scenario, 1, resources=[EtcdStore])


@pytest.mark.parametrize(("level", "count"), [(Level.RESTARTED_LEASES - 1, 0), (Level.RESTARTED_LEASES, 1)])
async def test_new_leaders_first_block_restarts_leases_only_from_its_level_on(level, count):
    replicas = Replicas(EtcdStore, levels={CORE_LEVEL_NAME: level, "copycat.etcd": 2})
    (store,) = await handles(replicas, EtcdStore, 1)
    await store.grant_lease(1, TTL)
    await store.put(PutRequest(b"lock", b"", 1))
    replicas.advance(TTL - 2)

    replicas.blocks.append(Block(replicas.index + 1, 1, replicas.time, b"", kind=BlockKind.INITIALIZE))
    replicas.replicas[0].executor.apply(replicas.blocks[-1])
    replicas.advance(3)

    assert (await store.range(RangeRequest(b"lock"))).count == count


def test_time_to_live_and_the_order_of_leases_include_the_restart():
    async def scenario(cluster):
        store = await store_with_lease(cluster)
        await store.grant_lease(2, TTL // 2)
        assert (await store.leases()).ids == (1, 2)

        await lose_followers(cluster)

        assert (await store.leases()).ids == (2, 1)
        assert (await store.lease_time_to_live(1)).ttl in (TTL - 1, TTL)
        await store.revoke_lease(1)
        assert not (await store.range(RangeRequest(b"lock"))).count
        await asyncio.sleep(TTL)
        await store.grant_lease(3, TTL)
        await store.put(PutRequest(b"lock", b"", 3))
        assert await seconds_until_expiry(cluster, store) == pytest.approx(TTL, abs=0.3)

    simulate(scenario, resources=[EtcdStore])


@pytest.mark.parametrize("fault", [*MAJORITY_OUTAGES, lose_power])
def test_holder_that_keeps_renewing_through_the_gateway_keeps_its_lock(fault):
    ttl = 3

    async def scenario(cluster):
        async with Etcd(await cluster.client()) as gateway:
            caller = Caller(gateway)

            async def renew():
                while True:
                    await caller.ask("/v3/lease/keepalive", {"ID": 1})
                    await asyncio.sleep(ttl / 3)

            await caller.post("lease/grant", ID=1, TTL=ttl)
            await caller.post("kv/put", key=text("lock"), lease=1)
            renewing = asyncio.create_task(renew())
            await fault(cluster)
            await asyncio.sleep(OUTAGE_SECONDS)
            renewing.cancel()
            with suppress(asyncio.CancelledError):
                await renewing
            assert (await caller.post("kv/range", key=text("lock"))).get("count") == "1"

    simulate(scenario, resources=[EtcdStore])


@pytest.mark.nightly
@pytest.mark.process
def test_real_etcd_restarts_its_leases_too(tmp_path):
    ttl = 60
    with closing(peer.Etcd(tmp_path)) as etcd:
        etcd.wait()
        etcd.call("lease/grant", {"ID": 1, "TTL": ttl})
        while int(etcd.call("lease/timetolive", {"ID": 1})["TTL"]) > ttl - 10:
            time.sleep(0.2)
    with closing(peer.Etcd(tmp_path)) as etcd:
        etcd.wait()
        assert int(etcd.call("lease/timetolive", {"ID": 1})["TTL"]) > ttl - 10
