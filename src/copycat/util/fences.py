"""Automatic fencing: a holder's write is applied only while the cluster holds its lock or leadership for it.

A thread cannot be cancelled, and a paused task may write before its cancellation arrives. Each holder therefore puts a
*fence* into a context variable, and each write of the lock's client checks the fences around it.

The servers need no check of their own. They apply a session's commands in order, and apply none after the session has
ended. A lock passes to the next holder only when its session releases it or ends. A write is therefore safe if it is
queued in the lock's session before the release, and never moves to a later session. The client checks the fences
whenever it assigns a write to a session.
"""

import sys
import threading
from asyncio import AbstractEventLoop, Future, current_task
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, ParamSpec, Protocol, TypeVar
from weakref import WeakSet

from copycat.util.clock import running_loop

P = ParamSpec("P")
R = TypeVar("R")
H = TypeVar("H")

ALL_OPERATIONS: Final = range(2**32)
"""The value of `Resource._unfenced_operations` for a handle whose commands are never fenced."""

_THREADS_INHERIT_CONTEXT: Final[bool] = bool(sys.flags.thread_inherit_context)  # the default without a GIL

_loops_awaiting_cleanup: WeakSet[AbstractEventLoop] = WeakSet()
_cleaned_pool_workers: WeakSet[threading.Thread] = WeakSet()
_probe: Final = ContextVar[object]("copycat_context_probe")


class Fence(Protocol):
    """Marks code as the holder of a lock, a permit or a leadership. It is thread-safe.

    Attributes:
        client: The client whose session holds the lock. The fence does not apply to the writes of other clients.
        covers_listeners: Whether the fence also applies to the listeners that the code registers.
    """

    client: Any
    covers_listeners: bool

    @property
    def has_outlived_block(self) -> bool:
        """Whether the holder has exited after a loss. The fence then applies only to the tasks that it started."""

    @property
    def has_ended(self) -> bool:
        """Whether the fence will never again apply to any code."""

    def for_write(self) -> "WriteFence | None":
        """Return the condition for a write that is submitted now, or None if there is none."""


class WriteFence(Protocol):
    """The condition that a write may apply only while one grant is held. It is thread-safe."""

    @property
    def checks_on_servers(self) -> bool:
        """Whether the write must be sent through `add_check`."""

    @property
    def is_released(self) -> bool:
        """Whether the holder has ended its work normally, without a loss."""

    def is_lock_gone(self) -> bool:
        """Return whether the lock would be released or lost before a write that is queued now is applied."""

    def refuse(self, what: str) -> Exception:
        """Report that the write `what` is refused, and return the error for its caller."""

    def add_check(self, submit: Callable[..., Any], target: int, checking: Sequence[object]) -> Callable[..., Any]:
        """Return a function like `submit` that adds a check for the servers to a command for the resource `target`.

        Args:
            checking: All the fences that add a check to this command.
        """


enclosing_fences: ContextVar[tuple[Fence, ...]] = ContextVar("copycat_fences", default=())


def submit_fenced(client: Any, submit: Callable[..., Any], *command: Any, what: str, **options: Any) -> Future[Any]:
    """Submit a command, and attach the caller's fences to it. Raise LostError if a lock is already lost."""
    fences = write_fences(client)
    checking: tuple[WriteFence, ...] = ()
    for fence in fences:
        if fence.is_lock_gone():
            raise fence.refuse(what)
        if fence.checks_on_servers:
            checking = *checking, fence
    for fence in checking:
        submit = fence.add_check(submit, command[0], checking)
    call = submit(*command, what=what, **options)
    call._fences = fences
    return call  # type: ignore[no-any-return]  # or, in direct mode, a `PreparedCall` that resources only pass on


def write_fences(client: Any) -> list[WriteFence]:
    """Return the conditions for a write that the caller submits to `client` now."""
    fences = [fence for each in current_fences() if each.client is client and (fence := each.for_write())]
    if not fences:
        drop_ended_fences()  # so that later writes take the fast path
    return fences


def find_refusal(fences: Iterable[WriteFence], what: str) -> Exception | None:
    """Return the error for the write `what`, or None if it may be sent."""
    for fence in fences:
        if fence.is_lock_gone():
            return fence.refuse(what)
    return None


def current_fences() -> tuple[Fence, ...]:
    """Return the caller's fences. Code that adds a fence must begin with these."""
    if _THREADS_INHERIT_CONTEXT:
        _drop_fences_that_pool_worker_inherited()
    return enclosing_fences.get()


@contextmanager
def fenced_by(fences: tuple[Fence, ...]) -> Generator[None]:
    """Replace the caller's fences during this block. Unlike a copy of the context, this affects no other variable."""
    earlier = current_fences()
    enclosing_fences.set(fences)
    try:
        yield
    finally:
        enclosing_fences.set(earlier)


def unfenced(function: Callable[P, R], /, *arguments: P.args, **options: P.kwargs) -> R:
    """Call `function` without fences, for work such as a subscription that must succeed after a lock is lost."""
    return _context_with(()).run(function, *arguments, **options)


def listener_fences() -> tuple[Fence, ...]:
    """Return the value of `enclosing_fences` for the calls of a listener that the caller registers now.

    A listener works for the leader that has registered it. A lock's block is short, so its listeners are not fenced.
    """
    return tuple(each for each in current_fences() if each.covers_listeners)


def exempt_from_fences(handle: H) -> H:
    """Stop fencing the commands of an asynchronous resource handle and of its later copies, and return the handle."""
    vars(handle)["_unfenced_operations"] = ALL_OPERATIONS
    return handle


def let_pause_end(lock: H) -> H:
    """Mark an internal lock so that it does not keep a paused holder's session alive, and return the lock."""
    handle: Any = vars(lock).get("_awaited", lock)
    handle._original_handle._keeps_session = False
    return lock


def caller_id() -> int:
    """Return an id of the current task, or of the current thread if it runs no event loop."""
    return threading.get_ident() if running_loop() is None else id(current_task())


def context_for_loop() -> Context | None:
    """Return the context in which the event loop runs a call of this thread. None means a copy of the current one."""
    # The event loop cannot tell which fences a pool's worker has only inherited.
    return _context_with(current_fences()) if _THREADS_INHERIT_CONTEXT else None


def drop_fences(is_dropped: Callable[[Fence], bool]) -> None:
    """Remove the matching fences from the current context."""
    enclosing_fences.set(tuple([each for each in current_fences() if not is_dropped(each)]))


def drop_ended_fences() -> None:
    """Remove the fences that have ended from the current context."""
    if enclosing_fences.get():
        enclosing_fences.set(tuple([each for each in current_fences() if not each.has_ended]))


def drop_lost_fences_from_sockets(loop: AbstractEventLoop) -> None:
    """Keep the later requests on a server's connections from inheriting the fence of a lost block.

    asyncio reads a socket in the context of whichever task has last resumed reading (CPython issue 140947), and has no
    public way to reach that context. uvloop has neither this leak nor these attributes.

    The sockets of a leader, or of a block that has started a server, work for that holder, so they keep its fence.
    """

    def clean_up() -> None:
        _loops_awaiting_cleanup.discard(loop)
        with suppress(AttributeError, RuntimeError):
            keys = loop._selector.get_map().values()  # type: ignore[attr-defined]  # see above
            handles = [each for key in keys for each in key.data if each and each._context.get(enclosing_fences)]
            accept = loop._accept_connection  # type: ignore[attr-defined]  # see above
            serving = {
                fence for each in handles if each._callback == accept for fence in each._context[enclosing_fences]
            }

            def has_leaked(fence: Fence) -> bool:
                return fence.has_outlived_block and not (fence.covers_listeners or fence in serving)

            for handle in handles:
                handle._context.run(drop_fences, has_leaked)

    # A lost session may end one block for each connection, so these blocks share one pass over the sockets.
    if hasattr(loop, "_selector") and loop not in _loops_awaiting_cleanup:
        _loops_awaiting_cleanup.add(loop)
        loop.call_soon(clean_up)


def _drop_fences_that_pool_worker_inherited() -> None:
    """Clear the context that a `ThreadPoolExecutor`'s worker inherited at its start, when it is first used.

    A holder's `submit` may start the worker, which goes on to run unrelated jobs. A function in `asyncio.to_thread` has
    a context of its own, and keeps its fences. This relies on private attributes of `Thread`.
    """
    thread = threading.current_thread()
    is_worker = getattr(getattr(thread, "_target", None), "__module__", None) == "concurrent.futures.thread"
    if not is_worker or thread in _cleaned_pool_workers or (own := getattr(thread, "_context", None)) is None:
        return
    token = _probe.set(mark := object())
    is_in_own_context = own.get(_probe) is mark
    _probe.reset(token)
    if is_in_own_context:
        _cleaned_pool_workers.add(thread)
        enclosing_fences.set(())


def _context_with(fences: tuple[Fence, ...]) -> Context:
    context = copy_context()
    context.run(enclosing_fences.set, fences)
    return context
