"""Tests that a leader replaces a snapshot that it cannot send."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.errors import CorruptionError, StorageError
from copycat.io.storage.snapshot_file import SnapshotFile
from copycat.io.storage.snapshots import Snapshots
from copycat.raft.client.backup import fetch_backup
from copycat.raft.server.storage import snapshots
from copycat.testing import simulate
from copycat.testing.simulator.disk import FaultyDisk

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_pause(monkeypatch):
    monkeypatch.setattr(snapshots, "SNAPSHOT_RETRY_MS", 1000)


async def leave_follower_behind(cluster, *, is_idle=False):
    """Return the leader's node, the path of its newest snapshot, and a stopped follower that needs this snapshot."""
    client = await cluster.client("client")
    entries = await client.create("entries", DistributedMap)
    leader = cluster.nodes[cluster.leader()]
    follower = next(name for name in cluster.nodes if name != leader.name)
    cluster.crash(follower)
    await asyncio.sleep(2)
    for key in range(4):
        await entries.put(key, bytes(10_000))
        await leader.server.take_snapshot()
    if is_idle:
        await client.close()
        await leader.server.take_snapshot()
    newest = max(path for path in leader.copy() if path.endswith(".snapshot"))
    return leader, f"{leader.name}/{newest}", follower


@pytest.mark.parametrize("is_idle", [False, True], ids=["busy", "idle"])
@pytest.mark.parametrize("damage", ["changed", "deleted"])
def test_follower_catches_up_although_the_snapshot_of_its_leader_is_damaged(damage, is_idle):
    async def scenario(cluster):
        leader, path, follower = await leave_follower_behind(cluster, is_idle=is_idle)
        if damage == "changed":
            leader.disk.flip_bit(path, 20_000)
        else:
            leader.disk.remove(path)
        cluster.start(follower)
        await cluster.level(30)

        # Later snapshots delete the damaged file.
        entries = await (await cluster.client("later")).create("entries", DistributedMap)
        for key in range(2):
            await entries.remove(key)
            await leader.server.take_snapshot()
        assert not leader.disk.exists(path)

    simulate(scenario)


def test_follower_catches_up_if_the_snapshot_is_damaged_after_the_leader_has_verified_it(monkeypatch):
    open_reader = SnapshotFile.open_reader

    async def scenario(cluster):
        leader, path, follower = await leave_follower_behind(cluster)

        def damage_once(file):
            monkeypatch.setattr(SnapshotFile, "open_reader", open_reader)
            leader.disk.flip_bit(path, 20_000)
            return open_reader(file)

        monkeypatch.setattr(SnapshotFile, "open_reader", damage_once)
        cluster.start(follower)
        await cluster.level(30)
        assert SnapshotFile.open_reader is open_reader

    simulate(scenario)


def test_backup_of_an_idle_cluster_fails_only_once_for_a_damaged_snapshot():
    async def run_job(job):
        return job()

    async def scenario(cluster):
        def back_up():
            addresses = [member.address for member in cluster.members]
            return fetch_backup(cluster._transports["client"], addresses, "backup", disk=disk, run_job=run_job)

        disk = FaultyDisk()
        disk.make_directory(".")
        leader, path, _ = await leave_follower_behind(cluster, is_idle=True)
        leader.disk.flip_bit(path, 20_000)
        with pytest.raises(StorageError, match="checksum"):
            await back_up()
        assert f"{(await back_up()).index:020}" in path

    simulate(scenario)


def test_leader_pauses_between_snapshots_if_its_disk_damages_every_file(monkeypatch):
    started = []
    start_writing = Snapshots.start_writing

    def count(store, header):
        started.append(header.index)
        return start_writing(store, header)

    def fail(file):
        raise CorruptionError(f"{file.path}: the checksum differs")

    async def scenario(cluster):
        _, _, follower = await leave_follower_behind(cluster)
        with monkeypatch.context() as patch:
            patch.setattr(Snapshots, "start_writing", count)
            patch.setattr(SnapshotFile, "verify", fail)
            cluster.start(follower)
            await asyncio.sleep(3.8)
        assert len(started) == 3
        await cluster.level(30)

    simulate(scenario)
