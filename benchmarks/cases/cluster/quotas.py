"""Measure how a client that writes as fast as it can slows down other clients, with and without a quota."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import create_job, running_cluster
from benchmarks.reporting.figures import LOAD_COLUMNS, PER_SECOND, Ratio
from copycat.cli.measuring import Measurements
from copycat.client import CopycatClient

UNDISTURBED_CASE = "alone"
WITH_QUOTA_CASE = "beside a team at its limit"
WITHOUT_QUOTA_CASE = "beside a team without one"
PATHS = {WITH_QUOTA_CASE: "limited", WITHOUT_QUOTA_CASE: "free"}
COMMANDS_PER_SECOND_MAX = 100  # per second, on the path that has a quota
IN_FLIGHT = 64


@asynccontextmanager
async def greedy_writer(servers: str, path: str) -> AsyncIterator[None]:
    """Run a process that writes to `path` as fast as it can, for the duration of the context."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "benchmarks.workers.bulk_writer", servers, path, stdin=PIPE, stdout=PIPE
    )
    try:
        await process.stdout.readline()  # type: ignore[union-attr]  # stdout is a pipe, not None
        yield
    finally:
        process.kill()
        await process.wait()


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with running_cluster(options) as servers:
        (leader,) = await servers.addresses("leader")
        async with CopycatClient(leader) as client:
            await client.access.set_quota(path=PATHS[WITH_QUOTA_CASE], commands=COMMANDS_PER_SECOND_MAX)

        async def measure(path: str | None) -> Measurements:
            work = create_job(options, leader, "put", in_flight=options.full_or_tiny(IN_FLIGHT, 4))
            if path is None:
                return await servers.run_jobs(work)
            async with greedy_writer(leader, path):
                return await servers.run_jobs(work)

        # Mypy cannot infer the type of a lambda with a default argument.
        yield Plan(
            [
                Case(name, lambda name=name: measure(PATHS.get(name)))
                for name in (UNDISTURBED_CASE, WITH_QUOTA_CASE, WITHOUT_QUOTA_CASE)
            ]
        )  # type: ignore[misc]


BENCHMARK = Benchmark(
    name="quotas",
    description="The effect on other clients of a team that writes as fast as it can, with and without a quota.",
    columns=LOAD_COLUMNS,
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
    ratios=(
        Ratio(
            name="per second: beside a team at its limit / alone",
            key="per_second",
            case=WITH_QUOTA_CASE,
            baseline_case=UNDISTURBED_CASE,
        ),
    ),
)
