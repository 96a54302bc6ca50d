"""A simulation of lease reads on a leader that has transferred its leadership, and does not learn of its successor.

Random faults seldom produce this: the successor must commit a write before the old leader's lease expires.
"""

import asyncio

from copycat.raft.protocol.members import Change
from copycat.resource import ConsistencyLevel
from copycat_trials.seeds.run import Report, run_scenario
from copycat_trials.seeds.schedules.restarts import READER_CLIENT, WRITER_CLIENT, StalenessProbe
from copycat_trials.seeds.schedules.schedule import settings_from_election_timeout

LONG_LEASE_SETTINGS = settings_from_election_timeout(4000, heartbeat_ms=100, work=("map",))


def run_lease_transfer_seed(seed, *, seconds=20.0):
    """Partition the old leader from the other members as soon as its successor campaigns, and check its reads.

    The successor must campaign within `seconds`.
    """

    async def play(cluster, _workload):
        leader = await cluster.elected()
        term = cluster.term(leader)
        successor, other = (name for name in cluster.nodes if name != leader)
        cluster.partition([READER_CLIENT], [successor, other], refusing=True)
        cluster.partition([WRITER_CLIENT], [leader], refusing=True)
        probe = StalenessProbe(cluster, ConsistencyLevel.LINEARIZABLE_LEASE, limit=0.0)
        await probe.start()
        await asyncio.sleep(1)

        # Without the added latency, the request for its vote could depose the old leader before the partition begins.
        cluster.slow_link(successor, leader, latency=0.05)
        cluster.membership.request_change_if_safe(Change.TRANSFER, successor)
        await cluster.until(lambda: cluster.term(successor) > term, seconds, "the successor's election", every=0.001)
        cluster.partition([leader], [successor, other])
        await asyncio.sleep(3)
        probe.stop_and_check()

    return run_scenario(Report(seed=seed, settings=LONG_LEASE_SETTINGS), play)
