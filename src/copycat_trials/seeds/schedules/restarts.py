"""A fault scenario that restarts members with shorter timeouts, with a lower uptime, or as the only voter.

Lease reads and follower reads rely on clocks instead of contacting a quorum. Such a restart could break them in two
ways:

- The member could vote while the lease that it granted to the leader is still valid.
- The leader's record of the member's clock could become wrong.

The scenario checks that these reads do not become too stale.
"""

import asyncio
from dataclasses import replace
from random import Random

from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.raft.protocol.members import Change
from copycat.resource import ConsistencyLevel
from copycat.testing.simulator.cluster import SimulatedCluster, SimulationError
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.reads import staleness_seconds

READER_CLIENT, WRITER_CLIENT = (
    "reader",
    "writer",
)  # the reader uses the member that will be isolated, and the writer the others
CALL_INTERVAL_SECONDS = 0.01
READ_TIMEOUT_SECONDS = 1.0
COUNTER_MAP_PATH = "growing"
COUNTER_KEY = "number"


class StalenessProbe:
    """Measures the staleness of reads, with one client that increments a number and another that reads it.

    A read's staleness is the time from the acknowledgement of the first write that it missed to the start of the read.

    Args:
        level: The consistency level of the reads.
        limit: The allowed staleness, in seconds.
    """

    def __init__(self, cluster: SimulatedCluster, level: ConsistencyLevel, limit: float) -> None:
        self._cluster = cluster
        self._consistency = level
        self._staleness_limit_seconds = limit
        self._ack_time_by_value = [0.0]  # indexed by the written number
        self._max_staleness = 0.0

    async def start(self) -> None:
        """Connect the writer and the reader, and run them in the background."""
        for name, work in ((WRITER_CLIENT, self._write), (READER_CLIENT, self._read_continuously)):
            client = await self._cluster.client(name, session_timeout=60)
            number = await client.create(COUNTER_MAP_PATH, DistributedMap[str, int])
            self._cluster.run_on(name, work(number))

    async def _write(self, number: DistributedMap[str, int]) -> None:
        while True:
            try:
                await number.put(COUNTER_KEY, len(self._ack_time_by_value))
            except CopycatError:
                continue
            self._ack_time_by_value.append(self._cluster.loop.now)
            await asyncio.sleep(CALL_INTERVAL_SECONDS)

    async def _read_continuously(self, number: DistributedMap[str, int]) -> None:
        """Keep starting reads without awaiting them, because some reads hang while the reader is partitioned."""
        while True:
            self._cluster.run_on(READER_CLIENT, self._read(number))
            await asyncio.sleep(CALL_INTERVAL_SECONDS)

    async def _read(self, number: DistributedMap[str, int]) -> None:
        called = self._cluster.loop.now
        try:
            found = await number.get(COUNTER_KEY, consistency=self._consistency, timeout=READ_TIMEOUT_SECONDS) or 0
        except CopycatError:
            return
        if found + 1 < len(self._ack_time_by_value):
            self._max_staleness = max(self._max_staleness, called - self._ack_time_by_value[found + 1])

    def stop_and_check(self) -> None:
        """Kill both clients, and check the greatest staleness that was observed.

        Raises:
            SimulationError: If a read was staler than the limit.
        """
        self._cluster.crash(WRITER_CLIENT, READER_CLIENT)
        if self._max_staleness > self._staleness_limit_seconds:
            raise SimulationError(
                f"13: {READER_CLIENT} read a value at {self._consistency.name} that was {self._max_staleness:.2f} s "
                f"stale, but the limit is {self._staleness_limit_seconds:.2f} s"
            )


SECONDS_PER_DAY = 86_400.0


def settings(rng: Random) -> Settings:
    """Draw the settings, from which `play` chooses a scenario.

    The scenario that changes clocks uses the default timeouts. The other scenarios use a lease that lasts 50 % longer
    than an election.
    """
    if rng.random() < 0.4:
        return settings_from_election_timeout(work=("map",))
    return settings_from_election_timeout(
        4000,
        heartbeat_ms=100,
        members=rng.choice((2, 3)),
        session_timeout=10.0,
        work=("map",),
    )


async def play(context: ScheduleContext) -> None:
    """Run the restart scenario that fits the drawn cluster size and lease duration."""
    if context.settings.members == 2:
        await _restart_as_sole_voter(context)
    elif context.settings.lease_ms > 1000:
        await _restart_with_shorter_timeouts(context)
    else:
        await _restart_with_lower_uptime(context)


async def _start_probe(
    context: ScheduleContext, read_member: str, level: ConsistencyLevel, limit: float = 0.0
) -> StalenessProbe:
    """Start measuring the staleness of reads from the member `read_member`.

    The reading client can reach only that member, and the writing client can reach only the other members.
    """
    context.cluster.partition([READER_CLIENT], context.other_members(read_member), refusing=True)
    context.cluster.partition([WRITER_CLIENT], [read_member], refusing=True)
    number = StalenessProbe(context.cluster, level, limit)
    await number.start()
    await asyncio.sleep(context.seconds(0.5, 2))
    return number


async def _restart_with_shorter_timeouts(context: ScheduleContext) -> None:
    """Partition the leader, and restart its followers with election timeouts far shorter than the leader's lease."""
    cluster = context.cluster
    leader = await cluster.elected()
    others = context.other_members(leader)
    number = await _start_probe(context, leader, ConsistencyLevel.LINEARIZABLE_LEASE)
    cluster.configs.update(dict.fromkeys(others, replace(cluster.config, election_timeout_ms=300, lease_ms=210)))
    cluster.partition([leader], others)
    for name in others:
        cluster.crash(name)
        cluster.start(name)
    await asyncio.sleep(context.seconds(2, 4))
    number.stop_and_check()


async def _restart_with_lower_uptime(context: ScheduleContext) -> None:
    """Move a follower from a machine with days of uptime to a freshly booted machine, and then partition it.

    The follower's monotonic clock thus jumps far back. The reader stays connected to that follower.
    """
    cluster = context.cluster
    for name in cluster.nodes:
        cluster.move(name, up=context.seconds(1, 30) * SECONDS_PER_DAY)
        cluster.start(name)
    leader = await cluster.elected()
    moved, other = context.other_members(leader)
    number = await _start_probe(context, moved, ConsistencyLevel.SERIALIZABLE, staleness_seconds(cluster.config))
    cluster.move(moved)
    cluster.start(moved)
    await asyncio.sleep(context.seconds(2, 5))
    cluster.partition([moved], [leader, other])
    await asyncio.sleep(2)
    number.stop_and_check()


async def _restart_as_sole_voter(context: ScheduleContext) -> None:
    """Remove the leader of a two-member cluster, and restart the follower before it acknowledges the change.

    The follower restarts as the only voter, and could elect itself while the old leader's lease is still valid.
    """
    cluster = context.cluster
    leader = await cluster.elected()
    last = context.other_members(leader)[0]
    number = await _start_probe(context, leader, ConsistencyLevel.LINEARIZABLE_LEASE)
    server = cluster.nodes[last].server
    cluster.membership.request_change_if_safe(Change.REMOVE, leader)
    await cluster.until(
        lambda: server is not None and server.driver is not None and server.driver.raft.voters == (last,),
        5,
        "a single voter",
        every=0.0005,
    )
    cluster.partition([last], [leader], one_way=True)
    await asyncio.sleep(context.seconds(0.005, 0.05))  # time for the new configuration to reach its disk
    cluster.crash(last)
    cluster.start(last)
    await asyncio.sleep(context.seconds(1, 3))
    number.stop_and_check()


RESTARTS_SCHEDULE = Schedule(
    description="members start again with other times, with clocks that are far behind, or as the last that votes",
    settings=settings,
    play=play,
)
