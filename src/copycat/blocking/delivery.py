"""The blocking `get` of a queue, which loses no item if a signal handler ends it."""

import threading
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from copycat.blocking.bridge import Bridge
from copycat.blocking.pending import CLOSED_MESSAGE
from copycat.blocking.resource import Resource
from copycat.coordination.queue import DistributedQueue
from copycat.coordination.queue_delivery import ItemFuture
from copycat.errors import ClosedError
from copycat.resource import Timeout

V = TypeVar("V")


class QueueBase(Resource):
    """The base class of the blocking queue."""

    _awaited: DistributedQueue[Any]

    def _wait_for_item(self, get: Callable[..., Awaitable[V]], block: bool, /, *, timeout: Timeout) -> V:
        if getattr(get, "__func__", None) is not DistributedQueue.get:  # a subclass has its own `get`
            return self._wait(get, block, timeout=timeout)
        call = _BlockedGet(self._bridge)
        before_close = self._awaited.session.holders.before_close
        before_close[call] = call.abandon_if_its_thread_closes
        try:
            item: V = self._wait(call.start, self._awaited, block, timeout)
        finally:
            del before_close[call]
        # No call or loop may follow the wait, because Python runs signal handlers there, and the item would be lost.
        if call.is_abandoned:
            raise ClosedError(CLOSED_MESSAGE)
        return item


class _BlockedGet:
    """One blocking call of a queue's `get`. All methods except `__init__` run on the event loop."""

    def __init__(self, bridge: Bridge) -> None:
        self._bridge = bridge
        self._thread_id = threading.get_ident()
        self._future: ItemFuture[Any] | None = None
        self.is_abandoned = False

    def start(self, queue: DistributedQueue[V], block: bool, timeout: Timeout) -> ItemFuture[V]:
        if self.is_abandoned:
            raise ClosedError(CLOSED_MESSAGE)
        future = self._future = queue._start_get(block, timeout)
        return future

    def abandon_if_its_thread_closes(self) -> None:
        """Give the item back while that is possible, because a signal handler that closes the Copycat may then exit."""
        if self._bridge.caller_thread_id == self._thread_id:
            self.is_abandoned = True
            if self._future is not None and not self._future.cancel():
                self._future.on_abandoned()
