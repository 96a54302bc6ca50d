"""Tests that frequent restarts of a short-lived program do not fill the disk with log segments."""

import contextlib
import errno
import os
import random
from typing import Any

import pytest

from copycat.io.storage import Block, Log
from copycat.io.storage import log as log_module
from copycat.io.storage.log import MERGE_BYTES_MAX
from copycat.io.storage.segment import PREALLOCATION_BYTES_MIN, SEGMENT_HEADER_BYTES, segment_file_name
from copycat.testing.simulator.disk import FaultyDisk, PowerFailure
from tests.io.storage.helpers import DIRECTORY, all_blocks, append, base_after, flush, make_disk, open_log


def run(disk: FaultyDisk, *bodies: bytes, closes: bool = True) -> list[Block]:
    """A program that starts, writes, and ends; what it saw last."""
    log = open_log(disk)
    for body in bodies:
        append(log, body)
        flush(log)
        prewrite = log.take_preallocation_job()
        if prewrite is not None:
            prewrite.run()
            log.complete_preallocation(prewrite)
    if closes:
        log.close()
    return all_blocks(log)


def sizes(disk: FaultyDisk) -> list[int]:
    return [len(disk.contents(f"{DIRECTORY}/{name}")) for name in disk.list(DIRECTORY)]


def leave_a_segment_each(monkeypatch: pytest.MonkeyPatch, disk: FaultyDisk, starts: int) -> list[Block]:
    """A directory as releases left it whose openings gathered nothing."""
    with monkeypatch.context() as patch:
        patch.setattr(log_module, "MERGE_BYTES_MAX", -1)
        held = [run(disk, b"%d" % number) for number in range(starts)][-1]
    assert len(sizes(disk)) >= starts - 1
    return held


@pytest.mark.long
@pytest.mark.parametrize("closes", [True, False], ids=["closed", "killed"])
def test_hundred_restarts_leave_a_single_small_segment(closes: bool) -> None:
    disk = make_disk()
    for number in range(100):
        held = run(disk, b"%d" % number, closes=closes)
        assert [block.body for block in held] == [b"%d" % earlier for earlier in range(number + 1)]
        assert len(sizes(disk)) == 1
        if not closes:
            disk.crash(random.Random(number))  # which may bring back what was removed, until the next start
    open_log(disk).close()
    assert len(sizes(disk)) == 1
    assert sum(sizes(disk)) < SEGMENT_HEADER_BYTES + PREALLOCATION_BYTES_MIN + 100 * 100


@pytest.mark.long
def test_opening_merges_small_segments_left_by_earlier_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = make_disk()
    held = leave_a_segment_each(monkeypatch, disk, 50)
    again = open_log(disk)
    assert (all_blocks(again), again.durable_index, again.is_faulty) == (held, 50, False)
    assert disk.list(DIRECTORY) == [segment_file_name("copycat", 51, 1)]


@pytest.mark.long
def test_merged_segment_does_not_exceed_the_maximum_segment_size(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = make_disk()
    held = leave_a_segment_each(monkeypatch, disk, 50)
    size = SEGMENT_HEADER_BYTES + 1000
    for _ in range(3):
        again = open_log(disk, segment=size)
        assert all_blocks(again) == held
        again.close()
        newest = max(disk.list(DIRECTORY))
        assert SEGMENT_HEADER_BYTES + 800 < len(disk.contents(f"{DIRECTORY}/{newest}")) <= size


@pytest.mark.long
def test_restarts_with_large_writes_have_bounded_copying_and_disk_overhead() -> None:
    disk, body = make_disk(), bytes(300_000)
    written = 0
    for number in range(1, 30):
        held = run(disk, body)
        assert len(held) == number
        written += len(body)
        assert sum(sizes(disk)) < 2 * written + PREALLOCATION_BYTES_MIN + number * SEGMENT_HEADER_BYTES
        before = set(disk.list(DIRECTORY))
        open_log(disk).close()
        new = set(disk.list(DIRECTORY)) - before
        copied = sum(len(disk.contents(f"{DIRECTORY}/{name}")) for name in new)
        assert copied <= SEGMENT_HEADER_BYTES + MERGE_BYTES_MAX


@pytest.mark.long
def test_crash_while_merging_segments_loses_no_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(80):
        disk = make_disk()
        held = leave_a_segment_each(monkeypatch, disk, 5)
        disk.stop_after = seed
        with contextlib.suppress(PowerFailure):
            open_log(disk)
        disk.stop_after = None
        disk.crash(random.Random(seed))
        again = open_log(disk)
        assert (all_blocks(again), again.is_faulty, again.torn_path) == (held, False, None)
        assert len(sizes(disk)) == 1


@pytest.mark.parametrize("free", [2 * SEGMENT_HEADER_BYTES, 2 * MERGE_BYTES_MAX - 1, 2 * MERGE_BYTES_MAX])
def test_segments_are_not_merged_when_free_space_is_low(monkeypatch: pytest.MonkeyPatch, free: int) -> None:
    disk = make_disk()
    leave_a_segment_each(monkeypatch, disk, 3)
    held = run(disk, bytes(500_000), b"which proves that durable")
    disk.free_bytes = free
    assert all_blocks(open_log(disk)) == held
    taken = free - disk.free_bytes
    assert taken > 500_000 if free >= 2 * MERGE_BYTES_MAX else taken <= SEGMENT_HEADER_BYTES + 100


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT], ids=errno.errorcode.get)
def test_segments_stay_unmerged_if_the_disk_fills_during_the_merge(
    monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    disk = make_disk()
    leave_a_segment_each(monkeypatch, disk, 3)
    held = run(disk, bytes(500_000), b"which proves that durable")
    write = disk.write

    def write_little(inode: Any, offset: int, data: bytes, epoch: int) -> None:
        if len(data) > 100_000:
            raise OSError(number, os.strerror(number))
        write(inode, offset, data, epoch)

    monkeypatch.setattr(disk, "write", write_little)
    again = open_log(disk)
    assert (all_blocks(again), again.durable_index, len(sizes(disk))) == (held, 5, 2)
    append(again, b"more")
    assert flush(again) == (6, 1)


def test_merging_segments_preserves_the_snapshot_base(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = make_disk()
    held = leave_a_segment_each(monkeypatch, disk, 6)
    log = open_log(disk, segment=SEGMENT_HEADER_BYTES + 200)
    held += [append(log, bytes(150)) for _ in range(4)]
    flush(log)
    log.discard_before(9)
    discard = log.take_removal_job()
    assert discard is not None
    discard.run()
    log.complete_removal(discard)
    log.close()
    base = log.base
    assert base.index > 0
    for _ in range(2):
        again: Log = open_log(disk, base=base_after(held[8]))
        assert (again.base, all_blocks(again), again.is_faulty) == (base, held[base.index :], False)
        again.close()
    assert len(sizes(disk)) == 1
