"""Tests of reads that overlap with each other, with events and with outages, on simulated servers."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from copycat import ConsistencyLevel, CopycatClient
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError, QueryUnansweredError
from copycat.io.storage.storage import FREE_SPACE_MIN
from copycat.raft.client.submitter import Submitter
from copycat.resource import StateMachine, query
from copycat.testing import LinkRule, SimulatedCluster, simulate

ROUND_TRIP_SECONDS = 0.04
REGIONS = LinkRule(latency=(ROUND_TRIP_SECONDS / 2, ROUND_TRIP_SECONDS / 2))
SERIALIZABLE, LEASE = ConsistencyLevel.SERIALIZABLE, ConsistencyLevel.LINEARIZABLE_LEASE
Numbers = DistributedMap[str, int]


async def client_beside(cluster: SimulatedCluster, *, is_leader: bool = False) -> CopycatClient:
    """Open a client that reaches only one server, and almost without delay."""
    near = next(name for name in cluster.nodes if (name == cluster.leader()) == is_leader)
    cluster.network.refuse(["reader"], [name for name in cluster.nodes if name != near])
    cluster.network.set_rule(LinkRule(latency=(0.0001, 0.0001)), ("reader", near), (near, "reader"))
    return await cluster.client("reader", session_timeout=20)


async def start_steadily(call: Callable[[], Any], count: int, pause: float) -> list[asyncio.Future[Any]]:
    """Start `count` calls at equal intervals, without waiting for their results."""
    calls = []
    for _ in range(count):
        calls.append(asyncio.ensure_future(call()))
        await asyncio.sleep(pause)
    return calls


async def keep_counting(cluster: SimulatedCluster, seconds: float) -> asyncio.Task[None]:
    """Let another client increment the key "count" every 10 ms, and return the task that does so."""
    numbers = await (await cluster.client("writer")).create("numbers", Numbers)
    await numbers.put("count", 0)

    async def count() -> None:
        calls = await start_steadily(lambda: numbers.add("count"), round(seconds * 100), 0.01)
        await asyncio.gather(*calls)

    return cluster.run_on("writer", count())


@pytest.mark.slow
@pytest.mark.parametrize("has_writer", [False, True])
@pytest.mark.parametrize("level", [SERIALIZABLE, LEASE])
def test_overlapping_weak_reads_become_fast_again_after_a_linearizable_read(
    level: ConsistencyLevel, has_writer: bool
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        numbers = await (await client_beside(cluster, is_leader=level is LEASE)).create("numbers", Numbers)
        writer = await keep_counting(cluster, 1.2 if has_writer else 0)

        async def timed_read() -> float:
            began = cluster.now
            await numbers.get("count", consistency=level)
            return cluster.now - began

        strong = numbers.get("count")
        seconds = await asyncio.gather(*await start_steadily(timed_read, 200, 0.005))
        await asyncio.gather(strong, writer)
        assert max(seconds[-50:]) < ROUND_TRIP_SECONDS / 2

    simulate(scenario, seed=1, rule=REGIONS)


@pytest.mark.slow
def test_weak_reads_between_own_writes_return_to_their_level() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        numbers = await (await client_beside(cluster, is_leader=True)).create("numbers", Numbers)

        async def timed_read() -> float:
            began = cluster.now
            await numbers.get("count", consistency=LEASE)
            return cluster.now - began

        strong = numbers.get("count")
        writes, reads = await asyncio.gather(
            start_steadily(lambda: numbers.add("count"), 20, 0.75 * ROUND_TRIP_SECONDS),
            start_steadily(timed_read, 120, 0.005),
        )
        seconds = await asyncio.gather(*reads)
        await asyncio.gather(strong, *writes)
        assert max(seconds[-50:]) < 1.2 * ROUND_TRIP_SECONDS  # a read waits only for the write before it

    simulate(scenario, seed=1, rule=REGIONS)


@pytest.mark.slow
def test_close_answers_weak_reads_that_wait_to_be_sent_at_their_own_level() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc = await client_beside(cluster, is_leader=True)
        numbers = await cc.create("numbers", Numbers)
        strong = numbers.get("count")
        reads = await start_steadily(lambda: numbers.get("count", consistency=LEASE), 12, 0.005)
        assert strong.done()
        await cc.close()
        assert await asyncio.gather(*reads) == [None] * 12

    simulate(scenario, seed=1, rule=REGIONS)


@pytest.mark.slow
def test_reads_that_events_overtake_keep_up_and_are_never_older_than_an_event() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc = await client_beside(cluster)
        numbers = await cc.create("numbers", Numbers)
        images = await cc.create("images", DistributedMap[str, bytes])
        await images.put("logo", bytes(200_000))  # the leader relays so much slowly, so that events overtake it
        seen: list[int] = []
        await numbers.on_update(lambda change: seen.append(change.new))
        writer = await keep_counting(cluster, 2)

        async def read() -> float:
            began = cluster.now
            seen.append(await numbers.get("count"))
            return cluster.now - began

        bursts = start_steadily(lambda: asyncio.gather(*(images.get("logo") for _ in range(3))), 8, 0.1)
        large_reads, reads = await asyncio.gather(bursts, start_steadily(read, 200, 0.01))
        seconds = await asyncio.gather(*reads)
        await asyncio.gather(*large_reads, writer)
        assert seen == sorted(seen)
        assert max(seconds[-20:]) < 3 * ROUND_TRIP_SECONDS

    simulate(scenario, seed=1, rule=REGIONS)


@pytest.mark.slow
def test_grant_that_waits_for_a_repeated_read_arrives_during_an_outage() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc = await client_beside(cluster)
        images = await cc.create("images", DistributedMap[str, bytes])
        await images.put("logo", bytes(300_000))
        await (await cc.create("numbers", Numbers)).on_update(lambda: None)
        theirs = await (await cluster.client("holder")).create("lock", DistributedLock)
        await theirs.lock()
        grant = asyncio.ensure_future((await cc.create("lock", DistributedLock)).lock())
        writer = await keep_counting(cluster, 0.7)
        await asyncio.sleep(0.3)

        reads = asyncio.gather(*(images.get("logo") for _ in range(40)))
        await asyncio.sleep(0.03)
        await theirs.unlock()
        await asyncio.sleep(0.6 * ROUND_TRIP_SECONDS)  # the grant reaches the client
        assert not grant.done()
        heal = cluster.partition(*([name] for name in cluster.nodes))
        await asyncio.wait_for(grant, 2)
        assert not reads.done()
        heal()
        await asyncio.gather(reads, writer)

    simulate(scenario, seed=1, rule=REGIONS)


# -- outages -----------------------------------------------------------------------------------------------------------

executed_reads: list[int] = []


class Recorder(StateMachine, name="test.read-recorder"):
    @query
    def read(self, number: int) -> int:
        executed_reads.append(number)
        return number


@pytest.mark.slow
def test_reads_that_timed_out_in_an_outage_are_not_sent_afterwards() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        recorder = await (await cluster.client(session_timeout=20)).create("recorder", Recorder)
        impatient = recorder.with_timeout(0.2)
        cluster.crash(*cluster.nodes)
        await asyncio.sleep(0.1)
        executed_reads.clear()

        patient = recorder.read(1)
        for read in await start_steadily(lambda: impatient.read(0), 20, 0.05):
            with pytest.raises(QueryUnansweredError):
                await read
        cluster.start(*cluster.nodes)
        assert await patient == 1
        assert executed_reads == [1]

    simulate(scenario, 1, seed=1, resources=[Recorder])


@pytest.mark.slow
def test_deadlines_of_a_large_backlog_are_scanned_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    scans = []
    expire_calls = Submitter.expire_calls
    monkeypatch.setattr(Submitter, "expire_calls", lambda self, now: (scans.append(now), expire_calls(self, now)))

    async def scenario(cluster: SimulatedCluster) -> None:
        numbers = await (await cluster.client(session_timeout=20)).create("numbers", Numbers)
        cluster.crash(*cluster.nodes)
        await asyncio.sleep(0.1)
        began = cluster.now
        # One call is due every millisecond, during half a second.
        due = [numbers.put("count", 1, timeout=1 + number / 1000) for number in range(500)]
        backlog = [numbers.put("count", 2, timeout=2) for _ in range(5000)]

        errors = await asyncio.gather(*due, return_exceptions=True)
        assert all(isinstance(error, CopycatError) for error in errors)
        assert cluster.now - began < 1.6
        assert len(scans) <= 15
        await asyncio.gather(*backlog, return_exceptions=True)
        cluster.start(*cluster.nodes)

    simulate(scenario, 1, seed=1)


@pytest.mark.slow
def test_delayed_weak_read_does_not_wait_for_a_later_write_that_a_full_disk_holds_back() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        numbers = await (await cluster.client("reader", session_timeout=20)).create("numbers", Numbers)
        await numbers.put("count", 0)
        for name in cluster.nodes:
            cluster.fill_disk(name, FREE_SPACE_MIN // 2)
        await asyncio.sleep(3)

        strong = numbers.get("count")
        await asyncio.sleep(ROUND_TRIP_SECONDS / 2)
        inheriting = numbers.get("count", consistency=SERIALIZABLE)
        await strong
        delayed = numbers.get("count", consistency=SERIALIZABLE, timeout=5)
        await asyncio.sleep(0.002)
        write = numbers.put("count", 1, timeout=None)
        later = numbers.get("count", consistency=SERIALIZABLE, timeout=None)

        assert await asyncio.gather(inheriting, delayed) == [0, 0]
        assert not write.done()
        write.cancel()
        later.cancel()
        cluster.heal()

    simulate(scenario, seed=1, rule=REGIONS, storage={"free_space_min": FREE_SPACE_MIN})
