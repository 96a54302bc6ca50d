"""Tests that a lagging member admits no caller under outdated access rules, and that revocations are permanent.

Source: protocol §5.10.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from copycat.access import Right
from copycat.cli.administration import describe_grants
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.errors import HandshakeError, NoLeaderError
from copycat.io.http import HttpError
from copycat.io.transport.transport import Principal, Role
from copycat.raft.core import follower
from copycat.raft.core.raft import Raft
from copycat.raft.inquiry import change_members, request_status
from copycat.raft.machine import access as access_module
from copycat.raft.machine.access import AccessMachine
from copycat.raft.machine.sessions import Sessions
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.members import Change, ChangeRequest, Member
from copycat.raft.protocol.messages import Append
from copycat.raft.protocol.rights import AdminCommand, Caller
from copycat.raft.protocol.wire import Tag
from copycat.raft.server.driver import Driver
from copycat.raft.server.server import RaftServer
from copycat.web.application import ServerMonitor
from tests.raft.server.requests.access import access_of, call_as
from tests.resource.manager.rights import ADMIN
from tests.support.behind import fill_disk, stop_applying
from tests.support.users import ClusterOfUsers
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

RED = Caller("user/red", "7")
BLUE = Caller("user/blue", "7")


@pytest.fixture
async def cluster() -> AsyncIterator[ClusterOfUsers]:
    async with ClusterOfUsers() as cluster:
        yield cluster


async def status_at(cluster: ClusterOfUsers, member: str, user: str) -> dict[str, Any]:
    cluster.new_user(user)
    transport = cluster.network.transport(user)
    try:
        return await request_status(transport, cluster.members[member].endpoint, 60)
    finally:
        await transport.close()


async def join_learner(cluster: ClusterOfUsers) -> None:
    """Add member b, without a vote, to a cluster of one."""
    learner = cluster.members["b"] = Member("b", "127.0.0.1", 5002)
    cluster.network.names[learner.endpoint] = "b"
    cluster.fatal["b"] = []
    await cluster.start("b", join=True, vote=False)


# -- knowing the rules -------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_lagging_member_confirms_access_rules_unless_it_missed_a_rule_change(cluster: ClusterOfUsers) -> None:
    leader = await cluster.elected()
    name = cluster.others(leader)[0]
    judge = cluster.server(name).authorizer
    admin = await cluster.user("admin", to=leader)
    await admin.access.grant("ann", "", Right.READ, prepare=True)
    await cluster.level()
    resume = stop_applying(cluster.server(name))

    await admin.create("users", DistributedMap[str, int])
    await admin.access.set_quota(user="ann", sessions=5)
    assert await judge.wait_for_current_rules(0.1, 60)

    await admin.access.revoke_certificate("eve", "bad")
    assert not await judge.wait_for_current_rules(0.1, 60)
    resume()
    assert await judge.wait_for_current_rules(60, 60)


@pytest.mark.long
@virtual
async def test_rules_are_confirmed_with_leader_by_a_member_that_has_applied_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with ClusterOfUsers(1, faulty=True) as cluster:
        admin = await cluster.user("admin")
        await admin.access.revoke_certificate("eve", "bad")
        await admin.close()
        await cluster.stop()
        await cluster.start()
        apply = Driver._apply_committed
        monkeypatch.setattr(
            Driver, "_apply_committed", lambda it, now: apply(it, now) if it.raft.member_id == "a" else None
        )
        await join_learner(cluster)
        stop_applying(cluster.server("b"))
        assert not await cluster.server("b").authorizer.wait_for_current_rules(0.1, 60)


@pytest.mark.slow
async def test_partitioned_leader_does_not_confirm_its_own_access_rules(cluster: ClusterOfUsers) -> None:
    leader = await cluster.elected()
    assert await cluster.server(leader).authorizer.wait_for_current_rules(60, 60)
    cluster.network.separate([leader], cluster.others(leader))
    with pytest.raises(NoLeaderError):
        await cluster.server(leader).authorizer.wait_for_current_rules(0.1, 0.1)


def test_rules_index_survives_eviction_of_old_admin_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access_module, "ADMIN_HISTORY_MAX", 3)
    access = AccessMachine(Sessions(), lambda: 0, lambda _: True)
    access.run_admin_command(10, AdminCommand.REVOKE_CERTIFICATE, ADMIN, ["red", "7"])
    for index in range(11, 16):
        access.run_admin_command(index, AdminCommand.END_SESSION, ADMIN, [index])
        assert access.permissions_changed_index >= 10


# -- a restart without a leader ----------------------------------------------------------------------------------------


async def restart_alone(cluster: ClusterOfUsers, name: str = "a", **options: Any) -> RaftServer:
    """Stop all members, and start one."""
    await cluster.stop(*cluster.others(await cluster.elected()))
    await cluster.stop()
    server = cluster.new_server(name, **options)
    with pytest.raises(NoLeaderError):
        await server.open(timeout=0)
    return server


async def scrape(server: RaftServer, user: str, serial: str = "01") -> int:
    """Return the status with which `--metrics` answers this user."""
    try:
        await ServerMonitor(server).require_metrics_right(Principal(Role.USER, user, serial))
    except HttpError as error:
        return error.status
    return 200


@pytest.mark.long
@pytest.mark.parametrize("has_grant", [False, True])
@virtual
async def test_restarted_leaderless_member_serves_status_if_permissions_are_off(
    has_grant: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("copycat.raft.server.cluster.rules.SEARCH_CHUNK_BYTES", 1)
    monkeypatch.setattr("copycat.raft.server.incoming.RULES_RESPONSE_TIMEOUT_SECONDS", 60)
    async with ClusterOfUsers(faulty=True) as cluster:
        admin = await cluster.user("admin")
        if has_grant:
            await admin.access.grant("prometheus", "", Right.METRICS, prepare=True)
        await admin.create("users", DistributedMap[str, int])
        await admin.close()
        await cluster.level()
        assert "members" in await status_at(cluster, (await restart_alone(cluster)).member.id, "ann")
        assert await scrape(cluster.server("a"), "prometheus") == 200


@pytest.mark.slow
@pytest.mark.parametrize(("has_snapshot", "statuses"), [(False, [503, 503]), (True, [200, 403])])
@virtual
async def test_restarted_member_authorizes_locally_unless_its_log_has_unapplied_restriction(
    has_snapshot: bool, statuses: list[int]
) -> None:
    async with ClusterOfUsers(faulty=True) as cluster:
        admin = await cluster.user("admin")
        await admin.access.revoke_certificate("eve", "bad")
        await cluster.level()
        if has_snapshot:
            await cluster.server("a").take_snapshot()
        await admin.close()
        server = await restart_alone(cluster)
        assert [await scrape(server, "ann"), await scrape(server, "eve", "bad")] == statuses
        assert ("members" in await status_at(cluster, "a", "ann")) == has_snapshot


@pytest.mark.slow
@virtual
async def test_restarted_member_is_unavailable_while_its_log_has_unapplied_member_removal() -> None:
    async with ClusterOfUsers(4, faulty=True) as cluster:
        admin = await cluster.user("admin")
        await admin.access.set_mode("watch")
        await admin.close()
        await cluster.stop("d")
        await cluster.level()
        await cluster.server("a").take_snapshot()
        addresses = [cluster.members[name].endpoint for name in "abc"]
        await change_members(cluster.transports["a"], addresses, ChangeRequest(Change.REMOVE, "d"), 60)
        await cluster.level()
        assert await scrape(await restart_alone(cluster), "ann") == 503


@pytest.mark.slow
@virtual
async def test_restarted_member_is_unavailable_once_known_to_have_lost_data() -> None:
    async with ClusterOfUsers(faulty=True) as cluster:
        await cluster.level()
        server = await restart_alone(cluster)
        assert await scrape(server, "ann") == 200
        assert server.driver is not None
        server.driver.report_rollback(server.driver.raft.term)
        await wait_until(lambda: server.status().role == "passive")
        assert await scrape(server, "ann") == 503


@pytest.mark.long
@pytest.mark.parametrize(("has_caught_up", "status"), [(False, 503), (True, 200)])
@virtual
async def test_restarted_learner_is_unavailable_unless_it_caught_up_after_joining(
    has_caught_up: bool, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def store_only_the_first_entry(raft: Raft, request: Append) -> int | None:
        if raft.member_id == "b":
            request.blocks = [block for block in request.blocks if block.first_index == 1]
        return accept(raft, request)

    accept = follower.try_append
    if not has_caught_up:
        monkeypatch.setattr(follower, "try_append", store_only_the_first_entry)
    async with ClusterOfUsers(1, faulty=True) as cluster:
        await join_learner(cluster)
        await wait_until(lambda: cluster.applied("b") >= (cluster.applied("a") if has_caught_up else 1))
        assert await scrape(await restart_alone(cluster, "b", join=True, vote=False), "ann") == status


@pytest.mark.slow
@virtual
async def test_restarted_follower_is_unavailable_until_new_leader_commits_an_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with ClusterOfUsers(faulty=True) as cluster:
        admin = await cluster.user("admin")
        await admin.access.revoke_certificate("eve", "bad")
        await admin.close()
        await cluster.level()
        await cluster.stop(*cluster.others(await cluster.elected()))
        await cluster.stop()
        monkeypatch.setattr(Raft, "commit", lambda *_: None)  # as while the followers' disks are slow or full
        for name in cluster.members:
            with suppress(NoLeaderError):
                await cluster.new_server(name).open(timeout=0)
        await wait_until(lambda: any(each.authorizer.has_leader for each in cluster.servers.values()))
        server = next(each for each in cluster.servers.values() if each.authorizer.has_leader)
        appends = cluster.network.sent(Tag.APPEND, target=server.member.id)
        await wait_until(lambda: cluster.network.sent(Tag.APPEND, target=server.member.id) > appends + 3)
        assert await scrape(server, "eve", "bad") == 503


# -- the member's own port ---------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_lagging_member_shows_full_status_only_while_its_access_rules_are_current(
    cluster: ClusterOfUsers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("copycat.raft.server.incoming.RULES_RESPONSE_TIMEOUT_SECONDS", 60)
    leader = await cluster.elected()
    name = cluster.others(leader)[0]
    await fill_disk(cluster.server(name))
    admin = await cluster.user("admin", to=leader)
    await wait_until(lambda: not cluster.server(name).authorizer.is_state_up_to_date)
    assert "members" in await status_at(cluster, name, "ann")

    await admin.access.set_mode("on")
    status = await status_at(cluster, name, "ann")
    assert "members" not in status
    assert status["why_not_ready"]
    assert "members" in await status_at(cluster, name, "admin")


@pytest.mark.slow
async def test_revoked_certificate_gets_no_session_through_lagging_member(cluster: ClusterOfUsers) -> None:
    leader = await cluster.elected()
    name = cluster.others(leader)[0]
    await fill_disk(cluster.server(name))
    await (await cluster.user("admin", to=leader)).access.revoke_certificate("eve", "bad")

    cluster.new_user("eve", serial="bad")
    registering = asyncio.create_task((await call_as(cluster, "eve", name)).register())
    await cluster.user("ann", to=name)  # whose request has followed hers
    assert "user/eve" not in [owner.name for owner in access_of(cluster, leader).owners.values()]
    registering.cancel()


@pytest.mark.slow
@virtual
async def test_removed_member_has_no_rights_through_lagging_member() -> None:
    async with ClusterOfUsers(5) as cluster:
        leader = await cluster.elected()
        behind, removed, *_ = cluster.others(leader)
        await cluster.stop(removed)
        client = CopycatClient([cluster.members[behind]], transport=cluster.network.transport(removed), discover=False)
        cluster.users.append(await client.open())
        users = await client.create("users", DistributedMap[str, int])
        admin = await cluster.user("admin", to=leader)
        await fill_disk(cluster.server(behind))
        await change_members(
            cluster.transports[leader], [cluster.members[leader].endpoint], ChangeRequest(Change.REMOVE, removed), 60
        )

        calls = [
            users.put("k", 1),
            asyncio.create_task(client.access.grant("thief", "", Right.ADMINISTER, prepare=True)),
        ]
        await cluster.rounds(leader)
        await cluster.user("ann", to=behind)  # whose request has followed those
        assert await (await admin.get("users", DistributedMap[str, int])).get("k") is None
        assert (await admin.access.show()).users == {}
        for each in calls:
            each.cancel()


# -- one serial number, two users --------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_certificate_serial_stays_revoked_for_each_user_after_restart_from_snapshot(tmp_path: Path) -> None:
    async with ClusterOfUsers(1, directory=tmp_path) as cluster:
        admin = await cluster.user("admin")
        for user in ("red", "blue", "green", "red"):
            await admin.access.revoke_certificate(user, "07")
        await cluster.server("a").take_snapshot()
        await cluster.stop()
        await cluster.start()

        grants = await admin.access.show()
        assert grants.revoked == {"7": "user/red"}
        assert grants.revoked_certificates == [("user/blue", "7"), ("user/green", "7"), ("user/red", "7")]
        for user in ("red", "blue", "green"):
            assert f"revoked: certificate 7 of user/{user}" in describe_grants(grants)
            cluster.new_user(user, serial="07")
            with pytest.raises(HandshakeError, match=f"certificate 7 of user/{user} is revoked"):
                await call_as(cluster, user, "a")
        await cluster.user("white", serial="07")


def test_second_revocation_of_certificate_serial_replaces_first_at_older_feature_level() -> None:
    access = AccessMachine(Sessions(), lambda: 0, lambda level: level < Level.REVOCATIONS_KEPT)
    for user in ("red", "blue"):
        access.run_admin_command(1, AdminCommand.REVOKE_CERTIFICATE, ADMIN, [user, "7"])
    assert (access.is_revoked(RED), access.is_revoked(BLUE)) == (False, True)
    assert len(next(access.snapshot())) == 4
