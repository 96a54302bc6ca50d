"""Decides when calls with a `FailFast` timeout fail.

Such a call fails when an outage has lasted for its outage timeout. An outage is a period in which the cluster is
unreachable, does not respond to pending requests, or refuses the command that all other calls are queued behind. All
calls of a client measure from the start of the same outage, so a web request that makes many calls waits only once.

A server that is merely busy does not count as unresponsive, as long as it sends the results of other calls, transfers
the bytes of a large frame, or responds to the keep-alive that is sent halfway through the outage timeout.
"""

from asyncio import Future
from collections.abc import Callable
from itertools import chain
from math import inf
from typing import Any

from copycat.raft.client.connections import Carried
from copycat.raft.client.connector import Connector
from copycat.raft.client.session import ClientSession


class OutageDetector:
    """Tracks how long a client's cluster has been unavailable. Times are in seconds, on the event loop's clock.

    Args:
        session: The client's session.
        connector: The owner of the client's connection.
        unreachable_since: Returns the time since which the client has had no leader, or infinity while it has one.
    """

    __slots__ = (
        "_away_since", "_connector", "_flow", "_heard_at", "_probed_at", "_refused", "_refused_at", "_session",
        "_waiting_since",
    )  # fmt: skip

    def __init__(self, session: ClientSession, connector: Connector, away_since: Callable[[], float]) -> None:
        self._session = session
        self._connector = connector
        self._away_since = away_since
        self._heard_at = -inf
        # The start time of the oldest call that has been waiting since `_last_activity_at`.
        self._waiting_since = inf
        self._probed_at = -inf
        self._flow = Carried()
        # A refused command that is waiting for capacity, and blocks all other calls.
        self._refused: Future[Any] | None = None
        self._refused_at = -inf

    def hear(self, now: float) -> None:
        """Record that the server to which the session is bound has sent data."""
        self._heard_at = now
        self._waiting_since = inf

    def note_refusal(self, now: float) -> None:
        """Record that the leader refused the oldest command for lack of disk space or memory."""
        oldest = next(chain(chain.from_iterable(self._session.sent()), self._session.unsent), None)
        if oldest is not self._refused:
            self._refused = oldest
            self._refused_at = now

    def check(self, patience: float, began: float, now: float) -> float:
        """Return when a fail-fast call should next be checked. A time that is not after `now` means that it must fail.

        Args:
            outage_timeout: How many seconds of outage the call tolerates.
            started_at: When the call started to wait.
        """
        self._waiting_since = min(self._waiting_since, began)
        due = self._check_silence(patience, now)
        return min(due, self._refused_at + patience) if self._is_refusing else due

    def _check_silence(self, patience: float, now: float) -> float:
        since = self._silent_since
        connection = self._connector.connection
        if connection is not None and self._session.is_bound:
            if self._probed_at <= since:
                if now < since + patience / 2:
                    return since + patience / 2
                self._probed_at = now
                self._flow = connection.flow
                if not self._session.keep_alive.is_waiting:
                    self._session.keep_alive.due = -inf
            elif now >= since + patience:
                before = self._flow
                self._flow = connection.flow
                if self._flow.goes_on(before):
                    self.hear(now)
                    return now + patience / 2
        # If this process was paused, the probe was sent late. The server still gets half of the timeout to respond.
        return max(since + patience, self._probed_at + patience / 2)

    @property
    def _silent_since(self) -> float:
        return max(self._heard_at, min(self._waiting_since, self._away_since()))

    @property
    def _is_refusing(self) -> bool:
        return self._refused is not None and not self._refused.done() and self._session.is_bound

    def cause(self, now: float) -> str:
        """Return a human-readable explanation of why a fail-fast call failed."""
        if self._is_refusing:
            return f"an earlier command is waiting for free space: {self._session.obstacle}"
        state = self._connector.describe()
        silent_since = self._silent_since
        if self._session.is_bound and silent_since < now:
            return f"{state}, which has been silent for {now - silent_since:.1f} s"
        return state
