"""Prepares a worker whose result backend is Copycat's. Celery creates a backend only at its first use.

Workers of other backends import this module too, so it must not import the rest of Copycat.
"""

from contextlib import suppress
from typing import Any

from celery import bootsteps, signals
from celery.app.backends import by_url


class PrepareBackend(bootsteps.Step):
    """A step of the worker's start. Unlike a signal's receiver, it can stop the start with an error."""

    def __init__(self, worker: Any, **options: Any) -> None:
        from copycat.celery.results import count_successes_of_lost_processes

        super().__init__(worker, **options)
        worker.app.backend  # noqa: B018  # a refused setting must stop the worker before it loses any result
        # A poll sends its own successor, so a kill would end a chord's polls. Celery reads this only at the start.
        poll = worker.app.tasks["celery.chord_unlock"]
        poll.acks_late = True
        poll.reject_on_worker_lost = True
        count_successes_of_lost_processes()


@signals.worker_init.connect
def _add_step(sender: Any, **options: object) -> None:
    app = sender.app
    with suppress(Exception):  # Celery reports an unknown backend when it needs one
        backend_class, _ = by_url(app.backend_cls or app.conf.result_backend, app.loader)
        if any(each.__module__ == "copycat.celery.results" for each in backend_class.__mro__):
            app.steps["worker"].add(PrepareBackend)
