"""A schedule in which a client's commands arrive, but the responses are lost until its session has expired.

The client cannot know the outcome of these commands. It must neither report them as not applied, nor resend them.
"""

import asyncio
from random import Random

from copycat_trials.seeds.schedules.schedule import Scene, Schedule, settings_of
from copycat_trials.seeds.settings import Settings

CLIENTS = ("deaf", "other")
LOSSES = 2


def settings(chooser: Random) -> Settings:
    """Draw the settings: three members with default timeouts, and write-heavy clients with short sessions."""
    work = chooser.sample(("ledger", "map", "counter", "value", "queue"), 3)
    return settings_of(work=tuple(work), session_timeout=1.0, pace=0.1)


async def play(scene: Scene) -> None:
    """Repeatedly block all traffic to one client for longer than its session timeout."""
    cluster = scene.cluster
    await cluster.elected()
    await scene.begin(CLIENTS)
    for _ in range(LOSSES):
        await asyncio.sleep(scene.seconds(0.5, 1.5))
        heal = cluster.partition(cluster.nodes, CLIENTS[:1], one_way=True)
        await asyncio.sleep(scene.settings.session_timeout * scene.seconds(1.5, 3))
        heal()


ANSWERS = Schedule(
    about="a client hears nothing until its session is over, while its commands arrive",
    settings=settings,
    play=play,
)
