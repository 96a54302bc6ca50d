"""Check that a put in a shared directory costs about as much among a million keys as among 100,000."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.cases.host import cache
from benchmarks.cases.host.calls import COPYCAT
from benchmarks.harness.benchmark import Benchmark, ChartSpec, Options, Plan
from benchmarks.harness.hosts import MEAN_US, worker_pool
from benchmarks.reporting.figures import Ratio

SMALL = cache.expiring_puts(100_000, {})
LARGE = cache.expiring_puts(1_000_000, {})


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with worker_pool(options, size=options.full_or_tiny(cache.PROCESSES, 1)) as pool:
        cases = [
            cache.create_case(COPYCAT, row, cache.copycat_starter(pool, row), pool, options) for row in (SMALL, LARGE)
        ]
        yield Plan(cases, notes=["Each round covers whole snapshot intervals."], alternates_order=True)


BENCHMARK = Benchmark(
    name="cache_growth",
    description="The puts of the benchmark `cache` among a million keys with a time to live, and among 100,000.",
    columns=cache.COLUMNS,
    chart=ChartSpec(MEAN_US),
    prepare=prepare,
    seconds=0.25,
    ratios=tuple(
        Ratio(
            name=f"{column.heading}: a million keys / 100,000",
            key=column.key,
            case=f"{COPYCAT}: {LARGE.name}",
            baseline_case=f"{COPYCAT}: {SMALL.name}",
            goal=goal,
        )
        for column, goal in ((MEAN_US, 1.3), (cache.P99_US, None), (cache.TOTAL_CPU, None))
    ),
)
