"""The timeout of a call that serves a web request."""

from typing import Self


class FailFast(float):
    """A timeout that lets a call wait for a busy cluster, but not for one that has an outage.

    A client applies the rule of `copycat.raft.client.outage` to a command or query that has this timeout. For all other
    code it is a number: the part of `patience` that was left when the call began.

    Attributes: patience: The seconds after the start of an outage at which the call fails.

    Attributes:
        limit: The seconds after which the call fails in any case. It may be infinite.
    """

    __slots__ = ("limit", "patience")

    patience: float
    limit: float

    @classmethod
    def of(cls, patience: float, limit: float, *, left: float | None = None) -> Self:
        """Make a timeout of which `left` seconds remain; by default, the whole patience."""
        timeout = cls(patience if left is None else left)
        timeout.patience = patience
        timeout.limit = limit
        return timeout

    def with_left(self, seconds: float) -> Self:
        """Return this timeout for a call that has already waited, and has `seconds` of its patience left."""
        return self.of(self.patience, self.limit, left=seconds)
