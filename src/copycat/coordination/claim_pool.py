"""A pool on the servers: claims wait in log order for something of which several may hold a part, such as permits.

The first in line is served as soon as there is enough for it, and no claim overtakes it. So a large one is served, too,
however many small ones wait behind it. A claim returns what it was granted when it is released or withdrawn, and when
its session ends. Claims that can then be served are granted at that index.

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
"""One index may serve a whole line. A resource that is soon created again still begins above all these tokens."""


class PoolClaim(Claim):
    """A claim.

    Args:
        terms: what it asks for.
        token: that of its grant; 0 while it waits.
    """

    __slots__ = ("terms", "token")

    def __init__(self, session: Session, instance: int, request: int, terms: Iterable[Any], token: int = 0) -> None:
        super().__init__(session, instance, request)
        self.terms: tuple[Any, ...] = tuple(terms)
        self.token = token


class _Holdings(dict[int, dict[Key, PoolClaim]], Derived):
    """session -> its claims that hold, in the order of their tokens."""


class PoolMachine(LineMachine[PoolClaim]):
    """A pool. Subclass with a name, and define what there is to hold.

    Attributes:
        frees: whether what is taken is removed in the end, so that members short of memory accept claims, too.
    """

    frees: ClassVar[bool] = False

    def __init__(self) -> None:
        super().__init__()
        self._token = 0  # of the newest grant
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
        """Raise for terms that make no sense, or can never be met."""
        raise NotImplementedError

    def _has_enough(self, claim: PoolClaim) -> bool:
        """Whether there is enough for this claim."""
        raise NotImplementedError

    def _is_next(self, claim: PoolClaim) -> bool:
        """Whether a new claim is granted at once."""
        return not self._line and self._has_enough(claim)

    def _take(self, claim: PoolClaim) -> list[Any]:
        """The claim is granted. Returns what its owner gets beside the token."""
        raise NotImplementedError

    def _put_back(self, claim: PoolClaim) -> None:
        """The claim has ended."""
        raise NotImplementedError

    def _holders(self) -> Mapping[int, PoolClaim]:
        return self._held

    # -- what becomes of claims ----------------------------------------------------------------------------------------

    @found_sessions
    def close(self, session: Session) -> None:
        """The claims of a session end with it; what they held is there for the next, at this index."""
        self._leave_all(session)
        for claim in list(self._holdings.get(session.id, {}).values()):
            self._give_back(claim)
        self._serve()

    def delete(self) -> None:
        """The holders get an event, too."""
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
        """Any session may use the token, because a holder may hand it on."""
        return None if token in self._held else 0

    def _time_out(self, session_id: int, instance: int, request: int) -> None:
        super()._time_out(session_id, instance, request)
        self._serve()  # who waited behind it may ask for less

    def _serve(self) -> None:
        """Grant the first in line what they ask for, as long as there is enough."""
        while self._line:
            claim = next(iter(self._line.values()))
            if not self._has_enough(claim):
                return
            self._grant_waiting(claim)

    def _grant_waiting(self, claim: PoolClaim) -> None:
        self._leave_line(claim.key)
        self._executor.publish(claim.session, claim.instance, GRANTED, claim.request, *self._grant(claim))

    def _grant(self, claim: PoolClaim) -> list[Any]:
        """The result is what its owner gets: the token first."""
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
        """Return the newest fencing token, the holders, the wait queue, and the ages of the claims."""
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
        """Take a part of what a subclass has in its snapshots."""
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
