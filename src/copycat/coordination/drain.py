"""Graceful shutdown of the workers behind `DistributedQueue.run` and `Copycat.run_periodic`.

A worker is a task that alternates between waiting for a job and running it. *Draining* cancels the workers that are
waiting, and lets the others finish their jobs until a deadline. At the deadline, the remaining jobs lose their grants.
That cancels a coroutine, tells a thread to stop, and passes the job on without counting a failed attempt.
"""

import logging
from asyncio import FIRST_COMPLETED, CancelledError, Task, TimerHandle, current_task, gather, get_running_loop, wait
from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar
from typing import Any, TypeVar, cast

from copycat.coordination.claims import Grant
from copycat.util.tasks import HolderTracker, TaskOwner, shielded
from copycat.util.typedefs import CoroutineOf
from copycat.util.waiting import milliseconds

_log = logging.getLogger(__name__)

T = TypeVar("T")


class Drain:
    """Runs workers, and drains them when the caller is cancelled, or the Copycat or one of `handles` is closed.

    Args:
        seconds: How long running jobs may continue. With 0, nothing is drained: workers are cancelled immediately.

    Attributes:
        is_started: Whether the workers must stop instead of starting another job.
    """

    def __init__(self, name: str, seconds: float, handles: Collection[object] = ()) -> None:
        self._seconds = milliseconds(seconds, "shutdown_timeout") / 1000
        self._owner = TaskOwner(name)
        self._jobs: dict[Task[Any], Grant | None] = {}  # by worker; None while the worker waits for a job
        self._deadline_timer: TimerHandle | None = None
        self.loop = get_running_loop()
        self.handles = handles
        self.is_started = False
        self._expired = self.loop.create_future()

    async def run(self, holders: HolderTracker, workers: Sequence[Callable[[], CoroutineOf[T]]]) -> list[T | None]:
        """Run each worker in a task, and return their results. A worker that the drain cancelled returns None."""
        self.is_started = holders.is_draining
        tasks = [self._owner.start(self._run_worker(worker)) for worker in workers]
        try:
            if not self._seconds:
                return await gather(*tasks)
            holders.drains[self] = None
            return await shielded(gather(*tasks))
        except CancelledError:
            if self._seconds:
                self.start()
                # Wait beyond the deadline, because closing the owner would cancel the cleanup of the interrupted jobs.
                await wait(tasks)  # a second cancellation ends this wait
            raise
        finally:
            holders.drains.pop(self, None)
            self.expire()
            await self._owner.close()

    async def _run_worker(self, worker: Callable[[], CoroutineOf[T]]) -> T | None:
        current_drain.set(self)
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
        self._jobs[_current_worker()] = None

    def abandon_job(self) -> None:
        """Record that the calling worker will never start its job, so that the drain need not wait for it."""
        self.end_job()
        if self.is_started:
            _current_worker().cancel()

    def start(self) -> None:
        """Cancel the waiting workers, and set the deadline for the others. It is safe to call this twice."""
        if self._seconds and self._deadline_timer is None and not self._owner.is_closed:
            self.is_started = True
            self._deadline_timer = self.loop.call_later(self._seconds, self.expire)
            for task, grant in self._jobs.items():
                if grant is None:
                    task.cancel()

    async def finish(self) -> None:
        """Wait until the jobs of a started drain have finished, or the deadline has passed."""
        own = (current_task(), worker_of_thread.get())  # a job that closes its own Copycat must not wait for itself
        while not self._expired.done() and (others := [task for task in self._jobs if task not in own]):
            await wait([*others, self._expired], return_when=FIRST_COMPLETED)

    def expire(self) -> None:
        """End a started drain, and interrupt the jobs that are still running."""
        if self._deadline_timer is None or self._expired.done():
            return
        self._deadline_timer.cancel()
        self._expired.set_result(None)
        for task, grant in list(self._jobs.items()):
            if grant is not None:
                _log.warning("%s: interrupting a job that did not finish during the shutdown", self._owner.name)
                grant._owner._forfeit(grant, "its worker is shutting down")
            task.cancel()


def _current_worker() -> Task[Any]:
    return cast("Task[Any]", current_task())


current_drain: ContextVar[Drain | None] = ContextVar("copycat_drain", default=None)
"""The `Drain` of the worker that runs the current code. The thread pool of `copycat.blocking` reads it."""

worker_of_thread: ContextVar[Task[Any] | None] = ContextVar("copycat_worker_of_thread", default=None)
"""In a blocking job, the worker that waits for the job's thread. The job's calls carry it back to the event loop."""
