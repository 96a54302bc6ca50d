"""Keeps threads that poll a local read from slowing down the calls of other threads.

A local read makes no system call, so a polling thread keeps the GIL until Python takes it away, after 5 ms. A call to
the server needs the GIL about ten times, and would wait that long for each polling thread, each time. Readers therefore
pause regularly, but only during such a call: otherwise a pause would just cost time.
"""

import time
from typing import Final

from copycat.util.clock import monotonic, running_loop

PRIORITY_SECONDS: Final = 0.25
"""How long readers pause for one call. A longer call, such as the wait for a lock, is not waiting for the GIL."""

PAUSE_SECONDS: Final = 0.0001
"""Enough time for a waiting thread to wake up. Without a real sleep, the reader would take the GIL right back."""


class BlockedCalls(dict[int, float]):
    """The start time of each call for which a thread is waiting, by the call's `id`. Any thread may use it."""

    def pause_reader(self) -> None:
        """Release the GIL for a moment if a thread waits for a recent call. An event loop is never paused."""
        if self and running_loop() is None and monotonic() < max(self.copy().values(), default=0) + PRIORITY_SECONDS:
            time.sleep(PAUSE_SECONDS)
