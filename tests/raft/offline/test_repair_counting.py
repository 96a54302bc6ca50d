"""Tests of which directories `repair` counts toward a quorum before it reports that nothing is lost."""

import asyncio
import random
import shutil
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import pytest
from msgspec.structs import replace

from copycat.errors import ConfigurationError
from copycat.io.serializer import Serializer
from copycat.io.storage import Storage
from copycat.io.storage.disk import OsDisk
from copycat.raft.core.events import ChangeProposed
from copycat.raft.offline.restore import read_backup, write_restored_directory
from copycat.raft.protocol.members import Change, decode_configuration, parse_members
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.raft.offline.support import inspect_members, machines, repair_plan_of, state_after_repair, write_directories
from tests.raft.server.storage.restarts import NOTED_SECONDS, fail_to_start, numbers, restart
from tests.support.loop_cluster import LoopCluster, add

Files = Mapping[str, bytes]


def store(directory: Path, files: Files) -> None:
    directory.mkdir()
    for name, data in files.items():
        (directory / name).write_bytes(data)


def play(scenario: Callable[[SimulatedCluster], Awaitable[None]], members: int, directory: Path) -> None:
    """Run the scenario, and write what each member leaves into a real directory."""

    async def main(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        await scenario(cluster)
        cluster.crash(*cluster.nodes)
        for name, node in cluster.nodes.items():
            store(directory / name, node.copy())

    simulate(main, members=members)


def losses(directory: Path, *names: str) -> str:
    return "\n".join(repair_plan_of(directory, *names).possible_losses)


async def join(cluster: SimulatedCluster, name: str, *, vote: bool) -> None:
    cluster.join(name, vote=vote)
    await asyncio.sleep(5)
    assert name in [each.id for each in (cluster.membership.voters if vote else cluster.membership.members)]


async def change(cluster: SimulatedCluster, kind: Change, name: str) -> None:
    cluster.membership.request_change_if_safe(kind, name)
    await asyncio.sleep(5)


def lose_metadata(directory: Path) -> None:
    for path in directory.glob("metadata-*"):
        path.write_bytes(b"damaged")


@pytest.mark.slow
def test_learner_does_not_count_toward_the_quorum_even_without_metadata(tmp_path: Path) -> None:
    play(lambda cluster: join(cluster, "b", vote=False), 1, tmp_path)

    assert "b has no vote" in losses(tmp_path, "b")
    assert losses(tmp_path, "a") == losses(tmp_path, "b", "a") == ""
    lose_metadata(tmp_path / "b")
    assert "its member is not known" in losses(tmp_path, "b")


@pytest.mark.parametrize(("kind", "why"), [(Change.DEMOTE, "b has no vote"), (Change.REMOVE, "b was removed")])
def test_former_voter_does_not_count_toward_the_quorum(tmp_path: Path, kind: Change, why: str) -> None:
    play(lambda cluster: change(cluster, kind, "b"), 2, tmp_path)

    assert why in losses(tmp_path, "b")
    assert losses(tmp_path, "b", "a") == ""


@pytest.mark.long
def test_promoted_learner_counts_toward_the_quorum(tmp_path: Path) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await join(cluster, "c", vote=False)
        await change(cluster, Change.PROMOTE, "c")

    play(scenario, 2, tmp_path)

    assert losses(tmp_path, "b", "c") == ""


@pytest.mark.long
def test_the_uncommitted_configuration_of_a_deposed_leader_is_not_used(tmp_path: Path) -> None:
    """Under that configuration, which has the highest index, two directories would be a majority."""
    names: list[str] = []

    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        server = cluster.nodes[leader].server
        assert server is not None
        assert server.driver is not None
        second, third, fourth = [name for name in cluster.nodes if name != leader]
        values = await numbers(cluster, "writer")
        cluster.partition([leader], [second, third, fourth])
        writes = [values.put("x", number) for number in range(20)]
        await asyncio.sleep(0.02)
        raft = server.driver.raft
        server.driver.post(ChangeProposed(decode_configuration(raft.membership.body).with_demoted(fourth).encode()))
        await asyncio.sleep(0.1)
        assert len(raft.voters) == 3
        cluster.crash(leader, "writer")
        for write in writes:
            write.cancel()
        await cluster.elected()
        await cluster.level()
        names.extend((leader, second, third))

    play(scenario, 4, tmp_path)

    assert "4 members have a vote" in losses(tmp_path, *names[:2])
    assert losses(tmp_path, *names) == ""


@pytest.mark.long
@pytest.mark.parametrize("failed_starts", [0, 1, 5])
def test_stale_copy_does_not_count_if_a_peer_recorded_a_later_start(tmp_path: Path, failed_starts: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.crash("b")
        files = cluster.nodes["b"].copy()
        await restart(cluster, "b")
        cluster.crash("b")
        store(tmp_path / "original", cluster.nodes["b"].copy())
        cluster.put_back("b", files)
        fail_to_start(cluster, "b", failed_starts)

    play(scenario, 3, tmp_path)

    assert "c knows of a later start of b" in losses(tmp_path, "b", "c")
    assert losses(tmp_path, "a", "b", "c") == losses(tmp_path, "original", "c") == ""
    assert "found" in losses(tmp_path, "b", "original")


@pytest.mark.slow
def test_stale_copy_does_not_count_if_it_lacks_acknowledged_entries(tmp_path: Path) -> None:
    names: list[str] = []

    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        follower = next(name for name in cluster.nodes if name != leader)
        files = cluster.nodes[follower].copy()
        await (await numbers(cluster, "writer")).put("x", 1)
        await asyncio.sleep(NOTED_SECONDS)
        cluster.put_back(follower, files)
        names.extend((leader, follower))

    play(scenario, 3, tmp_path)

    assert "has acknowledged index" in losses(tmp_path, *names)


@pytest.mark.slow
def test_copy_from_before_peers_joined_is_not_chosen_despite_a_higher_term(tmp_path: Path) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        for name in "bc":
            await join(cluster, name, vote=True)

    async def continue_alone(cluster: SimulatedCluster) -> None:
        await restart(cluster, "a", 3)

    (tmp_path / "alone").mkdir()
    play(scenario, 1, tmp_path)
    play(continue_alone, 1, tmp_path / "alone")  # the same seed gives the same cluster

    salvage = repair_plan_of(tmp_path, "alone/a", "b", "c")

    assert salvage.best_candidate.member == "b"
    assert "has continued alone" in salvage.possible_losses[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "why"),
    [({"outdated": True}, "has not caught up"), ({"incarnation": bytes(16)}, "a different directory")],
)
async def test_repair_does_not_count_a_directory_whose_metadata_marks_it_unreliable(
    tmp_path: Path, changes: dict[str, object], why: str
) -> None:
    await write_directories(tmp_path)
    keeper = Storage(tmp_path / "b").open_metadata()
    metadata = keeper.load()
    assert metadata is not None
    keeper.save(replace(metadata, **changes))

    assert why in losses(tmp_path, "a", "b")
    assert losses(tmp_path, "a", "b", "c") == ""
    assert ("older copy" in "".join(inspect_members(tmp_path, "b")[0].notes)) is ("outdated" in changes)


@pytest.mark.slow
async def test_log_that_contradicts_its_snapshot_is_reported_as_damaged(tmp_path: Path) -> None:
    for name in ("one", "other"):
        async with LoopCluster(1, tmp_path / name) as cluster:
            await add(await cluster.client(), 1)
            await cluster.servers["a"].take_snapshot()
    for path in (tmp_path / "other" / "a").glob("*.snapshot"):
        shutil.copy(path, tmp_path / "one" / "a")

    assert "damaged or missing" in losses(tmp_path / "one", "a")


@pytest.mark.slow
async def test_restored_directory_cannot_be_combined_with_directories_of_the_old_cluster(tmp_path: Path) -> None:
    await write_directories(tmp_path)
    state_after_repair(repair_plan_of(tmp_path, "a", "b"), tmp_path / "backup")
    restored = read_backup(OsDisk(), str(tmp_path / "backup"), machines(), Serializer(), 0)
    members = parse_members("a=127.0.0.1:1,b=127.0.0.1:2,c=127.0.0.1:3")
    for member in members:
        write_restored_directory(
            Storage(tmp_path / f"new-{member.id}"), restored, member, members, random.Random(member.id)
        )

    with pytest.raises(ConfigurationError, match="new-c was restored from a backup for a different cluster"):
        repair_plan_of(tmp_path, "a", "b", "new-c")
    assert losses(tmp_path, "new-a", "new-b") == ""


@pytest.mark.long
def test_learner_reveals_that_a_copy_predates_its_joining(tmp_path: Path) -> None:
    (tmp_path / "alone").mkdir()
    play(lambda cluster: join(cluster, "b", vote=False), 1, tmp_path)
    play(lambda cluster: restart(cluster, "a", 3), 1, tmp_path / "alone")  # the same seed gives the same cluster

    assert repair_plan_of(tmp_path, "alone/a", "b").best_candidate.member == "b"
    assert "it is an older copy, from before b joined" in losses(tmp_path, "alone/a", "b")


@pytest.mark.slow
@pytest.mark.parametrize("writes", [1, 30], ids=["shorter", "longer"])
def test_repair_reports_lost_writes_if_a_copy_of_the_only_voter_has_a_higher_term(tmp_path: Path, writes: int) -> None:
    async def write(cluster: SimulatedCluster) -> None:
        values = await numbers(cluster, "writer")
        for number in range(writes):
            await values.put("x", number)

    async def continue_copy(cluster: SimulatedCluster) -> None:
        store(tmp_path / "unused", cluster.nodes["a"].copy())
        await restart(cluster, "a", 9)

    (tmp_path / "copy").mkdir()
    play(write, 1, tmp_path)
    play(continue_copy, 1, tmp_path / "copy")

    assert "has entries that" in losses(tmp_path, "a", "copy/a")
    assert losses(tmp_path, "unused", "a") == losses(tmp_path, "unused", "copy/a") == ""
