"""A watch has a gap only if a change of its own prefix has left the history."""

import asyncio
import random

import pytest

from copycat.collections import DistributedCache, DistributedMap, DistributedSet, prefix_history, watched_machine
from copycat.errors import WatchGapError
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, TYPE_VERSIONS_BY_LEVEL, Level
from copycat.resource import state
from copycat.testing.state_dump import dump
from tests.support.claims import handles, machine
from tests.support.replicas import Replicas
from tests.support.waiting import turns

KEPT = 3


@pytest.fixture(autouse=True)
def short_history(monkeypatch):
    monkeypatch.setattr(state, "HISTORY_CHANGES_MAX", KEPT)
    monkeypatch.setattr(watched_machine, "HISTORY_CHANGES_MAX", KEPT)


def write(handle, key):
    return handle.add(key) if isinstance(handle, DistributedSet) else handle.put(key, 0)


async def displace(handle, prefix="rows/"):
    await asyncio.gather(*(write(handle, f"{prefix}{number}") for number in range(2 * KEPT)))


@pytest.mark.parametrize("kind", [DistributedMap, DistributedSet, DistributedCache])
async def test_changes_of_other_keys_make_no_gap(kind):
    (handle,) = await handles(Replicas(kind), kind, 1)
    feed = handle._prefix_subscriptions.create_fetcher(handle, b"squiet/")
    await feed.open(None)
    await displace(handle)
    await write(handle, "quiet/a")
    assert [change[1] for change in await feed.fetch_changes()] == [b"squiet/a"]
    feed.close()


@pytest.mark.parametrize("seed", range(3))
async def test_resumed_watch_raises_exactly_if_its_next_change_is_lost(seed):
    rng = random.Random(seed)
    replicas = Replicas(DistributedMap, count=2)
    (handle,) = await handles(replicas, DistributedMap, 1)
    prefixes = ["a", "ab", "b"]
    for prefix in prefixes:
        async with handle.watch(prefix):
            pass
    written = []
    for _ in range(60):
        key = rng.choice(["a", "ab", "abc", "b", *"xxxxxx"])
        await handle.put(key, 0)
        written.append((replicas.index, key))
        prefix, (after, _) = rng.choice(prefixes), rng.choice(written[-10:])
        due = [each for each in written if each[0] > after and each[1].startswith(prefix)]
        async with handle.watch(prefix, after=after) as changes:
            if due and due[0] not in written[-KEPT:]:
                with pytest.raises(WatchGapError):
                    await anext(changes)
            else:
                assert [(step[0].version, step[0].key) for step in [await anext(changes) for _ in due]] == due

    restored = type(machine(replicas))()
    restored._executor = machine(replicas)._executor
    restored.restore(machine(replicas).snapshot())
    assert dump(restored._history) == dump(machine(replicas)._history)


async def test_large_clear_is_a_gap_for_every_prefix():
    (handle,) = await handles(Replicas(DistributedMap), DistributedMap, 1)
    await handle.put("quiet/a", 0)
    async with handle.watch("quiet/") as changes:
        await displace(handle)
        await handle.clear()
        with pytest.raises(WatchGapError):
            await anext(changes)


async def test_history_forgets_only_prefixes_that_nobody_watches(monkeypatch):
    monkeypatch.setattr(prefix_history, "IDLE_PREFIXES_MAX", 4)
    replicas = Replicas(DistributedMap)
    (handle,) = await handles(replicas, DistributedMap, 1)
    async with handle.watch("quiet/") as changes:
        for number in range(20):
            async with handle.watch(f"user/{number}"):
                pass
            await turns()
        assert len(machine(replicas)._history._start_by_prefix) <= 2 + 4
        await displace(handle)
        await handle.put("quiet/a", 0)
        assert (await anext(changes))[0].key == "quiet/a"


async def test_running_watch_is_tracked_only_from_the_new_version_on():
    replicas = Replicas(DistributedMap, levels={CORE_LEVEL_NAME: 34, **TYPE_VERSIONS_BY_LEVEL[34]})
    (handle,) = await handles(replicas, DistributedMap, 1)
    async with handle.watch("quiet/") as early, handle.watch("quiet/"):
        await displace(handle)
        with pytest.raises(WatchGapError):
            await anext(early)
        assert prefix_history.PREFIX_STARTS_SECTION not in dict(machine(replicas).snapshot())

        raised = [(CORE_LEVEL_NAME, Level.RELEASE_1_0), ("copycat.map", 6)]
        replicas.append(ItemKind.LEVEL, 0, 0, 0, 1, pack_types(raised))
        after = replicas.index
        await displace(handle)
        assert machine(replicas)._history.page(replicas.index, b"squiet/", after) == [replicas.index, False]
