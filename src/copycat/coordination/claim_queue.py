"""The server-side wait queue of locks and elections, which have one holder at a time.

Lock requests, also called *claims*, wait in log order. A request ends when it is withdrawn or released, or when its
session ends. The next request in the queue is granted at that same log index. Each grant has a *fencing token*, which
is approximately the log index of the grant, so tokens always increase.

For resources with several holders, see `claim_pool`.

Source: protocol §4.3, §6.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Any, ClassVar, Final, Generic, TypeVar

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

CLAIM: Final = 1  # request id, ms to wait (0: no wait, -1: no limit) -> the token, WAITING or REFUSED
WITHDRAW: Final = 2  # request id -> None; also releases the request if it was granted
RELEASE: Final = 3  # token -> whether it was held
GUARD: Final = 4  # token; a check that refuses the guarded command unless this is the holder's token

TOKEN: Final = 16  # -> the holder's token, or 0 if there is no holder
HOLDS: Final = 17  # token -> whether this session is the holder with that token
LINE: Final = 30  # limit -> the holders and the first waiters; see `WaitQueueMachine._list_requests`

GRANTED: Final = 1  # event: request id, token
TIMED_OUT: Final = 2  # event: request
DELETED: Final = 3  # event: sent to every holder and waiter when the resource is deleted

WAITING: Final = 0
REFUSED: Final = -1

LINE_MAX: Final = 100  # the limit on holders, and on waiters, in one response
UNKNOWN_AGE: Final = -1

Key = tuple[int, int, int]  # session id, instance, request id


class Claim:
    """One handle's request for a lock or a leadership, which is either waiting or granted."""

    __slots__ = ("instance", "request", "session", "timer")

    def __init__(self, session: Session, instance: int, request: int) -> None:
        self.session = session
        self.instance = instance
        self.request = request
        self.timer: Scheduled | None = None

    @property
    def key(self) -> Key:
        return self.session.id, self.instance, self.request


C = TypeVar("C", bound=Claim)


class _Standing(dict[int, dict[Key, None]], Derived):
    """The keys of each session id's waiting requests, in queue order."""


class _Since(dict[Key, int], Derived):
    """The log time at which each request started to wait, or was granted.

    Only the LIST_REQUESTS query reads it. Members may disagree about it until version `WaitQueueMachine._ages_version`
    includes it in snapshots.
    """


class LineMachine(StateMachine, Generic[C]):
    """The base class of state machines with a first-in, first-out queue of lock requests.

    It handles joining the queue, leaving it, and timeouts. Subclasses define what is granted.
    """

    _executor: Executor
    _ages_version: ClassVar[int] = 2  # the first version whose snapshots include the ages of requests

    def __init__(self) -> None:
        # The queue does not include holders. It is an OrderedDict because a plain dict is slow to pop from the front.
        self._line: OrderedDict[Key, C] = OrderedDict()
        self._standing = _Standing()
        self._since = _Since()

    def upgrade(self, version: int) -> None:
        if version == self._ages_version:
            # A member that was restored from a snapshot lacks some of the times, so all members discard them.
            self._since.clear()

    def _snapshot_ages(self) -> Iterator[tuple[str, list[Any]]]:
        """Return the snapshot parts that record when each request started to wait, or was granted."""
        known = self._since if self._executor.version >= self._ages_version else {}
        return section("ages", iter_parts((*key, since) for key, since in self._executor.copy(known)))

    def _restore_ages(self, parts: list[list[Any]]) -> None:
        """Load the times from `_snapshot_ages`, replacing the times that were recorded while restoring requests."""
        self._since = _Since((row[:3], row[3]) for part in parts for row in rows(part, 4))

    def _holders(self) -> Mapping[int, C]:
        """Return the granted requests by fencing token, in token order."""
        raise NotImplementedError

    def _show(self, _commit: Commit, limit: int) -> list[Any]:
        """Return the number of holders, the number of waiters, and up to `limit` rows for each group.

        A row is [session id, instance, age in ms, token], and a waiter's token is 0. The age of a request from before
        `_ages_version` may be UNKNOWN_AGE: on every member once that version is active, and until then on members that
        restored the request from a snapshot.
        """
        now, since, limit = self._executor.time, self._since, min(limit, LINE_MAX)

        def row(claim: C, token: int) -> list[int]:
            began = since.get(claim.key)
            return [claim.session.id, claim.instance, UNKNOWN_AGE if began is None else now - began, token]

        holders = self._holders()
        return [
            len(holders),
            len(self._line),
            [row(claim, token) for token, claim in islice(holders.items(), limit)],
            [row(claim, 0) for claim in islice(self._line.values(), limit)],
        ]

    def _end(self, holders: Iterable[C]) -> None:
        """Notify each holding or waiting handle once that the resource was deleted, and clear the queue."""
        claims = [*self._line.values(), *holders]
        for session, instance in {(claim.session, claim.instance): None for claim in claims}:
            self._executor.publish(session, instance, DELETED)
        self._line.clear()
        self._standing.clear()
        self._since.clear()

    def _leave_all(self, session: Session) -> None:
        """Remove all of the session's waiting requests from the queue."""
        for key in list(self._standing.get(session.id, ())):
            self._leave_line(key)

    def _claimant(self, session_id: int) -> Session:
        """Look up the session of a request that is being restored from a snapshot."""
        session = self._executor.session(session_id)
        if session is None:
            raise ValueError(f"session {session_id} has a claim, and is not open")
        return session

    def _time_out(self, session_id: int, instance: int, request: int) -> None:
        """Remove a request whose wait has timed out from the queue, and notify its handle. A timer calls this."""
        claim = self._leave_line((session_id, instance, request))
        if claim is not None:
            self._executor.publish(claim.session, claim.instance, TIMED_OUT, claim.request)

    def _join_line(self, claim: C) -> None:
        key = claim.key
        self._line[key] = claim
        self._standing.setdefault(claim.session.id, {})[key] = None
        self._since[key] = self._executor.time

    def _leave_line(self, key: Key) -> C | None:
        claim = self._line.pop(key, None)
        if claim is None:
            return None
        self._since.pop(key, None)
        standing = self._standing[key[0]]
        del standing[key]
        if not standing:
            del self._standing[key[0]]
        if claim.timer is not None:
            claim.timer.cancel()
            claim.timer = None
        return claim


class ClaimMachine(LineMachine[Claim]):
    """The base state machine of locks and elections, which grants to one holder at a time, in queue order.

    A subclass only needs to give the type a name.
    """

    def __init__(self) -> None:
        super().__init__()
        self._holder: Claim | None = None
        self._token = 0  # the fencing token of the newest grant

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register_command(CLAIM, self._claim, needs=Right.LOCK)
        executor.register_command(WITHDRAW, self._withdraw, needs=NO_RIGHT, frees=True)
        executor.register_command(RELEASE, self._release, needs=NO_RIGHT, frees=True)
        executor.register_check(GUARD, self._guard, needs=Right.LOCK)
        executor.register_query(TOKEN, self._held_by)
        executor.register_query(HOLDS, self._holds, needs=Right.LOCK)
        executor.register_query(LINE, self._show)

    @found_sessions
    def close(self, session: Session) -> None:
        """End the session's requests. If the session is the holder, grant the next request at the same log index."""
        self._leave_all(session)
        if self._holder is not None and self._holder.session.id == session.id:
            self._grant_next()

    def delete(self) -> None:
        """Notify the holder and the waiters that the resource was deleted."""
        self._end([self._holder] if self._holder is not None else [])
        self._holder = None

    def snapshot(self) -> Iterator[Any]:
        """Return the newest fencing token, the holder or None, the wait queue, and the ages of the requests."""
        holder = self._holder
        line = [[*key, 0 if claim.timer is None else claim.timer.id] for key, claim in self._line.items()]
        return chain([self._token, None if holder is None else holder.key], line, self._snapshot_ages())

    def restore(self, parts: Iterable[Any]) -> None:
        self._token, holder, *rest = parts
        self._holder = None if holder is None else Claim(self._claimant(holder[0]), *holder[1:])
        for session_id, instance, request, timer_id in (part for part in rest if part[0] != "ages"):
            claim = Claim(self._claimant(session_id), instance, request)
            claim.timer = self._executor.timer(timer_id)
            self._join_line(claim)
        self._restore_ages([part[1] for part in rest if part[0] == "ages"])

    def _claim(self, commit: Commit, request: int, wait_ms: int) -> int:
        if type(request) is not int or type(wait_ms) is not int:
            raise TypeError("a claim has a number, and waits for a number of milliseconds")
        claim = Claim(commit.session, commit.instance, request)
        if claim.key in self._line or (self._holder is not None and self._holder.key == claim.key):
            raise ValueError(f"there is a claim with the number {request} already")
        if self._holder is None:
            self._grant(claim)
            return self._token
        if wait_ms == 0:
            return REFUSED
        if wait_ms > 0:
            claim.timer = self._executor.schedule(wait_ms, self._time_out, *claim.key)
        self._join_line(claim)
        return WAITING

    def _withdraw(self, commit: Commit, request: int) -> None:
        key = (commit.session.id, commit.instance, request)
        if self._holder is not None and self._holder.key == key:
            self._grant_next()
        else:
            self._leave_line(key)

    def _release(self, commit: Commit, token: int) -> bool:
        if not self._holds(commit, token):
            return False
        self._grant_next()
        return True

    def _guard(self, commit: Commit, token: int) -> int | None:
        """Return None if `token` is the holder's fencing token, and otherwise the holder's token as the refusal.

        Any session may use the token, because a holder may pass it to another process.
        """
        current = self._held_by(commit)
        return None if current and token == current else current

    def _holders(self) -> Mapping[int, Claim]:
        return {} if self._holder is None else {self._token: self._holder}

    def _held_by(self, commit: Commit) -> int:
        return self._token if self._holder is not None else 0

    def _holds(self, commit: Commit, token: int) -> bool:
        holder = self._holder
        return holder is not None and token == self._token and holder.session.id == commit.session.id

    def _grant_next(self) -> None:
        """Release the current holder, and grant the first waiting request, if there is one."""
        if self._holder is not None:
            self._since.pop(self._holder.key, None)
            self._holder = None
        key = next(iter(self._line), None)
        claim = self._leave_line(key) if key is not None else None
        if claim is not None:
            self._grant(claim)
            self._executor.publish(claim.session, claim.instance, GRANTED, claim.request, self._token)

    def _grant(self, claim: Claim) -> None:
        """Make a request the holder, and issue its fencing token, which is greater than all earlier tokens."""
        self._holder = claim
        self._since[claim.key] = self._executor.time
        # The token must increase even if two grants have the same index, as when two sessions end together.
        self._token = max(self._executor.index, self._token + 1)
