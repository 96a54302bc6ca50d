"""Cancels a coroutine where it waits for the first time, the second time, and so on."""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from itertools import count
from typing import Any


class CancelAtAwait:
    """Awaits a coroutine, and cancels the task around it where it suspends for the `at`th time, from 0.

    way: "gone on" cancels when what it waits for has come, "twice" cancels once more at the next place.
    before: called just before.
    """

    def __init__(
        self,
        coroutine: Coroutine[Any, Any, Any],
        at: int,
        way: str = "waiting",
        before: Callable[[], object] = lambda: None,
    ) -> None:
        self.reached = False
        self._coroutine = coroutine
        self._at = at
        self._way = way
        self._before = before

    def __await__(self) -> Generator[Any, Any, Any]:
        task = asyncio.current_task()
        assert task is not None
        steps = self._coroutine.__await__()
        step: Callable[[], Any] = lambda: next(steps)  # noqa: E731  # what to do to the coroutine next
        for number in count():
            try:
                waited_for = step()
            except StopIteration as end:
                return end.value
            if number == self._at or (number == self._at + 1 and self._way == "twice"):
                self.reached = True
                if self._way == "gone on" and waited_for is not None:
                    waited_for.add_done_callback(lambda _: task.cancel())  # before the task's own callback
                else:
                    asyncio.get_running_loop().call_soon(self._before)
                    asyncio.get_running_loop().call_soon(task.cancel)
            try:
                yield waited_for
            except BaseException as error:
                step = lambda error=error: steps.throw(error)  # type: ignore[misc]  # noqa: E731  # mypy: the default
            else:
                step = lambda: next(steps)  # noqa: E731  # rebinds
