"""A workload in which all clients take part in one periodic job, and are stopped and restarted.

No run may be skipped, and no leader may start a run other than the one that the job's record names as the next.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from random import Random
from typing import TYPE_CHECKING, Any, Final

from copycat.atomic import DistributedAtomicValue
from copycat.errors import NotYetSupportedError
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
        if not hasattr(client, "run_periodic"):
            return  # an earlier release
        record = await self.create(client, f"{self.path}/last-run", DistributedAtomicValue[Any])
        output = await self.create(client, f"{self.path}/output", DistributedAtomicValue[str])

        async def job(run: "PeriodicRun") -> None:
            stored: Any = await self.retry_until_success(record.get)
            # The guarded write proves that this process still led when it read the record.
            await self.call_and_count_outcome(lambda: output.set(name, guard=run.term, timeout=None))
            if stored["next_run"] != run.scheduled_at:
                self.report_violation(f"15: the run of {run.scheduled_at} started, but {stored['next_run']} was next")
            await asyncio.sleep(rng.choice((0, 0, 0.5, 3)))
            self.record_observation(RUN_COMPLETED_EVENT_NAME, int(run.scheduled_at.timestamp()))

        async def take_part() -> None:
            with suppress(NotYetSupportedError):  # the members run a release without guards
                await client.run_periodic(self.path, job, every=INTERVAL_SECONDS, shutdown_timeout=rng.choice((0, 1)))

        async with asyncio.TaskGroup() as tasks:
            # The simulator expects answered calls after recovery. No run may happen then: members may lack guards, or a
            # fast clock may have completed the runs in advance.
            tasks.create_task(self.repeat(rng, lambda _: self.call_and_count_outcome(record.get)))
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
