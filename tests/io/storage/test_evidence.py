"""Tests of evidence files, which save a member's state for an operator to inspect.

An evidence file is written atomically, and recovery never loads it as a snapshot.
"""

from collections.abc import Iterator
from random import Random

import pytest

from copycat.io.storage.snapshot_file import SnapshotHeader, open_snapshot
from copycat.io.storage.snapshots import Snapshots
from copycat.testing.simulator.disk import FaultyDisk, PowerFailure
from tests.io.storage.helpers import DIRECTORY

HEADER = SnapshotHeader(
    index=7, term=2, chain=3, time=4, cluster_id=b"c" * 16, configuration=b"", configuration_index=1
)
CHUNKS = [b"one", b"two" * 1000]


def opened(disk: FaultyDisk) -> Snapshots:
    disk.make_directory(DIRECTORY)
    return Snapshots.open(disk, DIRECTORY)


def test_evidence_file_is_readable_as_a_snapshot_but_ignored_by_recovery() -> None:
    disk = FaultyDisk()
    snapshots = opened(disk)
    snapshots.save_diverged_state(HEADER, CHUNKS)
    disk.crash(Random(1), kept=0.0)
    again = opened(disk)
    assert again.files == ()
    assert again.find_newest_valid() is None
    file = open_snapshot(disk, again.diverged_state_path(HEADER))
    file.verify()
    assert (file.header, list(file.chunks())) == (HEADER, CHUNKS)


@pytest.mark.parametrize("stop", range(8))
def test_crash_leaves_the_evidence_file_complete_or_absent_after_restart(stop: int) -> None:
    disk = FaultyDisk()
    snapshots = opened(disk)
    disk.stop_after = stop
    try:
        snapshots.save_diverged_state(HEADER, CHUNKS)
    except PowerFailure:
        pass
    disk.crash(Random(stop))
    opened(disk)
    for name in disk.list(DIRECTORY):
        open_snapshot(disk, f"{DIRECTORY}/{name}").verify()


def test_failed_write_of_an_evidence_file_leaves_no_file() -> None:
    def broken() -> Iterator[bytes]:
        yield b"one"
        raise ValueError("no")

    disk = FaultyDisk()
    snapshots = opened(disk)
    with pytest.raises(ValueError, match="no"):
        snapshots.save_diverged_state(HEADER, broken())
    disk.free_bytes = 1000
    with pytest.raises(OSError, match="no room"):
        snapshots.save_diverged_state(HEADER, CHUNKS)
    assert disk.list(DIRECTORY) == []
