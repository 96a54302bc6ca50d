"""Busy-polls between commands that arrive in quick succession, for `copycat server --awake`."""

import asyncio
from collections.abc import Sequence

from copycat.raft.core.events import Event
from copycat.raft.server.driver import Driver, Observer
from copycat.util import system
from copycat.util.clock import Clock

POLL_SUCCESS_SCORE_MAX = 8

SLOW_SCHED_YIELD_SECONDS = 0.001
"""If `sched_yield` takes longer than this, other processes need the CPU, and busy polling pauses."""

POLL_COOLDOWN_SECONDS = 1.0


class BusyPoller(Observer):
    """Keeps the event loop polling for up to `microseconds` after each batch of Raft events, instead of sleeping.

    A CPU that has just woken up runs several times more slowly for a moment, and a single command passes through
    several such wake-ups. Polling avoids them. The loop polls only if recent commands arrived within the polling
    period, and it yields the CPU to any other process that needs it.
    """

    def __init__(self, microseconds: float, clock: Clock) -> None:
        self._poll_seconds = microseconds / 1e6
        self._clock = clock
        # The end of the polling period, which is tracked even while polling is off. It is 0 during a batch.
        self._poll_deadline = 0.0
        # Polling is on while the score is positive. It rises by 1 for a batch that arrives before the deadline, and
        # falls by 2 for a later batch.
        self._poll_success_score = 0
        self._cooldown_deadline = 0.0
        self.is_poll_scheduled = False

    def began(self, driver: Driver) -> None:
        self._driver = driver
        self._loop = asyncio.get_running_loop()

    def stepping(self, driver: Driver, events: Sequence[Event]) -> None:
        if self._poll_deadline:
            came_in_time = self._clock.monotonic() < self._poll_deadline
            self._poll_success_score = (
                min(self._poll_success_score + 1, POLL_SUCCESS_SCORE_MAX)
                if came_in_time
                else max(self._poll_success_score - 2, 0)
            )
            self._poll_deadline = 0.0
        if not self.is_poll_scheduled:
            self._schedule_poll()

    def _schedule_poll(self) -> None:
        self.is_poll_scheduled = True
        self._loop.call_soon(self._poll)

    def _poll(self) -> None:
        """Yield the CPU and schedule another poll, if polling should continue.

        The event loop checks for I/O between two calls, without sleeping.
        """
        now = self._clock.monotonic()
        if not self._poll_deadline:  # a batch has just ended
            self._poll_deadline = now + self._poll_seconds
        self.is_poll_scheduled = False
        if (
            self._poll_success_score
            and self._cooldown_deadline <= now < self._poll_deadline
            and self._driver.is_running
        ):
            system.yield_processor()
            if self._clock.monotonic() - now > SLOW_SCHED_YIELD_SECONDS:
                self._cooldown_deadline = now + POLL_COOLDOWN_SECONDS
            self._schedule_poll()
