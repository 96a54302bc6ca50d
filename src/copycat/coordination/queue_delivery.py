"""The client side of `DistributedQueue.get`, which removes an item from the queue and then hands it to the caller.

The removal comes first, so that a crash after `get` cannot repeat the item. If the caller stops waiting in between,
only this process still has the item, and must restore it. The cluster cannot do that, because it cannot tell such a
caller from one that has received the item and crashed. A closing Copycat therefore waits for the restoration.
"""

import logging
from asyncio import Future, TimerHandle, get_running_loop
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Generic

from copycat.coordination.claims import BODY_EXIT_GRACE_SECONDS, allow_command_reordering
from copycat.coordination.items import ATTEMPTS, REFUSAL_RETRY_SECONDS, HeldItem, V
from copycat.coordination.queue_machine import PUT, RESTORE
from copycat.coordination.scope import start_release
from copycat.errors import CopycatError, IndeterminateError, Outcome, RetryableError, SessionExpiredError
from copycat.resource import HandoverFuture, Timeout
from copycat.util.tasks import CallbackGuard

if TYPE_CHECKING:
    from copycat.coordination.queue import DistributedQueue

_log = logging.getLogger("copycat.coordination.queue")


class ItemFuture(HandoverFuture[V]):
    """The future of `get`. A cancellation takes effect at once, so that a `close` right after it finds the item."""

    __slots__ = ()

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the future, and give up its request or its item, unless a caller has retrieved the item."""
        is_cancelled = super().cancel(msg)
        if is_cancelled:
            self.on_abandoned()
        return is_cancelled


def start_get(queue: "DistributedQueue[V]", timeout: Timeout) -> ItemFuture[V]:
    """Request an item, and return the future that has it once it is removed. Abandoning the future loses no item."""
    delivery = _Delivery(queue, timeout)
    future: ItemFuture[V] = ItemFuture(delivery.claim.what, delivery.abandon)
    delivery.future = future
    delivery.claim.add_done_callback(delivery.on_claim_done)
    return future


class _Delivery(Generic[V]):
    """The steps of one `get`. They are callbacks, because a finished task has no way to take its result back."""

    def __init__(self, queue: "DistributedQueue[V]", timeout: Timeout) -> None:
        self._queue = queue
        self.claim = queue._acquire("get", timeout, lambda job: job, terms=(0, ATTEMPTS))
        self.future: ItemFuture[V] | None = None  # until it is done
        self._job: HeldItem[V] | None = None  # from its removal until its restoration begins
        self._timer: TimerHandle | None = None

    def __repr__(self) -> str:
        return f"<{self.claim.what}>"

    def on_claim_done(self, claim: Future[HeldItem[V]]) -> None:
        if self.future is None:
            return
        try:
            job = claim.result()
            job.check()
        except Exception as error:
            self._finish(error)
            return
        failure = None
        try:
            with CallbackGuard():  # a deserializer may raise anything
                job.item  # noqa: B018  # decodes the item
            self._job = job
        except Exception as error:
            failure = error
        released = start_release(self._queue, job, failure)
        if released is None:
            self._finish(failure)
            return
        self._queue.session.holders.enter(self)  # so that closing keeps the session for a restoration
        released.add_done_callback(partial(self._on_released, job, failure))
        seconds = self._queue.default_timeout
        self._wait_for_release(inf if seconds is None else seconds, failure)

    def _wait_for_release(self, seconds: float, failure: Exception | None) -> None:
        """Stop waiting for the cluster to confirm the removal after `seconds`, or earlier if contact is lost."""

        def check() -> None:
            if self.future is None:
                return
            if failure is None and self._queue.session.is_connected and seconds > BODY_EXIT_GRACE_SECONDS:
                self._wait_for_release(seconds - BODY_EXIT_GRACE_SECONDS, None)
            else:
                _log.info("queue %r: the release has not been confirmed yet", self._queue.path)
                self._finish(failure)

        # The client's own timers come first, because one that is due at the same time may end a silent connection.
        loop = get_running_loop()
        self._timer = loop.call_later(min(seconds, BODY_EXIT_GRACE_SECONDS), loop.call_soon, check)

    def _on_released(self, job: HeldItem[V], failure: Exception | None, released: Future[bool]) -> None:
        is_answered = not released.cancelled() and released.exception() is None
        if failure is None and is_answered and not released.result():
            job._to_lost_before_release()
            failure = job._lost_error()
        self._finish(failure)

    def _finish(self, error: Exception | None) -> None:
        future = self._stop_waiting()
        if future is None:
            return
        # This runs after the waiting task has resumed, which a cancellation may still keep from getting the item.
        future.add_done_callback(self._leave)
        if error is None and self._job is not None:
            future.set_result(self._job.item)
        elif error is not None:
            self._job = None
            future.set_exception(error)

    def _stop_waiting(self) -> ItemFuture[V] | None:
        future, self.future = self.future, None
        if self._timer is not None:
            self._timer.cancel()
        return future

    def _leave(self, _: object = None) -> None:
        self._queue.session.holders.leave(self)

    def abandon(self) -> None:
        """Withdraw the request, or restore its item, which the caller will never get. This may be called twice."""
        self._stop_waiting()
        self._leave()
        if not self.claim.cancel() and not self.claim.cancelled():
            self.claim.exception()  # or it would be logged as never retrieved
        job, self._job = self._job, None
        if job is not None and job._finish_future is not None:
            _Restoration(job).send()


class _Restoration(Generic[V]):
    """Returns a removed item to its queue, even if the handle is closed or the session ends meanwhile."""

    def __init__(self, job: HeldItem[V]) -> None:
        self._job = job
        self._queue = job._queue
        # Before version 8 of the state machine, only a new item can replace the removed item.
        self._operation = RESTORE if job._place else PUT
        self._ended: Future[None] = get_running_loop().create_future()

    def send(self) -> None:
        job, queue = self._job, self._queue
        queue.session.holders.restorations.add(self._ended)
        is_put = self._operation == PUT
        arguments = (job._data, 0, 0) if is_put else (job.token, job._data, job.attempt - 1, *job._place)
        try:
            sent: Future[bool] = queue._submit_command(
                queue._target,
                queue._instance,
                self._operation,
                arguments,
                timeout=None,
                what=f"put back on {job.path!r}",
            )
        except CopycatError as error:
            self._end(error)
        else:
            allow_command_reordering(sent).add_done_callback(self._on_response)

    def _on_response(self, sent: Future[bool]) -> None:
        error = None if sent.cancelled() else sent.exception()
        was_removed = _command_outcome(self._job._finish_future) is not Outcome.NOT_APPLIED
        if sent.cancelled() or not was_removed:
            self._end(None)
        elif error is None and not sent.result():
            self._operation = PUT
            self.send()
        elif _command_outcome(sent) is Outcome.APPLIED:
            self._end(None)
        elif isinstance(error, IndeterminateError | SessionExpiredError):
            self.send()
        elif isinstance(error, RetryableError):
            get_running_loop().call_later(REFUSAL_RETRY_SECONDS, self.send)
        else:
            self._end(error)

    def _end(self, error: BaseException | None) -> None:
        self._queue.session.holders.restorations.discard(self._ended)
        self._ended.set_result(None)
        if error is not None:
            _log.error(
                "%r: an item is lost, because get() was cancelled and the item could not be put back: %s",
                self._job.path,
                error,
            )


def _command_outcome(command: Future[bool] | None) -> Outcome:
    """Return the outcome of a command's future, or UNKNOWN if it is missing, pending or cancelled."""
    if command is None or not command.done() or command.cancelled():
        return Outcome.UNKNOWN
    error = command.exception()
    return error.outcome if isinstance(error, CopycatError) else Outcome.APPLIED
