"""Users of a cluster, and what they may do: `cc.access`."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Protocol

from copycat.errors import ConfigurationError
from copycat.raft.protocol.rights import OF_PATH, OF_USER, USER_PREFIX, Act, Mode, Quota, Right, checked_quota

__all__ = ["Access", "AccessLog", "Grants", "Mode", "Quota", "Record", "Refusal", "Right", "Usage"]

_EVERY = Right.READ | Right.WRITE | Right.CREATE | Right.LOCK


@dataclass(frozen=True, slots=True)
class Grants:
    """The permissions in force: the mode; the rights by user and path, "" for everywhere; the numbers of revoked
    certificates, and whose they were; whether clients of etcd need a right also while no user has one there.

    A number may be revoked for several users. `revoked` has only the latest of them; `revoked_certificates` has every
    pair of user and number.
    """

    mode: Mode
    users: dict[str, dict[str, Right]]
    revoked: dict[str, str]
    etcd_stays_closed: bool = field(default=False, repr=False)  # whose text is that of earlier releases
    revoked_certificates: list[tuple[str, str]] = field(default_factory=list, repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class Record:
    """An act of administration: its log index, its time, the user and the certificate, and what was done."""

    index: int
    time: datetime
    caller: str
    serial: str
    act: str
    arguments: Sequence[str | int]


@dataclass(frozen=True, slots=True)
class Refusal:
    """Something that a user had no right to. With permissions on it was refused; the latest time is kept.

    Attributes:
        attempt: the act of administration, such as "grant red administer"; "" for other calls.
    """

    time: datetime
    caller: str
    rights: Right
    path: str
    attempt: str = ""


@dataclass(frozen=True, slots=True)
class AccessLog:
    """The latest thousand acts, oldest first. The refusals are those that the leader knows of, since it was started or
    the mode was set: the latest thousand, or fewer of a user who has most."""

    acts: list[Record]
    refusals: list[Refusal]


@dataclass(frozen=True, slots=True)
class Usage:
    """A quota, and how much of it is used now.

    Attributes:
        user: whose it is, "" for all callers without a certificate; None for that of a path.
        path: None for that of a user.
        limits: 0 where there is none.
        used: the same four numbers; 0 where nothing is limited.
        refusals: how many calls it has refused under the current leader.
    """

    user: str | None
    path: str | None
    limits: Quota
    used: Quota
    refusals: int


class Administered(Protocol):
    """The client that it goes through."""

    async def administer(self, act: Act, *arguments: str | int, timeout: float | None) -> Any: ...


class Access:
    """Manages rights and quotas. Members, `user/admin` and users with Right.ADMINISTER may use it, in any mode.

    Users are named by their certificates. Paths are those of the whole cluster, whatever the namespace of the Copycat.
    A right at "orders" holds at "orders/eu", too, and one at "" everywhere.

    Every method raises, besides what it documents: PermissionDeniedError; ConfigurationError for invalid arguments, and
    while not every member knows permissions; NoLeaderError when it was not done in time, saying why; IndeterminateError
    when the outcome is unknown: then repeat the call.
    """

    def __init__(self, client: Administered, timeout: float | None) -> None:
        self._client = client
        self._timeout = timeout

    async def grant(self, user: str, path: str, rights: Right) -> None:
        """Give a user rights at a path and all below it, besides those it has: `grant("ann", "orders", Right.READ)`."""
        await self._do(Act.GRANT, user, path, int(rights))

    async def revoke(self, user: str, path: str, rights: Right | None = None) -> None:
        """Take away rights that were granted at exactly this path; None: all of them.

        From now on, calls that needed these rights have no effect. The user's sessions get no more answers, and time
        out, so its locks pass on only after its programs have noticed. New sessions take their place.
        """
        if rights is None:
            granted = (await self.show()).users.get(user.removeprefix(USER_PREFIX), {})
            rights = granted.get(path.rstrip("/"), _EVERY)  # if there are none, the cluster says so
        await self._do(Act.REVOKE, user, path, int(rights))

    async def open_etcd(self) -> None:
        """Let in all clients of etcd again, after the last right at the path "etcd" was revoked: until then, the port
        refuses every client. Raises ConfigurationError while any user has a right there."""
        await self._do(Act.OPEN_ETCD)

    async def revoke_certificate(self, user: str, serial: str) -> None:
        """Revoke a certificate, by its number in hexadecimal: it is refused from now on.

        A revocation cannot be undone. Until every member runs 0.10 and the level has risen, revoking the same number
        for a second user raises ConfigurationError.

        Args:
            user: whose it is; `member/a` for a member's. Others of the same name stay valid.
        """
        await self._do(Act.REVOKE_CERTIFICATE, user, serial)

    async def set_mode(self, mode: Mode | str) -> None:
        """Mode.ON: refuse what was not granted. Mode.WATCH: refuse nothing, and have `log` say what would be.
        Mode.OFF: everything is allowed.

        ON waits until every session has an owner, because clients without certificates would lose everything.
        """
        if mode not in list(Mode):
            raise ConfigurationError(f"the mode is one of {', '.join(Mode)}, not {mode!r}")
        await self._do(Act.MODE, str(mode))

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
        """Limit how much a user, or what is stored at a path and below it, may take: `set_quota(user="orders",
        sessions=50, commands=1000)`. It replaces the former quota of the same user or path.

        Without a number there is no limit; without any, the quota is removed.

        Args:
            user: "" for all callers without a certificate, who share one. Name either this or a path.
            entries: of all resources at the path together. Beyond it, commands there raise OverloadedError, except
                those that remove data.
            size_bytes: of all resources at the path together. Beyond it, commands there raise OverloadedError, except
                those that remove data.
            sessions: of the user. Beyond it, `open` raises OverloadedError.
            commands: a second, on average, of the user or at the path.
        """
        if (user is None) == (path is None):
            raise ConfigurationError("a quota is that of a user, or that of a path: name one of them")
        numbers = (entries, size_bytes, sessions, commands)
        for number in numbers:
            if number is not None and (type(number) is not int or number < 1):
                raise ConfigurationError(f"the numbers of a quota are whole, and from 1 on, not {number!r:.50}")
        kind, name = (OF_PATH, path) if user is None else (OF_USER, user)
        checked_quota(kind, name, tuple(each or 0 for each in numbers))
        await self._do(Act.QUOTA, kind, str(name), *(each or 0 for each in numbers))

    async def quotas(self) -> list[Usage]:
        """All quotas, and how much of each is used. A user who may not administer gets those that can refuse its calls:
        its own, and those at, above and below the paths where it has a right."""
        found = await self._do(Act.QUOTAS)
        return [
            Usage(
                name if kind == OF_USER else None,
                name if kind == OF_PATH else None,
                Quota(*limits),
                Quota(*used),
                refusals,
            )
            for team, limits, used, refusals in found["usage"]
            for kind, _, name in [team.partition("/")]
        ]

    async def show(self) -> Grants:
        """Show the permissions in force now."""
        found = await self._do(Act.SHOW)
        users = {
            name.partition("/")[2]: {path: Right(rights) for path, rights in grants.items()}
            for name, grants in found["grants"].items()
        }
        revoked = found["revoked"]
        earlier = found.get("revoked_earlier", {})
        certificates = [(name, serial) for serial, last in revoked.items() for name in (*earlier.get(serial, ()), last)]
        return Grants(Mode(found["mode"]), users, revoked, found.get("etcd_stays_closed", False), certificates)

    async def log(self) -> AccessLog:
        """Read who did what, and what was refused."""
        found = await self._do(Act.LOG)
        acts = [Record(index, _time(at), *who_and_what) for index, at, *who_and_what in found["acts"]]
        attempts = found.get("attempts") or [""] * len(found["refusals"])  # none from earlier releases
        refusals = [
            Refusal(_time(at), name, Right(rights), path, attempt)
            for (at, name, rights, path), attempt in zip(found["refusals"], attempts, strict=True)
        ]
        return AccessLog(acts, refusals)

    async def _do(self, act: Act, *arguments: str | int) -> Any:
        return await self._client.administer(act, *arguments, timeout=self._timeout)


def _time(milliseconds: int) -> datetime:
    return datetime.fromtimestamp(milliseconds / 1000, UTC)
