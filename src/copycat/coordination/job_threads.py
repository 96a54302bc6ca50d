"""Runs a user's plain function on a thread, on behalf of the task that holds a leadership or a queue item.

A thread cannot be cancelled. The task therefore keeps its grant until the thread has returned, and a closing Copycat
keeps its session. Otherwise another process would start the same job beside the thread.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from contextvars import copy_context
from functools import partial
from inspect import isasyncgenfunction, iscoroutine, iscoroutinefunction, isgeneratorfunction
from typing import Any, TypeVar

from copycat.coordination.claims import Grant
from copycat.coordination.databases import close_all_connections
from copycat.util.tasks import ignore_repeated_cancellation, worker_of_thread
from copycat.util.threads import run_in_new_thread

A = TypeVar("A")
G = TypeVar("G", bound=Grant)


def on_thread(function: Callable[[G], object]) -> Callable[[G], Awaitable[Any]]:
    """Return an async function that calls `function` on a thread. This implements `thread=True`."""
    check_may_run_on_thread(function)
    return lambda grant: call_in_thread(function, grant, grant)


def check_may_run_on_thread(function: object) -> None:
    """Raise TypeError if a call of `function` would not run its body."""
    check_not_generator(function)
    if iscoroutinefunction(function):
        raise _not_plain_error(function)


def _not_plain_error(function: object) -> TypeError:
    return TypeError(f"thread=True is for plain functions, and {function!r} is asynchronous: remove thread=True")


def check_not_generator(function: object) -> None:
    """Raise TypeError if `function` is a generator function."""
    if isgeneratorfunction(function) or isasyncgenfunction(function):
        raise TypeError(f"{function!r} is a generator function, so a call would not run its body: remove `yield`")


async def call_in_thread(
    function: Callable[[A], object], argument: A, grant: Grant, *, keeps_late_result: bool = False
) -> object:
    """Return `function(argument)` from a new thread. A cancellation makes `grant` lost, and waits for the thread.

    Args:
        keeps_late_result: Whether the function's outcome replaces the CancelledError.
    """
    worker = asyncio.current_task()
    context = copy_context()
    context.run(worker_of_thread.set, worker)
    call = run_in_new_thread(partial(context.run, _call_and_catch, function, argument), "copycat-function")
    threads = grant._owner.session.holders.job_threads
    threads[call] = worker
    call.add_done_callback(threads.pop)
    cancellation = await wait_for_thread(call, partial(grant._owner._forfeit, grant, "its worker was cancelled"))
    if cancellation is not None and not keeps_late_result:
        raise cancellation
    result, error = call.result()
    if error is not None:
        raise error
    if iscoroutine(result):  # of an `async def` behind a lambda or a decorator
        result.close()
        raise _not_plain_error(function)
    return result


async def wait_for_thread(
    call: asyncio.Future[Any], on_cancelled: Callable[[], None] = lambda: None
) -> asyncio.CancelledError | None:
    """Wait until `call` is done, even if this task is cancelled. Return the first cancellation, or None."""
    first = None
    while not call.done():
        try:
            with ignore_repeated_cancellation() if first else nullcontext():
                await asyncio.wait([call])
        except asyncio.CancelledError as cancellation:
            first = first or cancellation
            on_cancelled()
    return first


def _call_and_catch(function: Callable[[A], object], argument: A) -> tuple[object, BaseException | None]:
    """Return the result and the exception, because a future cannot carry every type of exception."""
    try:
        return function(argument), None
    except BaseException as error:
        return None, error
    finally:
        close_all_connections()
