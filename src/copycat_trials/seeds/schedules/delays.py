"""A schedule with a brief latency spike on all links, after which the leader is partitioned during a large write.

The partitioned leader must step down soon, regardless of the data in flight, so that its clients find the new leader.
"""

import asyncio
from random import Random

from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.network import LinkRule
from copycat_trials.seeds.schedules.schedule import Scene, Schedule, settings_of
from copycat_trials.seeds.settings import Settings

USUAL = (0.004, 0.006)  # one-way, in seconds, as between two data centres
WRITER = "writer"
VALUE_BYTES = (200_000, 900_000)

LEADS_TIMEOUTS = 5
"""The number of election timeouts within which a partitioned leader must step down.

This allows one timeout without a response, plus the time that the data in flight could take on a slow link. A leader
assumes that a link is slow until it has measured otherwise.
"""
ANSWER_SECONDS = 5.0
"""The time within which a client that can reach all members must get its response, including a new election."""


def settings(chooser: Random) -> Settings:
    """Draw the settings: three or five members with default timeouts."""
    return settings_of(
        members=chooser.choice((3, 3, 5)),
        clients=1,
        session_timeout=30.0,
        latency=USUAL,
        work=("map",),
        pace=0.1,
    )


async def play(scene: Scene) -> None:
    """Cause a latency spike, restore the latency, start a large write, partition the leader, and check the result."""
    cluster = scene.cluster
    leader = await cluster.elected()
    others = scene.others(leader)
    mend = cluster.partition([WRITER], others)  # so that it is connected to the leader
    client = await cluster.client(WRITER, session_timeout=60)
    values = await client.create("values", DistributedMap[str, bytes])
    await scene.begin(["client-1"])
    late = scene.seconds(0.05, 0.2)
    cluster.network.set_rule(LinkRule(latency=(late, late + 0.001)))
    await asyncio.sleep(scene.seconds(0.3, 1.5))
    cluster.network.set_rule(LinkRule(latency=USUAL))
    await asyncio.sleep(scene.seconds(1, 10))
    mend()
    if cluster.leader() != leader:
        return  # the latency spike caused an election, which is allowed
    sent = cluster.run_on(WRITER, _put(values, round(scene.seconds(*VALUE_BYTES))))
    await asyncio.sleep(scene.seconds(0.001, 0.02))
    cluster.partition([leader], others, refusing=scene.likely(0.5))
    await _judge(scene, leader, sent)


async def _put(values: DistributedMap[str, bytes], size: int) -> None:
    try:
        await values.put("large", bytes(size), timeout=ANSWER_SECONDS)
    except CopycatError as error:
        raise SimulationError(
            f"34: a leader was cut off from the others, and its client from no member: a write of {size} bytes was not "
            f"answered within {ANSWER_SECONDS:g} s: {error}"
        ) from error


async def _judge(scene: Scene, leader: str, sent: "asyncio.Task[None]") -> None:
    """Check that the partitioned leader steps down, and that its client's write completes (invariant 34)."""
    cluster = scene.cluster
    server = scene.cluster.nodes[leader].server
    seconds = LEADS_TIMEOUTS * scene.settings.election_timeout_ms / 1000
    if server is not None and server.driver is not None:
        raft = server.driver.raft
        await cluster.until(lambda: not raft.is_leader, seconds, "a leader that is cut off to step down")
    await sent


DELAYS = Schedule(
    about="all links are slow for a moment; later a leader is cut off while it sends much",
    settings=settings,
    play=play,
)
