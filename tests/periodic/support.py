"""Simulated workers of a periodic job."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from copycat import Copycat
from copycat.atomic import DistributedAtomicValue
from copycat.coordination import PeriodicRun
from copycat.periodic import JobRecord
from copycat.testing import SimulatedCluster, simulate
from copycat.util.typedefs import CoroutineOf

START = datetime(2026, 1, 1, tzinfo=UTC)


class Workers:
    """Simulated processes that take part in one job. Runs are identified by their seconds since `START`."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.started: list[tuple[str, float]] = []
        self.finished: list[float] = []
        self.errors: list[Exception] = []  # for the next runs to raise
        self.run_seconds = 0.0
        self.tasks: dict[str, asyncio.Task[None]] = {}

    async def add(self, name: str, **options: Any) -> Copycat:
        async def job(run: PeriodicRun) -> None:
            second = (run.scheduled_at - START).total_seconds()
            self.started.append((name, second))
            await asyncio.sleep(self.run_seconds)
            if self.errors:
                raise self.errors.pop(0)
            self.finished.append(second)

        cc = await self.cluster.client(name)
        self.tasks[name] = self.cluster.run_on(name, cc.run_periodic("job", job, **{"every": 10, **options}))
        await asyncio.sleep(0.1)
        return cc

    async def sleep_until(self, second: float) -> None:
        await asyncio.sleep(second - self.cluster.loop.now)


async def read_record(cc: Copycat) -> JobRecord:
    record = await (await cc.get("job/last-run", DistributedAtomicValue[JobRecord])).get()
    assert record is not None
    return record


def simulated(scenario: Callable[[Workers], CoroutineOf[None]]) -> Callable[[], None]:
    """Return a test function that runs `scenario` on a simulated cluster of one member."""

    def test() -> None:
        simulate(lambda cluster: scenario(Workers(cluster)), 1)

    return test


async def do_nothing(run: PeriodicRun) -> None:
    """Finish immediately."""
