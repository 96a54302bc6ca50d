"""A schedule that rolls a member's data directory back while its leader is partitioned, returns or crashes.

The member may lose log entries, a vote, or a term in which another member was the leader. After its restart, it can
reach a leader that detects the loss, but that may not know about later terms.
"""

import asyncio
from random import Random

from copycat.raft.core.raft import Raft
from copycat.raft.core.recovering import acknowledgements
from copycat.testing.simulator.cluster import SimulationError
from copycat_trials.seeds.schedules.schedule import Scene, Schedule, settings_of
from copycat_trials.seeds.settings import Settings

OLD, NEW = "client-1", "client-2"
MORE_SECONDS = 30.0


def settings(chooser: Random) -> Settings:
    """Draw the settings: three members, so that a rolled-back member and a lagging member form a quorum."""
    return settings_of(work=("map", "reads"), snapshot_log_size=chooser.choice((8 << 10, 32 << 20)))


async def play(scene: Scene) -> None:
    """Roll a member back, either after a new leader was elected or just before the leader crashes."""
    await scene.begin((OLD, NEW))
    await (_forget_a_term if scene.likely(0.7) else _forget_what_one_knows)(scene)


async def _forget_a_term(scene: Scene) -> None:
    """Roll a member back to before an election in which it took part.

    The leader is partitioned and usually paused, and the other two members elect a new leader. One of them is then
    rolled back, and the other is usually partitioned when the old leader returns.
    """
    cluster = scene.cluster
    old = await cluster.elected()
    back, other = scene.others(old)
    await asyncio.sleep(scene.seconds(0, 1))
    files = cluster.nodes[back].copy()
    copied = _raft(scene, back).log.last_index
    await asyncio.sleep(scene.seconds(0.5, 1.5))
    # Wait until the old leader can detect the loss. Otherwise only the partitioned member could, which is a documented
    # limitation; see docs/topics/durability.md.
    await cluster.until(
        lambda: acknowledgements(_raft(scene, old))[back].match_index > copied, MORE_SECONDS, "more acknowledgements"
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
    """Roll back the only follower that has the latest committed entries, and then crash the leader.

    The other follower is partitioned until the crash. The rolled-back member learns of its loss from the leader, so the
    two remaining members must not elect a leader.
    """
    cluster = scene.cluster
    leader = await cluster.elected()
    back, other = scene.others(leader)
    await asyncio.sleep(scene.seconds(0, 1))
    files = cluster.nodes[back].copy()
    mend = cluster.partition([other], [leader, back, OLD, NEW], refusing=True)
    await asyncio.sleep(scene.seconds(0.5, 2))
    cluster.put_back(back, files)
    cluster.start(back)
    # Long enough to learn of the loss from the leader, but not to catch up.
    await asyncio.sleep(scene.seconds(0.1, 0.3))
    cluster.crash(leader, power=True)
    mend()
    await asyncio.sleep(scene.seconds(1, 5))


COPIES = Schedule(
    about="a directory is put back while its leader is away, comes back or dies", settings=settings, play=play
)
