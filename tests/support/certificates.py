"""A certificate authority for tests."""

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding

from copycat.cli.authority import CertificateAuthority
from copycat.io.transport.transport import Role


class Certificates:
    """Issues certificates from one CA into a directory: `member("a")` writes a.pem, and `user("b")` writes b.pem."""

    def __init__(self, directory: Path, authority: CertificateAuthority | None = None) -> None:
        self.directory = directory
        self.authority = authority if authority is not None else CertificateAuthority.new(datetime.now(UTC))

    def member(self, name: str, *, days: float = 730, host: str = "") -> Path:
        return self.write(name, Role.MEMBER, days, host)

    def user(self, name: str, *, days: float = 730) -> Path:
        return self.write(name, Role.USER, days)

    def write(self, name: str, role: Role, days: float, host: str = "") -> Path:
        """Write a certificate that expires in `days` days. A negative number gives an expired certificate."""
        began = datetime.now(UTC) - timedelta(days=100)
        file = self.directory / f"{name}.pem"
        file.write_bytes(self.authority.issue(role, name, began, 100 + days, host=host))
        return file

    def context(self, file: Path | None = None) -> ssl.SSLContext:
        """Return a client context that trusts this CA, and presents the certificate `file` without validating it."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(cadata=self.authority_text)
        if file is not None:
            context.load_cert_chain(file)
        return context

    def listening(self, file: Path) -> ssl.SSLContext:
        """Return a server context that trusts this CA, and presents the certificate `file` without validating it."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(file)
        context.load_verify_locations(cadata=self.authority_text)
        context.verify_mode = ssl.CERT_REQUIRED
        return context

    @property
    def authority_text(self) -> str:
        return self.authority.certificate.public_bytes(Encoding.PEM).decode()


def serial_of(file: Path) -> str:
    return str(ssl._ssl._test_decode_cert(str(file))["serialNumber"])  # type: ignore[attr-defined]  # CPython has it
