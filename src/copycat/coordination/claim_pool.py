"""The server-side wait queue of resources with several holders, such as the permits of a semaphore.

Requests wait in log order. The first request is granted as soon as enough is available for it, and no request overtakes
it, so small requests cannot starve a large one. A request returns its grant to the pool when it is released or
withdrawn, or when its session ends. Requests that can then be satisfied are granted at that same log index.

Source: protocol §4.3, §6.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, ClassVar, Final

from copycat.coordination.claim_queue import (
    CLAIM,
    GRANTED,
    GUARD,
    LINE,
    REFUSED,
    RELEASE,
    WAITING,
    WITHDRAW,
    Claim,
    Key,
    LineMachine,
)
from copycat.resource import (
    NO_RIGHT,
    Commit,
    Derived,
    Executor,
    Right,
    Session,
    found_sessions,
    iter_parts,
    rows,
    section,
)

TOKENS_OF_ONE_INDEX: Final = 1 << 16
"""The number of fencing tokens that are reserved for each log index.

A whole wait queue may be granted at one index. With this spacing, a resource that is deleted and recreated soon
afterwards still starts above all those tokens.
"""


class PoolClaim(Claim):
    """A request for a share of a pool, such as permits, a keyed lock or a queue item.

    Args:
        terms: The parameters of the request, such as the number of permits. The subclass of PoolMachine defines them.
        token: The fencing token of the grant, or 0 while the request is waiting.
    """

    __slots__ = ("terms", "token")

    def __init__(self, session: Session, instance: int, request: int, terms: Iterable[Any], token: int = 0) -> None:
        super().__init__(session, instance, request)
        self.terms: tuple[Any, ...] = tuple(terms)
        self.token = token


class _Holdings(dict[int, dict[Key, PoolClaim]], Derived):
    """The granted requests of each session id, in token order."""


class PoolMachine(LineMachine[PoolClaim]):
    """The base class of state machines that grant shares of a pool to several holders, in queue order.

    A subclass gives the type a name, and defines what the pool contains.

    Attributes:
        frees: Whether granted items are eventually removed, so that members that are short of memory still accept
            requests.
    """

    frees: ClassVar[bool] = False

    def __init__(self) -> None:
        super().__init__()
        self._token = 0  # the fencing token of the newest grant
        self._held: dict[int, PoolClaim] = {}  # by token
        self._holdings = _Holdings()

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register_command(CLAIM, self._claim, needs=Right.LOCK, frees=self.frees)
        executor.register_command(WITHDRAW, self._withdraw, needs=NO_RIGHT, frees=True)
        executor.register_command(RELEASE, self._release, needs=NO_RIGHT, frees=True)
        executor.register_check(GUARD, self._guard, needs=Right.LOCK)
        executor.register_query(LINE, self._show)

    # -- for subclasses ------------------------------------------------------------------------------------------------

    def _check(self, *terms: int) -> None:
        """Raise an exception if a request's parameters are invalid, or can never be satisfied."""
        raise NotImplementedError

    def _has_enough(self, claim: PoolClaim) -> bool:
        """Return whether the pool currently has enough available to grant the request."""
        raise NotImplementedError

    def _is_next(self, claim: PoolClaim) -> bool:
        """Return whether a new request can be granted without waiting."""
        return not self._line and self._has_enough(claim)

    def _take(self, claim: PoolClaim) -> list[Any]:
        """Take a granted request's share out of the pool, and return the values to send along with its token."""
        raise NotImplementedError

    def _put_back(self, claim: PoolClaim) -> None:
        """Return the share of a request that has ended to the pool."""
        raise NotImplementedError

    def _holders(self) -> Mapping[int, PoolClaim]:
        return self._held

    # -- granting and releasing ----------------------------------------------------------------------------------------

    @found_sessions
    def close(self, session: Session) -> None:
        """End the session's requests, and grant what they held to waiting requests at the same log index."""
        self._leave_all(session)
        for claim in list(self._holdings.get(session.id, {}).values()):
            self._give_back(claim)
        self._serve()

    def delete(self) -> None:
        """Notify the holders and the waiters that the resource was deleted, and release all grants."""
        self._end(self._held.values())
        for claim in list(self._held.values()):
            self._give_back(claim)

    def _claim(self, commit: Commit, request: int, wait_ms: int, *terms: int) -> int | list[Any]:
        if type(request) is not int or type(wait_ms) is not int:
            raise TypeError("a claim has a number, and waits for a number of milliseconds")
        self._check(*terms)
        claim = PoolClaim(commit.session, commit.instance, request, terms)
        if claim.key in self._line or claim.key in self._holdings.get(commit.session.id, ()):
            raise ValueError(f"there is a claim with the number {request} already")
        if self._is_next(claim):
            return self._grant(claim)
        if wait_ms == 0:
            return REFUSED
        if wait_ms > 0:
            claim.timer = self._executor.schedule(wait_ms, self._time_out, *claim.key)
        self._join_line(claim)
        return WAITING

    def _withdraw(self, commit: Commit, request: int) -> None:
        key = (commit.session.id, commit.instance, request)
        claim = self._holdings.get(commit.session.id, {}).get(key)
        if claim is not None:
            self._give_back(claim)
        else:
            self._leave_line(key)
        self._serve()

    def _release(self, commit: Commit, token: int) -> bool:
        claim = self._held.get(token)
        if claim is None or claim.session.id != commit.session.id:
            return False
        self._give_back(claim)
        self._serve()
        return True

    def _guard(self, _commit: Commit, token: int) -> int | None:
        """Return None if `token` is the fencing token of a current holder, and otherwise 0 as the refusal.

        Any session may use the token, because a holder may pass it to another process.
        """
        return None if token in self._held else 0

    def _time_out(self, session_id: int, instance: int, request: int) -> None:
        super()._time_out(session_id, instance, request)
        self._serve()  # the next request may need less

    def _serve(self) -> None:
        """Grant waiting requests in order, until the pool does not have enough for the first one."""
        while self._line:
            claim = next(iter(self._line.values()))
            if not self._has_enough(claim):
                return
            self._grant_waiting(claim)

    def _grant_waiting(self, claim: PoolClaim) -> None:
        self._leave_line(claim.key)
        self._executor.publish(claim.session, claim.instance, GRANTED, claim.request, *self._grant(claim))

    def _grant(self, claim: PoolClaim) -> list[Any]:
        """Grant a request and issue its fencing token. Return the token, followed by any values for the holder."""
        self._token = claim.token = max(self._executor.index * TOKENS_OF_ONE_INDEX, self._token + 1)
        self._hold(claim)
        return [claim.token, *self._take(claim)]

    def _hold(self, claim: PoolClaim) -> None:
        self._held[claim.token] = claim
        self._since[claim.key] = self._executor.time
        self._holdings.setdefault(claim.session.id, {})[claim.key] = claim

    def _give_back(self, claim: PoolClaim) -> None:
        del self._held[claim.token]
        self._since.pop(claim.key, None)
        holdings = self._holdings[claim.session.id]
        del holdings[claim.key]
        if not holdings:
            del self._holdings[claim.session.id]
        self._put_back(claim)

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def snapshot(self) -> Iterator[Any]:
        """Return the newest fencing token, the holders, the wait queue, and the ages of the requests."""
        return chain(
            section("token", [[self._token]]),
            section("held", iter_parts([_row(claim) for claim in self._held.values()])),
            section("line", iter_parts([_row(claim) for claim in self._line.values()])),
            self._snapshot_ages(),
        )

    def restore(self, parts: Iterable[Any]) -> None:
        ages = []
        for name, part in parts:
            if name == "token":
                (self._token,) = part
            elif name in ("held", "line"):
                self._restore_claims(part)
            elif name == "ages":
                ages.append(part)
            else:
                self.restore_section(name, part)
        self._restore_ages(ages)

    def restore_section(self, name: str, part: list[Any]) -> None:
        """Load a snapshot part that a subclass added. Raise ValueError for an unknown section."""
        raise ValueError(f"there are no {name!r} here")

    def _restore_claims(self, part: list[Any]) -> None:
        for session_id, instance, request, timer_id, token, terms in rows(part, 6):
            claim = PoolClaim(self._claimant(session_id), instance, request, terms, token)
            claim.timer = self._executor.timer(timer_id)
            if token:
                self._hold(claim)
            else:
                self._join_line(claim)


def _row(claim: PoolClaim) -> tuple[Any, ...]:
    return (*claim.key, 0 if claim.timer is None else claim.timer.id, claim.token, claim.terms)
