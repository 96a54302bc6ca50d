"""Decides when calls with a `FailFast` timeout fail.

There is one rule. Such a call fails when an outage has lasted for its patience. An outage is a time in which the
cluster is unreachable, is silent although it owes an answer, or refuses the command behind which all calls wait. All
calls of a client count from the same start, so a web request that makes many calls waits only once.

A server that is only busy is not silent: it sends results of other calls, moves the bytes of a large frame, or answers
the keep-alive that is sent halfway through the patience.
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
    """Knows since when the cluster of one client has an outage. Times are seconds on the clock of the event loop.

    Args: session: The session of the client.

    Args:
        connector: Has its connection.
        away_since: Returns since when the client has had no leader; infinity while it has one.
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
        self._waiting_since = inf  # the start of the oldest call that has waited since `_heard_at`
        self._probed_at = -inf
        self._flow = Carried()  # at the last look
        self._refused: Future[Any] | None = None  # a command that waits for room, ahead of all other calls
        self._refused_at = -inf

    def hear(self, now: float) -> None:
        """Note that a server which serves the session has sent something."""
        self._heard_at = now
        self._waiting_since = inf

    def note_refusal(self, now: float) -> None:
        """Note that the leader had no room for the oldest command."""
        oldest = next(chain(chain.from_iterable(self._session.sent()), self._session.unsent), None)
        if oldest is not self._refused:
            self._refused = oldest
            self._refused_at = now

    def check(self, patience: float, began: float, now: float) -> float:
        """Return when to check again on a call that has waited since `began`. If that is not after `now`, it fails."""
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
        # If this process stood still, the probe left late. The server still gets half of the patience to answer it.
        return max(since + patience, self._probed_at + patience / 2)

    @property
    def _silent_since(self) -> float:
        return max(self._heard_at, min(self._waiting_since, self._away_since()))

    @property
    def _is_refusing(self) -> bool:
        return self._refused is not None and not self._refused.done() and self._session.is_bound

    def cause(self, now: float) -> str:
        """Describe why a call has failed, for people."""
        if self._is_refusing:
            return f"an earlier command waits for room: {self._session.obstacle}"
        state = self._connector.describe()
        silent_since = self._silent_since
        if self._session.is_bound and silent_since < now:
            return f"{state}, which has been silent for {now - silent_since:.1f} s"
        return state
