"""Accepts the connections of an HTTP port, and enforces its limits.

uvicorn parses HTTP/1.1 and runs the application, but it does not bound the size of headers, the time to send a request,
the number of pipelined requests or the number of connections. An `HttpListener` therefore accepts the sockets itself,
so that a connection counts from before its TLS handshake. An `HttpConnection` sits between each socket and uvicorn. It
passes the input on in small chunks, and tracks the parser's progress.

Time limits apply only while the server waits for the client. A response may take any length of time, as an etcd watch
does.

Source: RFC 9112, "HTTP/1.1", §7.1, §9.3 and §9.5; RFC 6585, §5.
"""

import asyncio
import inspect
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from http import HTTPStatus
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Protocol

from copycat.errors import ConfigurationError
from copycat.io.http import (
    BYTES_TO_RESET_REQUEST_TIMEOUT,
    HEADER_BYTES_MAX,
    REQUEST_TIMEOUT_SECONDS,
    SEND_TIMEOUT_SECONDS,
    TEXT_CONTENT_TYPE,
    Application,
    Message,
    Receive,
    Scope,
    Send,
)
from copycat.io.transport.connection import describe_error
from copycat.io.transport.group import DROPPED_CONNECTION_LOG_INTERVAL_SECONDS
from copycat.io.transport.local_users import USER_CHECK_SCOPE_KEY, LocalUserCheck
from copycat.io.transport.tcp import enable_keep_alive
from copycat.io.transport.transport import (
    CERTIFICATE_SCOPE_KEY,
    PRINCIPAL_SCOPE_KEY,
    principal_from_certificate,
)
from copycat.util.extras import missing_package_message
from copycat.util.open_files import is_short_of_descriptors
from copycat.util.tasks import TaskOwner

if TYPE_CHECKING:
    import uvicorn
    from uvicorn.protocols.http.h11_impl import RequestResponseCycle

_log = logging.getLogger(__name__)

TESTED_UVICORN_VERSIONS: Final = "uvicorn>=0.30,<0.60"

TIMEOUT_CHECK_SECONDS: Final = 1.0
"""How often the time limits of all connections are checked. A timer for each request would slow every request."""

ACCEPTS_PER_ITERATION_MAX: Final = 16
"""The maximum number of connections accepted per event-loop iteration, so that a burst does not delay requests."""

PARSE_CHUNK_BYTES: Final = 4 << 10
"""The maximum number of bytes passed to the HTTP parser at a time.

Input that the parser has buffered behind a complete request does not count towards the next request's header limit.
"""

UNPARSED_BYTES_MAX: Final = 64 << 10
"""Reading from the socket pauses when more than this many bytes are waiting to be parsed.

Below this limit, reading continues so that a disconnect is noticed.
"""

HTTP2_PREFACE_START: Final = b"PRI * HTTP/2"


class Http2Protocol(Protocol):
    """The interface of the protocol object that handles an HTTP/2 connection. It enforces its own request limits."""

    @property
    def is_established(self) -> bool:
        """Whether the client has completed the HTTP/2 handshake. Until then, the request timeout applies."""

    @property
    def is_busy(self) -> bool:
        """Whether a request is in flight."""

    def data_received(self, data: bytes) -> None:
        """Handle bytes from the client. The other methods of `asyncio.Protocol` are also called."""


Http2ProtocolFactory = Callable[[Scope, set[Any]], Http2Protocol]
"""A factory for the protocol object of an HTTP/2 connection.

It receives the scope items that identify the caller, and uvicorn's set of connections, in which the protocol stays
while it is open. Like uvicorn's own protocols, it needs a `transport` attribute, and a `shutdown` method that closes
the connection once all requests have completed.
"""


class HttpListener:
    """Accepts HTTP connections between `start` and `close`. Use it on one event loop only.

    At the connection limit, a new connection replaces the connection that has waited longest for its client, so that
    idle connections cannot lock out a health check. A new connection is refused only if every open connection has a
    request in flight.

    Args:
        sockets: The listening sockets.
        server: The `uvicorn.Server` whose application handles the requests. It does not listen on any socket itself.
        tls: A function that returns the current TLS context, or None for plain HTTP.
        http2_factory: Creates the protocol for an HTTP/2 client. If None, HTTP/2 is treated as an invalid request.
        connections_max: The maximum number of open connections.
    """

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        server: "uvicorn.Server",
        *,
        tls: Callable[[], ssl.SSLContext] | None,
        http2_factory: Http2ProtocolFactory | None,
        connections_max: int,
    ) -> None:
        self.server = server
        self.http1_protocol_class = _instrument_protocol(server.config.http_protocol_class)
        self.http2_factory = http2_factory
        self.connections: set[HttpConnection] = set()
        self.users = LocalUserCheck()
        self._sockets = sockets
        self._port_description = f"port {sockets[0].getsockname()[1]}"
        self._tls = tls
        self._connections_max = connections_max
        self._tasks = TaskOwner("http-handshake")
        self._timeout_check_timer: asyncio.TimerHandle | None = None
        self._last_warning_time = -inf

    def start(self) -> None:
        """Start accepting connections and enforcing their timeouts."""
        for each in self._sockets:
            each.setblocking(False)
        self._check_timeouts()

    def close(self) -> None:
        """Close the listening sockets, and the connections that have sent nothing yet."""
        if self._timeout_check_timer is not None:
            self._timeout_check_timer.cancel()
        for each in self._sockets:
            asyncio.get_running_loop().remove_reader(each.fileno())
            each.close()
        for connection in list(self.connections):
            if connection.protocol is None:
                connection.abort()

    def abort_all(self) -> None:
        """Close every connection immediately, discarding unsent data."""
        for connection in list(self.connections):
            connection.abort()

    def _check_timeouts(self) -> None:
        loop = asyncio.get_running_loop()
        self._timeout_check_timer = loop.call_later(TIMEOUT_CHECK_SECONDS, self._check_timeouts)
        for each in self._sockets:
            # Register the socket again, because `_accept` unregisters it after an error.
            loop.add_reader(each.fileno(), self._accept, each)
        now = loop.time()
        for connection in list(self.connections):
            connection.check_timeouts(now)

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPTS_PER_ITERATION_MAX):
            try:
                accepted, _ = listening.accept()
            except BlockingIOError, ConnectionError:  # a caller may be gone before it is accepted
                return
            except OSError as error:  # the socket stays readable, so the loop would spin
                asyncio.get_running_loop().remove_reader(listening.fileno())
                self._log_rate_limited_warning(f"cannot accept connections: {describe_error(error)}")
                return
            accepted.setblocking(False)
            count = len(self.connections)
            is_full = count >= self._connections_max or is_short_of_descriptors(accepted.fileno(), count)
            if is_full and not self._evict_idle_connection():
                self._refuse_connection(accepted)
                return
            connection = HttpConnection(self, accepted)
            self.connections.add(connection)
            self._tasks.start(connection.open(None if self._tls is None else self._tls()), name="open")
            if is_full:
                return  # the descriptor of the evicted connection is closed in the next iteration

    def _evict_idle_connection(self) -> bool:
        """Close the connection that has waited longest for its client, and return whether there was one."""
        oldest = min(self.connections, key=HttpConnection.waiting_since)
        if oldest.waiting_since() == inf:
            return False
        self._log_rate_limited_warning(f"is at its limit of {len(self.connections)} connections, and closes idle ones")
        oldest.abort()
        return True

    def _refuse_connection(self, accepted: socket.socket) -> None:
        count = len(self.connections)
        self._log_rate_limited_warning(f"is at its limit of {count} connections, and refuses new ones")
        with accepted, suppress(OSError):
            if self._tls is None:
                accepted.send(
                    _encode_error_response(HTTPStatus.SERVICE_UNAVAILABLE, f"too many connections (limit {count})")
                )

    def _log_rate_limited_warning(self, text: str) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._last_warning_time >= DROPPED_CONNECTION_LOG_INTERVAL_SECONDS:
            self._last_warning_time = now
            _log.warning("%s %s: check its clients, and the open-file limit (ulimit -n)", self._port_description, text)


class HttpConnection(asyncio.Protocol):
    """One accepted connection, which enforces limits and forwards its input to the HTTP/1.1 or HTTP/2 protocol.

    Attributes:
        protocol: uvicorn's protocol or an `Http2Protocol`. None until the first bytes identify the HTTP version.
        is_streaming: Whether a streaming response is in progress, such as an etcd watch.
    """

    def __init__(self, listener: HttpListener, accepted: socket.socket) -> None:
        self.protocol: Any = None
        self.is_streaming = False
        self._listener = listener
        self._socket = accepted
        self._loop = asyncio.get_running_loop()
        self._transport: Any = None  # None until the TLS handshake is done
        self._is_tls = False
        self._is_http2 = False
        self._user_refusal: str | None = None  # None until an application asks
        self._unparsed_input = bytearray()
        self._is_reading_paused = False
        # Set while uvicorn waits for the application to consume the buffered input.
        self._is_parsing_paused = False
        self._waiting_for_client_since = self._loop.time()
        # Bytes parsed since the parser last completed the headers, a body chunk or a request.
        self._header_bytes = 0
        self._body_bytes = 0  # parsed since `_waiting_for_client_since`
        self._is_receiving_request = False  # a request has partially arrived
        self._is_receiving_body = False
        self._requests_received = 0  # counts only complete requests
        self._responses_completed = 0
        self._counters_at_last_timeout_check = (0, 0, 0)  # at the last timeout check
        self._stalled_since = inf

    async def open(self, tls: ssl.SSLContext | None) -> None:
        """Hand the socket to the event loop, and do the TLS handshake if there is one."""
        self._is_tls = tls is not None
        # Otherwise the watch of a client whose host has vanished would last forever.
        enable_keep_alive(self._socket)
        try:
            await self._loop.connect_accepted_socket(lambda: self, self._socket, ssl=tls)
        except OSError as error:
            _log.debug("a TLS handshake failed: %r", error)
            # The traceback is a reference cycle with asyncio's TLS protocol, whose buffers take about 300 KB.
            error.__traceback__ = None
            self._listener.connections.discard(self)

    def abort(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        self._listener.connections.discard(self)
        if self._transport is not None:
            self._transport.abort()
            return
        with suppress(OSError):  # the event loop owns the socket, and closes it when the handshake fails
            self._socket.shutdown(socket.SHUT_RDWR)

    def why_user_refused(self) -> str:
        """Return why the caller is neither this process's user nor root, or "". The kernel is asked only once."""
        if self._user_refusal is None:
            info = self._transport.get_extra_info
            self._user_refusal = self._listener.users.why_refused(info("sockname"), info("peername"))
        return self._user_refusal

    # -- time limits ---------------------------------------------------------------------------------------------------

    def waiting_since(self) -> float:
        """Return the time at which the connection started waiting for its client, or infinity if it is not waiting."""
        return self._stalled_since if self._is_busy else self._waiting_for_client_since

    @property
    def _is_busy(self) -> bool:
        if self._is_http2:
            return bool(self.protocol.is_busy)
        # The body of a watch or of a lease keep-alive may stay open for as long as its response does.
        return self._requests_received > self._responses_completed or self._is_parsing_paused or self._is_responding

    @property
    def _is_responding(self) -> bool:
        cycle: RequestResponseCycle | None = None if self.protocol is None else self.protocol.cycle
        return cycle is not None and cycle.response_started and not cycle.response_complete

    def check_timeouts(self, now: float) -> None:
        """Close the connection if its client has exceeded a time limit."""
        if self._transport is None:
            if now - self._waiting_for_client_since > REQUEST_TIMEOUT_SECONDS:
                self.abort()
            return
        if self._is_tls and self._transport.is_closing():
            # The event loop has its own timeout for the TLS shutdown, and the transport's methods may fail during it.
            return
        unsent = self._transport.get_write_buffer_size()
        progress = (unsent, len(self._unparsed_input), self._responses_completed)
        if not (unsent or self._is_reading_paused):
            self._stalled_since = inf
        elif progress != self._counters_at_last_timeout_check or self._stalled_since == inf:
            self._stalled_since = now
        self._counters_at_last_timeout_check = progress
        # A watch may lag behind its events indefinitely, because it resumes from the history and buffers only one
        # message. But while reading is paused, its client could disconnect unnoticed.
        if now - self._stalled_since > SEND_TIMEOUT_SECONDS and (self._is_reading_paused or not self.is_streaming):
            self.abort()
        elif self._is_busy:
            self._waiting_for_client_since = now
        elif not self._transport.is_closing():
            self._close_if_client_too_slow(now - self._waiting_for_client_since)

    def _close_if_client_too_slow(self, seconds: float) -> None:
        if self._is_receiving_request:
            if seconds > REQUEST_TIMEOUT_SECONDS:
                self._close_with_error_response(
                    HTTPStatus.REQUEST_TIMEOUT, f"the request did not arrive within {REQUEST_TIMEOUT_SECONDS:g} s"
                )
            return
        is_idle = self.protocol.is_established if self._is_http2 else self._responses_completed > 0
        if seconds > (self._listener.server.config.timeout_keep_alive if is_idle else REQUEST_TIMEOUT_SECONDS):
            self._transport.close()

    def _close_with_error_response(self, status: HTTPStatus, text: str) -> None:
        """Close the connection, with an error response unless the request already has a response."""
        _log.info("closed the HTTP connection of %s: %s", self._transport.get_extra_info("peername"), text)
        if self._responses_completed == self._requests_received and not self._is_responding:
            self._transport.write(_encode_error_response(status, text))
        self._transport.close()

    # -- callbacks from the transport ----------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        self._listener.connections.discard(self)
        self._unparsed_input.clear()
        # Break reference cycles so that the buffers are freed now, because a server rarely collects garbage.
        protocol, self.protocol = self.protocol, None
        if protocol is not None:
            protocol.connection_lost(error)

    def pause_writing(self) -> None:
        if self.protocol is not None:
            self.protocol.pause_writing()

    def resume_writing(self) -> None:
        if self.protocol is not None:
            self.protocol.resume_writing()

    def data_received(self, data: bytes) -> None:
        if self._is_http2:
            if self.protocol.is_established:
                self._waiting_for_client_since = self._loop.time()
            self.protocol.data_received(data)
            return
        self._unparsed_input += data
        if self.protocol is None:
            self._choose_protocol()
        else:
            self._parse()

    def _choose_protocol(self) -> None:
        listener = self._listener
        first = self._unparsed_input
        if (
            listener.http2_factory is not None
            and len(first) < len(HTTP2_PREFACE_START)
            and HTTP2_PREFACE_START.startswith(first)
        ):
            return
        tls = self._transport.get_extra_info("ssl_object")
        certificate = None if tls is None else tls.getpeercert()
        caller = {
            PRINCIPAL_SCOPE_KEY: principal_from_certificate(certificate),
            CERTIFICATE_SCOPE_KEY: certificate,
            USER_CHECK_SCOPE_KEY: self.why_user_refused,
        }
        if listener.http2_factory is not None and first.startswith(HTTP2_PREFACE_START):
            self._is_http2 = True
            self._unparsed_input = bytearray()
            self.protocol = listener.http2_factory(caller, listener.server.server_state.connections)
            self.protocol.connection_made(self._transport)
            self.protocol.data_received(bytes(first))
        else:
            self.protocol = listener.http1_protocol_class(self, listener.server, caller)
            self.protocol.connection_made(self._transport)
            self._parse()

    def _parse(self) -> None:
        """Feed buffered input to the HTTP parser, holding back pipelined requests while a response is pending."""
        unparsed = self._unparsed_input
        transport = self._transport
        while (
            unparsed
            and self._requests_received <= self._responses_completed
            and not self._is_parsing_paused
            and not transport.is_closing()
        ):
            chunk = bytes(unparsed[: min(PARSE_CHUNK_BYTES, HEADER_BYTES_MAX - self._header_bytes)])
            del unparsed[: len(chunk)]
            self._header_bytes += len(chunk)
            self.protocol.data_received(chunk)
            if self._header_bytes >= HEADER_BYTES_MAX and not transport.is_closing():
                what = "chunk extensions or trailers" if self._is_receiving_body else "request line and headers"
                text = f"the {what} have more than {HEADER_BYTES_MAX >> 10} KiB"
                self._close_with_error_response(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, text)
        if transport.is_closing():
            unparsed.clear()
        elif self._is_reading_paused != (len(unparsed) > UNPARSED_BYTES_MAX):
            self._is_reading_paused = not self._is_reading_paused
            (transport.pause_reading if self._is_reading_paused else transport.resume_reading)()

    def _parse_soon(self) -> None:
        if self._unparsed_input:
            self._loop.call_soon(self._parse)

    # -- callbacks from uvicorn's protocol -----------------------------------------------------------------------------

    def pause_reading(self) -> None:
        """Stop feeding input to the HTTP parser."""
        self._is_parsing_paused = True

    def resume_reading(self) -> None:
        """Resume feeding input to the HTTP parser."""
        self._is_parsing_paused = False
        self._parse_soon()

    def on_request_started(self) -> None:
        """Record that a request has started to arrive. Repeated calls for the same request have no effect."""
        if not self._is_receiving_request:
            self._is_receiving_request = True
            self._reset_wait_timer()

    def on_headers(self) -> None:
        """Record that a request's headers are complete."""
        self._header_bytes = 0
        self._is_receiving_body = True

    def on_body(self, size: int) -> None:
        """Record that `size` bytes of a request body have arrived."""
        self._header_bytes = 0
        self._body_bytes += size
        if self._body_bytes >= BYTES_TO_RESET_REQUEST_TIMEOUT:
            self._reset_wait_timer()

    def on_request_complete(self) -> None:
        """Record that a request has been received completely."""
        self._header_bytes = 0
        self._is_receiving_request = False
        self._is_receiving_body = False
        self._requests_received += 1

    def on_response_complete(self) -> None:
        """Record that a response is complete, which may happen before its request has fully arrived."""
        self._responses_completed += 1
        self._reset_wait_timer()
        self._parse_soon()

    def _reset_wait_timer(self) -> None:
        self._waiting_for_client_since = self._loop.time()
        self._body_bytes = 0


def load_uvicorn_config(app: Application, idle_seconds: int) -> "uvicorn.Config":
    """Return uvicorn's configuration for an `HttpListener`.

    Raises:
        ConfigurationError: If uvicorn is not installed, or lacks the internals that this module uses.
    """
    try:
        import uvicorn
    except ImportError as error:
        raise ConfigurationError(missing_package_message("serving HTTP", "uvicorn", "web")) from error
    try:
        config = uvicorn.Config(
            app,
            http="h11",  # uvicorn prefers httptools, which drops the body of a request that offers an upgrade
            lifespan="off",
            ws="none",
            log_config=None,  # leave logging to the program
            access_log=False,
            server_header=False,
            proxy_headers=False,  # the application sees the real peer address
            timeout_keep_alive=idle_seconds,
            # Higher than the limit in `HttpConnection`, which should apply first.
            h11_max_incomplete_event_size=2 * HEADER_BYTES_MAX,
        )
        _check_uvicorn_internals(config)
    except (AttributeError, ImportError, TypeError) as error:
        raise ConfigurationError(
            f"uvicorn {uvicorn.__version__} lacks internals that Copycat uses ({error}): install a tested version, "
            f'with pip install "{TESTED_UVICORN_VERSIONS}"'
        ) from error
    return config


def _check_uvicorn_internals(config: "uvicorn.Config") -> None:
    """Load `config`, and access each undocumented part of uvicorn that would otherwise fail only during a request."""
    import uvicorn
    from uvicorn.protocols.http.flow_control import FlowControl
    from uvicorn.protocols.http.h11_impl import H11Protocol, RequestResponseCycle

    config.load()
    server = uvicorn.Server(config)
    attrgetter("server_state.connections", "should_exit", "force_exit", "config.http_protocol_class")(server)
    unused: Any = object()
    FlowControl(unused)
    protocol = H11Protocol(config=config, server_state=server.server_state, app_state={}, _loop=unused)
    attrgetter("app", "conn.next_event", "conn.trailing_data", "cycle", "flow")(protocol)
    attrgetter("on_response_complete", "_unset_keepalive_if_required")(protocol)
    arguments = dict.fromkeys(inspect.signature(RequestResponseCycle).parameters, unused)
    arguments.update(conn=protocol.conn)
    attrgetter("response_started", "response_complete")(RequestResponseCycle(**arguments))


def _instrument_protocol(protocol: Any) -> Any:
    """Subclass uvicorn's h11 protocol, so that it reports its progress to an `HttpConnection`.

    The subclass also adds the items of `caller`, which identify the client, to each request's scope.
    """
    import h11  # uvicorn requires it

    class InstrumentedProtocol(protocol):  # type: ignore[misc]  # uvicorn is imported lazily
        app: Application
        flow: Any

        def __init__(self, connection: HttpConnection, server: "uvicorn.Server", caller: dict[str, Any]) -> None:
            self._connection = connection
            super().__init__(config=server.config, server_state=server.server_state, app_state={})
            app = self.app

            # This closure must not refer to `self`: the reference cycle would keep a closed connection's buffers.
            async def app_with_principal(scope: Scope, receive: Receive, send: Send) -> None:
                def observed_send(message: Message) -> Awaitable[None]:
                    connection.is_streaming = message.get("more_body", False)
                    return send(message)

                await app({**scope, **caller}, receive, observed_send)

            self.app = app_with_principal
            self._next_h11_event = self.conn.next_event
            self.conn.next_event = self._observe_h11_event

        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            super().connection_made(transport)
            # uvicorn resumes reading after each response, however much pipelined input is waiting.
            self.flow = type(self.flow)(self._connection)

        def connection_lost(self, error: Exception | None) -> None:
            super().connection_lost(error)
            del self.conn.next_event  # breaks a reference cycle

        def _get_upgrade(self) -> None:
            """Ignore offers such as `Upgrade: h2c`, for each of which uvicorn would log two warnings."""

        def on_response_complete(self) -> None:
            self._connection.on_response_complete()
            super().on_response_complete()
            # The connection has its own idle limit. This timer would outlive a reset connection, by a day for etcd.
            self._unset_keepalive_if_required()

        def _observe_h11_event(self) -> Any:
            event = self._next_h11_event()
            kind = type(event)
            if kind is h11.Request:
                self._connection.on_request_started()
                self._connection.on_headers()
            elif kind is h11.Data:
                self._connection.on_body(len(event.data))
            elif kind is h11.EndOfMessage:
                self._connection.on_request_complete()
            elif event is h11.NEED_DATA and self.conn.trailing_data[0]:
                self._connection.on_request_started()
            return event

    return InstrumentedProtocol


def _encode_error_response(status: HTTPStatus, text: str) -> bytes:
    """Return a complete HTTP/1.1 error response with `connection: close`."""
    headers = f"content-type: {TEXT_CONTENT_TYPE}\r\ncontent-length: {len(text) + 1}\r\nconnection: close"
    return f"HTTP/1.1 {status.value} {status.phrase}\r\n{headers}\r\n\r\n{text}\n".encode()
