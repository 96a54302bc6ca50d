"""Resolves the target of a command: either server addresses, or the process that serves a shared directory."""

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
"""The members to connect to, and the client's keyword argument for reaching them (`tls` or `transport`)."""


def named(options: Namespace) -> str:
    """Return the server addresses or the directory that the user gave to the command.

    Raises:
        SettingError: If the user gave neither.
    """
    given: str = getattr(options, "addresses", None) or options.members
    if not given:
        how = f"copycat {options.command.name}" if hasattr(options, "addresses") else "--members"
        raise SettingError(
            f"name the members: {how} host:port,..., or COPYCAT_MEMBERS in the environment; or a directory that "
            "programs share"
        )
    return given


def reached(options: Namespace) -> AbstractAsyncContextManager[Way]:
    """Return a context manager that yields the members and client arguments for the command's target.

    If the target is a shared directory, this process keeps the directory open within the context, and serves it if no
    other process does.
    """
    place = place_named(named(options))
    if isinstance(place, Servers):
        return nullcontext(servers_of(named(options), options.tls))
    # Imported lazily, because it loads the whole server.
    from copycat.cli.guest import sharing
    from copycat.io.transport.tcp import TcpTransport

    return sharing(place.path, TcpTransport(tls=options.tls), options.resources)


def servers_of(named: str, tls: TlsSource | None) -> Way:
    """Return the members and client arguments for `target`, without opening a directory.

    Args:
        target: Server addresses, or any location that `copycat.open` accepts.

    Raises:
        SettingError: If `target` is invalid.
        ConnectError: If `target` is a directory that no process has open, or that its process does not share.
    """
    place = place_named(named)
    if isinstance(place, Servers):
        return members_of(named, "and there is no such directory"), {"tls": place.tls or tls}
    from copycat.cli.guest import holder_of_shared  # imported lazily: it loads the whole server
    from copycat.io.transport.tcp import TcpTransport

    return holder_of_shared(place.path, TcpTransport(tls=tls))


def members_of(named: str, nor: str = "") -> tuple[Member, ...]:
    """Parse a list of server addresses into members.

    Args:
        error_suffix: Text to append to the error message if the addresses cannot be parsed.

    Raises:
        SettingError: If `target` is malformed, is a directory, or includes a namespace.
    """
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
    """Parse a location as `copycat.open` does, but also accept server addresses without `copycat://`.

    Text without a scheme means a directory if that directory exists, and server addresses otherwise.
    """
    try:
        if "://" in named:
            return place_of(named)
        directory = directory_of(named)
    except ConfigurationError as error:
        raise SettingError(str(error)) from None
    return DataDirectory(directory) if os.path.isdir(directory) else Servers(named)
