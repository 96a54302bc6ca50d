"""Real servers and clients of two releases lose no acknowledged write, and their states stay equal."""

import asyncio
import sys
from pathlib import Path

import pytest
from tools.release.released import HERE, Release

from copycat.collections import DistributedMap
from copycat.raft.protocol.levels import NEWEST_LEVEL, SERVING_LEVEL_MIN
from copycat.testing.processes import free_ports
from tests.releases.support import MixedCluster, MovingCluster, writing
from tests.support import forked
from tests.support.process_cluster import client_at, started

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

VALUE_BYTES, VALUES = 1 << 16, 16


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("old_members", [1, 2])
async def test_mixed_cluster_survives_killed_and_paused_members(old_members: int, old: Release, tmp_path: Path) -> None:
    releases = [old] * old_members + [HERE] * (3 - old_members)
    async with started(MixedCluster(tmp_path, releases)) as cluster, writing(cluster, (old, HERE)) as load:
        one, other = cluster.members_running(old)[0], cluster.members_running(HERE)[0]
        killed, paused = (one, other) if old_members == 1 else (other, one)

        await cluster.make_leader(killed)
        cluster.kill([killed])
        await load.wait_for_writes()
        cluster.start([killed])

        await cluster.make_leader(paused)
        cluster.pause(paused)
        await load.wait_for_writes()
        cluster.resume(paused)

        await cluster.make_leader(killed)
        await cluster.make_leader(paused)
        await load.wait_for_writes()
        await cluster.wait_for_equal_states()


async def test_rolling_upgrade_raises_the_level_while_clients_of_both_releases_write(
    old: Release, tmp_path: Path
) -> None:
    async with started(MovingCluster(tmp_path, old)) as cluster, writing(cluster, (old, HERE)) as load:
        for name in "abc":
            await load.wait_for_writes()
            assert await cluster.levels() == {SERVING_LEVEL_MIN}
            await cluster.wait_for_equal_states()
            await cluster.restart(name, "--level-after", "1")

        await cluster.wait_for_level(NEWEST_LEVEL)
        await load.wait_for_writes()
        await cluster.wait_for_equal_states()

        # The previous release now refuses the directory, and leaves it intact.
        assert await cluster.stop("c") == 0
        cluster.releases["c"], cluster.own["c"] = old, []
        cluster.start(["c"])
        assert await cluster.ended("c") != 0
        assert f"level {NEWEST_LEVEL:d} of 'copycat'" in cluster.log_file("c").read_text()
        cluster.releases["c"] = HERE
        cluster.start(["c"])
        await cluster.wait_for_leader()
        await load.wait_for_writes()
        await cluster.wait_for_equal_states()


async def test_all_members_go_back_after_an_upgrade_with_level_max_and_up_again(old: Release, tmp_path: Path) -> None:
    async with started(MovingCluster(tmp_path, old)) as cluster, writing(cluster, (old, HERE)) as load:
        for name in "abc":
            await load.wait_for_writes()
            await cluster.restart(name, "--level-after", "0", "--level-max", str(SERVING_LEVEL_MIN))

        for name in "abc":
            await load.wait_for_writes()
            await cluster.wait_for_equal_states()
            assert await cluster.levels() == {SERVING_LEVEL_MIN}
            cluster.own[name] = []
            await cluster.switch(name, old)

        for name in "abc":
            await load.wait_for_writes()
            await cluster.wait_for_equal_states()
            await cluster.restart(name, "--level-after", "1")

        await cluster.wait_for_level(NEWEST_LEVEL)
        await load.wait_for_writes()
        await cluster.wait_for_equal_states()


@pytest.mark.parametrize("old_leads", [True, False])
async def test_lagging_and_joining_members_install_snapshot_of_other_release(
    old_leads: bool, old: Release, tmp_path: Path
) -> None:
    leads, follows = (old, HERE) if old_leads else (HERE, old)
    async with (
        started(MixedCluster(tmp_path, [leads, leads, follows])) as cluster,
        client_at(cluster, "a") as client,
    ):
        await cluster.make_leader("a")
        end = (await cluster.query_statuses())["c"]["last_index"]
        cluster.kill(["c"])
        large = await client.create("large", DistributedMap[int, bytes])
        while (await cluster.query_statuses())["a"]["first_index"] <= end + 1:
            await asyncio.gather(*(large.put(number, bytes(VALUE_BYTES)) for number in range(VALUES)))

        cluster.start(["c"])
        cluster.join("d", *free_ports(1), release=follows)

        await cluster.wait_for_leader()
        await cluster.wait_for_equal_states()
        for name in "cd":
            assert "from its leader's snapshot" in cluster.log_file(name).read_text()
        await cluster.make_leader("c")
        assert await large.get(0) == bytes(VALUE_BYTES)


async def create_backup(release: Release, tmp_path: Path) -> None:
    """Back up a cluster of the given release that stores one user."""
    (tmp_path / "before").mkdir()
    async with started(MixedCluster(tmp_path / "before", [release])) as before, client_at(before, "a") as client:
        await (await client.create("users", DistributedMap[str, int])).put("ann", 41)
        await client.backup(tmp_path / "backup")


def restore(release: Release, backup: Path, cluster: MixedCluster, name: str) -> None:
    """Restore a member's directory from the backup, as an operator would."""
    arguments = ["--id", name, "--members", cluster.addresses, "--data", str(cluster.directory / name)]
    command = [sys.executable, "-m", "copycat", "restore", str(backup), *arguments]
    forked.run(command, env=release.environment(), check=True, capture_output=True)


async def test_backup_of_previous_release_restores_into_mixed_cluster(old: Release, tmp_path: Path) -> None:
    """Both releases can run the restored directories, although each is restored at a different time."""
    await create_backup(old, tmp_path)
    cluster = MixedCluster(tmp_path, [old, HERE, old])
    for name in cluster.members:
        restore(HERE, tmp_path / "backup", cluster, name)

    async with started(cluster), client_at(cluster, "a") as client:
        assert await (await client.get("users", DistributedMap[str, int])).get("ann") == 41
        for name in "ab":
            await cluster.make_leader(name)
        await cluster.wait_for_equal_states()
