"""A schedule with members in three regions, round-trip times of 20 to 150 ms, and 1 % packet loss.

Leaders crash, and a region is partitioned. All members use one election timeout, which suits the longest round trip,
and derive their other timeouts from it.
"""

import asyncio
from itertools import combinations
from random import Random

from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.network import LinkRule
from copycat_trials.seeds.schedules.outages import is_ready, replaced, wait_for_another
from copycat_trials.seeds.schedules.schedule import Scene, Schedule, settings_of
from copycat_trials.seeds.settings import Settings

NEAREST, FARTHEST = 0.02, 0.15
TIMEOUT_MS = 750  # five times the longest round trip
REGIONS = 3
LOST = 0.01
REPEAT_SECONDS = 0.2  # a lost packet is resent at most this long after one round trip
CUT_SECONDS = (2.0, 6.0)
CALM_SECONDS = 2.0


def settings(chooser: Random) -> Settings:
    """Draw the settings: three to seven members, with clients that have low latency to all of them."""
    return settings_of(TIMEOUT_MS, members=chooser.choice((3, 5, 7)), work=("map",))


def link(there_and_back: float) -> LinkRule:
    """Return the rule for one direction of a lossy link with the given round-trip time."""
    way = there_and_back / 2
    repeat = (there_and_back, there_and_back + REPEAT_SECONDS)
    return LinkRule(latency=(0.95 * way, 1.05 * way), stall=LOST, stall_seconds=repeat)


async def play(scene: Scene) -> None:
    """Crash as many leaders as the cluster tolerates, restart them, and then partition the leader's region."""
    cluster = scene.cluster
    names = scene.others()
    regions = [names[number::REGIONS] for number in range(REGIONS)]
    distances = [FARTHEST, scene.seconds(NEAREST, FARTHEST), scene.seconds(NEAREST, FARTHEST)]
    for (one, other), distance in zip(combinations(regions, 2), distances, strict=True):
        pairs = [(near, far) for near in one for far in other]
        cluster.network.set_rule(link(distance), *pairs, *((far, near) for near, far in pairs))
    await scene.begin(["client-1"])
    for _ in range((len(names) - 1) // 2):
        await asyncio.sleep(scene.seconds(0.5, 3))
        await replaced(scene, is_ready)
    cluster.start(*(name for name in names if not cluster.nodes[name].is_up))
    await cluster.elected()
    await asyncio.sleep(CALM_SECONDS)
    await _cut_off(scene, next(region for region in regions if cluster.leader() in region))


async def _cut_off(scene: Scene, region: list[str]) -> None:
    """Partition a region, and check that the other members elect a leader that survives the region's return."""
    cluster = scene.cluster
    others = scene.others(*region)
    mend = cluster.partition(region, others)
    await wait_for_another(scene, is_ready, others)
    await asyncio.sleep(scene.seconds(*CUT_SECONDS))
    term = max(map(cluster.term, others))
    mend()
    await asyncio.sleep(CALM_SECONDS)
    if max(map(cluster.term, cluster.nodes)) != term:
        raise SimulationError("34: the return of a partitioned region deposed the leader")


REGIONS_APART = Schedule(
    about="members are 20 to 150 ms apart; leaders die, and a region is cut off", settings=settings, play=play
)
