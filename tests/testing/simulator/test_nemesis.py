"""Tests of replaying all or some of the recorded random faults of a run."""

import asyncio
from collections.abc import Callable
from itertools import repeat
from random import Random

import pytest

from copycat.collections import DistributedMap
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat_trials.faults import FAULTS
from copycat_trials.nemesis import Action, FaultArgumentPicker, Nemesis

SECONDS = 9.0
QUICK = {"kill", "partition", "rot"}


def run(begin: Callable[[SimulatedCluster, Nemesis], None]) -> tuple[str, list[Action], list[str]]:
    """The trace of a cluster under faults, the actions, and which members were up in the end, before all was mended."""

    async def scenario(cluster: SimulatedCluster) -> tuple[str, list[Action], list[str]]:
        for number in range(3):
            client = await cluster.client()
            await client.create(f"map-{number}", DistributedMap[str, int])
        nemesis = Nemesis(cluster, FAULTS)
        begin(cluster, nemesis)
        await asyncio.sleep(SECONDS)
        nemesis.stop()
        return cluster.trace.digest, nemesis.actions, [name for name, node in cluster.nodes.items() if node.is_up]

    return simulate(scenario, seed=5)


@pytest.mark.nightly_after(3)
@pytest.mark.long
@pytest.mark.parametrize(
    "kind", [pytest.param(each, marks=[pytest.mark.long] * (each not in QUICK)) for each in FAULTS]
)
def test_replaying_recorded_faults_reproduces_the_trace(kind: str) -> None:
    trace, drawn, _ = run(
        lambda cluster, it: it.start_random(cluster.streams["faults"], repeat(kind), pause=2, length=3)
    )
    again, followed, _ = run(lambda _, it: it.replay(drawn))

    assert drawn
    assert {action.fault for action in drawn} == {kind}
    assert all(set(action.arguments) == set(FAULTS[kind].argument_names) for action in drawn)
    assert all((action.until is not None) == FAULTS[kind].has_duration for action in drawn)
    assert (again, followed) == (trace, drawn)


@pytest.mark.long
def test_nemesis_injects_only_the_listed_faults() -> None:
    kills = [Action(at=4.0, fault="kill", arguments={"members": ("a",)}, until=60.0)]
    kills.append(Action(at=2.0, fault="kill", arguments={"members": ("b",)}, until=3.0))
    kills.append(Action(at=5.0, fault="kill", arguments={"members": ("c",)}))

    assert run(lambda _, it: it.replay(kills))[2] == ["b"]
    assert run(lambda _, it: it.replay(kills[1:]))[2] == ["a", "b"]
    assert run(lambda _, it: it.replay([]))[2] == ["a", "b", "c"]


@pytest.mark.long
def test_stopped_nemesis_neither_starts_nor_ends_faults() -> None:
    def begin(cluster: SimulatedCluster, nemesis: Nemesis) -> None:
        nemesis.replay(
            [
                Action(at=2.0, fault="kill", arguments={"members": ("a",)}, until=4.0),
                Action(at=4.0, fault="kill", arguments={"members": ("b",)}, until=5.0),
            ]
        )
        cluster.loop.call_at_true(3.0, nemesis.stop)

    _, actions, up = run(begin)

    assert [action.at for action in actions] == [2.0]
    assert up == ["b", "c"]


@pytest.mark.nightly_after(4)
@pytest.mark.long
@pytest.mark.parametrize("kind", sorted(FAULTS))
def test_faults_can_target_hosts_that_are_already_down(kind: str) -> None:
    """Shrinking omits some faults, so the remaining faults meet a cluster in another state."""
    _, drawn, _ = run(lambda cluster, it: it.start_random(cluster.streams["faults"], repeat(kind), pause=5, length=3))
    dead = [
        Action(at=1.0, fault="kill", arguments={"members": ("a", "b", "c")}),
        *(Action(at=1.0, fault="kill-client", arguments={"client": f"client-{n}", "power": 0.0}) for n in (1, 2, 3)),
    ]

    _, actions, _ = run(lambda _, it: it.replay([*dead, *drawn]))

    assert len(actions) == len(dead) + len(drawn)


def test_sole_member_without_clients_gets_no_fault_that_needs_a_second_host() -> None:
    async def scenario(cluster: SimulatedCluster) -> set[str]:
        pickers = [FaultArgumentPicker(cluster, Random(seed), 3) for seed in range(10)]
        return {name for name, fault in FAULTS.items() for picker in pickers if fault.draw(picker) is not None}

    possible = simulate(scenario, members=1)
    assert "kill" in possible
    assert "partition" not in possible
