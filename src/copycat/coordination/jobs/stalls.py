"""Tells whether a job has lost its grant because the event loop was blocked, rather than because of an outage.

An outage uses up no attempt. But a job that blocks the loop until its session is lost would do so in every attempt, so
that loss must count, or the job would repeat for ever.
"""

from asyncio import get_running_loop
from typing import Final

from copycat.coordination.claims import Grant
from copycat.raft.client.options import SESSION_TIMEOUT_SECONDS

CHECKS_PER_SESSION_TIMEOUT: Final = 20
STALLED_FRACTION_MIN: Final = 1 / 3
"""The part of the session timeout for which the loop must have been blocked. A shorter stall loses no session."""

STALL_ADVICE: Final = (
    "the event loop was blocked or paused for too long. If the job blocks, make it a plain `def`, and pass thread=True"
)


class StallDetector:
    """Measures the lag of the event loop, with one timer that runs only while a grant is watched."""

    def __init__(self, session: object) -> None:
        self._loop = get_running_loop()
        self._timeout: float = getattr(session, "session_timeout", SESSION_TIMEOUT_SECONDS)  # test clients have none
        self._interval = self._timeout / CHECKS_PER_SESSION_TIMEOUT
        self._is_lost_by_stall: dict[Grant, bool] = {}
        self._stalled_seconds = 0.0  # grows while the loop is blocked, and shrinks while it runs
        self._checked_at: float | None = None  # None while there is no timer

    def watch(self, grant: Grant) -> None:
        """Start watching a grant, until `forget` is called."""
        self._is_lost_by_stall[grant] = False
        if self._checked_at is None:
            self._stalled_seconds = 0.0
            self._schedule_check()

    def forget(self, grant: Grant) -> None:
        """Stop watching a grant."""
        del self._is_lost_by_stall[grant]

    def has_caused_loss(self, grant: Grant) -> bool:
        """Return whether a watched grant was lost during or just after a stall."""
        return self._is_lost_by_stall[grant] or (
            self._stalled_seconds + self._lag() >= self._timeout * STALLED_FRACTION_MIN and grant._peek_lost()
        )

    def _lag(self) -> float:
        return 0.0 if self._checked_at is None else max(0.0, self._loop.time() - self._checked_at - self._interval)

    def _schedule_check(self) -> None:
        self._checked_at = self._loop.time()
        self._loop.call_later(self._interval, self._check)

    def _check(self) -> None:
        for grant in self._is_lost_by_stall:
            self._is_lost_by_stall[grant] = self.has_caused_loss(grant)
        self._stalled_seconds = min(max(0.0, self._stalled_seconds + self._lag() - self._interval), self._timeout)
        self._checked_at = None
        if self._is_lost_by_stall:
            self._schedule_check()
