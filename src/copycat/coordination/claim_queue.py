"""The queue on the servers: claims wait in log order for something that one at a time may hold. `claim_pool` is for
what several may hold.

A claim ends when it is withdrawn or released, and with its session. At that index the next in line is granted. Each
grant has a *token*, about the log index at which it was made, so tokens only grow.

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

CLAIM: Final = 1  # request, milliseconds to wait (0: not at all, -1: forever) -> the token, WAITING or REFUSED
WITHDRAW: Final = 2  # request -> None; releases it, too
RELEASE: Final = 3  # token -> whether it was held
GUARD: Final = 4  # token: what comes together with it is refused unless that is the holder's

TOKEN: Final = 16  # -> the token of who holds; 0: it is not held
HOLDS: Final = 17  # token -> whether this session holds by it
LINE: Final = 30  # limit -> how many hold and wait, then those who hold and the first in line: see `LineMachine._show`

GRANTED: Final = 1  # event: request, token
TIMED_OUT: Final = 2  # event: request
DELETED: Final = 3  # event: to every handle with a claim, when the resource is gone

WAITING: Final = 0
REFUSED: Final = -1

LINE_MAX: Final = 100  # claims of a kind in one answer
UNKNOWN_AGE: Final = -1

Key = tuple[int, int, int]  # session id, instance, request


class Claim:
    """A claim."""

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
    """session -> its claims in the line, in the order of that."""


class _Since(dict[Key, int], Derived):
    """By claim: the log time at which it began to wait, or to hold.

    Only the query LINE reads it. Members may differ in it until `LineMachine._ages_version` puts it in snapshots.
    """


class LineMachine(StateMachine, Generic[C]):
    """Claims in a line, in the order of asking, and how they leave it. Subclass for what they are granted."""

    _executor: Executor
    _ages_version: ClassVar[int] = 2  # the first version whose snapshots hold the ages of claims

    def __init__(self) -> None:
        self._line: OrderedDict[Key, C] = OrderedDict()  # holders are not in it; a dict finds its first slowly
        self._standing = _Standing()
        self._since = _Since()

    def upgrade(self, version: int) -> None:
        if version == self._ages_version:
            self._since.clear()  # a member that was restored from a snapshot lacks some, so all members forget them

    def _snapshot_ages(self) -> Iterator[tuple[str, list[Any]]]:
        """Return the parts of a snapshot that say since when each claim waits or holds."""
        known = self._since if self._executor.version >= self._ages_version else {}
        return section("ages", iter_parts((*key, since) for key, since in self._executor.copy(known)))

    def _restore_ages(self, parts: list[list[Any]]) -> None:
        """Replace the times that restoring the claims has recorded with those from `_snapshot_ages`."""
        self._since = _Since((row[:3], row[3]) for part in parts for row in rows(part, 4))

    def _holders(self) -> Mapping[int, C]:
        """The claims that are held, by token, in that order."""
        raise NotImplementedError

    def _show(self, _commit: Commit, limit: int) -> list[Any]:
        """Show how many hold, how many wait, then at most `limit` of each: [session, instance, for how many ms, token].

        The token of who waits is 0. The age is UNKNOWN_AGE for a claim from before `_ages_version`: on every member
        once that version is in force, and until then on a member that has restored the claim from a snapshot.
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
        """The resource is gone, so it is not held, and will not be granted: tell each handle once."""
        claims = [*self._line.values(), *holders]
        for session, instance in {(claim.session, claim.instance): None for claim in claims}:
            self._executor.publish(session, instance, DELETED)
        self._line.clear()
        self._standing.clear()
        self._since.clear()

    def _leave_all(self, session: Session) -> None:
        """Remove the session from the line."""
        for key in list(self._standing.get(session.id, ())):
            self._leave_line(key)

    def _claimant(self, session_id: int) -> Session:
        """The session of a claim in a snapshot."""
        session = self._executor.session(session_id)
        if session is None:
            raise ValueError(f"session {session_id} has a claim, and is not open")
        return session

    def _time_out(self, session_id: int, instance: int, request: int) -> None:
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
    """The line of claims for what one may hold. Subclass with a name."""

    def __init__(self) -> None:
        super().__init__()
        self._holder: Claim | None = None
        self._token = 0  # of the newest grant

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
        """The claims of a session end with it; what it held is the next one's, at this index."""
        self._leave_all(session)
        if self._holder is not None and self._holder.session.id == session.id:
            self._grant_next()

    def delete(self) -> None:
        """The holder gets an event, too."""
        self._end([self._holder] if self._holder is not None else [])
        self._holder = None

    def snapshot(self) -> Iterator[Any]:
        """Return the newest fencing token, the holder or None, the wait queue, and the ages of the claims."""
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
        """Any session may use the token, because a holder may hand it on. A refusal names the holder's token."""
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
        """The holder holds no longer."""
        if self._holder is not None:
            self._since.pop(self._holder.key, None)
            self._holder = None
        key = next(iter(self._line), None)
        claim = self._leave_line(key) if key is not None else None
        if claim is not None:
            self._grant(claim)
            self._executor.publish(claim.session, claim.instance, GRANTED, claim.request, self._token)

    def _grant(self, claim: Claim) -> None:
        self._holder = claim
        self._since[claim.key] = self._executor.time
        # Above the last one even where two are granted at one index, as when two sessions end at it.
        self._token = max(self._executor.index, self._token + 1)
