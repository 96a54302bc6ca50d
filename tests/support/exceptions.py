"""Exceptions that users' functions may raise, and a function that raises them."""

import asyncio
from collections.abc import Callable
from typing import Any


class UnreadableError(Exception):
    def __str__(self) -> str:
        raise ZeroDivisionError("an error whose text has an error")


ERRORS: dict[str, Callable[[], BaseException]] = {
    "an error": lambda: ValueError("seven"),
    "a CancelledError that was not asked for": asyncio.CancelledError,
    "SystemExit": lambda: SystemExit(2),
    "KeyboardInterrupt": KeyboardInterrupt,
    "GeneratorExit": GeneratorExit,
    "a group": lambda: ExceptionGroup("two", [ValueError(1), KeyError(2)]),
    "a group of more": lambda: BaseExceptionGroup("two", [ValueError(1), SystemExit(2)]),
    "StopIteration": lambda: StopIteration(7),
    "an error without a text": UnreadableError,
}


class RaisesOnce:
    """A function of the program, which raises the error in its first call. `calls`: what it was given."""

    def __init__(self, error: BaseException) -> None:
        self.error = error
        self.calls: list[Any] = []

    def __call__(self, *arguments: Any) -> Any:
        self.calls.append(arguments)
        if len(self.calls) == 1:
            raise self.error
        return 1

    async def wait(self, *arguments: Any) -> Any:
        """The same as a coroutine."""
        await asyncio.sleep(0)
        return self(*arguments)

    def is_reached_by(self, raised: BaseException | None) -> bool:
        """Whether this is the error, or stands for one that cannot pass through coroutines."""
        if raised is self.error:
            return True
        stands_for_it = isinstance(raised, RuntimeError) and raised.__cause__ is self.error
        return stands_for_it and isinstance(self.error, StopIteration | GeneratorExit)
