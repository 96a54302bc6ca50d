"""Tests of renewed and revoked certificates at the etcd port of a member."""

import asyncio
import json
from contextlib import asynccontextmanager
from functools import partial
from http.client import HTTPSConnection
from types import SimpleNamespace

import pytest
from cryptography.x509 import load_pem_x509_certificate

from copycat.builtin_resources import make_server
from copycat.cli.etcd import MemberEtcdGateway
from copycat.etcd import calls
from copycat.handle import Copycat
from copycat.io.transport.local import LocalTransport
from copycat.raft.client.client import RaftClient
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.raft.protocol.rights import Right
from copycat.replica import IN_PROCESS_MEMBER
from copycat.testing.processes import free_ports
from copycat.util.address import Address
from tests.cli.server.support import issue_without_copycat_name
from tests.etcd.cluster import call
from tests.support.certificates import Certificates

pytestmark = pytest.mark.long

GRPC_PERMISSION_DENIED = 7


@asynccontextmanager
async def serving(directory):
    certificates = Certificates(directory)
    (port,) = free_ports(1)
    file = str(certificates.member("a", host="127.0.0.1"))
    unset = dict.fromkeys(("tls", "insecure", "etcd_url", "etcd_history"))
    gateway = MemberEtcdGateway(SimpleNamespace(etcd=Address("127.0.0.1", port), etcd_tls=file, **unset))
    server = make_server(STANDALONE_MEMBER, [STANDALONE_MEMBER], transport=LocalTransport(), doors=gateway.endpoints)
    admin = RaftClient([IN_PROCESS_MEMBER], transport=LocalTransport(gateway.endpoints[0][0].registry), discover=False)

    def post(context, route="kv/put", body=None):
        link = HTTPSConnection("127.0.0.1", port, context=context, timeout=150)
        try:
            link.request("POST", f"/v3/{route}", json.dumps(body or {"key": "YQ=="}))
            return link.getresponse().status
        finally:
            link.close()

    await server.open()
    try:
        async with Copycat(admin) as cc:
            await gateway.open(server.authorizer)
            request = partial(asyncio.to_thread, post)
            yield SimpleNamespace(certificates=certificates, access=cc.access, port=port, post=request)
    finally:
        await gateway.close()
        await server.close()


def serial_of(file):
    return f"{load_pem_x509_certificate(file.read_bytes()).serial_number:x}"


async def limit_to_one_session(access):
    for user in ("patroni", "other"):
        await access.grant(user, "etcd", Right.READ | Right.WRITE, prepare=True)
    await access.set_mode("on")
    await access.set_quota(user="patroni", sessions=1)


async def test_old_and_renewed_certificates_share_a_quota_of_one_session(tmp_path):
    async with serving(tmp_path) as site:
        await limit_to_one_session(site.access)
        old = site.certificates.context(site.certificates.user("patroni"))
        old_serial = serial_of(tmp_path / "patroni.pem")
        new = site.certificates.context(site.certificates.user("patroni"))

        assert [await site.post(old), await site.post(new)] == [200, 200]
        assert await asyncio.gather(*map(site.post, [old, new] * 5)) == [200] * 10

        assert await site.post(new) == 200
        await site.access.revoke_certificate("patroni", old_serial)
        assert [await site.post(old), await site.post(new)] == [403, 200]


async def test_idle_session_leaves_its_quota_although_nobody_calls(tmp_path, monkeypatch):
    monkeypatch.setattr(calls, "IDLE_CHECK_INTERVAL_SECONDS", 0.02)
    async with serving(tmp_path) as site:
        await limit_to_one_session(site.access)
        patroni = site.certificates.context(site.certificates.user("patroni"))
        for _ in range(2):
            assert await site.post(patroni) == 200
            assert (await site.access.quotas())[0].used.sessions == 1
            with monkeypatch.context() as later:
                later.setattr(calls, "CALLER_SESSION_IDLE_SECONDS", 0)
                while (await site.access.quotas())[0].used.sessions:  # noqa: ASYNC110  # nothing announces it
                    await asyncio.sleep(0.02)


async def test_session_stays_while_its_caller_waits_for_a_lock_and_ends_afterwards(tmp_path, monkeypatch):
    monkeypatch.setattr(calls, "IDLE_CHECK_INTERVAL_SECONDS", 0.02)
    is_waiting = asyncio.Event()
    watch_events = calls.watch_events
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(
        calls, "watch_events", lambda *each: loop.call_soon_threadsafe(is_waiting.set) and watch_events(*each)
    )
    async with serving(tmp_path) as site:
        await limit_to_one_session(site.access)
        patroni, other = (site.certificates.context(site.certificates.user(name)) for name in ("patroni", "other"))
        assert await site.post(other, "lease/grant", {"ID": 7, "TTL": 600}) == 200
        assert await site.post(other, "lock/lock", {"name": "YQ==", "lease": 7}) == 200
        waiter = asyncio.create_task(site.post(patroni, "lock/lock", {"name": "YQ=="}))
        await is_waiting.wait()
        with monkeypatch.context() as later:
            later.setattr(calls, "CALLER_SESSION_IDLE_SECONDS", 0)
            await asyncio.sleep(0.3)
        sessions_during_wait = (await site.access.quotas())[0].used.sessions

        assert await site.post(other, "lease/revoke", {"ID": 7}) == 200
        assert (await waiter, sessions_during_wait) == (200, 1)
        monkeypatch.setattr(calls, "CALLER_SESSION_IDLE_SECONDS", 0)
        while (await site.access.quotas())[0].used.sessions:  # noqa: ASYNC110  # nothing announces it
            await asyncio.sleep(0.02)


async def test_certificate_without_a_copycat_name_can_be_revoked(tmp_path):
    async with serving(tmp_path) as site:
        files = [issue_without_copycat_name(site.certificates, name) for name in ("stolen", "kept")]

        async def statuses(file):
            context = site.certificates.context
            by_grpc, _ = await asyncio.to_thread(call, site.port, "etcdserverpb.KV/Put", b"\x0a\x01a", context(file))
            return await site.post(context(file)), by_grpc

        assert await statuses(files[0]) == (200, 0)
        await site.access.revoke_certificate("stolen", serial_of(files[0]))
        assert [await statuses(each) for each in files] == [(403, GRPC_PERMISSION_DENIED), (200, 0)]
