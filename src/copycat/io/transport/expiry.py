"""Finds when a certificate and its CAs expire, and when each of them is due for a warning.

A certificate is useless once its CA has expired, and many issuers sign beyond that date. Nothing in this module decides
whom a port admits.

Python's `ssl` parses only CA certificates, and certificates that it has verified. It checks a signature only in a
handshake. This module therefore runs handshakes in memory.
"""

import ssl
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from msgspec import Struct

from copycat.io.transport.transport import PeerCertificate

DAY_SECONDS: Final = 86_400
EXPIRY_WARNING_DAYS: Final = 30
SHORT_LIFETIME_DAYS_MAX: Final = 100
SHORT_LIFETIME_WARNING_DIVISOR: Final = 12
"""A short-lived certificate is due for a warning in the last twelfth of its lifetime.

Its rotation is late by then: by default, cert-manager rotates with a third left, and Vault Agent with about a tenth.
"""

X509_V_FLAG_NO_CHECK_TIME: Final = 0x200000
"""The bit in `SSLContext.verify_flags` that makes OpenSSL accept expired certificates.

Source: OpenSSL, x509_vfy.h.
"""


class Expiry(Struct, frozen=True, kw_only=True):
    """The expiry of one certificate. Times are in seconds since 1970.

    Attributes:
        valid_from: The start of the validity of a process's own certificate. It is 0 for a CA.
        ca_name: The name of the CA, or None for a process's own certificate.
        is_required: Whether a peer with the same trusted CAs verifies this certificate. It stops at the first trusted
            CA, but other clients may continue to the root.
    """

    expires_at: int
    warns_at: int
    valid_from: int = 0
    ca_name: str | None = None
    is_required: bool = True

    @property
    def date(self) -> str:
        """The last day of validity in UTC, such as 2028-12-31."""
        return datetime.fromtimestamp(self.expires_at, UTC).date().isoformat()


def earliest_expiry(expiries: Iterable[Expiry]) -> Expiry | None:
    """Return the first expiry. In a tie it is that of a CA, because renewing the certificate alone would not help."""
    return min(expiries, key=lambda each: (each.expires_at, each.ca_name is None), default=None)


def due_expiry(expiries: Iterable[Expiry], now_ms: int) -> Expiry | None:
    """Return the first expiry that is due for a warning, or None."""
    return earliest_expiry(each for each in expiries if each.warns_at <= now_ms / 1000)


class _Authority(Struct, frozen=True, kw_only=True):
    pem: str
    fields: PeerCertificate
    is_trusted: bool


def find_expiries(
    own: PeerCertificate,
    presented: Sequence[str],
    trusted: Sequence[str],
    is_signed_by: Callable[[str], object],
    *,
    has_clients_ca: bool = False,
) -> list[Expiry]:
    """Return the expiries of a certificate and of the CAs above it. Unrelated CAs, such as a former CA, do not count.

    Args:
        own: The certificate.
        presented: The CA certificates that are sent with it, as PEM texts.
        trusted: The CA certificates that peers are verified against, as PEM texts.
        is_signed_by: Tests whether `own` can be verified against the given CA alone.
        has_clients_ca: Whether the unrelated CAs are those of the clients. The last of them to expire then counts.
    """
    valid_from = ssl.cert_time_to_seconds(own["notBefore"])
    own_expiry = Expiry(expires_at=_end_time(own), warns_at=_warning_time(own), valid_from=valid_from)
    expiries = [own_expiry]
    remaining = _parse_authorities(presented, trusted)
    issuer = own["issuer"]
    is_required = True
    while candidates := [each for each in remaining if each.fields["subject"] == issuer]:
        remaining = [each for each in remaining if each not in candidates]
        if len(candidates) > 1:
            # A renewed CA often keeps its name. It replaces the former CA only if it has kept the key, too.
            candidates = [each for each in candidates if is_signed_by(each.pem)] or candidates
        # OpenSSL prefers a trusted CA to a presented CA, and a valid CA to an expired CA.
        authority = max(candidates, key=lambda each: (each.is_trusted, _end_time(each.fields)))
        expiries.append(_authority_expiry(authority.fields, own_expiry, is_required=is_required))
        is_required = is_required and not authority.is_trusted
        issuer = authority.fields["issuer"]
    if has_clients_ca and (others := [each.fields for each in remaining if each.is_trusted]):
        expiries.append(_authority_expiry(max(others, key=_end_time), own_expiry, is_required=False))
    return expiries


def _parse_authorities(presented: Sequence[str], trusted: Sequence[str]) -> list[_Authority]:
    authorities = []
    for pem in dict.fromkeys([*presented, *trusted]):
        parser = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        parser.load_verify_locations(cadata=pem)
        if parsed := parser.get_ca_certs():  # empty if the certificate is not that of a CA
            authorities.append(_Authority(pem=pem, fields=parsed[0], is_trusted=pem in trusted))
    return authorities


def _authority_expiry(authority: PeerCertificate, own_expiry: Expiry, *, is_required: bool) -> Expiry:
    expires_at = _end_time(authority)
    warns_at = _warning_time(authority)
    # The next rotation may come too late to replace this CA, so even a short-lived CA gets the full notice.
    if expires_at < own_expiry.warns_at:
        warns_at = expires_at - EXPIRY_WARNING_DAYS * DAY_SECONDS
    subject = dict(attribute for part in authority["subject"] for attribute in part)
    name = subject.get("commonName") or ", ".join(subject.values())
    return Expiry(expires_at=expires_at, warns_at=warns_at, ca_name=name, is_required=is_required)


def _end_time(certificate: PeerCertificate) -> int:
    return ssl.cert_time_to_seconds(certificate["notAfter"])


def _warning_time(certificate: PeerCertificate) -> int:
    end = _end_time(certificate)
    lifetime = end - ssl.cert_time_to_seconds(certificate["notBefore"])
    if lifetime <= SHORT_LIFETIME_DAYS_MAX * DAY_SECONDS:
        return end - lifetime // SHORT_LIFETIME_WARNING_DIVISOR
    return end - EXPIRY_WARNING_DAYS * DAY_SECONDS


def verify_against(load_own: Callable[[ssl.SSLContext], None], anchor: str) -> PeerCertificate | None:
    """Return the parsed certificate if it is `anchor` or descends from it, whatever the date. Otherwise return None.

    Args:
        load_own: Loads the key and the certificate into a context.
        anchor: A certificate as PEM text.
    """
    # A certificate may be valid only for servers, or only for clients.
    for is_server in (True, False):
        dialling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        dialling.check_hostname = False
        dialling.verify_mode = ssl.CERT_NONE
        listening = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        load_own(dialling)
        load_own(listening)
        verifier = dialling if is_server else listening
        verifier.verify_mode = ssl.CERT_REQUIRED
        verifier.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | X509_V_FLAG_NO_CHECK_TIME
        verifier.load_verify_locations(cadata=anchor)
        with suppress(ssl.SSLError):
            client, server = run_in_memory_handshake(dialling, listening)
            return (client if is_server else server).getpeercert()
    return None


def run_in_memory_handshake(dialling: ssl.SSLContext, listening: ssl.SSLContext) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Complete a TLS 1.3 handshake in memory, and return (client, server).

    Raises:
        ssl.SSLError: If the handshake fails.
    """
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server = listening.wrap_bio(to_server, to_client, server_side=True)
    client = dialling.wrap_bio(to_client, to_server)
    for side in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client, server
