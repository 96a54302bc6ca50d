"""copycat.access without await. `make fix` writes this: see tools/generate/blocking.py."""

from copycat import access
from copycat.access import AccessLog, Grants, Usage
from copycat.blocking.wrapper import Wrapper
from copycat.raft.protocol.rights import Mode, Right


class Access(Wrapper):
    """Manages rights and quotas. Members, `user/admin` and users with Right.ADMINISTER may use it, in any mode.

    Users are named by their certificates. Paths are those of the whole cluster, whatever the namespace of the Copycat.
    A right at "orders" holds at "orders/eu", too, and one at "" everywhere.

    Every method raises, besides what it documents: PermissionDeniedError; ConfigurationError for invalid arguments, and
    while not every member knows permissions; NoLeaderError when it was not done in time, saying why; IndeterminateError
    when the outcome is unknown: then repeat the call.
    """

    _awaited: access.Access

    def grant(self, user: str, path: str, rights: Right) -> None:
        """Give a user rights at a path and all below it, besides those it has: `grant("ann", "orders", Right.READ)`."""
        return self._wait(self._awaited.grant, user, path, rights)

    def revoke(self, user: str, path: str, rights: Right | None = None) -> None:
        """Take away rights that were granted at exactly this path; None: all of them.

        From now on, calls that needed these rights have no effect. The user's sessions get no more answers, and time
        out, so its locks pass on only after its programs have noticed. New sessions take their place.
        """
        return self._wait(self._awaited.revoke, user, path, rights)

    def open_etcd(self) -> None:
        """Let in all clients of etcd again, after the last right at the path "etcd" was revoked: until then, the port
        refuses every client. Raises ConfigurationError while any user has a right there.
        """
        return self._wait(self._awaited.open_etcd)

    def revoke_certificate(self, user: str, serial: str) -> None:
        """Revoke a certificate, by its number in hexadecimal: it is refused from now on.

        A revocation cannot be undone. Until every member runs 0.10 and the level has risen, revoking the same number
        for a second user raises ConfigurationError.

        Args:
            user: whose it is; `member/a` for a member's. Others of the same name stay valid.
        """
        return self._wait(self._awaited.revoke_certificate, user, serial)

    def set_mode(self, mode: Mode | str) -> None:
        """Mode.ON: refuse what was not granted. Mode.WATCH: refuse nothing, and have `log` say what would be.
        Mode.OFF: everything is allowed.

        ON waits until every session has an owner, because clients without certificates would lose everything.
        """
        return self._wait(self._awaited.set_mode, mode)

    def set_quota(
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
        return self._wait(
            self._awaited.set_quota,
            user=user,
            path=path,
            entries=entries,
            size_bytes=size_bytes,
            sessions=sessions,
            commands=commands,
        )

    def quotas(self) -> list[Usage]:
        """All quotas, and how much of each is used. A user who may not administer gets those that can refuse its calls:
        its own, and those at, above and below the paths where it has a right.
        """
        return self._wait(self._awaited.quotas)

    def show(self) -> Grants:
        """Show the permissions in force now."""
        return self._wait(self._awaited.show)

    def log(self) -> AccessLog:
        """Read who did what, and what was refused."""
        return self._wait(self._awaited.log)
