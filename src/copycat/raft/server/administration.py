"""Admin commands, such as granting permissions or revoking certificates, as handled by the leader.

Each admin command is appended to the log before it takes effect, so that the log records who issued it. Every member
makes the same permission decision when it applies the command. A leader that steps down forgets the waiting clients,
which then retry.

The leader refuses obvious mistakes before they reach the log, because every member executes a logged command, including
members on earlier releases. For this check, the leader uses its knowledge of the existing resources, and of which users
have presented which certificates.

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
    """Check an admin command for an obvious mistake, such as a wildcard path or the wrong certificate owner.

    Args:
        paths: The paths of all existing resources.
        callers: The callers that are currently connected.

    Returns:
        A message that explains the mistake and how to correct it, or "" if there is no mistake.
    """
    match act, [*arguments]:
        case Act.GRANT, [str(), str(path), _]:
            return _why_no_place(path, paths)
    meant = _certificate_in(act, arguments)
    return "" if meant is None else _why_no_certificate(meant, access, callers)


def _why_no_place(path: str, paths: Iterable[str]) -> str:
    """Return an error message if a grant's path looks like a pattern, such as `orders/*` or `/orders`, or else "".

    Users write such paths when they mean everything below `orders`. The path is accepted if a resource really exists
    under that literal name.
    """
    path = path.rstrip("/")  # a trailing slash is insignificant
    if not path.startswith("/") and not path.endswith("*"):
        return ""
    if any(each == path or each.startswith(f"{path}/") for each in paths):
        return ""
    meant = path.removesuffix("*").strip("/")
    instead = f"write {meant!r}" if meant else "leave the path out"
    return (
        f"there is nothing at {path!r}, and a star or a leading slash has no special meaning. A right holds at a "
        f"path and all below it: {instead}"
    )


def _why_no_certificate(meant: Caller, access: AccessMachine, callers: Iterable[Caller]) -> str:
    """Return an error message if the certificate to revoke is known to belong to another user, or else "".

    A revocation under the wrong user name would leave the certificate valid.
    """
    shown = shown_by(meant.serial, access, callers)
    valid = shown.difference(access.revoked_for(meant.serial))
    if valid and meant.name not in shown:
        return f"certificate {meant.serial} is that of {', '.join(sorted(valid))}, and not of {meant.name}"
    return ""


def _certificate_in(act: str, arguments: Sequence[object]) -> Caller | None:
    """Return the certificate that an admin command revokes, or None for any other type of command."""
    match act, [*arguments]:
        case Act.REVOKE_CERTIFICATE, [str(user), str(serial)]:
            return Caller(full_name(user), plain_serial(serial))
    return None


def shown_by(serial: str, access: AccessMachine, callers: Iterable[Caller]) -> set[str]:
    """Return the users who are known to have presented a certificate with this serial number."""
    known = {*callers, *access.owners.values(), *(Caller(*act[2:4]) for act in access.acts)}
    return {each.name for each in known if each.name and each.serial == serial}


_audit = logging.getLogger("copycat.audit")

ACT_BYTES_MAX = 4096
"""The maximum size of an encoded admin command. Any client can send one, and even refused ones are logged."""

BY_REQUEST = frozenset(Act) - {Act.MEMBERS, Act.BACKUP}
"""The admin commands that a client may send directly.

The leader logs the others itself, when it handles a membership change or a backup request.
"""


class Administration:
    """Proposes admin commands on the leader, responds once they are applied, and writes the audit log.

    Args:
        state: Provides this server's replicated state.
        callers: Returns the callers that are connected to this server.
        confirm: Runs a callback once a quorum has confirmed that this server is still the leader.

    Attributes:
        manual_actions: Descriptions of recent operator actions that may surprise other users. The health checks remove
            them from the list, and report them as incidents.
    """

    def __init__(self, state: HasState, callers: Callable[[], Iterable[Caller]], confirm: Confirm) -> None:
        self._state = state
        self._callers = callers
        self._confirm = confirm
        self._waiting: deque[Callable[[AdministrationDone], None]] = deque()  # in log order
        self._revoking: list[Caller] = []  # certificates that an administrator's in-flight command revokes
        self._told: set[LackedRight] = set()
        self._last: tuple[object, ...] = ()  # the latest admin command and its refusal, if any
        self.deeds: list[str] = []

    def ask(self, admission: Admission, origin: Origin, frame: bytes) -> None:
        """Validate the admin command in an ACCESS frame, and then propose, answer or refuse it.

        Raises:
            ProtocolError: When the frame is malformed.
        """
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
        # Commands of other callers are refused when they are applied, so that the log records the attempt.
        if administers:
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
            if asked.act == Act.LOG and found is not None:  # denials are not replicated, so add the leader's own
                latest = self._state.executor.access.refusals.latest()
                refusals = [[at, name, rights, path] for at, (name, rights, path, _) in latest]  # release 0.3's format
                found = {**found, "refusals": refusals, "attempts": [each.attempt for _, each in latest]}
            answer(origin, request, AccessOutcome(done.index, why_refused(done), is_final, found))

        self.note(admission, origin.caller, asked.act, asked.arguments, tell)
        if certificate is not None and administers:
            self._revoking.append(certificate)

    def _refusal_to_replace(self, meant: Caller, *, administers: bool) -> AccessOutcome | None:
        """Refuse a revocation that could overwrite another revocation with the same serial number.

        This is needed only below the feature level `REVOCATIONS_KEPT`.

        Args:
            certificate: The certificate to revoke.
            is_admin: Whether the caller is an administrator, according to the commands applied so far.

        Returns:
            The refusal, or None if the revocation may be appended to the log.
        """
        retry = AccessOutcome(error="another act of administration is in flight")
        if not administers:
            return retry if self._waiting else None  # a command in flight may make this caller an admin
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
        """Send the caller the limits and usage of the quotas that it may see.

        Any team may send this request, so it is not written to the log.
        """
        executor = self._state.executor
        rights = executor.access.rights_of(origin.caller)
        usage = [row for row in admission.quota_usage() if rights is None or rights.sees_quota(row[0])]
        answer(origin, request, AccessOutcome(executor.applied_index, found={"usage": usage}))

    def why_no_metrics(self, caller: Caller) -> str:
        """Return why `caller` may not read this member's metrics, or "" if it may. This also works on a follower."""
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
        """Append an admin command from `caller` to the log, and call `on_applied` with its outcome.

        Raises:
            ProtocolError: When the encoded command is too large.
        """
        blob = encode_msgpack([act, *caller, arguments])
        if len(blob) > ACT_BYTES_MAX:
            raise ProtocolError(f"an act of administration has {len(blob)} bytes; the limit is {ACT_BYTES_MAX}")
        admission.add_access(blob)
        self._waiting.append(then)

    def applied(self, done: AdministrationDone) -> None:
        """Write an applied admin command to the audit log, and run the callback that waits for its outcome."""
        caller = in_line(done.caller.name) or "a caller without a certificate"
        who = f"{caller} ({done.caller.serial or 'no certificate'})"
        refusal = "" if done.refusal is None else one_line(done.refusal.message)
        is_denied = done.refusal is not None and done.refusal.kind == PERMISSION_DENIED
        if is_denied:
            self._told.add(attempt(done.caller, done.act, done.arguments))
        before, self._last = self._last, (done.caller, done.act, done.arguments, refusal)
        # Log a repeated temporary refusal only once, because the client retries ten times a second.
        if before != self._last or not _may_pass(done):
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
        """Write new permission denials to the audit log, once for each combination of user, right and path.

        This includes calls that would have been denied if permissions were enforced. Refused admin commands are logged
        separately, each time.
        """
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
        """Forget the pending admin commands and the logged denials, after this server has stepped down."""
        self._waiting.clear()
        self._revoking.clear()
        self._told.clear()


def _may_pass(done: AdministrationDone) -> bool:
    """Return whether the admin command was refused for a temporary reason, so that a retry may succeed."""
    return done.refusal is not None and done.refusal.kind == StrangersError.__name__


def read_request(frame: bytes) -> tuple[int, AccessRequest]:
    """Decode an ACCESS frame into its request id and its admin command.

    Raises:
        ProtocolError: When the frame is malformed, or clients may not send this command.
    """
    _, request = unpack(HEADER_ACCESS, frame)
    asked = decode_access_request(frame[HEADER_ACCESS.size :])
    if asked.act not in BY_REQUEST:
        raise ProtocolError(f"a client sent the admin command {asked.act}, which only a leader may log")
    return request, asked


def _needed_by(asked: AccessRequest) -> tuple[Level, str]:
    """Return the feature level that an admin command requires, and the feature's name for error messages."""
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
    """Refuse the admin command in `frame`, because not every member supports `feature` yet.

    Raises:
        ProtocolError: When the frame is malformed.
    """
    request, _ = read_request(frame)
    why = f"not every member knows {what} yet: `copycat status` says who holds the level of copycat back"
    answer(origin, request, AccessOutcome(error=why, is_final=True))


def answer(origin: Origin, request: int, outcome: AccessOutcome) -> None:
    """Send a client the outcome of its admin command."""
    origin.send(HEADER_ACCESS.pack(Tag.ACCESS_ANSWER, request) + encode_msgpack(outcome))


def why_refused(done: AdministrationDone) -> str:
    """Return the error message for a refused admin command, or "" if the command succeeded."""
    if done.refusal is None:
        return ""
    return (NOT_ALLOWED if done.refusal.kind == PERMISSION_DENIED else "") + one_line(done.refusal.message)
