"""A simulation in which a producer repeats its puts after a worker has completed their items.

Random faults seldom produce this, because a producer repeats a put as soon as it has the response to the first.
"""

import asyncio

from copycat_trials.seeds.run import Report, finish_and_check, run_scenario
from copycat_trials.seeds.schedules.schedule import settings_from_election_timeout

WORKERS_SETTINGS = settings_from_election_timeout(work=("workers",), session_timeout=20.0)


def run_late_repeats_seed(seed, *, seconds=20.0):
    """Run the workload of queue workers for `seconds`, and delay the responses to one of its two clients."""

    async def play(cluster, workload):
        await cluster.elected()
        for client in ("near", "distant"):
            await workload.start_client(client, session_timeout=WORKERS_SETTINGS.session_timeout)
        for member in cluster.nodes:
            cluster.slow_link(member, "distant", latency=0.5)
        await asyncio.sleep(seconds)
        report.problems += await finish_and_check(cluster, workload, WORKERS_SETTINGS)

    report = Report(seed=seed, settings=WORKERS_SETTINGS)
    return run_scenario(report, play)
