"""Tests that a sole member whose directory is put back from a copy repeats no index, and no token."""

import asyncio
import shutil

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedSemaphore
from copycat.errors import InvariantError, WatchGapError
from copycat.io.storage.record import BODY_BYTES_MAX, WIDE_COUNT_UNIT, Block, decode_record, encode_record
from copycat.raft.machine import skips
from copycat.raft.machine.skips import INDEX_EPOCH_UNIX_MS, TOKEN_RESERVING_INDEX_MAX, Skips, clock_index
from copycat.raft.protocol.entries import BlockKind, ItemKind, pack_types
from copycat.raft.protocol.levels import SERVING_LEVEL_MIN, TYPE_VERSIONS_BY_LEVEL, Level
from copycat.resource import EventStream, StateMachine, command
from copycat.testing import Replicas, connect, simulate

YEAR = 365 * 86_400


class Bell(StateMachine):
    rings = EventStream[int]()

    @command
    def ring(self, number: int) -> None:
        self.rings.publish(number)


async def take_tokens(cc):
    """Return a token of a lock, and a token of a pool."""
    lock = await cc.create("lock", DistributedLock)
    pool = await cc.create("pool", DistributedSemaphore)
    async with lock.hold() as held, pool.hold(limit=1) as permit:
        return held.token, permit.token


def assert_rising(tokens):
    for column in zip(*tokens, strict=True):
        assert [*column] == sorted({*column})


@pytest.mark.slow
async def test_copies_that_are_put_back_in_any_order_repeat_no_token(tmp_path):
    data = tmp_path / "data"
    tokens = []
    for number, copy in enumerate([None, None, "0", "1", "0", "3"]):
        if copy is not None:
            shutil.rmtree(data)
            shutil.copytree(tmp_path / copy, data)
        async with copycat.open(data) as cc:
            tokens += [await take_tokens(cc) for _ in range(3)]
            if number % 2:
                await cc.backup(tmp_path / f"{number}.backup")  # the next start loads this snapshot
        shutil.copytree(data, tmp_path / str(number))
    assert_rising(tokens)
    assert max(tokens[-1]) < 2**53


@pytest.mark.slow
@pytest.mark.parametrize("takes_snapshot", [False, True])
@pytest.mark.parametrize("is_stream", [False, True])
async def test_watch_resumes_after_a_restart_but_not_from_a_lost_history(tmp_path, is_stream, takes_snapshot):
    data = tmp_path / "data"

    async def follow(after):
        async with copycat.open(data, resources=[Bell]) as cc:
            if takes_snapshot:
                await cc.backup(tmp_path / "backup", force=True)
            bell, entries = await cc.create("bell", Bell), await cc.create("map", DistributedMap)
            source = bell.rings if is_stream else entries
            async with source.watch(after=after) as changes:
                await (bell.ring(1) if is_stream else entries.put("k", repr(after)))
                await anext(aiter(changes))
            async with source.watch() as later_changes:
                return later_changes.version

    kept = await follow(None)
    shutil.copytree(data, tmp_path / "copy")
    lost = await follow(kept)
    shutil.rmtree(data)
    shutil.copytree(tmp_path / "copy", data)
    await follow(kept)
    with pytest.raises(WatchGapError):
        await follow(lost)


@pytest.mark.slow
async def test_directory_that_the_previous_release_may_open_skips_nothing(tmp_path):
    for _ in range(2):
        async with copycat.open(tmp_path, level_max=SERVING_LEVEL_MIN) as cc:
            assert (await take_tokens(cc))[0] < 1000


@pytest.mark.slow
def test_members_that_join_later_replay_the_skips_and_skip_nothing_themselves():
    async def scenario(cluster):
        async def restart(jump):
            cluster.crash(*cluster.clients, *cluster.nodes)
            for name in cluster.nodes:
                cluster.skew(name, jump=jump)
            cluster.start(*cluster.nodes)
            return await take_tokens(await cluster.client())

        tokens = [await take_tokens(await cluster.client())]
        tokens += [await restart(jump) for jump in (YEAR, -2 * YEAR, 200 * YEAR, -198 * YEAR)]
        assert_rising(tokens)
        assert [round(lock / YEAR / 1e6) for lock, _ in tokens] == [0, 1, 1, 1, 1]
        cluster.join("b")
        await asyncio.sleep(5)
        assert await cluster.level() > tokens[-1][0]
        assert (await restart(YEAR))[0] < tokens[-1][0] + 1000

    simulate(scenario, members=1)


def skip(replicas, count):
    block = Block(replicas.index + 1, count, 1, BlockKind.SKIP, replicas.time, 0, 0, 0, b"")
    replicas.blocks.append(block)
    replicas.replicas[0].executor.apply(block)


async def test_pool_that_is_recreated_after_many_grants_at_one_index_repeats_no_token():
    replicas = Replicas(DistributedLock, DistributedSemaphore)
    skip(replicas, 2 * TOKEN_RESERVING_INDEX_MAX)
    cc = await connect(replicas)
    issue = replicas.replicas[0].context.skips.issue_token
    highest = max(issue(replicas.index) for _ in range(100))

    assert highest < (await take_tokens(cc))[1] < 2**53


async def test_tokens_of_a_cluster_that_was_restored_at_an_earlier_level_keep_rising_within_63_bits():
    levels = {"copycat": SERVING_LEVEL_MIN, **TYPE_VERSIONS_BY_LEVEL[SERVING_LEVEL_MIN]}
    replicas = Replicas(DistributedLock, DistributedSemaphore, levels=levels)
    skip(replicas, YEAR * 10**6)
    cc = await connect(replicas)
    tokens = [await take_tokens(cc)]
    assert tokens[0][1] % skips.TOKENS_PER_INDEX == 0
    replicas.append(ItemKind.LEVEL, 0, 0, 0, 1, pack_types([("copycat", Level.RELEASE_1_0)]))
    for count in (1, 50 * YEAR * 10**6):
        await cc.delete("pool")
        skip(replicas, count)
        tokens.append(await take_tokens(cc))
    assert_rising(tokens)
    assert tokens[-1][1] < 2**63


def test_only_the_latest_ranges_are_recorded_without_their_last_indices(monkeypatch):
    monkeypatch.setattr(skips, "RECORDED_SKIPS_MAX", 2)
    recorded = Skips()
    for first, last in (1, 3), (5, 6), (7, 8), (11, 13):
        recorded.add(first, last)
    copy = Skips()
    copy.restore(recorded.snapshot())
    assert [index for index in range(20) if index in copy] == [5, 6, 7, 11, 12]
    assert Skips().snapshot() == []


def test_clock_that_is_obviously_wrong_has_no_index():
    assert clock_index(0) == clock_index(INDEX_EPOCH_UNIX_MS + 150 * YEAR * 1000) == 0
    assert 0 < clock_index(INDEX_EPOCH_UNIX_MS + 100 * YEAR * 1000) < 2**52


def test_record_holds_a_wide_count_only_in_whole_units():
    block = Block(5, WIDE_COUNT_UNIT << 31, 1, BlockKind.SKIP, 0, 0, 0, 0, b"")
    assert decode_record(encode_record(block, 0), 0, BODY_BYTES_MAX) == block
    block.count += 1
    with pytest.raises(InvariantError, match="whole units"):
        encode_record(block, 0)
