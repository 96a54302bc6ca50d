"""Micro-benchmarks of the log: encoding a block, flushing it, reading it back, and recovering it at startup."""

import shutil
import tempfile
import weakref
import zlib
from collections.abc import Callable
from functools import partial
from typing import Any

from benchmarks.harness.micro import Timer, micro_benchmark, time_with_pyperf
from copycat.io.storage.base import EMPTY_LOG_BASE, BaseLog
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.log import Log
from copycat.io.storage.record import BODY_BYTES_MAX, Block, decode_record, encode_record

COMMAND_BLOCK_KIND = 2  # the block type for commands; the log does not interpret it
COMMAND_BYTES = 130  # the encoded size of a put with a 100-byte value
LARGE_BATCH_SIZE = 256
BLOCKS = 1_000


def next_block(log: BaseLog, commands: int) -> Block:
    """Build a block of `commands` commands that follows the last block of `log`."""
    body = bytes(commands * COMMAND_BYTES)
    chain = zlib.crc32(body, log.last_chain_checksum)
    return Block(
        log.last_index + 1, commands, 1, COMMAND_BLOCK_KIND, log.last_time, 0, log.last_chain_checksum, chain, body
    )


class TemporaryLog:
    """A log on a real disk, in a temporary directory that is deleted when this object is garbage-collected."""

    def __init__(self, **options: Any) -> None:
        self._directory = tempfile.mkdtemp(prefix="copycat-benchmark-")
        self._options = options
        self.log = self.open()
        weakref.finalize(self, close_and_delete, self.log, self._directory)

    def open(self) -> Log:
        """Open the log from its files."""
        return Log.open(OsDisk(), self._directory, **self._options)

    def append(self, commands: int, *, count: int = 1) -> None:
        """Append `count` blocks and flush them together, preallocating file space as a server does."""
        for _ in range(count):
            self.log.append(next_block(self.log, commands))
        prewrite = self.log.take_preallocation_job()
        if prewrite is not None:
            prewrite.run()
            self.log.complete_preallocation(prewrite)
        flush = self.log.take_flush_job()
        if flush is not None:
            flush.run()
            self.log.complete_flush(flush)

    def reopen(self) -> None:
        """Open the log from its files, which runs recovery, and close it again."""
        self.open().close()


def close_and_delete(log: Log, directory: str) -> None:
    """Close a log and delete its directory."""
    log.close()
    shutil.rmtree(directory, ignore_errors=True)


def append_and_flush_timer(commands: int) -> Timer:
    """Create a timer for appending one block and syncing it to disk. The result is per block, not per command."""

    def setup() -> Callable[[], Any]:
        scratch = TemporaryLog()
        scratch.append(1)
        return partial(scratch.append, commands)

    return Timer(setup)


def filled_log(**options: Any) -> TemporaryLog:
    """Create a temporary log that contains `BLOCKS` blocks."""
    scratch = TemporaryLog(**options)
    scratch.append(1, count=BLOCKS)
    return scratch


def read_all_timer(**options: Any) -> Timer:
    """Create a timer for reading every block, as the leader does for a lagging follower."""

    def setup() -> Callable[[], Any]:
        scratch = filled_log(**options)
        return lambda: scratch.log.read_records(1, BLOCKS, 1 << 30)

    return Timer(setup, BLOCKS)


def setup_recovery() -> Callable[[], Any]:
    """Create a filled log, and return a function that reopens it."""
    return filled_log().reopen


def encode_timer(commands: int) -> Timer:
    return Timer(lambda: partial(encode_record, next_block(BaseLog(None, EMPTY_LOG_BASE), commands), 0))


def decode_timer(commands: int) -> Timer:
    record = encode_record(next_block(BaseLog(None, EMPTY_LOG_BASE), commands), 0)
    return Timer(lambda: partial(decode_record, record, 0, BODY_BYTES_MAX))


TIMERS = {
    "encode a block of 1 command": encode_timer(1),
    f"encode a block of {LARGE_BATCH_SIZE} commands": encode_timer(LARGE_BATCH_SIZE),
    "decode a block of 1 command": decode_timer(1),
    f"decode a block of {LARGE_BATCH_SIZE} commands": decode_timer(LARGE_BATCH_SIZE),
    "append and flush a block of 1 command": append_and_flush_timer(1),
    f"append and flush a block of {LARGE_BATCH_SIZE} commands": append_and_flush_timer(LARGE_BATCH_SIZE),
    "read a block from memory": read_all_timer(),
    "read a block from disk": read_all_timer(cache_size=0),
    "recover a block": Timer(setup_recovery, BLOCKS),
}

BENCHMARK = micro_benchmark(
    "storage", "Microseconds for one block; flushes wait for the disk that holds temporary files.", TIMERS
)

if __name__ == "__main__":
    time_with_pyperf("benchmarks.cases.micro.storage", TIMERS)
