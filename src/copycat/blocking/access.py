"""The blocking API of copycat.access. `make fix` writes this: see tools/generate/blocking.py."""

from copycat import access
from copycat.access import AccessLog, Grants, Usage
from copycat.blocking.wrapper import Wrapper
from copycat.raft.protocol.rights import Mode, Right


class Access(Wrapper):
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

    _awaited: access.Access

    def grant(self, user: str, path: str, rights: Right, *, prepare: bool = False) -> None:
        """Add to a user's rights at a path and all paths below it: `grant("ann", "orders", Right.READ)`.

        Args:
            prepare: Whether to store the grant even while permissions are off, when it limits nobody.

        Raises:
            ConfigurationError: While permissions are off, unless `prepare` is true. Call `set_mode("watch")` first.
        """
        return self._wait(self._awaited.grant, user, path, rights, prepare=prepare)

    def revoke(self, user: str, path: str, rights: Right | None = None) -> None:
        """Revoke rights that were granted at exactly this path. If `rights` is None, revoke all of them.

        From now on, calls that need these rights have no effect. The user's sessions stop getting responses and time
        out, so the user's locks are released only after its programs have noticed the loss. New sessions then replace
        the old ones. All of this holds only while permissions are on.
        """
        return self._wait(self._awaited.revoke, user, path, rights)

    def revoke_certificate(self, user: str, serial: str) -> None:
        """Revoke a certificate, so that it is refused from now on. This cannot be undone.

        Args:
            user: The name of the user, or the id of the member. The owner's other certificates stay valid.
            serial: The certificate's serial number, in hexadecimal or as `openssl x509` prints it.

        Raises:
            ConfigurationError: If the certificate is known to belong to somebody else.
        """
        return self._wait(self._awaited.revoke_certificate, user, serial)

    def set_mode(self, mode: Mode | str) -> None:
        """Set whether permissions are enforced.

        Mode.ON refuses everything that was not granted. Mode.WATCH refuses nothing, but records in `log` what would be
        refused. Mode.OFF allows everything.

        Switching to ON waits until every session has an owner, because clients without certificates would lose all
        access.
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
        """Return all quotas and their current usage.

        A user without admin rights gets only the quotas that can refuse its calls: its own, and those at, above and
        below the paths where it has a right.
        """
        return self._wait(self._awaited.quotas)

    def show(self) -> Grants:
        """Return the permissions that are currently in force."""
        return self._wait(self._awaited.show)

    def log(self) -> AccessLog:
        """Return the audit log of recent admin commands and refused calls."""
        return self._wait(self._awaited.log)
