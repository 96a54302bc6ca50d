"""Clusters that are upgraded member by member in virtual time, and raise their levels. Protocol §7.3."""

import asyncio
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

import pytest
from msgspec import structs

from copycat.collections import DistributedMap
from copycat.errors import NotYetSupportedError
from copycat.io.serializer import Serializer
from copycat.io.storage.metadata import Levels, read_metadata_copies
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.protocol.entries import BlockKind, ItemKind, iterate_items, unpack_types
from copycat.raft.protocol.levels import SERVING_LEVEL_MIN, non_default_levels
from copycat.raft.server.identity import Identity
from copycat.resource import Resource
from copycat.testing.simulator.cluster import SimulatedCluster, SimulationError, simulate
from copycat.testing.simulator.releases import Release
from copycat_trials.seeds.run import Settings
from copycat_trials.seeds.script import run_script
from copycat_trials.workload.workload import MACHINES
from tests.support.seeds import seeds
from tests.testing.banks import Balance, Bank, Deposit, OldBank, SetLimit

QUIET_S = 3.0


ALL = "abc"
OLD, NEW = SERVING_LEVEL_MIN, SERVING_LEVEL_MIN + 1
FIRST, SECOND = Release.of(level=OLD), Release.of(level=NEW)
OLD_BANK, NEW_BANK = Release.of(OldBank, level=OLD), Release.of(Bank, level=OLD)

upgraded = partial(simulate, quiet_ms=round(QUIET_S * 1000))
"""Runs a scenario with members of the `releases` that it is given."""


async def upgrade(cluster: SimulatedCluster, name: str, to: Release) -> None:
    """Let a member go on with another release, and wait until all are level."""
    cluster.releases.upgrade(name, to)
    await cluster.elected()
    await cluster.level()


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_feature_level_rises_after_the_last_member_is_upgraded(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        await asyncio.sleep(2 * QUIET_S)
        for name in ALL:
            assert cluster.releases.in_force() == [OLD] * 3
            await upgrade(cluster, name, SECOND)
            await users.put("ann", ord(name))
        await asyncio.sleep(QUIET_S / 2)
        assert cluster.releases.in_force() == [OLD] * 3

        await cluster.until(lambda: cluster.releases.in_force() == [NEW] * 3, 2 * QUIET_S, "the level")
        await users.put("ann", 1)
        await cluster.level()
        cluster.crash("a", "b", "c", power=True)
        cluster.start("a", "b", "c")
        assert await users.get("ann") == 1
        await cluster.level()
        assert cluster.releases.in_force() == [NEW] * 3

    upgraded(scenario, releases=dict.fromkeys(ALL, FIRST), seed=seed)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))
def test_new_cluster_sets_its_feature_level_before_the_first_session(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.client()
        leader = cluster.nodes[cluster.leader()].server
        assert leader is not None
        assert leader.status().levels == non_default_levels(SECOND.max_levels)

    upgraded(scenario, releases=dict.fromkeys(ALL, SECOND), seed=seed)


@pytest.mark.long
def test_new_member_learns_the_feature_level_from_a_snapshot_and_persists_the_level() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[int, bytes])
        for number in range(50):
            await users.put(number, bytes(1000))
        cluster.releases.upgrade("d", SECOND)
        cluster.join("d")
        await cluster.until(lambda: cluster.releases.in_force() == [NEW] * 4, 20, "the newcomer")
        newcomer = cluster.nodes["d"].server
        assert newcomer is not None
        assert newcomer.status().first_index > 2

        await cluster.level()
        in_force = dict(newcomer.status().levels)
        cluster.crash("d", power=True)
        copies = read_metadata_copies(cluster.nodes["d"].disk, "d").values()
        assert [copy and copy.levels for copy in copies] == [Levels(in_force)] * 2

    upgraded(scenario, releases=dict.fromkeys(ALL, SECOND), storage={"snapshot_log_size": 8192})


class Account(Resource, machine=Bank):
    """What programs of the new release hold."""


class OldAccount(Resource, machine=OldBank):
    """And those of the old one."""


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_state_machine_upgrade_keeps_data_and_serves_old_and_new_clients(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        new, old = await cluster.client(), await cluster.client()
        before = await old.create("account", OldAccount)
        after = await new.create("account", Account)
        await before.submit(Deposit(500))
        for name in ALL:
            with pytest.raises(NotYetSupportedError, match=r"acme\.bank has no command for this call"):
                await after.submit(SetLimit(1))
            await upgrade(cluster, name, NEW_BANK)
        await cluster.until(lambda: cluster.releases.in_force("acme.bank") == [3, 3, 3], 3 * QUIET_S, "the level")

        await after.submit(SetLimit(1000))
        assert await before.submit(Deposit(500)) >= 999  # less a fee
        cluster.crash("b", power=True)
        cluster.start("b")
        await cluster.elected()
        await asyncio.sleep(61)
        assert await after.submit(Balance()) < 1000
        await cluster.level()

    upgraded(scenario, releases=dict.fromkeys(ALL, OLD_BANK), seed=seed, storage={"snapshot_log_size": 4096})


@pytest.mark.long
def test_member_with_level_max_holds_back_the_feature_level_until_restarted() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await asyncio.sleep(3 * QUIET_S)
        assert cluster.releases.in_force() == [OLD] * 3

        await upgrade(cluster, "b", SECOND)

        await cluster.until(lambda: cluster.releases.in_force() == [NEW] * 3, 3 * QUIET_S, "the level")

    upgraded(scenario, releases={"a": SECOND, "b": Release.of(level=NEW, level_max=OLD), "c": SECOND})


def test_earlier_release_has_the_state_machines_of_the_trials() -> None:
    earlier = Release.of(*MACHINES, level=OLD).machines(ReplicaContext(), Serializer())

    assert {each.type_name for each in MACHINES} <= {name for name, _ in earlier.types}


# -- under faults ------------------------------------------------------------------------------------------------------

UPGRADE = """\
copycat-simulation/1
seconds 12
clients 2
pace 1
work ledger map
snapshot-log-size 4096
upgrade 0.5

1 upgrade member=b kind=held-back
2 cut-power members=a,c until 2.5
3 upgrade member=a kind=free
5 upgrade member=c kind=free
"""


@pytest.mark.long
def test_feature_level_rises_after_a_rolling_upgrade_under_faults() -> None:
    held = run_script(UPGRADE)
    freed = run_script(f"{UPGRADE}8 upgrade member=b kind=free\n9 kill members=a until 10\n")

    for report in (held, freed):
        assert not report.problems, report
        assert report.marks["one member held a level back"] == 1
        assert report.marks["a level rose after members were upgraded"] == 1  # all in one turn
        assert report.states_compared > 0
    assert (held.faults["member upgraded"], freed.faults["member upgraded"]) == (4, 4)


def test_a_quarter_of_seeds_add_an_upgrade_without_changing_other_settings() -> None:
    drawn = {seed: Settings.draw(Random(f"{seed}/settings")) for seed in range(400)}
    upgraded_too = {seed: settings.with_upgrade(Random(f"{seed}/upgrade")) for seed, settings in drawn.items()}

    assert 80 <= sum(settings.upgrade > 0 for settings in upgraded_too.values()) <= 120
    assert {seed: replace(settings, upgrade=0.0) for seed, settings in upgraded_too.items()} == drawn


# -- mistakes on purpose: whether they would be noticed ----------------------------------------------------------------


async def busy_upgrade(cluster: SimulatedCluster) -> None:
    """The bank becomes version 3 while deposits come in many at a time, and a member starts again."""
    accounts = [await (await cluster.client()).create("account", Account) for _ in range(3)]
    for name in ALL:
        await upgrade(cluster, name, NEW_BANK)
    while cluster.releases.in_force("acme.bank") != [3, 3, 3]:
        calls = [account.submit(Deposit(101)) for account in accounts for _ in range(5)]
        await asyncio.gather(*calls, return_exceptions=True)
        cluster.check()
    await cluster.level()
    cluster.crash("b")
    cluster.start("b")
    await cluster.elected()
    await asyncio.gather(*(account.submit(Deposit(101)) for account in accounts), return_exceptions=True)
    await cluster.level()


@pytest.mark.long
def test_state_machine_is_upgraded_under_load() -> None:
    upgraded(busy_upgrade, releases=dict.fromkeys(ALL, OLD_BANK), storage={"snapshot_log_size": 4096})


@pytest.mark.long
def test_simulator_detects_a_member_that_raises_its_feature_level_too_early(monkeypatch: pytest.MonkeyPatch) -> None:
    apply, early = LogExecutor.apply, list[LogExecutor]()

    def apply_early(executor: LogExecutor, block: Any) -> Any:
        items = iterate_items(block.body) if block.kind == BlockKind.ITEMS and block.term else ()  # a trial has no term
        for kind, *_, blob in items:
            if kind == ItemKind.LEVEL and "acme.bank" in dict(unpack_types(blob)) and executor in (early or [executor]):
                early.append(executor)
                now = executor.context.levels
                executor._raise_feature_levels(unpack_types(blob), block.first_index, [])
                executor.context.levels = now  # so that nothing tells but what the machines do
        return apply(executor, block)

    monkeypatch.setattr(LogExecutor, "apply", apply_early)
    with pytest.raises(SimulationError, match="6: two members had different outcomes at one index"):
        upgraded(busy_upgrade, releases=dict.fromkeys(ALL, OLD_BANK))
    assert early


@pytest.mark.slow
def test_checker_sees_the_levels_of_types_that_rise_in_the_same_block_as_the_core_level():
    async def scenario(cluster):
        leader = await cluster.elected()
        await cluster.client()
        await cluster.level()
        return cluster.invariants.levels, cluster.nodes[leader].server.status().levels

    seen, active = simulate(scenario)

    assert "copycat.set" in active
    assert seen == active


@pytest.mark.long
def test_scenario_may_drop_a_class_from_a_member_while_the_first_levels_are_in_flight():
    async def scenario(cluster):
        is_in_flight = not cluster.invariants.levels
        follower = next(name for name in ALL if name != cluster.leader())
        cluster.releases.upgrade(follower, Release.of())
        await cluster.client()
        return is_in_flight

    were_in_flight = [simulate(scenario, seed=seed, resources=[Bank]) for seed in range(10)]

    assert any(were_in_flight)


@pytest.mark.long
@pytest.mark.parametrize("is_asked", [True, False])
def test_feature_level_waits_for_learners_to_be_upgraded(is_asked: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.releases.upgrade("d", FIRST)
        cluster.join("d", vote=False)
        await cluster.until(lambda: len(cluster.releases.in_force()) == 4, 10, "the fourth member")
        await cluster.elected()
        for name in ALL:
            await upgrade(cluster, name, SECOND)
        await asyncio.sleep(3 * QUIET_S)
        cluster.check()
        assert cluster.releases.in_force() == [OLD] * 4

    if is_asked:
        upgraded(scenario, releases=dict.fromkeys(ALL, FIRST))
        return
    common = Identity.common_levels

    def of_voters(identity: Identity) -> dict[str, int]:
        return common(structs.replace(identity, members=identity.voters))

    monkeypatch.setattr(Identity, "common_levels", of_voters)
    with pytest.raises(SimulationError, match="a level rises when every member wants it"):
        upgraded(scenario, releases=dict.fromkeys(ALL, FIRST))


def test_level_that_is_in_flight_when_a_member_gets_a_lower_limit_is_no_violation() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        name = next(name for name in ALL if name != cluster.leader())
        await upgrade(cluster, name, Release.of(level_max=OLD))

    for seed in range(8):
        simulate(scenario, seed=seed)


def test_replaced_process_logs_nothing_when_the_simulation_ends(caplog) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await upgrade(cluster, "a", Release.of())
        await asyncio.sleep(20)
        caplog.clear()

    simulate(scenario, seed=1)

    assert "slow event loop" not in caplog.text
