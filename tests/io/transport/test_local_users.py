"""Tests that a loopback port without TLS admits only its own user and root. tests/endpoints has the whole table."""

import asyncio
import errno
import os
import shutil
import socket
import struct
import subprocess
import sys
from contextlib import closing

import pytest

import copycat
from copycat.cli.command import replace_python_names_with_flags
from copycat.cli.server import SETTINGS
from copycat.errors import AuthenticationError, ConfigurationError, HandshakeError
from copycat.io.transport.local_users import ADVICE, LocalUserCheck
from copycat.io.transport.tcp import TcpTransport
from copycat.testing.processes import clean_environment
from copycat.util.address import Address
from copycat.util.system import sockets
from copycat.web.serving import EtcdServer
from tests.support.other_user import OTHER_USER, needs_other_user, tunnels

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells who owns a socket")

ANY_PORT = Address("127.0.0.1", 0)


@pytest.fixture
async def transport():
    transport = TcpTransport()
    yield transport
    await transport.close()


@pytest.fixture
def users():
    with closing(LocalUserCheck()) as users:
        yield users


async def listen(transport, hellos=None):
    def accept(hello, _connection):
        if hellos is not None:
            hellos.append(hello)
        return b""

    return (await transport.listen(ANY_PORT, accept, lambda *_: None)).address


def fail_netlink(monkeypatch, number=errno.EAFNOSUPPORT):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(sockets.SocketOwners, "find_user", fail)


@needs_other_user
@pytest.mark.slow
async def test_port_admits_its_own_user_and_root_and_names_both_users_to_others(transport, monkeypatch):
    hellos = []
    address = await listen(transport, hellos)
    with tunnels(address.port) as entrances:
        tunnel = Address(address.host, entrances[address.port])
        monkeypatch.setattr(os, "geteuid", lambda: OTHER_USER)
        await transport.connect(tunnel, b"own", lambda *_: None)
        await transport.connect(address, b"root", lambda *_: None)

        monkeypatch.setattr(os, "geteuid", lambda: 7)
        with pytest.raises(
            AuthenticationError, match=f"admits only user 7 and root, and the caller is user {OTHER_USER}"
        ):
            await transport.connect(tunnel, b"other", lambda *_: None)

    assert hellos == [b"own", b"root"]


@pytest.mark.parametrize("dialled", ["127.0.0.1", "127.0.0.9", "::1", "::ffff:127.0.0.1"])
def test_own_user_is_found_in_each_address_family_and_after_a_half_close(users, dialled):
    host = dialled.removeprefix("::ffff:")  # Java reaches IPv4 through an IPv6 socket
    try:
        listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        socket.socket(socket.AF_INET6 if ":" in dialled else socket.AF_INET).close()
    except OSError:
        pytest.skip("only root can turn on IPv6, which this host lacks")
    with listener, socket.create_connection((dialled, listener.getsockname()[1])) as caller:
        accepted, peer = listener.accept()
        with accepted:
            assert users.why_refused(accepted.getsockname(), peer) == ""
            caller.shutdown(socket.SHUT_WR)
            assert accepted.recv(1) == b""
            assert users.why_refused(accepted.getsockname(), peer) == ""


@pytest.mark.parametrize("is_reset", [False, True])
def test_caller_that_has_gone_counts_neither_as_root_nor_as_the_next_owner_of_its_port(users, is_reset):
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as caller, socket.socket() as successor:
        for each in (caller, successor):
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
        caller.bind(("127.0.0.1", 0))
        successor.bind(caller.getsockname())
        caller.connect(listener.getsockname())
        successor.listen()
        accepted, peer = listener.accept()
        with accepted:
            caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
            caller.close()

            assert "the caller's user is unknown" in users.why_refused(listener.getsockname(), peer)
    assert "the caller's user is unknown" in users.why_refused(None, None)


CHECK_ONE_CALLER = """
import socket
from copycat.io.transport.local_users import LocalUserCheck

with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as caller:
    print(LocalUserCheck().why_refused(listener.getsockname(), listener.accept()[1]))
"""


@pytest.mark.long
@pytest.mark.parametrize(("user", "is_admitted"), [(1000, True), (65_534, False)])
def test_user_namespace_refuses_callers_if_its_own_id_is_that_of_all_outside_users(user, is_admitted):
    unshare = ["unshare", "--user", f"--map-user={user}"]
    if not shutil.which("unshare") or subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode:
        pytest.skip("only root can allow user namespaces, which this host lacks")

    why = subprocess.check_output([*unshare, sys.executable, "-c", CHECK_ONE_CALLER], text=True).strip()

    assert why == "" if is_admitted else "user namespace shows all other users as 65534, too" in why


@pytest.mark.slow
async def test_start_without_netlink_is_refused_before_the_directory_is_made(tmp_path, monkeypatch):
    fail_netlink(monkeypatch)
    advice = r"refusing to listen on 127\.0\.0\.1:\d+ without TLS.*allow AF_NETLINK.*use TLS.*--insecure"
    with pytest.raises(ConfigurationError, match=advice):
        await copycat.open(tmp_path / "data", id="a", members="a=127.0.0.1:1", listen="127.0.0.1:0")
    assert not (tmp_path / "data").exists()
    async with copycat.open() as cc:
        with pytest.raises(ConfigurationError, match=advice):
            EtcdServer(cc, "127.0.0.1:0")


async def test_insecure_port_needs_no_netlink(transport, monkeypatch):
    fail_netlink(monkeypatch)
    trusting = TcpTransport(insecure=True)
    try:
        assert (await transport.connect(await listen(trusting), b"hello", lambda *_: None)).is_established
    finally:
        await trusting.close()


async def test_failure_of_one_check_refuses_the_caller_without_making_it_give_up(transport, monkeypatch):
    address = await listen(transport)
    with monkeypatch.context() as patch:
        fail_netlink(patch, errno.ENOBUFS)
        with pytest.raises(HandshakeError, match="AF_NETLINK") as refused:
            await transport.connect(address, b"hello", lambda *_: None)

    assert not isinstance(refused.value, AuthenticationError)
    assert (await transport.connect(address, b"hello", lambda *_: None)).is_established


async def test_system_that_cannot_tell_users_admits_all_and_says_so(transport, monkeypatch, caplog):
    fail_netlink(monkeypatch)
    monkeypatch.setattr(sockets, "HAS_SOCKET_OWNERS", False)
    transport.require_secure(ANY_PORT)
    address = await listen(transport)

    assert (await transport.connect(address, b"hello", lambda *_: None)).is_established
    assert [each.partition(" can use")[0] for each in caplog.messages] == ["every user of this host"]


@needs_other_user
@pytest.mark.long
async def test_etcd_in_a_users_own_server_refuses_other_users_whatever_headers_they_send():
    import uvicorn

    from copycat.etcd import Etcd

    async def status(port, header=""):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            writer.write(f"GET /version HTTP/1.1\r\nhost: localhost\r\n{header}connection: close\r\n\r\n".encode())
            return int((await reader.read()).split()[1])

    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        async with copycat.open() as cc, Etcd(cc) as app:
            server = uvicorn.Server(uvicorn.Config(app, lifespan="off", ws="none", log_config=None))
            serving = asyncio.create_task(server.serve([listener]))
            try:
                with tunnels(port) as entrances:
                    assert await status(port) == 200
                    for header in ("", "x-forwarded-proto: https\r\n", "x-forwarded-for: 127.0.0.1\r\n"):
                        assert await status(entrances[port], header) == 403
            finally:
                server.should_exit = True
                await serving


def test_advice_keeps_its_python_form_in_the_log_of_a_server():
    assert replace_python_names_with_flags(ADVICE, SETTINGS) == ADVICE


def test_advice_reaches_the_servers_that_a_command_such_as_demo_starts(monkeypatch):
    monkeypatch.setenv("COPYCAT_INSECURE", "yes")
    monkeypatch.setenv("COPYCAT_DATA", "data")
    assert "COPYCAT_INSECURE=yes" in ADVICE
    assert [name for name in clean_environment() if name.startswith("COPYCAT_")] == ["COPYCAT_INSECURE"]
