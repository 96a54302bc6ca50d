"""A member's directory is put back to an older copy, while its leader is away, comes back, or dies.

What the member has forgotten may be entries, a vote, or a term in which another led. When it starts it can reach a
leader who knows that it lacks something, though not what came later.
"""

import asyncio
from random import Random

from copycat.raft.core.raft import Raft
from copycat.raft.core.recovering import acknowledgements
from copycat.testing.simulator.cluster import SimulationError
from copycat_trials.seeds.schedules.schedule import Scene, Schedule, settings_of
from copycat_trials.seeds.settings import Settings

OLD, NEW = "client-1", "client-2"  # a client of the old leader, and one of the others
MORE_SECONDS = 30.0


def settings(chooser: Random) -> Settings:
    """Three members: of them, one that has forgotten and one that is late are a majority."""
    return settings_of(work=("map", "reads"), snapshot_log_size=chooser.choice((8 << 10, 32 << 20)))


async def play(scene: Scene) -> None:
    """Put one back after a successor was elected, or before its leader dies."""
    await scene.begin((OLD, NEW))
    await (_forget_a_term if scene.likely(0.7) else _forget_what_one_knows)(scene)


async def _forget_a_term(scene: Scene) -> None:
    """The leader is suspended or cut off, and the others elect one of them and go on. One of these two is put back to
    before that. The other is away when the old leader returns."""
    cluster = scene.cluster
    old = await cluster.elected()
    back, other = scene.others(old)
    await asyncio.sleep(scene.seconds(0, 1))
    files = cluster.nodes[back].copy()
    copied = _raft(scene, back).log.last_index
    await asyncio.sleep(scene.seconds(0.5, 1.5))
    # Else only the member that will be away could know of the loss: an exception of docs/topics/durability.md.
    await cluster.until(
        lambda: acknowledgements(_raft(scene, old))[back].match_index > copied, MORE_SECONDS, "it to acknowledge more"
    )
    mend = cluster.partition([old, OLD], [back, other, NEW])
    sleeps = scene.likely(0.8)
    if sleeps:
        cluster.pause(old)
    await asyncio.sleep(scene.seconds(1.5, 4))
    cluster.put_back(back, files)
    mend()
    if scene.likely(0.8):
        cluster.partition([other, NEW], [old, back, OLD])
    if sleeps:
        cluster.resume(old)
    await asyncio.sleep(scene.seconds(0, 0.5))
    cluster.start(back)
    await asyncio.sleep(scene.seconds(2, 6))


def _raft(scene: Scene, name: str) -> Raft:
    server = scene.cluster.nodes[name].server
    if server is None or server.driver is None:
        raise SimulationError(f"{name} does not run")
    return server.driver.raft


async def _forget_what_one_knows(scene: Scene) -> None:
    """One member is cut off, and the leader commits with the other alone. That one is put back, and hears of it. Then
    the leader loses power, and the two that are left have too little to elect anybody."""
    cluster = scene.cluster
    leader = await cluster.elected()
    back, other = scene.others(leader)
    await asyncio.sleep(scene.seconds(0, 1))
    files = cluster.nodes[back].copy()
    mend = cluster.partition([other], [leader, back, OLD, NEW], refusing=True)
    await asyncio.sleep(scene.seconds(0.5, 2))
    cluster.put_back(back, files)
    cluster.start(back)
    await asyncio.sleep(scene.seconds(0.1, 0.3))  # before it has everything again; no other member could tell it
    cluster.crash(leader, power=True)
    mend()
    await asyncio.sleep(scene.seconds(1, 5))


COPIES = Schedule(
    about="a directory is put back while its leader is away, comes back or dies", settings=settings, play=play
)
