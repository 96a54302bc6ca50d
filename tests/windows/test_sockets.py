"""Tests of what transports do differently on Windows."""

import asyncio
import ctypes
import socket
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from copycat.io.transport import TcpTransport, Transport
from copycat.io.transport.connection import describe_error
from copycat.io.transport.loopback import LoopbackTransport, _read_port_file
from copycat.util.address import Address
from tests.io.transport.support import Peer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.windows, pytest.mark.asyncio]

ANY = Address("127.0.0.1", 0)
ERROR_NETNAME_DELETED = 64


@pytest.mark.parametrize("make", [lambda _: TcpTransport(), LoopbackTransport], ids=["tcp", "loopback"])
async def test_listener_on_a_proactor_survives_a_failed_accept(
    make: Callable[[str], Transport], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Windows fails an accept whose client has reset the connection. Wine does not, so the failure is injected."""
    loop: Any = asyncio.get_running_loop()
    failed = loop.create_future()
    failed.set_exception(ctypes.WinError(ERROR_NETNAME_DELETED))
    failures = [failed]
    accept = loop._proactor.accept
    monkeypatch.setattr(loop._proactor, "accept", lambda listener: failures.pop() if failures else accept(listener))
    transport = make(str(tmp_path / "socket.port"))
    there = Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    await wait_until(lambda: not failures)
    await transport.connect(server.address, b"a", Peer().handle, timeout=100)
    assert there.hellos == [b"a"]
    await transport.close()


async def test_frames_are_bytes_although_the_proactor_passes_a_bytearray_after_a_pause() -> None:
    transport = TcpTransport()
    there = Peer()
    server = await transport.listen(ANY, there.accept, there.handle)
    connection = await transport.connect(server.address, b"a", Peer().handle, timeout=100)
    accepted: Any = there.connections[0]
    accepted.pause_reading()
    connection.send(b"frame")
    await wait_until(lambda: accepted.asyncio_transport._pending_data_length > 0)
    accepted.resume_reading()
    await wait_until(lambda: there.frames)
    assert type(there.frames[0]) is bytes
    await transport.close()


async def test_reset_connection_is_closed_without_an_error_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    transport = TcpTransport()
    there = Peer()
    server: Any = await transport.listen(ANY, there.accept, there.handle)
    with socket.create_connection(("127.0.0.1", server.address.port)) as client:
        await wait_until(lambda: server._group.connections)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("HH", 1, 0))
    await wait_until(lambda: not server._group.connections)
    await transport.close()
    assert [record for record in caplog.records if record.name == "asyncio"] == []


async def test_loopback_port_cannot_be_shared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bind = socket.socket.bind
    was_exclusive = []

    def note_and_bind(unbound: socket.socket, address: Any) -> None:
        was_exclusive.append(bool(unbound.getsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE)))
        bind(unbound, address)

    transport = LoopbackTransport(str(tmp_path / "socket.port"))
    monkeypatch.setattr(socket.socket, "bind", note_and_bind)
    await transport.listen(ANY, Peer().accept, Peer().handle)
    await transport.close()
    assert was_exclusive == [True]


async def test_port_file_that_everyone_may_read_is_not_trusted(tmp_path: Path) -> None:
    path = str(tmp_path / "socket.port")
    transport = LoopbackTransport(path)
    await transport.listen(ANY, Peer().accept, Peer().handle)
    _read_port_file(path)
    security = ctypes.WinDLL("advapi32")
    public = ctypes.c_void_p()
    assert security.ConvertStringSecurityDescriptorToSecurityDescriptorW(
        "D:(A;;FA;;;WD)", 1, ctypes.byref(public), None
    )
    assert security.SetFileSecurityW(path, 0x4, public)
    with pytest.raises(OSError, match="is not private to this user"):
        _read_port_file(path)
    await transport.close()


async def test_cancelled_listen_does_not_break_a_selector_loop(tmp_path: Path) -> None:
    async def cancel_at_each_step() -> None:
        for steps in range(1, 5):
            transport = LoopbackTransport(str(tmp_path / "socket.port"))
            listening = asyncio.create_task(transport.listen(ANY, Peer().accept, Peer().handle))
            for _ in range(steps):
                await asyncio.sleep(0)
            listening.cancel()
            await asyncio.wait([listening])
            await transport.close()

    def run() -> int:
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(cancel_at_each_step())
            return len(runner.get_loop()._selector.get_map())

    assert await asyncio.to_thread(run) == 1  # the loop's own socket for wakeups


async def test_socket_errors_have_descriptions() -> None:
    assert "unknown" not in describe_error(OSError(10065, "Connect call failed"))
