"""A member's disk handling: worker threads, log flushes, free space, and disk failures.

**Flushes.** A flush runs inline on the event loop while flushes are fast, and on a worker thread otherwise. An inline
flush saves a thread switch, but on a slow disk it would block heartbeats. Only one flush runs at a time, and appends
accumulate for the next flush (group commit).

**Transient errors**, such as a full disk, are not fatal (see `copycat.io.storage.disk`). The failed flush is retried
later, using different files. Until a retry succeeds, the disk is treated as slow, and no new entry is acknowledged.

**Free space.** The disk must not fill up completely, because even a deletion needs a little space. Each member
therefore reserves some space, and restricts writes in two stages:

1. When space is low, a leader refuses commands that may add data. Once half of the reserve is used, it also refuses
   commands that remove data or change nothing. Sessions, timers, membership changes and log compaction continue,
   because they need little space and may free some.
2. When almost no space is left, a follower stops storing entries, but still follows its leader. If too few members can
   store entries to form a quorum, the leader refuses commands.

The restrictions end automatically when space is freed. Free space is measured about once a second, on the snapshot
thread. Between measurements, it is estimated from the bytes written to the log.

Source: docs/decisions/0008-flushing-beside-the-loop.md; protocol §1.5, §1.9; reliability §4 "Full disk".
"""

import asyncio
import decimal
import logging
import os
import sys
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from math import inf
from typing import Protocol

from copycat.errors import StorageError, check
from copycat.io.storage.base import FlushJob
from copycat.io.storage.disk import describe_transient_error, is_disk_full_error, is_transient_error
from copycat.io.storage.log import Log
from copycat.io.storage.memory import MemoryLog
from copycat.io.storage.storage import GIBIBYTE, MEBIBYTE, Storage, StorageLevel, reserved_disk_bytes
from copycat.raft.core.events import DiskSpaceChanged, Event, FaultMarkerCleared, Flushed
from copycat.util.clock import Clock
from copycat.util.gate import Mailbox
from copycat.util.statistics import Histogram
from copycat.util.threads import ManagedThread, ServingThread
from copycat.util.waiting import call_at_next_tick

_log = logging.getLogger(__name__)

Job = Callable[[], object]

DoneCallback = Callable[[BaseException | None], None]


class NothingToReport:
    """The sentinel that a `DiskWorker` job returns to skip its completion callback, so the event loop is not woken."""


class DiskWorker(Protocol):
    """Runs blocking disk jobs in order, off the event loop.

    After each job, `done(error)` is called on the event loop, with None for success. The call is skipped if the job
    returns `NothingToReport`. The implementation is a thread, except in simulations.
    """

    def submit(self, job: Job, done: DoneCallback) -> None:
        """Queue `job` to run after all earlier jobs, and call `done` on the event loop when it has finished."""

    def close(self) -> None:
        """Block until all queued jobs have finished, and accept no further jobs."""


DiskWorkerFactory = Callable[[str, asyncio.AbstractEventLoop], DiskWorker]
"""A factory that creates a `DiskWorker` from a thread name and an event loop."""


class DiskThread:
    """A `DiskWorker` with a dedicated thread, which runs until `close`.

    A dedicated thread with `call_soon_threadsafe` has less overhead per job than an executor with futures.
    """

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._jobs: Mailbox[tuple[Job, DoneCallback] | None] = Mailbox()
        self._decimal_context = decimal.getcontext()
        self._thread = ServingThread(self._run_jobs, name, partial(self._jobs.put, None))
        self._thread.start()

    def submit(self, job: Job, done: DoneCallback) -> None:
        self._jobs.put((job, done))

    def close(self) -> None:
        self._jobs.put(None)
        self._thread.join()

    def _run_jobs(self) -> None:
        # Some jobs restore users' state machines, which must compute as they do on the event loop.
        decimal.setcontext(self._decimal_context)
        while (entry := self._jobs.get()) is not None:
            job, done = entry
            error: BaseException | None = None
            try:
                if job() is NothingToReport:
                    continue
            except BaseException as caught:  # passed to the `done` callback
                error = caught
            try:
                self._loop.call_soon_threadsafe(done, error)
            except RuntimeError:  # the event loop is closed, so nobody waits for the result
                return


DISK_RETRY_SECONDS = 1.0  # the delay before retrying after a transient host error
# Clients retry after half a second, so with this delay they are served within a second of space being freed.
FULL_DISK_RETRY_SECONDS = 0.3


class RetryingWorker:
    """A wrapper for a `DiskWorker` that retries jobs after transient errors, such as a full disk.

    A job is retried until it succeeds, and later jobs wait behind it. Use this class only on the event-loop thread.
    """

    def __init__(self, worker: DiskWorker) -> None:
        self._worker = worker
        self._jobs: deque[tuple[Job, DoneCallback]] = deque()  # the first job is running or awaits a retry
        self._timer: asyncio.TimerHandle | None = None
        self._has_logged_error = False

    def submit(self, job: Job, done: DoneCallback) -> None:
        self._jobs.append((job, done))
        if len(self._jobs) == 1:
            self._submit_first_job()

    def close(self) -> None:
        """Stop retrying the current job, and pass all jobs that wait behind it to the wrapped `DiskWorker`.

        This does not close the wrapped worker. The caller must do that afterwards.
        """
        if self._timer is not None:
            self._timer.cancel()
        jobs, self._jobs = self._jobs, deque()
        for job, done in [*jobs][1:]:
            self._worker.submit(job, done)

    def _submit_first_job(self) -> None:
        self._timer = None
        job, done = self._jobs[0]
        self._worker.submit(job, lambda error: self._on_job_done(done, error))

    def _on_job_done(self, done: DoneCallback, error: BaseException | None) -> None:
        if error is not None and is_transient_error(error) and self._jobs:
            if not self._has_logged_error:
                _log.warning(
                    "cannot write to the data directory, retrying every second: %s", describe_transient_error(error)
                )
            self._has_logged_error = True
            self._timer = asyncio.get_running_loop().call_later(DISK_RETRY_SECONDS, self._submit_first_job)
            return
        self._has_logged_error = False
        if self._jobs:
            self._jobs.popleft()
            if self._jobs:
                self._submit_first_job()
        done(error)


class PeriodicJob:
    """Runs a job on a `DiskWorker` about once a second, from `start` until `close`.

    A run is skipped if the previous run has not finished. Use this class only on the event-loop thread.

    Args:
        done: The completion callback, as for `DiskWorker.submit`.
    """

    def __init__(self, worker: DiskWorker, job: Job, done: DoneCallback) -> None:
        self._worker = worker
        self._job = job
        self._on_done = done
        self._timer: asyncio.TimerHandle | None = None
        self._is_running = False
        self._is_closed = False

    def start(self) -> None:
        """Run the job now, and schedule the next run."""
        if not self._is_closed:
            self._timer = call_at_next_tick(self.start)
            if not self._is_running:
                self._is_running = True
                self._worker.submit(self._run_job, self._on_job_done)

    def reschedule(self, seconds: float) -> None:
        """Schedule the next run after `seconds`, instead of at the regular time."""
        if self._timer is not None and not self._is_closed:
            self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_later(seconds, self.start)

    def _run_job(self) -> object:
        try:
            return self._job()
        finally:
            self._is_running = False

    def _on_job_done(self, error: BaseException | None) -> None:
        if not self._is_closed:
            self._on_done(error)

    def close(self) -> None:
        """Cancel future runs, and suppress the completion callback of a run that is in progress."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()


INLINE_FLUSH_BYTES_MAX = 256 << 10
INLINE_FLUSH_SECONDS_MAX = 0.005  # for the moving average of inline flushes
FLUSH_STALL_SECONDS = 0.05  # half a heartbeat interval; one such flush ends inline flushing
BACKGROUND_FLUSHES_AFTER_STALL = 64  # until an inline flush is tried again
# Averaging tells a busy CPU, which slows down one flush, from a slow disk, which slows down all of them.
FLUSHES_IN_MOVING_AVERAGE = 8
# A skipped sync is made up for after this time. A power loss then delays timers by no more than it does between ticks.
DEFERRED_SYNC_SECONDS = 0.5


class Flusher:
    """Flushes the log, either inline on the event loop or on a worker thread, depending on the disk's speed.

    Use this class only on the event-loop thread.

    Args:
        post: Queues an event for the Raft core.
        fail: Halts the member after a disk failure.
        on_transient_error: Called with the error when log writes become blocked, and with None when they succeed again.
    """

    def __init__(
        self,
        log: Log | MemoryLog,
        disk: DiskWorker,
        background: DiskWorker,
        clock: Clock,
        post: Callable[[Event], None],
        fail: Callable[[BaseException], None],
        on_transient_error: Callable[[BaseException | None], None],
    ) -> None:
        self.durations = Histogram()  # includes the round trip to the worker thread
        self.is_blocked_by_transient_error = False  # the latest flush failed with a transient error
        self._flush_started_at = 0.0
        self._log = log
        self._flush_worker = disk
        self._background_worker = background
        self._deletion_worker = RetryingWorker(background)
        self._clock = clock
        self._post_event = post
        self._fail = fail
        self._on_transient_error = on_transient_error
        self._background_flushes_left = BACKGROUND_FLUSHES_AFTER_STALL if isinstance(log, Log) else 0
        # Starts at the limit, so that the next inline flush decides whether the disk counts as fast.
        self._average_inline_flush_seconds = INLINE_FLUSH_SECONDS_MAX
        self._next_flush_clears_fault_marker = False
        self._flush_that_clears_fault_marker: FlushJob | None = None
        self._retry_timer: asyncio.TimerHandle | None = None
        self._deferred_sync_timer: asyncio.TimerHandle | None = None

    @property
    def flushing_since(self) -> float | None:
        """The monotonic time at which the running flush started, or None if no flush is running."""
        return self._flush_started_at if self._log.is_flushing else None

    def should_flush_in_background(self, *, is_loop_idle: bool) -> bool:
        """Return whether the next flush should run on the worker thread instead of inline on the event loop.

        Args:
            is_loop_idle: Whether the event loop has no other work that must not wait for the flush.
        """
        return (
            not is_loop_idle or self._background_flushes_left > 0 or self._log.unflushed_bytes > INLINE_FLUSH_BYTES_MAX
        )

    def start_flush(self, *, in_background: bool, syncs: bool = True) -> None:
        """Start a flush of the log.

        This does nothing if there is nothing to flush, if a flush is already running, or if a failed flush is waiting
        to be retried.

        Args:
            in_background: Whether to flush on the worker thread instead of inline.
            syncs: Whether the flush must sync the records that it writes. If not, a later flush syncs them.
        """
        flush = self._log.take_flush_job() if self._retry_timer is None else None
        if flush is None:
            return
        if not syncs:
            flush.syncs = False
            if self._deferred_sync_timer is None:
                self._deferred_sync_timer = asyncio.get_running_loop().call_later(DEFERRED_SYNC_SECONDS, self._sync)
        if self._next_flush_clears_fault_marker:
            self._next_flush_clears_fault_marker = False
            self._flush_that_clears_fault_marker = flush
        self._flush_started_at = self._clock.monotonic()
        if not in_background:
            try:
                flush.run()
            except OSError as error:
                self._on_flush_done(flush, error)
                return
            now = self._clock.monotonic()
            if syncs:
                self._record_inline_flush_duration(now - self._flush_started_at)
            self._on_flush_succeeded(flush, now)
        else:
            self._flush_worker.submit(flush.run, lambda error: self._on_flush_done(flush, error))
            self._background_flushes_left = max(0, self._background_flushes_left - 1)
        self._start_segment_preallocation()

    def _sync(self) -> None:
        """Sync the records that earlier flushes have only written."""
        self._deferred_sync_timer = None
        self._log.request_sync()
        self.start_flush(in_background=True)

    def _record_inline_flush_duration(self, seconds: float) -> None:
        """Record the duration of an inline flush, and move the next flushes to the worker if the disk is slow."""
        self._average_inline_flush_seconds += (seconds - self._average_inline_flush_seconds) / FLUSHES_IN_MOVING_AVERAGE
        if seconds > FLUSH_STALL_SECONDS or self._average_inline_flush_seconds > INLINE_FLUSH_SECONDS_MAX:
            self._background_flushes_left = BACKGROUND_FLUSHES_AFTER_STALL
            self._average_inline_flush_seconds = INLINE_FLUSH_SECONDS_MAX

    def clear_fault_marker(self) -> None:
        """Remove the marker that flags the log as corrupt, and notify the Raft core once that is durable."""
        self._log.clear_fault()
        self._next_flush_clears_fault_marker = True
        if not self._log.needs_flush:  # the log had no marker
            self._next_flush_clears_fault_marker = False
            self._post_event(FaultMarkerCleared())

    def discard_to(self, index: int) -> None:
        """Discard the log entries up to `index`. Obsolete segment files are deleted in the background."""
        self._log.discard_before(index + 1)
        self._delete_discarded_segments()

    def _delete_discarded_segments(self) -> None:
        log = self._log
        if not isinstance(log, Log) or (job := log.take_removal_job()) is None:
            return

        def done(error: BaseException | None) -> None:
            if error is not None:
                self._fail(error)
            else:
                log.complete_removal(job)
                self._delete_discarded_segments()

        self._deletion_worker.submit(job.run, done)

    async def close(self, finish: Job | None = None) -> None:
        """Wait for the pending disk jobs, and then close the log.

        No final flush is made. Entries that are still unflushed may be lost, which is safe because they were never
        acknowledged.

        Args:
            finish: Is called just before the log is closed, unless the last flush has failed.
        """
        for timer in (self._retry_timer, self._deferred_sync_timer):
            if timer is not None:
                timer.cancel()
        self._deletion_worker.close()
        self._flush_worker.close()
        self._background_worker.close()
        # Close the log after the workers' completion callbacks, which are already queued on the event loop.
        asyncio.get_running_loop().call_soon(self._close_log, finish)
        await asyncio.sleep(0)

    def _close_log(self, finish: Job | None) -> None:
        if finish is not None and not self._log.is_flushing:
            try:
                finish()
            except OSError as error:
                _log.warning("cannot sync the log, so a reboot will empty the resources with durable=False: %s", error)
        if not self._log.is_flushing:
            self._log.close()

    def _on_flush_done(self, flush: FlushJob, error: BaseException | None) -> None:
        if error is None:
            self._on_flush_succeeded(flush, self._clock.monotonic())
        elif is_transient_error(error) and isinstance(self._log, Log):
            self._postpone_flush(self._log, flush, error)
        else:
            self._fail(error)

    def _postpone_flush(self, log: Log, flush: FlushJob, cause: BaseException) -> None:
        """Schedule a retry of a flush that failed with a transient error.

        Only the first of several consecutive failures is reported to the `on_transient_error` callback.
        """
        loop = asyncio.get_running_loop()
        if not self.is_blocked_by_transient_error:
            self.is_blocked_by_transient_error = True
            self._on_transient_error(cause)
        try:
            log.requeue_failed_flush(flush)
        except OSError as error:  # postponing has to read the log, which can fail too
            self._retry_timer = loop.call_later(DISK_RETRY_SECONDS, self._on_flush_done, flush, error)
            return
        if flush is self._flush_that_clears_fault_marker:
            self._next_flush_clears_fault_marker = True
            self._flush_that_clears_fault_marker = None
        self._retry_timer = loop.call_later(
            FULL_DISK_RETRY_SECONDS if is_disk_full_error(cause) else DISK_RETRY_SECONDS, self._retry_flush
        )

    def _retry_flush(self) -> None:
        self._retry_timer = None
        self.start_flush(in_background=True)

    def _on_flush_succeeded(self, flush: FlushJob, now: float) -> None:
        if self.is_blocked_by_transient_error:
            self.is_blocked_by_transient_error = False
            self._on_transient_error(None)
        if flush.syncs:
            self.durations.record(round((now - self._flush_started_at) * 1e9))
        self._post_event(Flushed(*self._log.complete_flush(flush)))
        if flush is self._flush_that_clears_fault_marker:
            self._flush_that_clears_fault_marker = None
            self._post_event(FaultMarkerCleared())

    def _start_segment_preallocation(self) -> None:
        job = self._log.take_preallocation_job()
        if job is None:
            return
        check(isinstance(self._log, Log), "only a log on disk is prewritten")
        log: Log = self._log  # type: ignore[assignment]  # checked

        def done(error: BaseException | None) -> None:
            if error is not None:
                self._fail(error)
            else:
                log.complete_preallocation(job)

        self._background_worker.submit(job.run, done)


FREE_SPACE_ADVICE = "free some space there, and it continues by itself"
PEER_DISK_FULL_ADVICE = "most likely the disk there is full; free some space, and it continues by itself"
# While there is enough space, a change of less than 1/64 of the free space is not reported.
SIGNIFICANT_SPACE_CHANGE_DIVISOR = 64
# A threshold clears only when 1/8 more than it is free, so that the state does not flap.
HYSTERESIS_DIVISOR = 8


class DiskSpace:
    """Tracks the free disk space of a member, and decides when the member must stop accepting writes.

    Use this class only on the event-loop thread.

    Args:
        snapshot_bytes: Returns the size of the newest snapshot, or 0 if there is none.
        post: Queues an event for the Raft core.

    Attributes:
        free_bytes: The estimated free space. It is None before the first measurement, and when nothing is measured:
            with in-memory storage, or with a `free_space_min` of 0.
        problem: A human-readable reason why a leader must refuse commands, or None if there is enough space.
        is_full: Whether a follower must refuse entries, because very little space is left or a log write has failed.
    """

    def __init__(
        self,
        storage: Storage,
        member: str,
        worker: DiskWorker,
        snapshot_bytes: Callable[[], int],
        post: Callable[[Event], None],
    ) -> None:
        self.free_bytes: int | None = None
        self.problem: str | None = None
        self.is_full = False
        self._is_too_full_to_store_entries = False
        self._next_threshold_bytes: float = 0  # the next level at which `problem` or `is_full` changes
        self._log_write_error_message: str | None = None  # a log write failed, regardless of the thresholds
        self._low_space_message: str | None = None
        self._peer_disks_full_message: str | None = None  # set only on the leader
        self._members_with_full_disks: Collection[str] = ()
        self._post_event = post
        self._storage = storage
        self._member = member
        self._reserved_bytes = storage.free_space_wanted()
        self._get_snapshot_bytes = snapshot_bytes
        self._poll_job = PeriodicJob(worker, self._measure_free_space, self._on_measured)
        self._measured_free_bytes = 0
        self._has_logged_error = False  # a measurement has failed
        if storage.level is StorageLevel.MEMORY or storage.free_space_min == 0:
            self._poll_job.close()

    @property
    def free_bytes_needed_for_commands(self) -> int:
        """The amount of free space below which a leader refuses commands.

        The amount includes room for one more snapshot, because compacting the log requires a new snapshot.
        """
        return self._reserved_bytes + self._get_snapshot_bytes()

    @property
    def is_low(self) -> bool:
        """Whether this member's own disk has too little free space for commands."""
        return self._low_space_message is not None

    def has_room_for_snapshots(self, size: int) -> bool:
        """Return whether snapshots of `size` bytes leave the space that is reserved for the log."""
        return (self.free_bytes or 0) - size >= reserved_disk_bytes(self._reserved_bytes)

    def would_be_enough(self, freed_bytes: int, snapshot_bytes: int) -> bool:
        """Return whether a shortage would end with `freed_bytes` more, and a newest snapshot of `snapshot_bytes`."""
        needed = self._reserved_bytes + snapshot_bytes
        return (self.free_bytes or 0) + freed_bytes >= needed + needed // HYSTERESIS_DIVISOR

    def has_room_for_delete_commands(self) -> bool:
        """Return whether commands that remove data or change nothing are allowed despite low disk space."""
        is_own = (
            self._low_space_message is not None
            and self._log_write_error_message is None
            and self._peer_disks_full_message is None
        )
        return is_own and self.free_bytes is not None and self.free_bytes >= self._reserved_bytes // 2

    def record_write(self, size: int) -> None:
        """Subtract `size` bytes, just appended to the log, from the estimated free space.

        Without this estimate, the disk could fill up unnoticed between two measurements.
        """
        if self.free_bytes is not None:
            self.free_bytes -= size
            if self.free_bytes < self._next_threshold_bytes:
                self._apply_thresholds(self.free_bytes)

    def set_log_write_error(self, error: BaseException | None) -> None:
        """Record the transient error that blocks log writes. Pass None once writes succeed again.

        While an error is recorded, the disk counts as full, regardless of the measured free space.
        """
        log = f"the log of member {self._member}"
        if error is None:
            self._log_write_error_message = None
        elif is_disk_full_error(error):
            self._log_write_error_message = (
                f"{log} finds no room on the disk in {self._storage.directory}: {FREE_SPACE_ADVICE}"
            )
        else:
            what = describe_transient_error(error)
            self._log_write_error_message = (
                f"{log} in {self._storage.directory} cannot be written: {what}, and it continues by itself"
            )
        self._update_problem()

    def update_members_with_full_disks(self, full_members: Collection[str], *, blocks_quorum: bool) -> None:
        """Record which members refuse entries because their disks are full, and log any change. The leader calls this.

        Args:
            blocks_quorum: Whether the remaining members are too few to form a quorum.
        """
        if full_members != self._members_with_full_disks:
            for member in sorted(set(full_members) - set(self._members_with_full_disks)):
                _log.warning(
                    "member %s cannot store log entries: %s", member, PEER_DISK_FULL_ADVICE, extra={"member": member}
                )
            for member in sorted(set(self._members_with_full_disks) - set(full_members)):
                _log.warning("member %s can store log entries again", member, extra={"member": member})
            self._members_with_full_disks = full_members
        names = ", ".join(sorted(full_members))
        self._peer_disks_full_message = (
            f"nothing can be committed without {names}, which cannot store log entries: {PEER_DISK_FULL_ADVICE}"
        )
        if not blocks_quorum:
            self._peer_disks_full_message = None
        self._update_problem()

    def clear_members_with_full_disks(self) -> None:
        """Forget which other members have full disks, after this member has stepped down."""
        self._members_with_full_disks = ()
        self._peer_disks_full_message = None
        self._update_problem()

    def start_polling(self) -> None:
        """Start measuring the free space periodically on the worker thread."""
        self._poll_job.start()

    def close(self) -> None:
        """Stop measuring the free space."""
        self._poll_job.close()

    def _measure_free_space(self) -> object:
        free = self._storage.disk.free_space(self._storage.directory)
        known = self.free_bytes
        self._measured_free_bytes = free
        if known is None or self._low_space_message is not None or free < self.free_bytes_needed_for_commands:
            return None
        return NothingToReport if abs(free - known) * SIGNIFICANT_SPACE_CHANGE_DIVISOR < free else None

    def _on_measured(self, error: BaseException | None) -> None:
        if error is None:
            self._has_logged_error = False
            self._apply_thresholds(self._measured_free_bytes)
            if self._low_space_message is not None:
                self._poll_job.reschedule(FULL_DISK_RETRY_SECONDS)
        elif not self._has_logged_error:
            self._has_logged_error = True
            self.free_bytes = None
            self._low_space_message = None
            self._is_too_full_to_store_entries = False
            self._update_problem()
            _log.warning("%s cannot tell how much room its disk has: %s", self._member, error)

    def _apply_thresholds(self, free: int) -> None:
        self.free_bytes, mark, was_low = free, self.free_bytes_needed_for_commands, self._low_space_message is not None
        is_low = free < (mark + mark // HYSTERESIS_DIVISOR if was_low else mark)
        full = reserved_disk_bytes(self._reserved_bytes)
        self._is_too_full_to_store_entries = free < (
            full + full // HYSTERESIS_DIVISOR if self._is_too_full_to_store_entries else full
        )
        low = (
            f"member {self._member} has {_format_size(max(0, free))} free on its disk in {self._storage.directory}, "
            f"and keeps {_format_size(mark)} (free_space_min, and a snapshot): {FREE_SPACE_ADVICE}"
        )
        self._low_space_message = low if is_low else None
        self._next_threshold_bytes = -inf if self._is_too_full_to_store_entries else full if is_low else mark
        self._update_problem()

    def _update_problem(self) -> None:
        """Recompute `problem` and `is_full`, and notify the Raft core if `is_full` has changed."""
        self.problem = self._log_write_error_message or self._low_space_message or self._peer_disks_full_message
        if self.is_full != (self._is_too_full_to_store_entries or self._log_write_error_message is not None):
            self.is_full = not self.is_full
            self._post_event(DiskSpaceChanged(not self.is_full))


def _format_size(size: int) -> str:
    return f"{size / GIBIBYTE:.1f} GiB" if size >= 10 * GIBIBYTE else f"{size / MEBIBYTE:.1f} MiB"


class DirectoryMonitor:
    """Halts the member if its data directory is deleted, moved or replaced while the member is running.

    If the member kept running, its further writes would be lost. Another process could also start in a new directory at
    the same path, and become a second leader. The directory is checked about once a second.

    Args:
        worker: The worker that runs the checks. It must be the worker that flushes the log, so that a stalled check
            also stops the member from acknowledging entries.
        on_directory_lost: Called once, with the error, when the member must halt.
        has_missing_files: Returns whether auxiliary files in the directory, such as a socket, have disappeared. It is
            called on the worker thread.
        on_missing_files: Called on the event loop to recreate those files.
    """

    def __init__(
        self,
        storage: Storage,
        worker: DiskWorker,
        on_directory_lost: Callable[[StorageError], object],
        has_missing_files: Callable[[], bool],
        on_missing_files: Callable[[], object],
    ) -> None:
        self._storage = storage
        self._on_directory_lost = on_directory_lost
        self._has_missing_files = has_missing_files
        self._on_missing_files = on_missing_files
        self._poll_job = PeriodicJob(worker, self._check_directory, self._on_checked)
        if not storage.may_move:
            self._poll_job.close()

    def start(self) -> None:
        """Start checking the data directory periodically."""
        self._poll_job.start()

    def _check_directory(self) -> object:
        self._storage.check_place()
        return None if self._has_missing_files() else NothingToReport

    def _on_checked(self, error: BaseException | None) -> None:
        if isinstance(error, StorageError):
            self.close()
            self._on_directory_lost(error)
        elif error is not None:
            _log.debug("cannot check whether %s was moved: %s", self._storage.directory, error)
        else:
            self._on_missing_files()

    def close(self) -> None:
        """Stop checking the data directory."""
        self._poll_job.close()


EXIT_STATUS = 70  # EX_SOFTWARE
HALTED_EXIT_STATUS = 71
"""The exit status of a server that was removed from the cluster or has halted. Restarting it would not help."""

FINAL_LOG_TIMEOUT_SECONDS = 2.0
"""The maximum time to wait for the last log message before the process exits.

Logging can fail on a full disk, and blocks forever on a pipe that nobody reads.
"""


def exit_on_disk_failure(error: BaseException) -> None:
    """Terminate the process immediately if `error` is a disk failure, and otherwise do nothing.

    After a failed sync, the page cache may hold data that will never reach the disk. The process must therefore neither
    retry the sync nor read the data again (protocol §1.5). Other fatal errors stop the member, but leave the process
    running.
    """
    if isinstance(error, OSError) and not is_transient_error(error):
        try:
            logger_thread = ManagedThread(partial(_log_disk_failure, error), "copycat-last-words")
            logger_thread.start()
            logger_thread.join(FINAL_LOG_TIMEOUT_SECONDS)
        finally:
            os._exit(EXIT_STATUS)


def _log_disk_failure(error: OSError) -> None:
    try:
        _log.critical("the disk failed, so this process ends now: %s", error)
    finally:
        for stream in (*logging.getLogger().handlers, sys.stdout, sys.stderr):  # handlers may buffer
            try:
                stream.flush()
            except OSError, ValueError, AttributeError:
                pass  # full, closed, or None in a process without a console
