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
from celery.canvas import Signature, maybe_signature, maybe_unroll_group

_WRAPPER_FLAG: Final = "copycat_keeps_task_id"


def wrap_replace(backend_class: type) -> None:
    """Wrap `Task.replace` for the tasks whose backend is a `backend_class`. It is safe to call this twice."""
    original = Task.replace
    if hasattr(original, _WRAPPER_FLAG):
        return

    @wraps(original)
    def replace(self: Task, sig: Signature) -> Any:
        is_in_header = self.request.chord and isinstance(self.backend, backend_class)
        if is_in_header and "chord" not in sig.options:  # Celery refuses a signature with that option
            sig = _end_in_task_without_id(sig, self)
        return original(self, sig)

    setattr(replace, _WRAPPER_FLAG, True)
    Task.replace = replace


def _end_in_task_without_id(signature: Signature, replaced: Task) -> Signature:
    """Return a signature with the same result, whose last step is a single task that can take the id of `replaced`."""
    signature = maybe_signature(signature, app=replaced.app)
    match signature.subtask_type:
        case "chain" if signature.tasks:
            *steps, last = signature.tasks
            if not _is_group_of_one_task(last):  # which Celery handles, with a result that depends on its release
                signature.tasks = [*steps, _end_in_task_without_id(last, replaced)]
        case "chord" if signature.body is not None:
            signature.body = _end_in_task_without_id(signature.body, replaced)
        case kind if kind == "group" or signature.id not in (None, replaced.request.id):
            return signature | replaced.app.tasks["celery.accumulate"].s(index=0)
    return signature


def _is_group_of_one_task(signature: Signature) -> bool:
    return signature.get("subtask_type") == "group" and not maybe_unroll_group(signature).get("subtask_type")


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
