"""Covers the cases in which Celery stores no result under an id that a chord waits for.

- `Task.replace` passes the task's id to the last task of the replacement. But a group has no last task, and a task that
  already has an id keeps it. Celery appends its task `celery.accumulate` to a plain group, and since 5.7 to some
  chains. `wrap_replace` appends that task in the remaining cases. It wraps the method itself, because Celery has no
  signal for a replacement, and a task may have any base class.
- After a failure, the later steps of a chain or an inner chord never run. Celery fails only some of them, and before
  5.7 not the body of a later chord. `find_final_tasks` finds the steps for which a chord waits.
"""

from collections.abc import Iterator
from functools import wraps
from typing import Any, Final

from celery import Celery, Task
from celery.app.task import Context
from celery.canvas import Signature, chain, maybe_signature, maybe_unroll_group
from celery.exceptions import Ignore
from celery.utils.functional import maybe_list

_WRAPPER_FLAG: Final = "copycat_keeps_task_id"


def wrap_replace(backend_class: type) -> None:
    """Wrap `Task.replace` for the tasks whose backend is a `backend_class`. It is safe to call this twice."""
    original = Task.replace
    if hasattr(original, _WRAPPER_FLAG):
        return

    @wraps(original)
    def replace(self: Task, sig: Signature) -> Any:
        try:
            return replace_with_same_id(self, sig)
        except Ignore:  # the replacement has been sent
            self.request.copycat_is_replaced = True
            raise

    def replace_with_same_id(self: Task, sig: Signature) -> Any:
        request = self.request
        is_in_header = request.chord and isinstance(self.backend, backend_class)
        if is_in_header:
            request.copycat_is_ready = False  # the replacement has the outcome, whatever state the task has stored
        # Celery handles a plain group, and refuses a signature with the option `chord`.
        is_left_to_celery = not is_in_header or sig.subtask_type == "group" or "chord" in sig.options
        if is_left_to_celery or _can_take_id(sig, request.id):
            return original(self, sig)
        # Celery would link the callbacks to the last step. Before 5.7, that fails if the step is a chord.
        callbacks = request.callbacks
        accumulate = self.app.tasks["celery.accumulate"].s(index=0).set(**_route_of(self))
        own_callbacks = sig.options.pop("link", None) if sig.subtask_type == "chain" else None
        for callback in (*maybe_list(own_callbacks or []), *maybe_list(callbacks or [])):
            accumulate.link(callback)
        request.callbacks = None
        try:
            return original(self, _append_step(sig, accumulate))
        finally:
            request.callbacks = callbacks  # for a retry after a failed send

    setattr(replace, _WRAPPER_FLAG, True)
    Task.replace = replace


def _route_of(task: Task) -> dict[str, Any]:
    """Return the options that send a message to the queue of the running task. The default queue may have no worker."""
    options = task.signature_from_request().options
    return {name: options[name] for name in ("queue", "exchange", "routing_key", "priority") if name in options}


def _can_take_id(signature: Signature, task_id: str) -> bool:
    """Return whether Celery would store the result of a replacement under the id of the replaced task."""
    if signature.subtask_type == "chain" and signature.tasks:
        last = maybe_signature(signature.tasks[-1], app=signature.app)
        return _can_take_id(maybe_unroll_group(last) if last.subtask_type == "group" else last, task_id)
    if signature.subtask_type == "chord":
        return signature.body is None or _can_take_id(signature.body, task_id)
    return signature.subtask_type != "group" and signature.id in (None, task_id)


def _append_step(signature: Signature, step: Signature) -> Signature:
    """Append a step after the last task of a nested signature. `|` on the whole signature could drop its options."""
    if signature.subtask_type == "chain" and signature.tasks:
        *earlier, last = signature.tasks
        signature.tasks = [*earlier, _append_step(maybe_signature(last, app=signature.app), step)]
    elif signature.subtask_type == "chord" and signature.body.subtask_type == "group":
        # If the header fails, Celery calls the error callbacks of a body that is a chain, but not those of a chord.
        signature.body = chain([signature.body | step], app=signature.app)
    elif signature.subtask_type == "chord":
        signature.body = _append_step(signature.body, step)
    else:
        return signature | step
    return signature


def find_final_tasks(app: Celery, step: dict[str, Any], outer_body: dict[str, Any] | None = None) -> Iterator[Context]:
    """Yield a request for each task that ends the signature `step` and belongs to the header of a chord.

    Args:
        outer_body: The body of the chord whose header contains a signature around `step`.
    """
    signature = maybe_signature(step, app=app)
    outer_body = signature.options.get("chord") or outer_body
    final_steps = []
    if later_steps := signature.options.get("chain"):  # Celery lists them in reverse order
        final_steps = later_steps[:1]
    elif signature.subtask_type == "chain":
        final_steps = signature.tasks[-1:]
    elif signature.subtask_type == "group":
        final_steps = signature.tasks
    elif signature.subtask_type == "chord":
        final_steps = [] if signature.body is None else [signature.body]
    elif outer_body and signature.id:
        yield Context(id=signature.id, chord=outer_body)
    for each in final_steps:
        yield from find_final_tasks(app, each, outer_body)
