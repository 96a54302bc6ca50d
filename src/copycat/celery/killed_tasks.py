"""Stores the failures of tasks that a hard time limit has killed while the cluster refuses writes.

The limit also kills a task that only waits to store its result, so a worker would lose one task after another. The
worker's main loop stores that failure, but must not wait: it has yet to kill the process, and it enforces the other
tasks' limits. A thread waits instead, and the worker takes no tasks while it has such a failure for each process.
"""

import logging
from collections.abc import Callable
from threading import Thread
from typing import Final

_log = logging.getLogger(__name__)

UNSTORED_FAILURES_MAX: Final = 1000
"""The limit on the waiting threads. It matters with another broker, which keeps delivering tasks."""

_task_ids: Final[set[str]] = set()


def store_failure_later(task_id: str, store: Callable[[], object]) -> bool:
    """Call `store`, which waits for the cluster, in a thread. Return False if too many failures are waiting."""

    def run() -> None:
        try:
            store()
        except Exception:
            _log.exception("cannot store that task %s has exceeded its time limit", task_id)
        finally:
            _task_ids.discard(task_id)

    if len(_task_ids) >= UNSTORED_FAILURES_MAX:
        return False
    if task_id not in _task_ids:  # Celery stores this failure twice
        _task_ids.add(task_id)
        Thread(target=run, name="copycat-celery-failure", daemon=True).start()
    return True


def should_pause_pool(process_count: int) -> bool:
    """Return whether a pool of this size must get no tasks until the cluster accepts a waiting failure."""
    return len(_task_ids) >= min(process_count, UNSTORED_FAILURES_MAX)
