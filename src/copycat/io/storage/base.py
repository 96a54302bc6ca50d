"""The logic that the disk log and the memory log share: appending, reading, and tracking which blocks are durable.

A block can be read as soon as it is appended, and becomes durable later. `take_flush_job` returns a job that writes
everything appended since the last flush, and that may run on any thread. Afterwards `complete_flush`, called on the
event-loop thread, advances `durable_index`. Only one flush runs at a time. If the log is truncated during a flush, the
flush counts only up to the truncation point, because the indices after it may be rewritten.

Memory holds the most recent records, the terms, and the file offsets of some records. There is no object per old block.

A log may start after a snapshot instead of at index 1. Its *base* is the position just before its first block. The base
advances when segments are discarded, and when the log is reset.

Source: protocol §1, §1.7; docs/decisions/0007-the-block-is-the-unit.md, 0008-flushing-beside-the-loop.md.
"""

import zlib
from array import array
from bisect import bisect_right
from collections.abc import Iterator
from itertools import chain

import msgspec

from copycat.errors import LogError, broken, check
from copycat.io.storage.record import (
    BODY_BYTES_MAX,
    HEADER_BYTES,
    Block,
    Header,
    block_from_header,
    decode_header,
    encode_record,
    read_chain_checksum,
)

# The offset index has one entry per this many bytes of a segment, so a lookup scans at most this many bytes.
SPARSE_INDEX_INTERVAL_BYTES = 64 << 10


class RecordCache:
    """An in-memory cache of the most recent log records, contiguous up to the last block.

    The records are stored as encoded bytes, which the garbage collector does not traverse.

    Args:
        limit_bytes: The size above which old records are evicted. None disables eviction.
    """

    def __init__(self, limit_bytes: int | None) -> None:
        self.limit_bytes = limit_bytes
        self.size_bytes = 0
        self._first_indices = array("Q")
        self._records: list[bytes] = []
        self._oldest_cached_position = 0  # records before this position are evicted, but not yet removed from the list

    def __len__(self) -> int:
        return len(self._records) - self._oldest_cached_position

    @property
    def first_index(self) -> int | None:
        """The first log index in the cache, or None if the cache is empty."""
        return self._first_indices[self._oldest_cached_position] if len(self) else None

    def push(self, first_index: int, record: bytes) -> None:
        self._first_indices.append(first_index)
        self._records.append(record)
        self.size_bytes += len(record)

    def last_record_if_starts_at(self, first_index: int) -> bytes | None:
        """Return the last cached record if its block starts at `first_index`, and otherwise None."""
        return self._records[-1] if self._first_indices and self._first_indices[-1] == first_index else None

    def records_from(self, index: int) -> Iterator[bytes]:
        """Iterate over the cached records, starting with the record that contains `index`.

        If that record has been evicted, the iteration starts with the oldest cached record.
        """
        return map(
            self._records.__getitem__,
            range(max(self._find_position(index), self._oldest_cached_position), len(self._records)),
        )

    def _find_position(self, index: int) -> int:
        """Return the list position of the record that contains log index `index`.

        If that record was evicted, return the position just before the oldest cached record.
        """
        return bisect_right(self._first_indices, index, lo=self._oldest_cached_position) - 1

    def evict(self, durable_index: int) -> None:
        """Evict the oldest records until the cache fits its size limit.

        The last record is never evicted. Nor is a record that is not yet durable, because the cache has its only copy.
        """
        limit = self.limit_bytes
        if limit is None or self.size_bytes <= limit:
            return
        while (
            self.size_bytes > limit
            and len(self) > 1
            and self._first_indices[self._oldest_cached_position + 1] - 1 <= durable_index
        ):
            self._evict_oldest()
        self._compact()

    def discard_before(self, index: int) -> None:
        """Drop the records that precede the record containing `index`. The log must extend at least to `index`."""
        position = self._find_position(index)
        while self._oldest_cached_position < position:
            self._evict_oldest()
        self._compact()

    def truncate_after(self, index: int) -> None:
        while len(self) and self._first_indices[-1] > index:
            self._first_indices.pop()
            self.size_bytes -= len(self._records.pop())

    def clear(self) -> None:
        del self._first_indices[:], self._records[:]
        self._oldest_cached_position = self.size_bytes = 0

    def _evict_oldest(self) -> None:
        self.size_bytes -= len(self._records[self._oldest_cached_position])
        self._records[self._oldest_cached_position] = b""
        self._oldest_cached_position += 1

    def _compact(self) -> None:
        if self._oldest_cached_position > 1024 and self._oldest_cached_position * 2 > len(self._records):
            del self._first_indices[: self._oldest_cached_position], self._records[: self._oldest_cached_position]
            self._oldest_cached_position = 0


class IndexRangeMap:
    """A compact map from ranges of log indices to numbers, such as terms or file offsets.

    Each entry applies from its first index up to the next entry. The entries are stored in arrays, not as objects.
    """

    def __init__(self) -> None:
        self._first_indices = array("Q")
        self._values = array("Q")

    def __len__(self) -> int:
        return len(self._first_indices)

    def push(self, first_index: int, number: int) -> None:
        """Map `first_index` and all later indices to `number`."""
        self._first_indices.append(first_index)
        self._values.append(number)

    def value_at(self, index: int, since: int = 0) -> int:
        """Return the number for the range that contains `index`, or 0 if there is none or it starts before `since`."""
        position = bisect_right(self._first_indices, index) - 1
        return self._values[position] if position >= 0 and self._first_indices[position] >= since else 0

    def truncate_after(self, index: int) -> None:
        while self._first_indices and self._first_indices[-1] > index:
            self._first_indices.pop()
            self._values.pop()

    def discard_before(self, index: int) -> None:
        """Drop the entries whose ranges end before `index`."""
        ended = max(0, bisect_right(self._first_indices, index) - 1)
        del self._first_indices[:ended], self._values[:ended]

    def clear(self) -> None:
        del self._first_indices[:], self._values[:]


# A block without its body: first index, count, term, kind, body size in bytes, checksum chain, and log time.
BlockInfo = tuple[int, int, int, int, int, int, int]


class LogBase(msgspec.Struct, frozen=True):
    """The log position just before a log's first entry: the end of a committed block, usually where a snapshot ends.

    All fields are 0 for a log that starts at index 1.

    Attributes:
        index: The last index of the block.
        term: The term of the block.
        chain: The running CRC-32 of all block bodies up to and including this block.
        time: The log time of the block, in milliseconds.
    """

    index: int
    term: int
    chain: int
    time: int


EMPTY_LOG_BASE = LogBase(0, 0, 0, 0)


class FlushJob:
    """A job that makes the log durable up to `last_index`.

    Call `run` on any thread, and then `BaseLog.complete_flush` on the event-loop thread.

    Attributes:
        syncs: Whether to sync the records. If this is cleared before `run`, they survive the process but not a power
            loss, and become durable with the next job that syncs.
    """

    syncs = True

    def __init__(self, last_index: int) -> None:
        self.last_index = last_index

    def run(self) -> None:
        """Write the pending records and sync them to disk.

        Raises:
            OSError: If the write fails. Unless the error is transient, such as a full disk, the disk has failed: the
                process must exit without running another flush.
        """


class BaseLog:
    """The base class of the Raft log: a sequence of blocks that starts at `first_index`.

    A log is used on a single thread. Only the jobs that it returns may run on other threads.

    Attributes:
        base: The position just before the first block.
        last_index: The last index of the last block. In an empty log, this and the next three values come from `base`.
        last_term: The term of the last block.
        last_time: The log time of the last block.
        last_chain_checksum: The running checksum after the last block.
        durable_index: The highest index that is known to be on disk, between `base.index` and `last_index`.
        written_index: The last index of the latest flush that skipped its sync, or 0.
        faulty_from: The first index that was once durable and has been lost, or None.
    """

    __slots__ = (
        "_cache",
        "_committed_index",
        "_flush_in_flight",
        "_flush_target_index",
        "_is_flush_forced",
        "_term_by_index",
        "base",
        "durable_index",
        "faulty_from",
        "last_chain_checksum",
        "last_index",
        "last_term",
        "last_time",
        "unflushed_bytes",
        "written_index",
    )  # fmt: skip

    def __init__(self, cache_bytes: int | None, base: LogBase) -> None:
        self.base = base
        self.last_index = base.index
        self.last_term = base.term
        self.last_time = base.time
        self.last_chain_checksum = base.chain
        self.durable_index = base.index
        self.written_index = 0
        self.faulty_from: int | None = None
        self.unflushed_bytes = 0
        self._is_flush_forced = False  # a flush is needed even if nothing was appended
        self._committed_index = base.index
        self._cache = RecordCache(cache_bytes)
        self._term_by_index = IndexRangeMap()
        self._flush_in_flight: FlushJob | None = None
        self._flush_target_index = 0  # the highest index that the flush in flight can make durable

    @property
    def first_index(self) -> int:
        """The first index that can be read, or the next index to be appended if the log is empty."""
        return self.base.index + 1

    @property
    def is_faulty(self) -> bool:
        """Whether the log has lost durable blocks. If so, the member must not vote until it has caught up."""
        return self.faulty_from is not None

    @property
    def is_flushing(self) -> bool:
        return self._flush_in_flight is not None

    @property
    def needs_flush(self) -> bool:
        """Whether the log has changes that have not yet been passed to a flush job."""
        return self._is_flush_forced or self.unflushed_bytes > 0

    def append(self, block: Block) -> None:
        """Append `block` to the log. It can be read immediately, and becomes durable with the next flush.

        Raises:
            LogError: If the block's index, term or checksum does not continue the log.
        """
        if block.first_index != self.last_index + 1:
            raise LogError(f"block {block.first_index} does not follow index {self.last_index}")
        if block.chain_before != self.last_chain_checksum:
            raise LogError(f"block {block.first_index} follows another log: its chain differs at {self.last_index}")
        if block.term < self.last_term:
            raise LogError(f"block {block.first_index} has term {block.term}, the log has reached {self.last_term}")
        if zlib.crc32(block.body, block.chain_before) != block.chain:
            # Recovery would treat this block as torn or corrupt, and an acknowledged block would be lost.
            raise LogError(f"block {block.first_index} has a checksum that does not match its body")
        record = encode_record(block, self.durable_index)
        self._queue_disk_append(block.first_index, record)
        self.unflushed_bytes += len(record)
        self._add_to_memory(block, record)

    def read(self, first_index: int, last_index: int, max_bytes: int) -> list[Block]:
        """Return whole blocks, from the block that contains `first_index` up to `last_index`, within about `max_bytes`.

        The result has at least one block, unless `first_index` is past the end of the log.

        Raises:
            CorruptionError: If a block is corrupt on disk.
            LogError: If `first_index` has been compacted.
        """
        return [
            decode_trusted_block(record)
            for record in self._read_records_within_limit(first_index, last_index, max_bytes)
        ]

    def read_records(self, first_index: int, last_index: int, max_bytes: int) -> tuple[bytes, int]:
        """Read blocks like `read`, but return them as concatenated encoded records, ready to be sent.

        Returns:
            The bytes and the last index that they contain, or `(b"", first_index - 1)` if `first_index` is past the end
            of the log.
        """
        if last_index == self.last_index and (newest := self._cache.last_record_if_starts_at(first_index)) is not None:
            return newest, last_index  # the common case
        records = self._read_records_within_limit(first_index, last_index, max_bytes)
        if not records:
            return b"", first_index - 1
        return b"".join(records), decode_header(records[-1], 0, BODY_BYTES_MAX).last_index

    def iter_block_info(self) -> Iterator[BlockInfo]:
        """Yield the header fields of every block, in order. The log must not change during the iteration."""
        cached = self._cache.first_index or self.last_index + 1
        for header in chain(self._read_evicted_headers(cached), map(decode_trusted_header, self._records_from(cached))):
            yield (
                header.first_index,
                header.count,
                header.term,
                header.kind,
                header.body_bytes,
                header.chain,
                header.time,
            )

    def term_at(self, index: int) -> int:
        """Return the term of the entry at `index`, which may range from `first_index - 1` to `last_index`.

        Index 0 has term 0.

        Raises:
            LogError: If `index` is outside that range.
        """
        if index == self.base.index:
            return self.base.term
        if not self.base.index < index <= self.last_index:
            raise self._out_of_range_error(index)
        return self._term_by_index.value_at(index)

    def mark_committed(self, index: int) -> None:
        """Mark the entries up to `index` as committed, so that truncating them is an error.

        A lower index than in an earlier call has no effect.
        """
        self._committed_index = max(self._committed_index, index)

    def truncate_after(self, index: int) -> None:
        """Remove all entries after `index`, which must be the last index of a block, or `first_index - 1`.

        Raises:
            LogError: If `index` is in the middle of a block.
            InvariantError: If `index` is below `first_index - 1`, or below an index passed to `mark_committed`.
        """
        if index >= self.last_index:
            return
        check(index >= self._committed_index, "committed blocks are never truncated", index, self._committed_index)
        last = self._header_of_block_ending_at(index)
        self._term_by_index.truncate_after(index)
        self._cache.truncate_after(index)
        self.last_index = index
        self.last_term = self.term_at(index)
        self.last_time = last.time
        self.last_chain_checksum = last.chain
        self.durable_index = min(self.durable_index, index)
        self._flush_target_index = min(self._flush_target_index, index)
        self._queue_disk_truncation(index)

    def roll_segment(self) -> None:
        """Make the next record start a new segment file, so that the current file can be deleted after a snapshot."""

    def discard_before(self, index: int) -> None:
        """Compact the log by discarding the segment files that lie entirely before `index`.

        An in-memory log discards whole blocks instead. Blocks that are not durable, and the end of the log, are never
        discarded. Nothing is discarded while `is_faulty` is true, because a repair may need the old entries.

        The caller guarantees that both retained snapshots are durable and cover every index below `index`. The older
        snapshot can then still be used if the newer snapshot is corrupt.
        """
        index = min(index, self.durable_index + 1)
        if self.is_faulty or index <= self.first_index:
            return
        base = self._discard_storage_before(index)
        if base.index > self.base.index:
            self.base = base
            self._committed_index = max(self._committed_index, base.index)
            self._term_by_index.discard_before(self.first_index)
            self._cache.discard_before(self.first_index)

    def reset(self, base: LogBase) -> None:
        """Discard the whole log, and restart it empty after the durable snapshot that ends at `base`.

        Everything up to `base` is durable immediately, because the snapshot covers it. The files are updated by the
        next flush. If the member restarts before then, recovery finds the snapshot and resets the log again. A flush
        that is in flight no longer advances `durable_index`.

        If the log has lost durable entries, `is_faulty` stays true: the snapshot restores only the entries up to
        `base`, and the member may have acknowledged later entries too. `clear_fault` is called once the member has
        caught up with its leader.

        Raises:
            InvariantError: If `base` is before the start of the log, or below an index passed to `mark_committed`.
        """
        check(
            base.index >= self._committed_index,
            "a log is never reset to below what is committed",
            base.index,
            self._committed_index,
        )
        check(base.index >= 1, "a log is reset to the end of a snapshot", base.index)
        self._reset_in_memory(base)
        self._flush_target_index = 0
        self.unflushed_bytes = 0
        if self.faulty_from is not None:
            self.faulty_from = max(self.faulty_from, self.first_index)
        self._queue_disk_reset()

    def take_flush_job(self) -> FlushJob | None:
        """Return a job that writes all pending changes, or None if there are none or a flush is already in flight."""
        if self._flush_in_flight is not None or not (self.unflushed_bytes or self._is_flush_forced):
            return None
        flush = self._make_flush_job()
        self._flush_in_flight = flush
        self._flush_target_index = flush.last_index
        self.unflushed_bytes = 0
        return flush

    def complete_flush(self, flush: FlushJob) -> tuple[int, int]:
        """Record that `flush` has finished, and return the highest stored index and its term for the Raft core."""
        if flush is not self._flush_in_flight:
            raise broken("the completed flush is the flush in progress")
        self._flush_in_flight = None
        if not flush.syncs:
            written = self.written_index = flush.last_index
            return written, self.last_term if written == self.last_index else self.term_at(written)
        durable = self.durable_index = max(self.durable_index, self._flush_target_index)
        if durable > self.last_index:
            raise broken("nothing is durable beyond the log", durable)
        self._cache.evict(durable)
        return durable, self.last_term if durable == self.last_index else self.term_at(durable)

    def request_sync(self) -> None:
        """Make `take_flush_job` return a job even if nothing is appended, if an earlier job has skipped its sync."""
        if self.durable_index < self.written_index:
            self._is_flush_forced = True

    def flush_now(self) -> None:
        """Make the whole log durable on the calling thread. No job may be in flight. Errors of the job propagate."""
        self.request_sync()
        if (flush := self.take_flush_job()) is not None:
            flush.run()
            self.complete_flush(flush)

    def close(self) -> None:
        """Close the log's files without flushing. No job may be running."""

    def _reset_in_memory(self, base: LogBase) -> None:
        """Reset the in-memory state to an empty log that starts after `base`."""
        self._term_by_index.clear()
        self._cache.clear()
        self.base = base
        self.last_index = self.durable_index = base.index
        self.last_term = base.term
        self.last_time = base.time
        self.last_chain_checksum = base.chain
        self._committed_index = max(self._committed_index, base.index)

    def _add_to_memory(self, block: Block | Header, record: bytes) -> None:
        if block.term != self.last_term or not len(self._term_by_index):
            self._term_by_index.push(block.first_index, block.term)
        self._cache.push(block.first_index, record)
        self.last_index = block.first_index + block.count - 1
        self.last_term = block.term
        self.last_time = block.time
        self.last_chain_checksum = block.chain

    def _read_records_within_limit(self, first_index: int, last_index: int, max_bytes: int) -> list[bytes]:
        check(first_index >= 1, "reading starts within the log", first_index)
        if first_index < self.first_index:
            raise self._out_of_range_error(first_index)
        records: list[bytes] = []
        size = 0
        for record in self._records_from(first_index):
            size += len(record)
            if records and (size > max_bytes or decode_header(record, 0, BODY_BYTES_MAX).last_index > last_index):
                break
            records.append(record)
            if size >= max_bytes:
                break
        return records

    def _records_from(self, index: int) -> Iterator[bytes]:
        """Yield the encoded records from the record that contains `index` to the end of the log."""
        if index > self.last_index:
            return
        cached = self._cache.first_index or self.last_index + 1
        if index < cached:
            yield from self._read_evicted_records(index, cached)
        yield from self._cache.records_from(index)

    def _header_of_block_ending_at(self, index: int) -> Header:
        """Return the header of the block that ends at `index`.

        The block just before `first_index` is not in the log, so a header for it is built from `base`.

        Raises:
            LogError: If no block in the log ends at `index`.
        """
        base = self.base
        if index == base.index:
            return Header(0, 0, index, 1, base.term, base.time, 0, 0, 0, base.chain)
        if 0 <= index < base.index:
            raise self._out_of_range_error(index)
        if base.index < index <= self.last_index:
            header = decode_trusted_header(next(self._records_from(index)))
            if header.last_index == index:
                return header
        raise LogError(f"index {index} does not end a block of the log, which ends at {self.last_index}")

    def _out_of_range_error(self, index: int) -> LogError:
        if 0 <= index < self.first_index:
            return LogError(f"index {index} was compacted: the log begins at {self.first_index}, after a snapshot")
        return LogError(f"index {index} is outside the log, which ends at {self.last_index}")

    def _queue_disk_append(self, first_index: int, record: bytes) -> None:
        """Assign a new record its location on disk. The base implementation does nothing."""

    def _queue_disk_truncation(self, index: int) -> None:
        """Queue the file changes for a truncation after `index`. The base implementation does nothing."""

    def _discard_storage_before(self, index: int) -> LogBase:
        """Discard as much of the log before `index` as possible, and return the position just before what remains."""
        raise NotImplementedError

    def _queue_disk_reset(self) -> None:
        """Queue the file changes for a reset of the log. The base implementation does nothing."""

    def _make_flush_job(self) -> FlushJob:
        return FlushJob(self.last_index)

    def _read_evicted_headers(self, stop_index: int) -> Iterator[Header]:
        """Yield the headers of the records before `stop_index`, which have been evicted from the cache."""
        return iter(())

    def _read_evicted_records(self, index: int, stop_index: int) -> Iterator[bytes]:
        """Yield evicted records from disk, from the record that contains `index` up to but excluding `stop_index`."""
        raise NotImplementedError


def decode_trusted_header(record: bytes) -> Header:
    """Decode the header of a record that is known to be valid, reading its stored checksum without verifying it."""
    header = decode_header(record, 0, BODY_BYTES_MAX)
    header.chain = read_chain_checksum(record, HEADER_BYTES + header.body_bytes)
    return header


def decode_trusted_block(record: bytes) -> Block:
    """Decode a record that is known to be valid into a block, without verifying its body again."""
    header = decode_trusted_header(record)
    return block_from_header(header, record[HEADER_BYTES : HEADER_BYTES + header.body_bytes])
