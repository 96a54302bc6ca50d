"""`copycat server --etcd`: a member that answers clients of etcd, with TLS too, and refuses settings of no use."""

import asyncio
import json
import signal
import ssl
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from cryptography.x509 import load_pem_x509_certificate

from copycat.builtin_resources import make_server
from copycat.cli import etcd
from copycat.cli.command import SettingError
from copycat.cli.etcd import MemberEtcdGateway
from copycat.cli.server import SharedDirectoryService
from copycat.collections import DistributedMap
from copycat.errors import ConfigurationError
from copycat.handle import Copycat
from copycat.io.transport.local import LocalTransport
from copycat.raft.client.client import RaftClient
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.raft.protocol.rights import Right
from copycat.replica import IN_PROCESS_MEMBER
from copycat.testing.processes import free_ports
from tests.cli.server.support import options
from tests.etcd.caller import text
from tests.etcd.cluster import call, health, post
from tests.support.certificates import Certificates
from tests.support.command_line import finish, first_line, one_member, start, without_load_warnings

PERMISSION_DENIED = 7
"""As gRPC has it."""


@pytest.mark.long
@pytest.mark.process
def test_server_serves_etcd_clients_until_sigterm(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    server = start(
        "server", "--id", "a", "--members", one_member(), "--data", str(tmp_path), "--etcd", f"127.0.0.1:{port}"
    )
    try:
        assert first_line(server).startswith("a serves")
        assert post(port, "kv/put", key=text("a"), value=text("1"))[0] == 200
        assert post(port, "kv/range", key=text("a"))[1]["count"] == "1"
        assert health(port) == b"\x08\x01"
        (member,) = post(port, "cluster/member/list")[1]["members"]
        assert member["clientURLs"] == [f"http://127.0.0.1:{port}"]

        server.send_signal(signal.SIGTERM)
        _, errors = server.communicate()
        assert (server.returncode, without_load_warnings(errors)) == (0, "")
    finally:
        finish(server)


@pytest.mark.long
@pytest.mark.process
def test_etcd_port_with_tls_requires_a_client_certificate(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    (port,) = free_ports(1)
    server = start(
        *("server", "--id", "a", "--members", one_member(), "--memory"),
        *("--etcd", f"127.0.0.1:{port}", "--etcd-tls", str(certificates.member("a", host="127.0.0.1"))),
    )

    def version(context: ssl.SSLContext) -> str:
        link = HTTPSConnection("127.0.0.1", port, context=context, timeout=150)
        try:
            link.request("GET", "/version")
            return str(json.loads(link.getresponse().read())["etcdserver"])
        finally:
            link.close()

    try:
        assert first_line(server).startswith("a serves")
        patroni = certificates.context(certificates.user("patroni"))
        patroni.check_hostname = True
        assert version(patroni) == "3.5.0"
        assert health(port, patroni) == b"\x08\x01"
        with pytest.raises(OSError, match=r"certificate required|reset|closed|Broken pipe"):
            version(certificates.context())
    finally:
        finish(server)


@pytest.mark.slow
async def test_member_keeps_running_while_its_etcd_gateway_cannot_start(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(etcd, "START_RETRY_SECONDS", 0.01)
    (port,) = free_ports(1)
    gateway = MemberEtcdGateway(options("--etcd", f"127.0.0.1:{port}"))
    server = make_server(STANDALONE_MEMBER, [STANDALONE_MEMBER], transport=LocalTransport(), doors=gateway.endpoints)
    registry = gateway.endpoints[0][0].registry
    cc = Copycat(RaftClient([IN_PROCESS_MEMBER], transport=LocalTransport(registry), discover=False))

    async def status() -> int:
        return (await asyncio.to_thread(post, port, "kv/put", key=text("a")))[0]

    await server.open()
    try:
        async with cc:
            await cc.create("etcd", DistributedMap[str, int])
            await gateway.open(server.authorizer)
            assert await status() == 503
            assert "clients of etcd are refused until this is solved: path 'etcd' holds" in caplog.text
            await cc.delete("etcd")
            async with asyncio.timeout(150):
                while await status() != 200:
                    pass
    finally:
        await gateway.close()
        await server.close()


@pytest.mark.slow
async def test_etcd_gateway_enforces_the_access_rules_of_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("copycat.etcd.service.RECHECK_INTERVAL_SECONDS", 0.05)
    certificates = Certificates(tmp_path)
    (port,) = free_ports(1)
    shown = str(certificates.member("a", host="127.0.0.1"))
    gateway = MemberEtcdGateway(options("--etcd", f"127.0.0.1:{port}", "--etcd-tls", shown))
    server = make_server(STANDALONE_MEMBER, [STANDALONE_MEMBER], transport=LocalTransport(), doors=gateway.endpoints)
    admin = RaftClient([IN_PROCESS_MEMBER], transport=LocalTransport(gateway.endpoints[0][0].registry), discover=False)
    users = {name: certificates.context(certificates.user(name)) for name in ("patroni", "reader", "thief")}

    def ask(user: str, method: str, /, **message: object) -> int:
        link = HTTPSConnection("127.0.0.1", port, context=users[user], timeout=150)
        try:
            link.request("POST", f"/v3/{method}", json.dumps(message))
            answer = link.getresponse()
            answer.read()  # of a watch: until it ends
            return answer.status
        finally:
            link.close()

    async def statuses(user: str) -> list[int]:
        calls = {"kv/range": {"key": text("a")}, "kv/put": {"key": text("a")}}
        return [await asyncio.to_thread(ask, user, method, **message) for method, message in calls.items()]

    async def grpc_statuses(user: str) -> list[int]:
        methods = [f"etcdserverpb.KV/{name}" for name in ("Range", "Put")]
        return [(await asyncio.to_thread(call, port, each, b"\x0a\x01a", users[user]))[0] for each in methods]

    await server.open()
    try:
        async with Copycat(admin) as cc:
            await gateway.open(server.authorizer)
            access = cc.access
            await access.set_mode("watch")
            assert [await statuses(user) for user in users] == [[200, 200]] * 3
            assert {each.caller for each in (await access.log()).refusals} == {f"user/{each}" for each in users}

            watching = asyncio.create_task(asyncio.to_thread(ask, "thief", "watch", create_request={"key": text("a")}))
            serial = f"{load_pem_x509_certificate((tmp_path / 'thief.pem').read_bytes()).serial_number:x}"
            await access.revoke_certificate("thief", serial)
            await watching  # it ends
            assert await statuses("thief") == [403, 403]

            await access.grant("patroni", "etcd", Right.READ | Right.WRITE)
            await access.grant("reader", "etcd", Right.READ)
            await access.set_mode("on")
            assert await statuses("patroni") == [200, 200]
            assert await statuses("reader") == [200, 403]
            assert [each.caller for each in (await access.log()).refusals] == ["user/reader"]
            assert await grpc_statuses("patroni") == [0, 0]
            assert await grpc_statuses("reader") == [0, PERMISSION_DENIED]

            await access.revoke("patroni", "etcd")
            await access.revoke("reader", "etcd")
            for user in users:
                assert await statuses(user) == [403, 403], "no user has a right there"
                assert await grpc_statuses(user) == [PERMISSION_DENIED] * 2
            await access.set_mode("off")
            assert [await statuses(user) for user in users] == [[200, 200], [200, 200], [403, 403]]
            assert await grpc_statuses("patroni") == [0, 0]
    finally:
        await gateway.close()
        await server.close()


@pytest.mark.parametrize(
    ("flags", "url"),
    [
        (["--etcd", "127.0.0.1:2379"], "http://127.0.0.1:2379"),
        (["--etcd", "0.0.0.0:2379", "--insecure"], "http://10.0.0.1:2379"),
        (["--etcd", "[::]:2379", "--insecure"], "http://10.0.0.1:2379"),
        (["--etcd", "0.0.0.0:2379", "--insecure", "--etcd-url", "http://etcd-a:80/"], "http://etcd-a:80"),
    ],
)
def test_advertised_etcd_url_is_derived_from_the_flags(flags: list[str], url: str) -> None:
    assert MemberEtcdGateway(options(*flags)).urls == [url]


def test_etcd_port_uses_the_member_certificate_on_non_loopback_addresses(tmp_path: Path) -> None:
    tls = "--tls", str(Certificates(tmp_path).member("a"))
    assert MemberEtcdGateway(options("--etcd", "10.0.0.1:2379", *tls)).urls == ["https://10.0.0.1:2379"]
    assert MemberEtcdGateway(options("--etcd", "127.0.0.1:2379", *tls)).urls == ["http://127.0.0.1:2379"]


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        (["--etcd", "127.0.0.1:0"], "--etcd needs a fixed port"),
        (["--etcd", "0.0.0.0:2379"], "--etcd 0.0.0.0:2379 is open to other hosts: give --tls"),
        (["--etcd", "127.0.0.1:2379", "--etcd-tls", "nothing.pem"], "nothing.pem cannot be read for TLS: No such file"),
        (["--etcd", "127.0.0.1:2379", "--etcd-tls", __file__], f"{__file__} has no CA certificate"),
    ],
)
def test_invalid_etcd_settings_are_rejected_with_advice(flags: list[str], why: str) -> None:
    with pytest.raises(ConfigurationError) as refused:
        MemberEtcdGateway(options(*flags))
    assert str(refused.value).startswith(why)


@pytest.mark.parametrize("url", ["etcd-a:2379", "ftp://etcd-a", "http://etcd-a/v3"])
def test_invalid_etcd_url_is_rejected(url: str) -> None:
    with pytest.raises(SettingError, match="is not a URL such as"):
        options("--etcd-url", url)


def test_etcd_flag_is_rejected_with_a_shared_directory() -> None:
    with pytest.raises(SettingError, match="--etcd is for a member with a directory of its own"):
        SharedDirectoryService(options("--shared", "--etcd", "127.0.0.1:2379"))
