"""Tells a task that cleans up after a cancellation from a task that has dropped the CancelledError.

`Task.cancelling` is the same for both. However, a suspended coroutine refers to the error for as long as an `except`
clause, a `finally` clause or `__aexit__` handles it. Python shows that reference only through `gc.get_referents`, and
what a task awaits only in private attributes.
"""

import gc
from asyncio import CancelledError, Task
from collections.abc import AsyncGenerator, Coroutine, Generator
from functools import lru_cache
from typing import Any


def is_handling_cancellation(task: Task[Any]) -> bool:
    """Return whether another `task.cancel()` would interrupt code that handles a CancelledError."""
    # `isinstance` would evaluate a lazy proxy, such as Django's `request.user`.
    return any(
        issubclass(type(each), CancelledError)
        for reached in with_awaited_tasks(task)
        for each in coroutine_references(reached)
    )


def with_awaited_tasks(task: Task[Any]) -> list[Task[Any]]:
    """Return the tasks that `task.cancel()` reaches at once: itself, and those that it awaits, even in `gather`."""
    futures: list[object] = [task]
    seen: set[object] = {None}
    for future in futures:
        if future not in seen:
            seen.add(future)
            futures += getattr(future, "_children", [getattr(future, "_fut_waiter", None)])
    return [task, *(each for each in futures[1:] if isinstance(each, Task) and not each.done())]


def coroutine_references(task: Task[Any]) -> list[object]:
    """Return the suspended coroutines of `task`, and the objects that they refer to."""
    parts: list[object] = [task.get_coro()]
    seen: set[int] = set()
    for part in parts:
        part_type: type = type(part)
        if _is_resumable(part_type) and id(part) not in seen:
            seen.add(id(part))
            parts += gc.get_referents(part)
    return parts


@lru_cache
def _is_resumable(kind: type) -> bool:
    return issubclass(kind, Coroutine | Generator | AsyncGenerator)
