"""Lets workers and beat repeat the writes that a full or unreachable cluster does not take.

A full cluster still hands out tasks, and Celery acknowledges a task whose state, retry or successor it cannot store.
Without the wait, a worker would empty its queue, and lose all of that.
"""

import logging
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from math import ceil, inf
from random import Random
from traceback import walk_stack
from typing import Final, TypeVar

from celery import Task, current_task
from celery.exceptions import SoftTimeLimitExceeded

from copycat.celery.queues import Queue
from copycat.celery.role import is_beat, is_worker_stopping
from copycat.coordination.queue_machine import START_LEASE
from copycat.errors import CopycatError, OverloadedError, PermissionDeniedError
from copycat.handle import Copycat
from copycat.plugins import PART_BYTES, TROUBLE, Location
from copycat.util.clock import monotonic
from copycat.util.fences import exempt_from_fences
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

T = TypeVar("T")

PAUSE_SECONDS_MIN: Final = 0.1
PAUSE_SECONDS_MAX: Final = 3.0
"""The longest pause between attempts. A rate quota needs two seconds to recover fully."""
UNSPLIT_BYTES_MAX: Final = 1 << 20
RESERVE_WRITES_PER_TASK: Final = 10
"""How many writes of a task's own code are repeated for lack of memory. A task that sends more may be the cause."""


def repeat_until_accepted(
    write: Callable[[], T],
    location: Location,
    *,
    size_bytes: int = 0,
    timeout: float | None = None,
    errors: tuple[type[CopycatError], ...] = TROUBLE,
) -> T:
    """Call `write`, which must be safe to repeat, until it raises none of `errors`.

    The error is raised after `timeout`, if `size_bytes` exceeds a whole quota, or as `_should_give_up` decides.
    """
    began = monotonic()
    deadline = inf if timeout is None else began + timeout
    refusal: CopycatError | None = None
    backoff = None
    attempts = 0
    while True:
        try:
            if refusal is not None:
                if attempts > 1 or not _is_lack_of_memory(refusal):  # the reserve is worth trying at once
                    if backoff is None:
                        _log.warning("waiting until the cluster takes a write: %s", refusal)
                        backoff = Backoff(PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX, random=Random())
                    backoff.sleep_blocking()
                ask_for_reserve(location, refusal)  # after the pause, in which another thread's send could end it
            return write()
        except errors as error:
            attempts += 1
            if (
                _should_give_up(error, location, monotonic() - began)
                or monotonic() >= deadline
                or exceeds_whole_quota(error, size_bytes)
                or (attempts == 1 and _count_write_in_reserve(error) > RESERVE_WRITES_PER_TASK)
            ):
                raise
            refusal = error
        except SoftTimeLimitExceeded:
            # Outside the task's own code, there is nothing to clean up, and Celery would drop the write.
            if not current_task or _is_called_by_task_code():
                raise


def exceeds_whole_quota(error: CopycatError, size_bytes: int) -> bool:
    """Return whether the quota that `error` names would refuse a value of this size even if nothing else used it."""
    found = re.search(r": quota of ([\d,]+) (bytes|entries|commands)", str(error))  # the wording of all releases
    if found is None:
        return False
    parts = ceil(size_bytes / PART_BYTES) if size_bytes > UNSPLIT_BYTES_MAX else 0
    needed = {"bytes": size_bytes, "entries": parts + 1, "commands": 2 * parts + 1}  # each part is put and touched
    return needed[found[2]] > int(found[1].replace(",", ""))


def ask_for_reserve(location: Location, error: CopycatError) -> None:
    """After a refusal for lack of memory, ask the leader for the consumers' reserve. It lasts until a task is sent."""
    if _is_lack_of_memory(error) and not is_beat():
        with suppress(CopycatError):
            location.loop.wait(_send_consumer_command, location.loop.copycat)


def _is_lack_of_memory(error: CopycatError) -> bool:
    return isinstance(error, OverloadedError) and "(memory_limit)" in str(error)


def _count_write_in_reserve(error: CopycatError) -> int:
    """Count a write of a task's own code that lacks memory, and return the task's total. Other writes give 0."""
    if not _is_lack_of_memory(error) or not _is_called_by_task_code():
        return 0
    count: int = getattr(current_task.request, "_copycat_reserve_writes", 0) + 1
    current_task.request._copycat_reserve_writes = count
    return count


async def _send_consumer_command(cc: Copycat) -> None:
    for path in await cc.paths("celery/queue/", Queue):
        with suppress(PermissionDeniedError):
            queue = exempt_from_fences(await cc.get(path, Queue))
            await queue.command(START_LEASE, 0, what="take")  # no item has this token, so nothing changes
            return


def _should_give_up(error: CopycatError, location: Location, waited_seconds: float) -> bool:
    """Return whether waiting longer would do more harm than raising `error`."""
    if _check_shutdown():
        return True
    if not isinstance(error, OverloadedError):  # the call has already waited for its timeout
        return is_worker_stopping() or _is_called_by_task_code()
    if _is_called_by_task_code():  # it may catch the error, or have filled a queue that only its worker can drain
        return waited_seconds >= (location.loop.copycat._timeout or inf)
    # The quota of one queue must not stop the entries of other queues.
    return is_beat() and re.search(r"celery/(queue|priority)/[^']*: quota of", str(error)) is not None


def _check_shutdown() -> bool:
    """Return whether a shutdown ends the wait.

    In a task, only a cold shutdown counts. It raises Celery's SystemExit, which acknowledges nothing.
    """
    from celery.worker import state  # a program that only sends tasks need not import the worker

    # The flags are exit statuses, so 0 counts as set.
    is_warm, is_cold = (each is not None and each is not False for each in (state.should_stop, state.should_terminate))
    if not current_task:
        return is_warm or is_cold
    if is_cold:
        state.maybe_shutdown()
    return False


def _is_called_by_task_code() -> bool:
    """Return whether a user's task is making the current write, other than through `retry` or `replace`."""
    if not current_task or current_task.name == "celery.chord_unlock":
        return False
    callers = {frame.f_code for frame, _ in walk_stack(sys._getframe())}
    function = getattr(current_task.run, "__code__", None)
    return (function is None or function in callers) and not callers & {Task.retry.__code__, Task.replace.__code__}
