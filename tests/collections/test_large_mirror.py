"""A mirror of a large map lets other tasks run while it works, and never shows them a partial state."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from copycat.collections import DistributedMap, watching
from copycat.testing import Replicas, connect

KEYS = range(40)


@pytest.fixture
async def cc():
    async with await connect(Replicas(DistributedMap)) as cc:
        yield cc


@asynccontextmanager
async def sampling(read):
    """Collect the result of `read()` in each iteration of the event loop."""

    async def sample():
        while True:
            samples.append(read())
            await asyncio.sleep(0)

    samples = []
    task = asyncio.create_task(sample())
    try:
        yield samples
    finally:
        task.cancel()
        await asyncio.wait([task])


@pytest.mark.parametrize(("limit", "size"), [("PAGE_KEYS_MAX", 4), ("PAGE_BYTES_MAX", 400)])
async def test_mirror_decodes_one_page_per_iteration_at_its_start_and_after_a_gap(cc, monkeypatch, limit, size):
    def decode(change):
        decoded_by_iteration[len(iterations)] += 1
        return DistributedMap._decode_change(routes, change)

    async def shift(t):
        t.use(routes).remove(0)
        for key, value in after.items():
            t.use(routes).put(key, value)

    monkeypatch.setattr(watching, limit, size)
    monkeypatch.setattr("copycat.resource.state.HISTORY_CHANGES_MAX", 3)
    before = dict.fromkeys(KEYS, "a" * 100)
    after = {key + 1: "b" * 100 for key in KEYS}
    decoded_by_iteration = Counter()
    steps = []
    routes = await cc.create("routes", DistributedMap[int, str])
    await asyncio.gather(*(routes.put(*each) for each in before.items()))
    monkeypatch.setattr(routes, "_decode_change", decode)

    async with (
        sampling(tuple) as iterations,
        routes.mirror(on_change=steps.append) as local,
        sampling(lambda: dict(local.items())) as states,
    ):
        await cc.transaction(shift)
        await local.reached()
        assert local == after

    assert decoded_by_iteration.total() == 80
    assert max(decoded_by_iteration.values()) <= 4
    assert all(each in (before, after) for each in states)
    (changes,) = steps
    assert sorted((x.key, x.old, x.new) for x in changes) == [(k, before.get(k), after.get(k)) for k in range(41)]


async def test_mirror_copies_a_large_map_at_most_once_per_iteration(cc, monkeypatch):
    async def remove_two(key):
        async def remove(t):
            t.use(routes).remove(key)
            t.use(routes).remove(key + 1)

        await cc.transaction(remove)

    monkeypatch.setattr(watching, "PAGE_KEYS_MAX", 4)
    routes = await cc.create("routes", DistributedMap[int, int])
    await asyncio.gather(*(routes.put(key, 1) for key in KEYS))

    async with routes.mirror() as local, sampling(lambda: len(local)) as sizes:
        await asyncio.gather(*map(remove_two, range(0, 20, 2)))
        await local.reached()

    assert set(sizes) == set(range(20, 41, 2))
