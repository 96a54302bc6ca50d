"""The unread messages of the sockets of one process, and the tasks that wait for them."""

import asyncio
import threading
from collections import deque
from contextlib import suppress
from math import inf
from typing import Any, Final, NamedTuple
from weakref import ref

RECEIVERS_PER_STEP: Final = 64
RECEIVED_BYTES_PER_STEP: Final = 256 << 10
"""The receivers of broadcasts that resume in one iteration of the application's event loop, and what they decode."""


class Envelope(NamedTuple):
    """A message in the channels of this process."""

    content: bytes | dict[str, Any]
    """Bytes, from which each receiver decodes its own copy, or the copy for the only receiver."""
    arrived_at: float
    is_broadcast: bool
    """Whether it has more receivers than may resume in one iteration of their event loop."""


class ChannelBox:
    """The unread messages and the memberships of one channel of this process."""

    def __init__(self, capacity: int, now: float) -> None:
        self.capacity = capacity
        self.messages: deque[Envelope] = deque()
        self.waiters: list[asyncio.Future[None]] = []
        self.groups: set[str] = set()
        self.used_at = now  # the last `receive` or `group_add`
        self.consumer: ref[asyncio.Task[Any]] | None = None  # the task whose first `new_channel` made this one
        self.is_read = False  # whether there was a `receive`, and the last one was not cancelled
        self._expired_at = -inf  # the arrival of the newest message that expired

    def expire(self, before: float) -> None:
        """Remove the messages that arrived before this time."""
        while self.messages and self.messages[0].arrived_at < before:
            self._expired_at = self.messages.popleft().arrived_at

    @property
    def has_consumer(self) -> bool:
        """Whether a task waits in `receive`, or will call it again.

        A consumer does not call `receive` while a handler runs, so the lack of a waiter proves nothing.
        """
        if self.waiters:
            return True
        task = None if self.consumer is None else self.consumer()
        return self.is_read and task is not None and not task.done()

    @property
    def has_missed_message(self) -> bool:
        """Whether a message has expired that arrived after the channel was last used."""
        return self._expired_at >= self.used_at


class Wakeups:
    """Resumes receivers on their event loops. Any thread may use it.

    Receivers of broadcasts resume a few in each iteration, so that the other tasks of their loop run in between.
    """

    def __init__(self, lock: "threading.RLock") -> None:
        self._lock = lock
        self._pending: dict[asyncio.AbstractEventLoop, deque[tuple[asyncio.Future[None], int]]] = {}

    def add(self, waiter: "asyncio.Future[None]", envelope: Envelope) -> None:
        """Resume the task that awaits `waiter`, which will then decode `envelope`."""
        loop = waiter.get_loop()
        with self._lock, suppress(RuntimeError):  # the loop is closed
            if not envelope.is_broadcast:
                loop.call_soon_threadsafe(_resolve, waiter)
                return
            if loop not in self._pending:
                loop.call_soon_threadsafe(self._step, loop)
                self._pending[loop] = deque()
            self._pending[loop].append((waiter, len(envelope.content)))

    def forget_closed_loops(self) -> None:
        """Release the receivers whose loop was closed before they resumed."""
        with self._lock:
            self._pending = {loop: pending for loop, pending in self._pending.items() if not loop.is_closed()}

    def _step(self, loop: asyncio.AbstractEventLoop) -> None:
        with self._lock:
            pending = self._pending[loop]
            count = 0
            total_bytes = 0
            while pending and count < RECEIVERS_PER_STEP and total_bytes < RECEIVED_BYTES_PER_STEP:
                waiter, size_bytes = pending.popleft()
                _resolve(waiter)
                count += 1
                total_bytes += size_bytes
            if pending:
                loop.call_soon(self._step, loop)
            else:
                del self._pending[loop]


def _resolve(waiter: "asyncio.Future[None]") -> None:
    if not waiter.done():
        waiter.set_result(None)
