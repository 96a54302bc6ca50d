"""Members start again as others: with shorter times, on a machine switched on later, or as the last that votes.

What they had promised to their leader, and what it knows of their clocks, was of their life before. So this is where
reads without a majority may be old: those by lease, and those that a follower answers.
"""

import asyncio
from dataclasses import replace
from random import Random

from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.raft.protocol.members import Change
from copycat.resource import ConsistencyLevel
from copycat.testing.simulator.cluster import SimulatedCluster, SimulationError
from copycat_trials.seeds.schedules.schedule import Scene, Schedule, settings_of
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.reads import staleness_seconds

READER, WRITER = "reader", "writer"  # a client of the member that will be alone, and one of the others
PAUSE_SECONDS = 0.01
READ_SECONDS = 1.0
PATH = "growing"
KEY = "number"


class GrowingNumber:
    """A number that grows all the time, from `begin` to `end`: WRITER writes it, and what READER gets shows how old
    answers are.

    Args:
        level: of the reads.
        limit: how long after the next number was acknowledged a read may begin that does not show it, in seconds.
    """

    def __init__(self, cluster: SimulatedCluster, level: ConsistencyLevel, limit: float) -> None:
        self._cluster = cluster
        self._level = level
        self._limit = limit
        self._acknowledged = [0.0]  # when each number was
        self._oldest = 0.0

    async def begin(self) -> None:
        """The two are connected, and go on by themselves from now on."""
        for name, work in ((WRITER, self._write), (READER, self._read_on)):
            client = await self._cluster.client(name, session_timeout=60)
            number = await client.create(PATH, DistributedMap[str, int])
            self._cluster.run_on(name, work(number))

    async def _write(self, number: DistributedMap[str, int]) -> None:
        while True:
            try:
                await number.put(KEY, len(self._acknowledged))
            except CopycatError:
                continue
            self._acknowledged.append(self._cluster.loop.now)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _read_on(self, number: DistributedMap[str, int]) -> None:
        """Without waiting for answers: some do not come while the reader is cut off."""
        while True:
            self._cluster.run_on(READER, self._read(number))
            await asyncio.sleep(PAUSE_SECONDS)

    async def _read(self, number: DistributedMap[str, int]) -> None:
        called = self._cluster.loop.now
        try:
            found = await number.get(KEY, consistency=self._level, timeout=READ_SECONDS) or 0
        except CopycatError:
            return
        if found + 1 < len(self._acknowledged):
            self._oldest = max(self._oldest, called - self._acknowledged[found + 1])

    def end(self) -> None:
        """Both clients die. Raises SimulationError if an answer was too old."""
        self._cluster.crash(WRITER, READER)
        if self._oldest > self._limit:
            raise SimulationError(
                f"13: {READER} read by {self._level.name} what had been replaced for {self._oldest:.2f} s, and "
                f"{self._limit:.2f} s are allowed"
            )


DAY = 86_400.0


def settings(chooser: Random) -> Settings:
    """With long leases, of which half may be left when another leads; or the usual ones, as clocks are to be tried."""
    if chooser.random() < 0.4:
        return settings_of(work=("map",))
    return settings_of(
        4000,
        heartbeat_ms=100,
        members=chooser.choice((2, 3)),
        session_timeout=10.0,
        work=("map",),
    )


async def play(scene: Scene) -> None:
    """One of the three, by what the cluster is like."""
    if scene.settings.members == 2:
        await _leave_the_last_voter(scene)
    elif scene.settings.lease_ms > 1000:
        await _begin_with_shorter_times(scene)
    else:
        await _begin_on_a_newer_machine(scene)


async def _read_apart(scene: Scene, near: str, level: ConsistencyLevel, limit: float = 0.0) -> GrowingNumber:
    """The reader is connected to this member alone, and the writer to the others."""
    scene.cluster.partition([READER], scene.others(near), refusing=True)
    scene.cluster.partition([WRITER], [near], refusing=True)
    number = GrowingNumber(scene.cluster, level, limit)
    await number.begin()
    await asyncio.sleep(scene.seconds(0.5, 2))
    return number


async def _begin_with_shorter_times(scene: Scene) -> None:
    """A leader is cut off, and the others start again with times that are a fraction of what they had promised."""
    cluster = scene.cluster
    leader = await cluster.elected()
    others = scene.others(leader)
    number = await _read_apart(scene, leader, ConsistencyLevel.LINEARIZABLE_LEASE)
    cluster.configs.update(dict.fromkeys(others, replace(cluster.config, election_timeout_ms=300, lease_ms=210)))
    cluster.partition([leader], others)
    for name in others:
        cluster.crash(name)
        cluster.start(name)
    await asyncio.sleep(scene.seconds(2, 4))
    number.end()


async def _begin_on_a_newer_machine(scene: Scene) -> None:
    """All machines have been up for days, and one member moves to another, whose clock is far behind. Later it is cut
    off with a client."""
    cluster = scene.cluster
    for name in cluster.nodes:
        cluster.move(name, up=scene.seconds(1, 30) * DAY)
        cluster.start(name)
    leader = await cluster.elected()
    moved, other = scene.others(leader)
    number = await _read_apart(scene, moved, ConsistencyLevel.SERIALIZABLE, staleness_seconds(cluster.config))
    cluster.move(moved)
    cluster.start(moved)
    await asyncio.sleep(scene.seconds(2, 5))
    cluster.partition([moved], [leader, other])
    await asyncio.sleep(2)
    number.end()


async def _leave_the_last_voter(scene: Scene) -> None:
    """Remove the leader of two members, and kill the other one before it has said that it knows. So the first still
    leads, by a promise of the second, which is alone when it is back."""
    cluster = scene.cluster
    leader = await cluster.elected()
    last = scene.others(leader)[0]
    number = await _read_apart(scene, leader, ConsistencyLevel.LINEARIZABLE_LEASE)
    server = cluster.nodes[last].server
    cluster.membership.ask(Change.REMOVE, leader)
    await cluster.until(
        lambda: server is not None and server.driver is not None and server.driver.raft.voters == (last,),
        5,
        "a single voter",
        every=0.0005,
    )
    cluster.partition([last], [leader], one_way=True)
    await asyncio.sleep(scene.seconds(0.005, 0.05))  # by now its disk has it
    cluster.crash(last)
    cluster.start(last)
    await asyncio.sleep(scene.seconds(1, 3))
    number.end()


RESTARTS = Schedule(
    about="members start again with other times, with clocks that are far behind, or as the last that votes",
    settings=settings,
    play=play,
)
