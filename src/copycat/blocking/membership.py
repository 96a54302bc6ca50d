"""Fences the thread that runs the body of a group's `join`."""

from types import TracebackType
from typing import Self, TypeVar

from copycat.blocking.team import Team

V = TypeVar("V")


class FencedTeam(Team[V]):
    """The Team that `join` returns. The event loop fences only its own copy of the thread's context."""

    def __enter__(self) -> Self:
        super().__enter__()
        self._team._fence.enter()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self._team._fence.leave()
        finally:
            super().__exit__(kind, error, trace)
