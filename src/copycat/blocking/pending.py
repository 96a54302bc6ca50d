"""The result of a call that a thread has passed to a Copycat's event loop."""

import asyncio
import logging
import threading
from collections.abc import Callable
from inspect import iscoroutine
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from copycat.errors import (
    ClosedError,
    CommandTimeoutError,
    Outcome,
    UsageError,
)
from copycat.raft.client.submitter import CopycatFuture
from copycat.resource import HandoverFuture
from copycat.util.gate import Gate
from copycat.util.interruptions import SKIP, Finalizable, finalizer
from copycat.util.tasks import is_cancelled
from copycat.util.threads import (
    wait_for_thread_at_exit,
)
from copycat.util.typedefs import CoroutineOf
from copycat.util.waiting import Duration, to_seconds

if TYPE_CHECKING:
    from copycat.blocking.bridge import Bridge

_log = logging.getLogger(__name__)

R = TypeVar("R")

CLOSED_MESSAGE: Final = "the Copycat is closed: open another"

BRIEF_WAIT_SECONDS: Final = 0.5
"""How long the cleanup of a generator may block another event loop.

Raising instead of waiting would skip the remaining cleanup.
"""


class Pending(Finalizable, Generic[R]):
    """An operation that has been started without waiting for it. Any number of threads may wait for its result.

    Dropping this object only discards the result: the operation continues. A failure that no caller retrieved is
    logged.
    """

    _error: BaseException | None = None
    _has_blocked_caller = False

    def __init__(self, bridge: "Bridge", call: Callable[[], Any]) -> None:
        self._bridge = bridge
        self._start_operation = call
        self._caller_thread_id = self._waiter_thread_id = threading.get_ident()
        self._operation: asyncio.Future[R] | asyncio.Task[None] | None = None  # set once the call has started
        self._done_gate = Gate(bridge._process_id)
        self._result: Any = None

    @property
    def is_done(self) -> bool:
        """Whether the operation has finished, so that `get` returns immediately."""
        return self._done_gate.is_open

    def get(self, timeout: Duration | None = None) -> R:
        """Wait for the operation, and return its result or raise its error.

        Args:
            timeout: Seconds to wait. With None, only the operation's own timeout applies.

        Raises:
            CommandTimeoutError: If `timeout` expires. The operation continues, and `get` may be called again.
        """
        self._finalize = SKIP
        self._waiter_thread_id = threading.get_ident()
        timeout = None if timeout is None else to_seconds(timeout)
        must_wait = timeout != 0 and not self._done_gate.is_open
        if must_wait and not self._bridge.may_wait() and not self._wait_briefly():
            raise UsageError(
                "a call was started on a thread that cannot wait for it: make no blocking calls in a "
                "finalizer, or in the cleanup of an abandoned generator",
                outcome=Outcome.UNKNOWN,
            )
        if not self._done_gate.wait(timeout):
            raise CommandTimeoutError(
                f"no result within {timeout:g} s; the operation continues: call get() to keep waiting", operation=self
            )
        if self._error is not None:
            raise self._error
        result: R = self._result
        return result

    def _wait_briefly(self) -> bool:
        """Return whether the operation finishes soon enough for a thread that must keep running."""
        return self.is_done if self._bridge.needs_current_thread() else self._done_gate.wait(BRIEF_WAIT_SECONDS)

    def join(self, timeout: Duration | None = None) -> None:
        """Wait for the operation as `get` does, but discard the result."""
        self.get(timeout)

    def result(self, timeout: Duration | None = None) -> R:
        """Return the result as `get` does. This name matches `concurrent.futures.Future`."""
        return self.get(timeout)

    def done(self) -> bool:
        """Return whether the operation has finished. This name matches `concurrent.futures.Future`."""
        return self.is_done

    def exception(self, timeout: Duration | None = None) -> BaseException | None:
        """Wait for the operation as `result` does, and return its exception, or None if it succeeded."""
        try:
            self.get(timeout)
        except BaseException as error:
            if not self._failed_with(error):
                raise
            return error
        return None

    def _failed_with(self, error: BaseException) -> bool:
        """Return whether `error` is the operation's own exception, rather than an interruption of the wait."""
        return self._error is error

    @finalizer
    def _finalize(self) -> None:
        """Log a failure that no caller has retrieved."""
        if (error := self._error) is not None:
            outcome = getattr(error, "outcome", Outcome.UNKNOWN).value
            what = getattr(self._operation, "what", "a call")
            _log.error(
                "%s failed, and nobody retrieved its result: %s: %s (outcome: %s)",
                what,
                type(error).__name__,
                error,
                outcome,
            )

    # -- on the loop ---------------------------------------------------------------------------------------------------

    def _start_on_loop(self) -> None:
        bridge = self._bridge
        if bridge.tasks.is_closed:
            return  # `close` wakes all waiting threads
        bridge.caller_thread_id = self._caller_thread_id
        call = self._start_operation
        # The call may refer to a scope, which must release its lock as soon as its thread drops it.
        del self._start_operation
        try:
            if bridge._is_closed and self in bridge.calls_not_yet_started:
                # `close` has cancelled the tasks that this call may wait for, and may itself be waiting for the caller.
                raise ClosedError(CLOSED_MESSAGE)
            operation = call()
        except BaseException as error:
            bridge.calls_not_yet_started.discard(self)
            bridge.unawaited_calls.discard(self)
            self._set_outcome(None, error)
            del self, call  # the traceback keeps this frame alive
            return
        bridge.calls_not_yet_started.discard(self)
        if isinstance(operation, asyncio.Future):
            self._operation = operation
            operation.add_done_callback(self._on_future_done)
            if self._has_blocked_caller and isinstance(operation, CopycatFuture):
                operation.has_blocked_caller = True
                bridge.update_unawaited_calls()
        elif iscoroutine(operation):
            self._operation = bridge.tasks.start(self._run_coroutine(operation))
            # `close` may cancel the task before its first step, and Python would warn that the call was never awaited.
            self._operation.add_done_callback(lambda _: operation.close())
            if not self._has_blocked_caller:  # the task submits its first call in the next iteration
                bridge._loop.call_soon(bridge.unawaited_calls.discard, self)
            return
        else:
            self._set_outcome(operation)
        bridge.unawaited_calls.discard(self)

    def _abandon(self) -> None:
        """Cancel the operation because no caller will use its result. Any lock request that it made is withdrawn."""
        self._finalize = SKIP
        operation = self._operation
        if isinstance(operation, asyncio.Task):
            # Cancel the task only after it has started, because it may have to release a lock.
            asyncio.get_running_loop().call_soon(operation.cancel)
        elif operation is not None and not operation.cancel() and isinstance(operation, HandoverFuture):
            operation.on_abandoned()
        self._bridge.update_unawaited_calls()

    def _set_outcome(self, result: R | None, error: BaseException | None = None) -> None:
        """Store the result or error, and wake the waiting threads. Do nothing if an outcome is already stored."""
        bridge = self._bridge
        done = self._done_gate
        if done.is_open:
            return
        if isinstance(error, CommandTimeoutError) and isinstance(error.operation, asyncio.Future):
            message = str(error).replace("`await error.operation`", "`error.operation.get()`")
            error = CommandTimeoutError(message, operation=bridge.wrap_future(error.operation))
        if bridge.is_closing:
            wait_for_thread_at_exit(self._waiter_thread_id)
        self._result = result
        self._error = error
        if error is None:
            self._finalize = SKIP
        done.open()
        bridge.pending_calls.discard(self)  # last, so that the wait at exit finds every call that is not done

    async def _run_coroutine(self, work: CoroutineOf[R]) -> None:
        self._bridge.caller_thread_id = self._caller_thread_id  # other threads may have made calls since
        try:
            self._set_outcome(await work)
            self._operation = None  # asyncio runs Python code on the thread that frees a task
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and is_cancelled():
                self._set_outcome(None, closed_in_flight_error())
                raise
            self._set_outcome(None, error)
            del self  # the traceback keeps this frame alive

    def _on_future_done(self, operation: asyncio.Future[R]) -> None:
        if operation.cancelled():
            self._set_outcome(None, closed_in_flight_error())
        elif error := operation.exception():
            self._set_outcome(None, error)
        else:
            self._set_outcome(operation.result())


def closed_in_flight_error() -> ClosedError:
    """Return the error for a call that `close` abandons. The cluster may still apply a command that the call sent."""
    return ClosedError("the Copycat was closed while the call was in progress", outcome=Outcome.UNKNOWN)
