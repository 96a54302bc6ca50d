"""The times of a session: when it needs a keep-alive, and until when it certainly lives.

A command keeps its session alive like a keep-alive does, so only quiet sessions need keep-alives. Both count
from the moment when the client *sent* them. The leader received them later, so the session cannot have expired
before its timeout has passed since then. Only a keep-alive acknowledges events: if there are some, commands do
not delay it.

A client that is cut off does not learn that its session expired. So it counts for itself, with a margin for
clocks of different speed.
"""

from math import inf

KEEP_ALIVES_PER_TIMEOUT = 3
LOST_SHARE = 0.95
"""The share of the timeout after which a session counts as lost: the rest is for clocks that differ in speed, and for
holders, which must leave before the next is let in."""


class KeepAlive:
    """The times of one session: when it needs a keep-alive, and until when it certainly lives, by the client's clock.

    Args:
        timeout: the session's.

    Attributes:
        confirmed_at: when the newest frame of this client that is known to have reached the cluster was sent.
        events_since: when the oldest event came that is not acknowledged; infinity for none.
        due: when the next keep-alive is to be sent.
        lost_at: when the session must be counted as lost unless something is confirmed before.
    """

    __slots__ = (
        "_interval", "_lost_after", "confirmed_at", "due", "events_since", "is_waiting", "lost_at", "sent_at",
        "timeout",
    )  # fmt: skip

    def __init__(self, timeout: float) -> None:
        self._set_timeout(timeout)
        self.sent_at = self.confirmed_at = -inf
        self.events_since = inf
        self.due = self.lost_at = -inf
        self.is_waiting = False  # for the answer to one

    def events_wait(self, now: float) -> None:
        """Events came, which the next keep-alive is to acknowledge."""
        if now < self.events_since:
            self.events_since = now
            self._work_out()

    def granted(self, timeout: float) -> None:
        """The cluster gave the session so long."""
        self._set_timeout(timeout)
        self._work_out()

    def sent(self, now: float) -> int:
        """A keep-alive leaves; returns its stamp, which the answer repeats."""
        self.sent_at = now
        self.events_since = inf
        self.is_waiting = True
        self._work_out()
        return max(0, int(now * 1e6))

    def kept(self, stamp: int) -> None:
        """An answer came, to the keep-alive with this stamp or a later one. 0: to none of this leader's."""
        self.is_waiting = False
        self.confirm(min(stamp / 1e6, self.sent_at))

    def confirm(self, sent_at: float) -> None:
        """Something that was sent then has reached the cluster."""
        if sent_at > self.confirmed_at:
            self.confirmed_at = sent_at
            if self.events_since == inf and sent_at > self.sent_at:  # as for nearly every command
                self.due = sent_at + self._interval
                self.lost_at = sent_at + self._lost_after
            else:
                self._work_out()

    def _set_timeout(self, timeout: float) -> None:
        self.timeout = timeout
        self._interval = timeout / KEEP_ALIVES_PER_TIMEOUT
        self._lost_after = timeout * LOST_SHARE

    def _work_out(self) -> None:
        since = min(max(self.sent_at, self.confirmed_at), self.events_since)
        self.due = since + self._interval
        self.lost_at = self.confirmed_at + self._lost_after
