"""Tests of the simulated cluster and its faults, in virtual time."""

import asyncio
from itertools import repeat

import pytest

from copycat import ServerSelection
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import ConfigurationError, LockLostError
from copycat.raft.core.config import RaftConfig
from copycat.testing.simulator.cluster import SimulatedCluster, SimulationError, simulate
from copycat_trials.faults import FAULTS
from copycat_trials.nemesis import Nemesis


@pytest.mark.long
def test_simulation_trace_is_determined_by_the_seed() -> None:
    async def scenario(cluster: SimulatedCluster) -> str:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        await users.put("ann", 41)
        assert await users.get("ann") == 41
        await cluster.level()
        return cluster.trace.digest

    assert simulate(scenario, seed=7) == simulate(scenario, seed=7)
    assert simulate(scenario, seed=7) != simulate(scenario, seed=8)


@pytest.mark.long
@pytest.mark.parametrize("power", [False, True], ids=["process killed", "power lost"])
@pytest.mark.parametrize("seed", range(3))
def test_acknowledged_writes_survive_a_crash_of_all_members(seed: int, power: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        for age in range(20):
            await users.put("ann", age)
        cluster.crash("a", "b", "c", power=power)
        for name in cluster.nodes:
            cluster.start(name)
        assert await users.get("ann") == 19
        await cluster.level()

    simulate(scenario, seed=seed)


@pytest.mark.long
def test_log_with_many_segments_survives_a_power_loss() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, str])
        for _ in range(20):
            await users.put("ann", "a" * 10_000)
        cluster.crash("a", "b", "c", power=True)
        cluster.start("a", "b", "c")
        assert await users.get("ann") == "a" * 10_000
        await cluster.level()
        for node in cluster.nodes.values():
            assert sum(name.endswith(".log") for name in node.disk.list(node.name)) > 3

    simulate(scenario)


@pytest.mark.slow
def test_cluster_level_waits_for_a_restarted_member_to_catch_up() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        cluster.crash("c")
        await users.put("ann", 41)
        cluster.start("c")
        index = await cluster.level()
        server = cluster.nodes["c"].server
        assert server is not None
        assert server.status().applied_index == index

    simulate(scenario, seed=2)


@pytest.mark.long
def test_paused_leader_is_replaced_and_follows_after_resuming() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        paused = cluster.leader()
        cluster.pause(paused)
        await users.put("ann", 41)
        assert cluster.leader() != paused
        cluster.resume(paused)
        assert await cluster.elected() != paused
        await cluster.level()

    simulate(scenario, seed=3)


@pytest.mark.long
def test_deposed_leader_behind_a_partition_serves_no_stale_read() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        old = await cluster.elected()
        users = await (await cluster.client("near")).create("users", DistributedMap[str, int])
        others = await (await cluster.client("far")).create("users", DistributedMap[str, int])
        await users.put("ann", 1)
        raft = cluster.nodes[old].server.driver.raft  # type: ignore[union-attr]  # it runs
        mend = cluster.partition(
            [old, "near"], [name for name in (*cluster.nodes, "far") if name not in (old, "near")], refusing=True
        )
        await cluster.until(lambda: cluster.leader() != old, 10, "another leader")
        assert raft.is_leader  # as far as it knows
        await others.put("ann", 2)
        read = asyncio.ensure_future(users.get("ann"))
        await asyncio.sleep(5)
        assert not read.done()
        mend()
        assert await read == 2

    simulate(scenario, config=RaftConfig(election_timeout_ms=2000, heartbeat_ms=200, lease_ms=500))


def test_connection_refusing_partition_cannot_be_one_way() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.partition(["a"], ["b"], one_way=True, refusing=True)

    with pytest.raises(ConfigurationError, match="cannot be one-way"):
        simulate(scenario)


@pytest.mark.long
def test_lock_holder_sees_its_lock_as_lost_after_host_suspend() -> None:
    """The event loop's clock stops during a suspend, but the session's clock must not (protocol §5.6)."""

    async def scenario(cluster: SimulatedCluster) -> None:
        first = await (await cluster.client("first", session_timeout=2.0)).create("lock", DistributedLock)
        second = await (await cluster.client("second", session_timeout=2.0)).create("lock", DistributedLock)
        told: list[str] = []

        async def hold() -> None:
            try:
                async with first.hold() as held:
                    cluster.isolate("first")  # or it would be told
                    cluster.suspend("first", 10)
                    await asyncio.sleep(0.001)  # and it sleeps
                    told.append("lost" if held.lost else "held")
                    await asyncio.sleep(60)
            except LockLostError:
                told.append("interrupted")

        holding = cluster.run_on("first", hold())
        await asyncio.sleep(0.1)
        async with second.hold(timeout=8):
            await asyncio.sleep(7)
        await holding
        assert told == ["lost", "interrupted"]
        assert cluster.loop.now < 15

    simulate(scenario, seed=9)


@pytest.mark.long
def test_wiped_member_cannot_rejoin_and_the_cluster_stays_available() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        await users.put("ann", 41)
        wiped = cluster.leader()
        cluster.wipe(wiped)
        assert await users.get("ann") == 41
        cluster.start(wiped)
        await asyncio.sleep(10)
        assert not cluster.nodes[wiped].is_up
        assert "incarnation" in str(cluster.nodes[wiped].failure) or "another" in str(cluster.nodes[wiped].failure)
        assert await users.put("ann", 42) == 41

    simulate(scenario, seed=5)


@pytest.mark.slow
def test_member_still_waiting_for_a_leader_does_not_fail_the_simulation() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.crash("a", "b", "c")
        cluster.start("c")
        await asyncio.sleep(5)
        assert cluster.nodes["c"].is_up

    simulate(scenario, seed=5)


@pytest.mark.slow
def test_unhandled_callback_error_fails_the_simulation_with_its_seed() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.loop.call_soon(lambda: 1 // 0)
        await asyncio.sleep(1)

    with pytest.raises(SimulationError, match=r"seed 11: .*ZeroDivisionError"):
        simulate(scenario, seed=11)


def test_simulated_cluster_requires_a_virtual_loop_and_a_valid_size() -> None:
    async def elsewhere() -> None:
        SimulatedCluster()

    with pytest.raises(ConfigurationError, match=r"run it with copycat\.testing\.simulate"):
        asyncio.run(elsewhere())

    async def scenario(cluster: SimulatedCluster) -> None: ...

    with pytest.raises(ConfigurationError, match="1 to 7 members, not 8"):
        simulate(scenario, 8)


@pytest.mark.nightly_after(5)
@pytest.mark.long
@pytest.mark.parametrize("kind", sorted(FAULTS))
def test_cluster_survives_each_fault_kind_in_isolation(kind: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        await cluster.client("another")
        await cluster.client("and-another")
        await users.put("ann", 41)
        nemesis = Nemesis(cluster, FAULTS)
        nemesis.start_random(cluster.streams["faults"], repeat(kind), pause=1, length=3)
        await asyncio.sleep(9)
        nemesis.stop()
        cluster.hindrances.end()
        cluster.heal()
        cluster.start(*(name for name, node in cluster.nodes.items() if not node.is_wiped))
        await cluster.elected()
        reader = await (await cluster.client("reader")).get("users", DistributedMap[str, int])
        assert await reader.get("ann") == 41
        await cluster.level()
        assert cluster.faults or kind == "renew"  # which does nothing once there is a cluster

    simulate(scenario, seed=2)


@pytest.mark.slow
def test_level_does_not_wait_for_entries_that_a_deposed_leader_discards() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client("writer", selection=ServerSelection.LEADER)
        users = await client.create("users", DistributedMap[int, int])
        deposed = await cluster.elected()
        heal = cluster.partition([deposed, "writer"], [name for name in cluster.nodes if name != deposed])

        async def write() -> None:
            await asyncio.gather(*(users.put(number, 0) for number in range(200)))

        cluster.run_on("writer", write())
        await asyncio.sleep(0.2)
        cluster.crash("writer")  # nobody resends the entries
        await asyncio.sleep(3)
        heal()

        assert await cluster.level(5) < 200

    simulate(scenario)
