"""Tests of opening a log directory: which segments are found, how they are recovered, and which files remain."""

import logging
import random

import msgspec
import pytest

from copycat.errors import ForeignDirectoryError
from copycat.io.storage import Log
from copycat.io.storage.log import MERGE_BYTES_MAX
from copycat.io.storage.record import HEADER_BYTES, encode_record, record_size_for_body
from copycat.io.storage.recovery import list_segments
from copycat.io.storage.segment import SEGMENT_HEADER_BYTES, SegmentHeader, decode_segment_header, segment_file_name
from copycat.testing.simulator.disk import FaultyDisk
from tests.io.storage.helpers import (
    DIRECTORY,
    WatchedDisk,
    all_blocks,
    append,
    flush,
    make_disk,
    newest_segment,
    next_block,
    open_log,
    segments,
)

CLUSTER = b"c" * 16


def put_segment(disk: FaultyDisk, generation: int, first_index: int, *, cluster_id: bytes = b"") -> str:
    """An empty segment under its name, durable; returns the path."""
    header = SegmentHeader(
        generation=generation,
        first_index=first_index,
        previous_term=0,
        chain=0,
        synced_index=first_index - 1,
        cluster_id=cluster_id,
    )
    return put(disk, segment_file_name("copycat", generation, first_index), header.encode())


def put(disk: FaultyDisk, name: str, data: bytes) -> str:
    path = f"{DIRECTORY}/{name}"
    file = disk.open(path, create=True)
    file.write_at(0, data)
    file.sync()
    file.close()
    disk.sync_directory(DIRECTORY)
    return path


def rolled(disk: FaultyDisk, count: int = 4) -> Log:
    """A log with a segment for each of its blocks, all durable."""
    log = open_log(disk, segment=9_000, cluster_id=CLUSTER)
    for n in range(count):
        append(log, bytes([n + 1]) * 6000)
    flush(log)
    return log


# -- which segments are in force -------------------------------------------------------------------------------------


def test_newer_segment_supersedes_older_segments_from_its_first_index() -> None:
    disk = make_disk()
    paths = [put_segment(disk, *place) for place in ((1, 1), (1, 5), (1, 9), (2, 6), (2, 8), (3, 8))]
    found = list_segments(disk, DIRECTORY, "copycat", b"")
    assert [(each.generation, each.first_index) for each in found.active_segments] == [(1, 1), (1, 5), (2, 6), (3, 8)]
    assert [each.path for each in found.active_segments] == [paths[0], paths[1], paths[3], paths[5]]
    assert found.superseded_paths == [paths[2], paths[4]]
    assert found.highest_generation == 3


def test_an_empty_directory_has_no_segments() -> None:
    found = list_segments(make_disk(), DIRECTORY, "copycat", b"")
    assert (found.active_segments, found.superseded_paths, found.highest_generation) == ([], [], 0)


def test_inventory_removes_only_temporary_segment_files_of_its_own_log() -> None:
    disk = make_disk()
    half = put(disk, segment_file_name("copycat", 1, 1) + ".tmp", b"half")
    others = [
        put(disk, name, b"mine")
        for name in ("notes.tmp", segment_file_name("other", 1, 1) + ".tmp", "metadata-a.tmp", "copycat.log")
    ]
    list_segments(disk, DIRECTORY, "copycat", b"")
    assert not disk.exists(half)
    assert all(disk.exists(path) for path in others)


def test_inventory_syncs_segment_files_before_trusting_them() -> None:
    disk = make_disk()
    path = f"{DIRECTORY}/{segment_file_name('copycat', 1, 1)}"
    header = SegmentHeader(generation=1, first_index=1, previous_term=0, chain=0, synced_index=0)
    disk.open(path, create=True).write_at(0, header.encode())
    list_segments(disk, DIRECTORY, "copycat", b"")
    disk.crash(random.Random(0), kept=0.0)
    assert disk.contents(path) == header.encode()


def test_segment_header_that_mismatches_its_file_name_is_ignored() -> None:
    for wrong in ((2, 1), (1, 2)):
        disk = make_disk()
        header = SegmentHeader(generation=wrong[0], first_index=wrong[1], previous_term=0, chain=0, synced_index=0)
        put(disk, segment_file_name("copycat", 1, 1), header.encode())
        (found,) = list_segments(disk, DIRECTORY, "copycat", b"").active_segments
        assert (found.header, found.generation, found.first_index) == (None, 1, 1)


def test_log_with_a_different_cluster_id_is_refused_unless_either_id_is_empty() -> None:
    for ours, theirs, foreign in ((b"a" * 16, b"b" * 16, True), (b"a" * 16, b"", False), (b"", b"b" * 16, False)):
        disk = make_disk()
        path = put_segment(disk, 1, 1, cluster_id=theirs)
        if foreign:
            with pytest.raises(ForeignDirectoryError, match=rf"{path} belongs to cluster {theirs.hex()}"):
                list_segments(disk, DIRECTORY, "copycat", ours)
        else:
            assert list_segments(disk, DIRECTORY, "copycat", ours).active_segments[0].header is not None


def test_opening_a_log_leaves_only_the_newest_segment_open() -> None:
    disk = WatchedDisk()
    rolled(disk).close()
    disk.opened.clear()
    log = open_log(disk)
    assert sum(not file._closed for file in disk.opened) == 1
    log.close()
    assert disk.all_closed()


# -- a sound log -----------------------------------------------------------------------------------------------------


def test_reopening_a_valid_log_starts_a_new_generation_marked_fully_synced() -> None:
    disk = make_disk()
    log = open_log(disk, cluster_id=CLUSTER)
    blocks = [append(log, b"one", count=2, term=3), append(log, b"two")]
    flush(log)
    log.close()
    again = open_log(disk, cluster_id=CLUSTER)
    assert (again.last_index, again.last_term, again.durable_index) == (3, 3, 3)
    assert (again.last_time, again.last_chain_checksum, again.torn_path) == (blocks[1].time, blocks[1].chain, None)
    newest = disk.contents(newest_segment(disk))
    assert decode_segment_header(newest, "") == SegmentHeader(
        generation=2,
        first_index=1,
        previous_term=0,
        chain=0,
        synced_index=3,
        cluster_id=CLUSTER,
    )
    assert disk.list(DIRECTORY) == [segment_file_name("copycat", 2, 1)]


def test_reopening_a_large_segment_copies_only_records_not_known_to_be_durable() -> None:
    disk = make_disk()
    log = open_log(disk, segment=4 << 20)
    much = bytes(MERGE_BYTES_MAX)
    for body in (b"one", much, b"three"):
        append(log, body)
        flush(log)
    log.close()
    again = open_log(disk)
    names = disk.list(DIRECTORY)
    assert names == [segment_file_name("copycat", 1, 1), segment_file_name("copycat", 2, 3)]
    assert len(disk.contents(f"{DIRECTORY}/{names[1]}")) == SEGMENT_HEADER_BYTES + record_size_for_body(5)
    assert [block.body for block in all_blocks(again)] == [b"one", much, b"three"]
    header = decode_segment_header(disk.contents(f"{DIRECTORY}/{names[1]}"), "")
    assert (header.previous_term, header.synced_index) == (1, 3)


def test_torn_bytes_are_saved_to_a_separate_file_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    disk = make_disk()
    log = open_log(disk)
    append(log, b"kept")
    flush(log)
    append(log, b"y" * 60)
    flush(log)
    path = newest_segment(disk)
    place = SEGMENT_HEADER_BYTES + record_size_for_body(4)
    disk.flip_bit(path, place + HEADER_BYTES + 3)
    torn = disk.contents(path)[place:].rstrip(b"\0")
    left = put(disk, path.rpartition("/")[2].replace(".log", ".torn"), b"left by an opening that crashed" * 50)
    with caplog.at_level(logging.WARNING):
        again = open_log(disk)
    assert again.torn_path == path.replace(".log", ".torn") == left
    disk.crash(random.Random(0), kept=0.0)
    assert disk.contents(left) == torn
    (record,) = caplog.records
    assert record.__dict__["path"] == left
    assert (record.__dict__["size_bytes"], record.__dict__["last_index"]) == (len(torn), 1)


def test_preallocated_zeros_are_not_treated_as_a_torn_write() -> None:
    disk = make_disk()
    log = open_log(disk)
    append(log)
    flush(log)
    path = newest_segment(disk)
    put(disk, path.rpartition("/")[2], disk.contents(path) + bytes(5000))
    assert open_log(disk).torn_path is None


def test_opening_a_log_respects_the_cache_size_limit() -> None:
    disk = make_disk()
    log = open_log(disk, segment=1 << 20)
    for n in range(50):
        append(log, bytes([n]) * 1000)
        flush(log)
    log.close()
    again = open_log(disk, segment=1 << 20, cache=5_000)
    assert again._cache.size_bytes <= 5_000
    assert len(all_blocks(again)) == 50


# -- a log that has lost what was durable ----------------------------------------------------------------------------


@pytest.mark.parametrize("lost", range(4))
def test_missing_segment_marks_the_log_faulty_from_its_first_index(lost: int) -> None:
    disk = make_disk()
    log = rolled(disk, 5)
    blocks = all_blocks(log)
    log.close()
    disk.remove(segments(disk)[lost])
    again = open_log(disk, segment=9_000)
    assert (again.last_index, again.faulty_from, again.durable_index) == (lost, lost + 1, lost)
    assert all_blocks(again) == blocks[:lost]


def test_corruption_is_logged_as_an_error_with_the_first_faulty_index(caplog: pytest.LogCaptureFixture) -> None:
    disk = make_disk()
    rolled(disk).close()
    disk.flip_bit(segments(disk)[1], SEGMENT_HEADER_BYTES + 5)
    open_log(disk)
    (record,) = caplog.records
    assert record.levelno == logging.ERROR
    assert (record.__dict__["directory"], record.__dict__["faulty_from"]) == (DIRECTORY, 2)


@pytest.mark.parametrize("position", [1, 3])  # sealed, and the last
@pytest.mark.parametrize(("field", "value"), [("chain", 1), ("previous_term", 9), ("previous_term", 0)])
def test_segment_that_does_not_continue_its_predecessor_marks_the_log_faulty(
    field: str, value: int, position: int
) -> None:
    disk = make_disk()
    rolled(disk).close()
    path = segments(disk)[position]
    header = decode_segment_header(disk.contents(path), path)
    disk.overwrite(path, 0, msgspec.structs.replace(header, **{field: value}).encode())
    again = open_log(disk)
    assert (again.last_index, again.faulty_from) == (position, position + 1)


def test_corrupt_header_in_the_last_segment_marks_the_log_faulty() -> None:
    disk = make_disk()
    rolled(disk).close()
    disk.flip_bit(newest_segment(disk), 20)
    again = open_log(disk)
    assert (again.last_index, again.faulty_from) == (3, 4)


def test_block_overlapping_the_next_segment_marks_the_log_faulty() -> None:
    disk = make_disk()
    log = open_log(disk)
    append(log, b"long", count=5)
    flush(log)
    log.close()
    header = SegmentHeader(generation=2, first_index=4, previous_term=1, chain=log.last_chain_checksum, synced_index=3)
    put(disk, segment_file_name("copycat", 2, 4), header.encode())
    again = open_log(disk)
    assert (again.last_index, again.faulty_from) == (0, 1)


def test_earlier_faulty_index_is_kept_when_later_corruption_is_found() -> None:
    disk = make_disk()
    log = rolled(disk)
    blocks = all_blocks(log)
    log.close()
    disk.flip_bit(segments(disk)[1], SEGMENT_HEADER_BYTES + 5)
    log = open_log(disk, segment=9_000, cluster_id=CLUSTER)
    assert log.faulty_from == 2
    for block in blocks[1:]:
        log.append(block)
        flush(log)
    log.close()
    header = decode_segment_header(disk.contents(newest_segment(disk)), "")
    assert header.faulty_from == 2
    disk.flip_bit(segments(disk)[2], SEGMENT_HEADER_BYTES + 5)
    again = open_log(disk, segment=9_000, cluster_id=CLUSTER)
    assert (again.last_index, again.faulty_from) == (2, 2)


def test_earlier_corruption_found_during_repair_lowers_the_faulty_index() -> None:
    disk = make_disk()
    log = rolled(disk)
    blocks = all_blocks(log)
    log.close()
    disk.flip_bit(segments(disk)[2], SEGMENT_HEADER_BYTES + 5)
    log = open_log(disk, segment=9_000, cluster_id=CLUSTER)
    assert log.faulty_from == 3
    log.append(blocks[2])
    flush(log)
    log.close()
    disk.flip_bit(segments(disk)[0], SEGMENT_HEADER_BYTES + 5)
    again = open_log(disk, segment=9_000, cluster_id=CLUSTER)
    assert (again.last_index, again.faulty_from) == (0, 1)


def test_repair_renames_superseded_segments_instead_of_deleting_them() -> None:
    disk = WatchedDisk()
    log = rolled(disk)
    blocks = all_blocks(log)
    log.close()
    names = disk.list(DIRECTORY)
    disk.flip_bit(f"{DIRECTORY}/{names[1]}", SEGMENT_HEADER_BYTES + 5)
    log = open_log(disk, segment=9_000, cluster_id=CLUSTER)
    assert disk.list(DIRECTORY) == names
    disk.remove(f"{DIRECTORY}/{names[3]}")
    disk.removed.clear()
    log.append(blocks[1])
    flush(log)
    assert disk.removed == []
    assert disk.list(DIRECTORY) == [
        names[0],
        f"{names[1]}.faulty",
        f"{names[2]}.faulty",
        segment_file_name("copycat", 2, 2),
    ]


def test_clear_fault_is_persisted_by_the_next_flush_and_ignored_on_a_healthy_log() -> None:
    disk = make_disk()
    log = rolled(disk)
    blocks = all_blocks(log)
    log.clear_fault()
    assert not log.needs_flush
    log.close()
    disk.flip_bit(segments(disk)[3], 20)
    log = open_log(disk, segment=9_000, cluster_id=CLUSTER)
    assert not log.needs_flush
    log.append(blocks[3])
    flush(log)
    log.clear_fault()
    assert (log.is_faulty, log.needs_flush) == (False, True)
    flush(log)
    log.close()
    disk.crash(random.Random(0), kept=0.0)
    again = open_log(disk, segment=9_000, cluster_id=CLUSTER)
    assert (again.faulty_from, all_blocks(again)) == (None, blocks)


# -- what proves that something was durable --------------------------------------------------------------------------


def torn_log(*synced: int) -> FaultyDisk:
    """Blocks of 60 bytes, written in one go but claiming that so much was durable; the first is rotten."""
    disk = make_disk()
    log = open_log(disk)
    records = []
    for watermark in synced:
        block = next_block(log, b"z" * 60)
        log.append(block)
        records.append(encode_record(block, watermark))
    path = newest_segment(disk)
    put(disk, path.rpartition("/")[2], disk.contents(path)[:SEGMENT_HEADER_BYTES] + b"".join(records))
    disk.flip_bit(path, SEGMENT_HEADER_BYTES + HEADER_BYTES + 7)
    return disk


def test_gap_is_corruption_if_a_later_record_shows_it_had_been_synced() -> None:
    assert not open_log(torn_log(0, 0, 0)).is_faulty
    assert open_log(torn_log(0, 0, 2)).faulty_from == 1
    assert open_log(torn_log(0, 1, 0)).faulty_from == 1


def test_recovery_finds_a_valid_record_after_false_magic_bytes() -> None:
    disk = torn_log(0, 0, 2)
    path = newest_segment(disk)
    second = SEGMENT_HEADER_BYTES + record_size_for_body(60)
    disk.overwrite(path, second + 1, b"\xca\xc7")
    disk.overwrite(path, second + 8, b"\xca\xc7")
    assert open_log(disk).faulty_from == 1


def test_duplicate_of_an_earlier_record_does_not_mark_the_log_faulty() -> None:
    disk = make_disk()
    log = open_log(disk)
    for body in (b"one", b"two", b"three"):
        append(log, body)
        flush(log)
    path = newest_segment(disk)
    data = disk.contents(path)
    first, second = record_size_for_body(3), record_size_for_body(3)
    third = data[SEGMENT_HEADER_BYTES + first : SEGMENT_HEADER_BYTES + first + second]
    disk.overwrite(path, SEGMENT_HEADER_BYTES + first + second, third)
    again = open_log(disk)
    assert (again.last_index, again.is_faulty) == (2, False)


def test_segment_shorter_than_its_synced_index_marks_the_log_faulty() -> None:
    disk = make_disk()
    log = open_log(disk)
    append(log, b"one")
    append(log, b"two")
    flush(log)
    log.close()
    open_log(disk).close()
    path = newest_segment(disk)
    disk.overwrite(path, SEGMENT_HEADER_BYTES + record_size_for_body(3), bytes(record_size_for_body(3)))
    again = open_log(disk)
    assert (again.last_index, again.faulty_from) == (1, 2)
