"""Tests that a restore counts the age of its backup as downtime."""

from itertools import pairwise
from random import Random

import pytest

import copycat
from copycat.builtin_resources import machine_factory
from copycat.collections import DistributedCache
from copycat.coordination import DistributedQueue
from copycat.errors import ConfigurationError
from copycat.etcd.messages import PutRequest, RangeRequest
from copycat.etcd.store import EtcdStore
from copycat.io.serializer import Serializer
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.record import BODY_BYTES_MAX, decode_records
from copycat.io.storage.storage import Storage
from copycat.raft.machine import timers
from copycat.raft.offline import restore
from copycat.raft.protocol.levels import SERVING_LEVEL_MIN
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.util.clock import SystemClock
from tests.support.downtime import pretend_downtime

pytestmark = pytest.mark.slow

HOUR = 3600


async def back_up(folder, **options):
    async with copycat.open(folder / "old", **options) as cc:
        cache, queue = await cc.create("cache", DistributedCache), await cc.create("queue", DistributedQueue)
        for key in range(30):  # their timers fire before those of the leases
            await cache.put(key, 1, ttl=HOUR / 2)
        await cache.put("long", 1, ttl=10 * HOUR)
        await queue.put("finished", id="id", keep_id=HOUR)
        await queue.get()
        await queue.put("delayed", delay=HOUR)
        store = await cc.create("store", EtcdStore)
        for lease in range(1, 13):
            await store.grant_lease(lease, HOUR if lease > 1 else 10 * HOUR)
            await store.put(PutRequest(b"%d" % lease, b"", lease))
        await cc.backup(folder / "backup")


def read(folder, seconds, **options):
    now_ms = SystemClock().wall_ms() + round(seconds * 1000)
    return restore.read_backup(OsDisk(), str(folder / "backup"), machine_factory(()), Serializer(), now_ms, **options)


def write(folder, state):
    restore.write_restored_directory(Storage(folder / "new"), state, STANDALONE_MEMBER, [STANDALONE_MEMBER], Random(0))


@pytest.mark.parametrize("options", [{}, {"level_max": SERVING_LEVEL_MIN}])
async def test_entries_delays_and_leases_count_the_age_but_kept_ids_do_not(tmp_path, monkeypatch, options):
    for module in (timers, restore):
        monkeypatch.setattr(module, "TIMERS_PER_BLOCK_MAX", 4)
    await back_up(tmp_path, **options)
    state = read(tmp_path, 2 * HOUR)
    assert state.count_expired_entries() == 30 + 11
    write(tmp_path, state)

    async with copycat.open(tmp_path / "new", **options) as cc:
        store = await cc.create("store", EtcdStore)
        assert [each.key for each in (await store.range(RangeRequest(b"\0", b"\0"))).kvs] == [b"1"]
        cache, queue = await cc.create("cache", DistributedCache), await cc.create("queue", DistributedQueue)
        assert (await cache.size(), round(await cache.ttl("long") / HOUR)) == (1, 8)
        assert await queue.get(timeout=0) == "delayed"
        assert not await queue.put("again", id="id")


@pytest.mark.parametrize(("keep_lifetimes", "hours"), [(False, 5), (True, 10)])
async def test_time_between_the_restore_and_the_start_counts_once(tmp_path, keep_lifetimes, hours):
    await back_up(tmp_path)
    write(tmp_path, read(tmp_path, 2 * HOUR, keep_lifetimes=keep_lifetimes))
    if not keep_lifetimes:
        pretend_downtime(tmp_path / "new", (2 + 3) * HOUR)  # the restore's clock was two hours ahead

    for _ in range(2):
        async with copycat.open(tmp_path / "new") as cc:
            assert round(await (await cc.create("cache", DistributedCache)).ttl("long") / HOUR) == hours


async def test_members_restored_at_different_times_have_one_state_and_matching_logs(tmp_path):
    await back_up(tmp_path)
    states = [read(tmp_path, seconds) for seconds in (-HOUR, 0.5, 1, 20, HOUR, 3 * HOUR)]
    states.append(read(tmp_path, HOUR, keep_lifetimes=True))

    assert len({(each.digest, each.index_gap.term) for each in states}) == 1
    assert states[0].age_ms == 0
    chains = {}
    for state in states:
        blocks = decode_records(state.index_gap.records, BODY_BYTES_MAX)
        assert all(before.term <= block.term <= state.index_gap.term for before, block in pairwise(blocks))
        assert all(chains.setdefault((each.last_index, each.term), each.chain) == each.chain for each in blocks)


async def test_implausible_age_is_refused_unless_lifetimes_are_kept(tmp_path):
    await back_up(tmp_path)
    with pytest.raises(ConfigurationError, match=r"2,000 days old.*--keep-lifetimes"):
        read(tmp_path, 2000 * 24 * HOUR)
    assert read(tmp_path, 2000 * 24 * HOUR, keep_lifetimes=True).count_expired_entries() == 0
