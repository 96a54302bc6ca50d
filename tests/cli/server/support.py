"""The options of an etcd port, and a socket in place of systemd's."""

import socket
from argparse import ArgumentParser, Namespace
from collections.abc import Mapping

from copycat.cli.command import add_flags, resolve_settings
from copycat.cli.server import SETTINGS


def options(*flags: str, environment: Mapping[str, str] | None = None) -> Namespace:
    """What `copycat server` makes of these."""
    parser = ArgumentParser()
    add_flags(parser, SETTINGS)
    given = parser.parse_args(["--id", "a", "--members", "a=10.0.0.1:5001", "--memory", *flags])
    resolve_settings(SETTINGS, given, command="server", prefix="COPYCAT_", environment=environment or {})
    given.until_eof = False
    return given


def listen(path: str) -> socket.socket:
    """A socket that systemd could have made."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    listener.bind(path)
    listener.settimeout(150)
    return listener
