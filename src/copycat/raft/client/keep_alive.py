"""Tracks when a session needs a keep-alive, and until when it is guaranteed to be alive.

A command renews its session just as a keep-alive does, so a busy session normally sends no keep-alives. But only
keep-alives acknowledge events, so even a busy session sends one after it has received events.

A partitioned client is not notified that its session has expired, so the client tracks the deadline itself. The client
starts the session timeout when it *sends* a command or keep-alive that is later confirmed. The leader starts the
timeout when that frame *arrives*. The client's deadline is therefore never later than the leader's. The client also
leaves a margin for clock drift.
"""

from math import inf

KEEP_ALIVES_PER_TIMEOUT = 3
SESSION_LOST_AFTER_FRACTION = 0.95
"""The fraction of the session timeout after which the client considers its session lost.

The remainder allows for clock drift, and gives lock holders time to stop before the lock is granted to another client.
"""


class KeepAlive:
    """Tracks, on the client's clock, when a session needs a keep-alive and until when it is guaranteed to be alive.

    Args:
        timeout: The session timeout, in seconds.

    Attributes:
        confirmed_at: The send time of the newest frame that is known to have reached the cluster.
        latency: The shorter of the times that the last two keep-alives took. One slow response does not raise it.
        oldest_unacked_event_at: When the oldest unacknowledged event arrived, or infinity if there is none.
        next_send_at: When the next keep-alive is due.
        session_lost_at: When the session must be considered lost, unless another frame is confirmed first.
    """

    __slots__ = (
        "_interval",
        "_last_latency",
        "_last_measured_sent_at",
        "_lost_after_seconds",
        "confirmed_at",
        "is_awaiting_response",
        "latency",
        "next_send_at",
        "oldest_unacked_event_at",
        "sent_at",
        "session_lost_at",
        "timeout",
    )  # fmt: skip

    def __init__(self, timeout: float) -> None:
        self._set_timeout(timeout)
        self.sent_at = self.confirmed_at = -inf
        self.oldest_unacked_event_at = inf
        self.next_send_at = self.session_lost_at = -inf
        self.is_awaiting_response = False
        self.latency = self._last_latency = self._last_measured_sent_at = 0.0

    def record_events_received(self, now: float) -> None:
        """Record that events have arrived, which the next keep-alive must acknowledge."""
        if now < self.oldest_unacked_event_at:
            self.oldest_unacked_event_at = now
            self._update_deadlines()

    def set_granted_timeout(self, timeout: float) -> None:
        """Use the session timeout, in seconds, that the cluster granted."""
        self._set_timeout(timeout)
        self._update_deadlines()

    def record_sent(self, now: float) -> int:
        """Record that a keep-alive is being sent, and return its timestamp, which the response will echo."""
        self.sent_at = now
        self.oldest_unacked_event_at = inf
        self.is_awaiting_response = True
        self._update_deadlines()
        return max(0, int(now * 1e6))

    def measure_latency(self, stamp: int, now: float) -> None:
        """Update `latency` with a response that has just arrived, unless its timestamp is zero or was seen before."""
        sent_at = min(stamp / 1e6, self.sent_at)
        if sent_at > self._last_measured_sent_at:
            self._last_measured_sent_at = sent_at
            seconds = now - sent_at
            self.latency, self._last_latency = min(seconds, self._last_latency), seconds

    def record_response(self, stamp: int) -> None:
        """Record the response to a keep-alive.

        Args:
            stamp: The timestamp of the keep-alive that reached the cluster, as echoed by the server. Zero means that
                the current leader has not received any keep-alive yet.
        """
        self.is_awaiting_response = False
        self.record_frame_delivered(min(stamp / 1e6, self.sent_at))

    def record_frame_delivered(self, sent_at: float) -> None:
        """Record that a frame that was sent at `sent_at` has reached the cluster."""
        if sent_at > self.confirmed_at:
            self.confirmed_at = sent_at
            if self.oldest_unacked_event_at == inf and sent_at > self.sent_at:  # the common case
                self.next_send_at = sent_at + self._interval
                self.session_lost_at = sent_at + self._lost_after_seconds
            else:
                self._update_deadlines()

    def _set_timeout(self, timeout: float) -> None:
        self.timeout = timeout
        self._interval = timeout / KEEP_ALIVES_PER_TIMEOUT
        self._lost_after_seconds = timeout * SESSION_LOST_AFTER_FRACTION

    def _update_deadlines(self) -> None:
        since = min(max(self.sent_at, self.confirmed_at), self.oldest_unacked_event_at)
        self.next_send_at = since + self._interval
        self.session_lost_at = self.confirmed_at + self._lost_after_seconds
