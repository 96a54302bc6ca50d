"""The order in which the calls of listeners run on the event loop.

An `async def` callback finishes after it was called. If the next call began meanwhile, an older value could be stored
last. One queue for all calls would prevent that, but would hang a callback that waits for an event of another key or
listener. So a call waits only for these earlier calls, if they have the same key:

- those of its own listener, and
- those of the listeners of other kinds that share the `CallOrder`, so that `on_remove` follows `on_add`.

Each call that has waited runs in a task of its own, a *runner*, so that no context variable leaks into the next call.
Starting a runner only after the previous call has ended would allow one call per iteration of the event loop, which is
too few on a busy loop. Runners are therefore started ahead. Each takes whichever call is ready at its first step.
"""

import asyncio
import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterator
from contextvars import ContextVar
from functools import partial
from typing import Final, Protocol

from copycat.util.fences import Fence, enclosing_fences
from copycat.util.tasks import OwnedTask, TaskOwner, await_guarded
from copycat.util.typedefs import CoroutineOf

_log = logging.getLogger(__name__)

ALL_KEYS: Final = object()
"""The key of a call that is ordered with the calls of every key."""

WAIT_WARNING_SECONDS: Final = 10.0
"""How long a call may wait for its turn before a warning, because an earlier call may be waiting for it."""

SPARE_RUNNERS_MAX: Final = 1000
"""Bounds the calls of one key in one iteration of the event loop, so that a backlog does not delay other tasks."""

current_call: "Final[ContextVar[Call | None]]" = ContextVar("copycat_current_call", default=None)
"""The call that runs in this task, or that has started it."""


class CallOrder:
    """The unfinished calls of some listeners, and which of them wait for which. It is not thread-safe.

    Cancelling all tasks of `tasks`, as a close does, also drops the waiting calls.

    Attributes:
        unfinished: The running and waiting calls, oldest first.
        kinds: The kinds of all listeners that have used this order.
    """

    def __init__(self, tasks: TaskOwner) -> None:
        self.unfinished: OrderedDict[Call, None] = OrderedDict()
        self.kinds: set[Hashable] = set()
        self._tasks = tasks
        self._newest_by_key: dict[Hashable, dict[Caller, Call]] = {}
        self._waiting: OrderedDict[Call, float] = OrderedDict()  # since when each call waits
        self._ready: deque[Call] = deque()  # the waiting calls whose turn has come
        self._has_idle_runner = False  # whether a runner of the latest round has found no call
        self._dispatcher: OwnedTask | None = None  # from the first waiting call, until no call is unfinished
        self._changed: asyncio.Future[None] | None = None  # wakes the dispatcher
        self._warning_timer: asyncio.TimerHandle | None = None  # kept after its warning, until no call waits

    def find_earlier(self, caller: "Caller", key: Hashable) -> "list[Call]":
        """Return the unfinished calls that a new call must wait for directly. These wait for any older calls."""
        if self._dispatcher is not None and self._dispatcher.cancelling():
            self._stop_dispatching(self._dispatcher)
        earlier = [
            each for each in self._candidates(caller, key) if each.caller is caller or each.caller.kind != caller.kind
        ]
        # A close has cancelled all calls, except the one that may be awaiting this very close.
        return [] if earlier and self._tasks.is_shutting_down else earlier

    def _candidates(self, caller: "Caller", key: Hashable) -> "Iterator[Call]":
        if key is ALL_KEYS:
            for each in reversed(self.unfinished):
                yield each
                if each.caller is caller and each.key is ALL_KEYS:
                    return
        else:
            for each_key in (key, ALL_KEYS):
                if newest := self._newest_by_key.get(each_key):
                    yield from newest.values()

    def run(self, call: "Call", work: CoroutineOf[object]) -> None:
        """Run the coroutine of a call that did not have to wait."""
        if self._tasks.is_closed:
            work.close()  # the objects that it would use are closing
            return
        self._add(call)
        task = self._tasks.start(self._await_call(call, work), name=_name_of(work))
        task.add_done_callback(partial(self._on_task_done, call, work))

    def enqueue(self, call: "Call", earlier: "list[Call]") -> None:
        """Begin `call` once the `earlier` calls have finished."""
        if self._tasks.is_closed:
            call.on_dropped()
            return
        loop = asyncio.get_running_loop()
        self._add(call)
        call.earlier_count = len(earlier)
        for each in earlier:
            each.later.append(call)
        self._waiting[call] = loop.time()
        if self._warning_timer is None:
            self._warning_timer = loop.call_later(WAIT_WARNING_SECONDS, self._check_wait, call)
        # Unless an earlier call suspends, this runner makes the call before the cause of the event can continue.
        self._start_runner()
        if self._dispatcher is None:
            self._dispatcher = self._tasks.start(self._dispatch(), name="listeners")
            self._dispatcher.add_done_callback(self._stop_dispatching)

    def _add(self, call: "Call") -> None:
        self.unfinished[call] = None
        self._newest_by_key.setdefault(call.key, {})[call.caller] = call
        call.caller.accepted_bytes += call.size

    def _finish(self, call: "Call") -> None:
        if call not in self.unfinished:
            return
        del self.unfinished[call]
        call.is_finished = True
        call.caller.finished_bytes += call.size
        newest = self._newest_by_key.get(call.key, {})
        if newest.get(call.caller) is call:
            del newest[call.caller]
            if not newest:
                del self._newest_by_key[call.key]
        for each in call.later:
            each.earlier_count -= 1
            if not each.earlier_count and each in self._waiting:
                self._ready.append(each)
        call.later.clear()
        if self._changed is not None and not self._changed.done() and (self._ready or not self.unfinished):
            self._changed.set_result(None)

    async def _await_call(self, call: "Call", work: CoroutineOf[object]) -> None:
        try:
            current_call.set(call)
            # The body of an `async def` begins only here. An earlier call may have closed the listener meanwhile.
            if not (call.caller.is_async and call.caller.is_stopped):
                await await_guarded(work)
        finally:
            self._finish(call)  # now, so that a runner in the same iteration of the loop finds the next call

    def _on_task_done(self, call: "Call", work: CoroutineOf[object], _task: OwnedTask) -> None:
        work.close()  # it may never have started
        self._finish(call)

    # -- waiting calls -------------------------------------------------------------------------------------------------

    async def _dispatch(self) -> None:
        spare = 0
        while self.unfinished and not self._tasks.is_closed:
            if self._ready:
                self._has_idle_runner = False
                for _ in range(min(len(self._ready) + spare, len(self._waiting))):
                    self._start_runner()
                await asyncio.sleep(0)  # resumes after the first step of each runner
                # Spare runners help only while calls finish without suspending.
                spare = spare // 2 if self._has_idle_runner else min(2 * spare + 1, SPARE_RUNNERS_MAX)
            else:
                spare = 0
                self._changed = asyncio.get_running_loop().create_future()
                await self._changed
        self._stop_dispatching(asyncio.current_task())

    def _start_runner(self) -> None:
        if not self._tasks.is_closed:
            self._tasks.start(self._run_ready_call(), name="listener")

    async def _run_ready_call(self) -> None:
        if not self._ready:
            self._has_idle_runner = True
            return
        call = self._ready.popleft()
        del self._waiting[call]
        if not self._waiting:
            self._cancel_warning()
        try:
            current_call.set(call)
            enclosing_fences.set(call.caller.fences)
            if (work := call.begin()) is not None:
                if task := asyncio.current_task():
                    task.set_name(f"{self._tasks.name}-{_name_of(work)}")
                await await_guarded(work)
        finally:
            self._finish(call)

    def _stop_dispatching(self, dispatcher: OwnedTask | None) -> None:
        if dispatcher is not self._dispatcher:
            return
        self._dispatcher = None
        self._cancel_warning()
        dropped = list(self._waiting)
        self._waiting.clear()
        self._ready.clear()
        for call in dropped:
            self._finish(call)
        for call in dropped:
            call.on_dropped()

    def _check_wait(self, call: "Call") -> None:
        if call not in self._waiting:
            oldest, since = next(iter(self._waiting.items()))
            self._warning_timer = asyncio.get_running_loop().call_at(
                since + WAIT_WARNING_SECONDS, self._check_wait, oldest
            )
            return
        _log.warning(
            "a call of a listener of %s has waited %g s for an earlier callback: start a task for work that lasts, or "
            "that waits for a later event",
            call.caller.name,
            WAIT_WARNING_SECONDS,
            extra={"listeners": call.caller.name},
        )

    def _cancel_warning(self) -> None:
        if self._warning_timer is not None:
            self._warning_timer.cancel()
            self._warning_timer = None


class Caller(Protocol):
    """The listener of a call. The difference of its two counts is the size of its unfinished calls."""

    name: str
    kind: Hashable
    fences: tuple[Fence, ...]
    accepted_bytes: int
    finished_bytes: int
    is_async: bool

    @property
    def is_stopped(self) -> bool:
        """Whether no further call may begin."""


def _name_of(work: CoroutineOf[object]) -> str:
    return getattr(work, "__qualname__", "listener")


def _do_nothing() -> None:
    return None


class Call:
    """One call of a listener.

    Attributes:
        begin: Makes a call that has waited, and returns its coroutine, if it has one.
        on_dropped: Called instead of `begin` if the tasks are cancelled while the call waits.
        earlier_count: The number of unfinished calls that this call waits for.
        later: The calls that wait for this call.
    """

    __slots__ = ("begin", "caller", "earlier_count", "is_finished", "key", "later", "on_dropped", "size")

    def __init__(
        self,
        caller: Caller,
        key: Hashable,
        size: int,
        begin: Callable[[], CoroutineOf[object] | None] = _do_nothing,
        on_dropped: Callable[[], object] = _do_nothing,
    ) -> None:
        self.caller = caller
        self.key = key
        self.size = size
        self.begin = begin
        self.on_dropped = on_dropped
        self.is_finished = False
        self.earlier_count = 0
        self.later: list[Call] = []
