"""The server-side wait queue of locks and elections, which have one holder at a time.

Lock requests, also called *claims*, wait in log order. A request ends when it is withdrawn or released, or when its
session ends. The next request in the queue is granted at that same log index. Each grant has a *fencing token*, which
is approximately the log index of the grant, so tokens always increase.

For resources with several holders, see `permit_pool`.

Source: protocol §4.3, §6.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Any, ClassVar, Final, Generic, TypeVar

from copycat.raft.protocol.state_machine import SnapshotParts
from copycat.resource import (
    NO_RIGHT,
    Commit,
    Derived,
    Executor,
    Right,
    Scheduled,
    Session,
    StateMachine,
    found_sessions,
    iter_parts,
    rows,
    section,
)
from copycat.resource.state import FlatRows, Section

ACQUIRE: Final = 1  # request id, ms to wait (0: no wait, -1: no limit) -> the token, WAITING or REFUSED
WITHDRAW: Final = 2  # request id -> None; also releases the request if it was granted
RELEASE: Final = 3  # token -> whether it was held
CHECK_TOKEN: Final = 4  # token; a check that refuses the guarded command unless this is the holder's token

GET_HOLDER_TOKEN: Final = 16  # -> the holder's token, or 0 if there is no holder
IS_HOLDER: Final = 17  # token -> whether this session is the holder with that token
LIST_REQUESTS: Final = 30  # limit -> the holders and the first waiters; see `WaitQueueMachine._list_requests`

GRANTED: Final = 1  # event: request id, token
TIMED_OUT: Final = 2  # event: request
DELETED: Final = 3  # event: sent to every holder and waiter when the resource is deleted

WAITING: Final = 0
REFUSED: Final = -1

LISTED_REQUESTS_MAX: Final = 100  # the limit on holders, and on waiters, in one response
UNKNOWN_AGE: Final = -1

RequestKey = tuple[int, int, int]  # session id, instance, request id


RequestParameters = tuple[Any, ...]
"""The parameters of an acquire request, which depend on the resource: a lock's key, or a number of permits."""

GrantField = int | bytes
"""A value that is sent to the holder when its request is granted: the fencing token, or a field of a queue item."""

AcquireResult = int | list[Any]
"""The result of an ACQUIRE command: WAITING, REFUSED, or the grant.

A lock or an election grants a fencing token. Resources with several holders grant `[token, *details]`.
"""

RequestListing = list[Any]
"""The result of LIST_REQUESTS: `[number of holders, number of waiters, rows of holders, rows of waiters]`."""


class AcquireRequest:
    """One handle's request for a lock or a leadership, which is either waiting or granted."""

    __slots__ = ("instance", "request_id", "session", "timer")

    def __init__(self, session: Session, instance: int, request: int) -> None:
        self.session = session
        self.instance = instance
        self.request_id = request
        self.timer: Scheduled | None = None

    @property
    def key(self) -> RequestKey:
        return self.session.id, self.instance, self.request_id


C = TypeVar("C", bound=AcquireRequest)


class _WaitersBySession(dict[int, dict[RequestKey, None]], Derived):
    """Maps a session id to the keys of that session's waiting requests, in queue order."""


class _RequestTimes(dict[RequestKey, int], Derived):
    """The log time at which each request started to wait, or was granted.

    Only the LIST_REQUESTS query reads these times. Older versions of the state machine omit the times from snapshots,
    so a member that was restored from such a snapshot lacks some times that other members have.
    """


class WaitQueueMachine(StateMachine, Generic[C]):
    """The base class of state machines with a first-in, first-out queue of lock requests.

    It handles joining the queue, leaving it, and timeouts. Subclasses define what is granted.
    """

    _executor: Executor
    # The first version whose snapshots include the ages of requests.
    _first_version_with_request_ages: ClassVar[int] = 2

    def __init__(self) -> None:
        # The queue does not include holders. It is an OrderedDict because a plain dict is slow to pop from the front.
        self._wait_queue: OrderedDict[RequestKey, C] = OrderedDict()
        self._waiters_by_session = _WaitersBySession()
        self._request_times = _RequestTimes()

    def upgrade(self, version: int) -> None:
        if version == self._first_version_with_request_ages:
            # A member that was restored from a snapshot lacks some of the times, so all members discard them.
            self._request_times.clear()

    def _snapshot_request_times(self) -> Iterator[Section]:
        """Return the snapshot parts that record when each request started to wait, or was granted."""
        known = self._request_times if self._executor.version >= self._first_version_with_request_ages else {}
        return section("ages", iter_parts((*key, since) for key, since in self._executor.copy(known)))

    def _restore_request_times(self, parts: list[FlatRows]) -> None:
        """Load from a snapshot the log time at which each request started to wait, or was granted.

        Call this after restoring the requests, which sets their times to the current time.
        """
        self._request_times = _RequestTimes((row[:3], row[3]) for part in parts for row in rows(part, 4))

    def _holders(self) -> Mapping[int, C]:
        """Return the granted requests by fencing token, in token order."""
        raise NotImplementedError

    def _list_requests(self, _commit: Commit, limit: int) -> RequestListing:
        """Return the number of holders, the number of waiters, and up to `limit` rows for each group.

        A row is [session id, handle instance, age in ms, fencing token]. A waiter's token is 0.

        The age is UNKNOWN_AGE in two cases:

        - The request was loaded from a snapshot of an older state machine version, which did not store ages.
        - The request predates the upgrade to a version that stores ages. The upgrade discards all ages, so that the
          members agree.
        """
        limit = min(limit, LISTED_REQUESTS_MAX)
        holders = self._holders()
        return [
            len(holders),
            len(self._wait_queue),
            [self._request_row(claim, token) for token, claim in islice(holders.items(), limit)],
            [self._request_row(claim, 0) for claim in islice(self._wait_queue.values(), limit)],
        ]

    def _request_row(self, claim: C, token: int) -> list[int]:
        began = self._request_times.get(claim.key)
        return [claim.session.id, claim.instance, UNKNOWN_AGE if began is None else self._executor.time - began, token]

    def _notify_deleted(self, holders: Iterable[C]) -> None:
        """Notify each holding or waiting handle once that the resource was deleted, and clear the queue."""
        claims = [*self._wait_queue.values(), *holders]
        for session, instance in {(claim.session, claim.instance): None for claim in claims}:
            self._executor.publish(session, instance, DELETED)
        self._wait_queue.clear()
        self._waiters_by_session.clear()
        self._request_times.clear()

    def _remove_session_waiters(self, session: Session) -> None:
        """Remove all of the session's waiting requests from the queue."""
        for key in list(self._waiters_by_session.get(session.id, ())):
            self._remove_waiter(key)

    def _restored_session(self, session_id: int) -> Session:
        """Look up the session of a request that is being restored from a snapshot."""
        session = self._executor.session(session_id)
        if session is None:
            raise ValueError(f"session {session_id} has a claim, and is not open")
        return session

    def _time_out(self, session_id: int, instance: int, request: int) -> None:
        """Remove a request whose wait has timed out from the queue, and notify its handle. A timer calls this."""
        claim = self._remove_waiter((session_id, instance, request))
        if claim is not None:
            self._executor.publish(claim.session, claim.instance, TIMED_OUT, claim.request_id)

    def _add_waiter(self, claim: C) -> None:
        key = claim.key
        self._wait_queue[key] = claim
        self._waiters_by_session.setdefault(claim.session.id, {})[key] = None
        self._request_times[key] = self._executor.time

    def _remove_waiter(self, key: RequestKey) -> C | None:
        claim = self._wait_queue.pop(key, None)
        if claim is None:
            return None
        self._request_times.pop(key, None)
        session_waiters = self._waiters_by_session[key[0]]
        del session_waiters[key]
        if not session_waiters:
            del self._waiters_by_session[key[0]]
        if claim.timer is not None:
            claim.timer.cancel()
            claim.timer = None
        return claim


class ExclusiveLockMachine(WaitQueueMachine[AcquireRequest]):
    """The base state machine of locks and elections, which grants to one holder at a time, in queue order.

    A subclass only needs to give the type a name.
    """

    def __init__(self) -> None:
        super().__init__()
        self._holder: AcquireRequest | None = None
        self._fencing_token = 0  # the fencing token of the newest grant

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register_command(ACQUIRE, self._acquire, needs=Right.LOCK)
        executor.register_command(WITHDRAW, self._withdraw, needs=NO_RIGHT, frees=True)
        executor.register_command(RELEASE, self._release, needs=NO_RIGHT, frees=True)
        executor.register_check(CHECK_TOKEN, self._check_token, needs=Right.LOCK)
        executor.register_query(GET_HOLDER_TOKEN, self._holder_token)
        executor.register_query(IS_HOLDER, self._is_holder, needs=Right.LOCK)
        executor.register_query(LIST_REQUESTS, self._list_requests)

    @found_sessions
    def close(self, session: Session) -> None:
        """End the session's requests. If the session is the holder, grant the next request at the same log index."""
        self._remove_session_waiters(session)
        if self._holder is not None and self._holder.session.id == session.id:
            self._grant_next()

    def delete(self) -> None:
        """Notify the holder and the waiters that the resource was deleted."""
        self._notify_deleted([self._holder] if self._holder is not None else [])
        self._holder = None

    def snapshot(self) -> Iterator[Any]:
        """Return the newest fencing token, the holder or None, the wait queue, and the ages of the requests."""
        holder = self._holder
        line = [[*key, 0 if claim.timer is None else claim.timer.id] for key, claim in self._wait_queue.items()]
        return chain(
            [self._fencing_token, None if holder is None else holder.key], line, self._snapshot_request_times()
        )

    def restore(self, parts: SnapshotParts) -> None:
        self._fencing_token, holder, *rest = parts
        self._holder = None if holder is None else AcquireRequest(self._restored_session(holder[0]), *holder[1:])
        for session_id, instance, request, timer_id in (part for part in rest if part[0] != "ages"):
            claim = AcquireRequest(self._restored_session(session_id), instance, request)
            claim.timer = self._executor.timer(timer_id)
            self._add_waiter(claim)
        self._restore_request_times([part[1] for part in rest if part[0] == "ages"])

    def _acquire(self, commit: Commit, request: int, wait_ms: int) -> int:
        if type(request) is not int or type(wait_ms) is not int:
            raise TypeError("a claim has a number, and waits for a number of milliseconds")
        claim = AcquireRequest(commit.session, commit.instance, request)
        if claim.key in self._wait_queue or (self._holder is not None and self._holder.key == claim.key):
            raise ValueError(f"there is a claim with the number {request} already")
        if self._holder is None:
            self._grant(claim)
            return self._fencing_token
        if wait_ms == 0:
            return REFUSED
        if wait_ms > 0:
            claim.timer = self._executor.schedule(wait_ms, self._time_out, *claim.key)
        self._add_waiter(claim)
        return WAITING

    def _withdraw(self, commit: Commit, request: int) -> None:
        key = (commit.session.id, commit.instance, request)
        if self._holder is not None and self._holder.key == key:
            self._grant_next()
        else:
            self._remove_waiter(key)

    def _release(self, commit: Commit, token: int) -> bool:
        if not self._is_holder(commit, token):
            return False
        self._grant_next()
        return True

    def _check_token(self, commit: Commit, token: int) -> int | None:
        """Check the fencing token of a command that may apply only while that token holds the lock.

        Any session may use the token, because a holder may pass it to another process.

        Returns:
            None to allow the command, if `token` is the holder's token. Any other result refuses the command: it is the
            current holder's token, or 0 if the lock is free.
        """
        current = self._holder_token(commit)
        return None if current and token == current else current

    def _holders(self) -> Mapping[int, AcquireRequest]:
        return {} if self._holder is None else {self._fencing_token: self._holder}

    def _has_grant_of_session(self, session_id: int) -> bool:
        return (holder := self._holder) is not None and holder.session.id == session_id

    def _holder_token(self, commit: Commit) -> int:
        return self._fencing_token if self._holder is not None else 0

    def _is_holder(self, commit: Commit, token: int) -> bool:
        holder = self._holder
        return holder is not None and token == self._fencing_token and holder.session.id == commit.session.id

    def _grant_next(self) -> None:
        """Release the current holder, and grant the first waiting request, if there is one."""
        if self._holder is not None:
            self._request_times.pop(self._holder.key, None)
            self._holder = None
        key = next(iter(self._wait_queue), None)
        claim = self._remove_waiter(key) if key is not None else None
        if claim is not None:
            self._grant(claim)
            self._executor.publish(claim.session, claim.instance, GRANTED, claim.request_id, self._fencing_token)

    def _grant(self, claim: AcquireRequest) -> None:
        """Make a request the holder, and issue its fencing token, which is greater than all earlier tokens."""
        self._holder = claim
        self._request_times[claim.key] = self._executor.time
        # The token must increase even if two grants have the same index, as when two sessions end together.
        self._fencing_token = max(self._executor.index, self._fencing_token + 1)
