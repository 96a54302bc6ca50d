"""All links are slow for a moment, and quick again. Later a leader sends much, and is cut off.

This is judged while it is cut off: it must step down soon, whatever it was sending, so that its clients look elsewhere.
"""

import asyncio
from random import Random

from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.network import LinkRule
from copycat_trials.seeds.schedules.schedule import Scene, Schedule, settings_of
from copycat_trials.seeds.settings import Settings

USUAL = (0.004, 0.006)  # seconds from one member to another, as between two data centres
WRITER = "writer"
VALUE_BYTES = (200_000, 900_000)

LEADS_TIMEOUTS = 5
"""For so many election timeouts a leader may go on that is cut off: one without a sign of life, and as long as what it
was sending may take on a slow link, which is assumed until a link has shown more."""
ANSWER_SECONDS = 5.0
"""Within this a client that reaches all members has its answer: the old leader steps down, and another was elected."""


def settings(chooser: Random) -> Settings:
    """Three or five members with the usual times."""
    return settings_of(
        members=chooser.choice((3, 3, 5)),
        clients=1,
        session_timeout=30.0,
        latency=USUAL,
        work=("map",),
        pace=0.1,
    )


async def play(scene: Scene) -> None:
    """Delay everything, forget it, write much, cut, and judge."""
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
        return  # the delays were taken for its death, as they may be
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
    """34, while the leader is cut off: it steps down, and its client is answered."""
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
