"""Tests of how the log places records on disk: segment rollover, generations, flushes and preallocation."""

import pytest

from copycat.errors import InvariantError, LogError
from copycat.io.storage import Log
from copycat.io.storage.base import SPARSE_INDEX_INTERVAL_BYTES, FlushJob
from copycat.io.storage.log import PreallocationJob
from copycat.io.storage.memory import MemoryLog
from copycat.io.storage.record import record_size_for_body
from copycat.io.storage.segment import (
    PREALLOCATION_BYTES_MAX,
    PREALLOCATION_BYTES_MIN,
    SEGMENT_HEADER_BYTES,
    SegmentHeader,
    decode_segment_header,
)
from copycat.io.storage.storage import CACHE_BYTES, SEGMENT_BYTES
from copycat.testing.simulator.disk import FaultyDisk
from tests.io.storage.helpers import (
    DIRECTORY,
    WatchedDisk,
    all_blocks,
    append,
    flush,
    make_disk,
    newest_segment,
    open_log,
)


def names(disk: FaultyDisk) -> list[tuple[int, int]]:
    """Generation and first index of every segment file."""
    found = [name.removesuffix(".log").split("-") for name in disk.list(DIRECTORY) if name.endswith(".log")]
    return [(int(generation), int(first)) for _, generation, first in found]


def header_of(disk: FaultyDisk, path: str) -> SegmentHeader:
    return decode_segment_header(disk.contents(path)[:SEGMENT_HEADER_BYTES], path)


def test_log_defaults_match_the_documented_values() -> None:
    log = Log.open(make_disk(), DIRECTORY)
    assert (log.name, log.cluster_id, log.max_segment_size) == ("copycat", b"", 32 << 20)
    assert log._cache.limit_bytes == 16 << 20
    assert (SEGMENT_BYTES, CACHE_BYTES) == (32 << 20, 16 << 20)
    assert (log.first_index, log.last_index, log.last_term, log.last_time, log.last_chain_checksum) == (1, 0, 0, 0, 0)
    assert (log.durable_index, log.faulty_from, log.torn_path, log.unflushed_bytes) == (0, None, None, 0)
    assert (log.is_faulty, log.is_flushing, log.needs_flush) == (False, False, False)


# -- rolling over ----------------------------------------------------------------------------------------------------


def test_new_segment_starts_only_when_a_record_exceeds_the_segment_size() -> None:
    size = record_size_for_body(1000)
    for room, expected in ((3 * size, [(1, 1)]), (3 * size - 1, [(1, 1), (1, 3)])):
        disk = make_disk()
        log = open_log(disk, segment=SEGMENT_HEADER_BYTES + room)
        for _ in range(3):
            append(log, bytes(1000))
        flush(log)
        assert names(disk) == expected


def test_new_segment_header_records_previous_term_chain_hash_and_synced_index() -> None:
    disk = make_disk()
    log = open_log(disk, segment=9_000, cluster_id=b"c" * 16)
    append(log, bytes(4000), term=2, count=3)
    before = append(log, bytes(4000), term=5)
    append(log, bytes(4000))
    flush(log)
    assert names(disk) == [(1, 1), (1, 4), (1, 5)]
    assert header_of(disk, newest_segment(disk)) == SegmentHeader(
        generation=1,
        first_index=5,
        previous_term=5,
        chain=before.chain,
        synced_index=4,
        faulty_from=0,
        cluster_id=b"c" * 16,
        previous_time=before.time,
    )


def test_segment_is_synced_before_the_next_segment_is_created() -> None:
    disk = make_disk()
    log = open_log(disk, segment=9_000)
    blocks = [append(log, bytes([n]) * 4000) for n in range(4)]
    job = log.take_flush_job()
    assert job is not None
    done: list[str] = []
    disk.delay = done.append
    job.run()
    segment = ["open", "write", "sync", "rename", "sync_directory"]
    assert done == ["write", "sync", *segment, "write", "sync", *segment, "write", "sync", *segment, "write", "sync"]
    log.complete_flush(job)
    assert all_blocks(log) == blocks


def test_truncation_starts_a_new_generation_and_removes_old_segments_newest_first() -> None:
    disk = WatchedDisk()
    log = open_log(disk, segment=9_000)
    for n in range(4):
        append(log, bytes([n]) * 4000)
    flush(log)
    assert names(disk) == [(1, 1), (1, 2), (1, 3), (1, 4)]
    log.truncate_after(1)
    assert flush(log) == (1, 1)
    assert log.take_flush_job() is None
    assert names(disk) == [(1, 1), (2, 2)]
    assert [path[-6:-4] for path in disk.removed] == ["04", "03", "02"]
    append(log, b"new", term=2)
    flush(log)
    log.close()
    assert [block.body for block in all_blocks(open_log(disk))] == [bytes(4000), b"new"]


def test_a_truncation_to_the_end_or_beyond_changes_nothing() -> None:
    disk = make_disk()
    log = open_log(disk)
    append(log)
    flush(log)
    log.truncate_after(1)
    log.truncate_after(5)
    assert (log.needs_flush, log.last_index, names(disk)) == (False, 1, [(1, 1)])


def test_blocks_truncated_before_they_were_flushed_never_reach_the_disk() -> None:
    disk = make_disk()
    log = open_log(disk)
    kept = append(log, b"kept")
    flush(log)
    append(log, b"gone")
    log.truncate_after(1)
    flush(log)
    log.close()
    assert all_blocks(open_log(disk)) == [kept]


def test_truncation_restores_term_time_and_chain_hash_of_the_last_remaining_block() -> None:
    for log in (open_log(make_disk()), MemoryLog()):
        first = append(log, b"one", term=3, count=2)
        append(log, b"two", term=4)
        flush(log)
        log.truncate_after(2)
        assert (log.last_index, log.last_term, log.last_time, log.last_chain_checksum) == (
            2,
            3,
            first.time,
            first.chain,
        )
        assert log.durable_index == 2
        with pytest.raises(LogError):
            log.term_at(3)
        block = append(log, b"new", term=7)
        assert (log.term_at(3), all_blocks(log)) == (7, [first, block])
        log.truncate_after(0)
        assert (log.last_index, log.last_term, log.last_time, log.last_chain_checksum, log.durable_index) == (
            0,
            0,
            0,
            0,
            0,
        )
        assert log.take_flush_job() is not None or isinstance(log, MemoryLog)


def test_truncated_tail_can_be_replaced_by_blocks_of_a_lower_term() -> None:
    for log in (open_log(make_disk()), MemoryLog()):
        append(log, b"one", term=3)
        append(log, b"of a leader nobody followed", term=9)
        log.truncate_after(1)
        append(log, b"two", term=5)
        assert [log.term_at(index) for index in (1, 2)] == [3, 5]


def test_sparse_index_records_offsets_at_regular_intervals_in_each_segment() -> None:
    log = open_log(make_disk(), segment=SEGMENT_HEADER_BYTES + 5 * SPARSE_INDEX_INTERVAL_BYTES)
    for _ in range(80):
        append(log, bytes(SPARSE_INDEX_INTERVAL_BYTES // 8))
    places = [*zip(log._offset_index._first_indices, log._offset_index._values, strict=True)]
    size = record_size_for_body(SPARSE_INDEX_INTERVAL_BYTES // 8)
    a_segment = (log.max_segment_size - SEGMENT_HEADER_BYTES) // size
    apart = 1 + SPARSE_INDEX_INTERVAL_BYTES // size  # the first block that is so far from the last one noted
    expected = [at for at in range(80) if at % a_segment and at % a_segment % apart == 0]
    assert places == [(1 + at, SEGMENT_HEADER_BYTES + at % a_segment * size) for at in expected]


# -- flushing --------------------------------------------------------------------------------------------------------


def test_flush_job_covers_all_pending_blocks() -> None:
    for log in (open_log(make_disk()), MemoryLog()):
        append(log, b"12345")
        append(log, b"123456789", count=2)
        assert log.unflushed_bytes == record_size_for_body(5) + record_size_for_body(9)
        assert log.needs_flush
        job = log.take_flush_job()
        assert job is not None
        assert job.last_index == 3
        assert (log.unflushed_bytes, log.is_flushing, log.needs_flush) == (0, True, False)
        job.run()
        log.complete_flush(job)
        assert not log.is_flushing


def test_flushed_accepts_only_the_outstanding_flush_job() -> None:
    log = MemoryLog()
    append(log)
    job = log.take_flush_job()
    assert job is not None
    with pytest.raises(InvariantError, match=r"is the .* in progress"):
        log.complete_flush(FlushJob(1))
    log.complete_flush(job)
    with pytest.raises(InvariantError, match=r"is the .* in progress"):
        log.complete_flush(job)


def test_protected_index_never_decreases() -> None:
    log = MemoryLog()
    for _ in range(4):
        append(log)
    log.mark_committed(3)
    log.mark_committed(1)
    log.truncate_after(3)
    with pytest.raises(InvariantError, match="never truncated"):
        log.truncate_after(2)


def test_record_stores_the_durable_index_at_the_time_of_its_append() -> None:
    disk = make_disk()
    log = open_log(disk)
    append(log, b"one")
    flush(log)
    append(log, b"two")
    flush(log)
    data = disk.contents(newest_segment(disk))
    second = SEGMENT_HEADER_BYTES + record_size_for_body(3)
    assert int.from_bytes(data[second + 44 : second + 52], "little") == 1


def test_closing_the_log_during_a_flush_raises_invariant_error() -> None:
    log = open_log(make_disk())
    append(log)
    job = log.take_flush_job()
    assert job is not None
    with pytest.raises(InvariantError, match="no flush is outstanding"):
        log.close()


def test_a_closed_log_leaves_no_file_open() -> None:
    disk = WatchedDisk()
    log = open_log(disk, segment=9_000, cache=1)
    for n in range(5):
        append(log, bytes([n]) * 4000)
        flush(log)
    log.truncate_after(3)
    flush(log)
    all_blocks(log)
    assert not disk.all_closed()
    log.close()
    log.close()
    assert disk.all_closed()
    open_log(disk).close()
    assert disk.all_closed()


def test_close_also_closes_segments_removed_by_an_unflushed_truncation() -> None:
    disk = WatchedDisk()
    log = open_log(disk)
    append(log)
    flush(log)
    log.truncate_after(0)
    log.close()
    assert disk.all_closed()


# -- zeros ahead -----------------------------------------------------------------------------------------------------


def prewrite(log: Log) -> bool:
    """Write the zeros that are wanted; whether any were."""
    job = log.take_preallocation_job()
    if job is not None:
        assert log.take_preallocation_job() is None
        job.run()
        log.complete_preallocation(job)
    return job is not None


def zeros_ahead(disk: FaultyDisk, log: Log) -> int:
    return len(disk.contents(newest_segment(disk))) - log._segments[-1].end_offset


@pytest.mark.long
def test_preallocation_doubles_and_is_renewed_when_a_quarter_remains() -> None:
    disk = make_disk()
    log = open_log(disk, segment=64 << 20)
    assert prewrite(log)
    seen = [zeros_ahead(disk, log)]
    assert seen == [PREALLOCATION_BYTES_MIN]
    while len(seen) < 7:
        append(log, bytes(32 << 10))
        flush(log)
        room = zeros_ahead(disk, log)
        if prewrite(log):
            seen.append(zeros_ahead(disk, log))
            assert room < seen[-1] // 4
        else:
            assert room >= min(2 * seen[-1], PREALLOCATION_BYTES_MAX) // 4
    assert seen == [min(PREALLOCATION_BYTES_MIN << times, PREALLOCATION_BYTES_MAX) for times in range(7)]


def test_preallocation_continues_after_a_large_block() -> None:
    disk = make_disk()
    log = open_log(disk, segment=16 << 20)
    append(log, bytes(5 << 20))
    flush(log)
    assert prewrite(log)
    assert zeros_ahead(disk, log) == PREALLOCATION_BYTES_MIN


def test_preallocation_stops_at_the_maximum_segment_size() -> None:
    disk = make_disk()
    log = open_log(disk, segment=1 << 20)
    while log._segments[-1].end_offset < (1 << 20) - 20_000:
        prewrite(log)
        append(log, bytes(10_000))
        flush(log)
    assert len(disk.contents(newest_segment(disk))) == 1 << 20
    assert not prewrite(log)


def test_segment_is_not_preallocated_before_its_file_exists() -> None:
    log = open_log(make_disk())
    append(log)
    flush(log)
    log.truncate_after(0)
    assert log.take_preallocation_job() is None


def test_prewritten_accepts_only_the_outstanding_prewrite_job() -> None:
    log = open_log(make_disk(), segment=8 << 20)
    with pytest.raises(InvariantError, match=r"is the .* in progress"):
        log.complete_preallocation(PreallocationJob(log._segments[-1], 0))
