"""Directed schedules: hand-written fault scenarios whose details vary with a seed. `run_schedule` runs one."""

from functools import partial
from random import Random

from copycat.testing.simulator.cluster import SimulatedCluster
from copycat_trials.seeds.run import Report, conclude, simulated
from copycat_trials.seeds.schedules.alone import ALONE
from copycat_trials.seeds.schedules.answers import ANSWERS
from copycat_trials.seeds.schedules.copies import COPIES
from copycat_trials.seeds.schedules.delays import DELAYS
from copycat_trials.seeds.schedules.idle import IDLE, MASSES
from copycat_trials.seeds.schedules.lacking import LACKING
from copycat_trials.seeds.schedules.outages import OUTAGES
from copycat_trials.seeds.schedules.regions import REGIONS_APART
from copycat_trials.seeds.schedules.restarts import RESTARTS
from copycat_trials.seeds.schedules.schedule import Scene, Schedule
from copycat_trials.workload.workload import Workload

SCHEDULES: dict[str, Schedule] = {
    "copies": COPIES,
    "delays": DELAYS,
    "idle": IDLE,
    "masses": MASSES,
    "restarts": RESTARTS,
    "outages": OUTAGES,
    "regions": REGIONS_APART,
    "lacking": LACKING,
    "alone": ALONE,
    "answers": ANSWERS,
}


def run_schedule(name: str, seed: int) -> Report:
    """Run the named schedule with `seed`. Failures are returned in the report instead of being raised."""
    schedule = SCHEDULES[name]
    report = Report(seed=seed, settings=schedule.settings(Random(f"{seed}/{name}")), fault_seconds=0)
    return simulated(report, partial(_play, schedule, report))


async def _play(schedule: Schedule, report: Report, cluster: SimulatedCluster, workload: Workload) -> None:
    scene = Scene(cluster, workload, report.settings, cluster.streams["schedule"], report.outages)
    await schedule.play(scene)
    report.problems += await conclude(cluster, workload, report.settings)
