"""A loaded cluster recovers from short triggers by itself.

Ten clients call a 10 ms method at a fixed average rate, whether or not earlier calls were answered. Six quiet clients
each hold a lock. The cluster has recovered once 90 % of the calls take under a second. That must happen within twice
the time that the backlog needs, plus 15 s.
"""

import asyncio
import contextlib
import random

import pytest

from copycat import ConsistencyLevel
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError
from copycat.resource import StateMachine, command, query
from copycat.testing import simulate
from copycat.testing.simulator.loop import Host

pytestmark = [pytest.mark.simulation, pytest.mark.stalls]

SECONDS_PER_CALL = 0.01
KINDS = {
    "commands": None,
    "linearizable": ConsistencyLevel.LINEARIZABLE,
    "lease": ConsistencyLevel.LINEARIZABLE_LEASE,
    "serializable": ConsistencyLevel.SERIALIZABLE,
}
TRIGGERS = ["kill", "pause", "restart", "burst", "snapshot", "greedy", "batch", "burst+kill"]
LEADER_STOPPING_TRIGGERS = ["kill", "pause", "restart", "burst+kill"]
LOAD_PERCENTS = [50, 80]  # of one member's capacity
CLIENTS = 10
GREEDY_CALLS = 1000
OUTAGE_SECONDS = 3
WINDOW_SECONDS = 4


class Work(StateMachine, name="tests.overload_grid.work"):
    count: int = 0

    @command
    def write(self) -> None:
        spend_time()
        self.count += 1

    @query
    def read(self) -> int:
        spend_time()
        return self.count


def spend_time():
    if (host := Host.current()) is not None:
        host.block(SECONDS_PER_CALL)


class Cell:
    """One run: a trigger under a steady load of one kind of call."""

    def __init__(self, trigger, kind, load):
        self.trigger = trigger
        self.kind = kind
        self.load = load
        self.rate = load / SECONDS_PER_CALL
        self.chance = random.Random(0)
        self.calls = []  # [arrival, time of the answer or None]
        self.tasks = set()
        self.greedy_task = None
        self.lost_locks = 0
        self.has_recovered = False
        self.new_terms = 0

    async def method(self, client):
        work = await client.create("work", Work)
        return work.write if self.kind == "commands" else work.with_consistency(KINDS[self.kind]).read

    async def call(self, method, record):
        with contextlib.suppress(CopycatError):
            await method()
            record[1] = self.cluster.now

    async def arrive(self, method):
        while True:
            await asyncio.sleep(self.chance.expovariate(self.rate / CLIENTS))
            self.calls.append(record := [self.cluster.now, None])
            self.tasks.add(task := asyncio.create_task(self.call(method, record)))
            task.add_done_callback(self.tasks.discard)

    async def hold(self, lock):
        while True:
            try:
                async with lock.hold():
                    await asyncio.Event().wait()
            except CopycatError:
                self.lost_locks += 1
                await asyncio.sleep(0.1)

    async def be_greedy(self, client, seconds):
        """Keep `GREEDY_CALLS` calls in flight for `seconds`. With 0, make that many calls once."""
        method = await self.method(client)
        if not seconds:  # fast calls first let the client put all of its slow calls into one batch
            numbers = await client.create("numbers", DistributedMap[int, int])
            for _ in range(8):
                await numbers.put(0, 0)
                await numbers.get(0)
        until = self.cluster.now + seconds

        async def repeat():
            await self.call(method, [0, None])
            while self.cluster.now < until:
                await self.call(method, [0, None])

        await asyncio.gather(*(repeat() for _ in range(GREEDY_CALLS)))

    async def fill(self, client):
        blobs = await client.create("blobs", DistributedMap[int, bytes])
        for number in range(16):
            await blobs.put(number % 4, bytes(200_000))
            await asyncio.sleep(0.2)

    async def pull_trigger(self):
        """Cause the trigger, and return how many seconds of work it leaves behind."""
        cluster = self.cluster
        leader = cluster.leader()
        if self.trigger in ("kill", "restart"):
            names = [leader] if self.trigger == "kill" else cluster.nodes
            cluster.crash(*names)
            await asyncio.sleep(OUTAGE_SECONDS)
            cluster.start(*names)
            # The restarted members also replay the commands so far.
            return self.load * (OUTAGE_SECONDS + 2 + (WINDOW_SECONDS if self.kind == "commands" else 0))
        if self.trigger == "pause":
            resume = cluster.pause(leader)
            await asyncio.sleep(5)
            resume()
            return self.load * 2
        if self.trigger in ("burst", "burst+kill"):
            self.rate *= 3
            await asyncio.sleep(10)
            self.rate /= 3
            if self.trigger == "burst+kill":
                cluster.crash(leader)
            return 10 * (3 * self.load - 1)
        client = await cluster.client("other")
        if self.trigger == "snapshot":
            follower = next(name for name in cluster.nodes if name != leader)
            cluster.crash(follower)
            await cluster.run_on("other", self.fill(client))
            cluster.start(follower)
            return 0
        self.greedy_task = cluster.run_on("other", self.be_greedy(client, 10 if self.trigger == "greedy" else 0))
        await asyncio.sleep(10)
        return GREEDY_CALLS * SECONDS_PER_CALL + 10 * self.load

    def is_prompt(self, start, stop):
        recent = [each for each in self.calls if start <= each[0] < stop]
        return sum(done is not None and done - began < 1 for began, done in recent) >= 0.9 * len(recent)

    async def scenario(self, cluster):
        self.cluster = cluster
        # A restart of all members and the replay of the log would cost the locks even without a backlog.
        session_timeout = 12 if self.trigger == "restart" else 5
        for number in range(6):
            client = await cluster.client(name := f"quiet-{number}", session_timeout=session_timeout)
            self.tasks.add(cluster.run_on(name, self.hold(await client.create(name, DistributedLock))))
        methods = {name: await self.method(await cluster.client(name)) for name in map(str, range(CLIENTS))}
        self.tasks |= {cluster.run_on(name, self.arrive(method)) for name, method in methods.items()}
        await asyncio.sleep(2)
        term = max(map(cluster.term, cluster.nodes))
        backlog = await self.pull_trigger()
        ended = cluster.now
        await asyncio.sleep(WINDOW_SECONDS)
        while not self.has_recovered and cluster.now < ended + 15 + 2 * backlog / (1 - self.load):
            await asyncio.sleep(1)
            is_greedy_done = self.greedy_task is None or self.greedy_task.done()
            self.has_recovered = is_greedy_done and self.is_prompt(cluster.now - 1 - WINDOW_SECONDS, cluster.now - 1)
        self.new_terms = max(map(cluster.term, cluster.nodes)) - term
        cluster.crash(*cluster.hosts, *cluster.nodes)  # this ends the endless tasks


@pytest.mark.long
@pytest.mark.nightly_after(3)
@pytest.mark.parametrize("load_percent", LOAD_PERCENTS)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("trigger", TRIGGERS)
def test_loaded_cluster_recovers_without_needless_elections_or_lost_locks(trigger, kind, load_percent):
    cell = Cell(trigger, kind, load_percent / 100)
    options = {"storage": {"snapshot_log_size": 1 << 20}} if trigger == "snapshot" else {}

    simulate(cell.scenario, resources=[Work], **options)

    assert cell.has_recovered
    assert cell.new_terms <= (2 if trigger in LEADER_STOPPING_TRIGGERS else 0)
    assert cell.lost_locks == 0
