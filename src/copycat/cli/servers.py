"""Servers that a command talks to: those at the given addresses, or the holder of a shared directory."""

import os
from argparse import Namespace
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any

from copycat.cli.command import SettingError
from copycat.errors import ConfigurationError
from copycat.io.transport.transport import TlsSource
from copycat.raft.protocol.members import Member, parse_servers
from copycat.util.place import SCHEME, DataDirectory, Servers, directory_of, place_of

Way = tuple[tuple[Member, ...], dict[str, Any]]
"""Members, and how a client reaches them: its argument `tls`, or `transport`."""


def named(options: Namespace) -> str:
    """The servers that a command was given. Raises SettingError if there are none."""
    given: str = getattr(options, "addresses", None) or options.members
    if not given:
        how = f"copycat {options.command.name}" if hasattr(options, "addresses") else "--members"
        raise SettingError(
            f"name the members: {how} host:port,..., or COPYCAT_MEMBERS in the environment; or a directory that "
            "programs share"
        )
    return given


def reached(options: Namespace) -> AbstractAsyncContextManager[Way]:
    """Reach the servers of a command as `servers_of` does. Meanwhile this process is one of those that share a
    directory, and holds it if no other does."""
    place = place_named(named(options))
    if isinstance(place, Servers):
        return nullcontext(servers_of(named(options), options.tls))
    from copycat.cli.guest import sharing  # here, for it brings all of a server, which others need not wait for
    from copycat.io.transport.tcp import TcpTransport

    return sharing(place.path, TcpTransport(tls=options.tls), options.resources)


def servers_of(named: str, tls: TlsSource | None) -> Way:
    """The members that are named.

    Args:
        named: addresses, or what `copycat.open` takes. Raises SettingError for neither; ConnectError for a directory
            that no process has open, or one that does not share it.
    """
    place = place_named(named)
    if isinstance(place, Servers):
        return members_of(named, "nor is there such a directory"), {"tls": place.tls or tls}
    from copycat.cli.guest import holder_of_shared  # likewise
    from copycat.io.transport.tcp import TcpTransport

    return holder_of_shared(place.path, TcpTransport(tls=tls))


def members_of(named: str, nor: str = "") -> tuple[Member, ...]:
    """The members at these addresses. Raises SettingError that says what is wrong, and `nor` what else it is."""
    place = place_named(named)
    if isinstance(place, DataDirectory):
        raise SettingError(f"{named!r} is a directory: name the servers as host:port,...")
    if place.namespace:
        raise SettingError(
            f"{named!r} names a namespace, and commands see the whole cluster: write {SCHEME + place.members!r}, and "
            f"begin paths with {place.namespace + '/'!r}"
        )
    try:
        return parse_servers(place.members)
    except ConfigurationError as error:
        raise SettingError(", ".join(filter(None, [str(error), nor]))) from None


def place_named(named: str) -> DataDirectory | Servers:
    """Read what `copycat.open` takes, and addresses without copycat://, unless there is a directory of that name."""
    try:
        if "://" in named:
            return place_of(named)
        directory = directory_of(named)
    except ConfigurationError as error:
        raise SettingError(str(error)) from None
    return DataDirectory(directory) if os.path.isdir(directory) else Servers(named)
