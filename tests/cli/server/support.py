"""The options of an etcd port, and a socket in place of systemd's."""

import socket
from argparse import ArgumentParser, Namespace
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from copycat.cli import authority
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


def issue_without_copycat_name(certificates, name):
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    ca = certificates.authority
    builder = authority._certificate_builder(
        authority._common_name(name), ca.certificate.subject, key.public_key(), now, now + timedelta(days=1)
    )
    file = certificates.directory / f"{name}.pem"
    file.write_bytes(authority._private_key_pem(key) + builder.sign(ca.key, hashes.SHA256()).public_bytes(Encoding.PEM))
    return file
