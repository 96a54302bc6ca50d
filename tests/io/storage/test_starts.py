"""Tests that frequent restarts of a short-lived program do not fill the disk with log segments."""

import contextlib
import errno
import os
import random
from typing import Any

import pytest

from copycat.io.storage import Block, Log
from copycat.io.storage import log as log_module
from copycat.io.storage.log import GATHERED_BYTES_MAX
from copycat.io.storage.segment import PREWRITE_LEAST_BYTES, SEGMENT_HEADER_BYTES, segment_file_name
from copycat.testing.simulator.disk import FaultyDisk, PowerFailure
from tests.io.storage.helpers import DIRECTORY, all_blocks, append, base_after, flush, make_disk, open_log


def run(disk: FaultyDisk, *bodies: bytes, closes: bool = True) -> list[Block]:
    """A program that starts, writes, and ends; what it saw last."""
    log = open_log(disk)
    for body in bodies:
        append(log, body)
        flush(log)
        prewrite = log.take_prewrite()
        if prewrite is not None:
            prewrite.run()
            log.prewritten(prewrite)
    if closes:
        log.close()
    return all_blocks(log)


def sizes(disk: FaultyDisk) -> list[int]:
    return [len(disk.contents(f"{DIRECTORY}/{name}")) for name in disk.list(DIRECTORY)]


def leave_a_segment_each(monkeypatch: pytest.MonkeyPatch, disk: FaultyDisk, starts: int) -> list[Block]:
    """A directory as releases left it whose openings gathered nothing."""
    with monkeypatch.context() as patch:
        patch.setattr(log_module, "GATHERED_BYTES_MAX", -1)
        held = [run(disk, b"%d" % number) for number in range(starts)][-1]
    assert len(sizes(disk)) >= starts - 1
    return held


@pytest.mark.parametrize("closes", [True, False], ids=["closed", "killed"])
def test_a_hundred_starts_take_no_more_room_than_what_they_wrote(closes: bool) -> None:
    disk = make_disk()
    for number in range(100):
        held = run(disk, b"%d" % number, closes=closes)
        assert [block.body for block in held] == [b"%d" % earlier for earlier in range(number + 1)]
        assert len(sizes(disk)) == 1
        if not closes:
            disk.crash(random.Random(number))  # which may bring back what was removed, until the next start
    open_log(disk).close()
    assert len(sizes(disk)) == 1
    assert sum(sizes(disk)) < SEGMENT_HEADER_BYTES + PREWRITE_LEAST_BYTES + 100 * 100


def test_what_many_starts_have_left_already_goes_with_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = make_disk()
    held = leave_a_segment_each(monkeypatch, disk, 50)
    again = open_log(disk)
    assert (all_blocks(again), again.durable_index, again.is_faulty) == (held, 50, False)
    assert disk.list(DIRECTORY) == [segment_file_name("copycat", 51, 1)]


def test_segments_are_gathered_into_none_that_is_larger_than_allowed(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = make_disk()
    held = leave_a_segment_each(monkeypatch, disk, 50)
    size = SEGMENT_HEADER_BYTES + 1000
    for _ in range(3):
        again = open_log(disk, segment=size)
        assert all_blocks(again) == held
        again.close()
        newest = max(disk.list(DIRECTORY))
        assert SEGMENT_HEADER_BYTES + 800 < len(disk.contents(f"{DIRECTORY}/{newest}")) <= size


def test_starts_that_write_much_copy_little_and_waste_no_more_than_they_write() -> None:
    disk, body = make_disk(), bytes(300_000)
    written = 0
    for number in range(1, 30):
        held = run(disk, body)
        assert len(held) == number
        written += len(body)
        assert sum(sizes(disk)) < 2 * written + PREWRITE_LEAST_BYTES + number * SEGMENT_HEADER_BYTES
        before = set(disk.list(DIRECTORY))
        open_log(disk).close()
        new = set(disk.list(DIRECTORY)) - before
        copied = sum(len(disk.contents(f"{DIRECTORY}/{name}")) for name in new)
        assert copied <= SEGMENT_HEADER_BYTES + GATHERED_BYTES_MAX


def test_a_crash_anywhere_while_segments_are_gathered_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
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


@pytest.mark.parametrize("free", [2 * SEGMENT_HEADER_BYTES, 2 * GATHERED_BYTES_MAX - 1, 2 * GATHERED_BYTES_MAX])
def test_a_start_takes_no_room_for_a_copy_where_little_is_left(monkeypatch: pytest.MonkeyPatch, free: int) -> None:
    disk = make_disk()
    leave_a_segment_each(monkeypatch, disk, 3)
    held = run(disk, bytes(500_000), b"which proves that durable")
    disk.free_bytes = free
    assert all_blocks(open_log(disk)) == held
    taken = free - disk.free_bytes
    assert taken > 500_000 if free >= 2 * GATHERED_BYTES_MAX else taken <= SEGMENT_HEADER_BYTES + 100


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT], ids=errno.errorcode.get)
def test_a_disk_without_room_for_the_copy_keeps_the_segments_as_they_are(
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


def test_a_log_on_a_snapshot_stays_on_it(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = make_disk()
    held = leave_a_segment_each(monkeypatch, disk, 6)
    log = open_log(disk, segment=SEGMENT_HEADER_BYTES + 200)
    held += [append(log, bytes(150)) for _ in range(4)]
    flush(log)
    log.discard_before(9)
    discard = log.take_discard()
    assert discard is not None
    discard.run()
    log.discarded(discard)
    log.close()
    base = log.base
    assert base.index > 0
    for _ in range(2):
        again: Log = open_log(disk, base=base_after(held[8]))
        assert (again.base, all_blocks(again), again.is_faulty) == (base, held[base.index :], False)
        again.close()
    assert len(sizes(disk)) == 1
