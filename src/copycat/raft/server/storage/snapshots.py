"""Takes snapshots of the replicated state, sends them to lagging members, and receives them from the leader.

A snapshot captures the state between two log blocks. The event loop encodes the captured state a few chunks at a time,
so that it is never blocked for long. A worker thread writes the chunks to disk.

The log is retained back to the second-newest snapshot, in case the newest snapshot turns out to be corrupt.

A snapshot can fail because the state cannot be encoded, or because of a transient error such as a full disk. The member
then keeps running, reports the problem, and retries later. Its log keeps growing in the meantime.

The Raft core decides when to send which chunk to which follower. This module only reads, writes and assembles the
files, on the worker thread.

Source: protocol §1.8, §8.4, §8.5; docs/decisions/0011-snapshots-beside-the-commands.md.
"""

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Callable, Iterator

from msgspec import Struct

from copycat.errors import CorruptionError, InvariantError, LogError, ProtocolError, SnapshotError, check
from copycat.io.storage.disk import is_transient_error
from copycat.io.storage.snapshot_file import SnapshotFile, SnapshotHeader, SnapshotReader
from copycat.io.storage.snapshots import SnapshotFileReceiver, Snapshots, SnapshotWriter
from copycat.io.storage.storage import Storage, StorageLevel
from copycat.raft.core.effects import SendSnapshot, StoreChunk
from copycat.raft.core.events import (
    ChunkStored,
    Event,
    SnapshotReceived,
    SnapshotReceiveFailed,
    SnapshotTaken,
    SnapshotUnreadable,
)
from copycat.raft.core.raft import Raft
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.machine.snapshot import (
    SuppliedRecords,
    capture_in_steps,
    capture_to_store,
    is_snapshot_exact,
    repeat_failed_trials,
)
from copycat.raft.machine.tables import Steps
from copycat.raft.protocol.entries import RECORD_PENDING, SnapshotRecord
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.message_wire import encode_message
from copycat.raft.protocol.messages import Install, SnapshotId
from copycat.raft.protocol.wire import CHUNK_BYTES, encode_chunks
from copycat.raft.server.connections import Peers
from copycat.raft.server.storage.directory import read_membership, restore_from_file, snapshot_id_of
from copycat.raft.server.storage.disk import DiskSpace, DiskWorker
from copycat.raft.server.storage.forks import ChildFailedError, Forks
from copycat.raft.server.storage.start_check import may_be_undone, repeats_edited_calls
from copycat.util.long_steps import LongStep

_log = logging.getLogger(__name__)

QueueStep = Callable[[LongStep, str], "asyncio.Future[None] | None"]
"""Takes a step and the description of its resource. Returns a future for its end, or None if it needs no thread."""


class SnapshotFiles(Struct, frozen=True):
    """The snapshot store, worker and callbacks that the snapshot taker, sender and receiver share.

    Attributes:
        store: The server's snapshot files.
        worker: The thread that reads and writes the files.
        post: Queues an event for the Raft core.
        fail: Halts the member with an error.
        wake: Schedules the driver to run.
        forks: Encodes users' state in child processes.
    """

    store: Snapshots
    worker: DiskWorker
    post: Callable[[Event], None]
    fail: Callable[[BaseException], None]
    wake: Callable[[], None]
    forks: Forks


class ServerSnapshots:
    """Groups a server's snapshot taker, sender and receiver, and the tracker of its free disk space.

    Args:
        wall_ms: When the last entry of the newest snapshot was written, in milliseconds since 1970, or 0 if there is no
            snapshot.
    """

    def __init__(
        self,
        *,
        files: SnapshotFiles,
        storage: Storage,
        raft: Raft,
        wall_ms: int,
        peers: Peers,
        make_executor: Callable[[], LogExecutor],
        random: random.Random,
    ) -> None:
        self.taker = SnapshotTaker(files, storage, raft, wall_ms, random)
        self.sender = SnapshotSender(files, peers, self.taker.replace_damaged_snapshot)
        self.receiver = SnapshotReceiver(files, make_executor)
        self.disk_space = DiskSpace(
            storage, raft.member_id, files.worker, lambda: self.newest_snapshot_bytes, files.post
        )
        self._files = files

    @property
    def newest_snapshot_bytes(self) -> int:
        """The size of the newest snapshot in bytes, or 0 if there is no snapshot."""
        return self._files.store.newest_size_bytes

    @property
    def retained_sizes_bytes(self) -> list[int]:
        """The size of each retained snapshot, oldest first."""
        return [file.size for file in self._files.store.files]

    @property
    def problem(self) -> str | None:
        """Why the last attempt to take or receive a snapshot failed, or None once an attempt has succeeded."""
        return self.receiver.problem or self.taker.problem

    def close(self) -> None:
        """Stop all snapshot work, and wait for the queued writes. The next startup deletes unfinished files."""
        self.taker.close()
        self.disk_space.close()
        self.sender.stop()
        self._files.worker.close()


CHUNKS_PER_WRITE_JOB = 16
ENCODE_SECONDS_PER_JOB = 0.001
"""How long the event loop may spend encoding snapshot chunks before it passes them to the writer thread.

Up to `CHUNKS_PER_WRITE_JOB` chunks are passed together, because writing them one by one would be slow. After each
system call, the writer thread has to wait for the busy event loop to release the GIL.
"""

ENCODE_SECONDS_MIN = 0.0001
ENCODE_TIME_SHARE = 0.25
"""The length of an encoding step, as a share of the time since the previous step.

A single call then waits only for a short step. A member that is busy with large batches takes longer steps, up to
`ENCODE_SECONDS_PER_JOB`, so that its snapshot still finishes.
"""

EXPIRIES_PER_EXEMPT_BLOCK = 14
"""The number of expiries in a snapshot that exempt one later log block from `Storage.block_bytes_min`.

An expiry adds few bytes to a snapshot, but doubles the time to save a small entry. The exemption spreads that time
over more writes. The real size of the log stays limited, so a restart after a bulk load takes no longer.
"""

EARLY_SNAPSHOT_PAUSE_RATIO = 100
EARLY_SNAPSHOT_BYTES_PER_MS = 20
"""Early snapshots take at most 1 % of the time, and write at most 20 kB/s: a state of 1 MB is saved every 50 s."""

SNAPSHOT_RETRY_MS = 10_000
SNAPSHOT_RETRY_MS_MAX = 3_600_000
SIZE_THRESHOLD_JITTER = 0.25  # the size threshold is randomly lowered by up to this fraction

SNAPSHOT_POSTPONEMENT_MS_MAX = 30_000
"""The maximum time for which a due snapshot is postponed.

A snapshot is postponed while the state cannot be saved and restored exactly. This limit keeps the log from growing
without bound in the meantime.
"""


class SnapshotTaker:
    """Decides when to snapshot this member's state, and writes the snapshot incrementally.

    `Storage` configures two triggers:

    - The log since the last snapshot exceeds a size threshold, which is randomly lowered by up to
      `SIZE_THRESHOLD_JITTER`.
    - A time interval has passed, and an entry was applied since the last snapshot.

    An *early* snapshot covers users' commands soon, so that edited code seldom replays them after a kill. It changes
    neither these triggers nor the log, from which a member that was briefly away can therefore still catch up. The
    latest regular snapshot is retained beside it, because `copycat replay` starts there.

    No automatic snapshot is taken while the log is replayed at startup. Such a snapshot would soon be outdated, and
    would delay the clients that wait for the replay.

    Use this class only on the event-loop thread. The arguments are the same as for `ServerSnapshots`.
    """

    def __init__(self, files: SnapshotFiles, storage: Storage, raft: Raft, wall_ms: int, random: random.Random) -> None:
        self.log_bytes_since_snapshot = raft.log.bytes_after_index(raft.applied_index, storage.block_bytes_min)
        self._last_index_at_startup = raft.log.last_index
        self.started_ms = raft.now
        self.chunk_bytes = CHUNK_BYTES
        self.chunks_per_job = CHUNKS_PER_WRITE_JOB
        self.problem: str | None = None  # why the last snapshot failed, or None after a success
        self._backoff_ms = 0  # the latest pause for a state that cannot be stored, or 0 after a success
        self._loss_check: Iterator[None] | None = None  # the steps that precede a retry, while they run
        self._is_loss_gone = False  # whether those steps have passed since the latest failure
        self.newest_snapshot_index = max(files.store.last_indices, default=0)
        self.newest_snapshot_timestamp_ms = wall_ms
        self._pending_snapshot_timestamp_ms = 0  # wall-clock time of the last entry in the snapshot in progress
        self._files = files
        self._storage = storage
        self._random = random
        self._size_threshold_factor = 1.0
        self._exempt_blocks_left = 0
        self.allows_early_snapshots = storage.snapshot_interval is not None
        self.is_early = False  # whether the snapshot that was started last is an early snapshot
        # The entries of `UserState.calls` that the current snapshot has marked as saved. A failure reverts them.
        self._calls_being_saved: list[tuple[dict[str, bool], str]] = []
        self._is_early_due = False
        self._has_taken_snapshot = False
        self.deferred_index = 0  # what the snapshot at the start of a shared directory would have covered
        self._early_pause_end_ms = raft.now  # see EARLY_SNAPSHOT_PAUSE_RATIO
        self._began_seconds = 0.0  # the event loop's time at the start of the latest snapshot
        self.ended_term = 0  # a term of which this member, as its leader, has answered no unapplied entry, or 0
        self._step_end = 0.0  # when the current encoding step must end, or when the last one ended
        self._randomize_threshold()
        # True until a sole member has taken the snapshot that was already due when it started.
        self.is_overdue = not raft.peers and self.log_bytes_since_snapshot >= self._threshold_bytes
        self._due_at_ms = self._next_due_ms(raft.now)
        self._chunks: Iterator[bytes] = iter(())
        self._job_chunks: list[bytes] = []  # encoded, but not yet passed to the worker
        self._job_seconds = 0.0  # the time spent on encoding them
        self._writer: SnapshotWriter | None = None
        self._awaited: list[asyncio.Future[None]] = []  # what the next record waits for, if anything
        self._postponed_since_ms: int | None = None
        self._is_capturing = False  # true while the state is scanned, before there is a writer
        self._is_captured_state_obsolete = False  # the state that is being written has been replaced
        self._next_snapshot_waiters: list[asyncio.Future[int]] = []
        self._current_snapshot_waiters: list[asyncio.Future[int]] = []
        if self.is_overdue:
            self._warn_if_log_exceeds_limit(raft.log.bytes_after_index(raft.applied_index))

    def _warn_if_log_exceeds_limit(self, log_bytes: int) -> None:
        """Warn at the start, because a process that is too short for a snapshot may have no later chance."""
        limit = 2 * self._storage.log_until_snapshot(self._files.store.newest_size_bytes)
        if log_bytes > limit:
            _log.warning(
                "the log in %s has grown to %.1f MiB since the last snapshot, beyond its limit of %.1f MiB, because no "
                "process finished a snapshot before it ended. Close each Copycat before its program ends, or keep a "
                "server running on the directory",
                self._storage.directory,
                log_bytes / 2**20,
                limit / 2**20,
                extra={"size_bytes": log_bytes, "path": self._storage.directory},
            )

    @property
    def is_snapshot_in_progress(self) -> bool:
        return self._writer is not None or self._is_capturing

    @property
    def is_awaited(self) -> bool:
        """Whether the current or the next snapshot was requested, as for a repair or a backup."""
        return bool(self._current_snapshot_waiters or self._next_snapshot_waiters)

    def has_unfinished_snapshot(self, applied_index: int) -> bool:
        """Return whether a snapshot is in progress, or is about to start because of the log's size.

        This is false after a failed snapshot, whose retries may never end.
        """
        is_log_full = self.log_bytes_since_snapshot >= self._threshold_bytes
        is_replayed = applied_index >= self._last_index_at_startup
        return self.problem is None and (self.is_snapshot_in_progress or (is_log_full and is_replayed))

    def is_due(self, now_ms: int, applied_index: int) -> bool:
        """Return whether a new snapshot should start now. The driver calls this after each round of applying."""
        if self.is_snapshot_in_progress or (
            applied_index < self._last_index_at_startup and not self._next_snapshot_waiters
        ):
            return False
        if self.log_bytes_since_snapshot >= self._threshold_bytes or self._next_snapshot_waiters:
            return (
                self._due_at_ms is None
                or self.problem is None
                or bool(self._next_snapshot_waiters)
                or now_ms >= self._due_at_ms
            )
        return self._is_early_due or (self._due_at_ms is not None and now_ms >= self._due_at_ms)

    def may_snapshot_early(self, executor: LogExecutor, now_ms: int) -> bool:
        """Return whether an early snapshot is within its limits, and would not keep the user from undoing an edit."""
        is_replaying = executor.applied_index < self._last_index_at_startup  # a replay may yet warn
        if not self.allows_early_snapshots or is_replaying or self.is_deferred_for_rollback(executor):
            return False
        earliest_ms = self._early_pause_end_ms + self._files.store.newest_size_bytes // EARLY_SNAPSHOT_BYTES_PER_MS
        return self.problem is None and not self.is_snapshot_in_progress and now_ms >= earliest_ms

    def is_deferred_for_rollback(self, executor: LogExecutor) -> bool:
        """Return whether optional snapshots must wait, because the user may want to roll back an edited class.

        Until this process takes its first snapshot, the earlier code can still rebuild its data from the log.
        """
        return not self._has_taken_snapshot and may_be_undone(executor.machines)

    def needs_final_snapshot(self, context: ReplicaContext) -> bool:
        """Return whether a snapshot should precede the member's stop, so that no new code replays users' calls."""
        covered = self.newest_snapshot_index
        return (
            self._storage.level is StorageLevel.DISK
            and not _would_keep_mark(context)
            # Below this level, a restore may change the state where a replay would not.
            and context.has_level(Level.EXACT_STATE)
            and (
                self.deferred_index > covered
                or self.ended_term > 0
                or context.user_deletion_index > covered  # the next release may lack the class
                or any(each.changed_index > covered for each in context.user_defined_hosts.values())
            )
        )

    def make_due(self) -> None:
        """Make a regular snapshot due, as the end of the interval does."""
        self._due_at_ms = 0

    def request_early_snapshot(self) -> None:
        self._is_early_due = True

    def should_postpone(self, executor: LogExecutor, now_ms: int) -> bool:
        """Return whether to postpone a due snapshot, because the current state cannot be saved and restored exactly.

        A member that loaded an inexact snapshot might diverge from the other members. A snapshot is postponed for at
        most `SNAPSHOT_POSTPONEMENT_MS_MAX`.

        A marked member waits until its log is full, unless the snapshot was requested.
        """
        is_optional = self.log_bytes_since_snapshot < self._threshold_bytes and not self._next_snapshot_waiters
        if is_optional and _would_keep_mark(executor.context):
            return True
        if self._postponed_since_ms is None:
            self._postponed_since_ms = now_ms
        if now_ms < self._postponed_since_ms + SNAPSHOT_POSTPONEMENT_MS_MAX and not is_snapshot_exact(executor):
            return True
        self._postponed_since_ms = None
        return False

    def record_write(self, size: int) -> None:
        """Count an appended block of `size` bytes towards the log size that triggers the next snapshot."""
        least = self._storage.block_bytes_min
        if self._exempt_blocks_left:
            self._exempt_blocks_left -= 1
            least = 0
        self.log_bytes_since_snapshot += size if size > least else least

    def on_levels_raised(self, executor: LogExecutor) -> None:
        """Replace a snapshot of users' state soon, because its own level may not restore that state exactly."""
        context = executor.context
        if self.newest_snapshot_index and context.user_defined_hosts and context.has_level(Level.EXACT_STATE):
            self._due_at_ms = 0

    def replace_damaged_snapshot(self) -> None:
        """Make a snapshot due if the newest is damaged.

        Attempts are spaced out, in case the disk damages every file.
        """
        has_paused = asyncio.get_running_loop().time() - self._began_seconds >= SNAPSHOT_RETRY_MS / 1000
        is_idle = self.problem is None and not self.is_snapshot_in_progress
        if self._files.store.is_newest_damaged and has_paused and is_idle:
            self._due_at_ms = 0

    def request_snapshot(self, *, accepts_current: bool = False) -> "asyncio.Future[int]":
        """Request a snapshot, which starts the next time that the driver runs.

        Args:
            accepts_current: Whether a snapshot in progress will do, although it lacks the latest entries.

        Returns:
            A future for the last index that the snapshot covers. It fails with `SnapshotError` or `OSError`.
        """
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        if accepts_current and self.is_snapshot_in_progress and not self._is_captured_state_obsolete:
            self._current_snapshot_waiters.append(future)
        else:
            self._next_snapshot_waiters.append(future)
        return future

    def take(self, executor: LogExecutor, raft: Raft, now_ms: int, queue_step: QueueStep) -> Steps[None]:
        """Capture the current state and start writing it, unless the newest snapshot already covers it.

        This is a generator that captures the state incrementally. No entry may be applied until it is exhausted.
        """
        # After a failure, first repeat only the failed trials, which does not pause commands. Those trials rely on what
        # the failed capture knew of the state, so the hourly retry and requested snapshots skip this step.
        is_frequent_retry = 0 < self._backoff_ms < SNAPSHOT_RETRY_MS_MAX and not self._next_snapshot_waiters
        if is_frequent_retry and not self._is_loss_gone:
            self._due_at_ms = now_ms + SNAPSHOT_RETRY_MS_MAX
            self._began_seconds = asyncio.get_running_loop().time()
            self._loss_check = repeat_failed_trials(executor)
            self._continue_loss_check(self._loss_check, now_ms)
            return
        self._loss_check = None
        self._is_loss_gone = False
        index = executor.applied_index
        was_early_due, self._is_early_due = self._is_early_due, False
        # The first snapshot is regular, or a program that is often killed would never shorten its log.
        is_only_early = was_early_due and not self.is_due(now_ms, index)
        self.is_early = is_only_early and self._has_taken_snapshot
        self._current_snapshot_waiters, self._next_snapshot_waiters = self._next_snapshot_waiters, []
        if not self.is_early:
            self._due_at_ms = self._next_due_ms(now_ms)
        # The store may contain a snapshot from the leader that is not installed yet.
        self.newest_snapshot_index = max([self.newest_snapshot_index, *self._files.store.last_indices])
        # An idle cluster may never apply another entry, so a damaged snapshot is rewritten at the same index.
        ends_term = self.ended_term == raft.log.term_at(index) or executor.context.lineages.is_term_ended
        must_rewrite = index == self.newest_snapshot_index and (self._files.store.is_newest_damaged or self.ended_term)
        if index <= self.newest_snapshot_index and not must_rewrite:
            if not is_only_early and raft.snapshot is not None and index == self._files.store.early_index:
                self._count_as_regular(raft.snapshot, executor)
            self._resolve_waiters(self.newest_snapshot_index)
            return
        if not self.is_early:
            self.log_bytes_since_snapshot = 0
            # An entry of a user's state machine takes even longer to save than an expiry.
            entries = sum(each.count_entries() for each in executor.context.user_defined_hosts.values())
            self._exempt_blocks_left = (executor.context.timers.expiry_count + entries) // EXPIRIES_PER_EXEMPT_BLOCK
            self._randomize_threshold()
        self._began_seconds = asyncio.get_running_loop().time()
        self._pending_snapshot_timestamp_ms = executor.context.wall_ms
        header = make_snapshot_header(executor, raft, self._files.store.cluster_id)
        self._is_capturing = True
        try:
            records = yield from capture_in_steps(executor, self._capture_in_child(executor), ends_term=ends_term)
            self._chunks = encode_chunks(self._with_pauses(records, executor.context, queue_step), self.chunk_bytes)
            self._writer = self._files.store.start_writing(header)
        except (SnapshotError, LogError, OSError) as error:
            self._on_failure(error, now_ms)
            return
        finally:
            self._is_capturing = False
        # The check of edited classes takes unsaved calls as evidence that a command is in use. An early snapshot does
        # not mark calls as saved, because other processes probably still make those calls.
        for host in () if is_only_early else executor.context.user_defined_hosts.values():
            if host.user_state is not None:
                calls = host.user_state.calls
                self._calls_being_saved += [(calls, name) for name in calls if calls[name]]
                host.user_state.mark_calls_as_saved()
        self._write_next_chunks(now_ms)

    def _count_as_regular(self, early: SnapshotId, executor: LogExecutor) -> None:
        """Give an early snapshot the effects of the regular snapshot that is due at the same index."""
        self.log_bytes_since_snapshot = 0
        self._files.store.early_index = 0
        self._files.post(SnapshotTaken(early, self._files.store.discardable_log_index))
        for host in executor.context.user_defined_hosts.values():
            if host.user_state is not None:
                host.user_state.mark_calls_as_saved()

    def _continue_loss_check(self, steps: Iterator[None], began_ms: int) -> None:
        """Check between commands whether the previous loss persists, and retry the snapshot only if it is gone."""
        if steps is not self._loss_check:  # a requested snapshot has started, or the member has closed
            return
        try:
            next(steps)
        except SnapshotError as error:
            self._on_failure(error, began_ms)
        except StopIteration:
            self._is_loss_gone = True
            self._due_at_ms = 0
            self._files.wake()
        else:
            asyncio.get_running_loop().call_later(0, self._continue_loss_check, steps, began_ms)

    def _capture_in_child(self, executor: LogExecutor) -> Steps[SuppliedRecords]:
        """Return the records of the resources that a forked child encodes, if any."""
        hosts = executor.context.user_defined_hosts.values()
        child = yield from self._files.forks.capture("a snapshot", hosts, capture_to_store)
        if child is None:
            return {}
        return child.records(self._awaited.append)

    def _next_due_ms(self, now_ms: int) -> int | None:
        """Return the time at which the snapshot interval next expires, or None if no interval is configured."""
        interval = self._storage.snapshot_interval
        return None if interval is None else now_ms + round(interval * 1000)

    def _randomize_threshold(self) -> None:
        """Randomize the log size that triggers the next snapshot, so that members do not all snapshot at once."""
        self._size_threshold_factor = 1 - SIZE_THRESHOLD_JITTER * self._random.random()
        self._update_threshold()

    def _update_threshold(self) -> None:
        self._threshold_bytes = round(
            self._storage.log_until_snapshot(self._files.store.newest_size_bytes) * self._size_threshold_factor
        )

    def _write_next_chunks(self, began_ms: int) -> None:
        writer = self._writer
        if writer is None:
            return
        if self._is_captured_state_obsolete:
            self._files.worker.submit(writer.abort, lambda _error: self._reset_writer())
            return
        try:
            chunks = self._encode_next_chunks()
        except SnapshotError as error:
            problem = error
            self._files.worker.submit(writer.abort, lambda _error: self._on_failure(problem, began_ms))
            return
        self._job_chunks += filter(None, chunks)
        is_job_full = len(self._job_chunks) >= self.chunks_per_job or self._job_seconds >= ENCODE_SECONDS_PER_JOB
        if self._job_chunks and (is_job_full or not chunks):
            written, self._job_chunks = self._job_chunks, []
            self._job_seconds = 0.0
            self._files.worker.submit(
                lambda: writer.write(*written), lambda error: self._on_chunks_written(error, began_ms)
            )
        elif chunks:
            self._on_chunks_written(None, began_ms)
        else:
            self._finish(writer, began_ms)

    def _encode_next_chunks(self) -> list[bytes]:
        """Encode and return the next few chunks of the snapshot, or [] after the last chunk.

        The list may contain empty byte strings. The encoder yields those when it pauses in the middle of a chunk.

        Raises:
            SnapshotError: When the state cannot be encoded.
        """
        clock = asyncio.get_running_loop().time
        chunks = list[bytes]()
        now = clock()
        seconds = max(ENCODE_SECONDS_MIN, (now - self._step_end) * ENCODE_TIME_SHARE)
        self._step_end = now + min(seconds, ENCODE_SECONDS_PER_JOB)
        for chunk in self._chunks:
            chunks.append(chunk)
            if len(chunks) >= self.chunks_per_job or self._awaited or clock() >= self._step_end:
                break
        self._step_end = clock()
        self._job_seconds += self._step_end - now
        return chunks

    def _with_pauses(
        self, records: Iterator[SnapshotRecord], context: ReplicaContext, queue_step: QueueStep
    ) -> Iterator[SnapshotRecord]:
        """Yield `records`, and let the encoder pause when the step's time is up.

        The encoder also pauses at `RECORD_PENDING`, which stands for a record whose trial restore runs on a thread.
        """
        clock = asyncio.get_running_loop().time
        for record in records:
            if (offer := context.offered_step) is not None:
                context.offered_step = None
                if (finished := queue_step(*offer)) is not None:
                    self._awaited.append(finished)  # the record is RECORD_PENDING, so the encoder reads no further
            yield record
            if clock() >= self._step_end:
                yield RECORD_PENDING

    def _on_chunks_written(self, error: BaseException | None, began_ms: int) -> None:
        if error is not None:
            self._on_failure(error, began_ms)
        elif self._awaited:
            self._awaited.pop().add_done_callback(lambda _future: self._continue_writing(began_ms))
        else:
            # Unlike `call_soon`, a timer runs after the event loop has handled the calls that have arrived.
            asyncio.get_running_loop().call_later(0, self._continue_writing, began_ms)

    def _continue_writing(self, began_ms: int) -> None:
        try:
            self._write_next_chunks(began_ms)
        except Exception as broken:
            self._files.fail(broken)

    def _finish(self, writer: SnapshotWriter, began_ms: int) -> None:
        files: list[SnapshotFile] = []
        # This omits the sync, which uses no processor. One slow sync would delay the next early snapshot by minutes.
        seconds = asyncio.get_running_loop().time() - self._began_seconds

        def done(error: BaseException | None) -> None:
            if error is not None:
                self._on_failure(error, began_ms)
                return
            (file,) = files
            self._reset_writer()
            self.problem = None
            self._backoff_ms = 0
            self.is_overdue = False
            self._update_threshold()
            self.newest_snapshot_index, self.newest_snapshot_timestamp_ms = (
                max(self.newest_snapshot_index, file.header.index),
                self._pending_snapshot_timestamp_ms,
            )
            self._early_pause_end_ms = began_ms + round(1000 * seconds * EARLY_SNAPSHOT_PAUSE_RATIO)
            _log.log(
                logging.DEBUG if self.is_early else logging.INFO,
                "took a snapshot at index %d, %d bytes",
                file.header.index,
                file.size,
                extra={"index": file.header.index, "size_bytes": file.size, "path": file.path},
            )
            self._has_taken_snapshot = True
            self._files.store.early_index = file.header.index if self.is_early else 0
            discardable = 0 if self.is_early else self._files.store.discardable_log_index
            self._files.post(SnapshotTaken(snapshot_id_of(file), discardable))
            self._resolve_waiters(file.header.index)

        self._files.worker.submit(lambda: files.append(writer.finish()), done)

    def _on_failure(self, error: BaseException, began_ms: int) -> None:
        """Handle a failed snapshot: pass the error to the callers that wait for it, and retry later or halt the member.

        Encoding errors and transient disk errors are retried. A disk failure is fatal.
        """
        for calls, name in self._calls_being_saved:
            calls[name] = True
        was_void = self._is_captured_state_obsolete
        self._reset_writer()
        if isinstance(error, ChildFailedError):
            _log.warning("a snapshot starts again, and commands may wait for it: %s", error)
            self._next_snapshot_waiters += self._current_snapshot_waiters
            self._current_snapshot_waiters = []
            self.log_bytes_since_snapshot += self._threshold_bytes
            self._due_at_ms = 0
            self._files.wake()
            return
        promised, self._current_snapshot_waiters = self._current_snapshot_waiters, []
        for future in promised:
            if not future.done():
                future.set_exception(error)  # before a halt cancels the request
        if not isinstance(error, (SnapshotError, LogError)) and not is_transient_error(error):
            self.problem = str(error)
            self._files.fail(error)
        elif not was_void:
            self.problem = str(error)
            pause_ms = SNAPSHOT_RETRY_MS
            if isinstance(error, SnapshotError):  # back off, because a state that cannot be stored usually stays so
                seconds = asyncio.get_running_loop().time() - self._began_seconds
                pause_ms = max(pause_ms, 2 * self._backoff_ms, round(1000 * seconds * EARLY_SNAPSHOT_PAUSE_RATIO))
                pause_ms = self._backoff_ms = min(pause_ms, SNAPSHOT_RETRY_MS_MAX)
            self._due_at_ms = began_ms + pause_ms

    def on_snapshot_installed(self, index: int, wall_ms: int) -> None:
        """Abandon the snapshot in progress, because a snapshot from the leader has replaced the state.

        Callers that wait for the abandoned snapshot receive the index of the leader's snapshot instead.
        """
        self.newest_snapshot_index = max(self.newest_snapshot_index, index)
        self.newest_snapshot_timestamp_ms = wall_ms
        self.log_bytes_since_snapshot = 0
        self._postponed_since_ms = None
        self._is_captured_state_obsolete = self.is_snapshot_in_progress
        self._resolve_waiters(self.newest_snapshot_index)

    def _reset_writer(self) -> None:
        self._writer, self._chunks, self._is_captured_state_obsolete = None, iter(()), False
        self._job_chunks = []
        self._awaited.clear()
        self._calls_being_saved = []

    def cancel_requests(self) -> None:
        """Cancel the futures of all pending snapshot requests, because the driver has stopped."""
        for future in self._next_snapshot_waiters + self._current_snapshot_waiters:
            future.cancel()

    def close(self) -> None:
        self.cancel_requests()
        self._writer = None
        self._loss_check = None

    def _resolve_waiters(self, index: int) -> None:
        promised, self._current_snapshot_waiters = self._current_snapshot_waiters, []
        for future in promised:
            if not future.done():
                future.set_result(index)


def _would_keep_mark(context: ReplicaContext) -> bool:
    """Return whether a snapshot would keep the earlier code from rebuilding this member's state from the log."""
    return context.lineages.edited_index > 0 and not repeats_edited_calls()


def make_snapshot_header(executor: LogExecutor, raft: Raft, cluster_id: bytes) -> SnapshotHeader:
    """Build the header for a snapshot of the executor's current state."""
    index = executor.applied_index
    membership = raft.memberships.at(index)
    term = raft.log.term_at(index)
    chain = raft.log.checksum_at(index)
    check(term is not None and chain is not None, "a snapshot ends at a block boundary in the log", index)
    return SnapshotHeader(
        index=index,
        term=term or 0,
        chain=chain or 0,
        time=executor.context.log_time,
        cluster_id=cluster_id,
        configuration=membership.body,
        configuration_index=membership.index,
    )


class SnapshotSender:
    """Reads the snapshot chunks that the Raft core requests, and sends them to lagging followers."""

    def __init__(self, files: SnapshotFiles, peers: Peers, on_unreadable: Callable[[], None]) -> None:
        self._on_unreadable = on_unreadable
        self._files = files
        self._peers = peers
        # Each member's file stays open, because newer snapshots may replace it before a slow transfer has finished.
        self._open_readers: dict[str, tuple[SnapshotId, SnapshotReader]] = {}
        # The members whose transfer has reached the end of the file, or a read error. If such a transfer starts again,
        # the file may have been damaged since it was verified.
        self._ended_transfers: set[str] = set()
        self._reads_in_flight: Counter[str] = Counter()  # chunks being read, by member

    def send(self, effect: SendSnapshot) -> None:
        """Read a snapshot chunk on the worker thread, and send it to the follower. Chunks are sent in order.

        A chunk of length 0 is a probe, which asks the follower how much it has received.
        """
        member = effect.member
        if effect.length == 0:
            # Drop the probe while earlier chunks are still being read. The probe would overtake those chunks, and the
            # follower would conclude that they were lost.
            if not self._reads_in_flight[member]:
                self._transmit(effect, b"")
            return
        chunks: list[bytes] = []
        self._reads_in_flight[member] += 1

        def done(error: BaseException | None) -> None:
            self._reads_in_flight[member] -= 1
            if error is None:
                self._transmit(effect, chunks[0])
            elif isinstance(error, (CorruptionError, LogError)):
                _log.error("the snapshot at index %d cannot be sent: %s", effect.snapshot.index, error)
                self._on_unreadable()
                self._files.post(SnapshotUnreadable(effect.snapshot))
            elif not is_transient_error(error):  # after a transient error, the chunk is resent like a lost one
                self._files.fail(error)

        self._files.worker.submit(lambda: chunks.append(self._read_chunk(effect)), done)

    def stop(self) -> None:
        """Close the open snapshot files after this member has stepped down."""
        self._files.worker.submit(self._close_files, lambda _error: None)

    def _transmit(self, effect: SendSnapshot, data: bytes) -> None:
        snapshot = effect.snapshot
        message = Install(
            term=effect.term,
            index=snapshot.index,
            last_term=snapshot.term,
            chain=snapshot.chain,
            time=snapshot.time,
            size=snapshot.size,
            serial=effect.serial,
            offset=effect.offset,
            data=data,
        )
        self._peers.send(effect.member, encode_message(message))
        self._peers.flush()

    # The following methods run on the worker thread.

    def _read_chunk(self, effect: SendSnapshot) -> bytes:
        known, file = self._open_readers.get(effect.member, (None, None))
        is_repeated = effect.offset == 0 and effect.member in self._ended_transfers
        if known != effect.snapshot or file is None or is_repeated:
            found = next((each for each in self._files.store.files if snapshot_id_of(each) == effect.snapshot), None)
            if found is None:
                raise LogError("it was deleted, because newer snapshots exist")
            # Verify the file before sending its first chunk. The transfer of a corrupt file would fail at the receiver,
            # and restart forever.
            verified = self._files.store.open_verified(found)
            if file is not None:
                file.close()
            file = verified
            self._open_readers[effect.member] = (effect.snapshot, file)
            self._ended_transfers.discard(effect.member)
        if effect.offset + effect.length >= file.size:
            self._ended_transfers.add(effect.member)
        try:
            return file.read(effect.offset, effect.length)
        except CorruptionError:
            self._ended_transfers.add(effect.member)
            raise

    def _close_files(self) -> None:
        for _, file in self._open_readers.values():
            file.close()
        self._open_readers.clear()


class SnapshotReceiver:
    """Assembles the chunks of the leader's snapshot into a local snapshot file, and loads the state from it."""

    def __init__(self, files: SnapshotFiles, make_executor: Callable[[], LogExecutor]) -> None:
        self._files = files
        self._make_executor = make_executor
        self._incoming_file: SnapshotFileReceiver | None = None
        self.problem: str | None = None  # why receiving failed, or None once a chunk is stored

    def store(self, effect: StoreChunk, give_up_repair: Callable[[str], None] | None = None) -> None:
        """Store a chunk. During a repair, the member still has a state, so only a failed disk halts it."""
        snapshot = effect.snapshot
        end = effect.offset + len(effect.data)
        executor = self._make_executor() if end == snapshot.size else None
        files: list[SnapshotFile] = []

        def done(error: BaseException | None) -> None:
            if error is None:
                self.problem = None
            if error is None and not files:
                self._files.post(ChunkStored(snapshot, end))
            elif error is None:
                header = files[0].header
                membership = read_membership(header.configuration_index, header.configuration)
                self._files.post(SnapshotReceived(snapshot, membership, executor))
            elif give_up_repair is not None and (not isinstance(error, OSError) or is_transient_error(error)):
                give_up_repair(f"it cannot load the leader's snapshot: {error}")
                self._files.post(SnapshotReceiveFailed(snapshot))
            elif isinstance(error, (ProtocolError, LogError)) or is_transient_error(error):
                self.problem = f"the snapshot that this member needs to continue cannot be received: {error}"
                self._files.post(SnapshotReceiveFailed(snapshot))
            else:
                self._files.fail(error)

        self._files.worker.submit(lambda: files.extend(self._write_chunk(effect, executor)), done)

    # The following method runs on the worker thread.

    def _write_chunk(self, effect: StoreChunk, executor: LogExecutor | None) -> list[SnapshotFile]:
        """Write one received chunk. After the last chunk, load the snapshot into `executor`.

        Returns:
            A list with the finished file after the last chunk, and an empty list before that.
        """
        snapshot = effect.snapshot
        if effect.offset == 0:
            self._incoming_file = self._files.store.receive(snapshot.index, snapshot.term, snapshot.size)
        reception = self._incoming_file
        if reception is None or (reception.index, reception.size) != (snapshot.index, snapshot.size):
            raise ProtocolError("the chunk belongs to a different snapshot than the earlier chunks")
        reception.write(effect.offset, effect.data)
        if executor is None:
            return []
        self._incoming_file = None

        def load(file: SnapshotFile) -> None:
            if snapshot_id_of(file) != snapshot:
                raise InvariantError(f"the leader announced the snapshot {snapshot} and sent {snapshot_id_of(file)}")
            restore_from_file(executor, file)

        return [reception.finish(load)]
