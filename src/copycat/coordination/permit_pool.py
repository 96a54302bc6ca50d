"""The server-side wait queue of resources with several holders, such as the permits of a semaphore.

Requests wait in log order. The first request is granted as soon as the pool has enough free permits or items. No later
request overtakes it, so small requests cannot starve a large one. Permits return to the pool when their request is
released or withdrawn, or when the holder's session ends. Waiting requests that can then be satisfied are granted at
that same log index.

Source: protocol §4.3, §6.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import ClassVar

from copycat.coordination.wait_queue import (
    ACQUIRE,
    CHECK_TOKEN,
    GRANTED,
    LIST_REQUESTS,
    REFUSED,
    RELEASE,
    WAITING,
    WITHDRAW,
    AcquireRequest,
    AcquireResult,
    GrantField,
    RequestKey,
    RequestParameters,
    WaitQueueMachine,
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
from copycat.resource.state import FlatRows, Row, Section


class PoolRequest(AcquireRequest):
    """A request for a share of a pool, such as permits, a keyed lock or a queue item.

    Args:
        terms: The parameters of the request, such as the number of permits. The subclass of PoolMachine defines them.
        token: The fencing token of the grant, or 0 while the request is waiting.
    """

    __slots__ = ("terms", "token")

    def __init__(
        self, session: Session, instance: int, request: int, terms: Iterable[int | bytes], token: int = 0
    ) -> None:
        super().__init__(session, instance, request)
        self.terms: RequestParameters = tuple(terms)
        self.token = token


class _GrantsBySession(dict[int, dict[RequestKey, PoolRequest]], Derived):
    """The granted requests of each session id, in token order."""


class PoolMachine(WaitQueueMachine[PoolRequest]):
    """The base class of state machines that grant permits, keyed locks or queue items to several holders in order.

    A subclass defines what is granted, and when a request can be satisfied.

    Attributes:
        acquire_frees_memory: Whether members that are short of memory still accept acquire commands. Set this if
            acquiring leads to data being removed, as when a worker takes a queue item.
    """

    acquire_frees_memory: ClassVar[bool] = False

    def __init__(self) -> None:
        super().__init__()
        self._fencing_token = 0  # the fencing token of the newest grant
        self._grants_by_token: dict[int, PoolRequest] = {}  # by token
        self._grants_by_session = _GrantsBySession()

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register_command(ACQUIRE, self._acquire, needs=Right.LOCK, frees=self.acquire_frees_memory)
        executor.register_command(WITHDRAW, self._withdraw, needs=NO_RIGHT, frees=True)
        executor.register_command(RELEASE, self._release, needs=NO_RIGHT, frees=True)
        executor.register_check(CHECK_TOKEN, self._check_token, needs=Right.LOCK)
        executor.register_query(LIST_REQUESTS, self._list_requests)

    # -- for subclasses ------------------------------------------------------------------------------------------------

    def _validate_request_parameters(self, *terms: int) -> None:
        """Raise an exception if a request's parameters are invalid, or can never be satisfied."""
        raise NotImplementedError

    def _can_satisfy_request(self, claim: PoolRequest) -> bool:
        """Return whether the permits, lock or item that the request asks for are available now."""
        raise NotImplementedError

    def _can_grant_immediately(self, claim: PoolRequest) -> bool:
        """Return whether a new request can be granted without waiting."""
        return not self._wait_queue and self._can_satisfy_request(claim)

    def _take_from_pool(self, claim: PoolRequest) -> list[GrantField]:
        """Allocate the permits, lock or item for a granted request.

        Returns:
            The values to send to the holder along with its fencing token, such as the contents of a queue item.
        """
        raise NotImplementedError

    def _return_to_pool(self, claim: PoolRequest) -> None:
        """Make the permits, lock or item of an ended request available again."""
        raise NotImplementedError

    def _holders(self) -> Mapping[int, PoolRequest]:
        return self._grants_by_token

    def _has_grant_of_session(self, session_id: int) -> bool:
        return session_id in self._grants_by_session

    # -- granting and releasing ----------------------------------------------------------------------------------------

    @found_sessions
    def close(self, session: Session) -> None:
        """Remove an ended session's requests, and pass its permits, locks or items on to waiting requests at once."""
        self._remove_session_waiters(session)
        for claim in list(self._grants_by_session.get(session.id, {}).values()):
            self._end_grant(claim)
        self._grant_waiting_requests()

    def delete(self) -> None:
        """Notify the holders and the waiters that the resource was deleted, and release all grants."""
        self._notify_deleted(self._grants_by_token.values())
        for claim in list(self._grants_by_token.values()):
            self._end_grant(claim)

    def _acquire(self, commit: Commit, request: int, wait_ms: int, *terms: int) -> AcquireResult:
        if type(request) is not int or type(wait_ms) is not int:
            raise TypeError("a claim has a number, and waits for a number of milliseconds")
        self._validate_request_parameters(*terms)
        claim = PoolRequest(commit.session, commit.instance, request, terms)
        if claim.key in self._wait_queue or claim.key in self._grants_by_session.get(commit.session.id, ()):
            raise ValueError(f"there is a claim with the number {request} already")
        if self._can_grant_immediately(claim):
            return self._grant(claim)
        if wait_ms == 0:
            return REFUSED
        if wait_ms > 0:
            claim.timer = self._executor.schedule(wait_ms, self._time_out, *claim.key)
        self._add_waiter(claim)
        return WAITING

    def _withdraw(self, commit: Commit, request: int) -> None:
        key = (commit.session.id, commit.instance, request)
        claim = self._grants_by_session.get(commit.session.id, {}).get(key)
        if claim is not None:
            self._end_grant(claim)
        else:
            self._remove_waiter(key)
        self._grant_waiting_requests()

    def _release(self, commit: Commit, token: int) -> bool:
        claim = self._grants_by_token.get(token)
        if claim is None or claim.session.id != commit.session.id:
            return False
        self._end_grant(claim)
        self._grant_waiting_requests()
        return True

    def _check_token(self, _commit: Commit, token: int) -> int | None:
        """Check the fencing token of a command that may apply only while that token holds a grant.

        Any session may use the token, because a holder may pass it to another process.

        Returns:
            None to allow the command, if `token` belongs to a current holder. Otherwise 0, which refuses the command.
        """
        return None if token in self._grants_by_token else 0

    def _time_out(self, session_id: int, instance: int, request: int) -> None:
        super()._time_out(session_id, instance, request)
        self._grant_waiting_requests()  # the next request may need less

    def _grant_waiting_requests(self) -> None:
        """Grant waiting requests in queue order, and stop at the first request that cannot be satisfied."""
        while self._wait_queue:
            claim = next(iter(self._wait_queue.values()))
            if not self._can_satisfy_request(claim):
                return
            self._grant_to_waiter(claim)

    def _grant_to_waiter(self, claim: PoolRequest) -> None:
        self._remove_waiter(claim.key)
        self._executor.publish(claim.session, claim.instance, GRANTED, claim.request_id, *self._grant(claim))

    def _grant(self, claim: PoolRequest) -> list[GrantField]:
        """Grant a request and issue its fencing token. Return the token, followed by any values for the holder."""
        # Tokens stay below those of the next index, so they keep increasing even if the resource is recreated.
        self._fencing_token = claim.token = max(self._executor._issue_token(), self._fencing_token + 1)
        self._record_grant(claim)
        return [claim.token, *self._take_from_pool(claim)]

    def _record_grant(self, claim: PoolRequest) -> None:
        self._grants_by_token[claim.token] = claim
        self._request_times[claim.key] = self._executor.time
        self._grants_by_session.setdefault(claim.session.id, {})[claim.key] = claim

    def _end_grant(self, claim: PoolRequest) -> None:
        del self._grants_by_token[claim.token]
        self._request_times.pop(claim.key, None)
        holdings = self._grants_by_session[claim.session.id]
        del holdings[claim.key]
        if not holdings:
            del self._grants_by_session[claim.session.id]
        self._return_to_pool(claim)

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def snapshot(self) -> Iterator[Section]:
        """Return the newest fencing token, the holders, the wait queue, and the ages of the requests."""
        return chain(
            section("token", [[self._fencing_token]]),
            section("held", iter_parts([_request_to_snapshot_row(claim) for claim in self._grants_by_token.values()])),
            section("line", iter_parts([_request_to_snapshot_row(claim) for claim in self._wait_queue.values()])),
            self._snapshot_request_times(),
        )

    def restore(self, parts: Iterable[Section]) -> None:
        ages = []
        for name, part in parts:
            if name == "token":
                (self._fencing_token,) = part
            elif name in ("held", "line"):
                self._restore_requests(part)
            elif name == "ages":
                ages.append(part)
            else:
                self.restore_section(name, part)
        self._restore_request_times(ages)

    def restore_section(self, name: str, part: FlatRows) -> None:
        """Load a snapshot part that a subclass added. Raise ValueError for an unknown section."""
        raise ValueError(f"there are no {name!r} here")

    def _restore_requests(self, part: FlatRows) -> None:
        for session_id, instance, request, timer_id, token, terms in rows(part, 6):
            claim = PoolRequest(self._restored_session(session_id), instance, request, terms, token)
            claim.timer = self._executor.timer(timer_id)
            if token:
                self._record_grant(claim)
            else:
                self._add_waiter(claim)


def _request_to_snapshot_row(claim: PoolRequest) -> Row:
    return (*claim.key, 0 if claim.timer is None else claim.timer.id, claim.token, claim.terms)
