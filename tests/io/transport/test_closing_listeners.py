"""A client that connects just as a server closes is disconnected, and does not wait for a garbage collection."""

import asyncio
import gc
import socket
from contextlib import suppress

import pytest

from copycat.io.transport.loopback import LoopbackTransport
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.unix import UnixTransport
from copycat.util.address import Address
from tests.io.transport.support import Peer

pytestmark = pytest.mark.posix


@pytest.fixture(autouse=True)
def without_garbage_collection():
    gc.disable()
    yield
    gc.enable()


@pytest.fixture(params=[TcpTransport, UnixTransport, LoopbackTransport])
async def server(request, tmp_path):
    transport = TcpTransport() if request.param is TcpTransport else request.param(str(tmp_path / "s"))
    peer = Peer()
    yield await transport.listen(Address("127.0.0.1", 0), peer.accept, peer.handle)
    await transport.close()


@pytest.mark.parametrize("iterations", range(6))
async def test_client_is_disconnected_at_each_stage_of_its_accept(server, iterations, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (listening,) = server._listener.sockets
    with socket.socket(listening.family) as client:
        client.connect("s" if listening.family == socket.AF_UNIX else listening.getsockname())
        client.setblocking(False)
        for _ in range(iterations):
            await asyncio.sleep(0)
        await server.close()

        with suppress(ConnectionResetError):
            async with asyncio.timeout(4):  # less than the timeout of the handshake
                while await asyncio.get_running_loop().sock_recv(client, 1024):
                    pass


async def test_cancelled_close_still_closes_the_listener(server):
    closing = asyncio.create_task(server.close())
    await asyncio.sleep(0)
    closing.cancel()
    await asyncio.wait([closing])

    assert not server._listener.sockets
