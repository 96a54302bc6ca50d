"""The leader's handling of admin commands, such as granting permissions or revoking certificates.

Each admin command is appended to the log before it takes effect, so that the log records who issued the command. The
caller's permission is checked when the command is applied, and every member reaches the same decision. If the leader
steps down first, the client gets no response and retries.

The leader refuses obvious mistakes, such as a wildcard in a path, without appending them to the log.

Source: protocol §5.10.
"""

import logging
import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from copycat.errors import NOT_ALLOWED_MESSAGE_PREFIX, PERMISSION_DENIED, ProtocolError
from copycat.raft.machine.access import (
    READ_ONLY_COMMANDS,
    AccessMachine,
    RefusalRecord,
    StrangersError,
    admin_refusal_record,
)
from copycat.raft.machine.executor import AdminCommandApplied
from copycat.raft.machine.user_rights import denial_message
from copycat.raft.protocol.rights import (
    AdminCommand,
    Caller,
    Mode,
    Right,
    describe_path_scope,
    escape_unprintable,
    format_admin_command,
    format_rights,
    normalize_serial,
    qualified_user_name,
    quote_unprintable,
)
from copycat.raft.protocol.status import AccessOutcome, AccessRequest, decode_access_request
from copycat.raft.protocol.wire import HEADER_ACCESS, Tag, encode_msgpack, unpack
from copycat.raft.server.connections import Origin
from copycat.raft.server.requests.admission import Admission
from copycat.raft.server.requests.reads import CallAfterLeadershipConfirmed, HasExecutor


def find_obvious_mistake(
    act: AdminCommand,
    arguments: Sequence[str | int],
    access: AccessMachine,
    paths: Iterable[str],
    callers: Iterable[Caller],
) -> str:
    """Check an admin command for an obvious mistake, such as a wildcard path or the wrong certificate owner.

    Args:
        paths: The paths of all existing resources.
        callers: The callers that are currently connected.

    Returns:
        A message that explains the mistake and how to correct it, or "" if there is no mistake.
    """
    match act, [*arguments]:
        case AdminCommand.GRANT, [str(), str(path), _]:
            return _find_pattern_in_grant_path(path, paths)
    certificate = _revoked_certificate(act, arguments)
    return "" if certificate is None else _find_wrong_certificate_owner(certificate, access, callers)


def _find_pattern_in_grant_path(path: str, paths: Iterable[str]) -> str:
    """Return an error message if the path in a GRANT command looks like a pattern, or else "".

    Paths such as `orders/*` and `/orders` are usually mistakes for `orders`, which already covers everything below it.
    Such a path is accepted only if a resource exists at or below that literal path.
    """
    path = path.rstrip("/")  # a trailing slash is insignificant
    if not path.startswith("/") and not path.endswith("*"):
        return ""
    if any(each == path or each.startswith(f"{path}/") for each in paths):
        return ""
    intended_path = path.removesuffix("*").strip("/")
    suggestion = f"write {intended_path!r}" if intended_path else "leave the path out"
    return (
        f"there is nothing at {path!r}, and a star or a leading slash has no special meaning. A right holds at a "
        f"path and all below it: {suggestion}"
    )


def _find_wrong_certificate_owner(certificate: Caller, access: AccessMachine, callers: Iterable[Caller]) -> str:
    """Return an error message if the name and the serial number to revoke are known not to match, or else "".

    Either of them may be the mistake, so the intended certificate could stay valid.
    """
    name, serial = certificate
    known = {*callers, *access.owners.values(), *(Caller(*act[2:4]) for act in access.admin_history)}
    if certificate in known:
        return ""
    if owners := sorted(
        each.name for each in known if each.name and each.serial == serial and not access.is_revoked(each)
    ):
        return f"certificate {serial} belongs to {', '.join(owners)}, not to {name}"
    # `openssl x509 -text` prints a number of up to 19 digits in decimal first. With fewer than four digits, a user may
    # well have both certificates, such as 0x10 and 10.
    if re.fullmatch("[0-9]{4,19}", serial) and Caller(name, meant := f"{int(serial):x}") in known:
        return f"{serial} is the decimal number of a certificate of {name}: write it in hexadecimal, as {meant}"
    return ""


def _revoked_certificate(act: str, arguments: Sequence[object]) -> Caller | None:
    """Return the certificate that an admin command revokes, or None for any other type of command."""
    match act, [*arguments]:
        case AdminCommand.REVOKE_CERTIFICATE, [str(user), str(serial)]:
            return Caller(qualified_user_name(user), normalize_serial(serial))
    return None


_audit_log = logging.getLogger("copycat.audit")

ADMIN_COMMAND_BYTES_MAX = 4096
"""The maximum size of an encoded admin command.

The limit matters because any client can send admin commands, and even refused commands are appended to the log.
"""

CLIENT_ADMIN_COMMANDS = frozenset(AdminCommand) - {AdminCommand.MEMBERS, AdminCommand.BACKUP}
"""The admin commands that a client may send directly.

MEMBERS and BACKUP are excluded. Only the leader creates those two, to log a membership change or a backup request.
"""


class Administration:
    """Proposes admin commands on the leader, responds once they are applied, and writes the audit log.

    Args:
        state: Provides this server's replicated state.
        callers: Returns the callers that are connected to this server.
        confirm: Runs a callback once a quorum has confirmed that this server is still the leader.

    Attributes:
        unreported_operator_actions: Descriptions of recent operator actions that may surprise other users, such as
            ending a session. The health checks empty this list and report each action as an incident.
    """

    def __init__(
        self, state: HasExecutor, callers: Callable[[], Iterable[Caller]], confirm: CallAfterLeadershipConfirmed
    ) -> None:
        self._state = state
        self._get_connected_callers = callers
        self._after_leadership_confirmed = confirm
        self._callbacks_awaiting_apply: deque[Callable[[AdminCommandApplied], None]] = deque()  # in log order
        self._logged_denials: set[RefusalRecord] = set()
        self._refusal_count_at_election: int | None = None  # None unless this server is the leader
        self._last_audited_command: tuple[object, ...] = ()  # the latest admin command and its refusal, if any
        self.unreported_operator_actions: list[str] = []

    def handle_request(self, admission: Admission, origin: Origin, frame: bytes) -> None:
        """Validate the admin command in an ACCESS frame, and then propose, answer or refuse it.

        Raises:
            ProtocolError: When the frame is malformed.
        """
        request, command = decode_access_frame(frame)
        access = self._state.executor.access
        hosts = self._state.executor.machines.hosts
        if command.act == AdminCommand.QUOTAS and not access.is_revoked(origin.caller):
            send_usage = partial(self._send_quota_usage, admission, origin, request)
            self._after_leadership_confirmed(origin, partial(admission.call_when_quota_usage_known, send_usage))
            return
        # Commands of other callers are refused when they are applied, so that the log records the attempt.
        if access.is_administrator(origin.caller):
            # Mistakes must be caught before they reach the log, because members execute a logged command unchecked.
            paths = (host.path for host in hosts.values())
            callers = [origin.caller, *self._get_connected_callers()]
            if why := find_obvious_mistake(command.act, command.arguments, access, paths, callers):
                refusal = AccessOutcome(error=escape_unprintable(why), is_final=True)
                self._after_leadership_confirmed(origin, partial(send_outcome, origin, request, refusal))
                return
            if command.act not in READ_ONLY_COMMANDS:
                admission.record_existing_session_owners()

        def respond(done: AdminCommandApplied) -> None:
            is_final = done.refusal is not None and not _is_temporary_refusal(done)
            found = done.result
            # Denials are not replicated, so add the leader's own.
            if command.act == AdminCommand.LOG and found is not None:
                latest = self._state.executor.access.refusals.latest()
                refusals = [[at, name, rights, path] for at, (name, rights, path, _) in latest]
                found = {**found, "refusals": refusals, "attempts": [each.attempt for _, each in latest]}
            send_outcome(origin, request, AccessOutcome(done.index, refusal_message(done), is_final, found))

        self.propose_command(admission, origin.caller, command.act, command.arguments, respond)

    def _send_quota_usage(self, admission: Admission, origin: Origin, request: int) -> None:
        """Send the caller the limits and the usage of each quota that the caller is permitted to see.

        Unlike other admin commands, this request is not written to the log, because any user may send it.
        """
        executor = self._state.executor
        rights = executor.access.rights_of(origin.caller)
        usage = [row for row in admission.quota_usage() if rights is None or rights.can_see_quota(row[0])]
        send_outcome(origin, request, AccessOutcome(executor.applied_index, found={"usage": usage}))

    def why_metrics_denied(self, caller: Caller) -> str:
        """Return the reason why `caller` may not read this member's metrics, or "" if access is allowed.

        This method works on followers as well as on the leader.
        """
        rights = self._state.executor.access.rights_of(caller)
        if rights is None:
            return ""
        refusals = self._state.executor.access.refusals
        noted = refusals.total_count
        is_allowed = rights.may_read_metrics()
        if refusals.total_count != noted:
            self.log_new_denials(noted)
        return "" if is_allowed else denial_message(caller.name, Right.METRICS, "")

    def propose_command(
        self,
        admission: Admission,
        caller: Caller,
        act: AdminCommand,
        arguments: Sequence[str | int],
        on_applied: Callable[[AdminCommandApplied], None],
    ) -> None:
        """Append an admin command from `caller` to the log, and call `on_applied` with its outcome.

        Raises:
            ProtocolError: When the encoded command is too large.
        """
        blob = encode_msgpack([act, *caller, arguments])
        if len(blob) > ADMIN_COMMAND_BYTES_MAX:
            raise ProtocolError(f"an admin command has {len(blob)} bytes; the limit is {ADMIN_COMMAND_BYTES_MAX}")
        admission.add_admin_command(blob)
        self._callbacks_awaiting_apply.append(on_applied)

    def on_command_applied(self, done: AdminCommandApplied) -> None:
        """Write an applied admin command to the audit log, and run the callback that waits for its outcome."""
        caller = quote_unprintable(done.caller.name) or "a caller without a certificate"
        who = f"{caller} ({done.caller.serial or 'no certificate'})"
        refusal = "" if done.refusal is None else escape_unprintable(done.refusal.message)
        is_denied = done.refusal is not None and done.refusal.kind == PERMISSION_DENIED
        if is_denied:
            self._logged_denials.add(admin_refusal_record(done.caller, done.command, done.arguments))
        before, self._last_audited_command = (
            self._last_audited_command,
            (done.caller, done.command, done.arguments, refusal),
        )
        # Log a repeated temporary refusal only once, because the client retries ten times a second.
        if before != self._last_audited_command or not _is_temporary_refusal(done):
            _audit_log.log(
                logging.WARNING if is_denied else logging.INFO,
                "%s: %s%s",
                who,
                format_admin_command(done.command, done.arguments),
                f": refused: {refusal}" if refusal else "",
                extra={"index": done.index, "caller": done.caller.name, "act": done.command, "refusal": refusal},
            )
        if done.command == AdminCommand.END_SESSION and done.refusal is None:
            (session_id,) = done.arguments
            session = self._state.executor.sessions.get(session_id)
            name = session.name if session is not None and session.name else f"client {session_id}"
            by = f" by {done.caller.name}" if done.caller.name else ""
            self.unreported_operator_actions.append(f"{name} had its session ended{by}")
        self._callbacks_awaiting_apply.popleft()(done)

    def log_new_denials(self, after_count: int | None = None) -> None:
        """Write new permission denials to the audit log, once for each combination of user, right and path.

        If permissions are not enforced yet, this logs the calls that would have been denied. Refused admin commands are
        logged by `on_command_applied` instead.

        Args:
            after_count: The `total_count` of the refusal history before the denials to log. None means its value when
                this server became the leader; on any other server, nothing is then logged.
        """
        if after_count is None:
            after_count = self._refusal_count_at_election
        if after_count is None:
            return
        history = self._state.executor.access.refusals
        refusals = history.recorded_after(after_count)
        # Forget the denials that the history has dropped, which bounds the size of this set.
        self._logged_denials &= history.recorded_after(0)
        verb = "has" if self._state.executor.access.mode == Mode.ON else "would have"
        for name, rights, path, what in sorted(refusals - self._logged_denials):
            _audit_log.warning(
                "%s %s no right to %s %s%s",
                quote_unprintable(name) or "a caller without a certificate",
                verb,
                format_rights(rights),
                describe_path_scope(path),
                f": {what}" if what else "",
                extra={"caller": name, "path": path},
            )
        self._logged_denials |= refusals

    def start_leading(self) -> None:
        """Exclude the denials recorded so far from the audit log.

        This server recorded them as a follower, or while it replayed its log. The leader of that time has logged them.
        """
        self._refusal_count_at_election = self._state.executor.access.refusals.total_count

    def stop_leading(self) -> None:
        """Log the remaining denials, which the next leader will not log, and forget the pending admin commands."""
        self.log_new_denials()
        self._refusal_count_at_election = None
        self._callbacks_awaiting_apply.clear()
        self._logged_denials.clear()


def _is_temporary_refusal(done: AdminCommandApplied) -> bool:
    """Return whether the admin command was refused for a temporary reason, so that a retry may succeed."""
    return done.refusal is not None and done.refusal.kind == StrangersError.__name__


def decode_access_frame(frame: bytes) -> tuple[int, AccessRequest]:
    """Decode an ACCESS frame into its request id and its admin command.

    Raises:
        ProtocolError: When the frame is malformed, or clients may not send this command.
    """
    _, request = unpack(HEADER_ACCESS, frame)
    command = decode_access_request(frame[HEADER_ACCESS.size :])
    if command.act not in CLIENT_ADMIN_COMMANDS:
        raise ProtocolError(f"a client sent the admin command {command.act}, which only a leader may log")
    return request, command


def send_outcome(origin: Origin, request: int, outcome: AccessOutcome) -> None:
    """Send a client the outcome of its admin command."""
    origin.send(HEADER_ACCESS.pack(Tag.ACCESS_ANSWER, request) + encode_msgpack(outcome))


def refusal_message(done: AdminCommandApplied) -> str:
    """Return the error message for a refused admin command, or "" if the command succeeded."""
    if done.refusal is None:
        return ""
    return (NOT_ALLOWED_MESSAGE_PREFIX if done.refusal.kind == PERMISSION_DENIED else "") + escape_unprintable(
        done.refusal.message
    )
