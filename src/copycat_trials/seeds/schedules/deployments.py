"""Two schedules of deployments: one adds a command class and a field, and one restarts members while a level waits."""

import asyncio
from random import Random

from copycat.raft.protocol.levels import SERVING_LEVEL_MIN
from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.releases import Release
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.diary import DiaryWorkload, NextDiaryMachine
from copycat_trials.workload.workload import MACHINES

LEVEL_AFTER_SECONDS = 6.0
RECOVERY_SECONDS = 60.0


async def _restart(context: ScheduleContext, name: str, *, is_orderly: bool, release: Release | None = None) -> None:
    """Stop or kill a member, start it with `release` or else the latest, and wait for a leader."""
    cluster = context.cluster
    server, host = cluster.nodes[name].server, cluster.nodes[name].host
    if is_orderly and server is not None and host is not None:
        cluster.nodes[name].is_stopping = True
        await host.start(server.close(), name=f"{name}-close")
    cluster.crash(name)
    await asyncio.sleep(context.seconds(0, 0.5))
    cluster.releases.upgrade(name, release)
    cluster.start(name)
    await cluster.elected(RECOVERY_SECONDS)


def command_settings(rng: Random) -> Settings:
    """Draw the settings. Some seeds take frequent snapshots, so that members restart from a snapshot."""
    return settings_from_election_timeout(work=("diary",), snapshot_log_size=rng.choice((2 << 10, 32 << 20)))


async def deploy_commands(context: ScheduleContext) -> None:
    """Deploy the second release of the diary under writes, one member at a time."""
    cluster = context.cluster
    workload = context.workload.workloads["diary"]
    if not isinstance(workload, DiaryWorkload):
        raise SimulationError("this schedule needs the workload diary")
    await context.start_clients(("ann", "bob"))
    await cluster.until(lambda: workload.acknowledged.total() > 0, RECOVERY_SECONDS, "the first line")
    first = cluster.releases.latest
    cluster.releases.latest = Release.of(*MACHINES, NextDiaryMachine)
    deployed = set[str]()
    for name in context.other_members():
        deployed.add(name)
        await _restart(context, name, is_orderly=context.with_probability(0.5))
        await asyncio.sleep(context.seconds(1, 2))
        if context.with_probability(0.5):  # so that members of either release lead
            leader = await cluster.elected(RECOVERY_SECONDS)
            await _restart(context, leader, is_orderly=False, release=None if leader in deployed else first)
        if len(deployed) == 1:
            await cluster.until(lambda: workload.acknowledged["default"] > 0, RECOVERY_SECONDS, "a default to work")
    await cluster.until(lambda: len(workload.acknowledged) == 4, RECOVERY_SECONDS, "the new command and field to work")


def wait_settings(rng: Random) -> Settings:
    """Return settings with which all members begin with an earlier release."""
    return settings_from_election_timeout(work=("ledger",), members=rng.choice((3, 5)), upgrade=LEVEL_AFTER_SECONDS)


async def restart_during_wait(context: ScheduleContext) -> None:
    """Upgrade all members, and restart them too often for one unbroken wait: first with crashes, and then without."""
    cluster = context.cluster
    await context.start_clients(("ann",))
    for name in context.other_members():
        await _restart(context, name, is_orderly=True)

    async def run_and_restart(*, is_orderly: bool) -> None:
        await asyncio.sleep(context.seconds(0.2, 0.3) * LEVEL_AFTER_SECONDS)
        await _restart(context, context.other_members()[0], is_orderly=is_orderly)

    for number in range(6):
        await run_and_restart(is_orderly=number % 2 == 1)
        if max(cluster.releases.in_force()) > SERVING_LEVEL_MIN:
            raise SimulationError("a level rose although members kept crashing")
    for _ in range(8):
        await run_and_restart(is_orderly=True)
        if max(cluster.releases.in_force()) > SERVING_LEVEL_MIN:
            return
    raise SimulationError("34: orderly restarts keep a level from rising")


NEW_COMMANDS_SCHEDULE = Schedule(
    description="a deployment adds a command class and a field, while clients already call both",
    settings=command_settings,
    play=deploy_commands,
)

LEVEL_WAIT_SCHEDULE = Schedule(
    description="members crash, and then restart in order, more often than a level waits",
    settings=wait_settings,
    play=restart_during_wait,
)
