"""Tests of the data that `repair` saves from failed members, and of the losses that it reports."""

import random
from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec import structs

from copycat.errors import ConfigurationError, LogError
from copycat.io.storage.storage import ReadOnlyDisk, Storage
from copycat.raft.offline.repair import plan_repair
from tests.raft.offline.support import inspect_members, repair_plan_of, state_after_repair, write_directories
from tests.support.loop_cluster import LoopCluster, add, put
from tests.support.seeds import seeds

# On a slow host, an early snapshot would save the entries that these tests damage.
pytestmark = pytest.mark.usefixtures("no_early_snapshots")


def rot(directory: Path, name: str, share: float, *, pattern: str = "*.log") -> None:
    """One byte of the newest file that is used, at this share of it."""
    path = max((directory / name).glob(pattern))
    content = bytearray(path.read_bytes())
    used = len(bytes(content).rstrip(b"\0"))
    begin = 4096 if pattern == "*.log" else 0
    content[begin + round((used - begin) * share)] ^= 1
    path.write_bytes(content)


@pytest.mark.long
@pytest.mark.parametrize("names", ["abc", "ab", "bc"])
async def test_repair_from_a_majority_of_intact_directories_loses_nothing(tmp_path: Path, names: str) -> None:
    await write_directories(tmp_path)

    salvage = repair_plan_of(tmp_path, *names)

    assert salvage.possible_losses == []
    assert state_after_repair(salvage, tmp_path / "backup").total == 10


@pytest.mark.long
async def test_repair_from_one_of_three_directories_warns_of_possible_loss(tmp_path: Path) -> None:
    await write_directories(tmp_path)

    salvage = repair_plan_of(tmp_path, "b")

    assert "2 of their directories must be intact" in salvage.possible_losses[0]
    assert f"after index {salvage.best_candidate.log_end.index} are lost" in salvage.possible_losses[0]
    assert state_after_repair(salvage, tmp_path / "backup").total == 10
    twice = repair_plan_of(tmp_path, "b", "b")
    assert len(twice.possible_losses) == 1  # a copy is no second vote


def found_to_differ(directory: Path, name: str, *, by_file_only: bool = False) -> None:
    """What a member leaves that halted because its state was another."""
    storage = Storage(directory / name)
    keeper = storage.open_metadata()
    metadata = keeper.load()
    assert metadata is not None
    if by_file_only:  # power went before the metadata was written
        (directory / name / f"copycat-{7:020}-1.snapshot.diverged").touch()
    else:
        keeper.save(structs.replace(metadata, diverged_at=7))


@pytest.mark.slow
@pytest.mark.parametrize("by_file_only", [False, True])
async def test_state_of_a_diverged_member_is_used_only_as_a_last_resort_with_a_warning(
    tmp_path: Path, by_file_only: bool
) -> None:
    await write_directories(tmp_path)
    found_to_differ(tmp_path, "a", by_file_only=by_file_only)

    for names in ("ab", "ba", "abc", "cab"):  # its log counts all the same
        salvage = repair_plan_of(tmp_path, *names)
        assert salvage.best_candidate.member != "a"
        assert salvage.possible_losses == []
    alone = repair_plan_of(tmp_path, "a")
    assert "at index 7 the state of this member differed from the other members' states" in alone.possible_losses[0]

    for name in "bc":
        found_to_differ(tmp_path, name)
    assert "restore from the .diverged file of the leader" in repair_plan_of(tmp_path, *"abc").possible_losses[0]


@pytest.mark.slow
async def test_entries_held_only_by_a_diverged_member_are_reported_as_lost(tmp_path: Path) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        client = await cluster.client()
        assert await add(client, 1) == 1
        await cluster.level()
        behind, differs = cluster.others(await cluster.elected())
        await cluster.stop(behind)
        assert await add(client, 1) == 2
        await cluster.level()
    found_to_differ(tmp_path, differs)

    salvage = repair_plan_of(tmp_path, behind, differs)

    assert salvage.best_candidate.member == behind
    (loss,) = salvage.possible_losses
    assert f"{tmp_path / differs}: its log continues to index" in loss
    assert "may have been acknowledged" in loss


@pytest.mark.long
async def test_most_up_to_date_directory_is_chosen_regardless_of_argument_order(tmp_path: Path) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        client = await cluster.client()
        assert await add(client, 1) == 1
        await cluster.level()
        behind = cluster.others(await cluster.elected())[0]
        await cluster.stop(behind)
        for number in range(2, 8):
            assert await add(client, 1) == number
        await cluster.level()
        ahead = sorted(cluster.servers)

    for names in ([behind, *ahead], [*ahead, behind], [behind, ahead[0]]):
        salvage = repair_plan_of(tmp_path, *names)
        assert salvage.best_candidate.member != behind
        assert salvage.possible_losses == []
        assert state_after_repair(salvage, tmp_path / f"backup-{'-'.join(names)}").total == 7


@pytest.mark.long
@pytest.mark.parametrize("share", [0.3, 0.5, 0.8])
async def test_repair_saves_the_log_before_a_corrupt_range_and_reports_the_rest(tmp_path: Path, share: float) -> None:
    await write_directories(tmp_path, 1, 40)
    rot(tmp_path, "a", share)

    salvage = repair_plan_of(tmp_path, "a")

    fault = salvage.best_candidate.inspection.faulty_from
    assert fault is not None
    assert salvage.best_candidate.log_end.index == fault - 1
    (loss,) = salvage.possible_losses
    assert f"indices {fault} to " in loss
    assert 0 <= state_after_repair(salvage, tmp_path / "backup").total < 40


@pytest.mark.slow
async def test_corrupt_log_in_one_of_three_directories_loses_nothing(tmp_path: Path) -> None:
    await write_directories(tmp_path, 3, 40)
    rot(tmp_path, "a", 0.4)

    assert repair_plan_of(tmp_path, "a", "b", "c").possible_losses == []
    partial = repair_plan_of(tmp_path, "a", "b")
    assert partial.best_candidate.member == "b"
    assert "found 1" in partial.possible_losses[-1]
    assert state_after_repair(partial, tmp_path / "backup").total == 40


async def test_repair_saves_the_snapshot_and_the_log_after_it(tmp_path: Path) -> None:
    async with LoopCluster(1, tmp_path) as cluster:
        client = await cluster.client()
        await put(client, "k", "v")
        await add(client, 3)
        await cluster.servers["a"].take_snapshot()
        await add(client, 4)
    notebook = state_after_repair(repair_plan_of(tmp_path, "a"), tmp_path / "backup")
    assert (notebook.total, notebook.values) == (7, {"k": "v"})


async def test_repair_saves_a_single_member_with_corrupt_metadata(tmp_path: Path) -> None:
    await write_directories(tmp_path, 1)
    for name in ("metadata-a", "metadata-b"):
        rot(tmp_path, "a", 0.5, pattern=name)

    salvage = repair_plan_of(tmp_path, "a")

    assert salvage.possible_losses == []
    assert state_after_repair(salvage, tmp_path / "backup").total == 10


async def test_corrupt_snapshot_newer_than_the_log_is_reported_as_a_loss(
    tmp_path: Path,
) -> None:
    await write_directories(tmp_path, 1)
    (path,) = [tmp_path / "a" / f"copycat-{10**6:020}-1.snapshot"]
    path.write_bytes(b"rotten")

    salvage = repair_plan_of(tmp_path, "a")

    assert len(salvage.possible_losses) == 1
    assert state_after_repair(salvage, tmp_path / "backup").total == 10


async def test_repair_raises_log_error_when_nothing_can_be_saved(tmp_path: Path) -> None:
    await write_directories(tmp_path, 1)
    rot(tmp_path, "a", 0.0)
    with pytest.raises(LogError, match="nothing can be saved"):
        repair_plan_of(tmp_path, "a")


@pytest.mark.slow
async def test_directories_of_two_clusters_are_not_mixed(tmp_path: Path) -> None:
    (tmp_path / "one").mkdir()
    (tmp_path / "other").mkdir()
    await write_directories(tmp_path / "one", 1)
    await write_directories(tmp_path / "other", 1)
    with pytest.raises(ConfigurationError, match="several clusters"):
        plan_repair(
            ReadOnlyDisk(), [*inspect_members(tmp_path / "one", "a"), *inspect_members(tmp_path / "other", "a")]
        )


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(8, quick=2))
async def test_any_majority_of_directories_contains_all_acknowledged_writes(tmp_path: Path, seed: int) -> None:
    """The members stop at different times, and any two of the three directories are used."""
    chooser = random.Random(seed)
    acknowledged = 0
    async with LoopCluster(3, tmp_path) as cluster:
        client = await cluster.client()
        for _ in range(3):
            acknowledged = await add(client, 1)
        stopped: Sequence[str] = chooser.sample(sorted(cluster.servers), 1)
        await cluster.stop(*stopped)
        for _ in range(chooser.randrange(1, 6)):
            acknowledged = await add(client, 1)
    left = chooser.sample("abc", 2)

    salvage = repair_plan_of(tmp_path, *left)

    assert salvage.possible_losses == [], f"seed {seed}"
    assert state_after_repair(salvage, tmp_path / "backup").total >= acknowledged, f"seed {seed}"
