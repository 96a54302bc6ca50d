"""Tests of how often a member takes snapshots, and of how long one step of a snapshot keeps calls waiting."""

import asyncio
from itertools import groupby

import pytest

from copycat.collections import DistributedMap
from copycat.io.storage.storage import MEBIBYTE, Storage
from copycat.raft.server.storage import snapshots
from copycat.testing.simulator.cluster import simulate


@pytest.mark.parametrize(
    ("ttl", "count", "size", "takes_snapshot"),
    [(None, 12, 1, True), (60, 12, 1, False), (60, 32, 1, True), (60, 3, MEBIBYTE // 2, True)],
)
def test_expiries_postpone_a_snapshot_only_for_small_blocks(ttl, count, size, takes_snapshot, monkeypatch):
    monkeypatch.setattr(Storage, "block_bytes_min", MEBIBYTE // 10)
    monkeypatch.setattr(snapshots, "EXPIRIES_PER_EXEMPT_BLOCK", 1)

    async def scenario(cluster):
        entries = await (await cluster.client()).create("entries", DistributedMap)
        await asyncio.gather(*[entries.put(key, b"", ttl=ttl) for key in range(20)])
        node = cluster.nodes["a"]
        index = await node.host.start(node.server.take_snapshot())
        for _ in range(count):
            await entries.put(0, bytes(size))
        taker = node.server.driver.snapshots.taker
        assert (taker.is_snapshot_in_progress or taker.newest_snapshot_index > index) == takes_snapshot

    simulate(scenario, members=1, storage={"snapshot_log_size": MEBIBYTE})


@pytest.mark.parametrize(("other_work_seconds", "records_per_step"), [(0.0002, 1), (0.02, 4)])
def test_steps_end_within_a_chunk_and_grow_on_a_busy_member(other_work_seconds, records_per_step, monkeypatch):
    capture_in_steps, order = snapshots.capture_in_steps, []

    def other_work():
        if order[-1] == "record":
            asyncio.get_running_loop().block(other_work_seconds)
            order.append("other work")

    def slowly(records):
        loop = asyncio.get_running_loop()
        for record in records:
            loop.block(0.0003)
            order.append("record")
            loop.call_soon(other_work)
            yield record

    def capture_slowly(*arguments, **options):
        return slowly((yield from capture_in_steps(*arguments, **options)))

    async def scenario(cluster):
        await (await cluster.client()).create("entries", DistributedMap)
        node = cluster.nodes["a"]
        taker = node.server.driver.snapshots.taker
        taker.chunk_bytes, taker.chunks_per_job = MEBIBYTE, 100
        await node.host.start(node.server.take_snapshot())

    monkeypatch.setattr(snapshots, "capture_in_steps", capture_slowly)
    simulate(scenario, members=1)
    steps = [len(list(group)) for kind, group in groupby(order) if kind == "record"]
    assert set(steps[1:-1]) == {records_per_step}
