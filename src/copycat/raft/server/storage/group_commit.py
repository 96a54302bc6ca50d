"""Decides when a sole member starts the turn for new commands, so that its writers need as few flushes as possible.

Processes that write in a loop fall into two groups, which alternate: one group's commands arrive while the other's are
flushed. Each group then pays for a block and a flush. If the member waits a moment for the group that it has just
answered, one flush serves both. Waiting for a writer that does not return only adds latency, so the member waits only
under sustained contention, and stops for a while if waiting takes longer than the turn that it saves.

These decisions affect only timing. Every block is committed in the same way.
"""

import asyncio
from collections.abc import Callable
from typing import Final

WAIT_SECONDS_MAX: Final = 0.001  # the resolution of the event loop's timers
LONE_TURNS: Final = 8
"""After this many turns in a row for one connection, its commands do not wait for the next event-loop iteration."""

# The score rises by one with each turn under contention. Waiting ends if over a third of the waits are useless: on a
# busy host, a writer is often late just once.
SCORE_TO_WAIT: Final = 32
SCORE_MAX: Final = 64
USELESS_WAIT_PENALTY: Final = 2
BACKOFF_TURNS: Final = 256


class GroupCommit:
    """Tracks which connections have sent commands for the latest turns, and schedules the next turn accordingly.

    Args:
        wake: Schedules a turn for the next event-loop iteration.
        monotonic: Returns the current time in seconds.

    Attributes:
        writers: The route ids of the connections that have sent commands since the last turn.
    """

    def __init__(self, wake: Callable[[], None], monotonic: Callable[[], float]) -> None:
        self.writers: set[int] = set()
        self._wake = wake
        self._monotonic = monotonic
        self._previous_writers: set[int] = set()
        self._expected_count = 0  # the number of writers in the last two turns
        self._lone_turns = 0
        self._score = 0
        self._timer: asyncio.TimerHandle | None = None
        self._waiting_since = self._last_writer_at = 0.0

    def add_writer(self, route_id: int) -> bool:
        """Record that a connection has sent commands. Return True to run the turn now; otherwise it is scheduled."""
        self.writers.add(route_id)
        if self._score < SCORE_TO_WAIT:
            if self._lone_turns >= LONE_TURNS and route_id in self._previous_writers:
                return True
            self._wake()
            return False
        self._last_writer_at = self._monotonic()
        if len(self.writers) >= self._expected_count:
            return True
        if self._timer is None:
            self._waiting_since = self._last_writer_at
            self._timer = asyncio.get_running_loop().call_later(WAIT_SECONDS_MAX, self._wake)
        return False

    def end_turn(self) -> None:
        """Update the prediction after a turn that has served `writers`."""
        writers = self.writers
        previous = self._previous_writers
        if self._lone_turns >= LONE_TURNS and writers == previous and self._score <= 0 and self._timer is None:
            writers.clear()  # a lone writer changes no prediction
            return
        is_wait_useless = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            turn_seconds = self._monotonic() - self._last_writer_at
            waited_seconds = self._last_writer_at - self._waiting_since
            is_wait_useless = len(writers) < self._expected_count or waited_seconds > turn_seconds
        if is_wait_useless:
            score = self._score - USELESS_WAIT_PENALTY
            self._score = score if score >= SCORE_TO_WAIT else -BACKOFF_TURNS
        elif len(writers) + len(previous) > 2:  # one of the last two turns had several writers
            self._score = min(self._score + 1, SCORE_MAX)
        elif self._score > 0:
            self._score = 0
        self._expected_count = len(writers | previous)
        self._lone_turns = self._lone_turns + 1 if self._expected_count == 1 else 0
        self._previous_writers = writers
        self.writers = set()
