"""Decides which writes depend on the lock of a `with` or `async with` block. `copycat.util.fences` enforces that.

A block's fence is in a context variable, so code outside the block can inherit it: a task may outlive the block, and a
server that runs inside the block copies the context to the threads of its handlers. The fence does not apply to such
code, whose writes would otherwise fail forever. Nor does it apply to code that handles the loss of the lock, so that
this code can record the failure.
"""

import logging
import sys
import threading
from asyncio import CancelledError

from copycat.coordination.claims import Grant
from copycat.coordination.scope import HeldScope
from copycat.errors import LostError
from copycat.raft.client.options import ClientState
from copycat.util.clock import running_loop
from copycat.util.fences import unfenced
from copycat.util.tasks import error_with_causes

_log = logging.getLogger(__name__)


class BlockFence:
    """The `Fence` of the block that the calling task or thread is entering."""

    def __init__(self, grant: Grant) -> None:
        self.grant = grant
        self.client = grant._owner.session
        self._thread_id = threading.get_ident()
        # The block may be a new attempt inside the handler of an earlier loss, which must not exempt its writes.
        self._earlier_error_ids = [id(error) for error in _errors_being_handled()]
        self._has_logged_refusal = False

    def covers_caller(self) -> bool:
        """Return whether this fence applies to a write that the calling code submits now."""
        grant = self.grant
        if grant._holder is None or grant._is_released:
            return False
        # A blocking call reaches the event loop with only the fences of its own thread: see `context_for_loop`.
        if threading.get_ident() != self._thread_id and running_loop() is not grant._loop:
            return False
        return sys.exception() is None or not self._is_caller_handling_loss()

    def is_lock_gone(self) -> bool:
        """Return whether the lock would be released or lost before a write that is queued now is applied."""
        # A closed client refuses the write itself, with ClosedError.
        return self.grant._has_ended_on_servers and self.client.state is not ClientState.CLOSED

    def refuse(self, what: str) -> LostError:
        """Return the error for the refused write `what`, and log the block's first refusal."""
        if not self._has_logged_refusal:
            self._has_logged_refusal = True
            unfenced(self._log_refusal, what)  # a logging handler may write to this Copycat
        return self.grant._refusal(what)

    def _log_refusal(self, what: str) -> None:
        # A service that catches all errors would otherwise fail silently for as long as it stays in the block.
        path = self.grant._owner.path
        _log.warning(
            "lock %r was lost, so the writes inside its block are refused, starting with %s: leave the block, and "
            "enter a new one. To keep writing after a loss, take the lock with acquire() or lock() instead",
            path,
            what,
            extra={"path": path, "operation": what},
        )

    def _is_caller_handling_loss(self) -> bool:
        """Return whether the caller is in an `except` or `finally` clause for an error that reports the loss."""
        scope = self.grant._holder
        has_cancelled_task = isinstance(scope, HeldScope) and scope._has_cancelled_task
        for error in _errors_being_handled():
            reports_loss = isinstance(error, LostError) or (has_cancelled_task and isinstance(error, CancelledError))
            if reports_loss and id(error) not in self._earlier_error_ids:
                return self.grant._peek_lost()  # the error may be about another lock
        return False


def _errors_being_handled() -> list[BaseException]:
    error = sys.exception()
    return [] if error is None else error_with_causes(error)
