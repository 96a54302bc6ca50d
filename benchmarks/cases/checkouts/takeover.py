"""Measure the slowest takeover of a shared directory: `python -m benchmarks takeover [--against DIR]`.

The successor of a killed keeper loads the newest snapshot, and replays the log after it. That log is longest just
before the next snapshot is complete, so the keeper is killed then.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from benchmarks.cases.checkouts.writes import OTHER, THIS, source_directories
from benchmarks.cases.host.cache import PROCESSES, TTL_SECONDS
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.hosts import worker_pool
from benchmarks.reporting.figures import Column, Ratio
from copycat.cli.measuring import Measurements

SECONDS = Column("seconds", "seconds", 2)
KEY_COUNT = 100_000
PUTS_IN_FLIGHT = {"one put at a time": 1, "1,000 puts at once": 1000}


async def measure(options: Options, source: Path, in_flight: int) -> Measurements:
    contents = {"size": options.full_or_tiny(KEY_COUNT, 10), "value_bytes": 100, "ttl": TTL_SECONDS}
    async with worker_pool(options, source, size=PROCESSES) as pool:
        system = await pool.start_on_first_use(partial(pool.shared_directory, kind="copycat cache", durable=False))()
        await system.perform("fill cache", **contents, warm_up_reads=0)
        (keeper_id,) = system.server_ids()
        result, _ = await system.measure_one(
            "takeover", **contents, in_flight=in_flight, keeper_id=keeper_id, until_snapshot=not options.tiny
        )
        return result


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    cases = [
        Case(f"{checkout}: {row}", partial(measure, options, source, in_flight))
        for row, in_flight in PUTS_IN_FLIGHT.items()
        for checkout, source in source_directories(options).items()
    ]
    yield Plan(cases, alternates_order=True)


BENCHMARK = Benchmark(
    name="takeover",
    description=f"How long puts wait if the keeper of {KEY_COUNT:,} keys with a time to live dies late in a snapshot.",
    columns=(SECONDS,),
    chart=ChartSpec(SECONDS),
    prepare=prepare,
    seconds=1.0,
    ratios=tuple(
        Ratio(
            name=f"{row}: this / other",
            key=SECONDS.key,
            case=f"{THIS}: {row}",
            baseline_case=f"{OTHER}: {row}",
            goal=1.0,
        )
        for row in PUTS_IN_FLIGHT
    ),
)
