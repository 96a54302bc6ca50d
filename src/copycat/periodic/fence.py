"""The fence of a periodic run, which refuses the run's writes only once a later term has begun.

A run that is safe to repeat records its effect. If a lost run could not do so, even a lone worker would repeat that
effect after each stall. While the term is held, the run is fenced like any leader. After the loss, only the servers
know whether a later term has begun, so each write carries a check.
"""

from asyncio import Future
from collections.abc import Callable, Sequence
from typing import Any, Final

from copycat.coordination.block_fence import GrantFence
from copycat.coordination.election import CHECK_NO_LATER_TERM, Term
from copycat.errors import CopycatError, NotYetSupportedError, SessionExpiredError
from copycat.resource.guard import FenceCheck
from copycat.resource.subscription import mark_to_fail_if_blocking_others

_ADVICE: Final = "another worker has taken the job over, so let the run end"


class CheckSupport:
    """Finds out whether the cluster has CHECK_NO_LATER_TERM. Below level 35 it has not, and runs are not fenced."""

    def __init__(self) -> None:
        self.is_missing = False
        self._is_confirmed = False

    def ask(self, term: Term) -> None:
        """Send the command once as a probe, unless it is known to exist. Its result precedes all later results."""
        if not self._is_confirmed:
            asked: Future[None] = term._owner.command(CHECK_NO_LATER_TERM, term.epoch, what="the check of the term")
            mark_to_fail_if_blocking_others(asked)
            asked.add_done_callback(self._on_answer)

    def _on_answer(self, asked: Future[None]) -> None:
        if asked.cancelled():
            return
        if (error := asked.exception()) is None:
            self._is_confirmed = True
            self.is_missing = False
        elif isinstance(error, NotYetSupportedError):
            self.is_missing = True


class RunFence(GrantFence):
    """The fence of one attempt at a run. It ends if the attempt finishes before the term is lost."""

    covers_listeners = True
    has_outlived_block = False
    has_ended = False

    def __init__(self, term: Term, support: CheckSupport) -> None:
        super().__init__(term, _ADVICE)
        self._support = support
        self._after_loss = _LostRunFence(term, _ADVICE)

    @property
    def is_released(self) -> bool:
        """Whether the attempt has finished without a loss."""
        return self.has_ended

    def for_write(self) -> GrantFence | None:
        """Return the condition for a write that is submitted now, or None if there is none."""
        if self.has_ended or self._support.is_missing:
            return None
        return self._after_loss if self.grant._peek_lost() else self

    def refuse(self, what: str) -> CopycatError:
        """Return the error for a write that was queued before the loss. It has no check, but its retry will."""
        return SessionExpiredError(f"{what}: not applied, because the session ended before the write was sent")

    def leave(self) -> None:
        """End the fence, or keep it for the code that the run has started if the term is lost."""
        self.has_ended = not self.grant._peek_lost()


class _LostRunFence(GrantFence):
    """Lets a write move to any session, and has the servers refuse it if a later term has begun."""

    checks_on_servers = True

    @property
    def is_released(self) -> bool:
        return False

    def is_lock_gone(self) -> bool:
        return False

    def add_check(self, submit: Callable[..., Any], target: int, checking: Sequence[object]) -> Callable[..., Any]:
        return _NoLaterTerm(self).add_to(submit, self.client.command, target)


class _NoLaterTerm(FenceCheck):
    def __init__(self, fence: GrantFence) -> None:
        self._fence = fence

    def _check_deletion(self, what: str) -> None:
        raise self._fence.grant._refusal(what)

    def _condition(self) -> tuple[int, int, int]:
        term = self._fence.grant
        return term._owner._target, CHECK_NO_LATER_TERM, term.token

    def _refusal(self, what: str) -> CopycatError:
        return self._fence.refuse(what)
