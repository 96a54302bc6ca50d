"""A fault scenario that crashes leaders while a quorum is healthy, and checks that a new leader is elected quickly.

The election must be quick even in three hard cases: a member has missed several elections, a member is still catching
up, or the largest possible minority is down.
"""

import asyncio
from collections.abc import Callable
from random import Random

from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.members import Change
from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.network import LinkRule
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings

ELECTION_TIMEOUTS_WITHOUT_LEADER_MAX = 6
"""The longest allowed time without a leader, in election timeouts.

It allows one or two timeouts to detect the crash, and one failed election.
"""
ELECTION_WAIT_SECONDS = 60.0
POLL_SECONDS = 0.005
LOW_BANDWIDTH_LINK = LinkRule(latency=(0.001, 0.002), bytes_per_second=1_000_000.0)
WRITER_TASK_COUNT = 8
WRITE_PAYLOAD = "." * 2000


def settings(rng: Random) -> Settings:
    """Draw the settings: three to seven members with default timeouts."""
    return settings_from_election_timeout(
        members=rng.choice((3, 3, 5, 7)),
        session_timeout=10.0,
        latency=rng.choice(((0.0005, 0.005), (0.002, 0.03))),
        work=("map",),
    )


async def play(context: ScheduleContext) -> None:
    """Crash the leader while a follower catches up, or in larger clusters crash several leaders in turn."""
    if context.settings.members == 3:
        await _crash_leader_during_catch_up(context)
    else:
        await _crash_successive_leaders(context)


async def _crash_successive_leaders(context: ScheduleContext) -> None:
    """Crash each new leader in turn, until only a bare quorum is left."""
    for _ in range((context.settings.members - 1) // 2):
        await asyncio.sleep(context.seconds(0.2, 3))
        await crash_and_replace_leader(context)


async def _crash_leader_during_catch_up(context: ScheduleContext) -> None:
    """Keep a follower down through several leadership transfers, and crash the leader while it catches up."""
    cluster = context.cluster
    away = context.other_members(await cluster.elected())[0]
    client = await cluster.client("writer", session_timeout=60)
    values = await client.create("values", DistributedMap[int, str])
    for number in range(WRITER_TASK_COUNT):
        cluster.run_on("writer", _write_forever(values, number))
    cluster.crash(away)
    for _ in range(context.rng.randint(2, 5)):
        old = cluster.leader()
        cluster.membership.request_change_if_safe(Change.TRANSFER, "")
        await cluster.until(lambda old=old: cluster.leader() != old, 5, "leadership to be handed over")  # type: ignore[misc]  # binds it
        await asyncio.sleep(context.seconds(0.2, 0.5))
    cluster.network.set_rule(LOW_BANDWIDTH_LINK, *((other, away) for other in context.other_members(away)))
    cluster.start(away)
    await asyncio.sleep(context.seconds(0.5, 3))
    await crash_and_replace_leader(context)
    cluster.crash("writer")


async def _write_forever(values: DistributedMap[int, str], key: int) -> None:
    while True:
        try:
            await values.put(key, WRITE_PAYLOAD, timeout=60)
        except CopycatError:
            await asyncio.sleep(0.1)


def is_leader(raft: Raft) -> bool:
    """Return whether the member has won an election, even if it is not yet ready to serve requests."""
    return raft.is_leader


def is_ready_leader(raft: Raft) -> bool:
    """Return whether the member is the leader and is ready to serve requests."""
    return raft.is_ready_leader


async def crash_and_replace_leader(context: ScheduleContext, leads: Callable[[Raft], bool] = is_leader) -> None:
    """Crash the leader's process or machine, and wait for a new leader."""
    cluster = context.cluster
    cluster.crash(await cluster.elected(), power=context.with_probability(0.5))
    await wait_for_new_leader(context, leads, list(cluster.nodes))


async def wait_for_new_leader(context: ScheduleContext, leads: Callable[[Raft], bool], names: list[str]) -> None:
    """Wait until one of the named members satisfies `leads`, and record how long there was no leader.

    Raises:
        SimulationError: If the outage lasts longer than ELECTION_TIMEOUTS_WITHOUT_LEADER_MAX election timeouts.
    """
    cluster = context.cluster
    lost = cluster.loop.now

    def is_replaced() -> bool:
        servers = [cluster.nodes[name].server for name in names]
        return any(server is not None and server.driver is not None and leads(server.driver.raft) for server in servers)

    await cluster.until(is_replaced, ELECTION_WAIT_SECONDS, "another leader", every=POLL_SECONDS)
    context.leaderless_durations.append(cluster.loop.now - lost)
    if (
        context.leaderless_durations[-1]
        > ELECTION_TIMEOUTS_WITHOUT_LEADER_MAX * context.settings.election_timeout_ms / 1000
    ):
        raise SimulationError(
            f"34: there was no leader for {context.leaderless_durations[-1]:.1f} s, although a majority was healthy"
        )


LEADER_OUTAGES_SCHEDULE = Schedule(
    description="leaders die, one of them when a member has just come back",
    settings=settings,
    play=play,
)
