"""A schedule with members in three regions, round-trip times of 20 to 150 ms, and 1 % packet loss.

Leaders crash, and a region is partitioned. All members use one election timeout, which suits the longest round trip,
and derive their other timeouts from it.
"""

import asyncio
from itertools import combinations
from random import Random

from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.network import LinkRule
from copycat_trials.seeds.schedules.outages import crash_and_replace_leader, is_ready_leader, wait_for_new_leader
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings

ROUND_TRIP_SECONDS_MIN, ROUND_TRIP_SECONDS_MAX = 0.02, 0.15
ELECTION_TIMEOUT_MS = 750  # five times the longest round trip
REGION_COUNT = 3
PACKET_LOSS_RATE = 0.01
RETRANSMIT_SECONDS = 0.2  # a lost packet is resent at most this long after one round trip
PARTITION_SECONDS = (2.0, 6.0)
SETTLE_SECONDS = 2.0


def settings(rng: Random) -> Settings:
    """Draw the settings: three to seven members, with clients that have low latency to all of them."""
    return settings_from_election_timeout(ELECTION_TIMEOUT_MS, members=rng.choice((3, 5, 7)), work=("map",))


def wide_area_link_rule(round_trip_seconds: float) -> LinkRule:
    """Return the rule for one direction of a lossy link with the given round-trip time."""
    way = round_trip_seconds / 2
    repeat = (round_trip_seconds, round_trip_seconds + RETRANSMIT_SECONDS)
    return LinkRule(latency=(0.95 * way, 1.05 * way), stall=PACKET_LOSS_RATE, stall_seconds=repeat)


async def play(context: ScheduleContext) -> None:
    """Crash as many leaders as the cluster tolerates, restart them, and then partition the leader's region."""
    cluster = context.cluster
    names = context.other_members()
    regions = [names[number::REGION_COUNT] for number in range(REGION_COUNT)]
    distances = [
        ROUND_TRIP_SECONDS_MAX,
        context.seconds(ROUND_TRIP_SECONDS_MIN, ROUND_TRIP_SECONDS_MAX),
        context.seconds(ROUND_TRIP_SECONDS_MIN, ROUND_TRIP_SECONDS_MAX),
    ]
    for (one, other), distance in zip(combinations(regions, 2), distances, strict=True):
        pairs = [(near, far) for near in one for far in other]
        cluster.network.set_rule(wide_area_link_rule(distance), *pairs, *((far, near) for near, far in pairs))
    await context.start_clients(["client-1"])
    for _ in range((len(names) - 1) // 2):
        await asyncio.sleep(context.seconds(0.5, 3))
        await crash_and_replace_leader(context, is_ready_leader)
    cluster.start(*(name for name in names if not cluster.nodes[name].is_up))
    await cluster.elected()
    await asyncio.sleep(SETTLE_SECONDS)
    await _partition_region(context, next(region for region in regions if cluster.leader() in region))


async def _partition_region(context: ScheduleContext, region: list[str]) -> None:
    """Partition a region, and check that the other members elect a leader that stays in office after healing."""
    cluster = context.cluster
    others = context.other_members(*region)
    heal = cluster.partition(region, others)
    await wait_for_new_leader(context, is_ready_leader, others)
    await asyncio.sleep(context.seconds(*PARTITION_SECONDS))
    term = max(map(cluster.term, others))
    heal()
    await asyncio.sleep(SETTLE_SECONDS)
    if max(map(cluster.term, cluster.nodes)) != term:
        raise SimulationError("34: the return of a partitioned region deposed the leader")


MULTI_REGION_SCHEDULE = Schedule(
    description="members are 20 to 150 ms apart; leaders die, and a region is cut off", settings=settings, play=play
)
