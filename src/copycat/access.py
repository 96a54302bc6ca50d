"""Management of a cluster's users, rights and quotas, available as `cc.access`."""

from asyncio import get_running_loop
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from types import EllipsisType
from typing import Any, Protocol

from copycat.errors import AuthenticationError, ConfigurationError, PermissionDeniedError
from copycat.raft.protocol.rights import (
    MEMBER_PREFIX,
    PATH_QUOTA_SCOPE,
    USER_PREFIX,
    USER_QUOTA_SCOPE,
    AdminCommand,
    Mode,
    Quota,
    Right,
    base_name,
    is_superuser,
    parse_serial,
    qualified_user_name,
    validate_quota,
)

__all__ = ["Access", "AccessLog", "Grants", "Mode", "Quota", "Record", "Refusal", "Right", "Usage"]

_ALL_RESOURCE_RIGHTS = Right.READ | Right.WRITE | Right.CREATE | Right.LOCK

_ARGUMENT_BYTES_MAX = 1024
"""The size from which the client refuses an argument itself, because a leader ignores a command of over 4 KiB."""


@dataclass(frozen=True, slots=True)
class Grants:
    """The permissions that are currently in force in a cluster.

    Attributes:
        mode: Whether permissions are enforced, only watched, or off.
        users: Each user's rights, by path. The path "" stands for all paths.
        revoked: The owner of each revoked certificate, by serial number. If the same number was revoked for several
            users, this has only the latest.
        revoked_certificates: Every revoked pair of user and serial number.
    """

    mode: Mode
    users: dict[str, dict[str, Right]]
    revoked: dict[str, str]
    revoked_certificates: list[tuple[str, str]] = field(default_factory=list, repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class Record:
    """An admin command in the audit log.

    It has the command's log index and time, the caller's name and certificate serial number, and the command's name
    (`act`) and arguments.
    """

    index: int
    time: datetime
    caller: str
    serial: str
    act: str
    arguments: Sequence[str | int]


@dataclass(frozen=True, slots=True)
class Refusal:
    """A call for which a user lacked the required rights. It was refused if permissions were on.

    Attributes:
        time: When such a call was last made.
        attempt: The attempted admin command, such as "grant red administer", or "" for other calls.
    """

    time: datetime
    caller: str
    rights: Right
    path: str
    attempt: str = ""


@dataclass(frozen=True, slots=True)
class AccessLog:
    """The audit log of a cluster: recent admin commands and refused calls.

    Attributes:
        acts: The latest 1,000 admin commands, oldest first.
        refusals: The latest 1,000 refusals that the leader has seen since it started or the mode was set. If there are
            more, the user with the most refusals loses entries first.
    """

    acts: list[Record]
    refusals: list[Refusal]


@dataclass(frozen=True, slots=True)
class Usage:
    """A quota and its current usage.

    Attributes:
        user: The user whom the quota applies to, "" for all callers without a certificate, or None for a path's quota.
        path: The path that the quota applies to, or None for a user's quota.
        limits: The limits on entries, bytes, sessions and commands per second. 0 means no limit.
        used: The current values of the same four quantities. A quantity that has no limit is reported as 0.
        refusals: How many calls the quota has refused under the current leader.
    """

    user: str | None
    path: str | None
    limits: Quota
    used: Quota
    refusals: int


class AdminClient(Protocol):
    """The part of a client that `Access` needs in order to send admin commands."""

    async def administer(self, act: AdminCommand, *arguments: str | int, timeout: float | None) -> Any: ...


class Access:
    """Manages rights and quotas. Members, `user/admin` and users with Right.ADMINISTER may use it, in any mode.

    Users are identified by their certificates. Paths are cluster-wide, regardless of the Copycat's namespace. A right
    at "orders" also applies at "orders/eu", and a right at "" applies everywhere.

    In addition to its documented errors, every method may raise:

    - PermissionDeniedError, if the caller lacks the right.
    - ConfigurationError, for invalid arguments, or while some member does not support permissions.
    - NoLeaderError, if the command was not executed in time. The message says why.
    - IndeterminateError, if the outcome is unknown, because the answer was lost. Copycat does not resend a command
      that may have been applied, which could undo a later change. Check with `show` or `quotas` before you repeat it.
    """

    def __init__(self, client: AdminClient, timeout: float | None) -> None:
        self._client = client
        self._timeout = timeout

    async def grant(self, user: str, path: str, rights: Right, *, prepare: bool = False) -> None:
        """Add to a user's rights at a path and all paths below it: `grant("ann", "orders", Right.READ)`.

        Args:
            prepare: Whether to store the grant even while permissions are off, when it limits nobody.

        Raises:
            ConfigurationError: While permissions are off, unless `prepare` is true. Call `set_mode("watch")` first.
        """
        began = get_running_loop().time()
        _check_sizes(user, path)
        if not prepare and await self._find_mode() is Mode.OFF:
            raise ConfigurationError(
                "permissions are off, so every user may read and write everything, whatever is granted: first run "
                "`copycat access watch` or `copycat access on`, or store the grant for later with --prepare (in Python "
                "prepare=True)"
            )
        timeout = self._timeout if prepare else self._time_left(began)
        await self._administer(AdminCommand.GRANT, user, path, int(rights), timeout=timeout)

    async def _find_mode(self) -> Mode | None:
        """Return the mode, or None if the caller may not administer.

        Such a caller's command is sent anyway, so that the audit log shows what was attempted.
        """
        try:
            return Mode((await self._administer(AdminCommand.SHOW))["mode"])
        except PermissionDeniedError:
            return None

    def _time_left(self, began: float) -> float | None:
        """Return the timeout for the second request of a call that began at the loop time `began`."""
        return None if self._timeout is None else max(0.0, self._timeout - (get_running_loop().time() - began))

    async def revoke(self, user: str, path: str, rights: Right | None = None) -> None:
        """Revoke rights that were granted at exactly this path. If `rights` is None, revoke all of them.

        From now on, calls that need these rights have no effect. The user's sessions stop getting responses and time
        out, so the user's locks are released only after its programs have noticed the loss. New sessions then replace
        the old ones. All of this holds only while permissions are on.
        """
        timeout = self._timeout
        if rights is None:
            began = get_running_loop().time()
            granted = (await self.show()).users.get(user.removeprefix(USER_PREFIX), {})
            timeout = self._time_left(began)
            # If the user has none, the cluster reports that.
            rights = granted.get(path.rstrip("/"), _ALL_RESOURCE_RIGHTS)
        await self._administer(AdminCommand.REVOKE, user, path, int(rights), timeout=timeout)

    async def revoke_certificate(self, user: str, serial: str) -> None:
        """Revoke a certificate, so that it is refused from now on. This cannot be undone.

        Args:
            user: The name of the user, or the id of the member. The owner's other certificates stay valid.
            serial: The certificate's serial number, in hexadecimal or as `openssl x509` prints it.

        Raises:
            ConfigurationError: If the certificate is known to belong to somebody else.
        """
        digits = parse_serial(serial) if type(serial) is str else serial  # the cluster refuses any other type
        if await self._administer(AdminCommand.REVOKE_CERTIFICATE, user, digits) is None:
            # These errors mean that the caller has revoked its own certificate, or that the cluster is below level 20.
            with suppress(AuthenticationError, PermissionDeniedError, ConfigurationError):
                await self._revoke_for_member_names(user, digits)

    async def _revoke_for_member_names(self, user: str, serial: str) -> None:
        """Repeat a revocation for each name that the certificate of a member with the id `user` may have.

        A leader of release 0.18 can run below level 34. A revocation then holds only for the exact name, and a name
        without a prefix is that of a user, so the call would succeed and leave the certificate valid.
        """
        name = qualified_user_name(user)
        is_user = not name.startswith(MEMBER_PREFIX) and (
            is_superuser(name) or name.removeprefix(USER_PREFIX) in (await self.show()).users
        )
        names = {MEMBER_PREFIX + name.partition("/")[2], MEMBER_PREFIX + base_name(name)} - {name}
        if names and not is_user:
            # The given name comes last, because `Grants.revoked` shows only the latest name of a serial number.
            for each in (*sorted(names), user):
                await self._administer(AdminCommand.REVOKE_CERTIFICATE, each, serial)

    async def set_mode(self, mode: Mode | str) -> None:
        """Set whether permissions are enforced.

        Mode.ON refuses everything that was not granted. Mode.WATCH refuses nothing, but records in `log` what would be
        refused. Mode.OFF allows everything.

        Switching to ON waits until every session has an owner, because clients without certificates would lose all
        access.
        """
        if mode not in list(Mode):
            raise ConfigurationError(f"the mode must be one of {', '.join(Mode)}, not {mode!r}")
        await self._administer(AdminCommand.MODE, str(mode))

    async def set_quota(
        self,
        *,
        user: str | None = None,
        path: str | None = None,
        entries: int | None = None,
        size_bytes: int | None = None,
        sessions: int | None = None,
        commands: int | None = None,
    ) -> None:
        """Set the quota of a user or of a path: `set_quota(user="orders", sessions=50, commands=1000)`.

        This replaces any previous quota of the same user or path. An omitted number means no limit. If all numbers are
        omitted, the quota is removed.

        Args:
            user: The user to limit, or "" for all callers without a certificate, who share one quota. Give either this
                or `path`.
            path: The path to limit, together with all paths below it.
            entries: The maximum number of entries in all resources at the path. Beyond it, commands there raise
                OverloadedError, except those that remove data.
            size_bytes: The maximum size of all resources at the path. It is enforced like `entries`.
            sessions: The maximum number of the user's sessions. Beyond it, `open` raises OverloadedError.
            commands: The maximum average number of commands per second, by the user or at the path.
        """
        if user is None and path is not None:
            kind, name = PATH_QUOTA_SCOPE, path
        elif path is None and user is not None:
            kind, name = USER_QUOTA_SCOPE, user
        else:
            raise ConfigurationError("a quota applies either to a user or to a path: pass exactly one of them")
        numbers = (entries, size_bytes, sessions, commands)
        for number in numbers:
            if number is not None and (type(number) is not int or number < 1):
                raise ConfigurationError(f"the limits of a quota must be positive integers, not {number!r:.50}")
        validate_quota(kind, name, tuple(each or 0 for each in numbers))
        await self._administer(AdminCommand.QUOTA, kind, str(name), *(each or 0 for each in numbers))

    async def quotas(self) -> list[Usage]:
        """Return all quotas and their current usage.

        A user without admin rights gets only the quotas that can refuse its calls: its own, and those at, above and
        below the paths where it has a right.
        """
        found = await self._administer(AdminCommand.QUOTAS)
        return [
            Usage(
                name if kind == USER_QUOTA_SCOPE else None,
                name if kind == PATH_QUOTA_SCOPE else None,
                Quota(*limits),
                Quota(*used),
                refusals,
            )
            for team, limits, used, refusals in found["usage"]
            for kind, _, name in [team.partition("/")]
        ]

    async def show(self) -> Grants:
        """Return the permissions that are currently in force."""
        found = await self._administer(AdminCommand.SHOW)
        users = {
            name.partition("/")[2]: {path: Right(rights) for path, rights in grants.items()}
            for name, grants in found["grants"].items()
        }
        revoked = found["revoked"]
        earlier = found.get("revoked_earlier", {})
        certificates = [(name, serial) for serial, last in revoked.items() for name in (*earlier.get(serial, ()), last)]
        return Grants(Mode(found["mode"]), users, revoked, certificates)

    async def log(self) -> AccessLog:
        """Return the audit log of recent admin commands and refused calls."""
        found = await self._administer(AdminCommand.LOG)
        acts = [Record(index, _to_datetime(at), *who_and_what) for index, at, *who_and_what in found["acts"]]
        refusals = [
            Refusal(_to_datetime(at), name, Right(rights), path, attempt)
            for (at, name, rights, path), attempt in zip(found["refusals"], found["attempts"], strict=True)
        ]
        return AccessLog(acts, refusals)

    async def _administer(
        self, act: AdminCommand, *arguments: str | int, timeout: float | EllipsisType | None = ...
    ) -> Any:
        _check_sizes(*arguments)
        return await self._client.administer(act, *arguments, timeout=self._timeout if timeout is ... else timeout)


def _check_sizes(*arguments: str | int) -> None:
    for each in arguments:
        if isinstance(each, str) and (size := len(each.encode(errors="replace"))) > _ARGUMENT_BYTES_MAX:
            raise ConfigurationError(
                f"{each[:50]!r}... has {size:,} bytes: the limit is 200 bytes for a user name, and 512 for a path"
            )


def _to_datetime(milliseconds: int) -> datetime:
    return datetime.fromtimestamp(milliseconds / 1000, UTC)
