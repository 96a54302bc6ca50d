"""Tests of reading blocks from the log: limits, uncached blocks, and corruption after the write."""

import random
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from copycat.errors import InvariantError, LogError
from copycat.io.storage.base import BaseLog
from copycat.io.storage.memory import MemoryLog
from copycat.io.storage.record import HEADER_BYTES
from copycat.testing.simulator.disk import FaultyDisk, FaultyFile
from tests.io.storage.helpers import (
    DIRECTORY,
    all_blocks,
    append,
    chain_checksum_at,
    flush,
    make_disk,
    open_log,
)


@pytest.fixture(params=["disk", "memory"])
def log(request: pytest.FixtureRequest) -> BaseLog:
    """Five blocks of two indices, each record 1000 bytes; on disk only the newest is still cached."""
    log = open_log(make_disk(), cache=1) if request.param == "disk" else MemoryLog()
    for n in range(5):
        append(log, bytes([n]) * (1000 - HEADER_BYTES - 4), count=2)
        flush(log)
    return log


@pytest.mark.parametrize(
    ("first", "last", "limit", "expected"),
    [
        (1, 10, 999, [1]),
        (1, 10, 1000, [1]),
        (1, 10, 1001, [1]),
        (1, 10, 1999, [1]),
        (1, 10, 2000, [1, 3]),
        (1, 4, 9999, [1, 3]),
        (1, 5, 9999, [1, 3]),
        (1, 6, 9999, [1, 3, 5]),
        (2, 1, 9999, [1]),
        (2, 9, 9999, [1, 3, 5, 7]),
        (8, 10, 9999, [7, 9]),
        (9, 10, 9999, [9]),
        (10, 10, 1, [9]),
        (11, 20, 9999, []),
    ],
)
def test_read_stops_at_the_index_and_byte_limits(
    log: BaseLog, first: int, last: int, limit: int, expected: list[int]
) -> None:
    assert [block.first_index for block in log.read(first, last, limit)] == expected
    records, reached = log.read_records(first, last, limit)
    assert len(records) == 1000 * len(expected)
    assert reached == (expected[-1] + 1 if expected else first - 1)


def test_read_before_the_first_index_raises_invariant_error(log: BaseLog) -> None:
    with pytest.raises(InvariantError, match="reading starts within the log"):
        log.read(0, 5, 100)


def test_term_at_and_chain_at_reject_indices_outside_the_log(log: BaseLog) -> None:
    assert (log.term_at(0), log.term_at(10), chain_checksum_at(log, 0), chain_checksum_at(log, 10)) == (
        0,
        1,
        0,
        log.last_chain_checksum,
    )
    for index in (-1, 11):
        with pytest.raises(LogError, match=f"index {index} is outside the log, which ends at 10"):
            log.term_at(index)
        with pytest.raises(LogError, match=f"index {index} does not end a block"):
            chain_checksum_at(log, index)
    with pytest.raises(LogError, match="index 3 does not end a block"):
        chain_checksum_at(log, 3)


def test_blocks_info_lists_the_metadata_of_every_block(log: BaseLog) -> None:
    blocks = all_blocks(log)
    assert list(log.iter_block_info()) == [
        (b.first_index, b.count, b.term, b.kind, b.size, b.chain, b.time) for b in blocks
    ]
    assert list(MemoryLog().iter_block_info()) == []


def test_read_from_the_middle_of_a_segment_does_not_scan_from_its_start() -> None:
    disk = make_disk()
    log = open_log(disk, segment=1 << 20, cache=1)
    blocks = [append(log, random.Random(n).randbytes(n * 37 % 9000)) for n in range(200)]
    flush(log)
    log.close()
    log = open_log(disk, segment=1 << 20, cache=1)
    with counted_reading(disk) as sizes:
        for index in (150, 20, 199, 1):
            sizes.clear()
            assert log.read(index, index, 1) == [blocks[index - 1]]
            assert sum(sizes) <= 4 * (64 << 10)
    assert all_blocks(log) == blocks


def test_blocks_info_does_not_read_large_block_bodies() -> None:
    disk = make_disk()
    log = open_log(disk, cache=1)
    blocks = [append(log, random.Random(n).randbytes(100_000 + n)) for n in range(20)]
    flush(log)
    with counted_reading(disk) as sizes:
        assert [info[5] for info in log.iter_block_info()] == [block.chain for block in blocks]
    assert sum(sizes) < sum(block.size for block in blocks) / 4


@contextmanager
def counted_reading(disk: FaultyDisk) -> Iterator[list[int]]:
    """The sizes of what is read from files meanwhile."""
    sizes: list[int] = []
    kind = type(disk.open(f"{DIRECTORY}/{disk.list(DIRECTORY)[0]}"))
    honest = kind.read

    def counting(file: FaultyFile, offset: int, length: int) -> bytes:
        data = honest(file, offset, length)
        sizes.append(len(data))
        return data

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kind, "read", counting)
        yield sizes
