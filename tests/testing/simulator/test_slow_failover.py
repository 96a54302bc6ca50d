"""Tests that slow commands and slow replays cause no needless election, and cost no lock during a failover."""

import asyncio
from random import Random

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.resource import StateMachine, command
from copycat.testing import SimulatedCluster, simulate
from copycat.testing.simulator.loop import Host
from copycat_trials.faults import FAULTS
from copycat_trials.seeds.run import run_seed
from copycat_trials.seeds.settings import Settings
from tests.testing.simulator.support import term

pytestmark = [pytest.mark.long, pytest.mark.simulation]


class Indexer(StateMachine):
    @command
    def rebuild(self, seconds_by_member: dict[str, float]) -> None:
        host = Host.current()
        assert host is not None
        host.block(seconds_by_member[host.name])


@pytest.mark.parametrize("leader_factor", [0.7, 1.0, 1.2])  # a slower leader would fall an election timeout behind
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.nightly_after(4)
def test_concurrent_slow_commands_cause_no_election(seed: int, leader_factor: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        handles = [await (await cluster.client(timeout=60)).create("indexer", Indexer) for _ in range(4)]
        before = term(cluster)
        seconds = dict.fromkeys(cluster.nodes, 0.6) | {cluster.leader(): 0.6 * leader_factor}
        for _ in range(2):
            await asyncio.gather(*(each.rebuild(seconds) for each in handles))
            await asyncio.sleep(3)
        assert term(cluster) == before

    simulate(scenario, seed=seed, resources=[Indexer])


@pytest.mark.parametrize("seed", range(3))
def test_grace_period_does_not_delay_an_election_once_the_leader_has_been_heard(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        values = await (await cluster.client()).create("map", DistributedMap[int, int])
        before = term(cluster)
        FAULTS["slow-commands"].begin(cluster, entries=1, seconds=2, member=cluster.leader(), factor=1)
        await values.put(1, 1)
        await asyncio.sleep(0.4)
        cluster.isolate(cluster.leader())
        await asyncio.sleep(1.05)  # the longest election timer
        assert term(cluster) > before

    simulate(scenario, seed=seed, resources=[Indexer])  # with only built-in types, a leader expects no slow command


@pytest.mark.parametrize("fault", ["crash", "pause", "stop", "crash before the restart"])
@pytest.mark.parametrize("seconds", [0.1, 0.3])
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.nightly_after(2)
def test_ready_member_succeeds_the_leader_while_another_replays(seed: int, seconds: float, fault: str) -> None:
    rng = Random(f"{seed}/{seconds}")

    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        values = await client.create("map", DistributedMap[int, int])
        for number in range(round(12 / seconds)):
            await values.put(1, number)
        leader = cluster.leader()
        before = term(cluster)
        replaying, ready = sorted({*cluster.nodes} - {leader})
        async with (await client.create("lock", DistributedLock)).hold():
            await asyncio.sleep(0.1)
            if fault == "crash before the restart":
                cluster.crash(leader, replaying)
                await asyncio.sleep(rng.random())
            FAULTS["slow-replay"].begin(cluster, member=replaying, seconds=seconds, length=60, kind="stays")
            if cluster.nodes[leader].is_up:
                await asyncio.sleep(1 + rng.random())
                getattr(cluster, fault)(leader)
            await asyncio.sleep(7)
            assert (cluster.leader(), term(cluster)) == (ready, before + 1)
        assert cluster.faults["slowly applied block"] * seconds > 4
        cluster.heal()

    simulate(scenario, seed=rng.randrange(1000))


def test_seed_with_slow_commands_and_slow_replays_passes() -> None:
    settings = Settings(work=("lock", "map")).with_slow_applying()
    report = run_seed(1, seconds=15, settings=settings)
    assert not report.problems
    assert all(report.faults[each] for each in ("slow commands", "slow replay", "slowly applied block"))
