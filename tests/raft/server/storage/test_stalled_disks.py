"""Tests that one stalled disk ends no session, and that slow disks everywhere cause no endless elections."""

import asyncio
from dataclasses import replace

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import ConfigurationError
from copycat.io.transport import LocalTransport
from copycat.raft.core.config import RaftConfig
from copycat.raft.protocol.members import Change
from copycat.raft.server.storage.disk import BACKGROUND_FLUSHES_AFTER_STALL
from copycat.testing import simulate
from copycat.testing.simulator.releases import Release
from copycat.util.address import Address

pytestmark = pytest.mark.simulation


async def make_leader(cluster, name):
    cluster.membership.request_change_if_safe(Change.TRANSFER, name)
    await cluster.until(lambda: cluster.leader() == name, 5, "the transfer")


@pytest.mark.slow
def test_leader_commits_at_the_pace_of_its_followers_and_then_transfers_leadership():
    async def scenario(cluster):
        values = await (await cluster.client()).create("values", DistributedMap[int, int])
        old, began = cluster.leader(), cluster.now

        async def write(key):
            await asyncio.sleep(key / 300)
            for number in range(20):
                await values.put(key, number)

        cluster.stall_disk(old, 8)
        await asyncio.gather(*map(write, range(3)))
        assert cluster.now < began + 1
        assert cluster.leader() == old
        await asyncio.sleep(5.5)
        assert await cluster.elected() != old

    simulate(scenario)


@pytest.mark.long
@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("leader", ["a", "b"], ids=["leader", "follower"])
@pytest.mark.parametrize("call", ["open", "sync", "remove"])
def test_client_that_can_use_only_an_embedded_member_keeps_its_lock(leader, call):
    async def scenario(cluster):
        await make_leader(cluster, leader)
        cluster.partition(["local"], ["b", "c"], refusing=True)
        client = await cluster.client("local")
        values = await client.create("values", DistributedMap[str, bytes])
        for _ in range(BACKGROUND_FLUSHES_AFTER_STALL):
            await values.put("key", b"")
        async with (await client.create("lock", DistributedLock)).hold():
            cluster.stall_disk("a", 13, [call])
            for _ in range(14):
                await values.put("key", bytes(8000), timeout=2)
                await asyncio.sleep(1)

    embedded = replace(Release.of(), options={"doors": [(LocalTransport(), Address("local", 1))]})
    config = RaftConfig(inflight_bytes_max=16_000)
    simulate(scenario, releases={"a": embedded}, config=config, storage={"snapshot_log_size": 16_000})


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 2])
def test_leader_stays_if_no_quorum_exists_without_it(members):
    async def scenario(cluster):
        values = await (await cluster.client(session_timeout=60)).create("values", DistributedMap[str, int])
        term = cluster.term(cluster.leader())
        cluster.stall_disk(cluster.leader(), 15)
        await values.put("key", 1)
        assert cluster.now > 15
        assert {cluster.term(name) for name in cluster.nodes} == {term}

    simulate(scenario, members)


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize(("seconds", "elections_max"), [((4.0, 12.0), 0), ((0.001, 8.0), 3)])
def test_slow_disks_everywhere_cause_no_endless_elections(seconds, elections_max):
    async def scenario(cluster):
        client = await cluster.client(session_timeout=120, timeout=120)
        values = await client.create("values", DistributedMap[str, int])
        term = cluster.term(cluster.leader())
        for node in cluster.nodes.values():
            node.disk_job_seconds_range = seconds
        while cluster.now < 150:
            await values.put("key", 1)
        assert max(map(cluster.term, cluster.nodes)) <= term + elections_max

    simulate(scenario)


def test_simulator_refuses_an_unknown_kind_of_call():
    async def scenario(cluster):
        with pytest.raises(ConfigurationError, match="a list of some of open, read"):
            cluster.stall_disk("a", 1, ["fsync"])

    simulate(scenario, 1)
