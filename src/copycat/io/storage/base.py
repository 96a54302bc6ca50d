"""Shared by all logs: the order of blocks, reading, and knowing what is durable.

A block can be read as soon as it is appended, and is durable later. `take_flush` hands all appends since the last flush
to a job, which may run on any thread. Then `flushed`, on the loop's thread, advances `durable_index`. One job runs at a
time. If the log is truncated meanwhile, the job proves less, because its indices may be rewritten.

In memory are the newest records, the terms, and the places of some records: there is no object per old block.

A log may begin after a snapshot instead of at index 1. Its *base* is the position before its first block. The base
moves up when segments are discarded, and when the log is reset.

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
    block_with,
    decode_header,
    encode_record,
    read_chain,
)

SPARSE_BYTES = 64 << 10  # one index entry per this much file: at most this is scanned before the record sought


class RecordCache:
    """The newest records of the log as encoded bytes, which the garbage collector does not look into.

    Contiguous up to the last block. `limit_bytes` None never evicts.
    """

    def __init__(self, limit_bytes: int | None) -> None:
        self.limit_bytes = limit_bytes
        self.size_bytes = 0
        self._firsts = array("Q")
        self._records: list[bytes] = []
        self._head = 0  # blocks before it are evicted and wait to be compacted

    def __len__(self) -> int:
        return len(self._records) - self._head

    @property
    def first_index(self) -> int | None:
        """The first cached index; None if nothing is cached."""
        return self._firsts[self._head] if len(self) else None

    def push(self, first_index: int, record: bytes) -> None:
        self._firsts.append(first_index)
        self._records.append(record)
        self.size_bytes += len(record)

    def newest(self, first_index: int) -> bytes | None:
        """The last record, if its block begins at `first_index`."""
        return self._records[-1] if self._firsts and self._firsts[-1] == first_index else None

    def records_from(self, index: int) -> Iterator[bytes]:
        """The records from the one holding `index`, or from the first that is cached, to the end."""
        return map(self._records.__getitem__, range(max(self._find(index), self._head), len(self._records)))

    def _find(self, index: int) -> int:
        """The position of the block holding `index`; before the head if it is evicted."""
        return bisect_right(self._firsts, index, lo=self._head) - 1

    def evict(self, durable_index: int) -> None:
        """Shrink to the limit, sparing the last block and all that is not durable: those are nowhere else."""
        limit = self.limit_bytes
        if limit is None or self.size_bytes <= limit:
            return
        while self.size_bytes > limit and len(self) > 1 and self._firsts[self._head + 1] - 1 <= durable_index:
            self._drop_head()
        self._compact()

    def discard_before(self, index: int) -> None:
        """Forget the blocks before the one holding `index`, given that the log reaches that far."""
        position = self._find(index)
        while self._head < position:
            self._drop_head()
        self._compact()

    def truncate_after(self, index: int) -> None:
        while len(self) and self._firsts[-1] > index:
            self._firsts.pop()
            self.size_bytes -= len(self._records.pop())

    def clear(self) -> None:
        del self._firsts[:], self._records[:]
        self._head = self.size_bytes = 0

    def _drop_head(self) -> None:
        self.size_bytes -= len(self._records[self._head])
        self._records[self._head] = b""
        self._head += 1

    def _compact(self) -> None:
        if self._head > 1024 and self._head * 2 > len(self._records):
            del self._firsts[: self._head], self._records[: self._head]
            self._head = 0


class IndexSteps:
    """A number that changes at some indices, and holds until the next of them: no object for each."""

    def __init__(self) -> None:
        self._firsts = array("Q")
        self._numbers = array("Q")

    def __len__(self) -> int:
        return len(self._firsts)

    def push(self, first_index: int, number: int) -> None:
        """From this index on it is `number`."""
        self._firsts.append(first_index)
        self._numbers.append(number)

    def at(self, index: int, since: int = 0) -> int:
        """The number at `index`; 0 if none was noted from `since` to there."""
        position = bisect_right(self._firsts, index) - 1
        return self._numbers[position] if position >= 0 and self._firsts[position] >= since else 0

    def truncate_after(self, index: int) -> None:
        while self._firsts and self._firsts[-1] > index:
            self._firsts.pop()
            self._numbers.pop()

    def discard_before(self, index: int) -> None:
        """Forget what no longer holds at `index`."""
        ended = max(0, bisect_right(self._firsts, index) - 1)
        del self._firsts[:ended], self._numbers[:ended]

    def clear(self) -> None:
        del self._firsts[:], self._numbers[:]


# first index, count, term, kind, body size in bytes, chain after, log time: a block without its body
BlockInfo = tuple[int, int, int, int, int, int, int]


class LogBase(msgspec.Struct, frozen=True):
    """A place in a log to stand on: the end of a committed block, and all that the next block must follow.

    `index` is 0 for the beginning of all logs, and then so is everything else. `time` is log time in milliseconds.
    """

    index: int
    term: int
    chain: int
    time: int


ORIGIN = LogBase(0, 0, 0, 0)


class Flush:
    """Work that makes blocks up to `last_index` durable. `run` on any thread, then `Log.flushed` on the loop's."""

    def __init__(self, last_index: int) -> None:
        self.last_index = last_index

    def run(self) -> None:
        """Write and sync. An OSError means the disk has failed: end the process, never run another flush."""


class BaseLog:
    """Blocks in order from `first_index`. Used on one thread, except for the jobs it hands out.

    `base` is where the first block begins. `last_index`, `last_term`, `last_time` and `last_chain` belong to the last
    block, to the base where there is none. `durable_index` is never above `last_index` nor below the base.
    `faulty_from` is the first index once durable and now lost, or None.
    """

    __slots__ = (
        "_cache", "_floor", "_flush", "_flush_cap", "_must_flush", "_terms", "base", "durable_index", "faulty_from",
        "last_chain", "last_index", "last_term", "last_time", "pending_bytes",
    )  # fmt: skip

    def __init__(self, cache_bytes: int | None, base: LogBase) -> None:
        self.base = base
        self.last_index = base.index
        self.last_term = base.term
        self.last_time = base.time
        self.last_chain = base.chain
        self.durable_index = base.index
        self.faulty_from: int | None = None
        self.pending_bytes = 0
        self._must_flush = False  # though nothing was appended
        self._floor = base.index
        self._cache = RecordCache(cache_bytes)
        self._terms = IndexSteps()
        self._flush: Flush | None = None
        self._flush_cap = 0  # the highest index the outstanding flush may prove

    @property
    def first_index(self) -> int:
        """The first index that can be read, or the next to be appended to an empty log."""
        return self.base.index + 1

    @property
    def is_faulty(self) -> bool:
        """Whether blocks once durable were lost: the member must not vote until it is refilled."""
        return self.faulty_from is not None

    @property
    def flushing(self) -> bool:
        return self._flush is not None

    @property
    def needs_flush(self) -> bool:
        """Whether `take_flush` would find work, were none outstanding."""
        return self._must_flush or self.pending_bytes > 0

    def append(self, block: Block) -> None:
        """Add `block` after the last; readable at once. Raises: LogError unless it follows exactly."""
        if block.first_index != self.last_index + 1:
            raise LogError(f"block {block.first_index} does not follow index {self.last_index}")
        if block.chain_before != self.last_chain:
            raise LogError(f"block {block.first_index} follows another log: its chain differs at {self.last_index}")
        if block.term < self.last_term:
            raise LogError(f"block {block.first_index} has term {block.term}, the log has reached {self.last_term}")
        if zlib.crc32(block.body, block.chain_before) != block.chain:
            # Written like this it would look torn or rotten at the next start, and an acknowledged block be lost.
            raise LogError(f"block {block.first_index} carries a chain that is not its body's")
        record = encode_record(block, self.durable_index)
        self._place(block.first_index, record)
        self.pending_bytes += len(record)
        self._remember(block, record)

    def read(self, first_index: int, last_index: int, max_bytes: int) -> list[Block]:
        """Whole blocks from the one holding `first_index` to `last_index`, at least one, about `max_bytes` long.

        Empty if `first_index` is beyond the log. Raises: CorruptionError if a block has rotted on disk; LogError if
        `first_index` was compacted.
        """
        return [block_of(record) for record in self._select(first_index, last_index, max_bytes)]

    def read_records(self, first_index: int, last_index: int, max_bytes: int) -> tuple[bytes, int]:
        """Read as `read` does, but the encoded records joined for the wire, and the last index they reach.

        (b"", first_index - 1) if `first_index` is beyond the log.
        """
        if last_index == self.last_index and (newest := self._cache.newest(first_index)) is not None:
            return newest, last_index  # as nearly always
        records = self._select(first_index, last_index, max_bytes)
        if not records:
            return b"", first_index - 1
        return b"".join(records), decode_header(records[-1], 0, BODY_BYTES_MAX).last_index

    def blocks_info(self) -> Iterator[BlockInfo]:
        """Every block in order, without bodies. The log must not change meanwhile."""
        cached = self._cache.first_index or self.last_index + 1
        for header in chain(self._stored_headers(cached), map(header_of, self._records_from(cached))):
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
        """The term of `index`, which the log or its base holds; 0 for index 0. Raises: LogError outside the log."""
        if index == self.base.index:
            return self.base.term
        if not self.base.index < index <= self.last_index:
            raise self._outside(index)
        return self._terms.at(index)

    def chain_at(self, index: int) -> int:
        """The chain after `index`, which ends a block or is the base; 0 for index 0. Raises: LogError elsewhere."""
        if index == self.last_index:
            return self.last_chain
        return self._block_ending_at(index).chain

    def protect(self, index: int) -> None:
        """Promise that nothing up to `index` is ever truncated, because it is committed. Never lowered."""
        self._floor = max(self._floor, index)

    def truncate_after(self, index: int) -> None:
        """Remove all blocks above `index`, which ends a block or is the base's; nothing if the log ends there.

        Raises: LogError inside a block; InvariantError below the base and what `protect` promised.
        """
        if index >= self.last_index:
            return
        check(index >= self._floor, "committed blocks are never truncated", index, self._floor)
        last = self._block_ending_at(index)
        self._terms.truncate_after(index)
        self._cache.truncate_after(index)
        self.last_index = index
        self.last_term = self.term_at(index)
        self.last_time = last.time
        self.last_chain = last.chain
        self.durable_index = min(self.durable_index, index)
        self._flush_cap = min(self._flush_cap, index)
        self._cut(index)

    def roll(self) -> None:
        """A snapshot is taken of what is there now: keep what follows apart, so that this can go as soon as may be."""

    def discard_before(self, index: int) -> None:
        """Forget what lies wholly before `index`, as far as it is stored apart from the rest: the base moves up.

        The caller guarantees that a durable snapshot covers every index below `index`, and so does the one that would
        be used if that had rotted: it names the *older* of the two that are kept. What is not durable stays whatever
        `index` is; so does the end of the log, and all of a faulty log, which a repair may need.
        """
        index = min(index, self.durable_index + 1)
        if self.is_faulty or index <= self.first_index:
            return
        base = self._drop(index)
        if base.index > self.base.index:
            self.base = base
            self._floor = max(self._floor, base.index)
            self._terms.discard_before(self.first_index)
            self._cache.discard_before(self.first_index)

    def reset(self, base: LogBase) -> None:
        """Void all there is: the log stands on the snapshot that ends at `base`, which is durable, and is empty.

        All up to the base is durable at once, because the snapshot covers it; the files follow with the next flush,
        and a start before that finds the snapshot and does the same. A flush that is out proves nothing any more.

        A faulty log stays faulty, from the base on if not further up: the snapshot has what was lost below it, but the
        member may have acknowledged more than that, and nothing tells how much. `clear_fault` ends it, when the member
        holds again all that its leader had.

        Raises: InvariantError below the base and what `protect` promised.
        """
        check(base.index >= self._floor, "a log is never reset to below what is committed", base.index, self._floor)
        check(base.index >= 1, "a log is reset to the end of a snapshot", base.index)
        self._stand_on(base)
        self._flush_cap = 0
        self.pending_bytes = 0
        if self.faulty_from is not None:
            self.faulty_from = max(self.faulty_from, self.first_index)
        self._void()

    def take_flush(self) -> Flush | None:
        """All pending bytes as one job; None if there are none or a job is outstanding."""
        if self._flush is not None or not (self.pending_bytes or self._must_flush):
            return None
        flush = self._make_flush()
        self._flush = flush
        self._flush_cap = flush.last_index
        self.pending_bytes = 0
        return flush

    def flushed(self, flush: Flush) -> tuple[int, int]:
        """Take note that `flush` ran; returns the durable index and its term, for the core."""
        if flush is not self._flush:
            raise broken("the flush that ends is the one outstanding")
        self._flush = None
        durable = self.durable_index = max(self.durable_index, self._flush_cap)
        if durable > self.last_index:
            raise broken("nothing is durable beyond the log", durable)
        self._cache.evict(durable)
        return durable, self.last_term if durable == self.last_index else self.term_at(durable)

    def close(self) -> None:
        """Close the files. Flushes nothing; no job may be running."""

    def _stand_on(self, base: LogBase) -> None:
        """Be an empty log on this base, in memory."""
        self._terms.clear()
        self._cache.clear()
        self.base = base
        self.last_index = self.durable_index = base.index
        self.last_term = base.term
        self.last_time = base.time
        self.last_chain = base.chain
        self._floor = max(self._floor, base.index)

    def _remember(self, block: Block | Header, record: bytes) -> None:
        if block.term != self.last_term or not len(self._terms):
            self._terms.push(block.first_index, block.term)
        self._cache.push(block.first_index, record)
        self.last_index = block.last_index
        self.last_term = block.term
        self.last_time = block.time
        self.last_chain = block.chain

    def _select(self, first_index: int, last_index: int, max_bytes: int) -> list[bytes]:
        check(first_index >= 1, "reading starts within the log", first_index)
        if first_index < self.first_index:
            raise self._outside(first_index)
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
        """The records from the one holding `index` to the end."""
        if index > self.last_index:
            return
        cached = self._cache.first_index or self.last_index + 1
        if index < cached:
            yield from self._stored_records(index, cached)
        yield from self._cache.records_from(index)

    def _block_ending_at(self, index: int) -> Header:
        """The header of the block that ends at `index`, with its chain; one made up for the base. Raises: LogError."""
        base = self.base
        if index == base.index:
            return Header(0, 0, index, 1, base.term, base.time, 0, 0, 0, base.chain)
        if 0 <= index < base.index:
            raise self._outside(index)
        if base.index < index <= self.last_index:
            header = header_of(next(self._records_from(index)))
            if header.last_index == index:
                return header
        raise LogError(f"index {index} does not end a block of the log, which ends at {self.last_index}")

    def _outside(self, index: int) -> LogError:
        if 0 <= index < self.first_index:
            return LogError(f"index {index} was compacted: the log begins at {self.first_index}, after a snapshot")
        return LogError(f"index {index} is outside the log, which ends at {self.last_index}")

    def _place(self, first_index: int, record: bytes) -> None:
        """Plan where a new record goes."""

    def _cut(self, index: int) -> None:
        """Plan what follows a truncation to `index`."""

    def _drop(self, index: int) -> LogBase:
        """Forget what lies before `index` and can go; where the log begins then."""
        raise NotImplementedError

    def _void(self) -> None:
        """Plan what follows a reset."""

    def _make_flush(self) -> Flush:
        return Flush(self.last_index)

    def _stored_headers(self, stop_index: int) -> Iterator[Header]:
        """The headers of all records that are no longer cached, which are those up to `stop_index`, exclusive."""
        return iter(())

    def _stored_records(self, index: int, stop_index: int) -> Iterator[bytes]:
        """Records no longer cached, from the one holding `index` up to `stop_index`, exclusive."""
        raise NotImplementedError


def header_of(record: bytes) -> Header:
    """The header of a sound record, its chain read rather than computed."""
    header = decode_header(record, 0, BODY_BYTES_MAX)
    header.chain = read_chain(record, HEADER_BYTES + header.body_bytes)
    return header


def block_of(record: bytes) -> Block:
    """The block of a sound record, which is not verified again."""
    header = header_of(record)
    return block_with(header, record[HEADER_BYTES : HEADER_BYTES + header.body_bytes])
