"""The interface of transports: connections that carry opaque frames, many at a time.

The unit is a list of frames, because batches make throughput. Frames that arrive together are handed over together, and
frames sent during one turn of the event loop leave in one write. There is no task, future, queue or timer per frame.

A connection opens with a hello from each side, opaque to the transport. The listener's `accept` answers a hello or
refuses it. The dialler gets a refusal as a `HandshakeError` with the listener's words.

Every object here belongs to the event loop on which it was made, and is only called there.
"""

import enum
import os
import ssl  # gevent warns about modules that import names from it before it is patched
from collections.abc import Callable, Mapping
from typing import Any, Protocol
from urllib.parse import quote, unquote

from msgspec import Struct

from copycat.errors import ConnectError
from copycat.util.address import Address
from copycat.util.data_struct import DataStruct

TlsSource = str | os.PathLike[str] | ssl.SSLContext
"""A PEM file, a directory, or a context that the program has made itself."""

SCHEME = "copycat:"

PRINCIPAL = "copycat.principal"
"""The key, in the ASGI scope of a request, of the caller's Principal; None without a certificate of Copycat's."""


class Role(enum.Enum):
    """The role that a certificate gives its owner; the first part of the name in it."""

    MEMBER = "member"
    USER = "user"


class Principal(Struct, frozen=True):
    """The owner of a certificate: a member of the cluster, by its id, or a user, by name.

    A certificate of Copycat has one URI among its alternative names: `copycat:member/ID` or `copycat:user/NAME`.

    Attributes:
        serial: its number, in hexadecimal.
    """

    role: Role
    name: str
    serial: str

    def is_member(self, member_id: str) -> bool:
        """Whether this is that member. Who was removed comes back under another id: `c` may be `c.2` as well."""
        name, dot, number = member_id.rpartition(".")
        is_again = bool(dot) and number.isdecimal() and name == self.name
        return self.role is Role.MEMBER and (member_id == self.name or is_again)

    def __str__(self) -> str:
        return f"{self.role.value} {self.name!r}"


def uri_of(role: Role, name: str) -> str:
    """Return the name that stands in a certificate of this member or user."""
    return f"{SCHEME}{role.value}/{quote(name, safe='')}"


def principal_of(certificate: Mapping[str, Any] | None) -> Principal | None:
    """Return whom a certificate, as `ssl` describes one that it has verified, belongs to; None when it does not say, or
    names several."""
    if not certificate:
        return None
    names = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
    ours = [value.removeprefix(SCHEME) for value in names if value.startswith(SCHEME)]
    if len(ours) != 1:
        return None
    role, _, name = ours[0].partition("/")
    if role not in (each.value for each in Role) or not name or "/" in name:
        return None
    return Principal(Role(role), unquote(name), certificate["serialNumber"])


class DialError(ConnectError):
    """A dial failed before anything was sent that could matter.

    `reason` is short enough for a list ("connection refused"). `refused` is True only when the host itself
    answered that nothing listens there: evidence that a process is gone, which a timeout or a reset is not.
    """

    def __init__(self, address: Address | str, reason: str, *, refused: bool = False) -> None:
        super().__init__(f"{address}: {reason}", tried={str(address): reason})
        self.reason = reason
        self.refused = refused


def reason_of(error: Exception, address: Address | str) -> str:
    """Explain why `error` came of talking to `address`, for text that has named the address already."""
    return error.reason if isinstance(error, DialError) else str(error).removeprefix(f"{address}: ")


class TransportStatistics(DataStruct, frozen=True, kw_only=True):
    """Counters since the server or transport was made, and the connections open now."""

    connections_open: int = 0
    connections_accepted: int = 0  # by `listen`, after their handshake
    connections_refused: int = 0  # by `accept`, or because there were too many
    connections_dialled: int = 0  # by `connect`, after their handshake
    frames_in: int = 0  # greetings included, both ways
    frames_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    protocol_errors: int = 0  # connections dropped for what they sent, or failed to send in time
    connections_unnamed: int = 0  # open now, without a certificate, where TLS is optional

    def __add__(self, other: "TransportStatistics") -> "TransportStatistics":
        return TransportStatistics(
            **{name: getattr(self, name) + getattr(other, name) for name in self.__struct_fields__}
        )


class Connection(Protocol):
    """One side of an open connection.

    `on_close` callbacks run once, never from inside a call to the connection: with None when either side closed
    in order, else with the error. One added after the end never runs; look at `is_closed` first.
    `on_writable` callbacks run whenever `writable` becomes True again.
    """

    on_close: list[Callable[["Connection", Exception | None], None]]
    on_writable: list[Callable[["Connection"], None]]

    @property
    def principal(self) -> Principal | None:
        """The principal at the other side, for certain; None without TLS, or when it has shown no certificate of
        Copycat's."""

    @property
    def peer_hello(self) -> bytes:
        """The hello the other side sent."""

    @property
    def remote(self) -> str:
        """The other side, for people: the address dialled, or where the caller came from."""

    @property
    def is_closed(self) -> bool:
        """True from the first of `close`, `abort` and the loss of the connection."""

    @property
    def buffered_bytes(self) -> int:
        """Bytes sent here that the operating system has not yet taken."""

    @property
    def writable(self) -> bool:
        """False while the peer reads too slowly. Sending is still allowed, up to the transport's `max_buffered`;
        beyond that the connection is aborted."""

    def send(self, frame: bytes) -> None:
        """Send a frame at the end of this turn of the loop, or at `flush`. Dropped if the connection is closed.

        Raises: TooLargeError if it exceeds the transport's `max_frame`.
        """

    def send_many(self, frames: list[bytes]) -> None:
        """Send all these frames, in order, as `send` would. The list is copied."""

    def send_now(self, frames: list[bytes]) -> None:
        """Send these frames, one at least, and `flush`. Costs less than both, and the loop no further turn."""

    def flush(self) -> None:
        """Write what was sent so far, now, in one write."""

    def pause_reading(self) -> None:
        """Take nothing more from the peer until `resume_reading`, so that it has to wait."""

    def resume_reading(self) -> None:
        """Undo `pause_reading`."""

    def close(self) -> None:
        """Flush, then close in order. No frame is handed over after this call."""

    def abort(self, error: Exception | None = None) -> None:
        """Close at once, dropping what is unsent. `on_close` callbacks get `error`."""


FrameHandler = Callable[[Connection, list[bytes]], None]
"""Called once with all frames that arrived together; the list is the handler's to keep.

It must not wait. If it raises, its connection is aborted and others go on.
"""

Accept = Callable[[bytes, Connection], bytes]
"""Answers a dialler's hello with ours, or raises HandshakeError, whose text the dialler gets to read.

Frames sent on the connection meanwhile leave after our hello.
"""


class Server(Protocol):
    """An open listener and the connections it accepted."""

    @property
    def address(self) -> Address:
        """The address at which it listens; if port 0 was asked for, with the port it was given."""

    def statistics(self) -> TransportStatistics:
        """A snapshot of the counters."""

    async def close(self) -> None:
        """Stop listening and close every connection accepted here. Harmless when repeated."""


class Transport(Protocol):
    """Dials and listens."""

    async def connect(
        self, address: Address, hello: bytes, handler: FrameHandler, *, timeout: float = 5.0
    ) -> Connection:
        """Dial, exchange hellos and return the open connection, all within `timeout` seconds.

        The name is looked up at each call, and that may take longer: who cannot wait so long sets a time of their own.
        `handler` is not called before this returns to the task that awaits it.

        Raises: DialError; HandshakeError with the listener's words if it refused; ClosedError.
        """

    async def listen(self, address: Address, accept: Accept, handler: FrameHandler) -> Server:
        """Listen until the server is closed. Port 0 means any free port.

        Raises: ConfigurationError when the address cannot be used, saying what to do; ClosedError.
        """

    def statistics(self) -> TransportStatistics:
        """A snapshot of the counters of everything this transport made."""

    async def close(self) -> None:
        """Close everything this transport made. Harmless when repeated."""
