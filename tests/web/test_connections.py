"""Tests of the limits of an HTTP port, on both event loops, with and without TLS.

No test measures time. A timeout is made short where a connection must close, and long where it must not.
"""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, suppress
from math import inf
from pathlib import Path
from typing import Any

import pytest

from copycat.etcd.grpc import HTTP2_PREFACE, GrpcRefusal
from copycat.io.http import (
    BYTES_TO_RESET_REQUEST_TIMEOUT,
    HEADER_BYTES_MAX,
    HttpError,
    Receive,
    Scope,
    Send,
    read_body,
    response_start_message,
    send_response,
)
from copycat.web import connections
from copycat.web.serving import HttpServer
from tests.support.certificates import Certificates
from tests.support.waiting import wait_until

GET = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"
CHUNKED = b"POST /body HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
WATCH = CHUNKED.replace(b"/body", b"/watch")
LARGE = GET.replace(b"/ ", b"/large ")


def post(size: int, path: bytes = b"/body") -> bytes:
    return b"POST %s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % (path, size)


class Port:
    """A server with a small application, and blocking clients of it."""

    def __init__(self, tls: tuple[Path, ssl.SSLContext] | None) -> None:
        self.tls = tls
        self.watches = 0
        self.large_answers = 0
        self.server: HttpServer
        self.sockets = ExitStack()

    def start(self, **options: Any) -> None:
        options.setdefault("idle_seconds", 1000)
        self.server = HttpServer(self, "127.0.0.1:0", tls=self.tls[0] if self.tls else None, **options)
        self.server.start()

    @property
    def connections(self) -> list[connections.HttpConnection]:
        assert self.server._listener is not None
        return list(self.server._listener.connections)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"] == "/body":
            with suppress(HttpError):
                await send_response(send, f"{len(await read_body(receive))} bytes.")
        elif scope["path"] == "/watch":
            self.watches += 1
            await send(response_start_message(200, "text/plain"))
            while (message := await receive())["type"] == "http.request":
                await send({"type": "http.response.body", "body": message["body"], "more_body": True})
            self.watches -= 1
        elif scope["path"] == "/events":
            await send(response_start_message(200, "text/plain"))
            for _ in range(16):
                await send({"type": "http.response.body", "body": bytes(1 << 20), "more_body": True})
            await send({"type": "http.response.body", "body": b"done."})
        elif scope["path"] == "/large":
            self.large_answers += 1
            await send_response(send, bytes(1 << 20))
        else:
            await send_response(send, "done.")

    def connect(self, data: bytes = b"", *, shakes_hands: bool = True) -> socket.socket:
        client = self.sockets.enter_context(socket.create_connection(("127.0.0.1", self.server.address.port), 60))
        if self.tls is not None and shakes_hands:
            client = self.sockets.enter_context(self.tls[1].wrap_socket(client))
        if data:
            with suppress(ConnectionError, ssl.SSLError):  # it was refused before its end
                client.sendall(data)
        return client


def read_until(client: socket.socket, text: bytes, count: int = 1) -> bytes:
    data = b""
    while data.count(text) < count:
        part = client.recv(1 << 16)
        assert part, data[-200:]
        data += part
    return data


def read_to_end(client: socket.socket) -> bytes:
    data = bytearray()
    with suppress(ConnectionError, ssl.SSLError):
        while part := client.recv(1 << 16):
            data += part
    return bytes(data)


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, ssl.SSLContext]:
    certificates = Certificates(tmp_path_factory.mktemp("tls"))
    return certificates.member("a"), certificates.context()


@pytest.fixture(params=["uvloop plain", "uvloop tls", "asyncio plain", "asyncio tls"])
async def port(
    request: pytest.FixtureRequest,
    tls: tuple[Path, ssl.SSLContext],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> AsyncIterator[Port]:
    loop, security = request.param.split()
    new_loop = asyncio.SelectorEventLoop if loop == "asyncio" else pytest.importorskip(loop).new_event_loop
    monkeypatch.setattr("copycat.util.loop_thread.new_event_loop", new_loop)
    monkeypatch.setattr(connections, "TIMEOUT_CHECK_SECONDS", 0.01)
    port = Port(tls if security == "tls" else None)
    with port.sockets:
        yield port
    await port.server.stop()
    assert not [each for each in (*caplog.get_records("call"), *caplog.records) if each.levelname == "ERROR"]


Shorten = Callable[[str], None]


@pytest.fixture
def shorten(monkeypatch: pytest.MonkeyPatch) -> Shorten:
    return lambda name: monkeypatch.setattr(connections, name, 0.05)


@pytest.mark.slow
async def test_headers_are_accepted_up_to_the_limit_and_refused_beyond_it(port: Port) -> None:
    port.start()
    start = GET.removesuffix(b"\r\n") + b"X: "
    largest = start + b"a" * (HEADER_BYTES_MAX - len(start) - 4) + b"\r\n\r\n"
    client = port.connect()
    for _ in range(2):
        client.sendall(largest)
        read_until(client, b"done.")
    too_much = b"a" * (HEADER_BYTES_MAX + connections.PARSE_CHUNK_BYTES)
    for request in (
        largest.replace(b"X: ", b"X: a"),
        b"GET /" + too_much,
        start + b"a\r\n" + b"X: a\r\n" * (HEADER_BYTES_MAX // 6),
        CHUNKED + b"1;" + too_much,
        CHUNKED + b"1\r\na\r\n0\r\nX: " + too_much,
        GET + start + too_much,
    ):
        assert b"have more than 64 KiB" in read_to_end(port.connect(request)), request[:100]


@pytest.mark.slow
async def test_large_body_does_not_count_toward_the_header_limit(port: Port) -> None:
    port.start()
    size = 1 << 20
    chunks = b"1000\r\n" + bytes(0x1000) + b"\r\n"
    client = port.connect(post(size) + bytes(size) + CHUNKED + chunks * 256 + b"0\r\n\r\n")
    read_until(client, b"1048576 bytes.", 2)
    client.sendall(post(size, b"/") + bytes(size) + GET)
    read_until(client, b"done.", 2)


@pytest.mark.slow
async def test_a_client_that_does_not_finish_its_request_is_disconnected(port: Port, shorten: Shorten) -> None:
    port.start(http2=lambda _, others: GrpcRefusal(others))
    silent = [port.connect(shakes_hands=False), port.connect(), port.connect(b"PRI * "), port.connect(HTTP2_PREFACE)]
    silent.append(port.connect(post(10, b"/") + b"a"))  # it has its response
    unfinished = [port.connect(each) for each in (GET[:-2], post(10) + b"a", CHUNKED, GET + GET[:5])]
    await wait_until(lambda: sum(each._is_receiving_request for each in port.connections) == 5)
    shorten("REQUEST_TIMEOUT_SECONDS")
    for client in silent:
        assert b" 408 " not in read_to_end(client)
    for client in unfinished:
        assert b"HTTP/1.1 408 Request Timeout" in read_to_end(client)
    await wait_until(lambda: not port.connections or port.tls)  # TLS waits for the client's goodbye


@pytest.mark.long
async def test_only_sufficient_body_progress_extends_the_request_deadline(port: Port) -> None:
    port.start()
    client = port.connect(post(1 << 20))
    await wait_until(lambda: any(each._is_receiving_body for each in port.connections))
    (connection,) = port.connections
    since = connection.waiting_since()
    client.sendall(b"a")
    await wait_until(lambda: connection._body_bytes == 1)
    assert connection.waiting_since() == since
    await asyncio.sleep(0.002)  # uvloop counts milliseconds
    client.sendall(bytes(BYTES_TO_RESET_REQUEST_TIMEOUT))
    await wait_until(lambda: connection.waiting_since() > since)


@pytest.mark.long
async def test_request_timeout_does_not_close_watches_or_idle_connections(port: Port, shorten: Shorten) -> None:
    port.start()
    watch = port.connect(WATCH)
    read_until(watch, b"200 OK")
    idle = port.connect(GET)
    read_until(idle, b"done.")
    shorten("REQUEST_TIMEOUT_SECONDS")
    shorten("SEND_TIMEOUT_SECONDS")
    read_to_end(port.connect(shakes_hands=False))
    watch.sendall(b"5\r\nhello\r\n")
    read_until(watch, b"hello")
    idle.sendall(GET)
    read_until(idle, b"done.")


@pytest.mark.long
async def test_idle_timeout_applies_when_the_response_precedes_the_request_body(port: Port) -> None:
    port.start(idle_seconds=0.05)
    client = port.connect(post(1, b"/"))
    read_until(client, b"done.")
    client.sendall(b"a")
    assert read_to_end(client) == b""


@pytest.mark.long
async def test_pipelined_requests_are_all_answered(port: Port) -> None:
    port.start()
    count = 2 * connections.UNPARSED_BYTES_MAX // 500
    client = port.connect(GET.replace(b"/ ", b"/%s " % (b"a" * 500)) * count)
    read_until(client, b"done.", count)


async def test_client_that_never_reads_uses_bounded_memory_and_is_disconnected(port: Port, shorten: Shorten) -> None:
    port.start()
    port.connect(LARGE * 2000)
    await wait_until(lambda: any(each.waiting_since() < inf for each in port.connections if each._is_reading_paused))
    (connection,) = port.connections
    assert port.large_answers < 50
    assert len(connection.protocol.conn.trailing_data[0]) <= connections.PARSE_CHUNK_BYTES
    shorten("SEND_TIMEOUT_SECONDS")
    await wait_until(lambda: not port.connections)


@pytest.mark.slow
async def test_slow_watch_client_is_exempt_from_the_unread_response_timeout(
    port: Port, shorten: Shorten, monkeypatch: pytest.MonkeyPatch
) -> None:
    port.start()
    shorten("SEND_TIMEOUT_SECONDS")
    client = port.connect(b"GET /events HTTP/1.0\r\n\r\n")
    await wait_until(lambda: any(each._stalled_since < inf for each in port.connections))
    port.connect(LARGE * 16)
    await wait_until(lambda: port.large_answers and len(port.connections) == 1)
    monkeypatch.setattr(connections, "SEND_TIMEOUT_SECONDS", 1000)  # for the last part, which ends the stream
    assert b"done." in read_to_end(client)


@pytest.mark.long
async def test_watch_ends_on_disconnect_despite_pipelined_requests(port: Port) -> None:
    port.start()
    client = port.connect(post(0, b"/watch") + GET * 200)
    read_until(client, b"200 OK")
    client.close()
    await wait_until(lambda: port.watches == 0)


@pytest.mark.slow
async def test_connection_limit_evicts_the_longest_idle_connection_but_never_a_watch(port: Port) -> None:
    port.start(connections_max=3)
    watches = [port.connect(WATCH)]
    read_until(watches[0], b"200 OK")
    oldest = port.connect(shakes_hands=False)
    await wait_until(lambda: len(port.connections) == 2)
    await asyncio.sleep(0.002)  # uvloop counts milliseconds
    newer = port.connect(GET[:-2])
    health = port.connect(GET)
    read_until(health, b"done.")
    assert read_to_end(oldest) == b""

    for _ in range(2):
        watches.append(port.connect(WATCH))
        read_until(watches[-1], b"200 OK")
    assert read_to_end(newer) == read_to_end(health) == b""
    refusal = read_to_end(port.connect(shakes_hands=False))
    assert refusal == b"" if port.tls else refusal.endswith(b"too many connections (limit 3)\n")
    for watch in watches:
        watch.sendall(b"5\r\nhello\r\n")
        read_until(watch, b"hello")


@pytest.mark.long
@pytest.mark.posix
async def test_the_open_file_limit_lowers_the_number_of_connections(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("resource.getrlimit", lambda _which: (64, 64))
        port.start()
    for _ in range(20):
        port.connect(shakes_hands=False)
    read_until(port.connect(GET), b"done.")
    assert len(port.connections) == 32 // 8


@pytest.mark.long
@pytest.mark.posix
async def test_http_port_does_not_use_descriptors_reserved_for_files(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    port.start()
    monkeypatch.setattr("resource.getrlimit", lambda _which: (6, 6))  # as if other ports had taken all the rest
    for _ in range(20):
        port.connect(shakes_hands=False)
    read_until(port.connect(GET), b"done.")
    assert len(port.connections) == 8
