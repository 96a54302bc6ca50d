"""Tests that the leader of a single-member cluster sleeps while idle, but runs timers and expires sessions on time."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.raft.server.driver import Driver
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.util.waiting import TICK_SECONDS

IDLE_SECONDS = 60
HEARTBEAT = 0.1


def driver_of(cluster: SimulatedCluster) -> Driver:
    server = cluster.nodes["a"].server
    assert server is not None
    assert server.driver is not None
    return server.driver


def test_idle_single_member_wakes_only_once_per_periodic_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    turns = []
    turn = Driver._run_turn

    def count(driver: Driver) -> None:
        turns.append(driver)
        turn(driver)

    monkeypatch.setattr(Driver, "_run_turn", count)

    async def scenario(_cluster: SimulatedCluster) -> None:
        await asyncio.sleep(1)
        turns.clear()
        await asyncio.sleep(IDLE_SECONDS)

    simulate(scenario, 1)
    assert IDLE_SECONDS - 1 <= len(turns) <= IDLE_SECONDS / TICK_SECONDS + 1


@pytest.mark.long
@pytest.mark.parametrize("lives", [0.25, 1.37, 8.04])
def test_timer_fires_on_time_on_idle_member(lives: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        users = await client.create("users", DistributedMap[str, int])
        await asyncio.sleep(3.3)
        await users.put("ann", 1, ttl=lives)
        put_at = cluster.loop.now
        await cluster.until(lambda: not driver_of(cluster).executor.context.timers, 20, "no timer", every=0.01)
        assert lives - 0.05 <= cluster.loop.now - put_at <= lives + HEARTBEAT + 0.05

    simulate(scenario, 1)


@pytest.mark.slow
def test_sessions_survive_when_server_and_clients_pause_together() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.client("client", session_timeout=5)
        (session,) = driver_of(cluster).executor.sessions
        for still in (0.8, 2.5, 4.5, 4.4, 4.6, 4.2):
            cluster.pause("a", "client")
            await asyncio.sleep(still)
            cluster.resume("a", "client")
            await asyncio.sleep(5.3)
        assert [*driver_of(cluster).executor.sessions] == [session]

    simulate(scenario, 1)


def test_silent_session_expires_soon_after_its_timeout() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.client("client", session_timeout=5)
        await asyncio.sleep(7.7)
        cluster.crash("client")
        silent_at = cluster.loop.now
        await cluster.until(lambda: not len(driver_of(cluster).executor.sessions), 20, "no session", every=0.01)
        assert 5 - 5 / 3 - 0.1 <= cluster.loop.now - silent_at <= 5 + 2 * HEARTBEAT + 0.05

    simulate(scenario, 1)
