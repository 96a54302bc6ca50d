"""Tests of opening a log together with a snapshot, including when either is missing or corrupt."""

import logging
import random

import msgspec
import pytest

from copycat.errors import CorruptionError, InvariantError
from copycat.io.storage import Storage, StorageLevel
from copycat.io.storage.base import EMPTY_LOG_BASE, LogBase
from copycat.io.storage.segment import SEGMENT_HEADER_BYTES
from copycat.testing.simulator.disk import FaultyDisk
from tests.io.storage.helpers import (
    DIRECTORY,
    all_blocks,
    append,
    base_after,
    flush,
    make_disk,
    newest_segment,
    open_log,
    segments,
)
from tests.io.storage.rolled_logs import FAR, first_indexes, remove_files, reopened, rolled_log


def test_log_containing_the_last_block_of_the_snapshot_is_kept_intact() -> None:
    for place in range(8):
        disk = make_disk()
        _, blocks = rolled_log(disk)
        log = reopened(disk, base_after(blocks[place]))
        assert (log.base, all_blocks(log), log.is_faulty) == (EMPTY_LOG_BASE, blocks, False)
        with pytest.raises(InvariantError, match="never truncated"):
            log.truncate_after(2 * place)
        log.truncate_after(2 * place + 2)


def test_log_ending_before_the_snapshot_is_reset_to_the_snapshot() -> None:
    disk = make_disk()
    rolled_log(disk)
    log = reopened(disk, FAR)
    assert (log.base, log.last_index, log.durable_index, log.is_faulty) == (FAR, 100, 100, False)
    assert (log.last_term, log.last_time, log.last_chain_checksum) == (7, 9_000, 4711)
    assert first_indexes(disk) == [101]
    block = append(log, b"new")
    flush(log)
    disk.crash(random.Random(0), kept=0.0)
    again = reopened(disk, FAR)
    assert (again.base, all_blocks(again), again.last_time) == (FAR, [block], block.time)


@pytest.mark.parametrize("term", [4, 6, 9])
def test_log_with_a_conflicting_term_is_reset_to_the_snapshot(term: int) -> None:
    """The conflicting entry may have a lower term, or a higher term from a leader that committed nothing."""
    disk = make_disk()
    _, blocks = rolled_log(disk)
    assert blocks[4].term == 5
    base = LogBase(10, term, 99, 1)
    log = reopened(disk, base)
    assert (log.base, all_blocks(log), log.is_faulty) == (base, [], False)


def test_log_is_reset_if_snapshot_ends_inside_a_block_of_another_term() -> None:
    disk = make_disk()
    rolled_log(disk)
    base = LogBase(9, 2, 99, 1)
    assert reopened(disk, base).base == base


def test_contradicting_log_and_snapshot_raise_corruption_error_naming_both() -> None:
    disk = make_disk()
    _, blocks = rolled_log(disk)
    names = disk.list(DIRECTORY)
    base = base_after(blocks[4])
    for wrong in (msgspec.structs.replace(base, chain=1), msgspec.structs.replace(base, index=9)):
        with pytest.raises(
            CorruptionError, match=r"the log that begins in .*01\.log has term 5 .*the snapshot"
        ) as told:
            reopened(disk, wrong)
        assert f"at index {wrong.index}" in str(told.value)
        assert disk.list(DIRECTORY) == names


def test_log_starting_right_after_the_snapshot_must_match_its_term_and_chain_hash() -> None:
    disk = make_disk()
    log, blocks = rolled_log(disk)
    log.discard_before(9)
    remove_files(log)
    base = base_after(blocks[3])
    for wrong in ({"chain": 1}, {"term": 3}, {"term": 5}):
        with pytest.raises(CorruptionError, match="do not belong together"):
            reopened(disk, msgspec.structs.replace(base, **wrong))
    assert all_blocks(reopened(disk, base)) == blocks[4:]


def test_compacted_log_keeps_its_first_index_when_reopened() -> None:
    for place in (3, 4, 7):
        disk = make_disk()
        log, blocks = rolled_log(disk)
        log.discard_before(9)
        remove_files(log)
        again = reopened(disk, base_after(blocks[place]))
        assert (again.base, all_blocks(again), again.is_faulty) == (base_after(blocks[3]), blocks[4:], False)


@pytest.mark.parametrize("place", [None, 0, 2])
def test_gap_between_snapshot_and_log_marks_the_log_faulty(place: int | None, caplog: pytest.LogCaptureFixture) -> None:
    disk = make_disk()
    log, blocks = rolled_log(disk)
    log.discard_before(9)
    remove_files(log)
    names = disk.list(DIRECTORY)
    base = None if place is None else base_after(blocks[place])
    with caplog.at_level(logging.ERROR):
        again = reopened(disk, base)
    stands_on = base or EMPTY_LOG_BASE
    assert (again.base, again.last_index, again.faulty_from) == (stands_on, stands_on.index, stands_on.index + 1)
    assert f"it begins at 9, and the newest valid snapshot ends at {stands_on.index}" in caplog.text
    assert "the leader resends the entries" in caplog.text
    assert disk.list(DIRECTORY) == names, "nothing is touched until something is written"
    for block in blocks[again.last_index // 2 :]:
        again.append(block)
    flush(again)
    assert sum(name.endswith(".faulty") for name in disk.list(DIRECTORY)) == 4
    last = reopened(disk, base)
    assert (all_blocks(last), last.faulty_from) == (blocks[stands_on.index // 2 :], stands_on.index + 1)


def test_missing_log_files_mark_the_log_faulty_if_a_snapshot_exists() -> None:
    """A log file is created before any snapshot, so the file was lost, together with acknowledged entries."""
    disk = make_disk()
    log = reopened(disk, FAR)
    assert (log.base, log.faulty_from, disk.list(DIRECTORY)) == (FAR, 101, [])
    assert not reopened(make_disk()).is_faulty


def test_corrupt_segment_covered_by_the_snapshot_does_not_mark_the_log_faulty() -> None:
    for damage in ("record", "header", "missing"):
        for bad in range(4):
            disk = make_disk()
            _, blocks = rolled_log(disk)
            path = segments(disk)[bad]
            if damage == "missing":
                disk.remove(path)
            else:
                disk.flip_bit(path, 20 if damage == "header" else SEGMENT_HEADER_BYTES + 100)
            log = reopened(disk, base_after(blocks[4]))
            assert not log.is_faulty
            # Of a damaged segment the end is unknown, but the next one says where it begins.
            begins = bad + 1 if (damage, bad) != ("missing", 0) else 1
            assert all_blocks(log) == blocks[begins:]
            assert log.base == base_after(blocks[begins - 1])
            aside = sum(name.endswith(".faulty") for name in disk.list(DIRECTORY))
            assert aside == begins - (damage == "missing")
            again = reopened(disk, base_after(blocks[4]))
            assert (all_blocks(again), again.is_faulty) == (blocks[begins:], False)


def test_corrupt_segment_spanning_the_snapshot_index_makes_the_log_faulty_after_it() -> None:
    """The entries after the snapshot may have been acknowledged, and their number is unknown."""
    disk = make_disk()
    log = open_log(disk)
    blocks = []
    for n in range(6):
        blocks.append(append(log, bytes([n]) * 60))
        flush(log)
    disk.flip_bit(newest_segment(disk), SEGMENT_HEADER_BYTES + 200)
    base = base_after(blocks[3])
    again = reopened(disk, base)
    assert (again.base, again.last_index, again.faulty_from) == (base, 4, 5)
    for block in blocks[4:]:
        again.append(block)
    again.clear_fault()
    flush(again)
    disk.crash(random.Random(0), kept=0.0)
    last = reopened(disk, base)
    assert (last.base, all_blocks(last), last.is_faulty) == (base, blocks[4:], False)


def test_corruption_after_the_snapshot_index_marks_the_log_faulty() -> None:
    disk = make_disk()
    _, blocks = rolled_log(disk)
    disk.flip_bit(segments(disk)[6], SEGMENT_HEADER_BYTES + 100)
    log = reopened(disk, base_after(blocks[2]))
    assert (log.base, log.faulty_from, all_blocks(log)) == (EMPTY_LOG_BASE, 13, blocks[:6])


def test_corrupt_header_of_the_only_segment_after_a_snapshot_marks_the_log_faulty() -> None:
    disk = make_disk()
    log, _ = rolled_log(disk, 2)
    log.reset(FAR)
    append(log, b"new")
    flush(log)
    disk.flip_bit(newest_segment(disk), 20)
    again = reopened(disk, FAR)
    assert (again.base, again.faulty_from, all_blocks(again)) == (FAR, 101, [])


def test_torn_tail_covered_by_the_snapshot_is_saved_and_log_is_not_faulty() -> None:
    disk = make_disk()
    log = open_log(disk)
    kept = append(log, b"kept")
    flush(log)
    append(log, b"y" * 60)
    flush(log)
    disk.flip_bit(newest_segment(disk), SEGMENT_HEADER_BYTES + 72 + 70)
    again = reopened(disk, FAR)
    assert (again.base, again.is_faulty) == (FAR, False)
    assert again.torn_path is not None
    assert disk.exists(again.torn_path)
    assert kept not in all_blocks(again)


def test_log_under_repair_stays_faulty_when_opening_resets_it_to_a_snapshot() -> None:
    disk = make_disk()
    _, blocks = rolled_log(disk)
    disk.flip_bit(segments(disk)[4], SEGMENT_HEADER_BYTES + 100)
    log = reopened(disk)
    log.append(blocks[4])
    flush(log)
    assert reopened(disk).faulty_from == 9
    again = reopened(disk, FAR)
    assert (again.base, again.faulty_from) == (FAR, 101)
    assert reopened(disk, FAR).faulty_from == 101


def test_storage_open_log_accepts_a_snapshot_base() -> None:
    disk = FaultyDisk()
    storage = Storage(DIRECTORY, disk=disk)
    log = storage.open_log()
    append(log)
    flush(log)
    log.close()
    assert storage.open_log(base=FAR).base == FAR
    memory = Storage(level=StorageLevel.MEMORY).open_log(base=FAR)
    assert (memory.base, memory.last_index, memory.durable_index) == (FAR, 100, 100)
    block = append(memory, b"one")
    assert (block.first_index, all_blocks(memory)) == (101, [block])
