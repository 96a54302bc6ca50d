"""Users and what they may do, as part of the replicated state.

Every decision follows from this state. So every member, every replay and every restored cluster decides alike, at one
index. Only acts in the log change the state. Before the first act nothing is stored, and every user may do everything.

**Sessions belong to users** from the first act on. The leader logs the user after each registration, and that of older
sessions before that act, or with their next keep-alive.

**A user who loses a right** loses it at that index: from there on, no operation without it has an effect. But a lock
must not pass on while the user's program still works under it. So the user's sessions are *left*: no leader answers
them any more, and they expire as if their clients were cut off, which the clients notice first. Turning permissions on
leaves no session of a user who has any right, because giving things back needs none. A session that an administrator
ends is left, too.

Source: protocol §5.10; docs/topics/security.md.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol

from msgspec import Struct

from copycat.errors import PERMISSION_DENIED, ConfigurationError, Outcome, UnknownResourceError
from copycat.raft.machine.sessions import ServerSession, Sessions
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.rights import (
    ETCD_PATH,
    LATER_RIGHTS,
    OF_PATH,
    OF_USER,
    ONLY_EVERYWHERE,
    QUOTAS_MAX,
    UNKNOWN_CALLER,
    USER_PREFIX,
    Act,
    Caller,
    Mode,
    Quota,
    Right,
    checked_quota,
    full_name,
    in_line,
    in_words,
    is_almighty,
    names_of,
    place_of,
    plain_serial,
    team_of,
)
from copycat.raft.protocol.state_machine import Derived, StateMachine

Kind = tuple[int, int, int]
"""Of an operation: target, handle and id."""

KINDS_MAX: Final = 4096
"""So many kinds are remembered: a client may have any number of handles."""

_AT_PATHS: Final = int(~Right.METRICS)


class Target(Protocol):
    """The target of an operation, as far as permissions ask the state machine about it."""

    path: str

    @property
    def needs(self) -> dict[int, int]: ...


class UserRights(Struct, eq=False):
    """The rights of one user, in force now.

    Every batch lists the targets, handles and ids of its operations. If all of them were allowed before, there is
    nothing more to check. What is remembered here is not part of the state: it follows from the grants, and is dropped
    when they change.

    Attributes:
        grants: by path.
        targets: what operations may be on.
        note: called with the user's name, and the rights and the path that were lacking.
        refuses: False where it is only noted what would be refused.
        allowed: kinds that `allow` has allowed.
    """

    name: str
    grants: Mapping[str, int]
    targets: Mapping[int, Target]
    note: Callable[[str, int, str], None]
    refuses: bool
    allowed: set[Kind] = set()

    def at(self, path: str) -> int:
        """All rights that hold at the path. That to read metrics holds at none: it must not show what is there."""
        grants = self.grants
        found = grants.get("", 0) | grants.get(path, 0)
        end = path.find("/")
        while end >= 0:
            found |= grants.get(path[:end], 0)
            end = path.find("/", end + 1)
        return found & _AT_PATHS

    def may(self, needed: int, path: str) -> bool:
        """Whether all these rights hold at the path. Where none is refused it is noted, and so."""
        if needed & ~self.at(path) == 0:
            return True
        self.note(self.name, needed, path)
        return not self.refuses

    def has(self, needed: int, path: str) -> bool:
        """The same where the answer is another for who lacks them, and nothing is refused: it is not noted."""
        return not self.refuses or needed & ~self.at(path) == 0

    def sees(self, path: str) -> bool:
        """Whether what is at the path is there at all for this user."""
        return not self.refuses or self.at(path) != 0

    def may_read_metrics(self) -> bool:
        """Whether this user may read what a member counts. Noted as with `may`."""
        return bool(self.grants.get("", 0) & (Right.METRICS | Right.ADMINISTER)) or self.may(Right.METRICS, "")

    def sees_quota(self, team: str) -> bool:
        """Whether this user may know a quota and its use: all that can refuse a call of this user."""
        kind, _, place = team.partition("/")
        if self.has(Right.ADMINISTER, ""):
            return True
        if kind == OF_USER:
            return team == team_of(OF_USER, self.name)
        below = f"{place}/" if place else ""
        return self.sees(place) or any(path.startswith(below) and self.sees(path) for path in self.grants)

    def allow(self, kinds: Iterable[Kind]) -> bool:
        """Whether operations of all these kinds may run. What has no target yet may not: it is asked when it runs."""
        for kind in kinds:
            target = self.targets.get(kind[0])
            if target is None or not self.may(target.needs.get(kind[2], Right.WRITE), target.path):
                return False
            if len(self.allowed) >= KINDS_MAX:
                self.allowed.clear()
            self.allowed.add(kind)
        return True

    def refusal(self, operation: list[Any]) -> OperationFailure | None:
        """Return why this operation may not run now; None if it may. What a user has no right to is not there."""
        target = self.targets.get(operation[0])
        if target is None:
            return None
        needed = target.needs.get(operation[2], Right.WRITE)
        if self.may(needed, target.path):
            return None
        is_seen = self.at(target.path) != 0 or not target.path  # a single state machine is known to be there
        return self.denied(needed, target.path) if is_seen else nothing_at(operation[0])

    def denied(self, needed: int, path: str) -> OperationFailure:
        """The result of what was not allowed."""
        return OperationFailure(PERMISSION_DENIED, why_denied(self.name, needed, path), Outcome.NOT_APPLIED)


def why_denied(name: str, needed: int, path: str) -> str:
    """Explain what was refused, and who can grant it."""
    who = name or "a caller without a certificate"
    what = names_of(needed)
    return f"{who} has no right to {what} {place_of(path)}: an administrator gives it with `copycat grant`"


ABSENT: Final = UnknownResourceError.__name__
"""What the result is called of an operation on a resource that is not there, or not for this user."""


def nothing_at(target: int) -> OperationFailure:
    """The result of an operation whose target is not there, or not for this user."""
    message = f"there is no resource {target}: it was deleted, or never was"
    return OperationFailure(ABSENT, message, Outcome.NOT_APPLIED)


REFUSALS_MAX: Final = 1000


class LackedRight(NamedTuple):
    """The user, the missing rights, and the path.

    Attributes:
        attempt: the act of administration, in words; "" for calls.
    """

    name: str
    rights: int
    path: str
    attempt: str = ""


class Refusals(Derived):
    """The refusals, or what would have been refused, by latest time: for administrators, and no part of the state.

    Each member has its own, because it answers queries, too.

    Of too many, the user with most of them loses the oldest. So no user hides what others tried.

    Attributes:
        noted: how many there were, also repeated ones.
    """

    def __init__(self) -> None:
        self._by_name: dict[str, dict[LackedRight, int]] = {}
        self._count = 0
        self.noted = 0

    def note(self, refusal: LackedRight, now_ms: int) -> None:
        """Note that it happened now, perhaps again."""
        self.noted += 1
        of_user = self._by_name.setdefault(refusal.name, {})
        self._count += of_user.pop(refusal, None) is None
        of_user[refusal] = now_ms
        if self._count > REFUSALS_MAX:
            most = max(self._by_name.values(), key=len)
            del most[next(iter(most))]
            self._count -= 1

    def latest(self) -> list[tuple[int, LackedRight]]:
        """The time of each, in order."""
        found = [(time, refusal) for of_user in self._by_name.values() for refusal, time in of_user.items()]
        return sorted(found, key=itemgetter(0))

    def clear(self) -> None:
        """Forget all."""
        self._by_name.clear()
        self._count = 0


ATTEMPT_LENGTH_MAX: Final = 200


def attempt(caller: Caller, act: str, arguments: object) -> LackedRight:
    """Describe what a caller may not do, whatever the arguments are, as it is noted."""
    plain = [each for each in arguments if isinstance(each, str | int)] if isinstance(arguments, list | tuple) else []
    needed = Right.BACKUP if act == Act.BACKUP else Right.ADMINISTER
    return LackedRight(caller.name, int(needed), "", in_words(act, plain)[:ATTEMPT_LENGTH_MAX])


ACCESS: Final = -5
"""Its target in snapshots and state checks, where it is last. No operation reaches it."""

OWN: Final = "own"
"""The act by which a leader logs whose a session is."""

FREE_WHILE_OFF: Final = frozenset({Act.MEMBERS, Act.BACKUP, Act.END_SESSION, Act.QUOTA, Act.QUOTAS})
"""Acts that every caller may do until permissions are on."""

ONLY_SHOWING: Final = frozenset({Act.SHOW, Act.LOG, Act.QUOTAS})
"""Acts that change nothing."""

CHANGING_RULES: Final = frozenset({Act.GRANT, Act.REVOKE, Act.REVOKE_CERTIFICATE, Act.MODE, Act.OPEN_ETCD})
"""Acts that change who may do what."""

ACTS_MAX: Final = 1000

_PART_COUNT: Final = 500  # sessions in a part of a snapshot


class KnownRights(dict[str, UserRights], Derived):
    """By name, as they follow from mode and grants."""


class AccessMachine(StateMachine, name="copycat.access"):
    """Users, permissions, and whose each session is.

    Args:
        now_ms: the wall clock of the log.
        has: whether a level of Copycat's own is in force.
    """

    targets: Mapping[int, Target]  # the state machines that operations are for; set by the executor

    def __init__(self, sessions: Sessions, now_ms: Callable[[], int], has: Callable[[Level], bool]) -> None:
        self._sessions = sessions
        self._has = has
        self._now_ms = now_ms
        self.is_used = False  # whether there was any act: until then this is no part of the state
        self.mode = Mode.OFF.value
        self.grants: dict[str, dict[str, int]] = {}  # by user and path; replaced, never changed
        self.revoked: dict[str, str] = {}  # by number of the certificate, whose it was
        self.revoked_earlier: dict[str, list[str]] = {}  # by number, the other users for whom it is revoked
        self.owners: dict[int, Caller] = {}  # by session
        self.left: set[int] = set()  # sessions that no leader answers any more
        self.etcd_stays_closed = False  # to callers without a right there, although no user has one
        self.quotas: dict[str, Quota] = {}  # by `rights.team_of`; replaced, never changed
        self.acts: list[list[Any]] = []  # the latest: index, time, who, certificate, act, arguments
        self.refusals = Refusals()
        self._known = KnownRights()

    # -- who may what ------------------------------------------------------------------------------------------------

    def rights_of(self, caller: Caller) -> UserRights | None:
        """Return what the caller may do; None: everything."""
        if not self.is_used:
            return None
        if self.is_revoked(caller):
            return UserRights(caller.name, {}, self.targets, self._note, refuses=True)
        if self.mode == Mode.OFF or is_almighty(caller.name):
            return None
        known = self._known.get(caller.name)
        if known is None:
            grants = self.grants.get(caller.name, {})
            known = UserRights(caller.name, grants, self.targets, self._note, refuses=self.mode == Mode.ON)
            self._known[caller.name] = known
        return known

    def is_revoked(self, caller: Caller) -> bool:
        """Whether the caller's certificate was revoked."""
        return caller.serial in self.revoked and caller.name in self.revoked_for(caller.serial)

    def revoked_for(self, serial: str) -> list[str]:
        """Return the users for whom this serial number is revoked. Two authorities may issue the same number."""
        return [*self.revoked_earlier.get(serial, ()), self.revoked[serial]] if serial in self.revoked else []

    @property
    def rules_index(self) -> int:
        """A log index at or after the last change of the mode, the grants or the revocations; 0 if there was none."""
        oldest = self.acts[0][0] if len(self.acts) >= ACTS_MAX else 0  # older acts are forgotten
        return next((act[0] for act in reversed(self.acts) if act[4] in CHANGING_RULES), oldest)

    def administers(self, caller: Caller) -> bool:
        """Whether the caller may change users and rights, whatever the mode."""
        return self._holds(caller, Right.ADMINISTER)

    def _holds(self, caller: Caller, right: Right) -> bool:
        """Whether the caller has this right for the whole cluster, whatever the mode."""
        granted = self.grants.get(caller.name, {}).get("", 0)
        return not self.is_revoked(caller) and (is_almighty(caller.name) or bool(granted & right))

    @property
    def is_etcd_closed(self) -> bool:
        """Whether clients of etcd need a right at their keys: from the first grant there, until `_open_etcd`."""
        return self.etcd_stays_closed or any(ETCD_PATH in granted for granted in self.grants.values())

    def is_owner(self, session_id: int, caller: Caller) -> bool:
        """Whether the session is the caller's, or has no owner yet."""
        owner = self.owners.get(session_id)
        return owner is None or owner.name == caller.name

    def _note(self, name: str, needed: int, path: str) -> None:
        self.refusals.note(LackedRight(name if name != USER_PREFIX else "", needed, path), self._now_ms())

    def renew(self) -> None:
        """Update the rights of each session: mode, grants, or what operations need have changed."""
        self._known.clear()
        if self.is_used:
            for session in self._sessions:
                self.admit(session)

    def admit(self, session: ServerSession) -> None:
        """Give the session the rights of its owner. For one without an owner, refusals are not noted."""
        owner = self.owners.get(session.id, UNKNOWN_CALLER)
        session.user = owner.name
        session.rights = self.rights_of(owner) if owner.name or self.mode == Mode.ON else None

    # -- sessions ----------------------------------------------------------------------------------------------------

    def own(self, session: ServerSession, caller: Caller) -> None:
        """The session is the caller's, if it has no owner yet; or its owner has another certificate now."""
        if self.is_owner(session.id, caller):
            self.is_used = True
            self.owners[session.id] = caller
            self.admit(session)

    def ended(self, session_id: int) -> None:
        """The session is over."""
        self.owners.pop(session_id, None)
        self.left.discard(session_id)

    def whys_left(self) -> Callable[[int], str]:
        """Make a function that says why a session is left, for its client. Good until the next act."""
        enders = {act[5][0]: act[2] for act in self.acts if act[4] == Act.END_SESSION and act[5]}

        def why(session_id: int) -> str:
            owner = self.owners.get(session_id, UNKNOWN_CALLER)
            if session_id in enders:
                return f"{in_line(enders[session_id]) or 'an operator'} ended it"
            if self.is_revoked(owner):
                return f"certificate {owner.serial} of {in_line(owner.name)} is revoked"
            return f"{in_line(owner.name) or 'its user'} has lost a right, or permissions were turned on"

        return why

    def _leave(self, is_meant: Callable[[Caller], bool]) -> None:
        """Stop answering the sessions of these callers."""
        self.left.update(session_id for session_id, owner in self.owners.items() if is_meant(owner))

    # -- acts --------------------------------------------------------------------------------------------------------

    def act(self, index: int, act: str, caller: Caller, arguments: list[Any]) -> tuple[OperationFailure | None, Any]:
        """Do the act, if the caller may. Returns why not, or the answer: the same on every member, whatever the
        arguments are.
        """
        if refusal := self._refusal(act, caller, arguments):
            return refusal, None
        was_used, self.is_used = self.is_used, self.is_used or act not in ONLY_SHOWING
        try:
            found = ACTS[act](self, *arguments)
        except (ConfigurationError, TypeError) as error:  # TypeError: for other arguments than it takes
            self.is_used = was_used
            return OperationFailure(type(error).__name__, str(error), Outcome.NOT_APPLIED), None
        if act not in ONLY_SHOWING:
            record = [index, self._now_ms(), *caller, act, arguments]
            if not self.acts or self.acts[-1][2:] != record[2:]:  # a server that joins asks again and again
                self.acts = [*self.acts[1 - ACTS_MAX :], record]
        return None, found

    def _refusal(self, act: str, caller: Caller, arguments: list[Any]) -> OperationFailure | None:
        rights = self.rights_of(caller)
        if self.administers(caller) or (rights is None and act in FREE_WHILE_OFF):
            return None
        if act == Act.BACKUP and self._holds(caller, Right.BACKUP):
            return None
        self.refusals.note(attempt(caller, act, arguments), self._now_ms())
        if rights is not None and not rights.refuses and act in FREE_WHILE_OFF:
            return None
        who = caller.name or "a caller without a certificate"
        message = f"{who} may not do this: members, user admin, and who has the right to administer may"
        return OperationFailure(PERMISSION_DENIED, message, Outcome.NOT_APPLIED)

    def _checked(self, user: str, path: str, rights: int) -> tuple[str, str, int]:
        """The name, path and rights of a grant. Raises ConfigurationError."""
        name = _checked_name(user)
        if not name.startswith(USER_PREFIX) or is_almighty(name):
            raise ConfigurationError(f"{name} may do everything: rights are for other users")
        path = _checked_path(path)
        known = [each for each in Right if each not in LATER_RIGHTS or self._has(LATER_RIGHTS[each])]
        if type(rights) is not int or not 0 < rights <= sum(known):
            raise ConfigurationError(f"rights are one or more of {', '.join(str(each.name) for each in known)}")
        if path and (everywhere := rights & ONLY_EVERYWHERE):
            raise ConfigurationError(
                f"the right {names_of(everywhere)} holds for the whole cluster: give it without {path!r}"
            )
        return name, path, rights

    def _grant(self, user: str, path: str, rights: int) -> None:
        name, path, rights = self._checked(user, path, rights)
        of_user = self.grants.get(name, {})
        self.grants = {**self.grants, name: {**of_user, path: of_user.get(path, 0) | rights}}
        self.renew()

    def _revoke(self, user: str, path: str, rights: int) -> None:
        """Take rights away at this path; those that hold from above stay."""
        name, path, rights = self._checked(user, path, rights)
        before = self.grants.get(name, {})
        if not before.get(path, 0) & rights:
            raise ConfigurationError(
                f"{name} was not granted {names_of(rights)} {place_of(path)}: `copycat access show` has all grants"
            )
        after = {each: held for each, held in {**before, path: before[path] & ~rights}.items() if held}
        self.grants = {each: held for each, held in {**self.grants, name: after}.items() if held}
        if path == ETCD_PATH and self._has(Level.ETCD_STAYS_CLOSED):
            self.etcd_stays_closed = True
        if self.mode == Mode.ON:
            self._leave(lambda owner: owner.name == name)
        self.renew()

    def _open_etcd(self) -> None:
        """Let in clients of etcd without a right, as before the first grant at their keys."""
        if users := [name for name, granted in self.grants.items() if ETCD_PATH in granted]:
            raise ConfigurationError(f"{', '.join(users)} still has rights {place_of(ETCD_PATH)}: revoke them first")
        self.etcd_stays_closed = False

    def _revoke_certificate(self, user: str, serial: str) -> None:
        name = _checked_name(user)
        serial = _checked_serial(serial)
        others = [each for each in self.revoked_for(serial) if each != name]
        if others and self._has(Level.REVOCATIONS_KEPT):
            self.revoked_earlier = {**self.revoked_earlier, serial: others}
        self.revoked = {**self.revoked, serial: name}
        self._leave(self.is_revoked)
        self.renew()

    def _set_mode(self, mode: str) -> None:
        if mode not in list(Mode):
            raise ConfigurationError(f"permissions are {', '.join(Mode)}, not {mode!r}")
        if mode == Mode.ON != self.mode:
            strangers = sum(session.id not in self.owners for session in self._sessions)
            if strangers:
                raise StrangersError(
                    f"{strangers} sessions are not known to be anybody's: their clients show no certificate, or have "
                    "not been heard since permissions were first spoken of"
                )
            self._leave(lambda owner: not is_almighty(owner.name) and owner.name not in self.grants)
        self.mode = mode
        self.refusals.clear()
        self.renew()

    def _end_session(self, session_id: int) -> None:
        """Stop answering the session, so that it expires: what it holds is free once its client has noticed.

        A session that is over is no error: an administrator who got no answer asks again."""
        if type(session_id) is not int:
            raise ConfigurationError(f"a session has a number, not {session_id!r:.50}")
        if self._sessions.get(session_id) is not None:
            self.owners.setdefault(session_id, UNKNOWN_CALLER)  # snapshots tell of sessions with their owners
            self.left.add(session_id)

    def _set_quota(self, kind: str, name: str, *numbers: int) -> None:
        """Limit a user or a path, or with zeros alone no longer."""
        quota = checked_quota(kind, name, numbers)
        if kind == OF_PATH:
            name = _checked_path(name)
        elif name:
            name = _checked_name(name)
        team = team_of(kind, name)
        others = {each: held for each, held in self.quotas.items() if each != team}
        if any(quota) and len(others) >= QUOTAS_MAX:
            raise ConfigurationError(f"there are {QUOTAS_MAX} quotas already: remove one first")
        self.quotas = {**others, team: quota} if any(quota) else others

    def _show_quotas(self) -> dict[str, Any]:
        return {"quotas": {team: list(quota) for team, quota in self.quotas.items()}}

    def _show(self) -> dict[str, Any]:
        found = {"mode": self.mode, "grants": self.grants, "revoked": self.revoked}
        if self.revoked_earlier:
            found["revoked_earlier"] = self.revoked_earlier
        return {**found, "etcd_stays_closed": True} if self.etcd_stays_closed else found

    def _log(self) -> dict[str, Any]:
        return {"mode": self.mode, "acts": self.acts}

    def _take_note(self, *_arguments: Any) -> None:
        """Others do it, when this is in the log."""

    def open_to_all(self) -> None:
        """Turn permissions off in a state that a new cluster begins with. What was granted and revoked stays."""
        self.mode = Mode.OFF.value
        self.renew()

    # -- snapshots ---------------------------------------------------------------------------------------------------

    def snapshot(self) -> Iterator[Any]:
        """Mode, grants, revoked certificates, acts, quotas, whether etcd stays closed, and earlier revocations of the
        same numbers: the last three only as far as needed; then rows of sessions: id, whose, certificate, whether left.
        """
        owners = self.owners.copy()
        left = self.left.copy()
        rows = ((session_id, *owner, session_id in left) for session_id, owner in owners.items())
        parts = iter(lambda: [each for row in islice(rows, _PART_COUNT) for each in row], [])
        quotas = self._show_quotas()["quotas"]
        later = [quotas, self.etcd_stays_closed, self.revoked_earlier]
        while later and not later[-1]:  # earlier releases must get exactly the fields that they write
            later.pop()
        return chain([[self.mode, self.grants, self.revoked, self.acts, *later]], parts)

    def restore(self, parts: Iterable[Any]) -> None:
        """Sessions are there already."""
        rows = iter(parts)
        self.mode, self.grants, self.revoked, self.acts, *later = next(rows)
        self.quotas = {team: Quota(*numbers) for team, numbers in later[0].items()} if later else {}
        self.etcd_stays_closed = len(later) > 1 and later[1]
        self.revoked_earlier = later[2] if len(later) > 2 else {}
        for part in rows:
            fields = iter(part)
            for session_id, name, serial, is_left in zip(*[fields] * 4, strict=True):
                self.owners[session_id] = Caller(name, serial)
                if is_left:
                    self.left.add(session_id)
        self.is_used = True
        self.renew()


class StrangersError(ConfigurationError):
    """Permissions cannot be turned on yet."""


NAME_BYTES_MAX: Final = 200


def _checked_name(user: str) -> str:
    if type(user) is not str or not user or len(user.encode()) > NAME_BYTES_MAX:
        raise ConfigurationError(f"a user's name is a text of 1 to {NAME_BYTES_MAX} bytes, not {user!r:.50}")
    return full_name(user)


PATH_BYTES_MAX: Final = 512


def _checked_path(path: str) -> str:
    if type(path) is not str or len(path.encode()) > PATH_BYTES_MAX:
        raise ConfigurationError(f"a path is a text of at most {PATH_BYTES_MAX} bytes, not {path!r:.50}")
    return path.rstrip("/")


SERIAL_LENGTH_MAX: Final = 40  # hexadecimal digits: 20 bytes, which is the most that a certificate may have


def _checked_serial(serial: str) -> str:
    plain = plain_serial(serial) if type(serial) is str else ""
    if not 0 < len(plain) <= SERIAL_LENGTH_MAX or not set(plain) <= set("0123456789abcdef"):
        raise ConfigurationError(f"the number of a certificate is in hexadecimal, as 4f2a; not {serial!r:.50}")
    return plain


ACTS: dict[str, Callable[..., Any]] = {
    Act.GRANT: AccessMachine._grant,
    Act.REVOKE: AccessMachine._revoke,
    Act.REVOKE_CERTIFICATE: AccessMachine._revoke_certificate,
    Act.MODE: AccessMachine._set_mode,
    Act.SHOW: AccessMachine._show,
    Act.LOG: AccessMachine._log,
    Act.END_SESSION: AccessMachine._end_session,
    Act.QUOTA: AccessMachine._set_quota,
    Act.QUOTAS: AccessMachine._show_quotas,
    Act.OPEN_ETCD: AccessMachine._open_etcd,
    Act.MEMBERS: AccessMachine._take_note,
    Act.BACKUP: AccessMachine._take_note,
}
