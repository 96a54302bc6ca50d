"""Tests that a member with a full disk frees the space of removed data by itself."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.errors import OverloadedError
from copycat.testing import simulate
from copycat.testing.simulator.disk import FaultyDisk

pytestmark = [pytest.mark.simulation, pytest.mark.long]

MIB = 1 << 20
PAGE = bytes(MIB // 8)


@pytest.fixture(autouse=True)
def _small_disks(monkeypatch):
    def free_space(disk, _path):
        return 6 * MIB - sum(len(each.cached_contents) for each in disk._inodes_by_path.values())

    monkeypatch.setattr(FaultyDisk, "free_space", free_space)


async def fill(cluster):
    """Write pages until the disks are full, and return the client, the map and its size."""
    client = await cluster.client()
    pages = await client.create("pages", DistributedMap)
    for number in range(100):
        try:
            await pages.put(number, PAGE, timeout=15)
        except OverloadedError:
            return client, pages, number
        await asyncio.sleep(0.5)
    pytest.fail("the disks never became full")


def statuses(cluster):
    return [node.server.status() for node in cluster.nodes.values()]


@pytest.mark.parametrize("members", [1, pytest.param(3, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("log_size", [MIB // 2, 16 * MIB], ids=["with snapshots", "only a log"])
def test_writes_resume_soon_after_a_removal_even_without_clients(members, log_size):
    async def scenario(cluster):
        client, pages, size = await fill(cluster)
        for number in range(2, size):
            await pages.remove(number)
        await client.close()
        await asyncio.sleep(15)
        assert [each.space_problem for each in statuses(cluster)] == [None] * members
        pages = await (await cluster.client()).get("pages", DistributedMap)
        await pages.put(2, PAGE, timeout=1)
        assert await pages.size() == 3

    simulate(scenario, members, storage={"free_space_min": 2 * MIB, "snapshot_log_size": log_size})


def test_full_member_takes_no_snapshot_that_would_not_end_the_shortage():
    async def scenario(cluster):
        _, pages, _ = await fill(cluster)
        await pages.remove(0)
        await asyncio.sleep(60)
        (status,) = statuses(cluster)
        assert status.space_problem is not None
        assert (status.snapshot_index, status.snapshot_problem) == (0, None)

    simulate(scenario, 1, storage={"free_space_min": 2 * MIB, "snapshot_log_size": 16 * MIB})
