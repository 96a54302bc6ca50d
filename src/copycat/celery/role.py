"""The role of this process: a worker or a beat waits through an outage, and any other program fails fast."""

import threading

from celery import signals

_roles: set[str] = set()


def is_worker_or_beat() -> bool:
    """Return whether this process is a Celery worker, a process of a worker's pool, or a beat.

    Ask at each call, because Celery creates connections and backends before it announces the role of the process.
    """
    return bool(_roles)


# With settings alone, Celery may import this module after the first of these signals. A pool process that was spawned
# instead of forked gets only `worker_process_init`.
@signals.celeryd_init.connect
@signals.worker_init.connect
@signals.worker_process_init.connect
@signals.worker_ready.connect
def _worker_started(**options: object) -> None:
    _roles.add("worker")


@signals.worker_shutdown.connect
def _worker_stopped(**options: object) -> None:
    # A worker on another thread is embedded in a program, such as a test suite, that continues without it.
    if threading.current_thread() is not threading.main_thread():
        _roles.discard("worker")


@signals.beat_init.connect
def _beat_started(**options: object) -> None:
    _roles.add("beat")
