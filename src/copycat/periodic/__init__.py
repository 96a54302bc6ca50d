"""Periodic jobs that run in one process at a time: the implementation of `Copycat.run_periodic`.

`schedule` computes the due times, `record` defines the stored state, and `worker` performs the runs. `status` reads the
stored state for the command line, the console and the metrics.
"""

from copycat.periodic.record import JobRecord
from copycat.periodic.schedule import JobSchedule
from copycat.periodic.worker import PeriodicRun, PeriodicWorker

__all__ = ["JobRecord", "JobSchedule", "PeriodicRun", "PeriodicWorker"]
