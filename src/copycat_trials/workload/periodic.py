"""A workload in which all clients take part in one periodic job, and are stopped and restarted.

No run may be skipped, unless its workers crashed too often. No leader may start a run before the job's record names it
as the next, and the record's last run must never move back.
"""

import asyncio
from collections.abc import Iterator
from datetime import datetime
from itertools import pairwise
from random import Random
from typing import TYPE_CHECKING, Any, Final

from copycat.atomic import DistributedAtomicValue
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat_trials.workload.work import (
    CheckResult,
    ResourceWorkload,
    find_observations,
    make_check_result,
    reported_violations,
)

if TYPE_CHECKING:
    from copycat.periodic import PeriodicRun

INTERVAL_SECONDS: Final = 2
RUN_COMPLETED_EVENT_NAME: Final = "ran"


class PeriodicWorkload(ResourceWorkload):
    """A workload of one periodic job, whose runs sometimes take longer than its interval or its shutdown timeout."""

    path = "periodic"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        record = await self.create(client, f"{self.path}/last-run", DistributedAtomicValue[Any])
        output = await self.create(client, f"{self.path}/output", DistributedAtomicValue[str])

        first_runs: dict[int, datetime] = {}  # by epoch
        last_runs: list[datetime] = []  # as this client has read them

        async def read_record() -> Any:
            before = last_runs[-1:]
            stored = await record.get()
            if stored is not None and (last_run := stored["last_run"]) is not None:
                if before and last_run < before[0]:
                    self.report_violation(f"15: the last run moved back from {before[0]} to {last_run}")
                last_runs.append(last_run)
                if "crashed" in (stored["error"] or ""):
                    self.record_observation(RUN_COMPLETED_EVENT_NAME, int(last_run.timestamp()))
            return stored

        async def job(run: "PeriodicRun") -> None:
            is_first_of_term = first_runs.setdefault(run.term.epoch, run.scheduled_at) == run.scheduled_at
            stored: Any = await self.retry_until_success(read_record)
            # The guarded write proves that this process still led when it read the record.
            await self.call_and_count_outcome(lambda: output.set(name, guard=run.term, timeout=None))
            # A former leader may have finished this run late, after this attempt had started.
            # That can happen only to the first run of a term.
            is_finished_late = is_first_of_term and stored["last_run"] == run.scheduled_at
            if stored["next_run"] != run.scheduled_at and not is_finished_late:
                self.report_violation(f"15: the run of {run.scheduled_at} started, but {stored['next_run']} was next")
            await asyncio.sleep(rng.choice((0, 0, 0.5, 3)))
            self.record_observation(RUN_COMPLETED_EVENT_NAME, int(run.scheduled_at.timestamp()))

        async def take_part() -> None:
            await client.run_periodic(self.path, job, every=INTERVAL_SECONDS, shutdown_timeout=rng.choice((0, 1)))

        async with asyncio.TaskGroup() as tasks:
            # The simulator expects answered calls after recovery. No run may happen then: a fast clock may have
            # completed the runs in advance.
            tasks.create_task(self.repeat(rng, lambda _: self.call_and_count_outcome(read_record)))
            while not self.context.is_stopped:
                running = tasks.create_task(take_part())
                await self.sleep_unless_stopped(rng.uniform(1, 15))
                running.cancel()
                await asyncio.wait([running])

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        times = sorted({event.value for event in find_observations(history, cls.path, RUN_COMPLETED_EVENT_NAME)})
        violations = [*reported_violations(history, cls.path)]
        violations += (
            f"25: the run of {earlier} s was followed by that of {later} s"
            for earlier, later in pairwise(times)
            if later - earlier != INTERVAL_SECONDS
        )
        yield make_check_result(f"{cls.path}: no run skipped or repeated", len(times), violations)
