"""Tests of comparing the members of a run by their data on disk, even if their logs are compacted."""

import shutil
from pathlib import Path

import pytest

from copycat.collections import DistributedMap
from copycat.io.storage.inspection import inspect_directory
from copycat.io.storage.storage import ReadOnlyDisk, Storage
from copycat.io.transport.local import LocalTransport
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.replica import CopycatReplica
from copycat_trials.chaos.judge import compare_members

LARGE = bytes(700_000)  # so that one segment of the log does not hold them all


async def filled(directory: Path, *, snapshot: bool) -> int:
    """Fill a data directory, whose log begins behind the snapshot if there is one; returns the last index."""
    storage = Storage(directory, max_segment_size=1 << 20, snapshot_log_size=1 << 10 if snapshot else 1 << 30)
    replica = CopycatReplica(STANDALONE_MEMBER, [STANDALONE_MEMBER], storage=storage, transport=LocalTransport())
    async with replica as cc:
        values = await cc.create("values", DistributedMap[str, bytes])
        for key in ("one", "two", "three"):
            await values.put(key, LARGE)
        if snapshot:
            await replica.take_snapshot()
        await values.put("last", b"")
    found = inspect_directory(ReadOnlyDisk(), str(directory))
    assert (found.first_index > 1) == snapshot
    return found.last_index


@pytest.mark.long
@pytest.mark.parametrize("snapshot", [False, True])
async def test_members_with_identical_logs_compare_equal(tmp_path: Path, snapshot: bool) -> None:
    index = await filled(tmp_path / "a", snapshot=snapshot)
    shutil.copytree(tmp_path / "a", tmp_path / "b")

    found = compare_members({name: tmp_path / name for name in "ab"}, index)

    assert (found.breaches, found.parts) == ((), 2)
    assert found.has_passed


@pytest.mark.long
async def test_compare_members_reports_divergent_and_truncated_logs(tmp_path: Path) -> None:
    index, other = [await filled(tmp_path / name, snapshot=False) for name in "ab"]

    found = compare_members({name: tmp_path / name for name in "ab"}, min(index, other))
    missing = compare_members({"a": tmp_path / "a"}, index + 100)

    assert found.breaches == (f"the logs of a and b differ at {min(index, other)} or before",)
    assert missing.breaches == (f"a: the log ends at {index}, and {index + 100} was applied",)
