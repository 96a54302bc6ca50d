"""A fault scenario that stops the whole cluster for up to a year, while the members' wall clocks are skewed and jump.

A wall clock is *wrong* if it jumps between a member's stop and its start in another boot. A constant skew is not wrong,
and neither is a jump while the member runs or within one boot. The scenario checks these rules:

- While a majority of the clocks is right, no entry expires early, and no delayed item is ready early.
- While all clocks are right, the first read after a start returns no expired entry.
- Whatever the clocks do, an entry without a time to live survives, and a lock never has two holders.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from math import exp, inf, log
from random import Random

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedQueue, HeldLock
from copycat.errors import CopycatError
from copycat.testing.simulator.cluster import SimulationError
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings

YEAR_SECONDS = 366 * 86_400.0
STOPS = 3
JUMP_SECONDS = (1.0, 20 * YEAR_SECONDS)
JUMP_NOTICED_SECONDS = 2.5  # after this time, a running member has saved a new reading of its clocks
CLIENTS_AWAKE_SECONDS_MAX = 3.0  # in longer stops, clients are paused, so that they do not redial for a year
EARLY_SECONDS_MAX = 0.02  # clocks are read in whole milliseconds
LATE_SECONDS_MAX = 1.0
TTL_MARGINS_SECONDS = (-30.0, -2.0, 1.0, 2.0, 3.0, 4.0, 6.0, 30.0)  # relative to the length of the stop
USER_CLIENT = "user"
TIMED_WORKLOADS = (
    "cache",
    "etcd",
    "expiry",
    "function-cache",
    "lock",
    "locks",
    "presence",
    "queue",
    "watch",
    "workers",
)


@dataclass(frozen=True, slots=True)
class Deadline:
    """The true times between which an entry must expire, and a delayed item must become ready."""

    earliest: float
    latest: float


def settings(rng: Random) -> Settings:
    """Draw the settings: one to five members with default timeouts, and a workload that depends on time."""
    return settings_from_election_timeout(
        members=rng.choice((1, 1, 2, 3, 3, 3, 5)),
        clients=1,
        snapshot_log_size=rng.choice((2 << 10, 32 << 20)),
        work=("value", rng.choice(TIMED_WORKLOADS)),
        pace=1.0,
    )


async def play(context: ScheduleContext) -> None:
    """Several times, set deadlines around the end of a stop, stop and start all members, and check the deadlines."""
    cluster = context.cluster
    members = context.other_members()
    wrong = members[: context.rng.choice((0, 0, (len(members) - 1) // 2, len(members)))]
    for name in members:
        cluster.skew(name, jump=context.seconds(-86_400, 86_400))
    await context.start_clients(["client-1"])
    grants: list[HeldLock] = []
    for name in ("rival-1", "rival-2"):
        lock = await (await cluster.client(name)).create("contended", DistributedLock)
        cluster.run_on(name, _hold_until_lost(context, lock, grants))
    client = await cluster.client(USER_CLIENT)
    entries = await client.create("entries", DistributedMap[int, str])
    await entries.put(0, "no time to live")
    deadlines = {0: Deadline(inf, inf)}
    for number in range(STOPS):
        if context.with_probability(0.3):
            _jump(context, context.rng.choice(members))
        await asyncio.sleep(JUMP_NOTICED_SECONDS)
        seconds = context.rng.choice((context.seconds(0.1, 2), _log_uniform(context, 2, YEAR_SECONDS), YEAR_SECONDS))
        ttls = [seconds + margin for margin in TTL_MARGINS_SECONDS if seconds + margin > 0] + [1.5 * seconds]
        delay = context.rng.choice(ttls)
        items = await client.create(f"items-{number}", DistributedQueue[str])
        began = cluster.now
        puts = [entries.put(key, "", ttl=ttl) for key, ttl in enumerate(ttls, start=len(deadlines))]
        await asyncio.gather(items.put("item", delay=delay), *puts)
        for ttl in ttls:
            deadlines[len(deadlines)] = Deadline(began + ttl, cluster.now + ttl)
        ready = Deadline(began + delay, cluster.now + delay)

        await _stop_all(context, seconds, wrong)
        for _ in range(2):  # as soon as possible, and again after members that start late have joined
            began = cluster.now
            item, *values = await asyncio.gather(items.peek(), *map(entries.get, deadlines))
            _check(context, "a delay", ready, began, wrong, has_passed=item is not None)
            for deadline, value in zip(deadlines.values(), values, strict=True):
                _check(context, "a time to live", deadline, began, wrong, has_passed=value is None)
            cluster.start(*members)
            await cluster.elected()
        if len(members) > 2 and context.with_probability(0.3):  # the next leader must not add the downtime again
            cluster.crash(cluster.leader())
            cluster.start(*members)
    if not grants:
        raise SimulationError("34: no client ever held the contended lock")
    cluster.crash("rival-1", "rival-2", USER_CLIENT)


def _log_uniform(context: ScheduleContext, low: float, high: float) -> float:
    return exp(context.seconds(log(low), log(high)))


def _jump(context: ScheduleContext, name: str, *, to_1970: bool = False) -> None:
    """Make a member's wall clock jump forward or back, but not to before 1970."""
    jump_min = 1 - context.cluster.nodes[name].clock.wall_ms() / 1000
    jump = context.rng.choice((1, 1, -1)) * _log_uniform(context, *JUMP_SECONDS)
    context.cluster.skew(name, jump=jump_min if to_1970 else max(jump, jump_min))


async def _stop_all(context: ScheduleContext, seconds: float, wrong: list[str]) -> None:
    """Stop each member in a random way, wait for `seconds`, and start at least a quorum."""
    cluster = context.cluster
    rebooted = [name for name in cluster.nodes if name in wrong or context.with_probability(0.5)]
    for name in context.other_members():
        if context.with_probability(0.3):
            cluster.stop(name)
        await asyncio.sleep(context.seconds(0, 0.2))
        cluster.crash(name, power=name in rebooted and context.with_probability(0.5))
    resume = cluster.pause(*(cluster.living_clients() if seconds > CLIENTS_AWAKE_SECONDS_MAX else ()))
    await asyncio.sleep(seconds)
    for name in cluster.nodes:
        if name in rebooted:
            cluster.move(name, up=_log_uniform(context, 1, 86_400))
        if name in wrong or (name not in rebooted and context.with_probability(0.5)):
            _jump(context, name, to_1970=name in wrong and context.with_probability(0.1))
    resume()
    names = context.other_members()
    for name in names[: context.rng.randint(len(names) // 2 + 1, len(names))]:
        await asyncio.sleep(context.seconds(0, 0.4))
        cluster.start(name)
    if context.with_probability(0.3):  # kill the first leader just as it adds the downtime
        leader = await cluster.elected()
        await asyncio.sleep(context.seconds(0, 0.01))
        cluster.crash(leader)
        cluster.start(leader)


def _check(
    context: ScheduleContext, what: str, deadline: Deadline, asked_at: float, wrong: list[str], *, has_passed: bool
) -> None:
    """Check what a read, which began at `asked_at` and has just ended, has found out about a deadline."""
    early = deadline.earliest - context.cluster.now
    if has_passed and early == inf:
        raise SimulationError("23: an entry without a time to live has expired")
    if has_passed and early > EARLY_SECONDS_MAX and 2 * len(wrong) < context.settings.members:
        raise SimulationError(f"23: {what} ended {early:.3f} s early, although most clocks were right")
    late = asked_at - deadline.latest
    if not has_passed and late > LATE_SECONDS_MAX and not wrong:
        raise SimulationError(f"24: {what} was {late:.3f} s overdue, although all clocks were right")


async def _hold_until_lost(context: ScheduleContext, lock: DistributedLock, grants: list[HeldLock]) -> None:
    """Acquire the lock again and again, and check that every earlier holder knows that it has lost the lock."""
    while True:
        with suppress(CopycatError):
            async with lock.hold(timeout=None) as held:
                if any(not earlier.lost or earlier.token >= held.token for earlier in grants):
                    context.cluster.problems.append(f"21: {held} was granted, and the earlier grants are {grants}")
                grants.append(held)
                await asyncio.Event().wait()
        await asyncio.sleep(0.1)


DOWNTIME_SCHEDULE = Schedule(
    description="all members stop for up to a year, and their wall clocks are skewed and jump",
    settings=settings,
    play=play,
)
