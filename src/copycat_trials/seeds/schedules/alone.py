"""A leader is cut off together with a client that writes on, and people ask it alone what there is.

What that client writes is in the leader's log, and never committed. So it must not be shown; and the leader must
say that it has been alone, also when it has started again.
"""

import asyncio
from random import Random

from copycat.client import CopycatClient
from copycat.errors import CopycatError
from copycat.raft.client.client import RaftClient
from copycat.raft.client.stale import StaleClient
from copycat_trials.seeds.schedules.schedule import Scene, Schedule, settings_of
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.ledger import Ledger
from copycat_trials.workload.reads import ReadsWork, look_alone

NEAR, FAR = "near", "far"  # a client that is cut off with the leader, and another
LOOKS = 12
PAUSE_SECONDS = 0.25


class StaleCopycat(CopycatClient):
    """Reads what one member has."""

    _session_class: type[RaftClient] = StaleClient
    _session: StaleClient

    @property
    def age(self) -> float | None:
        """Seconds for which something may be missing in the latest answer; None: that is not known."""
        age_ms = self._session.seen.age_ms
        return None if age_ms is None else age_ms / 1000


def settings(chooser: Random) -> Settings:
    """Three members with the usual times, and two clients that write and read."""
    return settings_of(work=(ReadsWork.path,), pace=0.2, snapshot_log_size=chooser.choice((2 << 10, 32 << 20)))


async def play(scene: Scene) -> None:
    """Cut the leader off, and ask each side what it has."""
    cluster = scene.cluster
    leader = await cluster.elected()
    others = scene.others(leader)
    cluster.partition([NEAR], others, refusing=True)
    await scene.begin([NEAR, FAR])
    await asyncio.sleep(scene.seconds(0.5, 1.5))
    cluster.partition([leader, NEAR], [*others, FAR])
    looks = [cluster.run_on(NEAR, _look(scene, NEAR, leader)), cluster.run_on(FAR, _look(scene, FAR, others[0]))]
    if scene.likely(0.3):
        await asyncio.sleep(scene.seconds(0.5, 1.5))
        cluster.crash(leader)
        cluster.start(leader)
    await asyncio.wait(looks)


async def _look(scene: Scene, name: str, member: str) -> None:
    """Ask this member again and again, whatever comes of it."""
    cluster = scene.cluster
    work = scene.workload.works[ReadsWork.path]
    transport = cluster.network.transport(cluster.hosts[name])
    for _ in range(LOOKS):
        try:
            async with StaleCopycat([cluster.nodes[member].member], transport=transport, timeout=1.0) as alone:
                ledger: Ledger = await alone.get(ReadsWork.path, Ledger)
                await look_alone(work, ledger, lambda alone=alone: alone.age)  # type: ignore[misc]  # binds it
        except CopycatError:  # it has just started, or has only an early snapshot
            pass
        await asyncio.sleep(PAUSE_SECONDS)


ALONE = Schedule(
    about="a leader is cut off with a client, and both sides are asked what they have",
    settings=settings,
    play=play,
)
