"""Tests of `cc.health()`, which always returns a result, for a replica, a client or a shared directory."""

import asyncio
from pathlib import Path

import pytest

import copycat
from copycat import blocking
from copycat.raft.protocol.health import Health, Problem
from copycat.testing.processes import free_ports
from copycat.testing.simulator.cluster import SimulatedCluster, simulate

GOOD = Health(live=True, ready=True)


async def test_leader_replica_reports_healthy() -> None:
    async with copycat.open() as cc:
        assert await cc.health() == GOOD


async def test_shared_directory_reports_healthy(tmp_path: Path) -> None:
    async with copycat.open(tmp_path, shared=True) as cc:
        assert await cc.health() == GOOD


def test_health_is_available_in_blocking_api() -> None:
    with blocking.open() as cc:
        assert cc.health() == GOOD


@pytest.mark.parametrize("target", ["", "copycat://127.0.0.1:1"])
async def test_unopened_copycat_is_live_but_not_ready(target: str) -> None:
    cc = copycat.open(target) if target else copycat.open()
    health = await cc.health()
    assert (health.live, health.ready, health.problems) == (True, False, [])
    assert "not open" in str(health.why_not)


async def test_opening_replica_is_live_and_reports_that_it_waits_for_members() -> None:
    first, second = free_ports(2)
    cc = copycat.CopycatReplica("a", f"a=127.0.0.1:{first},b=127.0.0.1:{second}", timeout=None)
    async with asyncio.TaskGroup() as tasks:
        opening = tasks.create_task(cc.open(None))
        health = await cc.health()
        while "all 2 members must be heard once" not in str(health.why_not):
            await asyncio.sleep(0.01)
            health = await cc.health()
        opening.cancel()
    assert (health.live, health.ready) == (True, False)


@pytest.mark.long
def test_client_health_includes_problems_reported_by_its_server() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        client = await cluster.client()
        others = [name for name in cluster.nodes if name != leader]
        cluster.crash(*others)
        await cluster.until(lambda: client.leader is None, 30, "the client to hear of it")
        await cluster.until(lambda: cluster.nodes[leader].server.status().problems, 30, "a problem")  # type: ignore[union-attr]  # it runs
        health = await cluster.run_on("client-1", client.health())
        assert (health.live, health.ready) == (True, False)
        assert [(each.name, each.member) for each in health.problems] == [("no_leader", leader)]
        cluster.crash(leader)
        health = await cluster.run_on("client-1", client.health())
        assert (health.live, health.ready, health.problems) == (True, False, [])
        cluster.start(*cluster.nodes)

    simulate(scenario)


def test_health_tolerates_missing_and_unknown_status_fields() -> None:
    assert Health.of({"role": "leader", "leader": "a"}) == GOOD
    assert Health.of({"role": "candidate", "leader": None}).why_not == "no leader is known"
    told = {"name": "new", "member": "a", "text": "t", "todo": "d", "runbook": "r", "since_ms": 1, "colour": "red"}
    status = {"role": "leader", "leader": "a", "why_not_ready": None, "problems": [told]}
    expected = Problem(name="new", member="a", text="t", todo="d", runbook="r", since_ms=1)
    assert Health.of(status).problems == [expected]
