"""Tests that a slow listener misses events but keeps its session and the resources that depend on the session."""

import asyncio
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

import pytest

from copycat.collections import DistributedMap, MapChange
from copycat.coordination import DistributedLock, DistributedTopic
from copycat.raft.client import in_flight as client_events
from copycat.raft.client.options import ClientState
from copycat.raft.machine import sessions as event_queues
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.resource import Entry, Subscription
from copycat.testing import SimulatedCluster, simulate
from copycat.testing.simulator.network import LinkRule
from copycat_trials.seeds.run import Settings, run_seed

KEYS = range(5)


@pytest.mark.slow
@pytest.mark.simulation
@pytest.mark.parametrize("size", [100_000, pytest.param(1_000_000, marks=pytest.mark.nightly)])
def test_slow_listener_keeps_its_lock_and_gets_a_single_gap_notification(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_queues, "EVENTS_BYTES_MAX", event_queues.EVENTS_BYTES_MAX * size // 1_000_000)

    async def scenario(cluster: SimulatedCluster) -> None:
        slow, quick = await cluster.client("slow"), await cluster.client("quick")
        heard: list[int | str] = []
        gaps: list[str] = []

        def note(change: MapChange[int, bytes]) -> None:
            heard.append(change.key)

        jobs = await slow.create("jobs", DistributedMap[int, bytes])
        await jobs.on_add(note, on_gap=lambda: heard.append("gap"))
        news = await slow.create("news", DistributedTopic[str])
        await news.on_message(heard.append, on_gap=lambda: gaps.append("news"))
        lock = await slow.create("lock", DistributedLock)
        async with lock.hold() as held:
            cluster.network.set_rule(LinkRule(bytes_per_second=size), *((name, "slow") for name in cluster.nodes))
            its = await quick.create("jobs", DistributedMap[int, bytes])
            for key in range(42):
                await its.put(key, bytes(size))
            assert len(heard) < 10
            cluster.network.set_rule(None)

            assert await jobs.size() == 42  # the answer comes behind the word of the gap
            assert heard == [*range(34), "gap"]
            await its.put(42, b"")
            await (await quick.create("news", DistributedTopic[str])).publish("hello")
            await cluster.until(lambda: heard[35:] == [42, "hello"], 10, "what follows")
            held.check()
        assert not gaps

    simulate(scenario)


class Mirror:
    """What a program makes of what it hears: for each key the newest version, read again after a gap."""

    def __init__(self, jobs: DistributedMap[int, bytes]) -> None:
        self.versions: dict[int, int] = {}
        self.gaps = 0
        self._jobs = jobs.with_consistency(ConsistencyLevel.SERIALIZABLE)  # what was missed is seen all the same

    async def open(self) -> None:
        await self._jobs.on_add(self._note, on_gap=self._read_again)
        await self._jobs.on_update(self._note, on_gap=self._read_again)

    def _note(self, change: MapChange[int, bytes]) -> None:
        self._learn(change.key, change.version)

    def _learn(self, key: int, version: int) -> None:
        self.versions[key] = max(version, self.versions.get(key, 0))

    def _read_again(self) -> None:
        self.gaps += 1
        for key in KEYS:
            self._jobs.entry(key).add_done_callback(partial(self._found, key))

    def _found(self, key: int, entry: "asyncio.Future[Entry[bytes] | None]") -> None:
        if (found := entry.result()) is not None:
            self._learn(key, found.version)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(3))
def test_listener_that_rereads_after_a_gap_converges_to_the_current_state(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", 16)

    async def scenario(cluster: SimulatedCluster) -> None:
        chooser = Random(seed)
        slow, quick = await cluster.client("slow"), await cluster.client("quick")
        mirror = Mirror(await slow.create("jobs", DistributedMap[int, bytes]))
        await mirror.open()
        jobs = await quick.create("jobs", DistributedMap[int, bytes])
        for _ in range(8):
            rule = chooser.choice((None, LinkRule(bytes_per_second=chooser.choice((10_000, 50_000)))))
            cluster.network.set_rule(rule, *((name, "slow") for name in cluster.nodes))
            for _ in range(chooser.randrange(60)):
                await jobs.put(chooser.choice(KEYS), bytes(1000))
            await asyncio.sleep(chooser.uniform(0, 2))
        cluster.network.set_rule(None)
        entries = [await jobs.entry(key) for key in KEYS]
        there_is = {key: entry.version for key, entry in zip(KEYS, entries, strict=True) if entry is not None}
        await cluster.until(lambda: mirror.versions == there_is, 10, "all there is")
        assert mirror.gaps
        assert slow.state is ClientState.CONNECTED

    simulate(scenario, seed=seed)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in (3, 4, 5))])
def test_messages_are_never_missed_without_a_gap_notification(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """All clients are slow: they acknowledge events only with their keep-alives."""
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", 8)
    monkeypatch.setattr(client_events, "UNACKNOWLEDGED_EVENTS_MAX", 1000)
    gaps: list[str] = []
    tell_gap = Subscription.tell_gap

    def telling(subscription: Subscription[Any], why: str) -> None:
        gaps.append(why)
        tell_gap(subscription, why)

    monkeypatch.setattr(Subscription, "tell_gap", telling)
    settings = Settings.draw(Random(f"{seed}/settings"))
    report = run_seed(seed, seconds=20, settings=replace(settings, work=("topic", "lock", "map")))

    assert not report.problems, report
    assert any("did not keep up" in why for why in gaps)
