"""A fault scenario that restores a member's data directory from an old backup, while the leader also fails.

The restored member may have forgotten log entries, a vote, or the current term. The leader normally detects such a
loss. In this scenario, however, the member may reach a deposed leader, which does not know the current term either.
"""

import asyncio
from random import Random

from copycat.raft.core.raft import Raft
from copycat.raft.core.recovering import latest_peer_acknowledgements
from copycat.testing.simulator.cluster import SimulationError
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings

OLD_LEADER_CLIENT, NEW_LEADER_CLIENT = "client-1", "client-2"
ACKNOWLEDGEMENT_TIMEOUT_SECONDS = 30.0


def settings(rng: Random) -> Settings:
    """Draw the settings: three members, so that a rolled-back member and a lagging member form a quorum."""
    return settings_from_election_timeout(work=("map", "reads"), snapshot_log_size=rng.choice((8 << 10, 32 << 20)))


async def play(context: ScheduleContext) -> None:
    """Roll a member back, either after a new leader was elected or just before the leader crashes."""
    await context.start_clients((OLD_LEADER_CLIENT, NEW_LEADER_CLIENT))
    await (_roll_back_across_election if context.with_probability(0.7) else _roll_back_then_crash_leader)(context)


async def _roll_back_across_election(context: ScheduleContext) -> None:
    """Restore a member's data directory to a state from before an election in which the member voted.

    1. The leader is partitioned, and usually paused.
    2. The two followers elect a new leader.
    3. One of those two members is restored from a backup that predates the election.
    4. The old leader returns. Usually the third member is then partitioned.
    """
    cluster = context.cluster
    old = await cluster.elected()
    back, other = context.other_members(old)
    await asyncio.sleep(context.seconds(0, 1))
    files = cluster.nodes[back].copy()
    copied = _raft_core_of(context, back).log.last_index
    await asyncio.sleep(context.seconds(0.5, 1.5))
    # Wait until the old leader can detect the loss. Otherwise only the partitioned member could, which is a documented
    # limitation; see docs/topics/durability.md.
    await cluster.until(
        lambda: latest_peer_acknowledgements(_raft_core_of(context, old))[back].match_index > copied,
        ACKNOWLEDGEMENT_TIMEOUT_SECONDS,
        "more acknowledgements",
    )
    heal = cluster.partition([old, OLD_LEADER_CLIENT], [back, other, NEW_LEADER_CLIENT])
    sleeps = context.with_probability(0.8)
    if sleeps:
        cluster.pause(old)
    await asyncio.sleep(context.seconds(1.5, 4))
    cluster.put_back(back, files)
    heal()
    if context.with_probability(0.8):
        cluster.partition([other, NEW_LEADER_CLIENT], [old, back, OLD_LEADER_CLIENT])
    if sleeps:
        cluster.resume(old)
    await asyncio.sleep(context.seconds(0, 0.5))
    cluster.start(back)
    await asyncio.sleep(context.seconds(2, 6))


def _raft_core_of(context: ScheduleContext, name: str) -> Raft:
    server = context.cluster.nodes[name].server
    if server is None or server.driver is None:
        raise SimulationError(f"{name} does not run")
    return server.driver.raft


async def _roll_back_then_crash_leader(context: ScheduleContext) -> None:
    """Roll back the only follower that has the latest committed entries, and then crash the leader.

    The other follower is partitioned until the crash, so neither follower has those entries afterwards. Before it
    crashes, the leader tells the rolled-back follower that it has lost data. The followers must therefore not elect a
    new leader.
    """
    cluster = context.cluster
    leader = await cluster.elected()
    back, other = context.other_members(leader)
    await asyncio.sleep(context.seconds(0, 1))
    files = cluster.nodes[back].copy()
    heal = cluster.partition([other], [leader, back, OLD_LEADER_CLIENT, NEW_LEADER_CLIENT], refusing=True)
    await asyncio.sleep(context.seconds(0.5, 2))
    cluster.put_back(back, files)
    cluster.start(back)
    # Long enough to learn of the loss from the leader, but not to catch up.
    await asyncio.sleep(context.seconds(0.1, 0.3))
    cluster.crash(leader, power=True)
    heal()
    await asyncio.sleep(context.seconds(1, 5))


ROLLBACK_SCHEDULE = Schedule(
    description="a directory is put back while its leader is away, comes back or dies", settings=settings, play=play
)
