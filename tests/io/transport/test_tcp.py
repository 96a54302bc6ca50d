"""Tests of `TcpTransport`: foreign protocols, silent peers, configuration errors and TLS."""

import asyncio
import errno
import logging
import os
import re
import socket
import ssl
import struct
import sys
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path
from typing import Any, NoReturn

import pytest

from copycat.errors import ConfigurationError, HandshakeError, TransportError
from copycat.io.transport import Connection, DialError, NettyTransport, Server, TcpTransport
from copycat.io.transport.connection import SOCKET_READ_BYTES
from copycat.io.transport.frame import HANDSHAKE_ACCEPTED, HANDSHAKE_BYTES_MAX, HEADER, PREAMBLE, encode_frame
from copycat.io.transport.tcp import (
    KEEPALIVE_IDLE_S,
    TCP_USER_TIMEOUT_MS,
    _set_socket_options,
    cap_by_file_descriptor_limit,
)
from copycat.testing.processes import free_ports
from copycat.util import system
from copycat.util.address import Address
from copycat.util.loop_thread import LoopThread
from copycat.util.system import sockets
from tests.io.transport.support import Peer
from tests.platforms import WINDOWS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.asyncio

ANY = Address("127.0.0.1", 0)
NEVER = 3600.0  # seconds: the test's own time limit comes first
SEEMS_REACHABLE = Address("127.1", 0)
"""An old way to write 127.0.0.1, which counts as a name, and so as an address that others may reach."""
CERTIFICATE = Path(__file__).with_name("localhost.pem")  # self-signed, for localhost and 127.0.0.1, valid 100 years


@pytest.fixture
async def transport() -> AsyncIterator[TcpTransport]:
    transport = TcpTransport(max_frame=1_000_000)
    yield transport
    await transport.close()


async def speak(server: Server, data: bytes, *, half_close: bool = False) -> bytes:
    """Send raw bytes to the server and return all it says until it closes."""
    reader, writer = await asyncio.open_connection(server.address.host, server.address.port)
    writer.write(data)
    if half_close:
        writer.write_eof()
    try:
        return await reader.read()
    except ConnectionError:
        return b""
    finally:
        writer.close()


async def listen_raw(answer: bytes, *, close: bool = False) -> tuple[asyncio.Server, Address]:
    """A listener that says `answer` to whoever comes."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(answer)
        if not close:
            await reader.read()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    return server, Address("127.0.0.1", server.sockets[0].getsockname()[1])


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "speaks HTTP, not Copycat"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", "speaks TLS"),
        (b"\xde\xad\xbe\xef" * 10, "does not speak Copycat"),
        (b"CPYCAT\x00\x09" + encode_frame(b"hello"), "speaks version 9 of the wire format; this side speaks 1"),
        (PREAMBLE + HEADER.pack(HANDSHAKE_BYTES_MAX + 1, 0), "sent a frame of 65537 bytes; the limit is 65536"),
        (PREAMBLE + encode_frame(b"hello") + HEADER.pack(1_000_001, 0), "the limit is 1000000"),
        (PREAMBLE + encode_frame(b"hello") + encode_frame(b"flip")[:-1] + b"P", "checksum does not match"),
    ],
)
async def test_foreign_protocol_client_is_dropped_counted_and_logged_once(
    transport: TcpTransport, caplog: pytest.LogCaptureFixture, data: bytes, reason: str
) -> None:
    here, there = Peer(), Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    connection = await transport.connect(server.address, b"a friend", here.handle)
    for _ in range(3):
        await speak(server, data)
    await wait_until(lambda: server.statistics().protocol_errors == 3)
    records = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert len(records) == 1
    assert reason in records[0].getMessage()
    assert "127.0.0.1" in records[0].getMessage()
    connection.send(b"unharmed")
    await wait_until(lambda: there.frames == [b"unharmed"])


async def test_peer_with_another_protocol_version_receives_our_preamble(transport: TcpTransport) -> None:
    there = Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    assert await speak(server, b"CPYCAT\x00\x09") == PREAMBLE
    assert await speak(server, b"GET / HTTP/1.1\r\n\r\n") == b""


async def test_eof_in_the_middle_of_a_frame_is_reported_as_an_error(transport: TcpTransport) -> None:
    there = Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    await speak(
        server, PREAMBLE + encode_frame(b"hello") + encode_frame(b"whole") + encode_frame(b"cut")[:-1], half_close=True
    )
    await wait_until(lambda: there.closed)
    assert there.frames == [b"whole"]
    assert "in the middle of a frame" in str(there.closed[0])


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "speaks HTTP, not Copycat"),
        (b"\x15\x03\x01\x00\x02\x02\x28", "speaks TLS; this side was started without TLS"),
        (b"CPYCAT\x00\x02", "speaks version 2 of the wire format; this side speaks 1"),
        (PREAMBLE + encode_frame(b"\x07what?"), "answered the hello with an unknown status"),
        (PREAMBLE + encode_frame(b""), "answered the hello with an unknown status"),
        (PREAMBLE + HEADER.pack(5, 1) + b"hello", "sent a frame of 5 bytes whose checksum does not match"),
    ],
)
async def test_dial_error_describes_an_unexpected_server_response(
    transport: TcpTransport, answer: bytes, reason: str
) -> None:
    server, address = await listen_raw(answer)
    with pytest.raises(DialError) as caught:
        await transport.connect(address, b"a", Peer().handle)
    assert caught.value.reason == reason
    assert not caught.value.refused
    server.close()


async def test_connect_fails_if_the_server_closes_during_the_handshake(transport: TcpTransport) -> None:
    server, address = await listen_raw(b"", close=True)
    with pytest.raises(DialError) as caught:
        await transport.connect(address, b"a", Peer().handle)
    assert caught.value.reason == "closed during handshake"
    server.close()


async def test_connect_times_out_if_the_server_stays_silent(transport: TcpTransport) -> None:
    server, address = await listen_raw(b"")
    with pytest.raises(DialError) as caught:
        await transport.connect(address, b"a", Peer().handle, timeout=0.05)
    assert caught.value.reason == "no answer within 0.05 s"
    await wait_until(lambda: transport.statistics().connections_open == 0)
    server.close()


async def test_unresolvable_host_name_is_reported_as_name_not_found(
    transport: TcpTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    with pytest.raises(DialError) as caught:
        await transport.connect(Address("nowhere.invalid", 1), b"a", Peer().handle)
    assert caught.value.reason == "name not found"
    assert not caught.value.refused
    with pytest.raises(ConfigurationError, match="name not found"):
        await TcpTransport(insecure=True).listen(Address("nowhere.invalid", 1), Peer().accept, Peer().handle)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux routes 127.0.0.2 to the loopback interface")
async def test_connect_tries_every_resolved_address_of_a_host(
    transport: TcpTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the first address refuses, the second is used. If both refuse, the connection counts as refused."""
    there = Peer()
    server = await transport.listen(Address("127.0.0.1", free_ports(1)[0]), there.accept, there.handle)
    port = server.address.port
    lookups: list[str] = []

    def look_up(host: str, *_: object, **__: object) -> list[tuple[object, ...]]:
        lookups.append(host)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port)) for ip in ("127.0.0.2", "127.0.0.1")]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    for _ in range(2):
        connection = await transport.connect(Address("member", port), b"a", there.handle)
        assert not connection.is_closed
    assert lookups == ["member", "member"], "names are looked up at each dial"
    await server.close()
    with pytest.raises(DialError, match=r"^member:[0-9]+: connection refused$") as caught:
        await transport.connect(Address("member", port), b"a", there.handle)
    assert caught.value.refused


@pytest.mark.parametrize("said", [b"", PREAMBLE[:3], PREAMBLE, PREAMBLE + HEADER.pack(100, 0) + b"x"])
async def test_slowloris_is_dropped_at_the_deadline(said: bytes) -> None:
    transport = TcpTransport(handshake_timeout=0.05)
    there = Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    assert await speak(server, said) == b""
    assert server.statistics().protocol_errors == 1
    assert there.hellos == []
    await transport.close()


async def test_an_open_connection_outlives_the_handshake_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    transport = TcpTransport(handshake_timeout=NEVER)
    there = Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    connection = await transport.connect(server.address, b"a", there.handle)
    loop = asyncio.get_running_loop()
    now = loop.time
    monkeypatch.setattr(loop, "time", lambda: now() + 2 * NEVER)  # so much has passed, and what was due comes now
    connection.send(b"here")
    await wait_until(lambda: there.frames)
    await transport.close()


async def test_listening_beyond_loopback_requires_tls_or_insecure_flag(
    transport: TcpTransport, caplog: pytest.LogCaptureFixture
) -> None:
    peer = Peer()
    with pytest.raises(ConfigurationError, match="without TLS") as caught:
        await transport.listen(SEEMS_REACHABLE, peer.accept, peer.handle)
    assert "insecure=True" in str(caught.value)
    assert caplog.records == []
    open_to_all = TcpTransport(insecure=True)
    server = await open_to_all.listen(SEEMS_REACHABLE, peer.accept, peer.handle)
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert "without TLS" in caplog.text
    connection = await transport.connect(Address("127.0.0.1", server.address.port), b"a", peer.handle)
    assert not connection.is_closed
    await open_to_all.close()


async def test_ipv6_wildcard_address_listens_on_both_ipv4_and_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[Any] = []

    async def create_server(_loop: object, _make: object, hosts: list[str], port: int, **_: object) -> NoReturn:
        asked.append((hosts, port))
        raise OSError(errno.EADDRINUSE, "in use")

    monkeypatch.setattr(sockets, "create_server", create_server)
    with pytest.raises(ConfigurationError, match="in use"):
        await TcpTransport(insecure=True).listen(Address("::", 5001), Peer().accept, Peer().handle)
    assert asked == [(["::", "0.0.0.0"], 5001)]


async def test_listen_on_a_port_used_by_another_process_raises_configuration_error(transport: TcpTransport) -> None:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        address = Address("127.0.0.1", sock.getsockname()[1])
        with pytest.raises(ConfigurationError, match="it is in use; stop the process") as caught:
            await transport.listen(address, Peer().accept, Peer().handle)
    assert str(address) in str(caught.value)


@pytest.mark.parametrize(
    "error",
    [
        OSError(errno.EADDRNOTAVAIL, "error while attempting to bind on address ('127.0.0.1', 0)"),
        OSError("could not bind on any address out of [('127.0.0.1', 0)]"),
    ],
    ids=["with a number", "without"],
)
async def test_listen_on_a_non_local_address_raises_configuration_error(
    transport: TcpTransport, monkeypatch: pytest.MonkeyPatch, error: OSError
) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise error

    monkeypatch.setattr(asyncio.get_running_loop(), "create_server", fail)
    with pytest.raises(ConfigurationError, match="no such address"):
        await transport.listen(ANY, Peer().accept, Peer().handle)


@pytest.mark.posix  # tests/windows/test_sockets.py tests the messages of Windows
async def test_dial_error_uses_the_os_error_message(transport: TcpTransport, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise OSError(errno.EHOSTUNREACH, "Connect call failed ('127.0.0.1', 1)")  # as asyncio does

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", fail)
    with pytest.raises(DialError) as caught:
        await transport.connect(Address("127.0.0.1", 1), b"a", Peer().handle)
    assert caught.value.reason == os.strerror(errno.EHOSTUNREACH).lower()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_transport_works_while_the_default_executor_is_saturated(transport: TcpTransport, host: str) -> None:
    loop, is_over, there = asyncio.get_running_loop(), threading.Event(), Peer()
    executor = ThreadPoolExecutor(1)
    loop.set_default_executor(executor)
    busy = loop.run_in_executor(None, is_over.wait)
    try:
        server = await transport.listen(Address(host, 0), there.accept, there.handle)
        connection = await transport.connect(server.address, b"a", there.handle)
        assert not connection.is_closed
        thread = LoopThread("beside")
        thread.start()
        await thread.close()
        assert not busy.done()
    finally:
        is_over.set()
        await busy


@pytest.mark.posix
@pytest.mark.parametrize(("known", "idle"), [("TCP_KEEPIDLE", 4), ("TCP_KEEPALIVE", 16)], ids=["linux", "macos"])
async def test_keepalive_idle_time_uses_the_platform_specific_socket_option(
    monkeypatch: pytest.MonkeyPatch, known: str, idle: int
) -> None:
    class Socket:
        def __init__(self) -> None:
            self.options: dict[int, int] = {}

        def setsockopt(self, level: int, option: int, value: int) -> None:
            if level == socket.IPPROTO_TCP:
                self.options[option] = value

    for name in ("TCP_KEEPIDLE", "TCP_KEEPALIVE"):
        monkeypatch.delattr(socket, name, raising=False)
    monkeypatch.setattr(socket, known, idle, raising=False)
    sock = Socket()
    _set_socket_options(sock)  # type: ignore[arg-type]  # it only takes options
    assert sock.options[idle] == KEEPALIVE_IDLE_S


async def test_open_file_limit_caps_connections_and_both_sides_report_the_reason(
    transport: TcpTransport, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    there, here = Peer(), Peer()
    monkeypatch.setattr(system, "open_files_max", lambda: 6)
    server = await transport.listen(ANY, there.accept, there.handle)
    for _ in range(3):
        await transport.connect(server.address, b"hello", here.handle)

    advice = "serve from Linux" if WINDOWS else "open more files (ulimit -n)"
    with pytest.raises(HandshakeError, match=rf"too many connections \(limit 3\): .*{re.escape(advice)}"):
        await transport.connect(server.address, b"hello", here.handle)
    assert advice in caplog.text


@pytest.mark.parametrize(
    ("wanted", "openable", "granted"),
    [(10_000, 1024, 768), (500, 1024, 500), (10_000, 100, 50), (10_000, inf, 10_000)],
)
async def test_connection_limit_is_derived_from_the_open_file_limit(
    wanted: int, openable: float, granted: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system, "open_files_max", lambda: openable)

    assert cap_by_file_descriptor_limit(wanted) == granted


async def test_transport_listens_and_connects_using_the_name_localhost(transport: TcpTransport) -> None:
    there = Peer()
    server = await transport.listen(Address("localhost", 0), there.accept, there.handle)
    connection = await transport.connect(server.address, b"a", there.handle)
    assert connection.remote == f"localhost:{server.address.port}"


async def test_sockets_have_nodelay_keepalive_and_user_timeout_set(transport: TcpTransport) -> None:
    there = Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    connection = await transport.connect(server.address, b"a", there.handle)
    assert connection._transport is not None
    sock = connection._transport.get_extra_info("socket")
    assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == TCP_USER_TIMEOUT_MS == 30_000


async def test_connection_reset_is_reported_as_transport_error(transport: TcpTransport) -> None:
    there = Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    with socket.create_connection((server.address.host, server.address.port)) as sock:
        sock.sendall(PREAMBLE + encode_frame(b"hello"))
        await wait_until(lambda: there.hellos)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("HH" if WINDOWS else "ii", 1, 0))
    await wait_until(lambda: there.closed)
    assert isinstance(there.closed[0], TransportError)
    assert "connection reset" in str(there.closed[0])


def contexts() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Contexts for mutual TLS with the one certificate: dialling, listening."""
    client = ssl.create_default_context(cafile=str(CERTIFICATE))
    client.load_cert_chain(CERTIFICATE)
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=str(CERTIFICATE))
    server.load_cert_chain(CERTIFICATE)
    server.verify_mode = ssl.CERT_REQUIRED
    return client, server


async def test_frames_round_trip_over_mutual_tls() -> None:
    client, server_context = contexts()
    transport = TcpTransport(ssl_context=client, server_ssl_context=server_context)
    here, there = Peer(), Peer()
    server = await transport.listen(Address("localhost", 0), there.accept, there.handle)
    connection = here.watch(await transport.connect(server.address, b"a", here.handle))
    sent = [b"%d " % number * 1000 for number in range(500)]
    connection.send_many(sent)
    there.connections[0].send_many(sent)
    await wait_until(lambda: len(here.frames) == len(there.frames) == 500)
    assert here.frames == there.frames == sent
    connection.close()
    await wait_until(lambda: here.closed and there.closed)
    assert here.closed == there.closed == [None]
    await transport.close()


async def test_tls_lets_a_server_listen_beyond_loopback(caplog: pytest.LogCaptureFixture) -> None:
    _, server_context = contexts()
    transport = TcpTransport(server_ssl_context=server_context)
    await transport.listen(SEEMS_REACHABLE, Peer().accept, Peer().handle)
    assert caplog.records == []
    await transport.close()


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 60], ids=["in one burst", "bit by bit"])
@pytest.mark.parametrize("is_closed_first", [False, True], ids=["read on", "closed meanwhile"])
async def test_tls_connection_applies_back_pressure_and_delivers_buffered_frames(
    count: int, is_closed_first: bool
) -> None:
    client, server_context = contexts()
    transport = TcpTransport(ssl_context=client, server_ssl_context=server_context, max_frame=64 << 20)
    there, again = Peer(), list[Connection]()
    server = await transport.listen(Address("localhost", 0), there.accept, there.handle)
    connection = await transport.connect(server.address, b"a", there.handle)
    connection.on_writable.append(again.append)
    await wait_until(lambda: there.connections)
    there.connections[0].pause_reading()
    size = (60 << 20) // count
    for number in range(count):
        connection.send(bytes([number]) * size)
        connection.flush()
    for _ in range(100):  # in which the system takes what it has room for
        await asyncio.sleep(0)
    assert connection.buffered_bytes > 30 << 20
    assert not connection.writable
    if is_closed_first:
        connection.close()
    there.connections[0].resume_reading()
    await wait_until(lambda: len(there.frames) == count)
    assert there.frames == [bytes([number]) * size for number in range(count)]
    if not is_closed_first:
        await wait_until(lambda: connection.writable)
        assert (again, connection.buffered_bytes) == ([connection], 0)
    await transport.close()


async def test_tls_peer_that_never_reads_is_dropped() -> None:
    client, server_context = contexts()
    transport = TcpTransport(ssl_context=client, server_ssl_context=server_context, max_buffered=8 << 20)
    here, there = Peer(), Peer()
    server = await transport.listen(Address("localhost", 0), there.accept, there.handle)
    connection = here.watch(await transport.connect(server.address, b"a", here.handle))
    await wait_until(lambda: there.connections)
    there.connections[0].pause_reading()
    for _ in range(100):
        connection.send(bytes(1 << 20))
        connection.flush()
        await asyncio.sleep(0)
    await wait_until(lambda: here.closed)
    assert "is not reading" in str(here.closed[0])
    await transport.close()


async def test_server_close_does_not_wait_for_a_client_that_never_starts_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    """`wait_closed` waits for such clients."""
    _, server_context = contexts()
    transport = TcpTransport(server_ssl_context=server_context, handshake_timeout=NEVER)
    server = await transport.listen(Address("127.0.0.1", free_ports(1)[0]), Peer().accept, Peer().handle)

    async def wait_for_callers(_: asyncio.Server) -> None:
        await asyncio.get_running_loop().create_future()

    monkeypatch.setattr(asyncio.Server, "wait_closed", wait_for_callers)
    _, writer = await asyncio.open_connection(server.address.host, server.address.port)
    await server.close()
    await transport.close()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(server.address.host, server.address.port)
    writer.close()


@pytest.mark.slow
async def test_failed_tls_connections_report_a_reason() -> None:
    client, server_context = contexts()
    transport = TcpTransport(ssl_context=client, server_ssl_context=server_context)
    server = await transport.listen(Address("localhost", 0), Peer().accept, Peer().handle)

    def refuse(hello: bytes, connection: Connection) -> bytes:
        raise HandshakeError("another cluster")

    refusing = await transport.listen(Address("localhost", 0), refuse, Peer().handle)
    with pytest.raises(HandshakeError, match="another cluster"):
        await transport.connect(refusing.address, b"a", Peer().handle)

    unknown_authority = TcpTransport(ssl_context=ssl.create_default_context())
    with pytest.raises(DialError) as caught:
        await unknown_authority.connect(server.address, b"a", Peer().handle)
    assert caught.value.reason.startswith("TLS failed: self")

    without_certificate = TcpTransport(ssl_context=ssl.create_default_context(cafile=str(CERTIFICATE)))
    with pytest.raises(DialError) as caught:
        await without_certificate.connect(server.address, b"a", Peer().handle)
    assert caught.value.reason.startswith(("TLS failed", "closed during handshake"))

    plain = TcpTransport()
    with pytest.raises(DialError) as caught:
        await plain.connect(server.address, b"a", Peer().handle)
    assert caught.value.reason.startswith(("speaks TLS", "closed during handshake"))

    plain_server = await plain.listen(ANY, Peer().accept, Peer().handle)
    with pytest.raises(DialError) as caught:
        await transport.connect(plain_server.address, b"a", Peer().handle)
    assert not caught.value.refused
    await plain.close()
    await transport.close()


async def test_frames_sent_byte_by_byte_are_reassembled(transport: TcpTransport) -> None:
    there = Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    reader, writer = await asyncio.open_connection(server.address.host, server.address.port)
    for byte in PREAMBLE + encode_frame(b"hello") + encode_frame(b"one") + encode_frame(b"two"):
        writer.write(bytes([byte]))
        await asyncio.sleep(0)
    answer = await reader.readexactly(len(PREAMBLE) + HEADER.size + 1 + len(there.hello))
    assert answer == PREAMBLE + encode_frame(HANDSHAKE_ACCEPTED + there.hello)
    await wait_until(lambda: len(there.frames) == 2)
    assert there.frames == [b"one", b"two"]
    writer.close()


async def test_netty_transport_is_an_alias_of_tcp_transport() -> None:
    assert NettyTransport is TcpTransport


async def test_connects_racing_with_server_close_do_not_hang() -> None:
    for turns in range(6):
        listener, dialler = TcpTransport(), TcpTransport()
        server = await listener.listen(ANY, Peer().accept, Peer().handle)
        dials = [
            asyncio.create_task(dialler.connect(server.address, b"a", Peer().handle, timeout=NEVER)) for _ in range(5)
        ]
        for _ in range(turns):
            await asyncio.sleep(0)
        await server.close()
        await asyncio.gather(*dials, return_exceptions=True)
        await listener.close()
        await dialler.close()


@pytest.mark.posix  # the proactor reuses one buffer
async def test_socket_read_size_is_capped_at_read_bytes_constant(transport: TcpTransport) -> None:
    """asyncio reads 256 KiB at a time, and the allocator calls `mmap` for each buffer of 128 KiB or more."""
    here, there = Peer(), Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    connection: Any = await transport.connect(server.address, b"a friend", here.handle)
    assert connection._transport.max_size == SOCKET_READ_BYTES
