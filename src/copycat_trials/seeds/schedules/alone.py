"""A fault scenario that tests stale reads during a partition, which isolates the leader with one writing client.

Readers query individual members on both sides of the partition. The isolated client's writes enter the leader's log but
are never committed, so no read may show them. The leader must also report how long it has been isolated, even after a
restart.
"""

import asyncio
from random import Random

from copycat.client import CopycatClient
from copycat.errors import CopycatError
from copycat.raft.client.client import RaftClient
from copycat.raft.client.stale import StaleClient
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.ledger import Ledger
from copycat_trials.workload.reads import ReadsWorkload, record_stale_read

LEADER_SIDE_CLIENT, MAJORITY_SIDE_CLIENT = "near", "far"
STALE_READ_COUNT = 12
READ_INTERVAL_SECONDS = 0.25


class StaleReadClient(CopycatClient):
    """A client that reads the possibly stale state of a single member."""

    _session_class: type[RaftClient] = StaleClient
    _session: StaleClient

    @property
    def age(self) -> float | None:
        """The maximum staleness of the latest response, in seconds, or None if it is unknown."""
        age_ms = self._session.last_response.age_ms
        return None if age_ms is None else age_ms / 1000


def settings(rng: Random) -> Settings:
    """Draw the settings: three members with default timeouts, and two clients that write and read."""
    return settings_from_election_timeout(
        work=(ReadsWorkload.path,), pace=0.2, snapshot_log_size=rng.choice((2 << 10, 32 << 20))
    )


async def play(context: ScheduleContext) -> None:
    """Partition the leader, and send stale reads to the leader and to a follower."""
    cluster = context.cluster
    leader = await cluster.elected()
    others = context.other_members(leader)
    cluster.partition([LEADER_SIDE_CLIENT], others, refusing=True)
    await context.start_clients([LEADER_SIDE_CLIENT, MAJORITY_SIDE_CLIENT])
    await asyncio.sleep(context.seconds(0.5, 1.5))
    cluster.partition([leader, LEADER_SIDE_CLIENT], [*others, MAJORITY_SIDE_CLIENT])
    looks = [
        cluster.run_on(LEADER_SIDE_CLIENT, _read_stale_repeatedly(context, LEADER_SIDE_CLIENT, leader)),
        cluster.run_on(MAJORITY_SIDE_CLIENT, _read_stale_repeatedly(context, MAJORITY_SIDE_CLIENT, others[0])),
    ]
    if context.with_probability(0.3):
        await asyncio.sleep(context.seconds(0.5, 1.5))
        cluster.crash(leader)
        cluster.start(leader)
    await asyncio.wait(looks)


async def _read_stale_repeatedly(context: ScheduleContext, name: str, member: str) -> None:
    """Send a series of stale reads to `member` from the client host `name`, ignoring errors."""
    cluster = context.cluster
    work = context.workload.workloads[ReadsWorkload.path]
    transport = cluster.network.transport(cluster.hosts[name])
    for _ in range(STALE_READ_COUNT):
        try:
            async with StaleReadClient([cluster.nodes[member].member], transport=transport, timeout=1.0) as alone:
                ledger: Ledger = await alone.get(ReadsWorkload.path, Ledger)
                await record_stale_read(work, ledger, lambda alone=alone: alone.age)  # type: ignore[misc]  # binds it
        except CopycatError:  # the member has just started, or has only an early snapshot
            pass
        await asyncio.sleep(READ_INTERVAL_SECONDS)


ISOLATED_LEADER_SCHEDULE = Schedule(
    description="a leader is cut off with a client, and both sides are asked what they have",
    settings=settings,
    play=play,
)
