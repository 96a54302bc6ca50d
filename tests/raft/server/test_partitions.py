"""Tests of availability and safety when members fail or the network is partitioned.

Source: protocol §3.
"""

import pytest

from copycat.raft.core.leader import Leader, leader_lease_deadline
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.wire import Tag
from tests.support.clocks import StoppableClock
from tests.support.loop_cluster import LoopCluster, get, put
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until


def role_changes(cluster: LoopCluster, name: str) -> object:
    """Something that differs whenever the member has taken a role anew, as with each poll."""
    driver = cluster.servers[name].driver
    assert driver is not None
    return driver.raft.role


async def polls(cluster: LoopCluster, name: str, count: int = 2) -> None:
    """Wait until a member has asked in vain for so many elections."""
    for _ in range(count):
        before = role_changes(cluster, name)
        await wait_until(
            lambda before=before: (
                role_changes(cluster, name) is not before  # type: ignore[misc]  # bound at once
                and cluster.status(name).role == "candidate"
            )
        )


# -- members that are missing ------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(("size", "deaths"), [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2)])
@virtual
async def test_cluster_acknowledges_writes_only_while_a_majority_is_alive(size: int, deaths: int) -> None:
    async with LoopCluster(size, faulty=True) as cluster:
        client = await cluster.client(session_timeout=60.0)
        await put(client, "k", 0)
        for number in range(deaths):  # always the leader: the harder loss
            await cluster.stop(await cluster.elected())
            assert await put(client, "k", number + 1) == number

        last = await cluster.elected()
        await cluster.stop(last)
        future = put(client, "k", "one too many")
        for name in cluster.servers:
            await polls(cluster, name)
        assert not future.done()
        assert cluster.leader() is None
        majority = size // 2 + 1
        for name in cluster.servers:
            assert f"{majority} of {size} members are needed" in str(cluster.status(name).why_no_leader)

        await cluster.start(last)
        assert await future == deaths
        assert await get(client, "k") == "one too many"


# -- a leader that is cut off ------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("level", [ConsistencyLevel.LINEARIZABLE, ConsistencyLevel.LINEARIZABLE_LEASE])
@virtual
async def test_partitioned_leader_serves_no_stale_read(
    level: ConsistencyLevel,
) -> None:
    async with LoopCluster(3) as cluster:
        old = await cluster.elected()
        near = await cluster.client("near", to=[old])
        far = await cluster.client("far", to=cluster.others(old))
        await put(near, "k", "old")
        assert await get(near, "k", level) == "old"

        cluster.network.separate([old], cluster.others(old))
        assert await put(far, "k", "new") == "old"
        read = get(near, "k", level)
        await wait_until(lambda: cluster.status(old).role != "leader")
        await polls(cluster, old)
        assert not read.done()

        cluster.network.heal()
        assert await read == "new"


def has_lease(cluster: LoopCluster, name: str) -> bool:
    raft = cluster.servers[name].driver.raft  # type: ignore[union-attr]  # it is formed
    return isinstance(raft.role, Leader) and leader_lease_deadline(raft, raft.role) > raft.now


@pytest.mark.long
async def test_partitioned_leader_serves_lease_reads_until_expiry_but_no_linearizable_reads() -> None:
    clock = StoppableClock()
    async with LoopCluster(3, clock=clock) as cluster:
        leader = await cluster.elected()
        clients = [await cluster.client(name, to=[leader]) for name in ("one", "two", "three")]
        await put(clients[0], "k", 1)
        await get(clients[0], "k", ConsistencyLevel.LINEARIZABLE_LEASE)  # the first one asks for the lease
        await wait_until(lambda: has_lease(cluster, leader))
        clock.stop()
        cluster.network.separate([leader], cluster.others(leader))
        assert await get(clients[0], "k", ConsistencyLevel.LINEARIZABLE_LEASE) == 1
        linearizable = get(clients[0], "k")
        assert await get(clients[2], "k", ConsistencyLevel.SERIALIZABLE) == 1  # arrived last, and is answered
        clock.advance(cluster.config.lease_ms)
        leased = get(clients[1], "k", ConsistencyLevel.LINEARIZABLE_LEASE)
        assert await get(clients[2], "k", ConsistencyLevel.SERIALIZABLE) == 1  # again
        assert cluster.status(leader).role == "leader"
        assert not linearizable.done()
        assert not leased.done()
        clock.go_on()
        cluster.network.heal()
        assert await linearizable == await leased == 1


@pytest.mark.long
async def test_lease_read_waits_until_the_leader_has_applied_its_commit_index() -> None:
    clock = StoppableClock()
    async with LoopCluster(3, clock=clock) as cluster:
        leader = await cluster.elected()
        writer, reader, other = [await cluster.client(name, to=[leader]) for name in ("one", "two", "three")]
        await put(writer, "k", 1)
        await get(reader, "k", ConsistencyLevel.LINEARIZABLE_LEASE)  # the first one asks for the lease
        await wait_until(lambda: has_lease(cluster, leader))
        clock.stop()
        driver = cluster.servers[leader].driver
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(driver), "_apply_committed", skipping(type(driver)._apply_committed, driver))
            before = driver.raft.commit_index
            written = put(writer, "k", 2)
            await wait_until(lambda: driver.log.last_index == driver.raft.commit_index > before)
            leased = get(reader, "k", ConsistencyLevel.LINEARIZABLE_LEASE)
            assert await get(other, "k", ConsistencyLevel.SERIALIZABLE) == 1  # arrived last, and is answered
        clock.go_on()
        assert await leased == 2
        await written


def skipping(method, skipped):
    """Wrap a method so that it does nothing for the object `skipped`."""
    return lambda self, *arguments: None if self is skipped else method(self, *arguments)


@pytest.mark.long
@virtual
async def test_uncommitted_writes_of_partitioned_leader_are_executed_once_by_new_leader() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        old = await cluster.elected()
        near = await cluster.client("near", to=[old], session_timeout=60.0)
        far = await cluster.client("far", to=cluster.others(old))
        await put(near, "base", 0)
        await cluster.level()
        cluster.network.separate([old], cluster.others(old))
        lost = [put(near, "near", number) for number in range(10)]
        before = cluster.status(old).commit_index
        await wait_until(lambda: cluster.status(old).durable_index > before)
        for number in range(20):
            await put(far, "far", number)
        assert not any(future.done() for future in lost)
        assert "near" not in cluster.machines[old].values

        cluster.network.heal()
        assert [await future for future in lost] == [None, *range(9)]
        await cluster.level()
        expected = {"base": 0, "near": 9, "far": 19}
        assert [machine.values for machine in cluster.machines.values()] == [expected] * 3


# -- members that are cut off ------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.slow
@virtual
async def test_partitioned_member_rejoins_without_increasing_the_term() -> None:
    async with LoopCluster(3) as cluster:
        client = await cluster.client()
        leader = await cluster.elected()
        lone = cluster.others(leader)[0]
        term = cluster.status(leader).term
        cluster.network.separate([lone], [*cluster.others(lone), "client"])
        await polls(cluster, lone, 3)
        await put(client, "k", 1)
        assert cluster.status(lone).term == term

        cluster.network.heal()
        await cluster.level()
        assert await cluster.elected() == leader
        assert {cluster.status(name).term for name in cluster.servers} == {term}


@pytest.mark.long
@pytest.mark.slow
@virtual
async def test_leader_in_majority_partition_keeps_its_term() -> None:
    async with LoopCluster(5) as cluster:
        client = await cluster.client()
        leader = await cluster.elected()
        term = cluster.status(leader).term
        one, other, *rest = cluster.others(leader)
        cluster.network.separate([one, other], [leader, *rest, "client"])
        await polls(cluster, one)
        await polls(cluster, other)
        await put(client, "k", 1)
        cluster.network.heal()
        await cluster.level()
        assert cluster.leader() == leader
        assert {cluster.status(name).term for name in cluster.servers} == {term}


@pytest.mark.long
@pytest.mark.slow
@virtual
async def test_follower_partitioned_from_leader_alone_does_not_trigger_new_term() -> None:
    async with LoopCluster(3) as cluster:
        client = await cluster.client(to=[await cluster.elected()])
        leader = await cluster.elected()
        deaf, bridge = cluster.others(leader)
        term = cluster.status(leader).term
        cluster.network.separate([leader], [deaf])
        await polls(cluster, deaf, 3)
        await put(client, "k", 1)
        assert {cluster.status(name).term for name in (leader, bridge)} == {term}
        assert cluster.leader([leader, bridge]) == leader
        assert cluster.network.sent(Tag.PRE_VOTE_REQUEST, source=deaf, target=bridge) >= 3


# -- cuts in one direction ---------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.slow
@virtual
async def test_leader_that_can_send_but_not_receive_steps_down() -> None:
    async with LoopCluster(3) as cluster:
        old = await cluster.elected()
        others = cluster.others(old)
        far = await cluster.client("far", to=others)
        cluster.network.cut |= {(name, old) for name in others}
        await cluster.elected(others)
        await put(far, "k", 1)
        term = cluster.status(others[0]).term
        await polls(cluster, old)
        assert cluster.status(others[0]).term == term

        cluster.network.heal()
        await cluster.level()
        assert {cluster.status(name).term for name in cluster.servers} == {term}


@pytest.mark.long
@virtual
async def test_leader_that_can_receive_but_not_send_is_replaced() -> None:
    async with LoopCluster(3) as cluster:
        old = await cluster.elected()
        others = cluster.others(old)
        far = await cluster.client("far", to=others)
        await put(far, "k", 0)
        cluster.network.cut |= {(old, name) for name in others}
        new = await cluster.elected(others)
        assert await put(far, "k", 1) == 0
        await wait_until(lambda: cluster.status(old).leader == new or cluster.status(old).role == "follower")

        cluster.network.heal()
        await cluster.level()
        assert cluster.machines[old].values == {"k": 1}
        assert cluster.leader() == new


@pytest.mark.long
@virtual
async def test_reset_links_reconnect_without_an_election() -> None:
    async with LoopCluster(3) as cluster:
        client = await cluster.client()
        leader = await cluster.elected()
        term = cluster.status(leader).term
        for number in range(20):
            for name in cluster.others(leader):
                cluster.network.break_links(leader, name)
            assert await put(client, "k", number) == (number - 1 if number else None)
        await cluster.level()
        assert {cluster.status(name).term for name in cluster.servers} == {term}
