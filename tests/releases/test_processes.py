"""Real servers and clients of released states beside new ones: nothing acknowledged is lost, and states are equal."""

import asyncio
import sys
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.raft.inquiry import summary
from copycat.testing.processes import free_ports
from tests import forked
from tests.process.support import client_at, started
from tests.releases.commits import COMMITS
from tests.releases.released import HERE, Release
from tests.releases.support import MixedCluster, writing

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

VALUE_BYTES, VALUES = 1 << 16, 16


@pytest.mark.parametrize("old_members", [1, 2])
async def test_members_of_two_releases_lead_one_another_whoever_dies_or_stands_still(
    old_members: int, old: Release, tmp_path: Path
) -> None:
    releases = [old] * old_members + [HERE] * (3 - old_members)
    async with started(MixedCluster(tmp_path, releases)) as cluster, writing(cluster, (old, HERE)) as load:
        one, other = cluster.of(old)[0], cluster.of(HERE)[0]
        killed, paused = (one, other) if old_members == 1 else (other, one)

        await cluster.lead(killed)
        cluster.kill([killed])
        await load.goes_on()
        cluster.start([killed])

        await cluster.lead(paused)
        cluster.pause(paused)
        await load.goes_on()
        cluster.resume(paused)

        await cluster.lead(killed)
        await cluster.lead(paused)
        await load.goes_on()
        await cluster.equal()


async def test_a_cluster_is_upgraded_member_by_member_and_one_goes_back(old: Release, tmp_path: Path) -> None:
    async with started(MixedCluster(tmp_path, [old] * 3)) as cluster, writing(cluster, (old, HERE)) as load:
        for name, release in [*zip("abc", cycle([HERE])), ("b", old)]:
            assert await cluster.stop(name) == 0
            await load.goes_on()
            cluster.releases[name] = release
            cluster.start([name])
            await cluster.wait_for_leader()
            await cluster.equal()


@pytest.mark.parametrize("old_leads", [True, False])
async def test_a_member_that_was_away_and_one_that_joins_go_on_from_the_snapshot_of_another_release(
    old_leads: bool, old: Release, tmp_path: Path
) -> None:
    leads, follows = (old, HERE) if old_leads else (HERE, old)
    async with (
        started(MixedCluster(tmp_path, [leads, leads, follows])) as cluster,
        client_at(cluster, "a") as client,
    ):
        await cluster.lead("a")
        end = (await cluster.query_statuses())["c"]["last_index"]
        cluster.kill(["c"])
        large = await client.create("large", DistributedMap[int, bytes])
        while (await cluster.query_statuses())["a"]["first_index"] <= end + 1:
            await asyncio.gather(*(large.put(number, bytes(VALUE_BYTES)) for number in range(VALUES)))

        cluster.start(["c"])
        cluster.join("d", *free_ports(1), release=follows)

        await cluster.wait_for_leader()
        await cluster.equal()
        for name in "cd":
            assert "from its leader's snapshot" in cluster.log_file(name).read_text()
        await cluster.lead("c")
        assert await large.get(0) == bytes(VALUE_BYTES)


async def backed_up(release: Release, tmp_path: Path) -> None:
    """A backup of a cluster of this release, with one user."""
    (tmp_path / "before").mkdir()
    async with started(MixedCluster(tmp_path / "before", [release])) as before, client_at(before, "a") as client:
        await (await client.create("users", DistributedMap[str, int])).put("ann", 41)
        await client.backup(tmp_path / "backup")


def restore(release: Release, backup: Path, cluster: MixedCluster, name: str) -> None:
    """Make this member's directory, as an operator does."""
    arguments = ["--id", name, "--members", cluster.addresses, "--data", str(cluster.directory / name)]
    command = [sys.executable, "-m", "copycat", "restore", str(backup), *arguments]
    forked.run(command, env=release.environment(), check=True, capture_output=True)


async def test_a_backup_of_an_earlier_release_is_restored_for_members_of_two(old: Release, tmp_path: Path) -> None:
    """What is restored here runs with either; each member's directory is made at a moment of its own."""
    await backed_up(old, tmp_path)
    cluster = MixedCluster(tmp_path, [old, HERE, old])
    for name in cluster.members:
        restore(HERE, tmp_path / "backup", cluster, name)

    async with started(cluster), client_at(cluster, "a") as client:
        assert await (await client.get("users", DistributedMap[str, int])).get("ann") == 41
        for name in "ab":
            await cluster.lead(name)
        await cluster.equal()


@pytest.mark.parametrize("old", list(COMMITS)[:1], ids=list(COMMITS.values())[:1], indirect=True)
async def test_members_restored_by_releases_that_make_other_states_form_no_cluster_and_say_why(
    old: Release, tmp_path: Path
) -> None:
    await backed_up(old, tmp_path)
    cluster = MixedCluster(tmp_path, [old, old, HERE])
    for name, release in cluster.releases.items():
        restore(release, tmp_path / "backup", cluster, name)

    cluster.start(cluster.members)
    try:

        async def refused() -> dict[str, Any] | None:
            answers = await cluster.query_statuses()
            said = answers.get("a", {}).get("why_no_leader") or ""
            return answers if "from the same backup, with the same release" in said else None

        assert not summary(await cluster.wait_until(refused, "a member to hear from the newer one why it is refused"))[
            "leader"
        ]
    finally:
        cluster.kill(cluster.members)
