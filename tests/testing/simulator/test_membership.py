"""Tests of membership changes in a simulated cluster, including changes that coincide with faults."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.errors import ConfigurationError, ForeignDirectoryError
from copycat.raft.protocol.members import Change
from copycat.testing.simulator.cluster import SimulatedCluster, simulate

SNAPSHOTS = {"snapshot_log_size": 2048}


async def write(cluster: SimulatedCluster, count: int = 60) -> DistributedMap[int, bytes]:
    client = await cluster.client()
    values = await client.create("map", DistributedMap[int, bytes])
    for number in range(count):
        await values.put(number % 7, bytes(100))
    return values


async def is_certain(cluster: SimulatedCluster) -> None:
    await cluster.until(lambda: not cluster.membership.is_changing, 20, "members that are certain")


@pytest.mark.long
def test_joining_member_becomes_a_voter_and_catches_up() -> None:
    async def scenario(cluster: SimulatedCluster) -> list[str]:
        await cluster.elected()
        cluster.join("d")
        assert cluster.membership.is_changing
        await write(cluster)
        await is_certain(cluster)
        await cluster.level()
        assert "a member got a vote" in cluster.invariants.marks.reached
        return [member.id for member in cluster.membership.members]

    assert simulate(scenario, seed=1) == ["a", "b", "c", "d"]


@pytest.mark.long
def test_late_joiner_catches_up_from_the_leader_snapshot() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await write(cluster, 200)
        cluster.join("d", vote=False)
        await is_certain(cluster)
        await cluster.level()
        assert "a member continued from its leader's snapshot" in cluster.invariants.marks.reached
        assert cluster.invariants.snapshots_compared > 0

    simulate(scenario, seed=1, storage=SNAPSHOTS)


@pytest.mark.long
@pytest.mark.parametrize("itself", [True, False], ids=["by itself", "from outside"])
def test_removed_member_exits_and_cannot_be_restarted(itself: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        if itself:
            cluster.membership.leave_if_safe("b")
        else:
            cluster.membership.request_change_if_safe(Change.REMOVE, "b")
        await is_certain(cluster)
        await cluster.until(lambda: cluster.nodes["b"].has_left, 20, "b to end")
        assert not cluster.nodes["b"].is_up
        assert not cluster.nodes["b"].may_start
        assert not cluster.membership.can_survive_disk_loss("a")  # of two
        await write(cluster)

    simulate(scenario, seed=3)


@pytest.mark.long
@pytest.mark.parametrize("is_restarted", [False, True], ids=["goes on", "starts again"])
def test_partitioned_member_learns_of_its_removal_on_reconnect(is_restarted: bool) -> None:
    """The member stays partitioned until no peer dials it any more, so it must learn through its own connections."""

    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        gone = next(name for name in cluster.nodes if name != leader)
        mend = cluster.isolate(gone)
        cluster.membership.request_change_if_safe(Change.REMOVE, gone)
        await is_certain(cluster)
        if is_restarted:
            cluster.crash(gone)
        end = cluster.loop.now + 5
        await cluster.until(lambda: cluster.loop.now >= end, 10, "all others to have forgotten it")
        assert not cluster.nodes[gone].has_left
        mend()
        cluster.start(gone)
        await cluster.until(lambda: cluster.nodes[gone].has_left, 10, "it to hear that it was removed")
        error = cluster.nodes[gone].failure
        assert isinstance(error, ForeignDirectoryError)
        assert f"{gone} was removed from cluster" in str(error)

    simulate(scenario, seed=4)


@pytest.mark.long
def test_uncommitted_removal_does_not_stop_the_member() -> None:
    """The leader and the member that it removes cannot commit the change alone."""

    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        other, *rest = (name for name in cluster.nodes if name != leader)
        mend = cluster.partition([leader, other], rest)
        cluster.membership.request_change_if_safe(Change.REMOVE, other)
        end = cluster.loop.now + 0.2  # the leader is one still
        await cluster.until(lambda: cluster.loop.now >= end, 10, "the removal to be appended")
        assert cluster.membership.is_changing
        cluster.crash(other)
        cluster.start(other)  # and is greeted by who holds the removal
        end = cluster.loop.now + 2
        await cluster.until(lambda: cluster.loop.now >= end, 10, "the removal to be taken back")
        assert not cluster.nodes[other].has_left
        mend()
        await is_certain(cluster)

    simulate(scenario, 5, seed=5)


@pytest.mark.slow
def test_member_with_only_corrupt_snapshots_recovers_from_the_leader_snapshot() -> None:
    async def scenario(cluster: SimulatedCluster) -> set[str]:
        leader = await cluster.elected()
        victim = next(name for name in cluster.nodes if name != leader)
        values = await write(cluster, 200)
        cluster.rot(victim, "snapshot", 0.5)
        disk = cluster.nodes[victim].disk
        older, _ = (f"{victim}/{name}" for name in disk.list(victim) if name.endswith(".snapshot"))
        disk.flip_bit(older, 300)
        cluster.start(victim)
        await cluster.until(lambda: cluster.nodes[victim].is_disk_intact, 20, "the member to be whole again")
        await cluster.level()
        assert await values.size() == 7
        return set(cluster.invariants.marks.reached)

    reached = simulate(scenario, seed=2, storage=SNAPSHOTS)
    assert {"a member began with a hole in its log", "a member continued from its leader's snapshot"} <= reached


def test_simulator_disallows_membership_changes_and_losses_that_break_quorum() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        may_change, may_lose = cluster.membership.is_change_safe, cluster.membership.can_survive_disk_loss
        assert may_lose("c")
        assert may_change(Change.REMOVE, "c")
        assert may_change(Change.DEMOTE, "a")
        assert not may_change(Change.PROMOTE, "a")  # it has a vote
        assert not may_change(Change.REMOVE, "z")
        cluster.wipe("c")
        assert not may_lose("a")
        assert not may_change(Change.REMOVE, "a")
        assert may_change(Change.REMOVE, "c")
        with pytest.raises(ConfigurationError, match="the host c already exists"):
            cluster.join("c")
        cluster.join("d", vote=False)
        assert not may_change(Change.REMOVE, "c")  # one at a time
        await is_certain(cluster)
        assert may_lose("d")  # it has no vote
        assert may_change(Change.PROMOTE, "d")

    simulate(scenario, seed=6)


@pytest.mark.long
def test_returning_member_catches_up_from_a_leader_that_joined_in_its_absence() -> None:
    """The member cannot reach the peers that it knows, and does not know the leader, so the leader must dial it."""

    async def scenario(cluster: SimulatedCluster) -> None:
        def follows(name: str, leader: str) -> bool:
            server = cluster.nodes[name].server
            return server is not None and server.driver is not None and server.driver.raft.leader == leader

        await cluster.elected()
        cluster.crash("c")
        cluster.join("d")
        await is_certain(cluster)
        cluster.membership.request_change_if_safe(Change.TRANSFER, "d")
        await cluster.until(lambda: cluster.leader() == "d", 20, "d to lead")
        cluster.membership.request_change_if_safe(Change.REMOVE, "a")
        await is_certain(cluster)
        cluster.isolate("b")
        cluster.start("c")
        await cluster.until(lambda: follows("c", "d"), 20, "c to be brought up to date")
        cluster.heal()
        await cluster.level()

    simulate(scenario, seed=7)


@pytest.mark.long
def test_lost_change_is_over_although_an_isolated_member_still_has_it() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        old = await cluster.elected()
        values = await (await cluster.client("ann")).create("map", DistributedMap[int, bytes])
        others = [name for name in cluster.nodes if name != old]
        cluster.partition(["ann"], others, refusing=True)
        await values.put(0, b"")  # the client is now connected to the leader
        cluster.partition([old], others)
        puts = []
        for number in range(10):  # so that the change has a higher index than the next leader's first entries
            puts.append(values.put(number, b""))
            await asyncio.sleep(0.01)
        await cluster.membership.add_former_members(1)
        await cluster.until(lambda: cluster.membership.is_changing, 1, "the change to be appended")
        for put in puts:
            put.cancel()

        await write(cluster)

        stale, current = (cluster.nodes[name].server.driver.raft for name in (old, cluster.leader()))
        assert current.membership.index < stale.membership.index < current.commit_index
        assert not cluster.membership.is_changing

    simulate(scenario, seed=1)
