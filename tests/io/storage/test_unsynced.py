"""Tests of flushes that write their records but skip the sync."""

from random import Random

import pytest

from copycat.io.storage.log import Log
from copycat.testing.simulator.disk import FaultyDisk, PowerFailure
from tests.io.storage.helpers import next_block


def log_with_unsynced_blocks(count: int) -> tuple[FaultyDisk, Log]:
    disk = FaultyDisk()
    disk.make_directory("data")
    log = Log.open(disk, "data")
    for _ in range(count):
        log.append(next_block(log, bytes(3000)))
        job = log.take_flush_job()
        assert job is not None
        job.syncs = False
        job.run()
        assert log.complete_flush(job) == (log.last_index, log.last_term)
    assert log.durable_index == 0
    return disk, log


def test_lost_unsynced_blocks_are_a_torn_write_and_no_fault() -> None:
    for seed in range(10):
        disk, _ = log_with_unsynced_blocks(6)
        disk.crash(Random(seed), kept=0.5)
        assert not Log.open(disk, "data").is_faulty


def test_flush_now_syncs_blocks_that_were_only_written() -> None:
    disk, log = log_with_unsynced_blocks(2)
    log.flush_now()
    disk.crash(Random(0), kept=0)
    assert Log.open(disk, "data").last_index == log.durable_index == 2


@pytest.mark.parametrize("steps", range(7))
def test_unsynced_blocks_survive_a_kill_during_the_retry_after_a_full_disk(steps: int) -> None:
    disk, log = log_with_unsynced_blocks(2)
    log.append(next_block(log, bytes(3000)))
    disk.free_bytes = 10
    job = log.take_flush_job()
    assert job is not None
    with pytest.raises(OSError, match="No space"):
        job.run()
    log.requeue_failed_flush(job)
    disk.heal()
    disk.stop_after = steps
    with pytest.raises(PowerFailure):
        log.flush_now()
    disk.end_process()
    assert Log.open(disk, "data").last_index >= 2
