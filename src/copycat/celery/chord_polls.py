"""Sends the poll of a chord, which covers the counts that are missed after a kill or a revocation.

The poll is Celery's task `chord_unlock`, so workers of every release can run it. Its header is one task with the
chord's id, and its body is an empty group. Celery's own code therefore repeats the poll until the chord is over, and
can neither lose nor send the real body, which travels in a keyword argument.

The poll takes the route and the serializer of the body's first task, because that task must have a worker.

The worker of a header's task may belong to another application, which lacks the tasks of the body. It then sends them
to the queues that the chord's sender has found, and leaves unknown error callbacks to the worker of the poll.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from celery import Celery, Task
from celery.backends.base import Backend
from celery.canvas import Signature, maybe_signature
from celery.utils.functional import maybe_list
from kombu.exceptions import EncodeError

POLL_TASK: Final = "celery.chord_unlock"
BODY_ARGUMENT: Final = "copycat_body"
"""The keyword argument of a poll that holds the real body."""
TASK_IDS_ARGUMENT: Final = "copycat_task_ids"
"""The keyword argument that holds the ids of the header, which the record of a finished chord no longer has."""
SERIALIZER_ARGUMENT: Final = "copycat_serializer"

POLL_SECONDS_MIN: Final = 10.0
POLL_SECONDS_MAX: Final = 300.0
"""The interval between polls doubles up to this limit, so a missed count at most doubles a chord's duration."""
POLL_RETRIES_MAX: Final = 10**9
"""The retry limit of a poll. None would mean the limit that `task_annotations` gives to all tasks."""

_ROUTE_OPTIONS: Final = ("queue", "priority", "exchange", "exchange_type", "routing_key", "headers", "stamped_headers")


def adapt_poll_sends(app: Celery) -> None:
    """Send the application's polls through `_apply_poll`. It is safe to call this twice."""
    task = app.tasks[POLL_TASK]
    task.apply_async = partial(_apply_poll, task)


def _apply_poll(task: Task, args: Any = None, kwargs: Any = None, *others: Any, **options: Any) -> Any:
    """Send a poll or its retry. Celery passes no serializer to either."""
    if kwargs and SERIALIZER_ARGUMENT in kwargs:
        options["serializer"] = kwargs[SERIALIZER_ARGUMENT]
    options["add_to_parent"] = False  # a poll stores no result, so `AsyncResult.collect` would wait for ever
    return type(task).apply_async(task, args, kwargs, *others, **options)


def send_poll(backend: Backend, group_id: str, chord_id: str, task_ids: list[str], body: Signature) -> None:
    """Send the first poll of a chord whose header has the tasks `task_ids`."""
    app = backend.app
    adapt_poll_sends(app)
    first, options = next(_tasks_of(app, body, {}), (body, body.options))
    route = _route_of(app, first, options)
    routing = {name: options[name] for name in _ROUTE_OPTIONS if name in options}
    routing["queue"] = getattr(route["queue"], "name", route["queue"])
    send = partial(
        backend.fallback_chord_unlock,
        app.GroupResult(group_id, [app.AsyncResult(chord_id, backend=backend)]),
        Signature(first.task, kwargs={"tasks": []}, options=routing, subtask_type="group", app=app),
        countdown=POLL_SECONDS_MIN,
        interval=POLL_SECONDS_MIN,
        max_retries=POLL_RETRIES_MAX,
        **{BODY_ARGUMENT: body, TASK_IDS_ARGUMENT: task_ids},
    )
    try:
        send(**{SERIALIZER_ARGUMENT: route["serializer"]})
    except EncodeError:  # a serializer may accept a task's arguments, but not its signature, as YAML does
        send()


def find_queues(app: Celery, body: Signature) -> dict[str, str]:
    """Return the queue of each task in `body` that the application has, or for which it has a route."""
    tasks = _tasks_of(app, body, {})
    return {each.task: queue for each, options in tasks if "queue" not in options and (queue := _queue_of(app, each))}


def route_unknown_tasks(app: Celery, body: Signature, queues: dict[str, str]) -> None:
    """Give each task of `body` its queue from `queues`, if the application neither has it nor has a route for it."""
    for each, options in _tasks_of(app, body, {}):
        if each.task in queues and "queue" not in options and not _queue_of(app, each):
            each.options["queue"] = queues[each.task]


def lacks_error_callback(app: Celery, body: dict[str, Any] | None) -> bool:
    """Return whether the application lacks an error callback of `body`, which Celery would then call incorrectly."""
    linked = (each for _, options in _tasks_of(app, body, {}) for each in maybe_list(options.get("link_error") or []))
    return any(each["task"] not in app.tasks for each in linked)


def _queue_of(app: Celery, signature: Signature) -> str | None:
    """Return the queue of a task, or None if the application would only guess that it is the default queue."""
    queue = _route_of(app, signature, signature.options)["queue"]
    name: str = getattr(queue, "name", queue)
    return name if signature.task in app.tasks or name != app.conf.task_default_queue else None


def _tasks_of(app: Celery, step: Any, outer_options: dict[str, Any]) -> Iterator[tuple[Signature, dict[str, Any]]]:
    """Yield the tasks of a canvas from its beginning. Each comes with its options, which those of a canvas override."""
    signature = maybe_signature(step, app=app)
    options = signature.options | outer_options
    if signature.subtask_type not in ("chain", "group", "chord"):
        yield signature, options
        return
    for each in [signature.tasks] if isinstance(signature.tasks, dict) else signature.tasks:
        yield from _tasks_of(app, each, options)
    if signature.subtask_type == "chord" and signature.body is not None:
        yield from _tasks_of(app, signature.body, options)


def _route_of(app: Celery, signature: Signature, options: dict[str, Any]) -> dict[str, Any]:
    """Return options that include the queue and the serializer with which Celery would send a task of a body."""
    task = app.tasks.get(signature.task)
    route = {name: value for name in ("queue", "serializer") if (value := options.get(name) or getattr(task, name, 0))}
    arguments = signature.args if signature.immutable else ([], *signature.args)
    with suppress(Exception):  # a router may need the header's results, which do not exist yet
        route = app.amqp.router.route(dict(route), signature.task, arguments, signature.kwargs, task)
    return {"queue": app.conf.task_default_queue, "serializer": app.conf.task_serializer} | route
