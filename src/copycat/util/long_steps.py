"""A step of an incremental computation that cannot be divided, and that another thread may therefore run."""

from collections.abc import Callable, Generator
from typing import Any, TypeVar

T = TypeVar("T")


class LongStep:
    """A call that a generator yields before it asks for the result.

    The consumer may call `run` on any thread, and resumes the generator only after that call has returned. A consumer
    may also ignore the step, and then `result` makes the call.

    Attributes:
        data: The object on whose size the duration of the call depends.
    """

    def __init__(self, call: Callable[[], Any], data: object) -> None:
        self.data = data
        self._calls = [call]  # each list hands on its item with `pop`, so that a finished step keeps no memory in use
        self._results: list[Any] = []
        self._errors: list[BaseException] = []

    @property
    def has_run(self) -> bool:
        return not self._calls

    @property
    def has_failed(self) -> bool:
        return bool(self._errors)

    def run(self) -> None:
        try:
            self._results.append(self._calls.pop()())
        except BaseException as error:  # `result` raises it
            self._errors.append(error)

    def result(self) -> Any:
        """Return what the call has returned, or raise what it has raised. Call this only once."""
        if self._calls:
            return self._calls.pop()()
        if self._errors:
            raise self._errors.pop()
        return self._results.pop()


def without_long_steps(steps: Generator[LongStep | None, None, T]) -> Generator[None, None, T]:
    """Hide the long steps from the consumer, so that they run in its own thread."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        yield
