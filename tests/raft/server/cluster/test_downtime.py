"""How members measure a complete stop, and what reads return after a stop or a pause."""

import asyncio
import errno
import logging
from random import Random

import pytest

import copycat
from copycat.builtin_resources import machine_factory
from copycat.collections import DistributedCache, DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import ConfigurationError
from copycat.etcd.messages import PutRequest, RangeRequest
from copycat.etcd.store import EtcdStore
from copycat.io.serializer import Serializer
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.storage import Storage
from copycat.raft.machine import timers
from copycat.raft.offline.restore import read_backup, write_restored_directory
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.testing import simulate
from copycat.testing.simulator.disk import FaultyFile
from copycat.testing.simulator.releases import Release
from copycat.util.clock import SystemClock
from tests.support.downtime import pretend_downtime

HOUR = 3600
YEAR = 365 * 86_400


async def open_map(cluster, **options):
    return await (await cluster.client(**options)).create("m", DistributedMap[str, int])


async def write(cluster, **ttls):
    entries = await open_map(cluster)
    for key, ttl in ttls.items():
        await entries.put(key, 1, ttl=ttl)
    cluster.crash(*cluster.clients)


async def read(cluster):
    entries = await open_map(cluster)
    keys = [key async for key, _ in entries.items()]
    cluster.crash(*cluster.clients)
    return keys


async def stop_all(cluster, seconds, *, power=True, jumps=()):
    cluster.crash(*cluster.nodes, power=power)
    await asyncio.sleep(seconds)
    for name, jump in zip(cluster.nodes, jumps, strict=False):
        cluster.skew(name, jump=jump)
    for node in cluster.nodes.values() if power else ():
        node.clock.set_uptime(5)
    cluster.start(*cluster.nodes)


async def total_downtime(cluster):
    await cluster.elected()
    await asyncio.sleep(0.3)
    return cluster.nodes[cluster.leader()].server.driver.executor.context.downtime_ms / 1000


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("power", [False, True])
def test_each_stop_counts_once_and_is_logged(members, power, caplog):
    async def scenario(cluster):
        await write(cluster, a=HOUR, b=HOUR + 10, c=2 * HOUR + 20, d=None)
        await stop_all(cluster, HOUR, power=power)
        assert await read(cluster) == ["b", "c", "d"]
        await cluster.nodes["a"].host.start(cluster.nodes["a"].server.take_snapshot())
        await stop_all(cluster, HOUR, power=power)
        assert await read(cluster) == ["c", "d"]
        await stop_all(cluster, 1, power=power)
        assert await total_downtime(cluster) == pytest.approx(2 * HOUR + 1, abs=0.5)

    with caplog.at_level(logging.INFO, "copycat.raft.server.cluster.downtime"):
        simulate(scenario, members=members)
    logged = [each.downtime_ms / 1000 for each in caplog.records if hasattr(each, "downtime_ms")]
    assert logged == pytest.approx([HOUR, HOUR, 1], abs=0.3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("power", "jumps", "expected"),
    [
        (False, [YEAR], HOUR),
        (False, [-YEAR], HOUR),
        (True, [-YEAR], 0),
        (True, [56 * YEAR], 0),
        (True, [YEAR, 0, 0], HOUR),
        (True, [YEAR, YEAR, -600], HOUR - 600),
        (True, [-YEAR, 0, 0], HOUR),
        (True, [-YEAR, -YEAR, YEAR], 0),
    ],
)
def test_wall_clock_that_jumps_during_a_stop(power, jumps, expected):
    async def scenario(cluster):
        await write(cluster, a=10)
        await stop_all(cluster, HOUR, power=power, jumps=jumps)
        assert await total_downtime(cluster) == pytest.approx(expected, abs=0.3)

    simulate(scenario, members=len(jumps))


@pytest.mark.parametrize("closes", [False, True])
def test_wall_clock_that_jumped_while_running_does_not_count_after_a_reboot(closes):
    async def scenario(cluster):
        await write(cluster, a=10, b=HOUR)
        cluster.skew("a", jump=YEAR)
        if closes:
            cluster.stop("a")
        await asyncio.sleep(1.5)
        await stop_all(cluster, 60)
        assert await read(cluster) == ["b"]

    simulate(scenario, members=1)


@pytest.mark.long
def test_member_that_kept_running_reports_no_downtime():
    async def scenario(cluster):
        await write(cluster, a=HOUR)
        restarted = [cluster.leader(), next(name for name in cluster.nodes if name != cluster.leader())]
        cluster.crash(*restarted, power=True)
        for name in restarted:
            cluster.skew(name, jump=YEAR)
        cluster.start(*restarted)
        assert await read(cluster) == ["a"]
        assert await total_downtime(cluster) == 0

    for seed in range(3):
        simulate(scenario, seed=seed)


@pytest.mark.slow
def test_rolling_restart_of_an_idle_cluster_loses_no_time():
    async def scenario(cluster):
        await write(cluster, a=HOUR, b=HOUR + 2)
        await asyncio.sleep(10)
        for name in sorted(cluster.nodes, key=lambda name: name == cluster.leader()):
            cluster.crash(name)
            cluster.start(name)
            await asyncio.sleep(3)
        await stop_all(cluster, HOUR - 19)
        assert await read(cluster) == ["b"]

    simulate(scenario)


@pytest.mark.long
def test_restarted_leader_continues_from_the_time_of_a_member_that_kept_running():
    async def scenario(cluster):
        await write(cluster, a=30, b=35)
        restarted = [cluster.leader(), next(name for name in cluster.nodes if name != cluster.leader())]
        cluster.crash(*restarted, power=True)
        await asyncio.sleep(30)
        cluster.start(*restarted)
        assert await read(cluster) == ["b"]
        return cluster.leader() in restarted

    assert True in [simulate(scenario, seed=seed) for seed in range(4)]


@pytest.mark.slow
def test_member_that_caught_up_with_old_blocks_reports_the_whole_stop():
    async def scenario(cluster):
        await cluster.elected()
        follower = next(name for name in cluster.nodes if name != cluster.leader())
        cluster.crash(follower)
        await write(cluster, a=HOUR, b=HOUR + 2)
        await asyncio.sleep(12)
        cluster.start(follower)
        await asyncio.sleep(3)
        await stop_all(cluster, HOUR - 15)
        assert await read(cluster) == ["b"]

    simulate(scenario)


@pytest.mark.slow
def test_member_that_returns_late_does_not_add_the_stop_again():
    async def scenario(cluster):
        await write(cluster, a=HOUR, b=HOUR + 30)
        cluster.crash("a", "b", "c", power=True)
        await asyncio.sleep(HOUR)
        cluster.start("a", "b")
        assert await read(cluster) == ["b"]
        cluster.crash("a", "b")
        cluster.start("b", "c")
        assert await read(cluster) == ["b"]

    simulate(scenario)


@pytest.mark.long
def test_stop_counts_once_whenever_the_next_start_is_interrupted():
    async def scenario(cluster):
        await write(cluster, a=20 * HOUR - 1, b=20 * HOUR + 5)
        for step in range(20):
            await stop_all(cluster, HOUR)
            await asyncio.sleep(step / 1000)
        assert await read(cluster) == ["b"]

    simulate(scenario, members=1)


@pytest.mark.slow
def test_stop_that_was_not_counted_never_shortens_later_entries():
    async def scenario(cluster):
        await write(cluster, a=60)
        cluster.crash("a")
        cluster.releases.upgrade("a", Release.of(count_downtime=False))
        await stop_all(cluster, HOUR)
        await write(cluster, b=60)
        cluster.releases.upgrade("a")
        assert await read(cluster) == ["a", "b"]
        await stop_all(cluster, HOUR)
        assert await read(cluster) == []

    simulate(scenario, members=1)


@pytest.mark.parametrize("members", [1, 3])
def test_first_read_after_a_pause_returns_no_expired_entry(members):
    async def scenario(cluster):
        entries = await open_map(cluster, session_timeout=60)
        await entries.put("kept", 1, ttl=HOUR)
        await entries.put("gone", 1, ttl=0.05)
        resume = cluster.pause(*cluster.nodes)
        await asyncio.sleep(0.25)
        reads = asyncio.gather(entries.get("gone"), entries.get("kept"), entries.size())
        await asyncio.sleep(0.01)
        resume()
        assert await reads == [None, 1, 1]

    simulate(scenario, members=members)


@pytest.mark.parametrize(("members", "full"), [(1, "leader"), (3, "followers")])
@pytest.mark.long
def test_read_on_a_full_disk_hides_entries_that_cannot_be_removed(members, full):
    async def scenario(cluster):
        entries = await open_map(cluster, session_timeout=60)
        await entries.put("kept", 1, ttl=HOUR)
        await entries.put("gone", 1, ttl=3)
        driver = cluster.nodes[cluster.leader()].server.driver

        def write_at(*_):
            raise OSError(errno.ENOSPC, "No space left on device")

        with pytest.MonkeyPatch.context() as patch:
            if full == "leader":
                patch.setattr(FaultyFile, "write_at", write_at)
            for name in driver.raft.other_voters:
                cluster.fill_disk(name, 0)
            await asyncio.sleep(3.2)
            assert await asyncio.gather(entries.get("gone"), entries.get("kept"), entries.size()) == [None, 1, 1]
            assert len(driver.executor.context.timers) == 2
        cluster.heal()

    simulate(scenario, members=members, storage={"free_space_min": 1 << 20})


@pytest.mark.long
def test_first_read_does_not_wait_for_the_removal_of_overdue_entries(monkeypatch):
    monkeypatch.setattr(timers, "TIMERS_PER_BLOCK_MAX", 1)

    async def scenario(cluster):
        entries = await open_map(cluster, session_timeout=600)
        await asyncio.gather(*(entries.put(str(each), 1, ttl=5) for each in range(300)))
        await stop_all(cluster, 6, power=False)
        assert await read(cluster) == []
        assert len(cluster.nodes["a"].server.driver.executor.context.timers) > 150

    simulate(scenario, members=1)


def test_session_keeps_its_lock_and_reads_no_expired_entry_after_a_stop():
    async def scenario(cluster):
        cc = await cluster.client(session_timeout=60)
        entries, lock = await cc.create("m", DistributedMap), await cc.create("lock", DistributedLock)
        async with lock.hold():
            await entries.put("k", 1, ttl=HOUR)
            await stop_all(cluster, 1, jumps=[YEAR])
            assert await entries.get("k") is None
            assert await (await (await cluster.client()).create("lock", DistributedLock)).try_lock() is None

    simulate(scenario, members=1)


@pytest.mark.slow
async def test_restore_with_keep_lifetimes_keeps_the_remaining_time(tmp_path):
    async with copycat.open(tmp_path / "old") as cc:
        await (await cc.create("c", DistributedCache)).put("k", 1, ttl=3 * HOUR)
    pretend_downtime(tmp_path / "old", HOUR)
    async with copycat.open(tmp_path / "old") as cc:
        await cc.backup(tmp_path / "backup")
    next_year_ms = SystemClock().wall_ms() + YEAR * 1000
    state = read_backup(
        OsDisk(), str(tmp_path / "backup"), machine_factory(()), Serializer(), next_year_ms, keep_lifetimes=True
    )
    write_restored_directory(Storage(tmp_path / "new"), state, STANDALONE_MEMBER, [STANDALONE_MEMBER], Random(0))
    async with copycat.open(tmp_path / "new") as cc:
        assert round(await (await cc.create("c", DistributedCache)).ttl("k") / HOUR) == 2


def test_etcd_read_waits_until_all_overdue_leases_have_ended(monkeypatch):
    monkeypatch.setattr(timers, "TIMERS_PER_BLOCK_MAX", 1)

    async def scenario(cluster):
        store = await (await cluster.client(session_timeout=60)).create("etcd", EtcdStore)
        for lease in range(1, 21):
            await store.grant_lease(lease, 2)
        await store.put(PutRequest(key=b"k", value=b"v", lease=20))
        resume = cluster.pause("a")
        await asyncio.sleep(3)
        resume()
        assert (await store.range(RangeRequest(key=b"k"))).count == 0

    simulate(scenario, members=1)


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("counts", [False, True])
async def test_directory_counts_downtime_unless_told_not_to(tmp_path, shared, counts):
    async with copycat.open(tmp_path, shared=shared) as cc:
        await (await cc.create("m", DistributedMap[str, int])).put("k", 1, ttl=HOUR)
    pretend_downtime(tmp_path, HOUR)
    async with copycat.open(tmp_path, shared=shared, count_downtime=counts) as cc:
        assert await (await cc.create("m", DistributedMap[str, int])).get("k") == (None if counts else 1)


def test_client_refuses_the_setting():
    with pytest.raises(ConfigurationError, match="count_downtime= applies only to a replica"):
        copycat.open("copycat://127.0.0.1:1", count_downtime=False)
