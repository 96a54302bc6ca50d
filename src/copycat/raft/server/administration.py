"""Acts of administration. Each goes through the log first, and is done then, so that the log says who did it.

Every member decides alike whether the user may, when the act is applied. A leader that steps down forgets the clients
that wait; they ask again.

An act that is certainly a mistake is refused before that. What is in the log is done by every member, also by earlier
releases, so the leader looks at it first. It knows what is there, and who has shown which certificate.

Source: protocol §5.10.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from copycat.errors import NOT_ALLOWED, PERMISSION_DENIED, ProtocolError
from copycat.raft.machine.access import ONLY_SHOWING, AccessMachine, LackedRight, StrangersError, attempt, why_denied
from copycat.raft.machine.executor import AdministrationDone
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.rights import (
    LATER_RIGHTS,
    Act,
    Caller,
    Mode,
    Right,
    full_name,
    in_line,
    in_words,
    names_of,
    one_line,
    place_of,
    plain_serial,
)
from copycat.raft.protocol.status import AccessOutcome, AccessRequest, decode_access_request
from copycat.raft.protocol.wire import HEADER_ACCESS, Tag, encode_msgpack, unpack
from copycat.raft.server.admission import Admission
from copycat.raft.server.connections import Origin
from copycat.raft.server.reads import Confirm, HasState


def why_not_meant(
    act: Act, arguments: Sequence[str | int], access: AccessMachine, paths: Iterable[str], callers: Iterable[Caller]
) -> str:
    """Return what is wrong with this act, and what to write instead; "" for nothing.

    Args:
        paths: of all resources.
        callers: who is connected now.
    """
    match act, [*arguments]:
        case Act.GRANT, [str(), str(path), _]:
            return _why_no_place(path, paths)
    meant = _certificate_in(act, arguments)
    return "" if meant is None else _why_no_certificate(meant, access, callers)


def _why_no_place(path: str, paths: Iterable[str]) -> str:
    """People write `orders/*` or `/orders` for what is below `orders`. It may also be a path as it stands."""
    path = path.rstrip("/")  # one behind makes no difference
    if not path.startswith("/") and not path.endswith("*"):
        return ""
    if any(each == path or each.startswith(f"{path}/") for each in paths):
        return ""
    meant = path.removesuffix("*").strip("/")
    instead = f"write {meant!r}" if meant else "leave the path out"
    return (
        f"there is nothing at {path!r}, where a star or a slash in front is a letter like others. A right holds at a "
        f"path and all below it: {instead}"
    )


def _why_no_certificate(meant: Caller, access: AccessMachine, callers: Iterable[Caller]) -> str:
    """A revocation under a wrong name would leave the certificate valid."""
    shown = shown_by(meant.serial, access, callers)
    valid = shown.difference(access.revoked_for(meant.serial))
    if valid and meant.name not in shown:
        return f"certificate {meant.serial} is that of {', '.join(sorted(valid))}, and not of {meant.name}"
    return ""


def _certificate_in(act: str, arguments: Sequence[object]) -> Caller | None:
    """Return the certificate that an act revokes; None for any other act."""
    match act, [*arguments]:
        case Act.REVOKE_CERTIFICATE, [str(user), str(serial)]:
            return Caller(full_name(user), plain_serial(serial))
    return None


def shown_by(serial: str, access: AccessMachine, callers: Iterable[Caller]) -> set[str]:
    """Return who has shown the certificate of this number, as far as the cluster remembers."""
    known = {*callers, *access.owners.values(), *(Caller(*act[2:4]) for act in access.acts)}
    return {each.name for each in known if each.name and each.serial == serial}


_audit = logging.getLogger("copycat.audit")

ACT_BYTES_MAX = 4096
"""Any client may ask, and the log also has the acts that were refused."""

BY_REQUEST = frozenset(Act) - {Act.MEMBERS, Act.BACKUP}
"""The acts that clients name themselves. The leader notes the others."""


class Administration:
    """The acts that one leader has proposed, and the clients that wait for them. `state`: of this server.

    Args:
        callers: finds who is connected to this server.
        confirm: see there.

    Attributes:
        deeds: what others will wonder about, in words; who tells them empties it.
    """

    def __init__(self, state: HasState, callers: Callable[[], Iterable[Caller]], confirm: Confirm) -> None:
        self._state = state
        self._callers = callers
        self._confirm = confirm
        self._waiting: deque[Callable[[AdministrationDone], None]] = deque()  # in the order of the log
        self._revoking: list[Caller] = []  # certificates in the revocations of administrators that are in flight
        self._told: set[LackedRight] = set()
        self._last: tuple[object, ...] = ()  # the latest act, and what came of it
        self.deeds: list[str] = []

    def ask(self, admission: Admission, origin: Origin, frame: bytes) -> None:
        """Do what a client asks for. Raises ProtocolError."""
        request, asked = read_request(frame)
        level, what = _needed_by(asked)
        if not admission.knows(level):
            self._confirm(origin, partial(refuse_for_now, origin, frame, what))
            return
        access = self._state.executor.access
        hosts = self._state.executor.machines.hosts
        if asked.act == Act.QUOTAS and not access.is_revoked(origin.caller):
            tell_usage = partial(self._tell_usage, admission, origin, request)
            self._confirm(origin, partial(admission.when_counted, tell_usage))
            return
        certificate = _certificate_in(asked.act, asked.arguments)
        administers = access.administers(origin.caller)
        if certificate is not None and not admission.knows(Level.REVOCATIONS_KEPT):
            refusal = self._refusal_to_replace(certificate, administers=administers)
            if refusal is not None:
                self._confirm(origin, partial(answer, origin, request, refusal))
                return
        if administers:  # others are refused by the log, which keeps that they tried
            paths = (host.path for host in hosts.values())
            if why := why_not_meant(asked.act, asked.arguments, access, paths, self._callers()):
                refusal = AccessOutcome(error=one_line(why), is_final=True)
                self._confirm(origin, partial(answer, origin, request, refusal))
                return
            if asked.act not in ONLY_SHOWING:
                admission.name_owners()

        def tell(done: AdministrationDone) -> None:
            if certificate is not None and administers:
                self._revoking.remove(certificate)
            is_final = done.refusal is not None and not _may_pass(done)
            found = done.found
            if asked.act == Act.LOG and found is not None:  # each member knows of other refusals
                latest = self._state.executor.access.refusals.latest()
                refusals = [[at, name, rights, path] for at, (name, rights, path, _) in latest]  # for release 0.3, too
                found = {**found, "refusals": refusals, "attempts": [each.attempt for _, each in latest]}
            answer(origin, request, AccessOutcome(done.index, why_refused(done), is_final, found))

        self.note(admission, origin.caller, asked.act, asked.arguments, tell)
        if certificate is not None and administers:
            self._revoking.append(certificate)

    def _refusal_to_replace(self, meant: Caller, *, administers: bool) -> AccessOutcome | None:
        """Refuse a revocation that could replace another one, as it would below Level.REVOCATIONS_KEPT.

        Args: meant: The certificate to revoke.

        Returns:
            The refusal, or None if the revocation may go into the log.

        Args:
            administers: Whether the caller may administer, by the acts that are applied.
        """
        retry = AccessOutcome(error="another act of administration is in flight")
        if not administers:
            return retry if self._waiting else None  # an act in flight may give this caller the right
        if any(each.serial == meant.serial and each != meant for each in self._revoking):
            return retry
        before = self._state.executor.access.revoked.get(meant.serial, meant.name)
        if before == meant.name:
            return None
        why = (
            f"certificate {meant.serial} is revoked already, as that of {before}, and not every member can keep a "
            f"second name for it yet: `copycat status` says who holds the level of copycat back. Until it rises, take "
            f"the rights of {meant.name} away with `copycat revoke`"
        )
        return AccessOutcome(error=one_line(why), is_final=True)

    def _tell_usage(self, admission: Admission, origin: Origin, request: int) -> None:
        """Answer with the quotas that the caller may see, and their use. Any team may ask, so it costs no entry."""
        executor = self._state.executor
        rights = executor.access.rights_of(origin.caller)
        usage = [row for row in admission.quota_usage() if rights is None or rights.sees_quota(row[0])]
        answer(origin, request, AccessOutcome(executor.applied_index, found={"usage": usage}))

    def why_no_metrics(self, caller: Caller) -> str:
        """Return why this caller may not read what this member counts, leader or not; "" if it may."""
        rights = self._state.executor.access.rights_of(caller)
        if rights is None:
            return ""
        refusals = self._state.executor.access.refusals
        noted = refusals.noted
        is_allowed = rights.may_read_metrics()
        if refusals.noted != noted:
            self._tell({LackedRight(caller.name, int(Right.METRICS), "")})
        return "" if is_allowed else why_denied(caller.name, Right.METRICS, "")

    def note(
        self,
        admission: Admission,
        caller: Caller,
        act: Act,
        arguments: Sequence[str | int],
        then: Callable[[AdministrationDone], None],
    ) -> None:
        """Log that the caller does this, and call `then` with the result. Raises ProtocolError for an act that is too
        long.
        """
        blob = encode_msgpack([act, *caller, arguments])
        if len(blob) > ACT_BYTES_MAX:
            raise ProtocolError(f"an act of administration has {len(blob)} bytes; the limit is {ACT_BYTES_MAX}")
        admission.add_access(blob)
        self._waiting.append(then)

    def applied(self, done: AdministrationDone) -> None:
        """One of them was applied."""
        caller = in_line(done.caller.name) or "a caller without a certificate"
        who = f"{caller} ({done.caller.serial or 'no certificate'})"
        refusal = "" if done.refusal is None else one_line(done.refusal.message)
        is_denied = done.refusal is not None and done.refusal.kind == PERMISSION_DENIED
        if is_denied:
            self._told.add(attempt(done.caller, done.act, done.arguments))
        before, self._last = self._last, (done.caller, done.act, done.arguments, refusal)
        if before != self._last or not _may_pass(done):  # the client asks for such an act ten times a second
            _audit.log(
                logging.WARNING if is_denied else logging.INFO,
                "%s: %s%s",
                who,
                in_words(done.act, done.arguments),
                f": refused: {refusal}" if refusal else "",
                extra={"index": done.index, "caller": done.caller.name, "act": done.act, "refusal": refusal},
            )
        if done.act == Act.END_SESSION and done.refusal is None:
            (session_id,) = done.arguments
            session = self._state.executor.sessions.get(session_id)
            name = session.name if session is not None and session.name else f"client {session_id}"
            by = f" by {done.caller.name}" if done.caller.name else ""
            self.deeds.append(f"{name} had its session ended{by}")
        self._waiting.popleft()(done)

    def tell_refusals(self) -> None:
        """Log what was refused, or would have been, once for each user, right and path. Acts that were refused are
        logged each time."""
        refusals = {each for _, each in self._state.executor.access.refusals.latest()}
        self._tell(refusals)
        self._told = refusals

    def _tell(self, refusals: set[LackedRight]) -> None:
        verb = "has" if self._state.executor.access.mode == Mode.ON else "would have"
        for name, rights, path, what in sorted(refusals - self._told):
            _audit.warning(
                "%s %s no right to %s %s%s",
                in_line(name) or "a caller without a certificate",
                verb,
                names_of(rights),
                place_of(path),
                f": {what}" if what else "",
                extra={"caller": name, "path": path},
            )
        self._told |= refusals

    def forget(self) -> None:
        """This server leads no more."""
        self._waiting.clear()
        self._revoking.clear()
        self._told.clear()


def _may_pass(done: AdministrationDone) -> bool:
    """Whether the act was refused for a reason that may be over soon."""
    return done.refusal is not None and done.refusal.kind == StrangersError.__name__


def read_request(frame: bytes) -> tuple[int, AccessRequest]:
    """The number of a request, and what it asks for. Raises ProtocolError."""
    _, request = unpack(HEADER_ACCESS, frame)
    asked = decode_access_request(frame[HEADER_ACCESS.size :])
    if asked.act not in BY_REQUEST:
        raise ProtocolError(f"a client asks for {asked.act}, which is only noted")
    return request, asked


def _needed_by(asked: AccessRequest) -> tuple[Level, str]:
    """Return the level that every member must know before this can be done, and what that is about."""
    if asked.act == Act.END_SESSION:
        return Level.SESSION_NAMES, "how to end sessions"
    if asked.act in (Act.QUOTA, Act.QUOTAS):
        return Level.QUOTAS, "quotas"
    if asked.act == Act.OPEN_ETCD:
        return Level.ETCD_STAYS_CLOSED, "how to open etcd"
    rights = asked.arguments[2] if asked.act in (Act.GRANT, Act.REVOKE) and len(asked.arguments) > 2 else 0
    for right, level in reversed(LATER_RIGHTS.items()):
        if isinstance(rights, int) and rights & right:
            return level, f"the right {names_of(right)}"
    return Level.ACCESS, "permissions"


def refuse_for_now(origin: Origin, frame: bytes, what: str = "permissions") -> None:
    """Not every member knows `what`. Raises ProtocolError."""
    request, _ = read_request(frame)
    why = f"not every member knows {what} yet: `copycat status` says who holds the level of copycat back"
    answer(origin, request, AccessOutcome(error=why, is_final=True))


def answer(origin: Origin, request: int, outcome: AccessOutcome) -> None:
    """Tell the client what became of its request."""
    origin.send(HEADER_ACCESS.pack(Tag.ACCESS_ANSWER, request) + encode_msgpack(outcome))


def why_refused(done: AdministrationDone) -> str:
    """In words; "" when it was done."""
    if done.refusal is None:
        return ""
    return (NOT_ALLOWED if done.refusal.kind == PERMISSION_DENIED else "") + one_line(done.refusal.message)
