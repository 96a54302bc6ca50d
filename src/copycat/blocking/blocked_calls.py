"""Keeps threads that poll a local read from slowing down the calls of other threads.

A local read makes no system call, so a polling thread keeps the GIL until Python takes it away, after 5 ms. A call to
the server needs the GIL about ten times, and would wait that long for each polling thread, each time. Polling threads
therefore pause regularly, but only during such a call: otherwise a pause would just cost time.
"""

import sys
import threading
import time
from math import inf
from typing import Final

from copycat.util.clock import monotonic, running_loop

PRIORITY_SECONDS: Final = 0.25
"""How long readers pause for one call. A longer call, such as the wait for a lock, is not waiting for the GIL."""

PAUSE_SECONDS: Final = 0.0001
"""How long a polling thread sleeps. With no sleep, it would retake the GIL before a waiting thread wakes up."""

SKIPPED_PAUSES: Final = 32
"""How many pauses a thread skips after a call of its own, which has released the GIL. That is 1 to 2 ms of reading."""

POLLING_GAP_SECONDS_MAX: Final = 0.002
"""A thread counts as polling, and may be paused, only if its calls of `pause_reader` are at most this far apart."""

_is_gil_enabled: Final = sys._is_gil_enabled  # an import may enable the GIL at any time


class _ThreadState(threading.local):
    pauses_to_skip = SKIPPED_PAUSES
    resumed_at = -inf


class BlockedCalls:
    """The calls for which threads are waiting. Any thread may use this object."""

    def __init__(self) -> None:
        self._start_times: dict[int, float] = {}  # by `id`, so that an entry that Ctrl-C leaves keeps nothing alive
        self._thread = _ThreadState()

    def add(self, call: object) -> None:
        """Record that the current thread starts to wait for `call`."""
        self._start_times[id(call)] = monotonic()
        self._thread.pauses_to_skip = SKIPPED_PAUSES

    def discard(self, call: object) -> None:
        """Record that no thread waits for `call`."""
        self._start_times.pop(id(call), None)

    def pause_reader(self) -> None:
        """Release the GIL for a moment if this thread polls, runs no event loop, and may delay a recent call."""
        thread = self._thread
        if thread.pauses_to_skip > 0:
            thread.pauses_to_skip -= 1
        elif (calls := self._start_times.copy()) and running_loop() is None and _is_gil_enabled():
            if monotonic() < min(max(calls.values()) + PRIORITY_SECONDS, thread.resumed_at + POLLING_GAP_SECONDS_MAX):
                time.sleep(PAUSE_SECONDS)
            thread.resumed_at = monotonic()
