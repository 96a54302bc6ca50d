"""Simulations that reach the final checks in a state in which random faults seldom end."""

import asyncio

from copycat.collections import DistributedMap
from copycat.testing.simulator.hindrance import Hindrance
from copycat_trials.seeds.run import Report, Settings, check_progress_without_minority, check_recovery, run_scenario
from copycat_trials.workload.slow_commands import SlowCommands

TRANSFER_SETTINGS = Settings(
    election_timeout_ms=2000,
    heartbeat_ms=400,
    lease_ms=1000,
    install_bytes_max=1000,
    snapshot_log_size=2048,
    work=("value",),
)
REPLAY_SETTINGS = Settings(election_timeout_ms=500, heartbeat_ms=100, lease_ms=250, work=("value", "slow-commands"))


def run_interrupted_transfer_seed(seed, *, seconds=20.0):
    """Kill a follower for good while it receives a snapshot, which must begin within `seconds`. Check the others."""

    async def play(cluster, _workload):
        leader = await cluster.elected()
        follower = next(name for name in cluster.nodes if name != leader)
        cluster.crash(follower)
        values = await (await cluster.client()).create("values", DistributedMap[int, bytes])
        for key in range(8):
            await values.put(key, bytes(3000))
            await asyncio.sleep(0.2)
        cluster.start(follower)
        progress = cluster.nodes[leader].server.driver.raft.role.members[follower]

        def has_begun():
            return progress.outgoing_snapshot is not None and progress.outgoing_snapshot.offset > 0

        await cluster.until(has_begun, seconds, "the first chunk of a snapshot", every=0.005)
        cluster.hinder(Hindrance.DEAD, follower)
        await check_progress_without_minority(cluster, TRANSFER_SETTINGS)

    return run_scenario(Report(seed=seed, settings=TRANSFER_SETTINGS), play)


async def miss_slow_commands(cluster, seconds):
    """Crash a follower, and commit slow commands until `seconds`. Return that follower and another one."""
    leader = await cluster.elected()
    other, crashed, *_ = (name for name in cluster.nodes if name != leader)
    cluster.crash(crashed)
    slow = await (await cluster.client()).create("replayed", SlowCommands)
    while cluster.now < seconds:
        await slow.work(1500)
        await asyncio.sleep(0.5)
    return crashed, other


def run_needed_replay_seed(seed, *, seconds=20.0, settings=REPLAY_SETTINGS):
    """Let one follower miss `seconds` of slow commands, kill another for good, and check the recovery."""

    async def play(cluster, workload):
        _, other = await miss_slow_commands(cluster, seconds)
        cluster.hinder(Hindrance.DEAD, other)
        await check_recovery(cluster, workload, settings)

    return run_scenario(Report(seed=seed, settings=settings), play)
