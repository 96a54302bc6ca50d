"""Tests of flushes that fail because the disk is full or the operating system refuses an operation.

The log plans the flush again in new files, and loses no acknowledged block.
"""

import errno
import os
import random
from functools import partial

import pytest

from copycat.io.storage.base import FlushJob
from copycat.io.storage.disk import TRANSIENT_ERROR_ADVICE, is_disk_full_error, is_transient_error
from copycat.io.storage.log import Log
from copycat.io.storage.segment import SEGMENT_HEADER_BYTES
from copycat.testing.simulator.disk import FaultyDisk
from tests.io.storage.helpers import all_blocks, append, base_after, flush, make_disk, open_log

SEGMENT = SEGMENT_HEADER_BYTES + 4_000  # four blocks of a test


def fail(disk: FaultyDisk, log: Log, room: int) -> bool:
    """Flush with only so much room on the disk; whether it was too little."""
    disk.free_bytes = room
    job = log.take_flush_job()
    assert job is not None
    try:
        job.run()
    except OSError as error:
        if not is_disk_full_error(error):
            raise
        log.requeue_failed_flush(job)
        return True
    finally:
        disk.free_bytes = None
    log.complete_flush(job)
    return False


@pytest.mark.parametrize("blocks", [1, 3, 12], ids=["one block", "some", "several segments"])
def test_log_recovers_when_disk_space_runs_out_at_any_point_in_a_flush(blocks: int) -> None:
    room, lacked = 0, True
    while lacked:
        disk = make_disk()
        log = open_log(disk, segment=SEGMENT, cache=1 << 10)
        held = [append(log, bytes([number]) * 900) for number in range(3)]
        flush(log)
        held += [append(log, bytes([number]) * 900) for number in range(3, 3 + blocks)]
        lacked = fail(disk, log, room)
        assert log.durable_index == (3 if lacked else 3 + blocks)
        assert all_blocks(log) == held
        held.append(append(log, b"later"))
        assert flush(log) == (4 + blocks, 1)
        assert all_blocks(log) == held
        disk.crash(random.Random(room), kept=0.0)
        again = open_log(disk, segment=SEGMENT)
        assert (again.is_faulty, again.torn_path, all_blocks(again)) == (False, None, held)
        room += 700
    assert room > 700


def refuse_after(left: list[int], number: int, operation: str) -> None:
    """Raise once so many operations are done, writes and syncs aside."""
    if operation not in ("write", "sync"):
        left[0] -= 1
        if left[0] < 0:
            raise OSError(number, os.strerror(number))


@pytest.mark.parametrize("number", [errno.EMFILE, errno.EACCES, errno.ENOENT, errno.ENOMEM])
def test_log_recovers_from_a_transient_os_error_at_any_step_of_a_flush(number: int) -> None:
    """Each operation of a flush over several segments fails in turn, except for writes and syncs of files."""
    refused = 0
    while True:
        disk = make_disk()
        log = open_log(disk, segment=SEGMENT, cache=1 << 10)
        held = [append(log, bytes([number]) * 900) for number in range(3)]
        flush(log)
        held += [append(log, bytes([number]) * 900) for number in range(3, 12)]
        job = log.take_flush_job()

        disk.delay = partial(refuse_after, [refused], number)
        assert job is not None
        try:
            job.run()
        except OSError:
            pass
        else:
            break
        disk.delay = None
        log.requeue_failed_flush(job)
        assert log.durable_index == 3
        held.append(append(log, b"later"))
        assert flush(log) == (13, 1)
        assert all_blocks(log) == held
        disk.crash(random.Random(refused), kept=0.0)
        again = open_log(disk, segment=SEGMENT)
        assert (again.is_faulty, again.torn_path, all_blocks(again)) == (False, None, held)
        refused += 1
    assert refused > 5


@pytest.mark.parametrize("operation", ["write", "sync"])
@pytest.mark.parametrize("number", sorted(TRANSIENT_ERROR_ADVICE))
def test_only_disk_full_is_transient_among_write_and_sync_errors(number: int, operation: str) -> None:
    disk = make_disk()
    log = open_log(disk)
    append(log)
    job = log.take_flush_job()
    assert job is not None

    def refuse(step: str) -> None:
        if step == operation:
            raise OSError(number, os.strerror(number))

    disk.delay = refuse
    with pytest.raises(OSError) as caught:
        job.run()
    assert is_transient_error(caught.value) == (operation == "write" and is_disk_full_error(caught.value))


@pytest.mark.long
def test_crash_while_the_disk_is_full_preserves_all_durable_blocks() -> None:
    for seed in range(60):
        chooser = random.Random(seed)
        disk = make_disk()
        log = open_log(disk, segment=SEGMENT)
        held = []
        for _ in range(8):
            held += [append(log, chooser.randbytes(900)) for _ in range(chooser.randint(1, 6))]
            while chooser.random() < 0.5 and log.needs_flush and fail(disk, log, chooser.randrange(9_000)):
                pass
            if chooser.random() < 0.3 and log.last_index > log.durable_index:
                log.truncate_after(log.durable_index)
                del held[log.durable_index :]
        durable = log.durable_index
        disk.crash(chooser)
        again = open_log(disk, segment=SEGMENT)
        assert not again.is_faulty
        assert all_blocks(again)[:durable] == held[:durable]


def test_log_reset_is_persisted_after_its_first_flush_hits_a_full_disk() -> None:
    disk = make_disk()
    log = open_log(disk)
    blocks = [append(log) for _ in range(5)]
    flush(log)
    base = base_after(blocks[-1])
    log.reset(type(base)(9, 2, 7, 99))
    assert fail(disk, log, 100)
    later = append(log, term=2)
    flush(log)
    disk.crash(random.Random(1), kept=0.0)
    again = open_log(disk, base=log.base)
    assert (again.first_index, all_blocks(again)) == (10, [later])


def test_preallocation_tolerates_enospc_and_edquot(monkeypatch: pytest.MonkeyPatch) -> None:
    for number in (errno.ENOSPC, errno.EDQUOT):
        disk = make_disk()
        log = open_log(disk)
        append(log)
        flush(log)
        job = log.take_preallocation_job()
        assert job is not None

        def refuse(*_: object, number: int = number) -> None:
            raise OSError(number, os.strerror(number))

        with monkeypatch.context() as patch:
            patch.setattr(disk, "write", refuse)
            job.run()
        log.complete_preallocation(job)
        append(log)
        assert flush(log) == (2, 1)


def test_flush_is_never_retried_after_an_io_error() -> None:
    disk = make_disk()
    log = open_log(disk)
    append(log)
    disk.fail_syncs = True
    job = log.take_flush_job()
    assert isinstance(job, FlushJob)
    with pytest.raises(OSError, match="Input/output"):
        job.run()
    with pytest.raises(Exception, match="never retried"):
        job.run()
