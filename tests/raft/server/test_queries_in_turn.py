"""Tests of queries that wait behind slow queries, or are slow themselves."""

import asyncio

import pytest

from copycat import ConsistencyLevel, CopycatClient
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.raft.client.in_flight import PendingQueries
from copycat.raft.client.stale import StaleClient
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.messages import Append
from copycat.resource import StateMachine, query
from copycat.testing import LinkRule, SimulatedCluster, simulate
from copycat.testing.simulator.loop import Host

pytestmark = [pytest.mark.simulation, pytest.mark.slow, pytest.mark.stalls]

ROUND_TRIP_SECONDS = 0.04
REGIONS = LinkRule(latency=(ROUND_TRIP_SECONDS / 2, ROUND_TRIP_SECONDS / 2))


class Echo(StateMachine, name="tests.queries-in-turn.echo"):
    @query
    def echo(self, number: int, seconds: float = 0) -> int:
        if seconds:
            Host.current().block(seconds)
        return number


class StaleReader(CopycatClient):
    _session_class = StaleClient


async def client_of_follower(cluster: SimulatedCluster) -> tuple[CopycatClient, str]:
    """Open a client that reaches only one follower, and almost without delay."""
    near = next(name for name in cluster.nodes if name != cluster.leader())
    cluster.network.refuse(["reader"], [name for name in cluster.nodes if name != near])
    cluster.network.set_rule(LinkRule(latency=(0.0001, 0.0001)), ("reader", near), (near, "reader"))
    return await cluster.client("reader", session_timeout=20), near


def test_grant_does_not_wait_for_all_slow_queries_before_a_repeated_read(monkeypatch: pytest.MonkeyPatch) -> None:
    repeated = asyncio.Event()
    repeat_all = PendingQueries._repeat_all
    monkeypatch.setattr(PendingQueries, "_repeat_all", lambda self: (repeated.set(), repeat_all(self)))

    async def scenario(cluster: SimulatedCluster) -> None:
        cc, _ = await client_of_follower(cluster)
        other = await cluster.client("other", session_timeout=20)
        echo = await cc.create("echo", Echo)
        images = await cc.create("images", DistributedMap[str, bytes])
        await images.put("logo", bytes(600_000))  # the leader relays this slowly, so that events overtake it
        numbers = await cc.create("numbers", DistributedMap[str, int])
        their_numbers = await other.create("numbers", DistributedMap[str, int])
        seen: list[int] = []
        await numbers.on_update(lambda change: seen.append(change.new))
        await their_numbers.put("count", 0)
        theirs = await other.create("lock", DistributedLock)
        await theirs.lock()
        grant = asyncio.ensure_future((await cc.create("lock", DistributedLock)).lock())

        async def count() -> None:
            while True:
                await their_numbers.add("count")

        async def read_count() -> None:
            seen.append(await numbers.get("count"))

        writer = cluster.run_on("other", count())
        await asyncio.sleep(0.2)
        reads = [asyncio.gather(*(images.get("logo") for _ in range(3)))]
        for number in range(30):
            await asyncio.sleep(0.001)
            reads += [echo.echo(number, 0.1)]
        reads += [asyncio.ensure_future(read_count())]
        await asyncio.wait_for(repeated.wait(), 3)
        await theirs.unlock()
        unlocked_at = cluster.now
        await grant
        assert cluster.now - unlocked_at < 0.5
        await asyncio.gather(*reads)
        writer.cancel()
        assert seen == sorted(seen)

    simulate(scenario, seed=1, rule=REGIONS, resources=[Echo])


def test_fast_reads_take_one_round_trip_after_a_frame_was_too_slow() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        echo = await (await cluster.client()).create("echo", Echo)
        await asyncio.gather(*(echo.echo(number, 0.04) for number in range(12)))

        async def timed_read() -> float:
            began = cluster.now
            await echo.echo(0)
            return cluster.now - began

        reads = []
        for _ in range(100):
            reads.append(asyncio.ensure_future(timed_read()))
            await asyncio.sleep(0.0002)
        assert max(await asyncio.gather(*reads)) < 1.5 * ROUND_TRIP_SECONDS

    simulate(scenario, 1, seed=1, rule=REGIONS, resources=[Echo])


def test_follower_that_campaigns_for_a_moment_loses_no_queued_query(monkeypatch: pytest.MonkeyPatch) -> None:
    timing_out: set[str] = set()
    step = Raft.step

    def step_after_timeout(raft: Raft, now: int, events: list[object]) -> object:
        # The election timeout ends in the step in which the leader's message arrives, so the leader stays the same.
        if raft.member_id in timing_out and any(type(getattr(each, "message", None)) is Append for each in events):
            timing_out.clear()
            raft.role.deadline_ms = now
            raft.vote_lockout_until_ms = now
        return step(raft, now, events)

    monkeypatch.setattr(Raft, "step", step_after_timeout)

    async def scenario(cluster: SimulatedCluster) -> None:
        cc, follower = await client_of_follower(cluster)
        echo = (await cc.create("echo", Echo)).with_consistency(ConsistencyLevel.SERIALIZABLE)
        numbers = await (await cluster.client()).create("numbers", DistributedMap[str, int])
        for _ in range(3):  # recent appends let the follower answer by itself
            await numbers.add("count")
        began = cluster.now
        reads = []
        for number in range(20):
            reads.append(echo.echo(number, 0.02))
            await asyncio.sleep(0.001)
        timing_out.add(follower)
        await numbers.add("count")
        assert await asyncio.gather(*reads) == list(range(20))
        assert not timing_out
        assert cluster.now - began < 0.6

    simulate(scenario, seed=1, resources=[Echo])


def test_stale_reads_that_overtake_each_other_are_not_taken_for_a_restart() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        numbers = await (await cluster.client()).create("numbers", DistributedMap[str, int])
        transport = cluster.network.transport(cluster.hosts["client-1"])
        async with StaleReader([cluster.nodes[cluster.leader()].member], transport=transport) as reader:
            stale_numbers = await reader.get("numbers", DistributedMap[str, int])
            writes, reads = [], []
            for _ in range(100):
                writes.append(numbers.add("count"))
                reads.append(stale_numbers.get("count", 0))
                await asyncio.sleep(0.002)
            counts = await asyncio.gather(*reads)
            assert counts != sorted(counts)
            assert await stale_numbers.get("count") >= max(counts)
            await asyncio.gather(*writes)

    simulate(scenario, seed=1, rule=LinkRule(latency=(0.001, 0.02)))


def test_slow_stale_reads_cost_no_client_its_lock() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc = await cluster.client()
        await cc.create("echo", Echo)
        term = cluster.term(leader := cluster.leader())
        transport = cluster.network.transport(cluster.hosts["client-1"])
        async with (
            (await cc.create("lock", DistributedLock)).hold(),
            StaleReader([cluster.nodes[leader].member], transport=transport) as reader,
        ):
            echo = await reader.get("echo", Echo)
            assert await asyncio.gather(*(echo.echo(number, 0.03) for number in range(200))) == list(range(200))
        assert max(map(cluster.term, cluster.nodes)) == term

    simulate(scenario, seed=1, resources=[Echo])


def test_queries_behind_a_frame_that_is_too_slow_run_once(monkeypatch: pytest.MonkeyPatch) -> None:
    later_runs = []
    block = Host.block
    monkeypatch.setattr(
        Host, "block", lambda host, seconds: (later_runs.append(seconds == 0.011), block(host, seconds))
    )

    async def scenario(cluster: SimulatedCluster) -> None:
        echo, other = [await (await cluster.client()).create("echo", Echo) for _ in range(2)]
        numbers = await (await cluster.client()).create("numbers", DistributedMap[str, int])
        for _ in range(8):  # this lets the client put all slow queries into one frame
            await echo.echo(0)

        async def keep_writing() -> None:
            while True:
                await numbers.add("count")

        writer = asyncio.create_task(keep_writing())
        calls = []
        for _ in range(6):  # the other frames must wait for their turn behind these
            calls.append(other.echo(0, 0.2))
            await asyncio.sleep(0.005)
        calls += [echo.echo(0, 0.01) for _ in range(40)]
        for _ in range(20):
            await asyncio.sleep(0.002)
            calls.append(echo.echo(0, 0.011))
        await asyncio.gather(*calls)
        writer.cancel()

    simulate(scenario, resources=[Echo])

    assert sum(later_runs) == 20
