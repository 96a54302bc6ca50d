"""How the TCP transport binds its sockets on Linux and macOS, where it does not leave that to the event loop."""

import asyncio
import errno
import socket
import subprocess
import sys

import pytest

from copycat.testing.processes import free_ports
from copycat.util.system import sockets

pytestmark = pytest.mark.posix

FORKING_PROGRAM = """
import os, sys
from copycat import blocking

address = sys.argv[2]
with blocking.open(sys.argv[1], id="a", members=f"a={address}"), blocking.open(f"copycat://{address}") as client:
    if not (child := os.fork()):
        sys.exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), client.exists("map"))
"""


@pytest.mark.long
def test_forked_child_of_a_member_exits_normally_with_uvloop(tmp_path):
    pytest.importorskip("uvloop")

    command = [sys.executable, "-c", FORKING_PROGRAM, tmp_path, f"localhost:{free_ports(1)[0]}"]

    assert subprocess.check_output(command, text=True) == "0 False\n"


@pytest.fixture
def created(monkeypatch):
    """The sockets for which `bind` was called. 127.0.0.2 is not an address of this machine, and 127.0.0.3 is in use."""
    found = []
    real_bind = socket.socket.bind

    def bind(self, place):
        found.append(self)
        if number := {"127.0.0.2": errno.EADDRNOTAVAIL, "127.0.0.3": errno.EADDRINUSE}.get(place[0]):
            raise OSError(number, place[0])
        real_bind(self, place)

    monkeypatch.setattr(socket.socket, "bind", bind)
    return found


async def listen(*hosts):
    return await sockets.create_server(asyncio.get_running_loop(), asyncio.Protocol, hosts, 0)


async def test_listener_has_each_address_that_the_machine_has(created):
    listener = await listen("127.0.0.1", "127.0.0.2", "127.0.0.1")

    assert len(listener.sockets) == 2
    for each in listener.sockets:
        socket.create_connection(each.getsockname()).close()
    listener.close()
    assert {each.fileno() for each in created} == {-1}


@pytest.mark.parametrize("hosts", [["127.0.0.2"], ["127.0.0.1", "127.0.0.3"]])
async def test_failed_bind_closes_all_sockets(created, hosts):
    with pytest.raises(OSError, match=hosts[-1]):
        await listen(*hosts)

    assert {each.fileno() for each in created} == {-1}


@pytest.mark.parametrize("iterations", [1, 2])
async def test_cancellation_closes_all_sockets(created, iterations):
    listening = asyncio.create_task(listen("127.0.0.1", "127.0.0.1"))
    for _ in range(iterations):
        await asyncio.sleep(0)
    listening.cancel()
    await asyncio.wait([listening])

    assert {each.fileno() for each in created} == {-1}
