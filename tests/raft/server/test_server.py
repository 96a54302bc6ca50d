"""Tests of forming and restarting a cluster, and of which members it accepts.

Source: protocol §2.
"""

import asyncio
import logging
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from copycat.errors import ClosedError, ForeignDirectoryError, NoLeaderError
from copycat.raft.protocol.members import Member
from copycat.raft.protocol.status import StatusDetailsRequest
from copycat.raft.protocol.wire import HEADER_STATUS, Tag
from copycat.util.address import Address
from tests.raft.server.caller import call, keep_alive
from tests.support.loop_cluster import LoopCluster, get, put
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

MOMENT = 0.3  # how long to wait for a leader that cannot come


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 2, 3, 5])
@virtual
async def test_members_form_cluster_and_elect_one_leader(size: int) -> None:
    async with LoopCluster(size) as cluster:
        leader = await cluster.elected()
        statuses = [cluster.status(name) for name in cluster.servers]
        assert [status.role for status in statuses].count("leader") == 1
        assert {status.leader for status in statuses} == {leader}
        assert len({status.cluster_id for status in statuses}) == 1
        client = await cluster.client()
        assert await put(client, "k", 1) is None
        assert await get(client, "k") == 1


@pytest.mark.slow
@virtual
async def test_open_timeout_error_lists_reached_and_unreachable_members() -> None:
    cluster = LoopCluster(3)
    a, b = cluster.new_server("a"), cluster.new_server("b")
    with pytest.raises(NoLeaderError, match=r"not a, c: |heard a; not b: "):
        await a.open(MOMENT)
    for _ in range(100):  # on a busy host, one moment may be too short to hear the other member
        with pytest.raises(NoLeaderError) as caught:
            await b.open(MOMENT)
        if "heard a, b" in str(caught.value):
            break
    assert str(caught.value) == (
        "no leader within 0.3 s: the cluster has not formed: all 3 members must be heard once; heard a, b; "
        "not c: connection refused"
    )
    assert b.status().role == "forming"
    assert b.status().term == 0
    await cluster.close()


@pytest.mark.long
@pytest.mark.slow
@virtual
async def test_server_keeps_running_after_open_timeout_and_forms_cluster_later() -> None:
    cluster = LoopCluster(3)
    for name in ("a", "b"):
        with pytest.raises(NoLeaderError):
            await cluster.new_server(name).open(MOMENT)
    await cluster.new_server("c").open()
    for server in cluster.servers.values():
        await server.wait_for_leader()
    await cluster.elected()
    await cluster.close()


@virtual
async def test_failed_context_manager_entry_closes_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    server = LoopCluster(3).new_server("a")
    monkeypatch.setattr(server, "open", partial(server.open, MOMENT))
    with pytest.raises(NoLeaderError):
        async with server:
            pytest.fail("nobody leads")
    with pytest.raises(ClosedError, match="is not open"):
        _ = server.address


@pytest.mark.slow
@virtual
async def test_clients_that_connect_before_cluster_forms_are_served_afterwards() -> None:
    cluster = LoopCluster(3)
    with pytest.raises(NoLeaderError):
        await cluster.new_server("a").open(MOMENT)
    client = cluster.new_client(to=["a"])
    opening = asyncio.create_task(client.open())
    caller, gone = await call(cluster, "a"), await call(cluster, "a")
    caller.send(keep_alive(1, b"?" * 16))  # nobody is there to read it
    caller.send(HEADER_STATUS.pack(Tag.STATUS, 7))
    assert b"forming" in await caller.answer(Tag.STATUS_ANSWER)
    gone.connection.close()
    await wait_until(lambda: cluster.network.links_of("client"))
    assert not opening.done()
    await cluster.start("b", "c")
    await opening
    assert await put(client, "k", 1) is None
    assert cluster.status("a").clients == 1  # the other only asks how it is
    await cluster.close()


@pytest.mark.slow
@virtual
async def test_members_with_different_member_lists_refuse_each_other_and_name_both_lists() -> None:
    cluster = LoopCluster(3)
    a = cluster.new_server("a")
    b = cluster.new_server("b", members=[cluster.members["a"], cluster.members["b"]])
    for server in (b, a):
        with pytest.raises(NoLeaderError):
            await server.open(MOMENT)
    await wait_until(
        lambda: "started with" in str(a.status().why_no_leader) and "started" in str(b.status().why_no_leader)
    )
    advice = "start every member with the same list"
    assert f"not b: a was started with members a, b, c, but b with a, b: {advice}" in str(a.status().why_no_leader)
    assert f"not a: b was started with members a, b, but a with a, b, c: {advice}" in str(b.status().why_no_leader)
    assert not a.identity.is_formed
    assert not b.identity.is_formed
    await cluster.close()


@pytest.mark.slow
@virtual
async def test_member_answering_at_wrong_address_is_not_mistaken_for_expected_member() -> None:
    cluster = LoopCluster(3)
    a, b, c = cluster.members.values()
    crossed = cluster.new_server("a", members=[a, Member("b", c.host, c.port), Member("c", b.host, b.port)])
    with pytest.raises(NoLeaderError):
        await crossed.open(MOMENT)
    with suppress(NoLeaderError):
        await cluster.new_server("c").open(MOMENT)  # b, which would say where it is, does not run
    why = "127.0.0.1:5003 answered as 'c', not as 'b'"
    await wait_until(lambda: crossed.status().unreachable.get("b") == why)
    await cluster.close()


# -- starting again ----------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_full_cluster_restart_preserves_cluster_id_and_data(tmp_path: Path) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        client = await cluster.client()
        for number in range(20):
            await put(client, f"k{number}", number)
        await client.close()
        before = cluster.status("a")
        await cluster.stop()

        await cluster.start()
        after = cluster.status("a")
        assert after.cluster_id == before.cluster_id
        assert after.term > before.term
        client = await cluster.client()
        assert [await get(client, f"k{number}") for number in range(20)] == list(range(20))
        await cluster.level()
        assert len({repr(machine.values) for machine in cluster.machines.values()}) == 1


@pytest.mark.long
async def test_restarted_member_catches_up(tmp_path: Path) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        client = await cluster.client()
        await put(client, "before", 1)
        await cluster.stop("c")
        await put(client, "meanwhile", 2)

        await cluster.start("c")
        await cluster.level()
        assert cluster.machines["c"].values == {"before": 1, "meanwhile": 2}


@pytest.mark.long
@virtual
async def test_in_memory_cluster_survives_loss_of_its_leader() -> None:
    async with LoopCluster(3) as cluster:
        client = await cluster.client()
        await cluster.stop(await cluster.elected())
        await put(client, "k", 1)
        assert await get(client, "k") == 1


@pytest.mark.long
async def test_wiped_member_halts_with_recovery_advice(tmp_path: Path) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        await cluster.stop("c")
        shutil.rmtree(tmp_path / "c")

        wiped = cluster.new_server("c")
        with pytest.raises(ForeignDirectoryError) as caught:
            await wiped.open()
        known = cluster.status("a").cluster_id[:8]
        advice = f"c's directory is new, but cluster {known} knows another c: remove c, then join under a new id"
        assert str(caught.value) == advice
        assert [str(error) for error in cluster.fatal["c"]] == [advice]
        assert wiped.status().role == "halted"
        with pytest.raises(ClosedError, match="is not open"):
            _ = wiped.address  # it has let go of its port and its directory

        client = await cluster.client(to=["a", "b"])
        await put(client, "k", 1)
        assert cluster.servers["a"].identity.incarnations["c"] != wiped.identity.incarnation


@pytest.mark.long
@pytest.mark.slow
async def test_wiped_member_grants_no_vote(tmp_path: Path) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        await cluster.stop()
        shutil.rmtree(tmp_path / "c")

        a = cluster.new_server("a")
        with pytest.raises(NoLeaderError):
            await a.open(MOMENT)
        with pytest.raises(ForeignDirectoryError):
            await cluster.new_server("c").open()
        with pytest.raises(NoLeaderError, match=r"2 of 3 members are needed; reached a; not b: .*; c: "):
            await a.wait_for_leader(2 * cluster.config.election_timeout_ms / 1000)

        await cluster.start("b")  # and then there are two that remember
        await cluster.elected(["a", "b"])


# -- another list than before ------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_conflicting_member_list_is_ignored_with_warning_after_cluster_has_formed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        await cluster.stop()
        a, _, c = cluster.members.values()
        other = [a, c, Member("d", "127.0.0.1", 5555)]
        with caplog.at_level(logging.WARNING):
            await cluster.start("a", "c", members=other)
        warned = [record.getMessage() for record in caplog.records if "member list" in record.getMessage()]
        assert (
            warned
            == [
                "the member list given is not the cluster's own, which counts: d is not a member before it starts with "
                "join=True; b was left out"
            ]
            * 2
        )
        assert list(cluster.status("a").members) == ["a", "b", "c"]
        await cluster.start("b")
        await cluster.level()


@pytest.mark.long
async def test_changed_member_address_is_used_after_restart(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        await cluster.stop()
        moved = cluster.members["c"] = Member("c", "127.0.0.1", 6003)
        cluster.network.names[Address(moved.host, moved.port)] = "c"
        with caplog.at_level(logging.INFO):
            await cluster.start()
        assert "c is at 127.0.0.1:6003, was at 127.0.0.1:5003" in caplog.text
        assert "member list" not in caplog.text  # its members are the same
        client = await cluster.client(to=["c"])
        await put(client, "k", 1)
        await cluster.level()
        assert cluster.status("a").members["c"] == "127.0.0.1:6003"
        await wait_until(lambda: cluster.status("a").unreachable == {})


@pytest.mark.slow
@virtual
async def test_client_that_is_not_open_gets_the_status_of_a_member() -> None:
    async with LoopCluster(1) as cluster:
        status = await cluster.new_client().status_of(cluster.members["a"])

        assert status["leader"] == "a"


@pytest.mark.slow
@virtual
async def test_only_the_leader_reports_the_member_to_which_a_session_is_connected() -> None:
    async with LoopCluster() as cluster:
        leader = await cluster.elected()
        client = await cluster.client(to=[leader])
        await put(client, "a", 1)
        asked = StatusDetailsRequest(sessions=(client.session_id, 1 << 40))

        assert [each[:2] for each in cluster.servers[leader].details(asked)["sessions"]] == [
            (client.session_id, leader)
        ]
        assert cluster.servers[cluster.others(leader)[0]].details(asked) == {"sessions": []}


@pytest.mark.slow
@virtual
async def test_server_has_a_transport_only_once_it_is_open() -> None:
    async with LoopCluster(1) as cluster:
        assert cluster.servers["a"].transport is cluster.transports["a"]
    with pytest.raises(ClosedError, match="not open"):
        _ = LoopCluster(1).new_server("a").transport
