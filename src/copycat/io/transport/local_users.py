"""Keeps the other users of a host away from a loopback port that has no TLS.

Every user of a host can connect to a loopback port, and without a certificate a caller may do everything. Such a port
would therefore publish data whose directory only one user can read. The kernel knows who owns the caller's socket, so
the port asks once for each connection, and admits only the server's own user and root.

A proxy or a tunnel counts as the user who runs it. A caller whose user is unknown is refused.
"""

import enum
import errno
import logging
import os
from contextlib import closing
from typing import Any, Final

from copycat.errors import NOT_ALLOWED_MESSAGE_PREFIX, ConfigurationError
from copycat.util.address import Address
from copycat.util.system import sockets

_log = logging.getLogger(__name__)

ROOT_USER: Final = 0
ADVICE: Final = (
    "use TLS at this port, or admit all users with the server's --insecure or COPYCAT_INSECURE=yes (in Python, "
    "insecure=True)"
)

USER_CHECK_SCOPE_KEY: Final = "copycat.user_check"
"""The ASGI scope key of a function that returns `LocalUserCheck.why_refused` for the request's connection.

Only Copycat's own HTTP server sets it.
"""


class LocalUserCheck:
    """Decides whether the user behind a loopback connection is admitted. Use it on one thread, and close it."""

    def __init__(self) -> None:
        self._owners = sockets.SocketOwners()

    def why_refused(self, local: Any, peer: Any) -> str:
        """Return why the caller is refused, or "" if it runs as this process's user or as root.

        Args:
            local: The address of this end of the connection, as `getsockname` returns it.
            peer: The address of the caller's end. Either address is None if the connection is already lost.
        """
        if not sockets.HAS_SOCKET_OWNERS:
            return ""
        try:
            user = self._owners.find_user(peer, local) if local and peer else None
        except OSError as error:  # this may pass, so the text is not that of a refusal, after which a client gives up
            return f"AF_NETLINK does not tell which user calls ({error.strerror}): allow AF_NETLINK; or {ADVICE}"
        own = os.geteuid()
        if user is None:
            caller = "the caller's user is unknown"
        elif user not in (own, ROOT_USER):
            caller = f"the caller is user {user}"
        elif self._owners.is_ambiguous(user):
            caller = f"the server's user namespace shows all other users as {user}, too"
        else:
            return ""
        admitted = "root" if own == ROOT_USER else f"user {own} and root"
        return f"{NOT_ALLOWED_MESSAGE_PREFIX}without TLS, this port admits only {admitted}, and {caller}: {ADVICE}"

    def close(self) -> None:
        """Release the socket for asking the kernel. A later check opens another."""
        self._owners.close()


class Audience(enum.IntEnum):
    """The callers that a port admits without a certificate. Each audience includes the smaller ones."""

    NOBODY = 0
    OWN_USER = 1  # and root
    THIS_HOST = 2
    EVERYONE = 3


def require_user_check(address: Address) -> None:
    """Check that a port at `address` will be able to tell its callers' users, or warn that this system cannot.

    Raises:
        ConfigurationError: If this system should tell users apart, but a sandbox or the kernel does not allow it.
    """
    if not sockets.HAS_SOCKET_OWNERS:
        _log.warning(
            "every user of this host can use %s, because only Linux tells who calls: use TLS to keep others out",
            address,
            extra={"address": str(address), "event": "open_to_all_users"},
        )
        return
    try:
        with closing(sockets.SocketOwners()) as owners:
            owners.probe()
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            return  # listening reports this better, and a check that fails later refuses its caller
        raise ConfigurationError(
            f"refusing to listen on {address} without TLS, because AF_NETLINK does not tell which user calls "
            f"({error.strerror}): allow AF_NETLINK, as in systemd's RestrictAddressFamilies; or {ADVICE}"
        ) from error
