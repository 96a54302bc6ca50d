"""Schedules that check timers in an idle cluster, and the cost of mass expiry.

In the first schedule, the clients disconnect, nothing is written for a minute, and leaders crash. Time-to-live entries
and all other timers must still fire on time. They may be late by the time without a leader plus about one heartbeat,
and by another half second if a restarted member becomes the leader.

In the second schedule, many entries expire at once, and the work in each of the leader's event-loop iterations is
counted.

Source: docs/decisions/0004-logical-log-time.md.
"""

import asyncio
from random import Random

from copycat import PersistenceMode
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue
from copycat.testing.simulator import invariants
from copycat.testing.simulator.cluster import SimulatedCluster, SimulationError
from copycat.testing.simulator.loop import StepCount
from copycat.util.tasks import TaskOwner
from copycat_trials.seeds.schedules.schedule import Scene, Schedule, settings_of
from copycat_trials.seeds.settings import Settings

USER = "user"
ENTRIES = 3
LIFE_SECONDS = (5.0, 50.0)
PAUSE_SECONDS = (10.0, 25.0)
DOWN_SECONDS = (0.1, 3.0)
LATE_SECONDS = 1.0  # a heartbeat, plus the time to commit an entry while other members start
KEPT_SECONDS = 0.5  # the extra allowance for a restarted leader, which is the interval at which log time is persisted
LOOK_SECONDS = 0.1


def settings(chooser: Random) -> Settings:
    """Draw the settings: three members with default timeouts."""
    return settings_of(
        work=("map",),
        snapshot_log_size=chooser.choice((2 << 10, 32 << 20)),
    )


async def play(scene: Scene) -> None:
    """Write entries with timers, disconnect the client, and crash members until all timers have fired."""
    cluster = scene.cluster
    client = await cluster.client(USER, session_timeout=scene.settings.session_timeout)
    entries = await client.create("entries", DistributedMap[int, str])
    items = await client.create("items", DistributedQueue[int])
    ends: list[float] = []
    for number in range(ENTRIES):
        lives = scene.seconds(*LIFE_SECONDS)
        waits = scene.seconds(*LIFE_SECONDS)
        ends += [cluster.loop.now + lives, cluster.loop.now + waits]
        await entries.put(number, "", ttl=lives)
        await items.put(number, delay=waits)
    await cluster.run_on(USER, client.close())
    cluster.crash(USER)
    misfortunes = TaskOwner("misfortunes")
    misfortunes.start(_let_members_die(scene))
    try:
        await _watch(cluster, sorted(ends))
    finally:
        await misfortunes.close()


async def _let_members_die(scene: Scene) -> None:
    """Repeatedly crash and restart the leader, each member in turn, or all members at once."""
    cluster = scene.cluster
    while True:
        await asyncio.sleep(scene.seconds(*PAUSE_SECONDS))
        leader = await cluster.elected()
        names_of_all = scene.others()
        for names in scene.chooser.choice(([[leader]], [[leader]], [[name] for name in names_of_all], [names_of_all])):
            cluster.crash(*names, power=scene.likely(0.5))
            await asyncio.sleep(scene.seconds(*DOWN_SECONDS))
            cluster.start(*names)
            await cluster.elected()


async def _watch(cluster: SimulatedCluster, ends: list[float]) -> None:
    """Wait until all timers have fired, and check that none is later than allowed (invariant 24)."""
    late = LATE_SECONDS
    leader = cluster.nodes[cluster.leader()].host
    known = {node.host for node in cluster.nodes.values()}  # each start creates a new host
    while True:
        node = cluster.nodes[cluster.leader()]
        driver = node.server.driver if node.server is not None else None
        if driver is None or not driver.raft.is_ready:
            late += LOOK_SECONDS
        else:
            if node.host is not leader:
                if node.host not in known:
                    late += KEPT_SECONDS  # a restarted member knows only the time of its latest entry
                leader = node.host
                known = {each.host for each in cluster.nodes.values()}
            left = len(driver.executor.context.timers)
            if not left:
                return
            over = cluster.loop.now - ends[-left]
            if over > late:
                raise SimulationError(f"24: a timer is {over:.1f} s overdue, and {late:.1f} s are allowed")
        await asyncio.sleep(LOOK_SECONDS)


IDLE = Schedule(about="nothing is written for a minute, and leaders die", settings=settings, play=play)


MASS = 8_000
STEPS_MAX = 150_000
"""The maximum number of Python lines in one event-loop iteration of the leader, which is about 10 ms.

Three blocks with all their timers take fewer lines, and expiring all entries at once takes more.
"""


async def end_masses(scene: Scene) -> None:
    """Check that mass removals are atomic to clients and incremental on the leader (invariant 47).

    The removals are entries that expire together, ephemeral entries of a crashed client, and a cleared map.
    """
    cluster = scene.cluster
    owner, user = [await cluster.client(name, session_timeout=scene.seconds(1, 2)) for name in ("owner", USER)]
    owned = await owner.create("owned", DistributedMap[int, int])
    timed, cleared = [await user.create(path, DistributedMap[int, int]) for path in ("timed", "cleared")]
    await asyncio.gather(*(owned.put(key, 0, mode=PersistenceMode.EPHEMERAL) for key in range(MASS)))
    await asyncio.gather(*(cleared.put(key, 0, ttl=3600) for key in range(MASS)))
    lives = scene.seconds(1, 4)
    await asyncio.gather(*(timed.put(key, 0, ttl=lives) for key in range(MASS)))
    await cluster.level()
    sizes: list[int] = []
    count = cluster.loop.step_count = StepCount({cluster.leader()}, left_out={invariants.__file__})
    try:
        cluster.crash("owner")
        await cleared.clear()
        maps = [timed, cleared, await user.get("owned", DistributedMap[int, int])]
        ends = cluster.now + 6
        while cluster.now < ends:
            sizes = [await each.size() for each in maps]
            if sizes[1:] not in ([0, 0], [0, MASS]):
                raise SimulationError(f"47: a client sees an atomic removal half done: {sizes}")
            await asyncio.sleep(LOOK_SECONDS)
    finally:
        cluster.loop.step_count = None
    await cluster.run_on(USER, user.close())
    cluster.crash(USER)
    if any(sizes):
        raise SimulationError(f"24: entries that should have been removed remain: {sizes}")
    if count.most > STEPS_MAX:
        raise SimulationError(f"47: one turn of the leader took {count.most:,} steps, and {STEPS_MAX:,} are allowed")


MASSES = Schedule(
    about="very many entries end at one moment, and the steps of each turn are counted",
    settings=lambda _: settings_of(work=("map",), snapshot_log_size=32 << 20),
    play=end_masses,
)
