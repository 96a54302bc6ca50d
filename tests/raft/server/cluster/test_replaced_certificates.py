"""Tests of which certificates of a removed member work once the member has a replacement. In virtual time."""

import asyncio
from datetime import UTC, datetime
from random import Random

import pytest
from msgspec.structs import replace

from copycat.access import Right
from copycat.cli.authority import CertificateAuthority
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.errors import ConfigurationError, HandshakeError, NoLeaderError
from copycat.io.serializer import Serializer
from copycat.io.transport.tls import load_tls_contexts
from copycat.io.transport.transport import Principal, Role, principal_from_certificate
from copycat.raft.core.events import DiskSpaceChanged
from copycat.raft.inquiry import CLIENT_HELLO, change_members
from copycat.raft.offline.restore import read_backup, write_restored_directory
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.members import REMOVED_IDS_MAX, Change, ChangeRequest, Configuration, Member, encode_hello
from copycat.raft.server.server import RaftServer
from tests.raft.server.held_levels import hold_levels
from tests.support.behind import fill_disk
from tests.support.clocks import LoopClock
from tests.support.network import Link
from tests.support.users import ClusterOfUsers
from tests.support.virtual_time import virtual


def issue(name):
    now_ms = LoopClock().wall_ms()
    return Principal(Role.MEMBER, name, f"{now_ms:x}", now_ms // 1000)


@pytest.fixture(autouse=True)
def _servers_know_their_certificates(monkeypatch):
    own = property(lambda server: server._transport.inner.principal)
    monkeypatch.setattr(RaftServer, "_principal_of_own_certificate", own)
    monkeypatch.setattr(Link, "principal", property(lambda link: link._network.principals[link.target]))


class RenewalCluster(ClusterOfUsers):
    def __init__(self, size=3, **options):
        super().__init__(size, faulty=True, level_after=0, random=Random(1), **options)

    async def remove(self, name):
        await asyncio.sleep(1)
        await self.stop(name)
        del self.members[name]
        addresses = [each.endpoint for each in self.members.values()]
        await change_members(self.transports["a"], addresses, ChangeRequest(Change.REMOVE, name), 60)
        await asyncio.sleep(0.1)  # until the followers know that it is committed

    async def join(self, name, certificate):
        member = self.members[name] = Member(name, "127.0.0.1", 6000 + len(self.fatal))
        self.network.names[member.endpoint] = name
        self.network.principals[name] = certificate
        self.fatal[name] = []
        await self.start(name, join=True)
        await asyncio.sleep(1.5)

    async def restart(self):
        for server in self.servers.values():
            await server.take_snapshot()  # so that it knows the removals before its first handshake
        await self.stop()
        await self.start(*self.members)
        await asyncio.sleep(3)

    async def restored(self, size, **certificates):
        """Return a new cluster, not yet started, that was restored from a snapshot of this one."""
        server = self.server("a")
        await server.take_snapshot()
        disk = server.storage.disk
        name = max(each for each in disk.list(server.storage.directory) if each.endswith(".snapshot"))
        path = f"{server.storage.directory}/{name}"
        state = read_backup(disk, path, server._make_machines, Serializer(), LoopClock().wall_ms())
        new = RenewalCluster(size)
        new.network.principals.update(certificates)
        for name, member in new.members.items():
            write_restored_directory(new.storage(name), state, member, list(new.members.values()), Random(name))
        await asyncio.sleep(1)
        return new

    async def admitting(self, certificate, hello=CLIENT_HELLO):
        """Return the members that accept a connection with this certificate."""
        found = set()
        self.network.principals["caller"] = certificate
        for name, member in self.members.items():
            try:
                (await self.network.transport("caller").connect(member.endpoint, hello, lambda *_: None)).close()
                found.add(name)
            except HandshakeError as error:
                assert "has left the cluster" in str(error)  # noqa: PT017
        return found

    async def client_with(self, certificate, to):
        self.network.principals["client"] = certificate
        self.users.append(
            CopycatClient(
                [self.members[to]], transport=self.network.transport("client"), discover=False, clock=LoopClock()
            )
        )
        return await self.users[-1].open()

    def assert_all_are_connected(self):
        for name, server in self.servers.items():
            assert {name, *server.links.peers.connected_ids} == {*self.members}


@pytest.mark.slow
@virtual
async def test_only_certificates_from_after_the_removal_work_even_after_a_restart():
    async with RenewalCluster() as cluster:
        old = [cluster.network.principals["b"], issue("b")]
        await cluster.remove("b")
        await cluster.join("b.2", issue("b.2"))
        renewed = issue("b")
        for _ in range(2):
            for each in old:
                assert not await cluster.admitting(each)
                assert not await cluster.admitting(each, encode_hello(cluster.server("b.2").identity.hello()))
            for name in cluster.members:
                await (await cluster.client_with(renewed, name)).access.grant(name, "", Right.READ, prepare=True)
            await cluster.restart()

        await cluster.remove("b.2")
        await cluster.join("b.3", issue("b.3"))
        assert not await cluster.admitting(renewed)
        assert await cluster.admitting(issue("b")) == {*cluster.members}


@pytest.mark.slow
@virtual
async def test_old_certificates_work_for_as_long_as_the_replacements_use_them():
    async with RenewalCluster() as cluster:
        used = cluster.network.principals["b"]
        unused = issue("b")
        for name in "bc":
            await cluster.join(f"{name}.2", cluster.network.principals[name])
            await cluster.remove(name)
        await cluster.restart()
        cluster.assert_all_are_connected()
        assert await cluster.admitting(used) == {*cluster.members}
        assert not await cluster.admitting(unused)

        client = await cluster.client_with(used, "a")
        await cluster.stop("b.2")
        cluster.network.principals["b.2"] = issue("b")
        await cluster.start("b.2")
        await asyncio.sleep(3)
        cluster.assert_all_are_connected()
        assert not await cluster.admitting(used)
        assert not client._client.is_connected


@pytest.mark.long
@virtual
async def test_replacement_may_reload_an_old_certificate_while_it_runs():
    async with RenewalCluster() as cluster:
        await cluster.remove("b")
        await cluster.join("b.2", issue("b.2"))
        old = cluster.network.principals["b"]
        cluster.transports["b.2"].inner.principal = cluster.network.principals["b.2"] = old
        for link in [*cluster.server("b.2").links.peers._outbound_links.values()]:
            link.close()
        await asyncio.sleep(3)
        cluster.assert_all_are_connected()
        assert await cluster.admitting(old) == {*cluster.members}


@pytest.mark.long
@pytest.mark.parametrize("joins_first", [False, True])
@virtual
async def test_old_certificate_has_no_rights_through_a_member_that_missed_the_removal(joins_first):
    async with RenewalCluster(5) as cluster:
        old = cluster.network.principals["b"]
        client = await cluster.client_with(old, "c")
        entries = await client.create("entries", DistributedMap)
        await asyncio.sleep(1)
        await fill_disk(cluster.server("c"))
        steps = [cluster.remove("b"), cluster.join("b.2", issue("b.2"))]
        for step in reversed(steps) if joins_first else steps:
            await step
        assert await cluster.admitting(old) == {"c"}
        calls = [entries.put("key", 1), asyncio.create_task(client.access.grant("guest", "", Right.READ, prepare=True))]
        await asyncio.sleep(1)
        cluster.server("c").driver.post(DiskSpaceChanged(True))
        await asyncio.sleep(3)

        admin = await cluster.client_with(Principal(Role.USER, "admin", "1"), "a")
        assert not (await admin.access.show()).users
        assert await (await admin.get("entries", DistributedMap)).is_empty()
        assert not await cluster.admitting(old)
        for each in calls:
            each.cancel()


@pytest.mark.long
@virtual
async def test_replacement_below_the_feature_level_keeps_its_certificates(monkeypatch):
    held = hold_levels(monkeypatch, Level.REPLACED_CERTIFICATES - 1)
    async with RenewalCluster(4) as cluster:
        await cluster.remove("b")
        await cluster.join("b.2", issue("b.2"))
        await cluster.remove("c")
        assert b"removed_at" not in cluster.server("a").driver.raft.membership.body
        held.clear()
        await cluster.restart()
        await cluster.join("c.2", issue("c.2"))

        assert await cluster.admitting(cluster.network.principals["b"]) == {*cluster.members}
        assert not await cluster.admitting(cluster.network.principals["c"])


def test_removal_times_follow_their_ids_when_the_oldest_id_is_forgotten():
    removed = [f"{number}" for number in range(REMOVED_IDS_MAX)]
    configuration = Configuration(cluster_id=b"c", members=["a=h:1", "b=h:2"], removed=removed)
    assert configuration.with_removal_times({"0": 10, "2": 12}).without("b").removal_times == {"2": 12}


def test_time_of_issue_is_corrected_only_for_copycats_own_backdating(tmp_path):
    now = datetime.now(UTC)
    (tmp_path / "b.pem").write_bytes(CertificateAuthority.new(now).issue(Role.MEMBER, "b", now))
    assert load_tls_contexts(tmp_path / "b.pem").principal.issued_at == int(now.timestamp())

    from_elsewhere = {
        "issuer": ((("commonName", "Copycat CA 01"),),),
        "notBefore": "Jan  1 00:01:00 1970 GMT",
        "serialNumber": "01",
        "subjectAltName": (("URI", "copycat:member/b"),),
    }
    assert principal_from_certificate(from_elsewhere).issued_at == 60


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
@virtual
async def test_certificate_stays_refused_through_restores_and_a_join_under_the_same_id(is_replaced):
    async with RenewalCluster() as cluster:
        lost = issue("b")
        await cluster.remove("b")
        if is_replaced:
            await cluster.join("b.2", issue("b.2"))
        first = await cluster.restored(1)
    async with first:
        assert not await first.admitting(lost)
        await first.join("b", issue("b"))
        assert not await first.admitting(lost)
        await first.restart()
        first.assert_all_are_connected()
        assert not await first.admitting(lost)
        assert not await first.admitting(lost, encode_hello(first.server("b").identity.hello())) - {"b"}
        second = await first.restored(3, b=issue("b"))
    async with second:
        assert not await second.admitting(lost)
        assert await second.admitting(issue("b")) == {*"abc"}


@pytest.mark.slow
@virtual
async def test_restored_members_may_use_the_old_certificates_of_reused_ids():
    async with RenewalCluster() as cluster:
        lost = issue("b")
        await cluster.remove("b")
        await cluster.remove("c")
        restored = await cluster.restored(3)
    async with restored:
        await restored.restart()
        restored.assert_all_are_connected()
        assert not await restored.admitting(lost)
        await restored.stop()
        await restored.start("b", "c")  # neither has seen the other's certificate in this run


@pytest.mark.slow
@virtual
async def test_certificate_is_refused_before_the_restored_cluster_has_formed():
    async with RenewalCluster() as cluster:
        lost = issue("b")
        await cluster.remove("b")
        restored = await cluster.restored(2)
    server = restored.new_server("a")
    with pytest.raises(NoLeaderError):
        await server.open(1)
    del restored.members["b"]
    hello = encode_hello(replace(server.identity.hello(), member_id="b", incarnation=bytes(16)))
    try:
        assert not await restored.admitting(lost)
        assert not await restored.admitting(lost, hello)
        assert await restored.admitting(issue("b")) == {"a"}
    finally:
        await restored.stop()


@pytest.mark.slow
@virtual
async def test_join_with_a_certificate_from_before_the_restore_asks_for_a_new_certificate():
    async with RenewalCluster() as cluster:
        lost = issue("b")
        await cluster.remove("b")
        restored = await cluster.restored(1)
    async with restored:
        with pytest.RaisesGroup(
            pytest.RaisesExc(ConfigurationError, match="make a new one with `copycat certificates`")
        ):
            await restored.join("b", lost)
        restored.fatal["b"].clear()
        assert list(restored.server("a").identity.ids) == ["a"]


@pytest.mark.slow
@virtual
async def test_removal_of_a_replacement_counts_for_a_name_that_the_cluster_never_had():
    async with RenewalCluster() as cluster:
        lost = issue("d")
        await cluster.join("d.2", lost)  # as in a cluster that was restored after d had been replaced
        await cluster.remove("d.2")
        assert not await cluster.admitting(lost)
        await cluster.join("d.3", issue("d.3"))
        assert not await cluster.admitting(lost)
        assert await cluster.admitting(issue("d")) == {*cluster.members}
        restored = await cluster.restored(1)
    async with restored:
        assert not await restored.admitting(lost)


@pytest.mark.slow
@virtual
async def test_abandoned_replacement_leaves_the_certificates_of_the_original_valid():
    async with RenewalCluster() as cluster:
        spare = issue("b")
        await cluster.join("b.2", issue("b.2"))
        await cluster.remove("b.2")
        await cluster.restart()
        cluster.assert_all_are_connected()
        assert await cluster.admitting(spare) == {*cluster.members}


@pytest.mark.slow
@virtual
async def test_certificate_of_a_removed_replacement_cannot_claim_the_next_id():
    async with RenewalCluster() as cluster:
        await cluster.join("d.2", issue("d"))
        await cluster.remove("d.2")
        hello = encode_hello(replace(cluster.server("b").identity.hello(), member_id="d.3"))
        with pytest.raises(HandshakeError, match="was removed, and its certificate with it"):
            await cluster.network.transport("d.2").connect(cluster.members["a"].endpoint, hello, lambda *_: None)


@pytest.mark.slow
@virtual
async def test_numbered_members_keep_sharing_a_certificate_after_one_was_removed():
    async with RenewalCluster() as cluster:
        shared = issue("node")
        for name in ("node.1", "node.2"):
            await cluster.join(name, shared)
        await cluster.remove("node.1")
        await cluster.join("node.3", shared)
        await cluster.restart()
        cluster.assert_all_are_connected()


@pytest.mark.slow
@virtual
async def test_replacement_that_was_removed_below_the_feature_level_stays_refused(monkeypatch):
    held = hold_levels(monkeypatch, Level.REPLACED_CERTIFICATES - 1)
    async with RenewalCluster() as cluster:
        lost = issue("d")
        await cluster.join("d.2", lost)
        await cluster.remove("d.2")
        held.clear()
        await cluster.restart()
        await cluster.join("d.3", issue("d.3"))
        assert not await cluster.admitting(lost)
