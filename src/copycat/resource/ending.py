"""The lasting "closed" state of a stream or a view, which also ends the waits that are in progress."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import ParamSpec, TypeVar

from copycat.errors import CopycatError

P = ParamSpec("P")
T = TypeVar("T")


class Ending:
    """Records why a stream or a view has ended. Every wait in progress and every later step raises that error.

    Any thread may call `check`. Only the event loop may call the other methods.

    Attributes:
        error: The reason for the end, or None before the end.
    """

    def __init__(self) -> None:
        self.error: CopycatError | None = None
        self._waits: dict[asyncio.Timeout, None] = {}  # an ordered set

    def check(self) -> None:
        """Raise the recorded error, if there is one."""
        if self.error is not None:
            raise self.error.with_traceback(None) from None  # the traceback would otherwise grow on every raise

    def end(self, error: CopycatError) -> None:
        """Record the end, and interrupt the waits. Only the first call has an effect."""
        if self.error is None:
            self.error = error
            for each in self._waits:
                each.reschedule(asyncio.get_running_loop().time())

    async def run(self, step: Callable[P, Awaitable[T]], /, *arguments: P.args, **options: P.kwargs) -> T:
        """Return the result of `step`, unless the end comes first. Then cancel the step, and raise the error.

        Any other cancellation of the calling task propagates, even if it coincides with the end.
        """
        self.check()
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._waits[scope] = None
                result = await step(*arguments, **options)
        except TimeoutError:
            if scope.expired():
                self.check()
            raise
        finally:
            self._waits.pop(scope, None)
        self.check()
        return result
