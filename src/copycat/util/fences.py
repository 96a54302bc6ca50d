"""Automatic fencing: a write inside a `with lock:` block is applied only while the cluster holds that lock for it.

A thread cannot be cancelled, and a paused task may write before its cancellation arrives. Each block therefore puts a
*fence* into a context variable, and each write of the lock's client checks the fences around it.

The servers need no check of their own. They apply a session's commands in order, and apply none after the session has
ended. A lock passes to the next holder only when its session releases it or ends. A write is therefore safe if it is
queued in the lock's session before the release, and never moves to a later session. The client checks the fences
whenever it assigns a write to a session.
"""

from asyncio import Future
from collections.abc import Callable, Iterable
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, ParamSpec, Protocol, TypeVar

P = ParamSpec("P")
R = TypeVar("R")

ALL_OPERATIONS: Final = range(2**32)
"""The value of `Resource._unfenced_operations` for a handle whose commands are never fenced."""


class Fence(Protocol):
    """Makes the writes inside `with lock:` fail once the lock is lost. It is thread-safe.

    Attributes:
        grant: The held lock.
        client: The client whose session holds the lock. The fence does not apply to the writes of other clients.
    """

    grant: Any
    client: Any

    def covers_caller(self) -> bool:
        """Return whether this fence applies to a write that the calling code submits now."""

    def is_lock_gone(self) -> bool:
        """Return whether the lock would be released or lost before a write that is queued now is applied."""

    def refuse(self, what: str) -> Exception:
        """Report that the write `what` is refused, and return the error for its caller."""


enclosing_fences: ContextVar[tuple[Fence, ...]] = ContextVar("copycat_fences", default=())


def submit_fenced(client: object, submit: Callable[..., Any], *command: Any, what: str, **options: Any) -> Future[Any]:
    """Submit a command, and attach the caller's fences to it. Raise LockLostError if a lock is already lost."""
    fences = [each for each in enclosing_fences.get() if each.client is client and each.covers_caller()]
    if refusal := find_refusal(fences, what):
        raise refusal
    call = submit(*command, what=what, **options)
    call._fences = fences
    return call  # type: ignore[no-any-return]  # or, in direct mode, a `PreparedCall` that resources only pass on


def find_refusal(fences: Iterable[Fence], what: str) -> Exception | None:
    """Return the error for the write `what`, or None if it may be sent."""
    for fence in fences:
        if fence.is_lock_gone():
            return fence.refuse(what)
    return None


def unfenced(function: Callable[P, R], /, *arguments: P.args, **options: P.kwargs) -> R:
    """Call `function` without fences, for work such as a subscription that must succeed after a lock is lost."""
    return _context_with(()).run(function, *arguments, **options)


def context_for_loop() -> Context | None:
    """Return the context in which the event loop runs a call of this thread. None means the thread's own context.

    The context has only the fences that cover the caller, because the event loop cannot determine those itself.
    """
    fences = enclosing_fences.get()
    return _context_with(tuple(each for each in fences if each.covers_caller())) if fences else None


def drop_fences(is_dropped: Callable[[Any], bool]) -> None:
    """Remove the fences of the matching grants from the current context."""
    enclosing_fences.set(tuple(each for each in enclosing_fences.get() if not is_dropped(each.grant)))


def _context_with(fences: tuple[Fence, ...]) -> Context:
    context = copy_context()
    context.run(enclosing_fences.set, fences)
    return context
