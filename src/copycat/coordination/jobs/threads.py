"""Runs a user's plain function on a thread, on behalf of the task that holds a leadership or a queue item.

A thread cannot be cancelled. The task therefore keeps its grant until the thread has returned, and a closing Copycat
keeps its session. Otherwise another process would start the same job beside the thread.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from contextvars import copy_context
from functools import partial
from inspect import iscoroutine
from typing import Any, Final, TypeVar, cast

from copycat.coordination.claims import Grant, LossCause
from copycat.coordination.jobs.databases import close_all_connections
from copycat.coordination.jobs.drain import current_drain
from copycat.coordination.scope import acknowledge_cancellation
from copycat.util.function_checks import check_may_run_on_thread, not_plain_error
from copycat.util.tasks import OwnedTask, ignore_repeated_cancellation, is_exit_forced, worker_of_thread
from copycat.util.threads import run_in_new_thread

_log = logging.getLogger(__name__)

A = TypeVar("A")
G = TypeVar("G", bound=Grant)

LONG_WAIT_SECONDS: Final = 3.0
"""How long a worker that must stop waits for its thread, before the log names the job."""


class JobThread:
    """The current task's wait for `call`, the future of a job that runs on a thread under `grant`."""

    def __init__(self, call: asyncio.Future[Any], grant: Grant) -> None:
        self._call = call
        self._grant = grant
        self._worker = cast(OwnedTask, asyncio.current_task())
        self._warning: asyncio.TimerHandle | None = None
        self._is_abandoned = False

    def __repr__(self) -> str:
        return f"<thread of job {self._grant._owner.path!r}>"

    @property
    def is_overdue(self) -> bool:
        """Whether the job should have returned: its grant is lost, or the warning that it still runs is due."""
        is_logged = self._warning is not None and self._warning.when() <= self._call.get_loop().time()
        return is_logged or self._grant._has_ended

    async def wait(self, on_cancelled: Callable[[], None] = lambda: None) -> asyncio.CancelledError | None:
        """Wait until the job has returned, even if this task is cancelled. Return the first cancellation, or None."""
        first = None
        while not self._call.done():
            try:
                with ignore_repeated_cancellation() if first else nullcontext():
                    await asyncio.wait([self._call])
            except asyncio.CancelledError as cancellation:
                if self._is_abandoned:
                    raise
                first = first or cancellation
                acknowledge_cancellation()
                on_cancelled()
                self.warn_if_slow()
        return first

    def warn_if_slow(self) -> None:
        """Name the job in the log, unless it returns soon. It is safe to call this twice."""
        self._warning = self._warning or warn_of_long_wait(self._grant)

    def interrupt(self) -> None:
        """Let the job see its grant as lost. The cluster passes the grant on only when the job has returned."""
        self._grant._owner._forfeit(self._grant, "its worker was cancelled", LossCause.SHUTDOWN)

    def abandon_on_forced_exit(self) -> None:
        """Call `abandon` if a second Ctrl-C cancels all tasks before the job has returned."""

        def on_done(_: object) -> None:
            if is_exit_forced():
                self.abandon()
            elif not self._call.done():
                self.abandon_on_forced_exit()

        # Only code that cancels all tasks, such as the cleanup of `asyncio.run`, can cancel this task. It must
        # therefore have no owner. It cannot fail, and ends with the call.
        sentinel = self._call.get_loop().create_task(asyncio.wait([self._call]), name="copycat-function")
        sentinel.add_done_callback(on_done)

    def abandon(self) -> None:
        """End the wait, so that the process can exit. The grant lasts until the thread or the session ends."""
        if self._call.done() or self._is_abandoned:
            return
        self._is_abandoned = True
        self.interrupt()
        self._grant._postpone_release(until=self._call)
        holders = self._grant._owner.session.holders
        holders.enter(self)  # so that closing leaves the session to time out
        self._call.add_done_callback(lambda _: holders.leave(self))
        self._worker.cancel()


def warn_of_long_wait(grant: Grant) -> asyncio.TimerHandle:
    """Start a timer that logs the job that runs under `grant`, if that job is then still running."""

    def warn() -> None:
        if grant._holder is not None:
            path = grant._owner.path
            advice = (
                "which should return when its `term.lost` or `job.lost` is true"
                if grant._has_ended
                else "which may finish, because shutdown_timeout is 0: set a timeout, after which `lost` becomes true"
            )
            _log.warning("%r: still waiting for the job's thread, %s", path, advice, extra={"path": path})
            has_lease_ended = grant._has_lease and grant._has_ended
            if has_lease_ended and not grant._is_ended_by_shutdown and (drain := current_drain.get()):
                drain.report_overdue_thread(grant)

    return grant._loop.call_later(LONG_WAIT_SECONDS, warn)


def on_thread(function: Callable[[G], object]) -> Callable[[G], Awaitable[Any]]:
    """Return an async function that calls `function` on a thread. This implements `thread=True`."""
    check_may_run_on_thread(function)
    return lambda grant: call_in_thread(function, grant, grant)


async def call_in_thread(
    function: Callable[[A], object], argument: A, grant: Grant, *, keeps_late_result: bool = False
) -> object:
    """Return `function(argument)` from a new thread. A cancellation makes `grant` lost, and waits for the thread.

    Args:
        keeps_late_result: Whether the function's outcome replaces the CancelledError.
    """
    grant._has_job_thread = True
    context = copy_context()
    context.run(worker_of_thread.set, asyncio.current_task())
    errors: list[BaseException] = []
    work = partial(call_and_keep_error, errors, partial(_call_job, function, argument))
    call = run_in_new_thread(partial(context.run, work), "copycat-function", makes_calls=True)
    thread = JobThread(call, grant)
    thread.abandon_on_forced_exit()
    with grant._owner.session.holders.track_job_thread():
        cancellation = await thread.wait(thread.interrupt)
    if cancellation is not None and not keeps_late_result:
        raise cancellation
    if errors:
        raise errors.pop()
    result = call.result()
    if iscoroutine(result):  # of an `async def` behind a lambda or a decorator
        result.close()
        raise not_plain_error(function)
    return result


def call_and_keep_error(errors: list[BaseException], function: Callable[[], A]) -> A | None:
    """Return `function()`, or append its exception to `errors`, because a future cannot carry every exception.

    The caller must write `raise errors.pop()`. A local variable with the exception would form a reference cycle with
    the traceback, and keep the job's variables in memory.
    """
    try:
        return function()
    except BaseException as error:
        errors.append(error)
        return None


def _call_job(function: Callable[[A], object], argument: A) -> object:
    try:
        return function(argument)
    finally:
        close_all_connections()
