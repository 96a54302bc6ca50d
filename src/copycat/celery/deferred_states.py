"""Stores, in a thread, the final states that the cluster has refused to a worker's main loop.

The main loop stores the states of tasks that were revoked or killed. It must not wait, because it enforces time limits
and answers remote control. It must not get an error either: it would reconnect, which returns the unacknowledged tasks
to their queues while they still run.

A hard time limit also kills a task that only waits to store its result, so a worker would lose one task after another.
It therefore takes no tasks while it has such a failure to store for each of its processes.
"""

import logging
from collections.abc import Callable
from threading import RLock
from typing import Final

from celery.exceptions import NotRegistered, Reject, TaskRevokedError, TimeLimitExceeded, WorkerLostError

from copycat.util.threads import new_daemon_thread

_log = logging.getLogger(__name__)

MAIN_LOOP_ERRORS: Final = (TimeLimitExceeded, WorkerLostError, TaskRevokedError, NotRegistered, Reject)
"""The errors that a worker's main loop stores as the results of tasks."""
DEFERRED_STATES_MAX: Final = 1000
"""The limit on deferred states, which keep tasks' arguments in memory. Timed-out tasks have a separate allowance."""

_lock: Final = RLock()
_store_by_task_id: Final[dict[str, Callable[[], object]]] = {}  # the thread runs while this is not empty
_timed_out_task_ids: Final[set[str]] = set()


def store_later(task_id: str, error: Exception, store: Callable[[], object]) -> None:
    """Let the thread call `store`, which waits until it has stored `error` as the result of a task."""
    has_timed_out = isinstance(error, TimeLimitExceeded)
    if len(_timed_out_task_ids if has_timed_out else _store_by_task_id) >= DEFERRED_STATES_MAX:
        _log.error(
            "cannot store that task %s has ended with %r: too many task states are waiting to be stored", task_id, error
        )
        return
    with _lock:
        needs_thread = not _store_by_task_id
        _store_by_task_id.setdefault(task_id, store)  # Celery stores some states twice
        if has_timed_out:
            _timed_out_task_ids.add(task_id)
    if needs_thread:
        new_daemon_thread(_store_all, "copycat-celery-states").start()


def should_pause_pool(process_count: int) -> bool:
    """Return whether the unstored timeouts have reached the pool's size."""
    return len(_timed_out_task_ids) >= min(process_count, DEFERRED_STATES_MAX)


def _store_all() -> None:
    while True:
        with _lock:
            task_id, store = next(iter(_store_by_task_id.items()))
        try:
            store()
        except Exception, SystemExit:  # a cold shutdown raises SystemExit
            _log.exception("cannot store the final state of task %s", task_id)
        with _lock:
            del _store_by_task_id[task_id]
            _timed_out_task_ids.discard(task_id)
            if not _store_by_task_id:
                return
