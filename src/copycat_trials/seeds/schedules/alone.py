"""A schedule that partitions the leader with a writing client, and sends stale reads to both sides.

That client's writes enter the leader's log but are never committed, so no read may show them. The leader must also
report how long it has been isolated, even after a restart.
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

NEAR, FAR = "near", "far"
LOOKS = 12
PAUSE_SECONDS = 0.25


class StaleCopycat(CopycatClient):
    """A client that reads the possibly stale state of a single member."""

    _session_class: type[RaftClient] = StaleClient
    _session: StaleClient

    @property
    def age(self) -> float | None:
        """How many seconds of writes the latest response may be missing, or None if that is unknown."""
        age_ms = self._session.seen.age_ms
        return None if age_ms is None else age_ms / 1000


def settings(chooser: Random) -> Settings:
    """Draw the settings: three members with default timeouts, and two clients that write and read."""
    return settings_of(work=(ReadsWork.path,), pace=0.2, snapshot_log_size=chooser.choice((2 << 10, 32 << 20)))


async def play(scene: Scene) -> None:
    """Partition the leader, and send stale reads to the leader and to a follower."""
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
    """Send a series of stale reads to `member` from the client host `name`, ignoring errors."""
    cluster = scene.cluster
    work = scene.workload.works[ReadsWork.path]
    transport = cluster.network.transport(cluster.hosts[name])
    for _ in range(LOOKS):
        try:
            async with StaleCopycat([cluster.nodes[member].member], transport=transport, timeout=1.0) as alone:
                ledger: Ledger = await alone.get(ReadsWork.path, Ledger)
                await look_alone(work, ledger, lambda alone=alone: alone.age)  # type: ignore[misc]  # binds it
        except CopycatError:  # the member has just started, or has only an early snapshot
            pass
        await asyncio.sleep(PAUSE_SECONDS)


ALONE = Schedule(
    about="a leader is cut off with a client, and both sides are asked what they have",
    settings=settings,
    play=play,
)
