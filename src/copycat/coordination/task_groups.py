"""Corrects a bug of `asyncio.TaskGroup` before Python 3.13, in the tasks that hold a grant or a membership.

If a child fails while the group waits at its end, the group cancels its parent task, and never withdraws that request.
A later loss would then look like a shutdown, and end the task in silence. Afterwards, nothing distinguishes the request
from a real one that the block has absorbed. So the task's own `cancel` is replaced while the block runs, and withdraws
the group's request at once. Before 3.13, `uncancel` only counts, so the group still wakes up.
"""

import sys
from asyncio import Task, TaskGroup
from types import MethodType
from typing import Any, Final

_FAULTY_CALLER: Final = getattr(TaskGroup, "_on_task_done").__code__ if sys.version_info < (3, 13) else None  # noqa: B009  # it is private


def start_correcting_task_groups(task: Task[Any] | None) -> bool:
    """Correct the groups of `task`, and return whether the caller must call `stop_correcting_task_groups`."""
    if _FAULTY_CALLER is None or task is None or getattr(task.cancel, "__func__", None) is _cancel:
        return False  # in the last case, an enclosing block corrects them already
    task.cancel = MethodType(_cancel, task)  # type: ignore[method-assign]  # see the module's docstring
    return True


def stop_correcting_task_groups(task: Task[Any]) -> None:
    """Restore the `cancel` method of `task`."""
    del task.cancel


def _cancel(task: Task[Any], *arguments: Any, **options: Any) -> bool:
    is_requested = type(task).cancel(task, *arguments, **options)
    caller = sys._getframe().f_back  # the group passes no argument that would identify it
    if is_requested and caller is not None and caller.f_code is _FAULTY_CALLER and caller.f_locals["self"]._exiting:
        task.uncancel()
    return is_requested
