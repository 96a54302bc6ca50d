"""A simulation in which a follower dies for good while it receives a snapshot. Random faults seldom hit that moment."""

import asyncio

from copycat.collections import DistributedMap
from copycat.testing.simulator.hindrance import Hindrance
from copycat_trials.seeds.run import Report, Settings, check_progress_without_minority, run_scenario

SETTINGS = Settings(
    election_timeout_ms=2000,
    heartbeat_ms=400,
    lease_ms=1000,
    install_bytes_max=1000,
    snapshot_log_size=2048,
    work=("value",),
)


def run_interrupted_transfer_seed(seed, *, seconds=20.0):
    """Return the report of the check that the other members make progress. The transfer must begin within `seconds`."""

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
        await check_progress_without_minority(cluster, SETTINGS)

    return run_scenario(Report(seed=seed, settings=SETTINGS), play)
