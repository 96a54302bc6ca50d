"""A certificate authority that issues certificates for members and users.

Python's standard library can use certificates but cannot sign them. This is the only module that needs the
`cryptography` package.

Source: RFC 5280 §4.2.
"""

import os
from dataclasses import dataclass
from datetime import datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from copycat.errors import ConfigurationError
from copycat.io.transport.tls import PEM_FORM_ADVICE
from copycat.io.transport.transport import CA_NAME_PREFIX, CLOCK_SKEW_ALLOWANCE_SECONDS, Role, principal_uri
from copycat.util import system

KEY_FILE = "ca.key"
CERTIFICATE_FILE = "ca.crt"
CA_VALIDITY_DAYS = 3650
CERTIFICATE_VALIDITY_DAYS = 730


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    """The certificate authority (CA) that all members and users of a cluster trust.

    The certificates that it issues are valid from the given `now`, and never outlast the CA's own certificate.
    """

    key: CertificateIssuerPrivateKeyTypes
    certificate: x509.Certificate

    @classmethod
    def new(cls, now: datetime) -> "CertificateAuthority":
        """Create a self-signed CA that is valid for ten years."""
        key = ec.generate_private_key(ec.SECP256R1())
        # A CA that replaces another CA needs a different name.
        name = _common_name(f"{CA_NAME_PREFIX}{os.urandom(4).hex()}")
        builder = (
            _certificate_builder(name, name, key.public_key(), now, now + timedelta(days=CA_VALIDITY_DAYS))
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        )
        return cls(key, builder.sign(key, hashes.SHA256()))

    @classmethod
    def read(cls, directory: Path) -> "CertificateAuthority":
        """Load the CA's key and certificate from `directory`.

        Raises:
            ConfigurationError: If the files cannot be read, are invalid, or do not match.
        """
        try:
            key = load_pem_private_key((directory / KEY_FILE).read_bytes(), password=None)
            certificate = x509.load_pem_x509_certificate((directory / CERTIFICATE_FILE).read_bytes())
        except OSError as error:
            raise ConfigurationError(f"{error.filename} cannot be read: {error.strerror}") from error
        except TypeError as error:  # the key is encrypted
            raise ConfigurationError(f"{directory} has no usable CA: {error}") from error
        except ValueError as error:
            raise ConfigurationError(
                f"{directory} has no usable CA: {KEY_FILE} or {CERTIFICATE_FILE} is not PEM. {PEM_FORM_ADVICE}"
            ) from error
        if key.public_key() != certificate.public_key():
            raise ConfigurationError(f"{directory}: {KEY_FILE} is not the key of {CERTIFICATE_FILE}")
        return cls(key, certificate)  # type: ignore[arg-type]  # a CA's key is a signing key

    def write(self, directory: Path) -> None:
        """Write the CA's certificate and key to `directory`.

        The key is written last, because its presence means that the CA exists.
        """
        write_private_file(directory / CERTIFICATE_FILE, self.certificate.public_bytes(Encoding.PEM))
        write_private_file(directory / KEY_FILE, _private_key_pem(self.key))

    def issue(
        self, role: Role, name: str, now: datetime, days: float = CERTIFICATE_VALIDITY_DAYS, *, host: str = ""
    ) -> bytes:
        """Issue a certificate for a member or a user.

        Args:
            host: The host name or IP address to include, for third-party clients that verify it. If empty, the
                certificate names no host.

        Returns:
            The contents of a PEM file for `tls=`: a new private key, its certificate, and the CA's certificate.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        until = min(now + timedelta(days=days), self.certificate.not_valid_after_utc)
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if role is Role.MEMBER:
            purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
        host_names = [_host_as_general_name(host)] if host else []
        names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(principal_uri(role, name)), *host_names])
        authority_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.certificate.public_key())  # type: ignore[arg-type]  # as above
        certificate = (
            _certificate_builder(
                _common_name(f"{role.value} {name}"), self.certificate.subject, key.public_key(), now, until
            )
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(names, critical=False)
            .add_extension(authority_key_id, critical=False)
            .sign(self.key, hashes.SHA256())
        )
        return _private_key_pem(key) + b"".join(
            each.public_bytes(Encoding.PEM) for each in (certificate, self.certificate)
        )


def read_certificate_host(file: Path) -> str:
    """Return the host named by the certificate in a PEM file that this module issued, or "" if it names no host.

    Raises:
        ConfigurationError: If the file cannot be read or is corrupt.
    """
    try:
        certificate = x509.load_pem_x509_certificates(file.read_bytes())[0]
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except OSError as error:
        raise ConfigurationError(f"{file} cannot be read: {error.strerror}") from error
    except (ValueError, x509.ExtensionNotFound) as error:
        raise ConfigurationError(f"{file} is damaged: remove it, and create it again without --renew") from error
    hosts = (*names.value.get_values_for_type(x509.DNSName), *names.value.get_values_for_type(x509.IPAddress))
    return str(next(iter(hosts), ""))


def write_private_file(path: Path, content: bytes) -> None:
    """Atomically create or replace a file that only its owner can read.

    Raises:
        ConfigurationError: If the file cannot be written.
    """
    new = path.with_name(f"{path.name}.new")
    try:
        new.unlink(missing_ok=True)
        with open(system.open_file(str(new), os.O_WRONLY | os.O_CREAT | os.O_EXCL), "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        system.rename(str(new), str(path))
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be written: {error.strerror}") from error


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, now: datetime, until: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(seconds=CLOCK_SKEW_ALLOWANCE_SECONDS))
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _host_as_general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        pass
    try:
        return x509.DNSName(host.encode("idna").decode())  # the form that TLS clients compare
    except UnicodeError as error:
        raise ConfigurationError(f"{host!r} is not a valid host name: {error}") from None


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])  # the limit in RFC 5280


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _private_key_pem(key: CertificateIssuerPrivateKeyTypes) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
