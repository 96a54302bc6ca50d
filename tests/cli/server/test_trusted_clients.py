"""Tests of whom each port of a real server admits, with chains of CAs and after a reload."""

import asyncio
import signal
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from copycat.raft.inquiry import fetch_cluster_status, is_status_of_reachable_member
from copycat.raft.protocol.members import Member
from copycat.testing.processes import LOOPBACK, free_ports
from tests.support.command_line import finish, first_line, start
from tests.support.issuers import ADMIN, MEMBER, Issued, client_context

pytestmark = [pytest.mark.long, pytest.mark.process]

ROOT = Issued("root")
CLUSTER = Issued("cluster", ROOT)
CLIENTS = Issued("clients")
CHAINS = {
    "cluster": [CLUSTER],
    "cluster, with its root": [CLUSTER, ROOT],
    "below cluster": [Issued("team", CLUSTER), CLUSTER],
    "sibling": [Issued("sibling", ROOT), ROOT],
    "sibling of the same name": [Issued("cluster", ROOT), ROOT],
    "root": [ROOT],
    "signed by a user": [Issued("user", CLUSTER, uri=ADMIN), CLUSTER],
    "clients": [CLIENTS],
    "below clients": [Issued("department", CLIENTS)],
}
OF_CLUSTER = {"cluster", "cluster, with its root", "below cluster"}
OF_CLIENTS = {"clients", "below clients"}
Clients = dict[str, ssl.SSLContext]


@pytest.fixture
def clients(tmp_path: Path) -> Clients:
    file = tmp_path / "client.pem"
    contexts = {"anonymous": client_context(None, ROOT)}
    for name, chain in CHAINS.items():
        contexts[name] = client_context(Issued("admin", chain[0], uri=ADMIN).write(file, *chain), ROOT)
    contexts["expired"] = client_context(Issued("admin", CLUSTER, uri=ADMIN, days=(-9, -1)).write(file), ROOT)
    contexts["servers only"] = client_context(
        Issued("admin", CLUSTER, uri=ADMIN, usages=["server auth"]).write(file), ROOT
    )
    return contexts


class Server:
    def __init__(self) -> None:
        self.ports = dict(zip(("members", "metrics", "etcd"), free_ports(3), strict=True))
        self.last_session: ssl.SSLSession | None = None

    @contextmanager
    def run(self, tls: Path, etcd_tls: Path | None, *flags: str) -> Iterator["subprocess.Popen[str]"]:
        members, metrics, etcd = (f"{LOOPBACK}:{port}" for port in self.ports.values())
        flags += ("--id", "a", "--members", f"a={members}", "--data", str(tls.parent / "data"))
        if etcd_tls is not None:
            flags += ("--etcd", etcd, "--etcd-tls", str(etcd_tls))
        process = start("server", "--tls", str(tls), "--metrics", metrics, "--log-level", "info", *flags)
        try:
            assert first_line(process)
            yield process
        finally:
            finish(process)

    def admits(self, port: str, context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> bool:
        if port == "members":
            statuses = asyncio.run(fetch_cluster_status([Member("a", LOOPBACK, self.ports[port])], 60, context))
            return is_status_of_reachable_member(statuses["a"])
        path = b"/metrics" if port == "metrics" else b"/version"
        with socket.create_connection((LOOPBACK, self.ports[port])) as plain:
            try:
                with context.wrap_socket(plain, session=session) as connection:
                    connection.sendall(b"GET %b HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n" % path)
                    self.last_session = connection.session
                    response = b"".join(iter(connection.read, b""))
            except ssl.SSLError, ConnectionError:
                return False
        return response.startswith(b"HTTP/1.1 200")

    def admitted(self, port: str, clients: Clients) -> set[str]:
        return {name for name, context in clients.items() if self.admits(port, context)}


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("is_directory", [False, True])
def test_all_ports_admit_only_the_clients_of_the_trusted_intermediate(
    is_directory: bool, clients: Clients, tmp_path: Path
) -> None:
    own = Issued("a", CLUSTER, uri=MEMBER)
    path = tmp_path / "a"
    if is_directory:
        own.write_directory(path, [CLUSTER, ROOT], [CLUSTER])
    else:
        own.write(path, CLUSTER)
    server = Server()
    with server.run(path, path):
        for port in server.ports:
            assert server.admitted(port, clients) == OF_CLUSTER, port


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("layout", ["file", "directory", "intermediate in ca.crt"])
def test_separate_etcd_file_admits_no_client_of_the_servers_own_chain(
    layout: str, clients: Clients, tmp_path: Path
) -> None:
    own = Issued("a", CLUSTER, uri=MEMBER)
    path = tmp_path / "etcd"
    if layout == "file":
        own.write(path, CLUSTER, CLIENTS)
    elif layout == "directory":
        own.write_directory(path, [CLUSTER, ROOT], [CLIENTS])
    else:
        own.write_directory(path, [], [CLUSTER, CLIENTS])
    server = Server()
    with server.run(own.write(tmp_path / "a.pem", CLUSTER), path):
        assert server.admitted("members", clients) == OF_CLUSTER
        for version in (ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2):
            for context in clients.values():
                context.maximum_version = version
            assert server.admitted("etcd", clients) == OF_CLIENTS
            assert server.admitted("metrics", clients) == OF_CLUSTER


@pytest.mark.posix
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("is_shared", [False, True])
def test_sighup_replaces_the_ca_of_every_port(is_shared: bool, clients: Clients, tmp_path: Path) -> None:
    former = Issued("former", ROOT)
    file = Issued("a", former, uri=MEMBER).write(tmp_path / "a.pem", former)
    resuming = client_context(Issued("admin", former, uri=ADMIN).write(tmp_path / "admin.pem"), ROOT)
    resuming.maximum_version = ssl.TLSVersion.TLSv1_2
    clients["former"] = client_context(tmp_path / "admin.pem", ROOT)
    server = Server()
    with server.run(file, None, "--shared") if is_shared else server.run(file, file) as process:
        assert server.admits("metrics", resuming)
        session = server.last_session
        Issued("a", CLUSTER, uri=MEMBER).write(file, CLUSTER)
        process.send_signal(signal.SIGHUP)
        assert process.stderr is not None
        assert any("SIGHUP reloads" in line for line in process.stderr)
        for port in ("members", "metrics") if is_shared else server.ports:
            assert server.admitted(port, clients) == OF_CLUSTER, port
        assert not server.admits("metrics", resuming, session)
