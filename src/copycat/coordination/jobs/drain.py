"""Graceful shutdown of the workers behind `DistributedQueue.run` and `Copycat.run_periodic`.

A worker is a task that alternates between waiting for a job and running it. *Draining* cancels the workers that are
waiting, and lets the others finish their jobs until a deadline. At the deadline, the remaining jobs lose their grants.
That cancels a coroutine, tells a thread to stop, and passes the job on without counting a failed attempt.
"""

import logging
import threading
from asyncio import (
    FIRST_COMPLETED,
    CancelledError,
    Future,
    Task,
    TimerHandle,
    current_task,
    gather,
    get_running_loop,
    wait,
)
from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar
from typing import Any, Final, TypeVar, cast

from copycat.coordination.claims import Grant, LossCause
from copycat.raft.client.closing import calling_tasks, closes_of_jobs
from copycat.util.fences import enclosing_fences
from copycat.util.tasks import (
    FunctionError,
    HolderTracker,
    OwnedTask,
    TaskOwner,
    check_not_cancelled,
    clear_cancellation,
    error_with_causes,
    ignore_repeated_cancellation,
    is_cancelled,
    shielded,
)
from copycat.util.typedefs import CoroutineOf
from copycat.util.waiting import Duration, milliseconds

_log = logging.getLogger(__name__)

T = TypeVar("T")

EXIT_DOUBT_SECONDS: Final = 30.0
"""How long a job's failure waits for an exit that may have caused it. gunicorn and Kubernetes allow an exit as long."""


class Drain:
    """Runs workers, and drains them when the caller is cancelled, or the Copycat or one of `handles` is closed.

    Args:
        seconds: How long running jobs may continue. With 0, nothing is drained: workers are cancelled immediately.

    Attributes:
        is_started: Whether the workers must stop instead of starting another job.
        started: A future that is done once `is_started` is true.
        uses_threads: Whether the jobs run on threads, which do not notice that their workers are cancelled.
        is_daemon: Whether a daemon thread has started the workers, so that they do not prevent an exit.
    """

    def __init__(self, name: str, seconds: Duration, handles: Collection[object] = ()) -> None:
        self.seconds = milliseconds(seconds, "shutdown_timeout") / 1000
        self._owner = TaskOwner(name)
        self._jobs: dict[Task[Any], Grant | None] = {}  # by worker; None while the worker waits for a job
        self._after_job: dict[Task[Any], Callable[[], None]] = {}  # by worker
        self._closes_of_jobs: list[OwnedTask] = []
        self._closing_workers: set[Task[Any]] = set()  # their jobs have closed a handle, and wait for the other jobs
        self._deadline_timer: TimerHandle | None = None
        self._caller = _current_worker()
        self.loop = get_running_loop()
        self.handles = handles
        self.is_started = False
        self.started = self.loop.create_future()
        self.uses_threads = False
        self.is_daemon = threading.current_thread().daemon
        self._has_outlived_main_thread = False
        self._has_logged_overdue_threads = False  # until a job ends in time
        self._expired = self.loop.create_future()

    @property
    def is_expired(self) -> bool:
        """Whether the time of the running jobs is up."""
        return self._expired.done()

    async def run(self, holders: HolderTracker, workers: Sequence[Callable[[], CoroutineOf[T]]]) -> list[T | None]:
        """Run each worker in a task, and return their results. A worker that the drain cancelled returns None."""
        self._caller = _current_worker()  # `start_periodic` creates the drain in another task
        if holders.is_draining:
            self.stop_taking_jobs()
        tasks = [self._owner.start(self._run_worker(worker)) for worker in workers]
        holders.drains[self] = None
        try:
            results = await shielded(gather(*tasks))
        except CancelledError:
            if self.seconds:
                self.start()
            else:
                self._cancel_workers()
            # Wait beyond the deadline, because closing the owner would cancel the cleanup of the interrupted jobs.
            with ignore_repeated_cancellation():
                await _AllDone(tasks)  # a second cancellation ends this wait
            raise
        finally:
            self.expire()
            try:
                with ignore_repeated_cancellation():
                    await self._owner.close()
            finally:
                del holders.drains[self]
        if self._closes_of_jobs:  # the program may end as soon as this call returns
            await wait(self._closes_of_jobs)
        return results

    async def _run_worker(self, worker: Callable[[], CoroutineOf[T]]) -> T | None:
        current_drain.set(self)
        closes_of_jobs.set(self._closes_of_jobs)
        enclosing_fences.set(())  # otherwise a lost lock around the worker would fail every job
        self._jobs[_current_worker()] = None
        try:
            return await worker()
        except CancelledError:
            if not self.is_started:
                raise
            return None
        finally:
            del self._jobs[_current_worker()]

    def begin_job(self, grant: Grant) -> None:
        """Record that the calling worker runs a job under `grant`, and is no longer cancelled when the drain starts."""
        self._jobs[_current_worker()] = grant

    def end_job(self) -> None:
        """Record that the calling worker runs no job."""
        if self._has_logged_overdue_threads and (job := self._jobs[_current_worker()]):
            self._has_logged_overdue_threads = job._has_overdue_thread
        self._jobs[_current_worker()] = None
        self._notify_end_of_job()

    def call_after_job(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the calling worker has reported the outcome of its job, or has decided not to."""
        self._after_job[_current_worker()] = callback

    def _notify_end_of_job(self) -> None:
        if self._after_job and (callback := self._after_job.pop(_current_worker(), None)):
            callback()

    def abandon_job(self) -> None:
        """Record that the calling worker will never start its job, so that the drain need not wait for it."""
        self.end_job()
        if self.is_started:
            _current_worker().cancel()

    async def restore_cancellation(self, grant: Grant, error: Exception) -> None:
        """Raise CancelledError if a job's `error` is really the cancellation by a loss or a shutdown.

        A task group of AnyIO can reset `Task.cancelling`, and the cancellation then looks like the job's own failure.
        """
        is_interrupted = self.is_expired or (grant._peek_lost() and not grant._is_released)
        if is_interrupted and isinstance(error, FunctionError) and isinstance(error.__cause__, CancelledError):
            _current_worker().cancel()
            await self.loop.create_future()

    async def abandon_job_if_exiting(self, error: BaseException) -> None:
        """If an exit may have caused a job's `error`, wait for the exit to end this worker. Return if none follows.

        Python disables thread pools when the main thread ends. The drain cannot start before that, because other
        threads and `atexit` handlers may still need the workers, even for ever.
        """
        if not self.is_daemon or self._has_outlived_main_thread or not _may_be_caused_by_exit(error):
            return
        _log.warning(
            "%s: a job failed after the main thread ended, and is repeated if this process exits: %r",
            self._owner.name,
            error,
        )
        self._notify_end_of_job()  # otherwise the exit and this worker would wait for each other
        check_not_cancelled()
        await wait([self.started], timeout=EXIT_DOUBT_SECONDS)
        if self.is_started:
            self.abandon_job()
            await self.loop.create_future()
        self._has_outlived_main_thread = True

    def report_overdue_thread(self, grant: Grant) -> None:
        """Record that a job's thread has outlasted its lease, and log an error if that leaves no worker free."""
        grant._has_overdue_thread = True
        are_all_overdue = all(job is not None and job._has_overdue_thread for job in self._jobs.values())
        if are_all_overdue and not (self.is_started or self._has_logged_overdue_threads):
            self._has_logged_overdue_threads = True
            _log.error(
                "%s takes no more items, because all its threads (%d) still run jobs whose leases have ended. A lease "
                "cannot stop a thread: restart this process if they hang, and give the job's own calls timeouts",
                self._owner.name,
                len(self._jobs),
                extra={"path": grant._owner.path},
            )

    def clear_stray_cancellation(self) -> bool:
        """If the last job cancelled its own task, clear that cancellation so that the worker continues.

        Returns:
            Whether there was such a cancellation.
        """
        if not is_cancelled() or self.is_started or self._owner.is_closed or self._caller.cancelling():
            return False
        clear_cancellation()
        return True

    def count_cancellation_as_failure(self) -> None:
        """Make a CancelledError from the current job count as a failed attempt, instead of stopping the worker.

        This does nothing during a shutdown, or if the job has lost its queue item or its leadership.
        """
        grant = self._jobs[_current_worker()]
        if grant is not None and not grant._peek_lost():
            self.clear_stray_cancellation()

    def stop_taking_jobs(self) -> None:
        """Cancel the waiting workers, and let the others stop after their jobs. It is safe to call this twice."""
        if not self.is_started:
            self.is_started = True
            self.started.set_result(None)
            for task, grant in self._jobs.items():
                if grant is None:
                    task.cancel()

    def start(self) -> None:
        """Stop taking jobs, and set the deadline for the running jobs. It is safe to call this twice."""
        if self.seconds and self._deadline_timer is None and not self._owner.is_closed:
            self._deadline_timer = self.loop.call_later(self.seconds, self.expire)
            self.stop_taking_jobs()

    async def finish(self) -> None:
        """Wait until the jobs of a started drain have finished, or the deadline has passed."""
        own = [task for task in calling_tasks() if task in self._jobs]
        self._closing_workers.update(own)
        while self._deadline_timer is not None and not self.is_expired:
            others = [task for task in self._jobs if not (own and task in self._closing_workers)]
            if not others:
                return
            await wait([*others, self._expired], return_when=FIRST_COMPLETED)

    def late_workers(self) -> list[Task[Any]]:
        """Return the workers that wait for a thread, and need the session to keep its grant."""
        if not self.uses_threads:
            return []
        # A worker that only awaits the release of its item ends by itself. Cancelling it would make `run` raise.
        return [task for task, job in self._jobs.items() if job and job._holder is not None]

    def expire(self) -> None:
        """End a started drain, and interrupt the jobs that are still running."""
        if self._deadline_timer is None or self.is_expired:
            return
        self._deadline_timer.cancel()
        for grant in list(self._jobs.values()):
            if grant is not None:
                _log.warning("%s: interrupting a job that did not finish during the shutdown", self._owner.name)
                grant._owner._forfeit(grant, "its worker is shutting down", LossCause.SHUTDOWN_TIMEOUT)
        self._cancel_workers()

    def _cancel_workers(self) -> None:
        self.stop_taking_jobs()
        self._expired.set_result(None)
        for task in self._jobs:
            task.cancel()


class _AllDone(Future[None]):
    """A future that is done once all `tasks` are, and that ignores AnyIO's cancellations.

    A task of a cancelled AnyIO scope passes each repetition on to the tasks that it awaits, as in `gather`. A shield
    does not stop those. Catching them would lose a real `Task.cancel` in the same iteration of the event loop.
    """

    def __init__(self, tasks: Collection[Task[Any]]) -> None:
        super().__init__()
        gather(*tasks, return_exceptions=True).add_done_callback(self._finish)

    def cancel(self, msg: object = None) -> bool:
        # AnyIO itself recognizes its cancellations by their message.
        if not self.done() and str(msg).startswith(("Cancelled via cancel scope ", "Cancelled by cancel scope ")):
            return True
        return super().cancel(msg)

    def _finish(self, _: object) -> None:
        if not self.done():
            self.set_result(None)


def _may_be_caused_by_exit(error: BaseException) -> bool:
    """Return whether the main thread has ended, and `error` comes from a RuntimeError, as a refused thread does."""
    # The main thread counts as alive while the disabled pools are joined.
    if threading.main_thread().is_alive() and not getattr(threading, "_SHUTTING_DOWN", False):
        return False
    return any(isinstance(each, RuntimeError) for each in error_with_causes(error))


def _current_worker() -> Task[Any]:
    return cast("Task[Any]", current_task())


current_drain: ContextVar[Drain | None] = ContextVar("copycat_drain", default=None)
"""The `Drain` of the worker that runs the current code. The thread pool of `copycat.blocking` reads it."""
