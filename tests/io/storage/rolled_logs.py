"""Logs of several segments, and functions that reopen or damage them."""

from copycat.io.storage import Block, Log
from copycat.io.storage.base import LogBase
from copycat.testing.simulator.disk import FaultyDisk
from tests.io.storage.helpers import append, flush, open_log, segments

FAR = LogBase(100, 7, 4711, 9_000)


def rolled_log(disk: FaultyDisk, count: int = 8, *, cache: int = 1 << 20) -> tuple[Log, list[Block]]:
    """A log with a segment of its own for each block of two indices, all durable; terms rise by one each."""
    log = open_log(disk, segment=9_000, cache=cache)
    blocks = [append(log, bytes([n + 1]) * 6000, count=2, term=n + 1) for n in range(count)]
    flush(log)
    return log, blocks


def reopened(disk: FaultyDisk, base: LogBase | None = None) -> Log:
    disk.end_process()
    return open_log(disk, segment=9_000, base=base)


def first_indexes(disk: FaultyDisk) -> list[int]:
    """The first index of every segment file."""
    return [int(path.removesuffix(".log").rpartition("-")[2]) for path in segments(disk)]


def remove_files(log: Log) -> None:
    job = log.take_removal_job()
    assert job is not None
    job.run()
    log.complete_removal(job)
