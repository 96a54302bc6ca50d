"""Tests of access control in a running cluster: user identity, session ownership and revocation.

Source: protocol §5.10.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import copycat
from copycat.access import Grants, Mode, Right
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import (
    ConfigurationError,
    CopycatError,
    HandshakeError,
    LockLostError,
    PermissionDeniedError,
    UnknownResourceError,
)
from copycat.io.transport.transport import Principal, Role
from copycat.raft.client.options import ClientState
from copycat.raft.protocol.entries import SessionEndReason
from copycat.raft.protocol.levels import CORE_LEVEL_NAME
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.rights import REQUIRED_LEVEL_BY_RIGHT, AdminCommand, Caller
from copycat.raft.protocol.wire import HEADER_SESSION_ENDED, Tag
from tests.raft.server import caller
from tests.raft.server.requests.access import access_of, call_as
from tests.resource.manager.rights import Users
from tests.support.behind import stop_while_fresh
from tests.support.clocks import StoppableClock
from tests.support.users import ClusterOfUsers
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until


@pytest.fixture
async def cluster() -> AsyncIterator[ClusterOfUsers]:
    async with ClusterOfUsers() as cluster:
        yield cluster


@pytest.mark.slow
async def test_access_control_is_inactive_before_first_admin_command(cluster: ClusterOfUsers, tmp_path: Path) -> None:
    for cc in (await cluster.user("ann"), await cluster.user("plain", is_plain=True)):
        users = await cc.create("users", DistributedMap[str, int])
        await users.put("k", 1)
        assert "members" in await cc.status()
        await cc.backup(tmp_path / "backup", force=True)
    await cluster.level()

    for name in cluster.servers:
        assert not access_of(cluster, name).is_used
        assert access_of(cluster, name).owners == {}


@pytest.mark.long
@pytest.mark.parametrize("place", ["leader", "follower"])
async def test_first_admin_command_records_owner_of_session_that_sends_no_keep_alives(
    cluster: ClusterOfUsers, place: str
) -> None:
    """A client that writes constantly sends no keep-alives. Its session must not prevent enabling permissions."""
    leader = await cluster.elected()
    cluster.network.principals["ann"] = Principal(Role.USER, "ann", "0A")
    ann = await call_as(cluster, "ann", leader if place == "leader" else cluster.others(leader)[0])
    session, _ = await ann.register(timeout_ms=600_000)
    admin = await cluster.user("admin")

    await admin.access.set_mode("on")

    await cluster.level()
    assert access_of(cluster, leader).owners[session] == Caller("user/ann", "a")


@pytest.mark.long
async def test_enabling_permissions_is_refused_while_a_session_has_no_owner(
    cluster: ClusterOfUsers, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "copycat.audit")
    await cluster.user("ann", serial="0A")
    plain = await cluster.user("plain", is_plain=True)
    admin = await cluster.user("admin", timeout=1.0)
    await admin.access.grant("ann", "users", Right.READ, prepare=True)

    expected = {Caller("user/ann", "a"), Caller("user/admin", "1")}
    await wait_until(lambda: set(access_of(cluster, "a").owners.values()) == expected)
    with pytest.raises(CopycatError, match="1 sessions are not known to be anybody's"):
        await admin.access.set_mode("on")
    assert 1 <= caplog.text.count("mode on: refused: 1 sessions") <= (await admin.status())["term"]
    await plain.close()
    await admin.access.set_mode("on")


@pytest.mark.long
async def test_non_admin_cannot_grant_rights_and_error_names_allowed_users(cluster: ClusterOfUsers) -> None:
    for cc in (await cluster.user("plain", is_plain=True), await cluster.user("ann")):
        with pytest.raises(PermissionDeniedError, match="members, user admin, and who has the right to administer may"):
            await cc.access.grant("ann", "", Right.ADMINISTER, prepare=True)
    assert not access_of(cluster, "a").is_used


@pytest.mark.slow
async def test_revoking_certificate_closes_its_connections_and_refuses_new_handshakes(cluster: ClusterOfUsers) -> None:
    admin = await cluster.user("admin")
    callers = []
    for name in cluster.members:
        await cluster.user("eve", to=name, serial="0B:AD")
        callers.append(await call_as(cluster, "eve", name))
    other = await cluster.user("eve", serial="600D")

    await admin.access.revoke_certificate("eve", "bad")

    for each in callers:
        await each.closed()
    cluster.new_user("eve", serial="0BAD")
    for name in cluster.members:
        with pytest.raises(HandshakeError, match="not allowed: certificate bad of user/eve is revoked"):
            await call_as(cluster, "eve", name)
    assert await (await other.create("users", DistributedMap[str, int])).put("k", 1) is None


@pytest.mark.slow
async def test_certificate_of_removed_member_is_refused_for_client_connections(
    cluster: ClusterOfUsers,
) -> None:
    admin = await cluster.user("admin")
    leader = await cluster.elected()
    gone = cluster.others(leader)[0]
    certificate = cluster.network.principals["eve"] = cluster.network.principals[gone]
    as_client = await call_as(cluster, "eve", leader)

    await cluster.server(gone).leave(5.0)

    await as_client.closed()
    with pytest.raises(HandshakeError, match=f"not allowed: member/{gone} has left the cluster"):
        await call_as(cluster, "eve", leader)
    assert certificate.name == gone
    assert (await admin.status())["leader"] == leader


@pytest.mark.long
async def test_lock_passes_to_next_waiter_only_after_revoked_holder_notices_the_loss(cluster: ClusterOfUsers) -> None:
    admin, ann = await cluster.user("admin"), await cluster.user("ann")
    await admin.access.grant("ann", "job", Right.LOCK | Right.CREATE, prepare=True)
    mine, theirs = await ann.create("job", DistributedLock), await admin.create("job", DistributedLock)
    await admin.access.set_mode("on")
    happened: list[str] = []

    async def work() -> None:
        try:
            async with mine.hold():
                happened.append("ann works")
                await asyncio.sleep(30)
        finally:
            happened.append("ann has left")

    working = asyncio.create_task(work())
    await wait_until(lambda: bool(happened))
    waiting = asyncio.ensure_future(theirs.lock())
    await admin.access.revoke("ann", "job", Right.LOCK)
    await waiting
    happened.append("admin works")

    with pytest.raises(LockLostError):
        await working
    assert happened == ["ann works", "ann has left", "admin works"]
    await wait_until(lambda: ann.state is ClientState.CONNECTED)  # with another session
    with pytest.raises(PermissionDeniedError, match="user/ann has no right to lock at 'job'"):
        await mine.lock()


@pytest.mark.long
async def test_call_after_right_is_revoked_raises_permission_denied_error(cluster: ClusterOfUsers) -> None:
    admin = await cluster.user("admin")
    await admin.access.grant("ann", "users", Right.READ | Right.WRITE | Right.CREATE, prepare=True)
    await admin.access.set_mode("on")
    leader = await cluster.elected()
    for member in cluster.members:
        await admin.access.grant("ann", "users", Right.WRITE, prepare=True)
        ann = await cluster.user("ann", to=member, session_timeout=60.0)
        users = await ann.create("users", DistributedMap[str, int])
        await users.put("k", 1)
        session = ann._session.session_id

        await admin.access.revoke("ann", "users", Right.WRITE)
        await wait_until(lambda ann=ann, session=session: ann._session.session_id not in (0, session))
        with pytest.raises(PermissionDeniedError, match="user/ann has no right to write at 'users'"):
            await users.put("k", 2)
    assert await cluster.elected() == leader


@pytest.mark.slow
async def test_new_leader_reports_why_session_ended_after_right_was_revoked(cluster: ClusterOfUsers) -> None:
    admin = await cluster.user("admin")
    await admin.access.set_mode("on")
    leader = await cluster.elected()
    follower, _ = cluster.others(leader)
    cluster.network.principals["ann"] = Principal(Role.USER, "ann", "01")
    ann = await call_as(cluster, "ann", follower)
    session, secret = await ann.register(timeout_ms=60_000)
    await admin.access.grant("ann", "users", Right.READ, prepare=True)
    await admin.access.revoke("ann", "users", Right.READ)
    await ann.answer(Tag.ENDED)

    await cluster.server(leader).transfer_leadership()
    await wait_until(lambda: cluster.leader() not in (None, leader))
    ann.send(caller.keep_alive(session, secret))
    why = b"user/ann has lost a right, or permissions were turned on"
    assert await ann.answer(Tag.ENDED) == HEADER_SESSION_ENDED.pack(Tag.ENDED, session, SessionEndReason.UNKNOWN) + why


@pytest.mark.slow
async def test_metrics_right_grants_no_access_to_resources_or_administration(cluster: ClusterOfUsers) -> None:
    admin = await cluster.user("admin")
    await admin.create("users", DistributedMap)
    await admin.access.grant("prometheus", "", Right.METRICS, prepare=True)
    await admin.access.set_mode("on")
    prometheus = await cluster.user("prometheus")

    assert not await prometheus.exists("users")
    assert await prometheus.paths() == []
    assert "problems" not in await prometheus.status()
    with pytest.raises(UnknownResourceError):
        await prometheus.get("users", DistributedMap)
    with pytest.raises(PermissionDeniedError):
        await prometheus.access.log()
    with pytest.raises(ConfigurationError, match="the right metrics holds for the whole cluster"):
        await admin.access.grant("prometheus", "users", Right.METRICS, prepare=True)


@pytest.mark.parametrize("right", REQUIRED_LEVEL_BY_RIGHT)
def test_logged_grant_of_a_newer_right_is_refused_below_its_level(right: Right) -> None:
    for level, may in ((REQUIRED_LEVEL_BY_RIGHT[right] - 1, False), (REQUIRED_LEVEL_BY_RIGHT[right], True)):
        assert (
            Users(levels={CORE_LEVEL_NAME: level}).administer(AdminCommand.GRANT, "ann", "", right).refusal is None
        ) is may


@pytest.mark.slow
async def test_grant_is_refused_while_permissions_are_off_unless_it_is_prepared() -> None:
    async with ClusterOfUsers(1) as cluster:
        access = (await cluster.user("admin")).access
        with pytest.raises(ConfigurationError, match=r"^permissions are off.*access watch.*prepare=True"):
            await access.grant("ann", "users", Right.READ)
        assert await access.show() == Grants(Mode.OFF, {}, {})

        await access.grant("ann", "users", Right.READ, prepare=True)
        for mode, right in ((Mode.WATCH, Right.WRITE), (Mode.ON, Right.LOCK)):
            await access.set_mode(mode)
            await access.grant("ann", "users", right)
        await access.set_mode(Mode.OFF)
        with pytest.raises(ConfigurationError, match="permissions are off"):
            await access.grant("ann", "users", Right.CREATE)
        await access.revoke("ann", "users", Right.READ)

        assert await access.show() == Grants(Mode.OFF, {"ann": {"users": Right.WRITE | Right.LOCK}}, {})


@pytest.mark.slow
async def test_grant_by_a_user_who_may_not_ask_for_the_mode_is_audited_as_a_grant() -> None:
    async with ClusterOfUsers(1) as cluster:
        admin, ann = await cluster.user("admin"), await cluster.user("ann")
        with pytest.raises(PermissionDeniedError):
            await ann.access.grant("ann", "", Right.ADMINISTER)
        assert [each.attempt for each in (await admin.access.log()).refusals] == ["show", "grant ann administer"]


@pytest.mark.slow
async def test_backup_requires_administer_right_and_is_audited(
    cluster: ClusterOfUsers, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    admin, ops, ann = await cluster.user("admin"), await cluster.user("ops", serial="C0"), await cluster.user("ann")
    await admin.access.grant("ops", "", Right.ADMINISTER, prepare=True)
    await admin.access.grant("ann", "users", Right.READ, prepare=True)
    await admin.access.set_mode("on")

    with pytest.raises(PermissionDeniedError, match="user/ann may not do this"):
        await ann.backup(tmp_path / "anns")
    with caplog.at_level(logging.INFO, "copycat.audit"):
        assert (await ops.backup(tmp_path / "ops")).index

    acts = [record for record in caplog.records if record.name == "copycat.audit" and record.levelno == logging.INFO]
    assert [record.getMessage() for record in acts] == ["user/ops (c0): backup"]
    log = await ops.access.log()
    assert [(each.caller, each.act) for each in log.acts][-2:] == [("user/admin", "mode"), ("user/ops", "backup")]


@pytest.mark.long
async def test_repeated_permission_denial_is_logged_once(
    cluster: ClusterOfUsers, caplog: pytest.LogCaptureFixture
) -> None:
    admin = await cluster.user("admin")
    await admin.access.set_mode("on")
    ann = await cluster.user("ann")
    with caplog.at_level(logging.WARNING, "copycat.audit"):
        for _ in range(2):
            with pytest.raises(PermissionDeniedError):
                await ann.create("bank", DistributedMap[str, int])
            await cluster.rounds(await cluster.elected())

    written = [record.getMessage() for record in caplog.records if record.name == "copycat.audit"]
    assert written == ["user/ann has no right to create at 'bank'"]


@pytest.mark.long
async def test_new_leader_logs_only_denials_since_its_election(
    cluster: ClusterOfUsers, caplog: pytest.LogCaptureFixture
) -> None:
    admin = await cluster.user("admin")
    await admin.access.set_mode("on")
    ann = await cluster.user("ann")

    async def denials_logged_after_creating(*paths: str) -> list[str]:
        for path in paths:
            with pytest.raises(PermissionDeniedError):
                await ann.create(path, DistributedMap[str, int])
        await wait_until(lambda: f"create at '{paths[-1]}'" in caplog.text)
        return [
            each.getMessage() for each in caplog.records if each.name == "copycat.audit" and each.levelname != "INFO"
        ]

    with pytest.raises(PermissionDeniedError):
        await ann.access.grant("ann", "", Right.ADMINISTER, prepare=True)
    await denials_logged_after_creating("once", "again")
    await cluster.level()
    caplog.clear()
    await admin._session.transfer_leadership(cluster.others(await cluster.elected())[0], 30)

    assert set(await denials_logged_after_creating("again")) == {"user/ann has no right to create at 'again'"}
    assert "once" in [each.path for each in (await admin.access.log()).refusals]


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 3], ids=["closes", "steps down"])
@virtual
async def test_leader_logs_its_last_denials_when_it_stops_leading(size: int, caplog: pytest.LogCaptureFixture) -> None:
    async with ClusterOfUsers(size) as cluster:
        await (await cluster.user("admin")).access.set_mode("on")
        name = await cluster.elected()
        leader = cluster.server(name)
        # The denial is recorded directly, so that no periodic task can log it before the leader stops.
        access_of(cluster, name)._record_refusal("user/ann", Right.CREATE, "bank")
        assert leader.driver is not None
        leader.driver.leader_tasks.run = lambda _now: None
        await (leader.close() if size == 1 else leader.transfer_leadership(timeout=30))

        assert caplog.text.count("user/ann has no right to create at 'bank'") == 1


@pytest.mark.slow
async def test_watch_mode_records_denied_follower_read_on_the_leader() -> None:
    clock = StoppableClock()
    async with ClusterOfUsers(clock=clock) as cluster:
        leader = await cluster.elected()
        follower = cluster.others(leader)[0]
        admin = await cluster.user("admin", session_timeout=30.0)
        await (await admin.create("bank", DistributedMap[str, int])).put("k", 1)
        await admin.access.set_mode("watch")
        ann = await cluster.user("ann", to=follower, session_timeout=30.0)
        bank = await ann.get("bank", DistributedMap[str, int])
        access_of(cluster, leader).refusals.clear()
        await stop_while_fresh(cluster, clock, follower)

        assert await bank.get("k", consistency=ConsistencyLevel.SERIALIZABLE) == 1
        clock.go_on()

        (refusal,) = (await admin.access.log()).refusals
        assert (refusal.caller, refusal.rights, refusal.path) == ("user/ann", Right.READ, "bank")


@pytest.mark.slow
async def test_mistyped_path_or_certificate_owner_is_refused_before_reaching_the_log(cluster: ClusterOfUsers) -> None:
    admin = await cluster.user("admin")
    await admin.access.set_mode("watch")
    await cluster.user("red", serial="4F2A")
    for path in ("orders/*", "/orders"):
        with pytest.raises(ConfigurationError, match="A right holds at a path and all below it: write 'orders'"):
            await admin.access.grant("red", path, Right.READ, prepare=True)
    with pytest.raises(ConfigurationError, match="certificate 4f2a belongs to user/red, not to user/rde"):
        await admin.access.revoke_certificate("rde", "4F:2A")
    member = cluster.others(await cluster.elected())[0]
    with pytest.raises(ConfigurationError, match=f"belongs to member/{member}, not to user/{member}"):
        await admin.access.revoke_certificate(member, cluster.network.principals[member].serial)
    assert [each.act for each in (await admin.access.log()).acts] == ["mode"]

    await admin.access.revoke_certificate("red", "4F2A")
    assert (await admin.access.show()).revoked == {"4f2a": "user/red"}


@pytest.mark.long
async def test_embedded_or_shared_directory_client_acts_as_the_member(tmp_path: Path) -> None:
    for directory, options in (("alone", {}), ("shared", {"shared": True})):
        async with copycat.open(tmp_path / directory, session_timeout=0.6, **options) as cc:
            await cc.access.set_mode("on")
            users = await cc.create("users", DistributedMap[str, int])
            await users.put("k", 1)
            assert [each.caller for each in (await cc.access.log()).acts] == ["member/node-1"]
            await cc.backup(tmp_path / f"{directory}.backup")
        async with copycat.open(tmp_path / directory, **options) as cc:  # it is on after a restart, too
            assert await (await cc.get("users", DistributedMap[str, int])).get("k") == 1
            assert (await cc.access.show()).mode == "on"


@pytest.mark.slow
async def test_set_mode_rejects_unknown_mode(cluster: ClusterOfUsers) -> None:
    admin = await cluster.user("admin")
    with pytest.raises(ConfigurationError, match="the mode must be one of off, watch, on, not 'perhaps'"):
        await admin.access.set_mode("perhaps")


@pytest.mark.slow
async def test_overlong_user_name_or_admin_command_is_refused(cluster: ClusterOfUsers) -> None:
    cluster.new_user("x" * 260)
    with pytest.raises(HandshakeError, match="not allowed: the name in the certificate is too long"):
        await call_as(cluster, "x" * 260, "a")
    admin = await cluster.user("admin", timeout=1.0)
    before = cluster.status(await cluster.elected()).last_index
    with pytest.raises(CopycatError):
        await admin.access.grant("ann", "x" * 5000, Right.READ, prepare=True)
    assert cluster.status(await cluster.elected()).last_index < before + 10


@pytest.mark.slow
async def test_newline_in_path_cannot_forge_audit_log_line(
    cluster: ClusterOfUsers, caplog: pytest.LogCaptureFixture
) -> None:
    ann = await cluster.user("ann")
    with caplog.at_level(logging.INFO, "copycat.audit"), pytest.raises(PermissionDeniedError):
        await ann.access.grant("ann", "a\nuser/admin (1): grant ann", Right.READ, prepare=True)
    (line,) = [record.getMessage() for record in caplog.records if record.name == "copycat.audit"]
    assert line.startswith("user/ann (1): grant ann 'a\\nuser/admin (1): grant ann' read: refused: user/ann may not")
