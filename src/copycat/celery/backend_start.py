"""Prepares a worker whose result backend is Copycat's. Celery creates a backend only at its first use.

Workers of other backends import this module too, so it must not import the rest of Copycat.
"""

from contextlib import suppress
from functools import cache
from typing import Any

from celery import bootsteps, signals
from celery.app.backends import by_url


class PrepareBackend(bootsteps.Step):
    """A step of the worker's start. Unlike a signal's receiver, it can stop the start with an error."""

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)
        worker.app.backend  # noqa: B018  # a refused setting must stop the worker before it loses any result
        # A poll sends its own successor, so a kill would end a chord's polls. Celery reads this only at the start.
        poll = worker.app.tasks["celery.chord_unlock"]
        poll.acks_late = True
        poll.reject_on_worker_lost = True
        count_successes_of_lost_processes()


@cache
def count_successes_of_lost_processes() -> None:
    """Make Celery tell a chord about a task that has stored SUCCESS itself, and whose process has then died.

    Since 5.7, Celery neither fails nor repeats such a task, and sends no signal. A poll cannot tell it from a task that
    is still running, and may return another value.
    """
    from celery.worker.request import Request

    from copycat.celery.chords import RUNNING_TASK, WRITER_FIELD

    if (read_success := getattr(Request, "_success_was_stored", None)) is None:
        return

    def read_and_count_success(request: Request) -> Any:
        meta = read_success(request)
        if meta and meta.get(WRITER_FIELD) == RUNNING_TASK:
            request.task.backend._get_chords().count(request._context, meta["status"], meta["result"])
        return meta

    Request._success_was_stored = read_and_count_success


@signals.worker_init.connect
def _add_step(sender: Any, **options: object) -> None:
    app = sender.app
    with suppress(Exception):  # Celery reports an unknown backend when it needs one
        backend_class, _ = by_url(app.backend_cls or app.conf.result_backend, app.loader)
        if any(each.__module__ == "copycat.celery.results" for each in backend_class.__mro__):
            app.steps["worker"].add(PrepareBackend)
