"""A fault scenario with a brief latency spike on all links, followed by a partition of the leader during a large write.

The partitioned leader must step down soon, regardless of the data in flight, so that its clients find the new leader.
"""

import asyncio
from random import Random

from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.network import LinkRule
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings

NORMAL_LATENCY = (0.004, 0.006)  # one-way, in seconds, as between two data centres
WRITER_CLIENT = "writer"
VALUE_BYTES = (200_000, 900_000)

ELECTION_TIMEOUTS_TO_STEP_DOWN_MAX = 5
"""The number of election timeouts within which a partitioned leader must step down.

One timeout passes before the leader misses a response. The rest allows for the leader's data in flight: until the
leader has measured a link's speed, it assumes that the data is still crossing a slow link.
"""
WRITE_TIMEOUT_SECONDS = 5.0
"""The time within which a client that can reach all members must get its response, including a new election."""


def settings(rng: Random) -> Settings:
    """Draw the settings: three or five members with default timeouts."""
    return settings_from_election_timeout(
        members=rng.choice((3, 3, 5)),
        clients=1,
        session_timeout=30.0,
        latency=NORMAL_LATENCY,
        work=("map",),
        pace=0.1,
    )


async def play(context: ScheduleContext) -> None:
    """Cause a latency spike, restore the latency, start a large write, partition the leader, and check the result."""
    cluster = context.cluster
    leader = await cluster.elected()
    others = context.other_members(leader)
    heal = cluster.partition([WRITER_CLIENT], others)  # so that it is connected to the leader
    client = await cluster.client(WRITER_CLIENT, session_timeout=60)
    values = await client.create("values", DistributedMap[str, bytes])
    await context.start_clients(["client-1"])
    late = context.seconds(0.05, 0.2)
    cluster.network.set_rule(LinkRule(latency=(late, late + 0.001)))
    await asyncio.sleep(context.seconds(0.3, 1.5))
    cluster.network.set_rule(LinkRule(latency=NORMAL_LATENCY))
    await asyncio.sleep(context.seconds(1, 10))
    heal()
    if cluster.leader() != leader:
        return  # the latency spike caused an election, which is allowed
    sent = cluster.run_on(WRITER_CLIENT, _put_large_value(values, round(context.seconds(*VALUE_BYTES))))
    await asyncio.sleep(context.seconds(0.001, 0.02))
    cluster.partition([leader], others, refusing=context.with_probability(0.5))
    await _check_step_down(context, leader, sent)


async def _put_large_value(values: DistributedMap[str, bytes], size: int) -> None:
    try:
        await values.put("large", bytes(size), timeout=WRITE_TIMEOUT_SECONDS)
    except CopycatError as error:
        raise SimulationError(
            f"34: a leader was partitioned, but its client could reach all members: a write of {size} bytes was not "
            f"answered within {WRITE_TIMEOUT_SECONDS:g} s: {error}"
        ) from error


async def _check_step_down(context: ScheduleContext, leader: str, sent: "asyncio.Task[None]") -> None:
    """Check that the partitioned leader steps down, and that its client's write completes (invariant 34)."""
    cluster = context.cluster
    server = context.cluster.nodes[leader].server
    seconds = ELECTION_TIMEOUTS_TO_STEP_DOWN_MAX * context.settings.election_timeout_ms / 1000
    if server is not None and server.driver is not None:
        raft = server.driver.raft
        await cluster.until(lambda: not raft.is_leader, seconds, "a leader that is cut off to step down")
    await sent


LATENCY_SPIKE_SCHEDULE = Schedule(
    description="all links are slow for a moment; later a leader is cut off while it sends much",
    settings=settings,
    play=play,
)
