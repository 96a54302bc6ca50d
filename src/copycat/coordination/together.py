"""Scopes that hold several grants for one body: either all of them, or none.

`hold_all` acquires locks in a global order. Two programs that need the same locks therefore never deadlock, regardless
of the order in which they list them. All grants are released together.
"""

import asyncio
from asyncio import CancelledError, Future
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from types import TracebackType
from typing import Any, Generic, TypeVar, overload

from copycat.coordination.claims import Claimant, ClaimFuture, Grant
from copycat.coordination.scope import AsyncScope, HeldScope, reason
from copycat.errors import ConfigurationError, LockTimeoutError, LostError, NoAnswerError, UsageError
from copycat.util.first_guesses import formerly
from copycat.util.waiting import check_timeout

R = TypeVar("R")
A = TypeVar("A", bound=Grant)
B = TypeVar("B", bound=Grant)
C = TypeVar("C", bound=Grant)
D = TypeVar("D", bound=Grant)
E = TypeVar("E", bound=Grant)


@formerly(stand_in="_stand_in", leave="_leave")
class HeldTogether(AsyncScope, Generic[R]):
    """An `async with` scope that combines several scopes around a single body.

    Args:
        enter: Enters the inner scopes one by one, and appends each to the given list as soon as it has been entered.
            Its result is the value of the `as` clause.
    """

    def __init__(self, enter: Callable[[list[HeldScope[Any]]], Awaitable[R]]) -> None:
        self._enter: Callable[[list[HeldScope[Any]]], Awaitable[R]] | None = enter
        self._scopes: list[HeldScope[Any]] = []

    @property
    def _example(self) -> str:
        return "hold_all(...) or jobs.take_many(...) as held"

    async def __aenter__(self) -> R:
        enter, self._enter = self._enter, None
        if enter is None:
            raise UsageError("a scope is entered once; make another")
        try:
            return await enter(self._scopes)
        except BaseException:
            await self._leave(CancelledError())  # the body never started
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._leave(reason(error))

    def _stand_in(self, is_caller: Callable[[], bool]) -> list[Grant]:
        """Make the entering task a proxy for a body that runs elsewhere, and return the grants of all scopes."""
        return [scope._stand_in(is_caller) for scope in self._scopes]

    async def _leave(self, error: BaseException | None) -> None:
        """Release all grants together after the body has finished or raised `error`.

        Raises:
            LostError: If any grant was lost, unless the body raised an unrelated error.
        """
        losses: list[LostError] = []
        ended: list[tuple[HeldScope[Any], Future[bool] | None, BaseException | None]] = []
        why = error
        for scope in reversed(self._scopes):
            try:
                ended.append((scope, scope._end(why), why))
            except LostError as loss:
                losses.append(loss)
                why = why or CancelledError()  # release the others as if the body had been cancelled
        for scope, released, why in ended:
            try:
                await scope._see_off(released, why)
            except LostError as loss:
                losses.append(loss)
        if losses:
            raise losses[0] from error


@overload
def hold_all(a: HeldScope[A], b: HeldScope[B], /, *, timeout: float | None = ...) -> HeldTogether[tuple[A, B]]: ...
@overload
def hold_all(
    a: HeldScope[A], b: HeldScope[B], c: HeldScope[C], /, *, timeout: float | None = ...
) -> HeldTogether[tuple[A, B, C]]: ...
@overload
def hold_all(
    a: HeldScope[A], b: HeldScope[B], c: HeldScope[C], d: HeldScope[D], /, *, timeout: float | None = ...
) -> HeldTogether[tuple[A, B, C, D]]: ...
@overload
def hold_all(
    a: HeldScope[A],
    b: HeldScope[B],
    c: HeldScope[C],
    d: HeldScope[D],
    e: HeldScope[E],
    /,
    *,
    timeout: float | None = ...,
) -> HeldTogether[tuple[A, B, C, D, E]]: ...
@overload
def hold_all(*scopes: HeldScope[Any], timeout: float | None = ...) -> HeldTogether[tuple[Any, ...]]: ...
def hold_all(*scopes: HeldScope[Any], timeout: float | None = None) -> HeldTogether[tuple[Any, ...]]:
    """Return a scope that holds several locks at once, either all of them or none.
        async with hold_all(stock.hold(), orders.hold(7)) as held:
            ...

    Copycat always acquires the locks in the same order, so two programs cannot deadlock, regardless of the order of the
    arguments. If entering fails, no lock is held.

    If any of the locks is lost, the body is cancelled, and LockLostError is raised.

    Args:
        *scopes: Scopes of locks, read-write locks or semaphores. The body receives a tuple of their values, in argument
            order.
        timeout: Total seconds to wait for all locks. Zero means not to wait, and None means no limit.

    Raises:
        ConfigurationError: Immediately, if an argument is not a scope, or if a lock is given twice.
        LockTimeoutError: On entering, if the timeout expires.
        NoAnswerError: On entering, if the cluster did not respond.
    """
    seconds = check_timeout(timeout, is_wait=True)
    if not scopes:
        raise ConfigurationError("hold_all takes at least one scope")
    for scope in scopes:
        if not isinstance(scope, HeldScope):
            raise ConfigurationError(f"hold_all takes scopes, such as `lock.hold()`, not {scope!r}")
    places = [place_of(scope) for scope in scopes]
    if len(set(places)) < len(places):
        raise ConfigurationError("hold_all was given the same lock twice: it would wait for itself")

    async def enter(entered: list[HeldScope[Any]]) -> tuple[Any, ...]:
        held: dict[HeldScope[Any], Any] = {}
        asked: list[tuple[Claimant, ClaimFuture]] = []
        allowed = scopes[0]._claimant._answer_seconds if seconds == 0 else seconds
        patience = asyncio.timeout(None if allowed == inf else allowed)
        try:
            async with patience:
                for scope in sorted(scopes, key=place_of):
                    if seconds == 0:
                        scope._claim = partial(_at_once, scope._claim)
                    scope._claim = partial(_noted, scope, scope._claim, asked)
                    held[scope] = await scope.__aenter__()
                    entered.append(scope)
        except TimeoutError as error:
            if not patience.expired():
                raise
            for claimant, claim in asked[-1:]:
                if not claimant._is_answered(claim):
                    raise NoAnswerError(f"{claim.what}: no answer in time; nothing is held") from error
            raise LockTimeoutError(f"not all of {len(scopes)} locks were granted within {seconds:g} s") from error
        return tuple(held[scope] for scope in scopes)

    return HeldTogether(enter)


def _noted(
    scope: HeldScope[Any], make: Callable[[], ClaimFuture], asked: list[tuple[Claimant, ClaimFuture]]
) -> ClaimFuture:
    """Send a scope's lock request with `acquire`, and append the request to `requests`."""
    claim = make()
    asked.append((scope._claimant, claim))
    return claim


def _at_once(make: Callable[[], ClaimFuture]) -> ClaimFuture:
    """Send a lock request, and withdraw it unless the cluster grants it immediately."""
    claim = make()

    def look(answered: Future[Any]) -> None:
        if claim.done():
            return
        if claim.answered is not answered:  # the session was lost, and the request was resent
            claim.answered.add_done_callback(look)
            return
        claim.set_exception(LockTimeoutError(f"{claim.what}: another has it"))
        claim.on_abandoned()

    claim.answered.add_done_callback(look)
    return claim


def place_of(scope: HeldScope[Any]) -> tuple[bytes, int, bytes]:
    """Return the sort key that defines the global acquisition order: cluster id, resource id and lock key."""
    claimant = scope._claimant
    return claimant.session.cluster_id, claimant._target, scope._place
