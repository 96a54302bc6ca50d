"""Determines why a worker or beat is making the current write.

Celery sends a task's successor through the same methods as the task's own `delay()`, and offers no signal between the
task's return and that send. Only the call stack tells them apart. It is read after a write has failed, so it costs
nothing on a healthy cluster. If a release of Celery renames one of the functions below, the write counts as `TASK_CODE`
or `OTHER`, and so never waits without a limit.
"""

from enum import Enum
from inspect import currentframe
from traceback import walk_stack
from types import FrameType
from typing import TYPE_CHECKING, Final

from celery.backends.base import Backend
from celery.canvas import Signature

if TYPE_CHECKING:
    from celery.app.task import Context


class Purpose(Enum):
    """The reason for a write. Each value completes the log message "waiting to ..."."""

    RESULT = "store the result"
    RETRY = "send the retry"
    SUCCESSOR = "send a successor"  # the next step of a chain, a callback, a chord's body, or a replacement
    DEFERRED_STATE = "store the state of a revoked or killed task"
    INTERIM_STATE = "store the state STARTED or RETRY"
    TASK_CODE = "finish a call"  # also in hooks such as `on_success`
    SIGNAL_HANDLER = "finish a call in a signal handler"  # or in a log handler
    EVENT = "send an event"  # which must not wait, because Celery holds a lock that other sends need
    SCHEDULE = "send a scheduled task"
    OTHER = "write"  # in the worker's main loop, or in a thread that runs no task


_TRACER_MODULE: Final = "celery.app.trace"
_PUBLISH_EVENT: Final = "celery.events.dispatcher.EventDispatcher.publish"
_HANDLER_CALLERS: Final = frozenset({"celery.utils.dispatch.signal.Signal.send", "logging.Logger.handle"})
"""The functions that call signal handlers and log handlers. A wait is logged, so a log handler's wait would recurse."""

_PURPOSE_BY_FUNCTION: Final = {
    "celery.app.task.Task.retry": Purpose.RETRY,
    "celery.app.task.Task.replace": Purpose.SUCCESSOR,
    "celery.app.builtins.add_unlock_chord_task.<locals>.unlock_chord": Purpose.RESULT,
    "celery.canvas.Signature.__call__": Purpose.TASK_CODE,  # an error callback that Celery calls directly
    _PUBLISH_EVENT: Purpose.EVENT,
    **dict.fromkeys(_HANDLER_CALLERS, Purpose.SIGNAL_HANDLER),
    # In the solo pool, the handler of SIGQUIT runs on top of the task's stack.
    "celery.apps.worker._shutdown_handler.<locals>._handle_request": Purpose.OTHER,
}
"""The functions that determine the purpose anywhere inside a task. The innermost function counts."""

_PURPOSE_BY_TRACER_CALL: Final = {
    "mark_as_done": Purpose.RESULT,
    "mark_as_failure": Purpose.RESULT,
    "apply_async": Purpose.SUCCESSOR,
    "_retry_publish": Purpose.SUCCESSOR,  # since Celery 5.7
    "store_result": Purpose.INTERIM_STATE,
    "mark_as_retry": Purpose.INTERIM_STATE,
}
"""The methods that determine the purpose only if Celery's tracer, which runs each task, calls them itself."""


def find_purpose() -> "tuple[Purpose, Context | None]":
    """Return the purpose of this thread's current write, and the request of the task that the thread runs, if any."""
    # Innermost first. With this function's own frame, the list would be a cycle that keeps the task's data alive.
    frames = [frame for frame, _ in walk_stack(currentframe())][1:]
    tracers = [each for each in frames if _module(each) == _TRACER_MODULE and each.f_code.co_name == "trace_task"]
    request = tracers[-1].f_locals.get("task_request") if tracers else None
    if request is None or request.is_eager:
        is_in_beat = "celery.beat" in map(_module, frames) and _HANDLER_CALLERS.isdisjoint(map(_full_name, frames))
        if is_in_beat and _PUBLISH_EVENT in map(_full_name, frames):
            return Purpose.EVENT, None
        return Purpose.SCHEDULE if is_in_beat else Purpose.OTHER, None
    if len(tracers) > 1:  # the task runs another task with `apply`
        return Purpose.TASK_CODE, request
    return _find_purpose_in_task(frames[: frames.index(tracers[0])]), request


def _find_purpose_in_task(frames: list[FrameType]) -> Purpose:
    """Return the purpose of a write, given the frames between the write and the tracer, innermost first."""
    frames = [each for each in frames if _module(each) != _TRACER_MODULE]
    known = [_PURPOSE_BY_FUNCTION[name] for name in map(_full_name, frames) if name in _PURPOSE_BY_FUNCTION]
    purpose = known[0] if known else _find_purpose_of_tracer_call(frames[-1])
    # The functions that store a result also send error callbacks, and the body of a chord.
    is_send = any(each.f_code.co_name == "apply_async" for each in frames)
    return Purpose.SUCCESSOR if purpose is Purpose.RESULT and is_send else purpose


def _find_purpose_of_tracer_call(frame: FrameType) -> Purpose:
    purpose = _PURPOSE_BY_TRACER_CALL.get(frame.f_code.co_name)
    if purpose is None:
        return Purpose.TASK_CODE
    # The tracer also calls the task's function, which may have the same name.
    is_celery_method = _module(frame) == "celery.app.amqp" or isinstance(
        frame.f_locals.get("self"), Backend | Signature
    )
    return purpose if is_celery_method else Purpose.TASK_CODE


def _module(frame: FrameType) -> str | None:
    return frame.f_globals.get("__name__")


def _full_name(frame: FrameType) -> str:
    return f"{_module(frame)}.{frame.f_code.co_qualname}"
