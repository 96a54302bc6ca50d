"""Tests that a simulation records a coverage mark exactly when the marked situation occurs."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.errors import InvariantError
from copycat.testing.simulator.cluster import SimulatedCluster, SimulationError, simulate
from copycat.testing.simulator.invariants import AcknowledgedState
from copycat.testing.simulator.marks import MARKS


def test_coverage_marks_are_unique() -> None:
    assert len(set(MARKS)) == len(MARKS) >= 20


@pytest.mark.slow
def test_fault_free_cluster_reaches_no_failure_related_coverage_marks() -> None:
    async def scenario(cluster: SimulatedCluster) -> set[str]:
        await cluster.elected()
        async with await cluster.client() as client:
            await (await client.create("map", DistributedMap[str, int])).put("x", 1)
        return set(cluster.invariants.marks.reached)

    assert simulate(scenario, seed=1) <= {"a session ended in order", "a client was suspended"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "marks"),
    [
        ("bit", {"a member began with a hole in its log", "a hole was refilled"}),
        ("sector", {"a member began with a hole in its log", "a hole was refilled"}),
        ("misdirected", {"a member began with a hole in its log", "a hole was refilled"}),
        ("metadata", set()),
    ],
)
def test_corrupt_disk_is_repaired_from_the_other_members(kind: str, marks: set[str]) -> None:
    async def scenario(cluster: SimulatedCluster) -> set[str]:
        leader = await cluster.elected()
        victim = next(name for name in cluster.nodes if name != leader)
        client = await cluster.client()
        values = await client.create("map", DistributedMap[int, bytes])
        for number in range(40):
            await values.put(number, bytes(200))
        cluster.rot(victim, kind, 0.9)
        assert not cluster.nodes[victim].is_disk_intact or not marks
        cluster.start(victim)
        await cluster.until(lambda: cluster.nodes[victim].is_disk_intact, 20, "the member to be whole again")
        await cluster.level()
        assert await values.size() == 40
        return set(cluster.invariants.marks.reached)

    reached = simulate(scenario, seed=2)

    assert marks <= reached
    assert marks or "a member began with a hole in its log" not in reached


@pytest.mark.slow
def test_gracefully_stopped_member_rejoins_the_cluster() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        cluster.stop(leader)
        await asyncio.sleep(2)
        cluster.start(leader)
        await cluster.elected()
        await cluster.level()

    simulate(scenario, seed=3)


@pytest.mark.long
@pytest.mark.parametrize(
    ("word", "problem"),
    [
        (AcknowledgedState(term=99), "2: a term was forgotten"),
        (AcknowledgedState(match_index=99), "7: durable entries were lost"),
    ],
)
def test_checker_detects_a_member_that_forgets_acknowledged_state(word: AcknowledgedState, problem: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        cluster.invariants._acknowledged_state_by_member[leader] = word
        cluster.crash(leader)
        cluster.start(leader)
        await asyncio.sleep(5)

    with pytest.raises((SimulationError, InvariantError), match=problem):
        simulate(scenario, seed=4)
