"""In-memory inboxes for the channels of this process's sockets, and the waking of the tasks that wait on them."""

import asyncio
import threading
from collections import deque
from contextlib import suppress
from math import inf
from typing import Any, Final, NamedTuple
from weakref import ref

Message = dict[str, Any]
"""A message of the application. Channels requires a dict, and dispatches on its key "type"."""

RECEIVERS_WOKEN_PER_ITERATION: Final = 64
"""The maximum number of broadcast receivers that are woken in one iteration of the application's event loop."""
DECODED_BYTES_PER_ITERATION: Final = 256 << 10
"""The maximum number of bytes that broadcast receivers decode in one iteration of the application's event loop."""


class Envelope(NamedTuple):
    """A message that waits in a local channel, together with its delivery metadata."""

    content: bytes | Message
    """The encoded message, which each receiver decodes for itself, or the plain dict if there is only one receiver."""
    arrived_at: float
    is_broadcast: bool
    """Whether the message has too many receivers to wake them all in one event-loop iteration."""


class ChannelInbox:
    """The unread messages and the group memberships of one channel that this process owns."""

    def __init__(self, capacity: int, now: float) -> None:
        self.capacity = capacity
        self.messages: deque[Envelope] = deque()
        self.waiters: list[asyncio.Future[None]] = []
        self.groups: set[str] = set()
        self.last_used_at = now  # time of the last `receive` or `group_add`
        # The task that created this channel with its first `new_channel` call.
        self.consumer_task_ref: ref[asyncio.Task[Any]] | None = None
        self.is_being_read = False  # `receive` has been called, and the last call was not cancelled
        self._newest_expired_message_time = -inf  # arrival time of the newest message that has expired

    def drop_expired_messages(self, before: float) -> None:
        """Remove the messages that arrived earlier than `before`."""
        while self.messages and self.messages[0].arrived_at < before:
            self._newest_expired_message_time = self.messages.popleft().arrived_at

    @property
    def has_consumer(self) -> bool:
        """Whether a task is waiting in `receive`, or is expected to call it again.

        A consumer does not call `receive` while one of its handlers runs, so it may be alive although nothing is
        waiting.
        """
        if self.waiters:
            return True
        task = None if self.consumer_task_ref is None else self.consumer_task_ref()
        return self.is_being_read and task is not None and not task.done()

    @property
    def has_missed_message(self) -> bool:
        """Whether a message has arrived and expired unread since the last `receive` or `group_add` on this channel."""
        return self._newest_expired_message_time >= self.last_used_at


class ReceiverWaker:
    """Wakes the tasks that wait in `receive`, each on its own event loop. It is thread-safe.

    The receivers of a broadcast are woken a few per iteration, so that other tasks on their loop can run in between.
    """

    def __init__(self, lock: "threading.RLock") -> None:
        self._lock = lock
        self._waiters_by_loop: dict[asyncio.AbstractEventLoop, deque[tuple[asyncio.Future[None], int]]] = {}

    def add(self, waiter: "asyncio.Future[None]", envelope: Envelope) -> None:
        """Resume the task that awaits `waiter`, which will then decode `envelope`."""
        loop = waiter.get_loop()
        with self._lock, suppress(RuntimeError):  # the loop is closed
            if not envelope.is_broadcast:
                loop.call_soon_threadsafe(_wake_waiter, waiter)
                return
            if loop not in self._waiters_by_loop:
                loop.call_soon_threadsafe(self._wake_batch, loop)
                self._waiters_by_loop[loop] = deque()
            self._waiters_by_loop[loop].append((waiter, len(envelope.content)))

    def forget_closed_loops(self) -> None:
        """Drop the pending wake-ups for event loops that have been closed."""
        with self._lock:
            self._waiters_by_loop = {
                loop: pending for loop, pending in self._waiters_by_loop.items() if not loop.is_closed()
            }

    def _wake_batch(self, loop: asyncio.AbstractEventLoop) -> None:
        with self._lock:
            pending = self._waiters_by_loop[loop]
            count = 0
            total_bytes = 0
            while pending and count < RECEIVERS_WOKEN_PER_ITERATION and total_bytes < DECODED_BYTES_PER_ITERATION:
                waiter, size_bytes = pending.popleft()
                _wake_waiter(waiter)
                count += 1
                total_bytes += size_bytes
            if pending:
                loop.call_soon(self._wake_batch, loop)
            else:
                del self._waiters_by_loop[loop]


def _wake_waiter(waiter: "asyncio.Future[None]") -> None:
    if not waiter.done():
        waiter.set_result(None)
