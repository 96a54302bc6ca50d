"""Tests that the etcd port never applies outdated access rules, either to new requests or to open streams."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest
from cryptography.x509 import load_pem_x509_certificate

from copycat.access import Right
from copycat.cli.etcd import MemberEtcdGateway
from copycat.etcd.messages import PutRequest
from copycat.etcd.store import EtcdStore
from copycat.raft.core.config import NEVER
from copycat.raft.server.cluster.rules import RULES_QUERY_RETRY_SECONDS, AccessRulesTracker
from copycat.raft.server.incoming import Authorizer
from copycat.testing.processes import free_ports
from tests.cli.server.support import issue_without_copycat_name, options
from tests.etcd.caller import text
from tests.support.behind import fill_disk, stop_applying
from tests.support.certificates import Certificates, serial_of
from tests.support.users import ClusterOfUsers
from tests.support.waiting import wait_until


class Stream:
    """A JSON request whose body and answer arrive in parts."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def send(self, **message: Any) -> None:
        body = json.dumps(message).encode()
        self._writer.write(b"%x\r\n%b\r\n" % (len(body), body))

    def end(self) -> None:
        self._writer.write(b"0\r\n\r\n")

    async def status(self) -> int:
        return int((await self._reader.readline()).split()[1])

    async def next(self) -> dict[str, Any]:
        while not (line := await self._reader.readline()).startswith(b"{"):
            assert line, "the stream has ended"
        return dict(json.loads(line))

    def close(self) -> None:
        self._writer.transport.abort()


class Port:
    """The port for etcd of follower `c`. With a folder for certificates it uses TLS, and eve is its caller."""

    def __init__(self, cluster: ClusterOfUsers, folder: Path | None) -> None:
        self.cluster = cluster
        (self._number,) = free_ports(1)
        flags = ["--etcd", f"127.0.0.1:{self._number}"]
        self.tls = None
        if folder is not None:
            certificates = self.certificates = Certificates(folder)
            flags += ["--etcd-tls", str(certificates.member("c", host="127.0.0.1"))]
            file = certificates.user("eve")
            self.tls = certificates.context(file)
            self.serial = f"{load_pem_x509_certificate(file.read_bytes()).serial_number:x}"
        self.gateway = MemberEtcdGateway(options(*flags))

    async def stream(self, call: str, **message: Any) -> Stream:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._number, ssl=self.tls)
        writer.write(f"POST /v3/{call} HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n".encode())
        stream = Stream(reader, writer)
        if message:
            stream.send(**message)
        return stream

    async def status(self, call: str, **message: Any) -> int:
        with closing(await self.stream(call)) as stream:
            stream.send(**message)
            stream.end()
            return await stream.status()

    async def statuses(self) -> set[int]:
        """The statuses of a read and a write."""
        return {*await asyncio.gather(*(self.status(call, key=text("k")) for call in ("kv/range", "kv/put")))}


@asynccontextmanager
async def serving(folder: Path | None = None) -> AsyncIterator[Port]:
    cluster = ClusterOfUsers()
    port = Port(cluster, folder)
    try:
        await asyncio.gather(cluster.start("a", "b"), cluster.start("c", doors=port.gateway.endpoints))
        while await cluster.elected() == "c":
            await cluster.server("c").transfer_leadership()
        await port.gateway.open(cluster.server("c").authorizer)
        yield port
    finally:
        cluster.network.heal()
        await port.gateway.close()
        await cluster.close()


@pytest.mark.long
async def test_member_with_a_full_disk_serves_until_it_misses_an_access_rule_change() -> None:
    async with serving() as port:
        server = port.cluster.server("c")
        await fill_disk(server)
        admin = await port.cluster.user("admin", to="a")
        await wait_until(lambda: not server.authorizer.is_state_up_to_date)
        assert await port.statuses() == {200}

        await admin.access.set_mode("on")
        assert await port.statuses() == {503}
        assert await port.status("cluster/member/list") == 503


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("mode", [None, "watch", "on"])
async def test_certificate_revocation_is_enforced_by_a_lagging_follower(
    mode: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as port:
        admin = await port.cluster.user("admin", to="a")
        if mode is not None:
            await admin.access.grant("eve", "etcd", Right.READ | Right.WRITE, prepare=True)
            await admin.access.set_mode(mode)
            await port.cluster.level()
        assert await port.statuses() == {200}
        stop_applying(port.cluster.server("c"))
        monkeypatch.setattr(
            AccessRulesTracker, "check_state_up_to_date", lambda _: True
        )  # as in the moment before the next heartbeat

        await admin.access.revoke_certificate("eve", port.serial)
        assert await port.status("kv/range", key=text("k")) in (403, 503)


@pytest.mark.slow
async def test_open_streams_are_denied_once_permissions_are_enabled() -> None:
    async with serving() as port:
        admin = await port.cluster.user("admin", to="a")
        store = await admin.get("etcd", EtcdStore)
        await store.grant_lease(7, 600)
        await store.put(PutRequest(b"vote/1", b"before", 7))
        lease = await port.stream("lease/keepalive", ID=7)
        observer = await port.stream("election/observe", name=text("vote"))
        observer.end()
        with closing(lease), closing(observer):
            assert "result" in await lease.next()
            assert "result" in await observer.next()

            await admin.access.set_mode("on")
            await port.cluster.level()
            lease.send(ID=7)
            await store.put(PutRequest(b"vote/1", b"after", 7))
            assert (await lease.next())["error"]["http_code"] == 403
            assert (await observer.next())["error"]["http_code"] == 403


@pytest.mark.long
async def test_write_is_refused_if_its_body_arrives_after_certificate_revocation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("copycat.etcd.service.ADMISSION_VALID_SECONDS", 0)
    async with serving(tmp_path) as port:
        admin = await port.cluster.user("admin", to="a")
        file = issue_without_copycat_name(port.certificates, "eve")  # its calls run in the gateway's own session
        port.tls = port.certificates.context(file)
        with closing(await port.stream("kv/put")) as late:
            assert await port.statuses() == {200}  # by now its headers are admitted, too
            await admin.access.revoke_certificate("eve", serial_of(file))
            await port.cluster.level()
            late.send(key=text("k"))
            late.end()
            assert await late.status() == 403


@pytest.mark.long
async def test_watch_survives_an_outage_but_ends_when_the_member_misses_a_revocation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("copycat.etcd.service.RECHECK_INTERVAL_SECONDS", 0.05)
    async with serving(tmp_path) as port:
        cluster = port.cluster
        admin = await cluster.user("admin", to="a")
        store = await admin.get("etcd", EtcdStore)
        with closing(await port.stream("watch", create_request={"key": text("k")})) as watch:
            assert (await watch.next())["result"]["created"]
            cluster.network.separate(["c"], ["a", "b"])
            await wait_until(lambda: not cluster.server("c").authorizer.has_leader)
            assert await port.statuses() == {503}
            assert await port.status("cluster/member/list") == 200
            await store.put(PutRequest(b"k", b"during"))
            cluster.network.heal()
            assert (await watch.next())["result"]["events"]

            await fill_disk(cluster.server("c"))
            await admin.access.revoke_certificate("eve", port.serial)
            await store.put(PutRequest(b"k", b"secret"))
            assert (await watch.next())["error"]["http_code"] in (403, 503)


@pytest.mark.long
async def test_request_waits_for_an_election_when_the_leader_is_unreachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("copycat.cli.etcd.LEADER_SECONDS", 0.01)
    async with serving() as port:
        cluster = port.cluster
        server = cluster.server("c")
        assert server.driver is not None
        leader = await cluster.elected()
        server.driver.raft.stall_grace_until_ms = (
            NEVER  # so that c follows its silent leader until the request has come
        )
        cluster.network.separate(["c"], ["a", "b"])
        await wait_until(lambda: not server.authorizer.is_state_up_to_date)
        writing = asyncio.create_task(port.status("kv/put", key=text("k")))
        await wait_until(lambda: server.driver is not None and server.driver.requests.access_rules._pending_responses)

        cluster.network.break_links("c", leader)
        await wait_until(lambda: not server.authorizer.has_leader)
        await asyncio.sleep(2 * RULES_QUERY_RETRY_SECONDS)
        cluster.network.heal()
        assert await writing == 200


@pytest.mark.slow
async def test_member_list_is_served_while_the_leader_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving() as port:
        for module in ("cli.etcd", "etcd.session"):
            monkeypatch.setattr(f"copycat.{module}.LEADER_SECONDS", 0.1)
        server = port.cluster.server("c")
        port.cluster.network.separate(["c"], ["a", "b"])
        await wait_until(lambda: not server.authorizer.has_leader)
        monkeypatch.setattr(Authorizer, "has_leader", True)  # as until the election timeout
        assert await port.status("cluster/member/list") == 200


@pytest.mark.long
async def test_first_request_of_a_new_user_does_not_close_the_session_of_another_user(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path) as port:
        with closing(await port.stream("kv/put")) as first:
            await wait_until(lambda: port.gateway._clients_by_principal)
            eve = port.tls
            port.tls = port.certificates.context(port.certificates.user("ann"))
            assert await port.statuses() == {200}
            first.send(key=text("k"))
            first.end()
            assert await first.status() == 200
        await port.cluster.level()
        sessions = port.cluster.status("c").sessions

        port.tls = eve
        assert await port.statuses() == {200}
        await port.cluster.level()
        assert port.cluster.status("c").sessions == sessions
