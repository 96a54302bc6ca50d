"""Tests that record and check client histories of a real cluster under leader stops and partitions.

The tests run in virtual time, so that a busy host cannot make calls time out.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count
from typing import TypeVar

import pytest

from copycat.builtin_resources import make_server
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedTopic
from copycat.errors import CopycatError
from copycat.handle import Copycat
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.resource import Resource
from copycat.testing.delivery import check_delivery
from copycat.testing.history import OK
from copycat.testing.linearizability import check
from copycat.testing.models import LockModel, MapModel
from copycat.testing.recorder import Caller, Recorder
from copycat.testing.simulator.disk import FaultyDisk, SimulatedWorker
from copycat.testing.simulator.loop import Host, SimulatedClock
from tests.support.loop_cluster import LoopCluster
from tests.support.seeds import seeds
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

R = TypeVar("R", bound=Resource)

CLIENTS = 3
KEYS = ("x", "y", "z")
FAULTS = ("stop the leader", "cut off the leader", "cut off a follower", "cut off the leader from clients")
CALLS_BETWEEN = 60  # answered, from one fault to the next
CALLS_BEHIND = 20  # answered while somebody is cut off, by the others
PATIENCE_SECONDS = 0.4  # of a call: now and then too little to get past a fault, so that outcomes are unknown
LAST = "the last message"

Work = Callable[[], Awaitable[object]]


class Harness:
    """A cluster with clients, what they do, and what goes wrong meanwhile."""

    def __init__(self, cluster: LoopCluster, seed: int, *, calls_behind: int = CALLS_BEHIND) -> None:
        self.cluster = cluster
        self.calls_behind = calls_behind
        self.recorder = Recorder(seed=seed)
        self.chooser = random.Random(seed)
        self.answered = 0
        self.is_over = False
        self.names: list[str] = []

    async def handle(self, kind: type[R], path: str = "resource", *, to: list[str] | None = None) -> R:
        """A handle in a program of its own."""
        name = f"client {len(self.names)}"
        self.names.append(name)
        clock = SimulatedClock(asyncio.get_running_loop().time)
        client = self.cluster.new_client(name, to=to, random=random.Random(self.chooser.random()), clock=clock)
        return await (await Copycat(client, timeout=PATIENCE_SECONDS).open()).create(path, kind)

    async def play(self, *parts: Work) -> None:
        """Do all parts, over and over, while one fault follows another."""
        async with asyncio.TaskGroup() as tasks:
            for part in parts:
                tasks.create_task(self.repeat(part))
            for fault in self.chooser.sample(FAULTS, len(FAULTS)):
                await self.quiet()
                await self.suffer(fault)
                self.heal()
            await self.quiet()
            self.is_over = True

    def heal(self) -> None:
        """Mend the links; connections that have lost something end, for none goes on with a gap."""
        self.recorder.fault("heal")
        cut = list(self.cluster.network.cut)
        self.cluster.network.heal()
        for pair in cut:
            self.cluster.network.break_links(*pair)

    async def repeat(self, part: Work) -> None:
        while not self.is_over:
            try:
                await part()
                self.answered += 1
            except CopycatError:
                await asyncio.sleep(0.01)  # as a program would, rather than ask at full speed
            await asyncio.sleep(0.001 * self.chooser.randrange(4))

    async def quiet(self) -> None:
        await self.cluster.elected()
        await self.answers(CALLS_BETWEEN)

    async def answers(self, count: int) -> None:
        enough = self.answered + count
        await wait_until(lambda: self.answered >= enough)

    async def suffer(self, fault: str) -> None:
        cluster, leader = self.cluster, await self.cluster.elected()
        others = cluster.others(leader)
        self.recorder.fault(fault, leader)
        match fault:
            case "stop the leader":
                await cluster.stop(leader)
                await cluster.elected()
                await cluster.start(leader)
            case "cut off the leader":
                cluster.network.separate([leader], others)
                await cluster.elected(others)
                await self.answers(self.calls_behind)  # while some clients may still hold to the old leader
            case "cut off a follower":
                cluster.network.separate([others[0]], [leader, others[1]])
                await self.answers(self.calls_behind)
            case _:
                cluster.network.separate([leader], self.names)
                await cluster.rounds(leader, 20)


def new_cluster() -> LoopCluster:
    loop = asyncio.get_running_loop()

    def new_worker(name, _loop):
        return SimulatedWorker(Host(loop, name), FaultyDisk(), lambda: 0.001, lambda: None)

    clock = SimulatedClock(loop.time)
    return LoopCluster(3, faulty=True, make=make_server, clock=clock, worker=new_worker, random=random.Random(0))


# -- what is linearizable ----------------------------------------------------------------------------------------------


class MapUser:
    """Puts what nobody else puts, and replaces what it saw last. What is read late is seen to be late."""

    def __init__(self, caller: Caller, users: DistributedMap[str, int], chooser: random.Random) -> None:
        self.caller = caller
        self.users = users
        self.chooser = chooser
        self.seen: dict[str, int] = {}

    async def act(self) -> None:
        key, value = self.chooser.choice(KEYS), self.chooser.getrandbits(32)
        record, users, old = self.caller.record, self.users, self.seen.get(key, 0)
        match self.chooser.randrange(3):
            case 0:
                await record("put", partial(users.put, key, value), key=key, value=value)
            case 1:
                await record("cas", partial(users.replace, key, old, value), key=key, value=[old, value])
            case _:
                seen = await record("get", partial(users.get, key), key=key)
                self.seen[key] = 0 if seen is None else seen


async def read_map(caller: Caller, users: DistributedMap[str, int], chooser: random.Random) -> None:
    key = chooser.choice(KEYS)
    await caller.record("get", partial(users.get, key), key=key)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3, quick=1))
@virtual
async def test_map_is_linearizable_under_leader_stops_and_partitions(seed: int) -> None:
    async with new_cluster() as cluster:
        harness = Harness(cluster, seed)
        users = [await harness.handle(DistributedMap[str, int]) for _ in range(CLIENTS)]
        readers = [await harness.handle(DistributedMap[str, int], to=[name]) for name in cluster.members]
        await harness.play(
            *(MapUser(harness.recorder.caller(), each, harness.chooser).act for each in users),
            *(partial(read_map, harness.recorder.caller(), each, harness.chooser) for each in readers),
        )

    history = harness.recorder.history
    verdict = check(history, MapModel())
    assert verdict, verdict.explanation
    assert verdict.parts == len(KEYS)
    assert history.counts()[OK] >= CALLS_BETWEEN * len(FAULTS), history.counts()


async def use_lock(caller: Caller, lock: DistributedLock) -> None:
    token = await caller.record("lock", partial(lock.lock, timeout=PATIENCE_SECONDS))
    try:
        await caller.record("is_locked", lock.is_locked)
    finally:
        await caller.record("unlock", partial(lock.unlock, token), value=token)


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1))
@virtual
async def test_lock_is_exclusive_with_increasing_tokens_under_leader_stops_and_partitions(seed: int) -> None:
    async with new_cluster() as cluster:
        harness = Harness(cluster, seed, calls_behind=0)  # one that is cut off may hold it
        locks = [await harness.handle(DistributedLock) for _ in range(CLIENTS)]
        await harness.play(*(partial(use_lock, harness.recorder.caller(), each) for each in locks))

    verdict = check(harness.recorder.history, LockModel())
    assert verdict, verdict.explanation
    assert harness.recorder.history.counts()[OK] >= CALLS_BETWEEN * len(FAULTS)


@pytest.mark.long
@virtual
async def test_checker_detects_a_stale_read_from_a_partitioned_member() -> None:
    async with new_cluster() as cluster:
        harness = Harness(cluster, seed=0)
        old = (await cluster.elected(), *cluster.others(await cluster.elected()))[-1]
        writer = await harness.handle(DistributedMap[str, int], to=cluster.others(old))
        reader = (await harness.handle(DistributedMap[str, int], to=[old])).with_consistency(
            ConsistencyLevel.SERIALIZABLE
        )
        writing, reading = harness.recorder.caller(), harness.recorder.caller()
        await writing.record("put", partial(writer.put, "x", 1), key="x", value=1)
        while await reader.get("x") is None:  # noqa: ASYNC110 – virtual time
            await asyncio.sleep(0.001)  # a follower hears of a commit a little later
        await reading.record("get", partial(reader.get, "x"), key="x")

        cluster.network.separate([old], cluster.others(old))
        await writing.record("put", partial(writer.put, "x", 2), key="x", value=2)
        await reading.record("get", partial(reader.get, "x"), key="x")

    verdict = check(harness.recorder.history, MapModel())
    assert not verdict
    assert "process 1: get('x') → 1: it would have to answer 2" in verdict.explanation


# -- what is delivered -------------------------------------------------------------------------------------------------


async def publish(caller: Caller, topic: DistributedTopic[str], numbers: Iterator[int]) -> None:
    message = str(next(numbers))
    await caller.record("publish", partial(topic.publish, message), value=message)


async def listen(caller: Caller, topic: DistributedTopic[str], is_ready: asyncio.Event) -> None:
    """Write down what is received, up to the last message."""
    arrived: asyncio.Queue[str] = asyncio.Queue()
    await caller.record("listen", partial(topic.on_message, arrived.put_nowait), result=lambda _: None)
    is_ready.set()
    message = ""
    while message != LAST:
        message = await arrived.get()
        caller.invoke("receive")
        caller.ok(message)


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1))
@virtual
async def test_topic_delivers_exactly_once_in_order_under_leader_stops_and_partitions(seed: int) -> None:
    async with new_cluster() as cluster, asyncio.TaskGroup() as listeners:
        harness = Harness(cluster, seed)
        for _ in range(2):
            is_ready = asyncio.Event()
            topic = await harness.handle(DistributedTopic[str])
            listeners.create_task(listen(harness.recorder.caller(), topic, is_ready))
            await is_ready.wait()
        topics = [await harness.handle(DistributedTopic[str]) for _ in range(2)]
        numbers = count()
        await harness.play(*(partial(publish, harness.recorder.caller(), each, numbers) for each in topics))
        last = partial(topics[0].publish, LAST, timeout=None)
        await harness.recorder.caller().record("publish", last, value=LAST)

    violations = check_delivery(harness.recorder.history)
    assert not violations, "\n".join(violations)
    assert harness.recorder.history.counts()[OK] >= 3 * CALLS_BETWEEN * len(FAULTS)
