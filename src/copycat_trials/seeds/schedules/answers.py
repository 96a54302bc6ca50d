"""A fault scenario in which a client's commands arrive, but the responses are lost until its session has expired.

The client cannot know the outcome of these commands. It must not report them as failed, and must not resend them.
"""

import asyncio
from random import Random

from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings

CLIENTS = ("deaf", "other")
PARTITION_COUNT = 2


def settings(rng: Random) -> Settings:
    """Draw the settings: three members with default timeouts, and write-heavy clients with short sessions."""
    work = rng.sample(("ledger", "map", "counter", "value", "queue"), 3)
    return settings_from_election_timeout(work=tuple(work), session_timeout=1.0, pace=0.1)


async def play(context: ScheduleContext) -> None:
    """Repeatedly block all traffic to one client for longer than its session timeout."""
    cluster = context.cluster
    await cluster.elected()
    await context.start_clients(CLIENTS)
    for _ in range(PARTITION_COUNT):
        await asyncio.sleep(context.seconds(0.5, 1.5))
        heal = cluster.partition(cluster.nodes, CLIENTS[:1], one_way=True)
        await asyncio.sleep(context.settings.session_timeout * context.seconds(1.5, 3))
        heal()


LOST_RESPONSES_SCHEDULE = Schedule(
    description="a client hears nothing until its session is over, while its commands arrive",
    settings=settings,
    play=play,
)
