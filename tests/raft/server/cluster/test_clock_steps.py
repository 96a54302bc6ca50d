"""Tests of members whose boot clock steps back."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.raft.core.events import LeaseRequested
from copycat.raft.core.leader import leader_lease_deadline
from copycat.testing import simulate
from copycat.testing.simulator.loop import SimulatedClock
from copycat.util.clock import SteadyClock


@pytest.fixture
def lost_ms(monkeypatch):
    """How far the boot clock of each member is set back."""
    lost, read = {}, SimulatedClock.boottime_ms
    monkeypatch.setattr(SimulatedClock, "boottime_ms", lambda clock: read(clock) - lost.get(clock.machine_id, 0))
    return lost


@pytest.mark.parametrize(
    ("source", "expected", "steps"),
    [
        ([1000, 998, 1001, 999, 1002], [1000, 1000, 1001, 1001, 1002], [1000, 1001]),
        ([1000, 100, 101, 150], [1000, 1000, 1001, 1050], [1000]),
    ],
    ids=["alternating clocks gain no time", "a large step does not stop time"],
)
def test_steady_clock_never_goes_back(source, expected, steps):
    reported = []
    clock = SteadyClock(iter(source).__next__, 0, reported.append)
    assert [clock.now_ms() for _ in source] == expected
    assert reported == steps


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 3])
def test_steps_cost_no_member_no_election_and_no_lock(members, lost_ms):
    async def scenario(cluster):
        client = await cluster.client()
        values = await client.create("values", DistributedMap[str, int])
        term = cluster.term(cluster.leader())
        async with (await client.create("lock", DistributedLock)).hold():
            for step in (2, 40, 300, 3_600_000):
                for name in cluster.nodes:
                    lost_ms[name] = lost_ms.get(name, 0) + step
                    await values.put("key", step, ttl=1)
                assert await values.get("key") == step
            await asyncio.sleep(2)
        assert await values.get("key") is None
        assert {cluster.term(name) for name in cluster.nodes} == {term}

    simulate(scenario, members)


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, 40, 5000])
def test_step_voids_the_leader_lease_until_a_later_round_renews_it(step, lost_ms):
    async def scenario(cluster):
        node = cluster.nodes[await cluster.elected()]
        driver = node.server.driver

        def has_lease():
            return driver.now_ms() < leader_lease_deadline(driver.raft, driver.raft.role)

        node.host.call(driver.post, LeaseRequested())
        await cluster.until(has_lease, 1, "a lease")
        lost_ms[node.name] = step
        assert not has_lease()
        await cluster.until(has_lease, 1, "a new lease")

    simulate(scenario)
