"""Tests of limits on a client's resources after the handshake: partial frames, unread echoes and file descriptors."""

import asyncio
import socket
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from copycat.errors import HandshakeError
from copycat.io.transport import TcpTransport
from copycat.io.transport.connection import FramedConnection
from copycat.io.transport.frame import PREAMBLE, encode_frame, encode_ping
from copycat.io.transport.group import BYTES_TO_RESET_FRAME_TIMEOUT, FRAME_TIMEOUT_SECONDS, ConnectionGroup, Limits
from copycat.io.transport.tcp import ACCEPTS_PER_ITERATION_MAX, LISTEN_BACKLOG
from copycat.io.transport.unix import UnixTransport
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.util import system
from copycat.util.address import Address
from copycat.util.open_files import is_short_of_descriptors
from tests.io.transport.support import Peer
from tests.support.certificates import Certificates

ANY = Address("127.0.0.1", 0)


class Caller(asyncio.Transport):
    """The transport of an accepted connection whose caller reads nothing."""

    def __init__(self) -> None:
        super().__init__()
        self.peer = Peer()
        self.unread = 0
        self.connection = FramedConnection(
            ConnectionGroup(Limits(max_buffered=1000)), self.peer.handle, accept=self.peer.accept
        )
        self.connection.connection_made(self)
        self.send = self.connection.data_received
        self.send(PREAMBLE + encode_frame(b"hello"))

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return self.unread

    def write(self, data: Any) -> None:
        self.unread += len(data)
        self.connection.pause_writing()

    def close(self) -> None:
        self.connection.connection_lost(None)

    abort = close


@pytest.mark.slow
def test_slow_frame_is_allowed_while_progressing_but_times_out_if_trickled() -> None:
    async def main(_cluster: SimulatedCluster) -> None:
        caller = Caller()
        frame = encode_frame(bytes(4 * BYTES_TO_RESET_FRAME_TIMEOUT))
        for start in range(0, len(frame), BYTES_TO_RESET_FRAME_TIMEOUT):
            caller.send(frame[start : start + BYTES_TO_RESET_FRAME_TIMEOUT])
            await asyncio.sleep(FRAME_TIMEOUT_SECONDS - 1)
        await asyncio.sleep(2 * FRAME_TIMEOUT_SECONDS)
        small = encode_frame(b"a")
        caller.send(small[:1])
        for _ in range(3):  # always in the middle of a frame, but never of the same
            await asyncio.sleep(FRAME_TIMEOUT_SECONDS - 1)
            caller.send(small[1:] + small[:1])
        assert (len(caller.peer.frames), caller.peer.closed) == (4, [])

        for byte in small[1:5]:
            await asyncio.sleep(FRAME_TIMEOUT_SECONDS / 5)
            caller.send(bytes([byte]))
        await asyncio.sleep(FRAME_TIMEOUT_SECONDS / 4)
        assert [str(each) for each in caller.peer.closed] == ["did not finish a frame within 30 s"]

    simulate(main, members=1)


async def test_client_is_dropped_if_it_does_not_read_echo_replies() -> None:
    caller = Caller()
    caller.send(encode_ping(1) * 200)
    (error,) = caller.peer.closed
    assert "is not reading" in str(error)


@pytest.mark.posix
@pytest.mark.parametrize(
    ("descriptor", "connections", "is_short"), [(799, 700, False), (800, 32, True), (1000, 31, False)]
)
def test_last_file_descriptors_are_reserved_for_ports_with_few_connections(
    descriptor: int, connections: int, is_short: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system, "open_files_max", lambda: 1024)
    assert is_short_of_descriptors(descriptor, connections) is is_short


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.parametrize("kind", ["tcp", "unix", "tls"])
async def test_listener_refuses_clients_when_file_descriptors_run_short(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "copycat.io.transport.tcp.CONNECTIONS_RESERVED_FOR_MEMBERS", 1 << 20
    )  # however many files pytest has open
    certificates = Certificates(tmp_path)
    member: TcpTransport | UnixTransport
    if kind == "tls":
        member = TcpTransport(tls=certificates.member("a"))
    else:
        member = TcpTransport() if kind == "tcp" else UnixTransport(str(tmp_path / "socket"))
    client = TcpTransport(tls=certificates.user("ann")) if kind == "tls" else member
    peer = Peer()
    server = await member.listen(ANY, peer.accept, peer.handle)
    for _ in range(8):
        await client.connect(server.address, b"hello", peer.handle)
    monkeypatch.setattr("copycat.util.open_files.descriptors_for_connections", lambda: 0)
    try:
        with pytest.raises(HandshakeError, match=r"all ports together: .*ulimit -n"):
            await client.connect(server.address, b"hello", peer.handle)
        if kind == "tls":
            await member.connect(server.address, b"hello", peer.handle)
    finally:
        await client.close()
        await member.close()


async def test_connection_burst_is_accepted_in_small_batches() -> None:
    transport = TcpTransport()
    peer = Peer()
    server = await transport.listen(ANY, peer.accept, peer.handle)
    with ExitStack() as callers:
        for _ in range(LISTEN_BACKLOG // 2):
            callers.enter_context(socket.create_connection((ANY.host, server.address.port), 60))
        count = 0
        while count < LISTEN_BACKLOG // 2:
            await asyncio.sleep(0)
            assert len(server._group.connections) - count <= ACCEPTS_PER_ITERATION_MAX + 1  # asyncio may take one more
            count = len(server._group.connections)
    await transport.close()
