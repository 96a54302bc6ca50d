"""Run Copycat's timed cases of `calls` and `peers` on two checkouts: `python -m benchmarks regressions --against DIR`.

Clients and servers import Copycat from the same checkout. `--only calls` or `--only peers` selects one half.
"""

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.cases.checkouts.writes import SLOWDOWN_MAX, CheckoutCluster, source_directories
from benchmarks.cases.cluster import peers
from benchmarks.cases.host import calls
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import running_cluster
from benchmarks.harness.hosts import MEDIAN_US, System, WorkerPool, worker_pool
from benchmarks.reporting.figures import Column, Ratio
from copycat.cli.bench_client import BenchJob
from copycat.cli.measuring import Measurements, measure, spawn

COST = Column("us", "µs", 1)
NOTE = (
    "A row of `calls` shows the result by which that benchmark compares it. A row of `peers` shows the median latency "
    "with one call in flight, and otherwise the inverse of the throughput."
)


def calls_cases(pool: WorkerPool, options: Options) -> list[Case]:
    running = {name: pool.start_on_first_use(start) for name, start in calls.copycat_systems(pool, options).items()}

    async def measure_row(row: calls.Row, name: str) -> Measurements:
        measured = await row.measure(await running[name](), options)
        return {COST.key: measured[row.column.key]}

    return [
        Case(f"calls, {row.name}{name.removeprefix(calls.COPYCAT)}", partial(measure_row, row, name))
        for row in calls.ROWS
        for name in row.systems
        if name in running and not row.needs_empty_system
    ]


def peers_cases(pool: WorkerPool, options: Options, source: Path) -> list[Case]:
    running = pool.start_on_first_use(partial(running_cluster, options, partial(CheckoutCluster, source=source)))

    async def measure_job(job: BenchJob) -> Measurements:
        servers = await running()
        (leader,) = await servers.addresses("leader")
        if job.kind == "cycle":
            system = System(workers=pool.workers, kind="copycat", settings={"location": f"copycat://{leader}?leader"})
            return {COST.key: (await system.measure("locks", seconds=options.seconds))[MEDIAN_US.key]}
        # `python -m` imports from its working directory first.
        client = await spawn("copycat", "bench-client", json.dumps(replace(job, members=leader).as_dict()), cwd=source)
        measured = await measure([client], servers.process_ids, await servers.leader())
        return {COST.key: measured["median_ms"] * 1e3 if job.in_flight == 1 else 1e6 / measured["per_second"]}

    return [Case(f"peers, {name}", partial(measure_job, job)) for name, job in peers.jobs(options).items()]


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    if options.other_checkout is None:
        yield Plan([], notes=["Name the other checkout with --against DIR."])
        return
    async with AsyncExitStack() as stack:
        rows: dict[str, list[Case]] = {}
        for checkout, source in source_directories(options).items():
            pool = await stack.enter_async_context(worker_pool(options, source))
            for case in (*calls_cases(pool, options), *peers_cases(pool, options, source)):
                rows.setdefault(case.name, []).append(replace(case, name=f"{checkout}: {case.name}"))
        ratios = [
            Ratio(
                name=f"{row}: this / other", key=COST.key, case=this.name, baseline_case=other.name, goal=SLOWDOWN_MAX
            )
            for row, (this, other) in rows.items()
        ]
        yield Plan(
            [case for pair in rows.values() for case in pair], notes=[NOTE], alternates_order=True, ratios=ratios
        )


BENCHMARK = Benchmark(
    name="regressions",
    description="Copycat's timed cases of `calls` and `peers`, compared with another checkout (--against).",
    columns=(COST,),
    chart=ChartSpec(COST),
    prepare=prepare,
    rounds=9,
    seconds=0.25,
)
