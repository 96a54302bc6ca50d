"""Resolves the target of a command: either server addresses, or the process that serves a shared directory."""

import os
import sys
from argparse import Namespace
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any

from copycat.cli.command import SettingError
from copycat.errors import ConfigurationError, StorageError
from copycat.io.transport.transport import TlsSource
from copycat.raft.protocol.members import Member, parse_servers
from copycat.util.place import URL_SCHEME, DataDirectory, Servers, has_drive, parse_directory, parse_location

ConnectionInfo = tuple[tuple[Member, ...], dict[str, Any]]
"""The members to connect to, and the client's keyword argument for reaching them (`tls` or `transport`)."""


class EmptyFolderError(StorageError):
    """The command's target is a folder that holds no cluster's data."""


def require_cluster_location(options: Namespace) -> str:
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


def resolve_prefix_argument(options: Namespace) -> None:
    """Set `options.prefix` for a command whose arguments are `[MEMBERS] [PREFIX]`.

    A single argument is the prefix if the setting `members` is given, and the location otherwise.
    """
    if options.members and options.prefix is None:
        options.addresses, options.prefix = None, options.addresses
        if options.prefix and os.path.isdir(options.prefix):
            print(
                f"{options.prefix!r} is read as a prefix of paths, because --members or COPYCAT_MEMBERS names the "
                "cluster. If you mean the directory, pass it with --members",
                file=sys.stderr,
            )
    options.prefix = options.prefix or ""


def open_cluster_location(
    options: Namespace, *, may_begin: bool = False
) -> AbstractAsyncContextManager[ConnectionInfo]:
    """Return a context manager that yields the members and client arguments for the command's target.

    If the target is a shared directory, this process keeps the directory open within the context, and serves it if no
    other process does. A folder without data becomes a new cluster only with `may_begin`, which is for commands that
    add something.
    """
    location = parse_cluster_location(require_cluster_location(options))
    if isinstance(location, Servers):
        return nullcontext(resolve_servers(require_cluster_location(options), options.tls))
    # Imported lazily, because it loads the whole server.
    from copycat.cli.shared_directory import open_shared_directory
    from copycat.io.transport.tcp import TcpTransport

    return open_shared_directory(location.path, TcpTransport(tls=options.tls), options.resources, may_begin=may_begin)


def resolve_servers(target: str, tls: TlsSource | None) -> ConnectionInfo:
    """Return the members and client arguments for `target`, without opening a directory.

    Args:
        target: Server addresses, or any location that `copycat.open` accepts.

    Raises:
        SettingError: If `target` is invalid.
        ConnectError: If `target` is a directory that no process has open, or that its process does not share.
    """
    location = parse_cluster_location(target)
    if isinstance(location, Servers):
        return parse_member_addresses(target, "and there is no such directory"), {"tls": location.tls or tls}
    from copycat.cli.shared_directory import find_serving_process  # imported lazily: it loads the whole server
    from copycat.io.transport.tcp import TcpTransport

    return find_serving_process(location.path, TcpTransport(tls=tls))


def parse_member_addresses(target: str, error_suffix: str = "") -> tuple[Member, ...]:
    """Parse a list of server addresses into members.

    Args:
        error_suffix: Text to append to the error message if the addresses cannot be parsed.

    Raises:
        SettingError: If `target` is malformed, is a directory, or includes a namespace.
    """
    location = parse_cluster_location(target)
    if isinstance(location, DataDirectory):
        raise SettingError(f"{target!r} is a directory: name the servers as host:port,...")
    if location.namespace:
        raise SettingError(
            f"{target!r} names a namespace, and commands see the whole cluster: write "
            f"{URL_SCHEME + location.members!r}, and begin paths with {location.namespace + '/'!r}"
        )
    try:
        return parse_servers(location.members)
    except ConfigurationError as error:
        raise SettingError(", ".join(filter(None, [str(error), error_suffix]))) from None


def parse_cluster_location(target: str) -> DataDirectory | Servers:
    """Parse a location as `copycat.open` does, but also accept server addresses without `copycat://`.

    Text without a scheme means a directory if that directory exists, and server addresses otherwise.
    """
    try:
        if "://" in target:
            return parse_location(target)
        directory = parse_directory(target)
    except ConfigurationError as error:
        raise SettingError(str(error)) from None
    if os.path.isdir(directory):
        return DataDirectory(directory)
    if has_drive(directory):
        raise SettingError(f"{target} is not an address, and there is no such directory")
    return Servers(target)
