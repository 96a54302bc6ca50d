"""Answers one question for every `close` of a session: would this close wait for its own caller?

A close waits for the work that depends on the session: blocks that hold a grant, jobs, and callbacks. That work may
itself call `close`, and cannot end before the call returns. What happens then depends on the caller:

| Caller | Its `close` |
|---|---|
| A block, or a leader's function | Declares its work finished, so that no close waits for it. It then closes as usual |
| A job, whose worker has yet to report it | Loses its grant, starts the close in the background, and returns |
| A signal handler that has interrupted a block | Starts the close in the background, because the block will continue |
| A callback, during another close | Returns at once |

Work is identified by its *runner*: the task, or the id of the thread, that runs its code.
"""

import asyncio
import sys
from collections.abc import Callable, Collection
from contextvars import ContextVar, copy_context
from itertools import pairwise
from typing import Any, Final, Protocol, cast
from weakref import ref

from copycat.util.interruptions import _has_installed_signal_handler, _is_called_like_signal_handler
from copycat.util.tasks import HolderTracker, OwnedTask, TaskOwner, worker_of_thread
from copycat.util.typedefs import CoroutineOf

closes_of_jobs: Final[ContextVar[list[OwnedTask] | None]] = ContextVar("copycat_closes_of_jobs", default=None)
"""Collects the background closes that the jobs of one `run` call have started, so that `run` can wait for them."""


class Closing:
    """The work that a closing client waits for, and the part of that work that is itself waiting for the close.

    Attributes:
        loss_callbacks: Owns the tasks of `on_lost`. They may save a leader's data, so a close first lets them finish.
        has_on_lost: Whether any candidate has passed an `on_lost`.
    """

    def __init__(self, holders: HolderTracker, callbacks: TaskOwner) -> None:
        self._holders = holders
        self._callbacks = callbacks
        self.loss_callbacks = TaskOwner(callbacks.name, within=callbacks)
        self.has_on_lost = False
        self._background_closes = TaskOwner("closing")
        self._first_closer: ref[OwnedTask] | None = None
        self._excused: list[HeldWork] = []

    def find_work(self, runners: Collection[object]) -> list[object]:
        """Return the holders that `runners` run, and that a close would wait for. Any thread may call this."""
        return [each for each in self._holders._done_future_by_holder.copy() if _find_runner(each) in runners]

    def find_jobs(self, holders: Collection[object]) -> "list[HeldWork]":
        """Return those `holders` whose outcome a worker has to report. Any thread may call this."""
        running = [job for drain in self._holders.drains.copy() for job in cast(_Workers, drain)._jobs.copy().values()]
        return [each for each in holders if isinstance(each, HeldWork) and (each._has_job_thread or each in running)]

    def must_return(self, close: Callable[[], CoroutineOf[None]] | None = None) -> bool:
        """Begin the current task's close, and return whether it must return at once. It is safe to call this twice.

        Args:
            close: Closes everything on behalf of a job. With None, a job counts as a block.
        """
        if (task := asyncio.current_task()) is None:
            return False
        own = self.find_work(calling_tasks())
        if close is not None and (jobs := self.find_jobs(own)):
            for job in jobs:
                job._give_up()
            self.stop_taking_jobs()
            self._close_in_background(close)
            return True
        first = None if self._first_closer is None else self._first_closer()
        if first is None or first.done():
            self._first_closer = ref(task)
        elif first is not task and task in self._callbacks._tasks:
            return True
        self.excuse(own)
        return False

    def _close_in_background(self, close: Callable[[], CoroutineOf[None]]) -> None:
        context = copy_context()
        context.run(worker_of_thread.set, None)
        closing = context.run(self._background_closes.start, close())
        if (closes := closes_of_jobs.get()) is not None:
            closes.append(closing)

    def stop_taking_jobs(self) -> None:
        """Let no worker start another job, although the close itself has yet to begin."""
        self._holders.is_draining = True
        for drain in list(self._holders.drains):
            drain.stop_taking_jobs()

    def excuse(self, holders: Collection[object]) -> None:
        """Stop waiting for `holders`, because they wait for the close. They keep their grants until it is over."""
        for holder in holders:
            self._holders.leave(holder)
            if isinstance(holder, HeldWork):
                self._excused.append(holder)

    def release_excused(self) -> None:
        """Release the grants of the excused holders, because the end of the session would count as their crash."""
        while self._excused:
            self._excused.pop()._release_before_exit()

    async def stop_work(self, announce: Callable[[], object], seconds: float) -> None:
        """Cancel the callbacks, tell the holders by calling `announce`, and give all of them `seconds` to finish."""
        loop = asyncio.get_running_loop()
        until = loop.time() + seconds
        begun = self.loss_callbacks._other_tasks()
        for task in begun:  # hide them from the cancellation
            del self._callbacks._tasks[task]
        self._callbacks.cancel_all()
        self._callbacks._tasks.update(dict.fromkeys(begun))
        announce()
        await self._holders.wait_for_job_threads()  # first, because only this wait survives an exit
        await self._callbacks.wait_for_all(seconds)
        await cancel_earlier_on_lost(begun, seconds)
        await self._holders.wait(max(0.0, until - loop.time()))


class HeldWork:
    """The base class of grants, which are the holders that a close can give up on behalf of their code.

    Attributes:
        _has_job_thread: Whether a task holds the grant on behalf of a function with `thread=True`.
    """

    _has_job_thread = False

    @property
    def _runner(self) -> object:
        """The task, or the id of the thread, that runs the code under this grant. None if no code is running."""
        raise NotImplementedError

    def _give_up(self) -> None:
        """Count the grant as lost, so that its job is repeated without using an attempt. Any thread may call this."""
        raise NotImplementedError

    def _release_before_exit(self) -> None:
        """Release the grant on the servers, although its block has not exited."""
        raise NotImplementedError


class _Workers(Protocol):
    _jobs: dict[asyncio.Task[Any], Any]  # the grant of each worker's job, or None


async def cancel_earlier_on_lost(tasks: Collection[OwnedTask], seconds: float) -> None:
    """Cancel those calls of `on_lost` that still run, as a standby loop does, and wait up to `seconds` for them."""
    if running := [task for task in tasks if task.cancel()]:
        await asyncio.wait(running, timeout=seconds)


def calling_tasks() -> list[OwnedTask]:
    """Return the tasks of this event loop that wait for the caller: its own, and the worker of a job on a thread."""
    loop = asyncio.get_running_loop()
    return [each for each in (asyncio.current_task(), worker_of_thread.get()) if each and each.get_loop() is loop]


def is_in_signal_handler() -> bool:
    """Return whether the caller is a signal handler, or was called by one."""
    frames = [sys._getframe(1)]
    while (caller := frames[-1].f_back) is not None:
        frames.append(caller)
    return _has_installed_signal_handler(frames) or any(
        _is_called_like_signal_handler(inner, outer) for inner, outer in pairwise(frames)
    )


def _find_runner(holder: object) -> object:
    # The other holders are the blocks of a group's members, and the tasks of an election's callbacks.
    return holder._runner if isinstance(holder, HeldWork) else getattr(holder, "_task", holder)
