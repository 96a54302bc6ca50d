"""The TLS layer between a socket and its connection, and the loading and reloading of certificates.

A `TlsLayer` is the protocol of the socket's transport, and the transport of the `FramedConnection`. It encrypts and
decrypts with `ssl.SSLObject`. asyncio's own TLS support is not used, because it drops clients with an invalid
certificate without giving a reason, has no timeout for silent clients, and uses much more memory per connection.

A listener accepts TLS and plaintext on the same port, and distinguishes them by the client's first byte.

Sources: Python's `ssl`, "Memory BIO Support"; RFC 8446 §5.1, §6.2.
"""

import asyncio
import logging
import re
import ssl
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, Generic, TypeVar, cast

from msgspec import Struct

from copycat.errors import NOT_ALLOWED, AuthenticationError, ConfigurationError, ProtocolError, TransportError
from copycat.io.transport.connection import FramedConnection, describe_error, with_short_reads
from copycat.io.transport.transport import Principal, Role, TlsSource, principal_of
from copycat.util.clock import Clock, SystemClock
from copycat.util.options import at_fault

log = logging.getLogger(__name__)

T = TypeVar("T")

KEY_FILE = "tls.key"
CERTIFICATE_FILE = "tls.crt"
AUTHORITY_FILE = "ca.crt"
OF_MEMBERS: Final = "a key, its own certificate, and that of the CA"
LOOK_SECONDS: Final = 60.0

_CERTIFICATE: Final = re.compile("-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)

DAY_SECONDS = 86_400
DAYS_WARNED = 30

NO_CHECK_TIME = 0x200000
"""The `verify_flags` bit that accepts expired certificates. Source: OpenSSL, x509_vfy.h, X509_V_FLAG_…."""

FIRST_BYTE = b"\x16"
"""The first byte of a TLS handshake, which never starts a plaintext Copycat connection."""

RECORD_BYTES = 16 * 1024
PIECE_BYTES = 64 * 1024
"""The maximum number of bytes that are encrypted at once, because a memory BIO never shrinks after it has grown."""

STEPS_MAX = 8
"""The maximum number of TLS handshake steps that a listener runs per event-loop iteration.

Each step takes up to 0.8 ms, during which no heartbeat can be sent.
"""


class RenewedFiles(Generic[T]):
    """Loads key and certificate files, and reloads them when they change while the process is running.

    `path` is either a PEM file that contains the key, its certificate, and then the trusted CA certificates, or a
    directory that contains them as `tls.key`, `tls.crt` and `ca.crt`.

    Args:
        read: A function that loads the files. It receives the path and its own previous result, or None at first.

    Attributes:
        newest: The result of `read` for the most recent usable files.

    Raises:
        ConfigurationError: If the initial files cannot be used.
    """

    def __init__(self, path: Path, read: Callable[[Path, T | None], T]) -> None:
        self.path = path
        self._read = read
        self._state = _state_of(path)
        self.newest = read(path, None)

    def look(self) -> bool:
        """Reload the files if they have changed, and return whether new files were loaded.

        If the new files cannot be used, a warning is logged and the previous certificate stays in use.
        """
        state = _state_of(self.path)
        if state == self._state:
            return False
        self._state = state
        try:
            self.newest = self._read(self.path, self.newest)
        except ConfigurationError as error:
            log.warning("%s; until that is fixed, the previous certificate is used", error)
            return False
        return True


def load(context: ssl.SSLContext, path: Path) -> None:
    """Load the key, the certificate and the trusted CAs at `path` into `context`.

    Call this inside `translate_certificate_errors`.
    """
    trusted = _trusted(path)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trust the listed CAs even if they are not root CAs
    context.load_cert_chain(*own_files(path), password=no_password)
    context.load_verify_locations(cadata=trusted)


@contextmanager
def explained(path: Path, wanted: str) -> Iterator[None]:
    """Convert errors from loading the certificate files at `path` to a descriptive ConfigurationError.

    Args:
        path: The PEM file or directory.
        expected_contents: A description of what the files must contain, for the error message.
    """
    try:
        yield
    except ssl.SSLError as error:
        raise ConfigurationError(f"{path} cannot be used for TLS: {_what_is_wrong(error, wanted)}") from error
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) and error.strerror else "it is not a text file"
        raise ConfigurationError(
            f"{path} cannot be read for TLS: {reason}; copycat certificates makes such files"
        ) from error


def own_files(path: Path) -> tuple[Path, Path]:
    """Return the paths of the certificate and the private key, given a PEM file or a directory."""
    return (path / CERTIFICATE_FILE, path / KEY_FILE) if path.is_dir() else (path, path)


def _state_of(path: Path) -> list[tuple[int, int]]:
    """Return the modification time and inode of each certificate file, to detect when the files change."""
    state = []
    for file in dict.fromkeys([*own_files(path), path / AUTHORITY_FILE if path.is_dir() else path]):
        try:
            status = file.stat()
            state.append((status.st_mtime_ns, status.st_ino))
        except OSError:
            state.append((0, 0))
    return state


def _trusted(path: Path) -> str:
    """Return the trusted CA certificates at `path` as PEM text.

    Raises:
        ConfigurationError: If there are no CA certificates, or a file is missing from the directory.
        OSError: If a file cannot be read.
    """
    if not path.is_dir():
        certificates = _CERTIFICATE.findall(path.read_text())[1:]
    elif missing := [name for name in (CERTIFICATE_FILE, KEY_FILE, AUTHORITY_FILE) if not (path / name).exists()]:
        raise ConfigurationError(
            f"{path} cannot be read for TLS: it is a directory without {', '.join(missing)}; name a file in it, "
            "such as admin.pem"
        )
    else:
        certificates = _CERTIFICATE.findall((path / AUTHORITY_FILE).read_text())
    if not certificates:
        raise ConfigurationError(
            f"{path} does not say whom to trust: "
            + (f"{AUTHORITY_FILE} holds no certificate" if path.is_dir() else "append the certificate of the CA to it")
        )
    return "\n".join(certificates)


def _what_is_wrong(error: ssl.SSLError, wanted: str) -> str:
    if not isinstance(error, ssl.SSLCertVerificationError):
        reason = f" ({error.reason.lower().replace('_', ' ')})" if error.reason else ""
        return f"it has to hold {wanted}{reason}"
    if "expired" in error.verify_message:
        return f"{error.verify_message}: renew it where ca.key is, with copycat certificates and --renew"
    return error.verify_message


def no_password() -> str:
    """Refuse an encrypted private key, for which `ssl` would otherwise prompt for a password on the terminal."""
    raise ConfigurationError("the key for TLS is encrypted: store it without a password, readable to its owner only")


class Contexts(Struct, frozen=True, kw_only=True):
    """The SSL contexts for new outgoing and incoming connections, and details of this process's certificate.

    Attributes:
        principal: The member or user that the certificate identifies, or None for an application's own SSL context.
        expires_at: The certificate's expiry time in seconds since 1970, or None for an application's own SSL context.
    """

    dialling: ssl.SSLContext
    listening: ssl.SSLContext
    principal: Principal | None = None
    ends_at: int | None = None

    @property
    def last_day(self) -> str | None:
        """The expiry date of this process's certificate, such as 2028-12-31, or None if it is unknown."""
        return None if self.ends_at is None else datetime.fromtimestamp(self.ends_at, UTC).date().isoformat()

    def advice(self, now_ms: int) -> str | None:
        """Return instructions for renewing this process's certificate if it expires soon, and otherwise None."""
        if self.ends_at is None or self.principal is None or not ends_soon(self.ends_at, now_ms):
            return None
        role = self.principal.role.value
        name = self.principal.name
        return (
            f"the certificate of {role} {name} ends on {self.last_day}: renew it where ca.key is, with "
            f"copycat certificates --{role}s {name} --renew"
        )

    def why_ended(self, now_ms: int) -> str | None:
        """Return an explanation if this process's certificate has expired, and otherwise None."""
        if self.ends_at is None or self.ends_at > now_ms / 1000:
            return None
        return f"its certificate ended on {self.last_day}, and whatever checks it refuses the connection"


class Credentials:
    """The TLS key and certificate that identify this process, and the CAs that it trusts, as given by `tls=`.

    Members and users have the same kind of file, because members make outgoing connections too. Host names are not
    verified, because members can move. Instead, the name in the certificate is checked (see `Principal`).

    The files are checked for changes every minute, and new connections use the new certificates, so a renewal needs no
    restart. New files are first tested with an in-memory handshake against themselves, which reveals the certificate's
    owner and expiry time, or any error.

    Attributes:
        contexts: The SSL contexts from the most recent usable files.

    Raises:
        ConfigurationError: If the initial files cannot be used.
    """

    def __init__(self, source: TlsSource, clock: Clock | None = None) -> None:
        self.clock = clock if clock is not None else SystemClock()
        self._files: RenewedFiles[Contexts] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None  # the loop that checks the files
        self._is_closed = False
        if isinstance(source, ssl.SSLContext):
            self.contexts = Contexts(dialling=source, listening=source)
        else:
            with at_fault("tls"):
                self._files = RenewedFiles(Path(source), _read_again)
            self.contexts = self._files.newest

    def keep_up(self) -> None:
        """Check the certificate files every minute on the running loop, until `close`. It is safe to call twice."""
        if self._files is not None and (self._loop is None or self._loop.is_closed()):
            self._loop = asyncio.get_running_loop()
            self._look_again()

    def _look_again(self) -> None:
        if not self._is_closed and self._loop is not None:
            self.look()
            self._loop.call_later(LOOK_SECONDS, self._look_again)

    def close(self) -> None:
        """Stop checking the certificate files for changes."""
        self._is_closed = True

    def look(self) -> None:
        """Reload the certificate files if they have changed, and warn once a day if the certificate expires soon.

        If the new files cannot be used, the reason is logged and the previous certificate stays in use.
        """
        if self._files is None:
            return
        if self._files.look():
            self.contexts = self._files.newest
            log.info("%s was renewed, and is good until %s", self._files.path, self.contexts.last_day)
        now_ms = self.clock.wall_ms()
        advice = self.contexts.advice(now_ms)
        if advice is not None:
            _warn(self._files.path, advice, now_ms)


_warned_ms: Final[dict[Path, int]] = {}
"""The time of the last expiry warning for each certificate file, which many connections may load separately."""


def _warn(path: Path, advice: str, now_ms: int) -> None:
    if now_ms - _warned_ms.get(path, 0) >= DAY_SECONDS * 1000:
        _warned_ms[path] = now_ms
        log.warning("%s: %s", path, advice)


def ends_soon(ends_at: int, now_ms: int) -> bool:
    """Return whether a certificate that expires at `expires_at` (in seconds since 1970) is due for a warning."""
    return ends_at - now_ms / 1000 <= DAYS_WARNED * DAY_SECONDS


def _read_again(path: Path, before: Contexts | None) -> Contexts:
    """Load certificate files, and refuse them if they identify a different principal than the previous files.

    As at startup, a member that has rejoined as `c.2` may use the certificate of `c`.
    """
    found = read(path)
    if before is None or before.principal is None or found.principal is None:
        return found
    is_same = str(found.principal) == str(before.principal)
    if not (is_same or (found.principal.is_member(before.principal.name) and before.principal.role is Role.MEMBER)):
        raise ConfigurationError(
            f"{path} has the certificate of {found.principal} now, and this process is {before.principal}"
        )
    return found


def read(path: Path) -> Contexts:
    """Load a PEM file or a certificate directory into SSL contexts, and test them with an in-memory handshake.

    Raises:
        ConfigurationError: If the files cannot be used. The message explains why.
    """
    dialling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    listening = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    dialling.check_hostname = False
    listening.verify_mode = ssl.CERT_OPTIONAL  # a client without one gets a readable refusal later
    listening.num_tickets = 0  # clients never resume TLS sessions
    with explained(path, OF_MEMBERS):
        for context in (dialling, listening):
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            load(context, path)
        described = _shake_hands(dialling, listening, is_server_verified=False)
        principal = principal_of(described)
        if principal is None:
            raise ConfigurationError(
                f"{path}: the certificate says neither copycat:member/ID nor copycat:user/NAME among its alternative "
                "names: make it with copycat certificates"
            )
        if principal.role is Role.MEMBER:
            _shake_hands(dialling, listening, is_server_verified=True)
    ends_at = int(ssl.cert_time_to_seconds(described["notAfter"]))
    return Contexts(dialling=dialling, listening=listening, principal=principal, ends_at=ends_at)


class ForeignCredentials:
    """TLS credentials for a listener that serves third-party clients, such as browsers and etcd clients.

    Unlike in `Credentials`, the certificate need not identify a Copycat member or user.

    Args:
        request_client_certificate: Whether to request a client certificate from one of the trusted CAs.
        require_client_certificate: Whether to refuse a client that presents no certificate when one is requested.
        protocols: The supported ALPN protocol names, in order of preference. If it is empty, ALPN is not used.

    Attributes:
        context: The SSL context for the listener. Each new connection uses only the most recently loaded files, so a CA
            that has been removed from them is no longer trusted.
        expires_at: The certificate's expiry time, in seconds since 1970.

    Raises:
        ConfigurationError: If the files cannot be used. The message explains why.
    """

    def __init__(self, path: Path, *, asks: bool = True, insists: bool = True, protocols: Sequence[str] = ()) -> None:
        self._asks = asks
        self._asked = ssl.CERT_REQUIRED if insists else ssl.CERT_OPTIONAL
        self._protocols = protocols
        self.ends_at: int | None = None
        self._files = RenewedFiles(path, self._read)
        self.look = self._files.look
        self.context = self._new_context()
        self.context.sni_callback = self._choose  # called for every connection, even without SNI

    def _new_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.verify_mode = self._asked if self._asks else ssl.CERT_NONE
        context.num_tickets = 0  # a resumed session would skip the certificate check
        context.options |= ssl.OP_NO_TICKET
        if self._protocols:
            context.set_alpn_protocols([*self._protocols])
        return context

    def _read(self, path: Path, _before: ssl.SSLContext | None) -> ssl.SSLContext:
        context = self._new_context()
        with explained(path, OF_MEMBERS if self._asks else "a key and its certificate"):
            if self._asks:
                load(context, path)
            else:
                context.load_cert_chain(*own_files(path), password=no_password)
            self.ends_at = _end_of_shown(context)
        return context

    def _choose(self, connection: Any, _name: str | None, _context: ssl.SSLContext) -> None:
        connection.context = self._files.newest


def _end_of_shown(listening: ssl.SSLContext) -> int | None:
    """Return the expiry time of a server context's certificate in seconds since 1970, or None if it is unknown.

    Python parses only certificates that it has verified, so a second in-memory handshake trusts the certificate itself,
    whoever issued it.
    """
    dialling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    dialling.check_hostname = False
    dialling.verify_mode = ssl.CERT_NONE
    shown = _reach(dialling, listening)[0].getpeercert(binary_form=True)
    dialling.verify_mode = ssl.CERT_REQUIRED
    dialling.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | NO_CHECK_TIME
    dialling.load_verify_locations(cadata=shown or b"")
    try:
        described = _reach(dialling, listening)[0].getpeercert() or {}
    except ssl.SSLCertVerificationError:
        return None
    return int(ssl.cert_time_to_seconds(str(described["notAfter"])))


def _reach(dialling: ssl.SSLContext, listening: ssl.SSLContext) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Run an in-memory TLS handshake until the client has the server's certificate, and return (client, server).

    Raises:
        ssl.SSLError: If the handshake fails.
    """
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server = listening.wrap_bio(to_server, to_client, server_side=True)
    client = dialling.wrap_bio(to_client, to_server)
    for side in (client, server, client):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client, server


def _shake_hands(dialling: ssl.SSLContext, listening: ssl.SSLContext, *, is_server_verified: bool) -> dict[str, Any]:
    """Complete an in-memory TLS handshake, and return the client's certificate as parsed by the server side.

    Raises:
        ssl.SSLError: If the handshake fails.
    """
    dialling.verify_mode = ssl.CERT_REQUIRED if is_server_verified else ssl.CERT_NONE
    _, server = _reach(dialling, listening)
    dialling.verify_mode = ssl.CERT_REQUIRED
    with suppress(ssl.SSLWantReadError):
        server.do_handshake()
    return server.getpeercert() or {}


class NotTlsError(ConnectionError):
    """The server closed the connection without responding to the TLS handshake, so it probably does not use TLS."""


class TlsLayer(asyncio.Transport, asyncio.Protocol):
    """The base class for both ends of a TLS connection, which sits between a socket and a `FramedConnection`.

    Args:
        connection: The connection that sends and receives the plaintext.
        uses_principals: Whether certificates must identify a Copycat member or user.
    """

    def __init__(self, above: FramedConnection, *, is_named: bool) -> None:
        super().__init__()
        self._above = above
        self._is_named = is_named
        self.below: asyncio.Transport
        self._tls: ssl.SSLObject | None = None
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._receive: Callable[[bytes], object] = self._shake  # handles incoming bytes in the current stage

    # Transport methods, called by the FramedConnection

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._tls is None:
            self._write_plain(data)
            return
        try:
            if len(data) <= PIECE_BYTES:
                self._tls.write(data)
                self.below.write(self._outgoing.read())
            else:
                for start in range(0, len(data), PIECE_BYTES):
                    self._tls.write(memoryview(data)[start : start + PIECE_BYTES])
                    self.below.write(self._outgoing.read())
        except ssl.SSLError as error:
            self._break_off(error)

    def close(self) -> None:
        if self._tls is not None and not self.below.is_closing():
            try:
                self._tls.unwrap()
            except ssl.SSLError:
                pass  # close_notify was sent; do not wait for the peer's
            self._flush()
        self.below.close()

    def abort(self) -> None:
        self.below.abort()

    def is_closing(self) -> bool:
        return self.below.is_closing()

    def is_reading(self) -> bool:
        return self.below.is_reading()

    def pause_reading(self) -> None:
        self.below.pause_reading()

    def resume_reading(self) -> None:
        self.below.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self.below.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self.below.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self.below.get_extra_info(name, default)

    # Called by a BorrowedSocket, which does its own socket I/O. Both methods can raise ssl.SSLError.

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt `data`, and return the TLS records to write to the socket."""
        cast(ssl.SSLObject, self._tls).write(data)
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes:
        """Consume bytes read from the socket, and return the plaintext of all TLS records that are now complete."""
        self._incoming.write(data)
        read = cast(ssl.SSLObject, self._tls).read
        parts = []
        with suppress(ssl.SSLWantReadError):
            while self._incoming.pending and (part := read(RECORD_BYTES)):  # empty after the peer's close_notify
                parts.append(part)
        return b"".join(parts)

    # Protocol callbacks, called by the socket's transport

    def data_received(self, data: bytes) -> None:
        if not self._above.is_closed:
            self._receive(data)

    def pause_writing(self) -> None:
        self._above.pause_writing()

    def resume_writing(self) -> None:
        self._above.resume_writing()

    def connection_lost(self, exception: Exception | None) -> None:
        self._above.connection_lost(exception)

    # Handshake and record processing

    def _write_plain(self, data: bytes | bytearray | memoryview) -> None:
        """Discard `data`: nothing may be written until it is known whether the peer uses TLS."""

    def _shake(self, data: bytes) -> None:
        """Feed received bytes to the TLS handshake."""
        self._incoming.write(data)
        self._step()

    def _step(self) -> None:
        """Advance the TLS handshake as far as the received data allows."""
        tls = cast(ssl.SSLObject, self._tls)
        try:
            tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
        except ssl.SSLError as error:
            self._break_off(error)
        else:
            self._receive = self._take_in
            if self._is_named:
                self._above.principal = principal_of(tls.getpeercert())
            self._secured()

    def _secured(self) -> None:
        """Send the end of the completed handshake, and decrypt any data that arrived with it."""
        self._flush()
        self._read()

    def _take_in(self, data: bytes) -> None:
        self._incoming.write(data)
        self._read()

    def _read(self) -> None:
        """Decrypt all complete TLS records, and pass their plaintext to the connection in a single call."""
        read = cast(ssl.SSLObject, self._tls).read
        incoming = self._incoming
        parts = []
        try:
            while incoming.pending:
                part = read(RECORD_BYTES)
                if not part:  # the peer sent close_notify
                    self.below.close()
                    break
                parts.append(part)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._break_off(error)
        if parts:
            self._above.data_received(parts[0] if len(parts) == 1 else b"".join(parts))

    def _flush(self) -> None:
        if self._outgoing.pending:
            self.below.write(self._outgoing.read())

    def _break_off(self, error: ssl.SSLError) -> None:
        """Send any pending TLS alert to the peer, and close the connection because of `error`."""
        self._flush()
        self._above.break_off(self._explain(error))

    def _explain(self, error: ssl.SSLError) -> TransportError:
        """Convert an SSL error to a transport error whose message is phrased to follow the peer's name."""
        if isinstance(error, ssl.SSLCertVerificationError):
            return ProtocolError(f"showed a certificate that is not taken: {error.verify_message}")
        if (words := _alert_of(error)) is not None:
            return ProtocolError(f"does not take the certificate of this side: {words}")
        return ProtocolError(describe_error(error))


class DialledTls(TlsLayer):
    """The client end of a TLS connection.

    The `FramedConnection` starts only after the TLS handshake. With `uses_principals`, the server must also have
    presented a member's certificate, so that no other process can read the hello.

    Attributes:
        secured: A future that completes when the connection starts, or fails with AuthenticationError, NotTlsError or
            ssl.SSLError.
    """

    def __init__(self, above: FramedConnection, context: ssl.SSLContext, host: str, *, is_named: bool) -> None:
        super().__init__(above, is_named=is_named)
        self.secured: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        # Whether `connection_made` has been called on the FramedConnection.
        self._is_begun = False
        self._has_heard = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.below = with_short_reads(transport)
        self._step()

    def abandon(self) -> None:
        """Cancel the `secured` future, because the connection attempt has been abandoned."""
        if self.secured.done() and not self.secured.cancelled():
            self.secured.exception()  # so that asyncio does not report it as never retrieved
        self.secured.cancel()

    def _shake(self, data: bytes) -> None:
        self._has_heard = True
        super()._shake(data)

    def _secured(self) -> None:
        principal = self._above.principal
        if self._is_named and (principal is None or principal.role is not Role.MEMBER):
            shown = f"the certificate of {principal}" if principal is not None else "one without a Copycat name"
            self._give_up(
                AuthenticationError(f"{NOT_ALLOWED}the server has to show a member's certificate, not {shown}")
            )
            return
        self._is_begun = True
        self._above.connection_made(self)  # the hello is sent together with the end of the TLS handshake
        if not self.secured.done():
            self.secured.set_result(None)
        super()._secured()

    def _break_off(self, error: ssl.SSLError) -> None:
        if self._is_begun:
            super()._break_off(error)
        else:
            self._flush()
            self._give_up(self._explain(error) if self._is_named else error)

    def _give_up(self, error: Exception) -> None:
        if not self.secured.done():
            self.secured.set_exception(error)
        self.below.close()

    def _explain(self, error: ssl.SSLError) -> TransportError:
        if self._is_named and isinstance(error, ssl.SSLCertVerificationError):
            return AuthenticationError(f"{NOT_ALLOWED}the server's certificate is not taken: {error.verify_message}")
        if self._is_named and (words := _alert_of(error)) is not None:
            return AuthenticationError(f"{NOT_ALLOWED}the server does not take the certificate shown: {words}")
        return ProtocolError(describe_error(error))

    def connection_lost(self, exception: Exception | None) -> None:
        if self._is_begun:
            super().connection_lost(exception)
        elif not self.secured.done():
            self.secured.set_exception(
                exception or ConnectionAbortedError("closed during the handshake of TLS")
                if self._has_heard
                else NotTlsError("hung up on TLS, as a server without it does")
            )


class AcceptedTls(TlsLayer):
    """The server end of a TLS connection.

    The `FramedConnection` starts before the TLS handshake, so that the connection limit and the handshake timeout
    apply.

    Args:
        context: A function that returns the current SSL context.
        limiter: Limits the number of handshake steps per event-loop iteration.
    """

    def __init__(
        self, above: FramedConnection, context: Callable[[], ssl.SSLContext], turnstile: "Turnstile", *, is_named: bool
    ) -> None:
        super().__init__(above, is_named=is_named)
        self._context = context
        self._turnstile = turnstile
        self._is_waiting = False
        self._is_plain = False
        self._receive = self._begin

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.below = with_short_reads(transport)
        self._above.connection_made(self)

    def _begin(self, data: bytes) -> None:
        """Detect from the client's first byte whether it uses TLS or plaintext, and process `data` accordingly.

        Plaintext is passed on, so that the code that reads the hello can accept it or send a readable refusal. With an
        application's own SSL context, TLS is always required.
        """
        if data[:1] == FIRST_BYTE or not self._is_named:
            self._tls = self._context().wrap_bio(self._incoming, self._outgoing, server_side=True)
            self._receive = self._shake
        else:
            self._is_plain = True
            self._receive = self._above.data_received
        self._receive(data)

    def _write_plain(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_plain:
            self.below.write(data)

    def _shake(self, data: bytes) -> None:
        self._incoming.write(data)
        if not self._turnstile.let_through(self._step):
            self.below.pause_reading()
            self._is_waiting = True

    def _step(self) -> None:
        if self._above.is_closed:
            return
        if self._is_waiting:
            self._is_waiting = False
            self.below.resume_reading()
        super()._step()


class Turnstile:
    """Limits the TLS handshake steps per event-loop iteration, and defers the excess to later iterations, in order."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._passed = 0
        self._waiting: deque[Callable[[], None]] = deque()

    def let_through(self, step: Callable[[], None]) -> bool:
        """Run `step` now if the limit allows, or else queue it. Return whether it was run."""
        if self._passed == STEPS_MAX:
            self._waiting.append(step)
            return False
        if not self._passed:
            self._loop.call_soon(self._turn)
        self._passed += 1
        step()
        return True

    def _turn(self) -> None:
        self._passed = 0
        for _ in range(min(STEPS_MAX, len(self._waiting))):
            self.let_through(self._waiting.popleft())


def _alert_of(error: ssl.SSLError) -> str | None:
    """Return the reason if `error` is a TLS alert in which the peer rejected this side's certificate, or else None."""
    reason = error.reason or ""
    if "ALERT" not in reason or not any(word in reason for word in ("CERTIFICATE", "UNKNOWN_CA", "ACCESS_DENIED")):
        return None
    if "UNKNOWN_CA" in reason:
        return "it is of another CA"
    return reason.partition("ALERT_")[2].lower().replace("_", " ")
