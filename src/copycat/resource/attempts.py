"""The mark of the code that a transaction's function runs, which must not use plain handles.

A plain handle's read would not be validated, and its write would not be rolled back. Each run of the function therefore
puts an `Attempt` into its context, and the tasks that it starts inherit the mark.

The mark is kept among the caller's fences, although it guards no write. It must stay out of the same places as a lock's
fence: listeners, subscriptions, workers and the threads of a pool. A command also looks at the fences anyway.
"""

from typing import Any, Final

from copycat.errors import UsageError
from copycat.util import system
from copycat.util.fences import current_fences, drop_fences, enclosing_fences

running_attempts: Final[set["Attempt"]] = set()
"""The attempts of all threads. Hot paths test this set first, which is cheaper than reading the context."""


class Attempt:
    """One run of a transaction's function. Inside `with attempt`, it marks the current context.

    Attributes:
        refusal: The error of the first call that was refused. It fails the transaction even if the function caught it.
        has_ended: Whether the function has returned. The tasks that it has left behind may then use plain handles.
    """

    __slots__ = ("_transaction_client", "has_ended", "refusal")

    client: Any = None  # as a fence, it applies to no client's writes
    covers_listeners = False
    has_outlived_block = False

    def __init__(self, client: Any) -> None:
        self._transaction_client = client
        self.refusal: UsageError | None = None
        self.has_ended = False

    def __enter__(self) -> None:
        running_attempts.add(self)
        self.mark_context()

    def __exit__(self, *_: object) -> None:
        self.has_ended = True
        running_attempts.discard(self)
        self.unmark_context()

    def mark_context(self) -> None:
        """Make the current context a part of this attempt."""
        enclosing_fences.set((*current_fences(), self))

    def unmark_context(self) -> None:
        """Undo `mark_context`, but keep the fences of the locks that the function has taken."""
        fences = enclosing_fences.get()
        if fences and fences[-1] is self:
            enclosing_fences.set(fences[:-1])
        else:
            drop_fences(lambda fence: fence is self)

    def for_write(self) -> None:
        """Return no condition. See `Fence.for_write`."""

    def refuse(self, message: str) -> UsageError:
        """Return the error for a call that the function must not make, and fail the transaction."""
        error = UsageError(message)
        if self.refusal is None:
            self.refusal = UsageError(message)  # another thread may raise `error` at the same time
        return error


def find_attempt(client: Any) -> Attempt | None:
    """Return the attempt that the caller is a part of, if its transaction belongs to the cluster of `client`."""
    if running_attempts:
        for each in current_fences():
            if isinstance(each, Attempt) and not each.has_ended:
                own = each._transaction_client
                if own is client or own.cluster_id == client.cluster_id:
                    return each
    return None


def _end_attempts_after_fork() -> None:
    """Keep a child from staying marked forever. It may be a pool's worker, which goes on to run unrelated jobs."""
    while running_attempts:
        running_attempts.pop().has_ended = True


system.at_fork(after_in_child=_end_attempts_after_fork)
