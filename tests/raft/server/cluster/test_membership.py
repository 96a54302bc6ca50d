"""Tests of adding, promoting, demoting and removing members, and of leadership transfer.

Source: protocol §8.1.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import pytest

from copycat.errors import ConfigurationError, ForeignDirectoryError, IndeterminateError, NoLeaderError
from copycat.io.storage.storage import KIBIBYTE, MEBIBYTE
from copycat.raft.client.client import RaftClient
from copycat.raft.core.events import ChangeProposed
from copycat.raft.inquiry import change_members
from copycat.raft.protocol.members import (
    REMOVED_IDS_MAX,
    Change,
    ChangeRequest,
    Member,
    decode_configuration,
)
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.util.address import Address
from tests.raft.server.cluster.growing import GrowingCluster
from tests.support.loop_cluster import LoopCluster, add, get, put
from tests.support.waiting import wait_until

MOMENT = 0.3


def terms(cluster: LoopCluster) -> int:
    return max(cluster.status(name).term for name in cluster.servers)


# -- joining -----------------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_joining_member_catches_up_and_becomes_voter() -> None:
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        for number in range(50):
            await put(client, "k", number)
        await cluster.join("d")
        await cluster.voting("a", "b", "c", "d")
        await cluster.level()
        assert cluster.machines["d"].values == {"k": 49}
        await cluster.join("e")
        await cluster.voting("a", "b", "c", "d", "e")
        await cluster.stop(*cluster.others(await cluster.elected())[:2])
        await cluster.elected()  # three of five are left
        assert await put(client, "k", 50) == 49


@pytest.mark.long
async def test_failed_join_error_lists_addresses_tried() -> None:
    async with GrowingCluster() as cluster:
        nobody = Member("a", "127.0.0.1", 1)
        lost = cluster.new_server("d", members=[nobody, cluster.members["d"]], join=True)
        with pytest.raises(NoLeaderError, match=r"d has not joined the cluster yet: 127\.0\.0\.1:1: "):
            await lost.open(timeout=1)


@pytest.mark.long
async def test_join_error_names_unreachable_advertised_address() -> None:
    async with GrowingCluster() as cluster:
        there = cluster.members["d"]
        cluster.members["d"] = Member("d", "127.0.0.1", 1)
        known = [cluster.members[each] for each in "abcd"]
        lost = cluster.new_server("d", members=known, join=True, listen=there.address)
        with pytest.raises(
            NoLeaderError, match=r"The others call it at 127\.0\.0\.1:1: check that this is its address"
        ):
            await lost.open(timeout=2)


@pytest.mark.slow
async def test_clients_discover_newly_joined_members() -> None:
    async with GrowingCluster(1) as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        for name in "bc":
            await cluster.join(name)
        await cluster.voting("a", "b", "c")
        await cluster.stop("a")
        await cluster.elected()
        assert await put(client, "k", 2) == 1


@pytest.mark.long
async def test_learner_replicates_state_and_serves_serializable_reads() -> None:
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        await cluster.join("d", vote=False)
        await cluster.level()
        await cluster.voting("a", "b", "c")
        assert cluster.roles()["d"] == "passive"
        reader = await cluster.client("reader", to=["d"])
        queries = cluster.machines["d"].queries
        await wait_until(lambda: cluster.status("d").leader)
        assert await get(reader, "k", ConsistencyLevel.SERIALIZABLE) == 1
        await put(reader, "k", 2)
        await cluster.level()
        assert await get(reader, "k", ConsistencyLevel.SERIALIZABLE) == 2
        assert cluster.machines["d"].queries > queries
        await cluster.ask(Change.PROMOTE, "d")
        await cluster.voting("a", "b", "c", "d")
        await cluster.ask(Change.DEMOTE, "d")
        await cluster.voting("a", "b", "c")


@pytest.mark.long
async def test_member_joins_via_snapshot_after_log_compaction() -> None:
    cluster = GrowingCluster()
    cluster.storage_options = {"snapshot_log_size": 64 * KIBIBYTE, "max_segment_size": MEBIBYTE}
    async with cluster:
        client = await cluster.client()
        while min(cluster.status(name).first_index for name in cluster.servers) == 1:
            await put(client, "k", "x" * 16 * KIBIBYTE)
        await cluster.join("d")
        await cluster.voting("a", "b", "c", "d")
        await cluster.level()
        assert cluster.status("d").first_index > 1
        await cluster.stop("d")
        await cluster.join("d")  # which it has: it goes by its directory
        await cluster.level()
        assert cluster.roles()["d"] in ("follower", "leader")


@pytest.mark.long
async def test_joining_member_that_crashes_before_promotion_is_promoted_after_restart() -> None:
    async with GrowingCluster() as cluster:
        server = cluster.new_server("d", members=[cluster.members[each] for each in "abcd"], join=True)
        opening = asyncio.ensure_future(server.open())
        await wait_until(lambda: server.identity.awaits_promotion if server.driver is not None else False)
        await cluster.crash("d", chooser=random.Random(1))
        await asyncio.wait([opening])
        await cluster.voting("a", "b", "c")
        again = cluster.new_server("d", members=[cluster.members["d"]])
        await again.open()
        await cluster.voting("a", "b", "c", "d")

        await cluster.ask(Change.DEMOTE, "d")
        await cluster.stop("d")
        await cluster.new_server("d", members=[cluster.members["d"]]).open()
        await cluster.level()
        await cluster.voting("a", "b", "c")  # whose vote was taken does not ask for another


@pytest.mark.long
async def test_learner_is_not_promoted_before_it_has_caught_up() -> None:
    async with GrowingCluster() as cluster:
        await cluster.join("d", vote=False)
        await cluster.stop("d")
        await wait_until(lambda: not cluster.servers["a"].links.peers.is_up("d"))
        with pytest.raises(NoLeaderError, match="d is not"):
            await cluster.ask(Change.PROMOTE, "d", timeout=MOMENT)


@pytest.mark.slow
@pytest.mark.parametrize("problem", ["another incarnation", "an address that is taken"])
async def test_join_with_id_or_address_in_use_is_refused_with_explanation(problem: str) -> None:
    async with GrowingCluster() as cluster:
        if problem == "another incarnation":
            with pytest.raises(ConfigurationError, match="knows another a: remove it, then join under another id"):
                await cluster.ask(Change.ADD, str(cluster.members["a"]), incarnation=b"x" * 16)
        else:
            text = str(cluster.members["a"]).replace("a=", "z=")
            with pytest.raises(ConfigurationError, match="another member is at 127"):
                await cluster.ask(Change.ADD, text, incarnation=b"x" * 16)
        assert len(cluster.status("a").members) == 3


@pytest.mark.long
async def test_id_of_removed_member_cannot_be_reused() -> None:
    async with GrowingCluster() as cluster:
        await cluster.join("d")
        await cluster.voting("a", "b", "c", "d")
        await cluster.ask(Change.REMOVE, "d")
        await wait_until(lambda: cluster.fatal["d"])
        await cluster.stop("d")
        cluster.disks.pop("d")
        server = cluster.new_server("d", members=[cluster.members[each] for each in "abcd"], join=True)
        with pytest.raises(ConfigurationError, match="was a member once and was removed"):
            await server.open()
        await cluster.stop("d")


@pytest.mark.long
async def test_cluster_with_thousands_of_removed_members_works_after_restart() -> None:
    async with GrowingCluster() as cluster:
        leader = cluster.servers[await cluster.elected()]
        assert leader.driver is not None
        configuration = decode_configuration(leader.driver.raft.membership.body)
        removed = [f"copycat-5d8f9c7b4d-{number:05}" for number in range(5000)]  # as earlier releases leave them
        leader.driver.post(ChangeProposed(msgspec.structs.replace(configuration, removed=removed).encode()))
        await wait_until(lambda: all(len(server.identity.removed) == 5000 for server in cluster.servers.values()))
        await put(await cluster.client(), "k", 1)
        await cluster.stop()
        async with asyncio.TaskGroup() as tasks:
            for name in cluster.first:
                tasks.create_task(cluster.open(name))
        assert await get(await cluster.client("another"), "k") == 1
        await cluster.ask(Change.REMOVE, cluster.others(await cluster.elected())[0])
        await wait_until(
            lambda: any(len(server.identity.removed) == REMOVED_IDS_MAX for server in cluster.servers.values())
        )


@pytest.mark.long
async def test_removed_member_with_forgotten_id_cannot_rejoin_or_disturb_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("copycat.raft.protocol.members.REMOVED_IDS_MAX", 1)
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        leader = await cluster.elected()
        gone, other = cluster.others(leader)
        await cluster.stop(gone)
        await cluster.ask(Change.REMOVE, gone)
        await cluster.join("d", vote=False)
        await cluster.ask(Change.REMOVE, "d")
        await wait_until(lambda: cluster.servers[other].identity.removed == ("d",))
        again = cluster.new_server(gone, members=[cluster.members[each] for each in "abc"])
        with pytest.raises(
            NoLeaderError, match=f"{gone} is not among the members as of index .* join under another id"
        ):
            await again.open(MOMENT)
        before = terms(cluster)
        await cluster.rounds(leader, 2 * cluster.config.election_timeout_ms // cluster.config.heartbeat_ms)
        await put(client, "k", 1)
        assert terms(cluster) == before


@pytest.mark.slow
async def test_member_with_directory_of_another_cluster_cannot_join() -> None:
    async with GrowingCluster() as cluster:
        await cluster.new_server("d", members=[cluster.members["d"]]).open()
        await cluster.stop("d")
        with pytest.raises(ForeignDirectoryError, match=r"d's directory belongs to cluster \w+ of d, and a="):
            await cluster.join("d")
        await cluster.stop("d")
        assert len(cluster.status("a").members) == 3


async def test_member_restarts_even_if_its_arguments_list_only_departed_peers() -> None:
    async with GrowingCluster(1) as cluster:
        await cluster.join("d")
        await cluster.voting("a", "d")
        await cluster.servers["a"].leave()
        await cluster.stop("a")
        await cluster.stop("d")
        await cluster.new_server("d", members=[cluster.members["a"], cluster.members["d"]], join=True).open()
        await cluster.voting("d")


# -- leaving -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_removed_member_halts_and_is_refused_on_restart() -> None:
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        leader = await cluster.elected()
        gone, stays = cluster.others(leader)
        await cluster.ask(Change.REMOVE, gone)
        await wait_until(lambda: cluster.fatal[gone])
        (error,) = cluster.fatal[gone]
        assert isinstance(error, ForeignDirectoryError)
        assert f"{gone} was removed from cluster" in str(error)
        await put(client, "k", 1)
        await cluster.stop(gone)
        assert sorted(cluster.status(stays).members) == sorted([leader, stays])

        cluster.fatal[gone].clear()
        with pytest.raises((ForeignDirectoryError, NoLeaderError)):
            await cluster.open(gone)
        await wait_until(lambda: cluster.fatal[gone] or gone not in cluster.servers)


@pytest.mark.slow
async def test_removed_leader_is_replaced_by_another_member() -> None:
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        leader = await cluster.elected()
        await cluster.ask(Change.REMOVE, leader)
        await wait_until(lambda: cluster.fatal[leader])
        assert await put(client, "k", 2) == 1
        await cluster.stop(leader)
        assert await cluster.elected() != leader


@pytest.mark.slow
async def test_leave_removes_own_member_unless_it_is_the_last_voter() -> None:
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        leader = await cluster.elected()
        one, other = cluster.others(leader)
        await cluster.servers[one].leave()
        await cluster.servers[leader].leave()
        for name in (one, leader):
            assert not cluster.fatal[name]
            await cluster.stop(name)
        await cluster.voting(other)
        assert await put(client, "k", 1) is None
        with pytest.raises(ConfigurationError, match="only member with a vote"):
            await cluster.servers[other].leave()
        assert await put(client, "k", 2) == 1


@pytest.mark.slow
async def test_repeated_membership_change_is_idempotent() -> None:
    async with GrowingCluster() as cluster:
        await cluster.join("d", vote=False)
        first = await cluster.ask(Change.PROMOTE, "d")
        again = await cluster.ask(Change.PROMOTE, "d")
        assert first.index == again.index > 0
        await cluster.ask(Change.REMOVE, "d")
        await cluster.ask(Change.REMOVE, "d")
        with pytest.raises(ConfigurationError, match="there is no member x"):
            await cluster.ask(Change.REMOVE, "x")


@pytest.mark.long
async def test_membership_change_without_quorum_raises_indeterminate_error() -> None:
    async with GrowingCluster() as cluster:
        leader = await cluster.elected()
        await cluster.level()
        await cluster.rounds(leader)  # it takes no change that needs a member which it has not heard
        cluster.network.separate([leader, "operator"], cluster.others(leader))
        with pytest.raises(IndeterminateError, match="the outcome is unknown"):
            await cluster.ask(Change.REMOVE, cluster.others(leader)[0], timeout=MOMENT)
        cluster.network.heal()
        await cluster.elected()


@pytest.mark.long
@pytest.mark.parametrize("hangs_up", [False, True])
async def test_unanswered_membership_change_request_raises_indeterminate_error(hangs_up: bool) -> None:
    """The server may have crashed after it received the request. If the request was never sent, nothing was done."""
    cluster = GrowingCluster()
    transport, address = cluster.network.transport("operator"), Address("127.0.0.1", 5001)

    async def ask() -> None:
        await change_members(transport, [address], ChangeRequest(Change.REMOVE, "b"), MOMENT)

    with pytest.raises(NoLeaderError, match=r"remove b: not done within 0.3 s: 127\.0\.0\.1:5001: connection refused"):
        await ask()
    listener = await cluster.network.transport("a").listen(
        address,
        lambda _hello, _connection: b"\x80",
        lambda connection, _frames: connection.close() if hangs_up else None,
    )
    with pytest.raises(IndeterminateError, match="the outcome is unknown"):
        await ask()
    await listener.close()
    await cluster.close()


@asynccontextmanager
async def pending(cluster: GrowingCluster, change: Change) -> AsyncIterator[tuple[str, str]]:
    """A change of the first of two followers, which nobody can commit meanwhile; the names of both."""
    one, other = cluster.others(await cluster.elected())
    await cluster.level()  # so both have the term on disk: else they could not answer their leader
    await cluster.rounds(await cluster.elected())  # and it has heard both
    for name in (one, other):
        cluster.hold_syncs(name)
    with pytest.raises(IndeterminateError, match="the outcome is unknown"):
        await cluster.ask(change, one, timeout=MOMENT)
    yield one, other
    for name in (one, other):
        cluster.disks[name].release_syncs()


@pytest.mark.long
async def test_second_membership_change_is_refused_while_first_is_uncommitted() -> None:
    async with GrowingCluster() as cluster:
        async with pending(cluster, Change.DEMOTE) as (_, other):
            with pytest.raises(NoLeaderError, match=r"the change at index \d+ is not committed yet"):
                await cluster.ask(Change.DEMOTE, other, timeout=MOMENT)
        await cluster.elected()


@pytest.mark.long
async def test_refusal_based_on_uncommitted_membership_change_is_retryable() -> None:
    async with GrowingCluster() as cluster:
        async with pending(cluster, Change.REMOVE) as (one, _):
            with pytest.raises(NoLeaderError, match=f"there is no member {one}"):
                await cluster.ask(Change.PROMOTE, one, timeout=MOMENT)
        await wait_until(lambda: cluster.fatal[one])
        with pytest.raises(ConfigurationError, match=f"there is no member {one}"):
            await cluster.ask(Change.PROMOTE, one)


# -- after a restart ---------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_stored_configuration_overrides_member_arguments_on_restart() -> None:
    async with GrowingCluster(1) as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        await cluster.join("b")
        await cluster.join("c")
        await cluster.voting("a", "b", "c")
        await cluster.stop(*list(cluster.servers))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(cluster.open("a"))
            for name in "bc":
                tasks.create_task(cluster.new_server(name, members=[cluster.members[name]]).open())
        assert await get(client, "k") == 1
        await cluster.voting("a", "b", "c")


# -- handing over ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_transfer_leadership_elects_the_named_member() -> None:
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        leader = await cluster.elected()
        successor = cluster.others(leader)[1]
        before = terms(cluster)
        await cluster.servers[leader].transfer_leadership(successor)
        assert await cluster.elected() == successor
        assert terms(cluster) == before + 1
        assert await put(client, "k", 2) == 1
        with pytest.raises(NoLeaderError, match="does not lead"):
            await cluster.servers[leader].transfer_leadership()
        with pytest.raises(ConfigurationError, match="cannot become the leader"):
            await cluster.servers[successor].transfer_leadership("z")


@pytest.mark.long
async def test_transfer_change_request_moves_leadership_to_named_member() -> None:
    async with GrowingCluster() as cluster:
        leader = await cluster.elected()
        successor = cluster.others(leader)[0]
        await cluster.ask(Change.TRANSFER, successor)
        await wait_until(lambda: cluster.leader() == successor)
        await cluster.ask(Change.TRANSFER, successor)
        with pytest.raises(ConfigurationError, match="x cannot lead"):
            await cluster.ask(Change.TRANSFER, "x")


@pytest.mark.long
async def test_closing_leader_is_replaced_within_one_term() -> None:
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        leader = await cluster.elected()
        before = terms(cluster)
        await cluster.stop(leader)
        await cluster.elected()
        assert terms(cluster) == before + 1
        assert await put(client, "k", 1) == 0


@pytest.mark.slow
async def test_transfer_leadership_times_out_if_no_follower_is_reachable() -> None:
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        leader = await cluster.elected()
        cluster.network.separate([leader, "client"], cluster.others(leader))
        with pytest.raises(NoLeaderError, match="still leads"):
            await cluster.servers[leader].transfer_leadership(timeout=0.1)
        cluster.network.heal()
        await cluster.elected()
        assert await put(client, "k", 1) is None


@pytest.mark.long
async def test_commands_during_leadership_transfer_execute_exactly_once() -> None:
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        calls = [add(client, 1) for _ in range(200)]
        for _ in range(4):
            await cluster.servers[await cluster.elected()].transfer_leadership()
            calls += [add(client, 1) for _ in range(200)]
        assert await asyncio.gather(*calls) == list(range(1, 1001))


# -- all of it ---------------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_replacing_all_members_under_load_neither_loses_nor_repeats_writes() -> None:
    async with GrowingCluster() as cluster:
        client = await cluster.client()
        done: list[int] = []
        load = asyncio.ensure_future(keep_adding(client, done))
        for old, new in zip("abc", "def", strict=True):
            await cluster.join(new)
            await wait_until(lambda: new in cluster.servers and is_voter(cluster, new))  # noqa: B023 – awaited in this turn
            await cluster.servers[old].leave()
            await cluster.stop(old)
        await cluster.voting("d", "e", "f")
        load.cancel()
        await asyncio.gather(load, return_exceptions=True)
        total = await add(client, 0)
        assert done == list(range(1, len(done) + 1))
        assert total in (len(done), len(done) + 1)
        assert not any(cluster.fatal.values())


async def keep_adding(client: RaftClient, done: list[int]) -> None:
    while True:
        done.append(await add(client, 1))


def is_voter(cluster: GrowingCluster, name: str) -> bool:
    driver = cluster.servers[name].driver
    return driver is not None and driver.raft.is_voter
