"""Users, permissions and quotas, as part of the replicated state.

Only admin commands in the log change this state. Every access decision depends on this state alone. So every member,
replay and restored cluster makes the same decision at the same log index. Before the first admin command, nothing is
stored and every user may do everything.

From the first admin command on, each session has an **owner**: the user who registered the session. The leader logs the
owner after each registration. The owner of an older session is logged before the first admin command, or with the
session's next keep-alive.

A **revocation** takes effect at its log index. No later operation that needs the revoked right has any effect.

A revocation also **evicts** the user's sessions: leaders stop responding to the sessions' clients. An evicted session
expires as if its client were partitioned, and the client notices the loss before the cluster ends the session. If the
session ended at once instead, a lock could pass to another client while the user's program was still relying on the
lock. A session that an administrator ends is evicted in the same way.

Source: protocol §5.10; docs/topics/security.md.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

from copycat.errors import PERMISSION_DENIED, ConfigurationError, Outcome
from copycat.raft.machine.sessions import ServerSession, Sessions
from copycat.raft.machine.user_rights import ProtectedResource, UserRights
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.rights import (
    CLUSTER_WIDE_RIGHTS,
    ETCD_PATH,
    PATH_QUOTA_SCOPE,
    QUOTAS_MAX,
    REQUIRED_LEVEL_BY_RIGHT,
    UNKNOWN_CALLER,
    USER_PREFIX,
    AdminCommand,
    Caller,
    Mode,
    Quota,
    Right,
    base_name,
    describe_path_scope,
    format_admin_command,
    format_rights,
    is_random_serial,
    is_superuser,
    normalize_serial,
    qualified_user_name,
    quota_key,
    quote_unprintable,
    validate_quota,
)
from copycat.raft.protocol.state_machine import Derived, SnapshotParts, StateMachine
from copycat.util.typedefs import JsonObject

AdminArguments = list[Any]
"""The arguments of an admin command as decoded from the log. They should be strings and integers, but are unchecked."""

AuditRecord = list[Any]
"""An admin command in the audit log: `[index, time, user, serial number, command, arguments]`."""

REFUSALS_MAX: Final = 1000


class RefusalRecord(NamedTuple):
    """A refusal for lack of a right: the user's name, the required rights and the path.

    Attributes:
        attempt: The text of the refused admin command, or "" for an ordinary operation.
    """

    name: str
    rights: int
    path: str
    attempt: str = ""


class RefusalHistory(Derived):
    """A bounded history of the latest permission refusals, for administrators to inspect.

    The history also lists the calls that were allowed only because permissions are in WATCH mode. The history is not
    replicated state. It differs between members, because a query is refused only by the member that serves the query.

    Attributes:
        total_count: The number of refusals ever recorded, including repeats.
    """

    def __init__(self) -> None:
        self._times_by_user: dict[str, dict[RefusalRecord, tuple[int, int]]] = {}  # (time, `total_count` then)
        self._distinct_count = 0
        self.total_count = 0

    def record(self, refusal: RefusalRecord, now_ms: int) -> None:
        """Record that `refusal` occurred at `now_ms`, replacing any earlier occurrence of the same refusal."""
        self.total_count += 1
        of_user = self._times_by_user.setdefault(refusal.name, {})
        self._distinct_count += of_user.pop(refusal, None) is None
        of_user[refusal] = (now_ms, self.total_count)
        if self._distinct_count > REFUSALS_MAX:
            # Drop the oldest entry of the user with the most entries, so that no user can flush out the attempts of
            # others.
            most = max(self._times_by_user.values(), key=len)
            del most[next(iter(most))]
            self._distinct_count -= 1

    def latest(self) -> list[tuple[int, RefusalRecord]]:
        """Return each distinct refusal with the time of its latest occurrence, oldest first."""
        found = [(time, each) for of_user in self._times_by_user.values() for each, (time, _) in of_user.items()]
        return sorted(found, key=itemgetter(0))

    def recorded_after(self, count: int) -> set[RefusalRecord]:
        """Return the refusals that have occurred since `total_count` had the value `count`."""
        return {each for of_user in self._times_by_user.values() for each, (_, at) in of_user.items() if at > count}

    def clear(self) -> None:
        """Remove all recorded refusals."""
        self._times_by_user.clear()
        self._distinct_count = 0


REFUSED_COMMAND_LENGTH_MAX: Final = 200


def admin_refusal_record(caller: Caller, act: str, arguments: object) -> RefusalRecord:
    """Build the refusal record for an admin command that `caller` may not run. `arguments` may be malformed."""
    plain = [each for each in arguments if isinstance(each, str | int)] if isinstance(arguments, list | tuple) else []
    needed = Right.BACKUP if act == AdminCommand.BACKUP else Right.ADMINISTER
    return RefusalRecord(caller.name, int(needed), "", format_admin_command(act, plain)[:REFUSED_COMMAND_LENGTH_MAX])


ACCESS_TARGET_ID: Final = -5
"""The id of the state machine that stores permissions, which comes last in snapshots and in state comparisons.

Client operations cannot address this state machine.
"""

SET_SESSION_OWNER: Final = "own"
"""The internal admin command with which the leader records the owner of a session in the log."""

COMMANDS_OPEN_WHILE_PERMISSIONS_OFF: Final = frozenset(
    {AdminCommand.MEMBERS, AdminCommand.BACKUP, AdminCommand.END_SESSION, AdminCommand.QUOTA, AdminCommand.QUOTAS}
)
"""The admin commands that any caller may run until permissions are turned on."""

READ_ONLY_COMMANDS: Final = frozenset({AdminCommand.SHOW, AdminCommand.LOG, AdminCommand.QUOTAS})
"""The admin commands that change no state."""

PERMISSION_CHANGING_COMMANDS: Final = frozenset(
    {
        AdminCommand.GRANT,
        AdminCommand.REVOKE,
        AdminCommand.REVOKE_CERTIFICATE,
        AdminCommand.MODE,
        AdminCommand.OPEN_ETCD,
    }
)
"""The admin commands that change permissions."""

ADMIN_HISTORY_MAX: Final = 1000

_SESSIONS_PER_PART: Final = 500


class UserRightsCache(dict[str, UserRights], Derived):
    """A cache of each user's `UserRights` by user name, derived from the permission mode and the grants."""


class AccessMachine(StateMachine, name="copycat.access"):
    """The state machine that stores users' permissions, quotas, and the owner of each session.

    Args:
        now_ms: Returns the wall-clock time recorded in the log.
        has_level: Returns whether a feature level is active.
    """

    targets: Mapping[int, ProtectedResource]  # the state machines that operations can address; set by the executor

    def __init__(self, sessions: Sessions, now_ms: Callable[[], int], has_level: Callable[[Level], bool]) -> None:
        self._sessions = sessions
        self._has_level = has_level
        self._now_ms = now_ms
        # Until the first admin command, this state machine is omitted from the replicated state.
        self.is_used = False
        self.mode = Mode.OFF.value
        self.grants: dict[str, dict[str, int]] = {}  # by user and path; replaced, never mutated
        self.revoked_user_by_serial: dict[str, str] = {}  # user name by certificate serial number
        # Further users for whom a serial number is revoked.
        self.earlier_revoked_users_by_serial: dict[str, list[str]] = {}
        # The serial numbers that were revoked at level 34 or later; replaced, never mutated. See `is_revoked`.
        self.serials_revoked_for_other_names: frozenset[str] = frozenset()
        self.owners: dict[int, Caller] = {}  # by session
        self.evicted_sessions: set[int] = set()  # sessions to which no leader responds any more
        # Only the etcd port of release 0.18 obeys this flag. It is part of the stored and compared state.
        self.etcd_stays_closed = False
        self.quotas: dict[str, Quota] = {}  # by `rights.quota_key`; replaced, never mutated
        self.admin_history: list[AuditRecord] = []  # the latest admin commands
        self.refusals = RefusalHistory()
        self._rights_cache = UserRightsCache()

    # -- permission checks ---------------------------------------------------------------------------------------------

    def rights_of(self, caller: Caller) -> UserRights | None:
        """Return the caller's rights, or None if the caller is unrestricted."""
        if not self.is_used:
            return None
        if self.is_revoked(caller):
            return UserRights(caller.name, {}, self.targets, self._record_refusal, is_enforced=True)
        if self.mode == Mode.OFF or is_superuser(caller.name):
            return None
        known = self._rights_cache.get(caller.name)
        if known is None:
            grants = self.grants.get(caller.name, {})
            known = UserRights(
                caller.name, grants, self.targets, self._record_refusal, is_enforced=self.mode == Mode.ON
            )
            self._rights_cache[caller.name] = known
        return known

    def is_revoked(self, caller: Caller) -> bool:
        """Return whether the caller's certificate has been revoked.

        The cluster has no list of its certificates, so it cannot always refuse a revocation that gives a wrong name.
        From level 34 on, a random serial number is therefore revoked whatever the name. Two CAs may both issue a short
        number, so that is revoked only for the same base name: `b`, `member/b` and `member/b.2` stand for each other.
        """
        if caller.serial not in self.revoked_user_by_serial:
            return False
        names = self.users_revoked_for(caller.serial)
        if caller.serial not in self.serials_revoked_for_other_names:
            return caller.name in names
        return is_random_serial(caller.serial) or base_name(caller.name) in map(base_name, names)

    def users_revoked_for(self, serial: str) -> list[str]:
        """Return the users for whom this certificate serial number is revoked.

        There can be several, because two certificate authorities may issue the same number.
        """
        return (
            [*self.earlier_revoked_users_by_serial.get(serial, ()), self.revoked_user_by_serial[serial]]
            if serial in self.revoked_user_by_serial
            else []
        )

    @property
    def permissions_changed_index(self) -> int:
        """The log index of the last change to the permission mode, grants or revocations, or 0 if there was none.

        Only the latest admin commands are retained. If the last change may be older than all of them, the value is an
        upper bound: the index of the oldest retained command.
        """
        # Older commands were dropped.
        oldest = self.admin_history[0][0] if len(self.admin_history) >= ADMIN_HISTORY_MAX else 0
        return next((act[0] for act in reversed(self.admin_history) if act[4] in PERMISSION_CHANGING_COMMANDS), oldest)

    def is_administrator(self, caller: Caller) -> bool:
        """Return whether the caller may manage users and rights, regardless of the permission mode."""
        return self._has_cluster_right(caller, Right.ADMINISTER)

    def _has_cluster_right(self, caller: Caller, right: Right) -> bool:
        """Return whether the caller has `right` for the whole cluster, regardless of the permission mode."""
        granted = self.grants.get(caller.name, {}).get("", 0)
        return not self.is_revoked(caller) and (is_superuser(caller.name) or bool(granted & right))

    def may_use_session(self, session_id: int, caller: Caller) -> bool:
        """Return whether the session belongs to the caller, or has no owner yet."""
        owner = self.owners.get(session_id)
        return owner is None or owner.name == caller.name

    def _record_refusal(self, name: str, needed: int, path: str) -> None:
        self.refusals.record(RefusalRecord(name if name != USER_PREFIX else "", needed, path), self._now_ms())

    def refresh_session_rights(self) -> None:
        """Recompute the rights of all sessions, after the mode, the grants or the required rights have changed."""
        self._rights_cache.clear()
        if self.is_used:
            for session in self._sessions:
                self.assign_rights(session)

    def assign_rights(self, session: ServerSession) -> None:
        """Set `session.user` and `session.rights` according to the user who owns the session.

        If the session has no owner and the permission mode is ON, the session gets no rights. If it has no owner in any
        other mode, the session is unrestricted, and no refusals are recorded for it.
        """
        owner = self.owners.get(session.id, UNKNOWN_CALLER)
        session.user = owner.name
        session.rights = self.rights_of(owner) if owner.name or self.mode == Mode.ON else None

    # -- sessions ----------------------------------------------------------------------------------------------------

    def set_owner(self, session: ServerSession, caller: Caller) -> None:
        """Record `caller` as the owner of an unowned session, or update the certificate of the existing owner."""
        if self.may_use_session(session.id, caller):
            self.is_used = True
            self.owners[session.id] = caller
            self.assign_rights(session)

    def forget_session(self, session_id: int) -> None:
        """Remove the records of a session that has ended."""
        self.owners.pop(session_id, None)
        self.evicted_sessions.discard(session_id)

    def eviction_reason_lookup(self) -> Callable[[int], str]:
        """Return a function that maps the id of an evicted session to a message that explains the eviction.

        To evict a session means that leaders stop responding to its client. The returned function is valid until the
        next admin command.
        """
        ended_by = {act[5][0]: act[2] for act in self.admin_history if act[4] == AdminCommand.END_SESSION and act[5]}

        def eviction_reason(session_id: int) -> str:
            owner = self.owners.get(session_id, UNKNOWN_CALLER)
            if session_id in ended_by:
                return f"{quote_unprintable(ended_by[session_id]) or 'an operator'} ended it"
            if self.is_revoked(owner):
                return f"certificate {owner.serial} of {quote_unprintable(owner.name)} is revoked"
            return f"{quote_unprintable(owner.name) or 'its user'} has lost a right, or permissions were turned on"

        return eviction_reason

    def _evict_sessions(self, matches: Callable[[Caller], bool]) -> None:
        """Evict the sessions whose owner satisfies `matches`, so that leaders stop responding to them."""
        self.evicted_sessions.update(session_id for session_id, owner in self.owners.items() if matches(owner))

    # -- admin commands ------------------------------------------------------------------------------------------------

    def run_admin_command(
        self, index: int, act: str, caller: Caller, arguments: AdminArguments
    ) -> tuple[OperationFailure | None, JsonObject | None]:
        """Run an admin command if the caller is authorized.

        The outcome is the same on every member, even for malformed arguments.

        Returns:
            `(failure, None)` if the command was refused or is invalid, otherwise `(None, result)`.
        """
        if refusal := self._admin_command_refusal(act, caller, arguments):
            return refusal, None
        was_used, self.is_used = self.is_used, self.is_used or act not in READ_ONLY_COMMANDS
        try:
            found = ADMIN_COMMAND_HANDLERS[act](self, *arguments)
        except (ConfigurationError, TypeError) as error:  # TypeError means the wrong number of arguments
            self.is_used = was_used
            return OperationFailure(type(error).__name__, str(error), Outcome.NOT_APPLIED), None
        if act not in READ_ONLY_COMMANDS:
            record = [index, self._now_ms(), *caller, act, arguments]
            # Skip consecutive duplicates, because a joining server repeats its request.
            if not self.admin_history or self.admin_history[-1][2:] != record[2:]:
                self.admin_history = [*self.admin_history[1 - ADMIN_HISTORY_MAX :], record]
        return None, found

    def _admin_command_refusal(self, act: str, caller: Caller, arguments: AdminArguments) -> OperationFailure | None:
        rights = self.rights_of(caller)
        if self.is_administrator(caller) or (rights is None and act in COMMANDS_OPEN_WHILE_PERMISSIONS_OFF):
            return None
        if act == AdminCommand.BACKUP and self._has_cluster_right(caller, Right.BACKUP):
            return None
        self.refusals.record(admin_refusal_record(caller, act, arguments), self._now_ms())
        if rights is not None and not rights.is_enforced and act in COMMANDS_OPEN_WHILE_PERMISSIONS_OFF:
            return None
        who = caller.name or "a caller without a certificate"
        right = "`backup`" if act == AdminCommand.BACKUP else "to administer"
        message = f"{who} may not do this: members, user admin, and who has the right {right} may"
        return OperationFailure(PERMISSION_DENIED, message, Outcome.NOT_APPLIED)

    def _validate_grant(self, user: str, path: str, rights: int) -> tuple[str, str, int]:
        """Validate a grant, and return its normalized user name, path and rights.

        Raises:
            ConfigurationError: If the grant is invalid.
        """
        name = _validate_user_name(user)
        if not name.startswith(USER_PREFIX) or is_superuser(name):
            raise ConfigurationError(f"{name} may do everything: rights are for other users")
        path = _validate_path(path)
        known = [
            each
            for each in Right
            if each not in REQUIRED_LEVEL_BY_RIGHT or self._has_level(REQUIRED_LEVEL_BY_RIGHT[each])
        ]
        if type(rights) is not int or not 0 < rights <= sum(known):
            raise ConfigurationError(f"rights are one or more of {', '.join(str(each.name) for each in known)}")
        if path and (everywhere := rights & CLUSTER_WIDE_RIGHTS):
            raise ConfigurationError(
                f"the right {format_rights(everywhere)} holds for the whole cluster: give it without {path!r}"
            )
        return name, path, rights

    def _grant(self, user: str, path: str, rights: int) -> None:
        name, path, rights = self._validate_grant(user, path, rights)
        of_user = self.grants.get(name, {})
        self.grants = {**self.grants, name: {**of_user, path: of_user.get(path, 0) | rights}}
        self.refresh_session_rights()

    def _revoke(self, user: str, path: str, rights: int) -> None:
        """Revoke the rights granted at exactly `path`. Rights inherited from an ancestor path are unaffected."""
        name, path, rights = self._validate_grant(user, path, rights)
        before = self.grants.get(name, {})
        if not before.get(path, 0) & rights:
            raise ConfigurationError(
                f"{name} was not granted {format_rights(rights)} {describe_path_scope(path)}: `copycat access show` "
                "has all grants"
            )
        after = {each: held for each, held in {**before, path: before[path] & ~rights}.items() if held}
        self.grants = {each: held for each, held in {**self.grants, name: after}.items() if held}
        if path == ETCD_PATH and self._has_level(Level.ETCD_STAYS_CLOSED):
            self.etcd_stays_closed = True
        if self.mode == Mode.ON:
            self._evict_sessions(lambda owner: owner.name == name)
        self.refresh_session_rights()

    def _open_etcd_to_all(self) -> None:
        """Clear `etcd_stays_closed`. Only stored entries and clients of release 0.18 have this command."""
        if users := [name for name, granted in self.grants.items() if ETCD_PATH in granted]:
            raise ConfigurationError(
                f"{', '.join(users)} still has rights {describe_path_scope(ETCD_PATH)}: revoke them first"
            )
        self.etcd_stays_closed = False

    def _revoke_certificate(self, user: str, serial: str) -> JsonObject | None:
        name = _validate_user_name(user)
        serial = _validate_serial(serial)
        others = [each for each in self.users_revoked_for(serial) if each != name]
        if others and self._has_level(Level.REVOCATIONS_KEPT):
            self.earlier_revoked_users_by_serial = {**self.earlier_revoked_users_by_serial, serial: others}
        self.revoked_user_by_serial = {**self.revoked_user_by_serial, serial: name}
        covers_other_names = self._has_level(Level.REVOKED_SERIALS)
        if covers_other_names:
            self.serials_revoked_for_other_names = self.serials_revoked_for_other_names | {serial}
        self._evict_sessions(self.is_revoked)
        self.refresh_session_rights()
        return {"covers_other_names": True} if covers_other_names else None

    def _set_mode(self, mode: str) -> None:
        if mode not in list(Mode):
            raise ConfigurationError(f"permissions are {', '.join(Mode)}, not {mode!r}")
        if mode == Mode.ON != self.mode:
            unowned = sum(session.id not in self.owners for session in self._sessions)
            if unowned:
                raise StrangersError(
                    f"{unowned} sessions are not known to be anybody's: their clients show no certificate, or have "
                    "not been heard since permissions were first spoken of"
                )
            # A user who has any right keeps all sessions, because releasing something requires no right.
            self._evict_sessions(lambda owner: not is_superuser(owner.name) and owner.name not in self.grants)
        self.mode = mode
        self.refusals.clear()
        self.refresh_session_rights()

    def _end_session(self, session_id: int) -> None:
        """Evict a session: leaders stop responding to its client, so that the session expires.

        Waiting for the expiry lets the client notice the loss before the session's locks are released.
        """
        if type(session_id) is not int:
            raise ConfigurationError(f"a session has a number, not {session_id!r:.50}")
        # A session that has already ended is not an error, because an administrator who got no response retries the
        # command.
        if self._sessions.get(session_id) is not None:
            # Snapshots store the eviction flag with the session's owner, so the session needs an owner entry.
            self.owners.setdefault(session_id, UNKNOWN_CALLER)
            self.evicted_sessions.add(session_id)

    def _set_quota(self, kind: str, name: str, *numbers: int) -> None:
        """Set the quota of a user or a path, or remove the quota if all limits are zero."""
        quota = validate_quota(kind, name, numbers)
        if kind == PATH_QUOTA_SCOPE:
            name = _validate_path(name)
        elif name:
            name = _validate_user_name(name)
        team = quota_key(kind, name)
        others = {each: held for each, held in self.quotas.items() if each != team}
        if any(quota) and len(others) >= QUOTAS_MAX:
            raise ConfigurationError(f"there are {QUOTAS_MAX} quotas already: remove one first")
        self.quotas = {**others, team: quota} if any(quota) else others

    def _show_quotas(self) -> dict[str, dict[str, list[int]]]:
        return {"quotas": {team: list(quota) for team, quota in self.quotas.items()}}

    def _show_permissions(self) -> JsonObject:
        found = {"mode": self.mode, "grants": self.grants, "revoked": self.revoked_user_by_serial}
        if self.earlier_revoked_users_by_serial:
            found["revoked_earlier"] = self.earlier_revoked_users_by_serial
        return {**found, "etcd_stays_closed": True} if self.etcd_stays_closed else found

    def _show_audit_log(self) -> JsonObject:
        return {"mode": self.mode, "acts": self.admin_history}

    def _ignore_audit_only_command(self, *_arguments: str | int) -> None:
        """Do nothing, for an admin command that the log records only for auditing.

        The server performs such a command itself, outside the state machine, once the command is in the log.
        """

    def turn_permissions_off(self) -> None:
        """Turn permissions off in the initial state of a new cluster, leaving grants and revocations in place."""
        self.mode = Mode.OFF.value
        self.refresh_session_rights()

    # -- snapshots ---------------------------------------------------------------------------------------------------

    def snapshot(self) -> SnapshotParts:
        """Return the state as snapshot parts: a header, followed by parts that list the owners of sessions."""
        owners = self.owners.copy()
        left = self.evicted_sessions.copy()
        # Each session has four fields: its id, its owner, the serial number of the owner's certificate, and whether the
        # session is evicted.
        rows = ((session_id, *owner, session_id in left) for session_id, owner in owners.items())
        parts = iter(lambda: [each for row in islice(rows, _SESSIONS_PER_PART) for each in row], [])
        quotas = self._show_quotas()["quotas"]
        # The header ends with four optional fields. Empty fields at the end are omitted.
        serials = sorted(self.serials_revoked_for_other_names)
        later = [quotas, self.etcd_stays_closed, self.earlier_revoked_users_by_serial, serials]
        while later and not later[-1]:  # the stored and hashed form has no empty fields at its end
            later.pop()
        return chain([[self.mode, self.grants, self.revoked_user_by_serial, self.admin_history, *later]], parts)

    def restore(self, parts: SnapshotParts) -> None:
        """Load the state from the parts that `snapshot` returned. The sessions must already be restored."""
        rows = iter(parts)
        self.mode, self.grants, self.revoked_user_by_serial, self.admin_history, *later = next(rows)
        self.quotas = {team: Quota(*numbers) for team, numbers in later[0].items()} if later else {}
        self.etcd_stays_closed = len(later) > 1 and later[1]
        self.earlier_revoked_users_by_serial = later[2] if len(later) > 2 else {}
        self.serials_revoked_for_other_names = frozenset(later[3] if len(later) > 3 else ())
        for part in rows:
            fields = iter(part)
            for session_id, name, serial, is_left in zip(*[fields] * 4, strict=True):
                self.owners[session_id] = Caller(name, serial)
                if is_left:
                    self.evicted_sessions.add(session_id)
        self.is_used = True
        self.refresh_session_rights()


def count_rules_in_snapshot(header: list[Any]) -> Counter[str]:
    """Count the rules in the first snapshot part of the access state. Any mode but OFF counts as a permission."""
    mode, grants, revoked, _history, *later = header
    return Counter(
        {
            "permissions": sum(map(len, grants.values())) + (mode != Mode.OFF),
            "revoked certificates": len(revoked),
            "quotas": len(later[0]) if later else 0,
        }
    )


class StrangersError(ConfigurationError):
    """Permissions cannot be turned on yet, because some sessions have no known owner."""


NAME_BYTES_MAX: Final = 200


def _validate_user_name(user: str) -> str:
    if type(user) is not str or not user or len(user.encode()) > NAME_BYTES_MAX:
        raise ConfigurationError(f"a user's name is a text of 1 to {NAME_BYTES_MAX} bytes, not {user!r:.50}")
    return qualified_user_name(user)


PATH_BYTES_MAX: Final = 512


def _validate_path(path: str) -> str:
    if type(path) is not str or len(path.encode()) > PATH_BYTES_MAX:
        raise ConfigurationError(f"a path is a text of at most {PATH_BYTES_MAX} bytes, not {path!r:.50}")
    return path.rstrip("/")


SERIAL_LENGTH_MAX: Final = 40  # hexadecimal digits; a certificate's serial number has at most 20 bytes


def _validate_serial(serial: str) -> str:
    plain = normalize_serial(serial) if type(serial) is str else ""
    if not 0 < len(plain) <= SERIAL_LENGTH_MAX or not set(plain) <= set("0123456789abcdef"):
        raise ConfigurationError(f"the number of a certificate is in hexadecimal, as 4f2a; not {serial!r:.50}")
    return plain


ADMIN_COMMAND_HANDLERS: dict[str, Callable[..., JsonObject | None]] = {
    AdminCommand.GRANT: AccessMachine._grant,
    AdminCommand.REVOKE: AccessMachine._revoke,
    AdminCommand.REVOKE_CERTIFICATE: AccessMachine._revoke_certificate,
    AdminCommand.MODE: AccessMachine._set_mode,
    AdminCommand.SHOW: AccessMachine._show_permissions,
    AdminCommand.LOG: AccessMachine._show_audit_log,
    AdminCommand.END_SESSION: AccessMachine._end_session,
    AdminCommand.QUOTA: AccessMachine._set_quota,
    AdminCommand.QUOTAS: AccessMachine._show_quotas,
    AdminCommand.OPEN_ETCD: AccessMachine._open_etcd_to_all,
    AdminCommand.MEMBERS: AccessMachine._ignore_audit_only_command,
    AdminCommand.BACKUP: AccessMachine._ignore_audit_only_command,
}
