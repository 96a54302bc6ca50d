"""Automatic fencing: a write inside a `with lock:` block is applied only while the cluster holds that lock for it.

A thread cannot be cancelled, and a paused task may write before its cancellation arrives. Each block therefore puts a
*fence* into a context variable, and each write of the lock's client checks the fences around it.

The servers need no check of their own. They apply a session's commands in order, and apply none after the session has
ended. A lock passes to the next holder only when its session releases it or ends. A write is therefore safe if it is
queued in the lock's session before the release, and never moves to a later session. The client checks the fences
whenever it assigns a write to a session.
"""

from asyncio import AbstractEventLoop, Future
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, ParamSpec, Protocol, TypeVar
from weakref import WeakSet

P = ParamSpec("P")
R = TypeVar("R")
H = TypeVar("H")

ALL_OPERATIONS: Final = range(2**32)
"""The value of `Resource._unfenced_operations` for a handle whose commands are never fenced."""

_loops_awaiting_cleanup: WeakSet[AbstractEventLoop] = WeakSet()


class Fence(Protocol):
    """Makes the writes inside `with lock:` fail once the lock is lost. It is thread-safe.

    Attributes:
        grants: The held lock, or several locks of one block that are lost together.
        client: The client whose session holds the lock. The fence does not apply to the writes of other clients.
        is_lifted: Whether the fence only warns of writes, instead of refusing them.
    """

    grants: list[Any]
    client: Any
    is_lifted: bool
    covers_listeners: bool

    def for_caller(self) -> "Fence | None":
        """Return the fence that applies to a write that the calling code submits now: this one, or a lifted copy."""

    def lift_if_lost(self) -> "Fence":
        """Return the fence for code that knows of a loss."""

    def leave(self) -> None:
        """Record that the calling code leaves the block."""

    def warn(self, what: str) -> None:
        """Report that the write `what` passes this lifted fence."""

    def is_lock_gone(self) -> bool:
        """Return whether the lock would be released or lost before a write that is queued now is applied."""

    def refuse(self, what: str) -> Exception:
        """Report that the write `what` is refused, and return the error for its caller."""


enclosing_fences: ContextVar[tuple[Fence, ...]] = ContextVar("copycat_fences", default=())


def submit_fenced(client: Any, submit: Callable[..., Any], *command: Any, what: str, **options: Any) -> Future[Any]:
    """Submit a command, and attach the caller's fences to it. Raise LockLostError if a lock is already lost."""
    found = [fence for each in enclosing_fences.get() if each.client is client and (fence := each.for_caller())]
    fences = [each for each in found if not each.is_lifted]
    if refusal := find_refusal(fences, what):
        raise refusal
    if len(fences) < len(found) and submit == client.command:  # any other function adds a guard
        next(each for each in reversed(found) if each.is_lifted).warn(what)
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


def listener_fences() -> tuple[Fence, ...]:
    """Return the value of `enclosing_fences` for the calls of a listener that the caller registers now.

    A listener works for the leader that has registered it. A lock's block is short, so its listeners are not fenced.
    """
    return tuple(each for each in enclosing_fences.get() if each.covers_listeners)


def exempt_from_fences(handle: H) -> H:
    """Stop fencing the commands of an asynchronous resource handle and of its later copies, and return the handle."""
    vars(handle)["_unfenced_operations"] = ALL_OPERATIONS
    return handle


def context_for_loop() -> Context | None:
    """Return the context in which the event loop runs a call of this thread. None means the thread's own context.

    The context has only the fences that cover the caller, because the event loop cannot determine those itself.
    """
    fences = enclosing_fences.get()
    return _context_with(tuple(fence for each in fences if (fence := each.for_caller()))) if fences else None


def drop_fences(is_dropped: Callable[[Any], bool]) -> None:
    """Remove the matching fences from the current context."""
    enclosing_fences.set(tuple(each for each in enclosing_fences.get() if not is_dropped(each)))


def drop_lost_fences_from_sockets(loop: AbstractEventLoop) -> None:
    """Keep the later requests on a server's connections from inheriting the fence of a lost block.

    asyncio reads a socket in the context of whichever task has last resumed reading (CPython issue 140947), and has no
    public way to reach that context. uvloop has neither this leak nor these attributes.
    """

    def clean_up() -> None:
        _loops_awaiting_cleanup.discard(loop)
        with suppress(AttributeError, RuntimeError):
            for key in loop._selector.get_map().values():  # type: ignore[attr-defined]  # see above
                for handle in filter(None, key.data):
                    if handle._context.get(enclosing_fences):
                        handle._context.run(drop_fences, lambda fence: fence.has_outlived_block)

    # A lost session may end one block for each connection, so these blocks share one pass over the sockets.
    if hasattr(loop, "_selector") and loop not in _loops_awaiting_cleanup:
        _loops_awaiting_cleanup.add(loop)
        loop.call_soon(clean_up)


def _context_with(fences: tuple[Fence, ...]) -> Context:
    context = copy_context()
    context.run(enclosing_fences.set, fences)
    return context
