"""A fault scenario in which the disk of one member stalls, while all timeouts have their default values.

No client may lose its session or its lock, writes must continue, and events must keep arriving. The stall hits the
leader or a follower, at all disk calls or at one kind, and on a worker thread or on the event loop.
"""

import asyncio
from random import Random

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError
from copycat.raft.server.storage.disk import BACKGROUND_FLUSHES_AFTER_STALL
from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.disk import DISK_CALLS
from copycat_trials.seeds.run import NETWORK_VOLUME_SECONDS
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings

STALL_SECONDS = (3.0, 8.0, 20.0)
WAIT_SECONDS_MAX = 4.5  # for a write or an event; just below the session timeout
WRITER_CLIENT = "writer"


def settings(rng: Random) -> Settings:
    """Draw the settings: three to five members with default timeouts, which may take snapshots often."""
    return settings_from_election_timeout(
        members=rng.choice((3, 3, 3, 4, 5)),
        clients=1,
        snapshot_log_size=rng.choice((4 << 10, 32 << 20)),
        work=("map",),
        pace=1.0,
    )


async def play(context: ScheduleContext) -> None:
    """Connect a lock holder to each member, stall one disk, and check the clients until the stall is over."""
    cluster = context.cluster
    if context.with_probability(0.6):
        for node in cluster.nodes.values():
            node.disk_job_seconds_range = NETWORK_VOLUME_SECONDS
    writer = await cluster.client(WRITER_CLIENT)
    values = await writer.create("values", DistributedMap[str, str])
    for _ in range(BACKGROUND_FLUSHES_AFTER_STALL):  # after these, a fast disk is flushed on the event loop
        await values.put("key", "")
    baton = await writer.create("baton", DistributedLock)
    await baton.lock()
    is_over = asyncio.Event()
    holders, waiters = [], []
    for number, member in enumerate(cluster.nodes, start=1):
        name = f"holder-{number}"
        heal = cluster.partition([name], context.other_members(member), refusing=True)
        client = await cluster.client(name)
        heal()
        holders.append(cluster.run_on(name, _hold(context, name, await client.create(name, DistributedLock), is_over)))
        waiters.append(cluster.run_on(name, _pass_on(await client.create("baton", DistributedLock))))
    await asyncio.sleep(context.seconds(0.5, 2.5))

    leader = await cluster.elected()
    seconds = context.rng.choice(STALL_SECONDS)
    end = cluster.now + seconds
    cluster.stall_disk(
        leader if context.with_probability(0.7) else context.other_members(leader)[0],
        seconds,
        DISK_CALLS if context.with_probability(0.5) else [context.rng.choice(DISK_CALLS)],
    )
    pause = context.rng.choice((0.2, 3.0))
    await _write_until(context, values, end - WAIT_SECONDS_MAX - pause, pause)
    await baton.unlock()
    # Only an event tells a waiting client that its turn has come.
    await cluster.until(lambda: all(task.done() for task in waiters), WAIT_SECONDS_MAX, "each waiter to get the lock")
    await _write_until(context, values, end + 2, pause)
    is_over.set()
    await asyncio.gather(*holders, *waiters)
    await context.start_clients(["client-1"])


async def _hold(context: ScheduleContext, name: str, lock: DistributedLock, is_over: asyncio.Event) -> None:
    try:
        async with lock.hold():
            await is_over.wait()
    except Exception as error:  # a client of an earlier release has its own error classes
        context.cluster.problems.append(f"19: one stalled disk cost {name} its lock: {error!r}")


async def _pass_on(lock: DistributedLock) -> None:
    await lock.lock()
    await lock.unlock()


async def _write_until(context: ScheduleContext, values: DistributedMap[str, str], end: float, pause: float) -> None:
    while context.cluster.now < end:
        try:
            await values.put("key", "." * 2000, timeout=WAIT_SECONDS_MAX)
        except CopycatError as error:
            raise SimulationError(f"34: one stalled disk held up a write: {error}") from error
        await asyncio.sleep(pause)


DISK_STALL_SCHEDULE = Schedule(
    description="the disk of one member stalls, and no client may lose its session",
    settings=settings,
    play=play,
)
