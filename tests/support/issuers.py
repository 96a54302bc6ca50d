"""Chains of certificates, as issuers other than `copycat certificates` make them."""

import ssl
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

USAGES = {"server auth": ExtendedKeyUsageOID.SERVER_AUTH, "client auth": ExtendedKeyUsageOID.CLIENT_AUTH}
MEMBER = "copycat:member/a"
ADMIN = "copycat:user/admin"


class Issued:
    """A key and its certificate, which is that of a CA unless it has a URI. `days` is its validity from now."""

    def __init__(
        self,
        name: str,
        parent: "Issued | None" = None,
        *,
        uri: str = "",
        days: tuple[float, float] = (-1, 1000),
        usages: Sequence[str] = (*USAGES,),
        key: Ed25519PrivateKey | None = None,
    ) -> None:
        self.key: Ed25519PrivateKey = key or Ed25519PrivateKey.generate()
        self.subject: x509.Name = x509.Name.from_rfc4514_string(f"CN={name}")
        parent = parent or self
        start, end = (datetime.now(UTC) + timedelta(days=each) for each in days)
        self.last_day = end.date().isoformat()
        public = self.key.public_key()
        extensions: list[x509.ExtensionType] = [
            x509.BasicConstraints(ca=not uri, path_length=None),
            x509.SubjectKeyIdentifier.from_public_key(public),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(parent.key.public_key()),
        ]
        if uri:
            extensions.append(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]))
            extensions.append(x509.ExtendedKeyUsage([USAGES[each] for each in usages if each in USAGES]))
        builder = x509.CertificateBuilder(parent.subject, self.subject, public, x509.random_serial_number(), start, end)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        self.pem = builder.sign(parent.key, None).public_bytes(Encoding.PEM)
        self._key_pem = self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    def write(self, file: Path, *authorities: "Issued") -> Path:
        file.write_bytes(self._key_pem + _join([self, *authorities]))
        return file

    def write_directory(self, directory: Path, presented: Sequence["Issued"], trusted: Sequence["Issued"]) -> Path:
        directory.mkdir(exist_ok=True)
        (directory / "tls.key").write_bytes(self._key_pem)
        (directory / "tls.crt").write_bytes(_join([self, *presented]))
        (directory / "ca.crt").write_bytes(_join(trusted))
        return directory


def _join(certificates: Sequence[Issued]) -> bytes:
    return b"".join(each.pem for each in certificates)


def client_context(file: Path | None, root: Issued) -> ssl.SSLContext:
    """Return a context that presents `file` without validating it, and trusts `root`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(cadata=root.pem.decode())
    if file is not None:
        context.load_cert_chain(file)
    return context
