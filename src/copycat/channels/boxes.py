"""In-memory inboxes for the channels of this process's sockets, and the waking of the tasks that wait on them."""

import asyncio
import threading
from collections import deque
from contextlib import suppress
from math import inf
from typing import Any, Final, NamedTuple
from weakref import ref

RECEIVERS_PER_STEP: Final = 64
"""The maximum number of broadcast receivers that are woken in one iteration of the application's event loop."""
RECEIVED_BYTES_PER_STEP: Final = 256 << 10
"""The maximum number of bytes that broadcast receivers decode in one iteration of the application's event loop."""


class Envelope(NamedTuple):
    """A message that waits in a local channel, together with its delivery metadata."""

    content: bytes | dict[str, Any]
    """The encoded message, from which each receiver decodes its own copy, or a dict if there is only one receiver."""
    arrived_at: float
    is_broadcast: bool
    """Whether the message has too many receivers to wake them all in one event-loop iteration."""


class ChannelBox:
    """The unread messages and the group memberships of one channel that this process owns."""

    def __init__(self, capacity: int, now: float) -> None:
        self.capacity = capacity
        self.messages: deque[Envelope] = deque()
        self.waiters: list[asyncio.Future[None]] = []
        self.groups: set[str] = set()
        self.used_at = now  # time of the last `receive` or `group_add`
        # The task that created this channel with its first `new_channel` call.
        self.consumer: ref[asyncio.Task[Any]] | None = None
        self.is_read = False  # `receive` has been called, and the last call was not cancelled
        self._expired_at = -inf  # arrival time of the newest message that has expired

    def expire(self, before: float) -> None:
        """Remove the messages that arrived earlier than `before`."""
        while self.messages and self.messages[0].arrived_at < before:
            self._expired_at = self.messages.popleft().arrived_at

    @property
    def has_consumer(self) -> bool:
        """Whether a task is waiting in `receive`, or is expected to call it again.

        A consumer does not call `receive` while one of its handlers runs, so it may be alive although nothing is
        waiting.
        """
        if self.waiters:
            return True
        task = None if self.consumer is None else self.consumer()
        return self.is_read and task is not None and not task.done()

    @property
    def has_missed_message(self) -> bool:
        """Whether a message that arrived after the channel's last use has expired unread."""
        return self._expired_at >= self.used_at


class Wakeups:
    """Wakes the tasks that wait in `receive`, each on its own event loop. It is thread-safe.

    The receivers of a broadcast are woken a few per iteration, so that other tasks on their loop can run in between.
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
        """Drop the pending wake-ups for event loops that have been closed."""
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
