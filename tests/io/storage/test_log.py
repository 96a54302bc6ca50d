"""Tests of the log: appending, reading, flushing, truncation and segment rollover."""

import errno
import random
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from copycat.errors import InvariantError, LogError
from copycat.io.storage import Log
from copycat.io.storage.base import BaseLog
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.log import PreallocationJob
from copycat.io.storage.memory import MemoryLog
from copycat.io.storage.record import decode_records
from tests.io.storage.helpers import (
    DIRECTORY,
    all_blocks,
    append,
    chain_checksum_at,
    flush,
    make_disk,
    next_block,
    open_log,
)


def make_logs() -> list[BaseLog]:
    return [open_log(make_disk()), MemoryLog()]


@pytest.mark.parametrize("log", make_logs())
def test_appended_block_is_readable_immediately_and_durable_after_flush(log: BaseLog) -> None:
    block = append(log, b"x" * 100, count=3)
    assert all_blocks(log) == [block]
    assert (log.last_index, log.durable_index) == (3, 0)
    assert flush(log) == (3, 1)
    assert log.durable_index == 3
    assert log.take_flush_job() is None


@pytest.mark.parametrize("log", make_logs())
def test_appends_during_a_flush_are_batched_into_the_next_flush(log: BaseLog) -> None:
    append(log)
    job = log.take_flush_job()
    assert job is not None
    assert log.is_flushing
    append(log)
    append(log)
    assert log.take_flush_job() is None
    job.run()
    assert log.complete_flush(job) == (1, 1)
    assert flush(log) == (3, 1)


@pytest.mark.parametrize("log", make_logs())
def test_append_rejects_a_block_that_does_not_continue_the_log(log: BaseLog) -> None:
    append(log, term=2)
    for change in ({"first_index": 3}, {"chain_before": 99}, {"term": 1}, {"chain": 5}):
        block = next_block(log)
        for name, value in change.items():
            setattr(block, name, value)
        with pytest.raises(LogError):
            log.append(block)
    assert log.last_index == 1


@pytest.mark.parametrize("log", make_logs())
def test_term_is_available_at_every_index_and_chain_hash_only_at_block_ends(log: BaseLog) -> None:
    first = append(log, b"one", count=2, term=3)
    second = append(log, b"two", count=2, term=5)
    assert [log.term_at(index) for index in range(5)] == [0, 3, 3, 5, 5]
    assert (chain_checksum_at(log, 0), chain_checksum_at(log, 2), chain_checksum_at(log, 4)) == (
        0,
        first.chain,
        second.chain,
    )
    with pytest.raises(LogError):
        chain_checksum_at(log, 1)
    with pytest.raises(LogError):
        log.term_at(5)


@pytest.mark.parametrize("log", make_logs())
def test_read_returns_at_least_one_whole_block_and_respects_limits(log: BaseLog) -> None:
    blocks = [append(log, bytes([n]) * 1000, count=2) for n in range(5)]
    assert log.read(1, 10, 1) == blocks[:1]
    assert log.read(4, 6, 1 << 20) == blocks[1:3]
    assert log.read(3, 10, 2200) == blocks[1:3]
    assert log.read(11, 20, 1 << 20) == []
    run, last = log.read_records(3, 8, 1 << 20)
    assert decode_records(run, 1 << 20) == blocks[1:4]
    assert last == 8
    assert log.read_records(11, 12, 100) == (b"", 10)


@pytest.mark.parametrize("log", make_logs())
def test_truncation_is_refused_for_committed_blocks_and_in_mid_block(log: BaseLog) -> None:
    for _ in range(3):
        append(log, count=2)
    log.mark_committed(2)
    with pytest.raises(InvariantError):
        log.truncate_after(0)
    with pytest.raises(LogError):
        log.truncate_after(3)
    log.truncate_after(4)
    log.truncate_after(9)
    assert (log.last_index, len(all_blocks(log))) == (4, 2)


@pytest.mark.parametrize("log", make_logs())
def test_in_flight_flush_does_not_mark_rewritten_blocks_as_durable(log: BaseLog) -> None:
    for _ in range(6):
        append(log)
    job = log.take_flush_job()
    assert job is not None
    log.truncate_after(2)
    for _ in range(6):
        append(log, b"new", term=7)
    job.run()
    assert log.complete_flush(job) == (2, 1)
    assert flush(log) == (8, 7)


@pytest.mark.slow
def test_old_blocks_are_read_from_disk_across_segments_and_generations() -> None:
    log = open_log(make_disk(), segment=20_000, cache=5_000)
    blocks = []
    for n in range(300):
        blocks.append(append(log, random.Random(n).randbytes(n * 7 % 900), count=1 + n % 3))
        if n % 10 == 9:
            flush(log)
        if n == 150:
            log.truncate_after(blocks[99].last_index)
            del blocks[100:]
    assert log.durable_index == log.last_index
    assert log._cache.size_bytes <= 5_000
    assert all_blocks(log) == blocks
    assert [info[0] for info in log.iter_block_info()] == [block.first_index for block in blocks]
    for block in blocks:
        assert log.read(block.last_index, block.last_index, 1) == [block]
        assert chain_checksum_at(log, block.last_index) == block.chain
        assert log.term_at(block.first_index) == block.term
    log.truncate_after(blocks[3].last_index)
    assert (log.last_time, log.last_chain_checksum) == (blocks[3].time, blocks[3].chain)
    assert all_blocks(log) == blocks[:4]


def test_log_stores_and_reads_a_block_larger_than_the_segment_size() -> None:
    disk = make_disk()
    log = open_log(disk, segment=20_000, cache=1000)
    blocks = [append(log, bytes([n]) * size) for n, size in enumerate((10, 90_000, 10))]
    flush(log)
    assert all_blocks(log) == blocks
    log.close()
    assert all_blocks(open_log(disk)) == blocks


def test_rolling_the_segment_allows_all_earlier_blocks_to_be_discarded() -> None:
    log = open_log(make_disk())
    for _ in range(3):
        append(log)
    log.roll_segment()
    later = [append(log), append(log)]
    flush(log)
    log.discard_before(4)
    assert all_blocks(log) == later


def test_preallocated_zeros_neither_overwrite_records_nor_count_as_records() -> None:
    disk = make_disk()
    log = open_log(disk, segment=8 << 20)
    blocks = [append(log, b"a" * 5000)]
    prewrite = log.take_preallocation_job()
    assert prewrite is not None
    assert log.take_preallocation_job() is None
    prewrite.run()
    log.complete_preallocation(prewrite)
    assert log.take_preallocation_job() is None
    flush(log)
    blocks.append(append(log, b"b" * 5000))
    flush(log)
    disk.crash(random.Random(0), kept=0.0)
    log = open_log(disk)
    assert all_blocks(log) == blocks
    assert log.torn_path is None


@pytest.mark.parametrize("fault", ["eio", "enospc"])
def test_a_failed_flush_raises_and_is_never_retried(fault: str) -> None:
    disk = make_disk()
    log = open_log(disk)
    append(log)
    flush(log)
    append(log, b"x" * 9000)
    job = log.take_flush_job()
    assert job is not None
    if fault == "eio":
        disk.fail_syncs = True
    else:
        disk.free_bytes = 5000
    with pytest.raises(OSError) as caught:
        job.run()
    assert caught.value.errno == (errno.EIO if fault == "eio" else errno.ENOSPC)
    disk.fail_syncs, disk.free_bytes = False, None
    with pytest.raises(LogError):
        job.run()
    disk.crash(random.Random(1), kept=0.5)
    assert open_log(disk).last_index in (1, 2)


def test_repeated_reopening_does_not_accumulate_files() -> None:
    disk = make_disk()
    log = open_log(disk)
    append(log)
    flush(log)
    for _ in range(5):
        log.close()
        log = open_log(disk)
        assert log.last_index == 1
    assert len(disk.list(DIRECTORY)) <= 2


@pytest.mark.long
def test_preallocation_concurrent_with_flushes_loses_no_blocks(tmp_path: Path) -> None:
    log = Log.open(OsDisk(), str(tmp_path), max_segment_size=3 << 20, cache_size=1 << 20)
    blocks = []
    workers = ThreadPoolExecutor(2)
    prewriting: tuple[PreallocationJob, Future[None]] | None = None
    for n in range(150):
        blocks.append(append(log, random.Random(n).randbytes(70_000)))
        if prewriting is not None and prewriting[1].done():
            prewriting[1].result()
            log.complete_preallocation(prewriting[0])
            prewriting = None
        if prewriting is None:
            prewrite = log.take_preallocation_job()
            prewriting = None if prewrite is None else (prewrite, workers.submit(prewrite.run))
        job = log.take_flush_job()
        assert job is not None
        workers.submit(job.run).result()
        log.complete_flush(job)
    workers.shutdown()
    assert all_blocks(log) == blocks
    log.close()
    recovered = Log.open(OsDisk(), str(tmp_path))
    assert all_blocks(recovered) == blocks
    recovered.close()
