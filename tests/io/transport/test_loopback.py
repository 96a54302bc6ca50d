"""Tests of the authentication of `LoopbackTransport`. `test_compliance.py` tests the rest of it."""

import asyncio
import hmac
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

import pytest

from copycat.errors import ConfigurationError
from copycat.io.transport import DialError, loopback
from copycat.io.transport.frame import PREAMBLE, encode_frame
from copycat.io.transport.group import Limits
from copycat.io.transport.loopback import HOST, PORT_FILE, PROOF_BYTES, LoopbackTransport
from copycat.util import system
from copycat.util.address import Address
from copycat.util.system import sockets
from tests.io.transport.support import Peer
from tests.support.waiting import wait_until

pytestmark = pytest.mark.asyncio

HERE = Address("here", 1)
HELLO = PREAMBLE + encode_frame(b"hello")
PATIENCE_SECONDS = 600.0

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Harness:
    """A transport, and raw sockets that talk to it or pose as its listener."""

    def __init__(self, path: Path, cleanup: AsyncExitStack) -> None:
        self.path = path
        self.peer = Peer()
        self.cleanup = cleanup
        self.transport = self.new_transport()

    def new_transport(self, handshake_timeout: float = PATIENCE_SECONDS) -> LoopbackTransport:
        transport = LoopbackTransport(str(self.path), Limits(handshake_timeout=handshake_timeout))
        self.cleanup.push_async_callback(transport.close)
        return transport

    async def listen(self, transport: LoopbackTransport | None = None) -> tuple[int, bytes]:
        await (transport or self.transport).listen(HERE, self.peer.accept, self.peer.handle)
        return loopback._read_port_file(str(self.path))

    async def connect(self) -> object:
        return await self.transport.connect(HERE, b"private", Peer().handle, timeout=PATIENCE_SECONDS)

    async def dial(self, port: int, data: bytes = b"") -> Streams:
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        loop = asyncio.get_running_loop()
        transport, _ = await sockets.create_connection(loop, protocol, HOST, port)
        writer = asyncio.StreamWriter(transport, protocol, reader, loop)
        self.cleanup.push_async_callback(asyncio.sleep, 0)
        self.cleanup.callback(transport.abort)
        self.cleanup.callback(writer.close)
        writer.write(data)
        return reader, writer

    async def pose(self, secret: bytes, answer: Callable[[int, bytes], Awaitable[bytes]]) -> asyncio.Future[bytes]:
        """Listen on the port of a port file that is still locked. Return all that the first client sends."""
        loop = asyncio.get_running_loop()
        heard: asyncio.Future[bytes] = loop.create_future()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            first = await reader.readexactly(PROOF_BYTES)
            writer.write(await answer(port, first))
            rest = await read_to_end(reader)
            writer.close()
            heard.set_result(first + rest)

        listener = await sockets.create_server(
            loop, lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), serve), HOST, 0, backlog=8
        )
        self.cleanup.callback(listener.close)
        port = listener.sockets[0].getsockname()[1]
        loopback._write_port_file(str(self.path), PORT_FILE.pack(port, secret), self.cleanup.enter_context(ExitStack()))
        return heard


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[Harness]:
    async with AsyncExitStack() as cleanup:
        yield Harness(tmp_path / "socket.port", cleanup)


def proof(secret: bytes, role: bytes, port: int, earlier: bytes = b"") -> bytes:
    nonce = os.urandom(32)
    return nonce + hmac.digest(secret, role + port.to_bytes(2) + earlier + nonce, "sha256")


async def read_to_end(reader: asyncio.StreamReader) -> bytes:
    data = b""
    with suppress(ConnectionError):
        while more := await reader.read(1000):
            data += more
    return data


async def test_client_that_knows_the_secret_is_accepted_and_its_proofs_cannot_be_replayed(harness: Harness) -> None:
    port, secret = await harness.listen()
    first = proof(secret, b"client", port)
    reader, writer = await harness.dial(port, first[:10])
    await asyncio.sleep(0.001)
    writer.write(first[10:])
    last = proof(secret, b"client", port, first + await reader.readexactly(PROOF_BYTES))
    writer.write(last + HELLO)
    assert await reader.readexactly(len(PREAMBLE)) == PREAMBLE

    reader, writer = await harness.dial(port, first)
    await reader.readexactly(PROOF_BYTES)
    writer.write(last + HELLO)
    assert await read_to_end(reader) == b""
    assert harness.peer.hellos == [b"hello"]


@pytest.mark.parametrize("mistake", ["no proof", "another secret", "another port", "the server's role"])
async def test_server_sends_nothing_to_a_client_without_a_valid_proof(harness: Harness, mistake: str) -> None:
    port, secret = await harness.listen()
    sent = {
        "no proof": HELLO * 10,
        "another secret": proof(bytes(32), b"client", port),
        "another port": proof(secret, b"client", port ^ 1),
        "the server's role": proof(secret, b"server", port),
    }[mistake]
    reader, _ = await harness.dial(port, sent + HELLO)
    assert await read_to_end(reader) == b""
    assert harness.peer.hellos == []


@pytest.mark.parametrize("mistake", ["an echo", "another secret", "another port", "another connection"])
async def test_client_sends_only_its_first_proof_to_a_listener_without_a_valid_proof(
    harness: Harness, mistake: str
) -> None:
    secret = os.urandom(32)

    async def answer(port: int, first: bytes) -> bytes:
        return {
            "an echo": first,
            "another secret": proof(bytes(32), b"server", port, first),
            "another port": proof(secret, b"server", port ^ 1, first),
            "another connection": proof(secret, b"server", port, proof(secret, b"client", port)),
        }[mistake]

    heard = await harness.pose(secret, answer)
    with pytest.raises(DialError, match="did not prove that it knows the secret"):
        await harness.connect()
    assert len(await heard) == PROOF_BYTES
    assert secret not in await heard


async def test_listener_on_a_stale_port_cannot_relay_even_to_a_server_with_the_same_secret(harness: Harness) -> None:
    port, secret = await harness.listen()

    async def relay(_port: int, first: bytes) -> bytes:
        reader, _ = await harness.dial(port, first)
        return await read_to_end(reader) or bytes(PROOF_BYTES)

    heard = await harness.pose(secret, relay)
    with pytest.raises(DialError, match="did not prove"):
        await harness.connect()
    await heard
    assert harness.peer.hellos == []


async def test_silent_client_is_dropped_after_the_handshake_timeout(harness: Harness) -> None:
    port, _ = await harness.listen(harness.new_transport(handshake_timeout=0.01))
    with suppress(ConnectionError):  # it may be dropped before it has noticed that it is connected
        reader, _ = await harness.dial(port)
        assert await read_to_end(reader) == b""


async def test_strangers_displace_each_other_but_no_client_that_knows_the_secret(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loopback, "UNPROVEN_CLIENTS_MAX", 4)
    port, secret = await harness.listen()
    first = proof(secret, b"client", port)
    slow_reader, slow_writer = await harness.dial(port, first)
    second = await slow_reader.readexactly(PROOF_BYTES)
    strangers = [await harness.dial(port) for _ in range(10)]
    for reader, _ in strangers[:7]:
        assert await read_to_end(reader) == b""

    await harness.connect()
    slow_writer.write(proof(secret, b"client", port, first + second) + HELLO)
    await wait_until(lambda: harness.peer.hellos == [b"private", b"hello"])

    await harness.transport.close()
    assert await read_to_end(strangers[-1][0]) == b""


async def test_each_listener_has_a_new_secret_and_a_private_file_on_loopback(harness: Harness) -> None:
    harness.path.write_bytes(b"left by another user")
    harness.path.chmod(0o666)
    _, secret = await harness.listen()
    await harness.connect()
    assert harness.peer.connections[0].asyncio_transport.get_extra_info("sockname")[0] == "127.0.0.1"
    assert (await harness.listen())[1] != secret


async def test_listener_closes_its_port_file_before_it_replaces_it(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On Windows, a deleted file may keep its name, and deny all access, until it is closed."""
    server = await harness.transport.listen(HERE, harness.peer.accept, harness.peer.handle)
    remove = system.remove

    def remove_if_closed(path: str) -> None:
        with pytest.raises(ConnectionRefusedError):
            loopback._read_port_file(path)
        remove(path)

    with monkeypatch.context() as patch:
        patch.setattr(system, "remove", remove_if_closed)
        await server.rebind_socket()
    await harness.connect()
    assert harness.peer.hellos == [b"private"]


@pytest.mark.parametrize("left", ["nothing", "an empty file", "an unlocked file"])
async def test_client_does_not_dial_unless_the_port_file_is_locked(harness: Harness, left: str) -> None:
    port, secret = await harness.listen()
    system.remove(str(harness.path))
    if left != "nothing":
        with ExitStack() as lock:
            loopback._write_port_file(str(harness.path), PORT_FILE.pack(port, secret) * (left != "an empty file"), lock)
    with pytest.raises(DialError) as caught:
        await harness.connect()
    assert caught.value.refused


@pytest.mark.posix  # tests/windows/test_sockets.py tests access control lists
async def test_client_does_not_trust_a_port_file_that_others_can_open(harness: Harness) -> None:
    await harness.listen()
    harness.path.chmod(0o602)
    with pytest.raises(DialError, match="is not private to this user"):
        await harness.connect()


async def test_listen_error_names_the_port_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"cannot listen on .*socket\.port: "):
        await LoopbackTransport(str(tmp_path / "missing" / "socket.port")).listen(HERE, Peer().accept, Peer().handle)
