"""Measure how a client that writes as fast as it can slows down other clients, with and without a quota."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.benchmark import Benchmark, Case, Options, Picture, Plan
from benchmarks.cluster import job, running
from benchmarks.figures import LOAD_COLUMNS, PER_SECOND, Ratio
from copycat.cli.measuring import Figures
from copycat.client import CopycatClient

ALONE = "alone"
LIMITED = "beside a team at its limit"
FREE = "beside a team without one"
PATHS = {LIMITED: "limited", FREE: "free"}
COMMANDS_MAX = 100  # per second, on the path that has a quota
IN_FLIGHT = 64


@asynccontextmanager
async def greedy(servers: str, path: str) -> AsyncIterator[None]:
    """Run a process that writes to `path` as fast as it can, for the duration of the context."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "benchmarks.greedy", servers, path, stdin=PIPE, stdout=PIPE
    )
    try:
        await process.stdout.readline()  # type: ignore[union-attr]  # stdout is a pipe, not None
        yield
    finally:
        process.kill()
        await process.wait()


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with running(options) as servers:
        (leader,) = await servers.addresses("leader")
        async with CopycatClient(leader) as client:
            await client.access.set_quota(path=PATHS[LIMITED], commands=COMMANDS_MAX)

        async def measure(path: str | None) -> Figures:
            work = job(options, leader, "put", in_flight=options.pick(IN_FLIGHT, 4))
            if path is None:
                return await servers.load(work)
            async with greedy(leader, path):
                return await servers.load(work)

        # Mypy cannot infer the type of a lambda with a default argument.
        yield Plan([Case(name, lambda name=name: measure(PATHS.get(name))) for name in (ALONE, LIMITED, FREE)])  # type: ignore[misc]


BENCHMARK = Benchmark(
    name="quotas",
    question="The effect on other clients of a team that writes as fast as it can, with and without a quota.",
    columns=LOAD_COLUMNS,
    picture=Picture(PER_SECOND),
    prepare=prepare,
    ratios=(Ratio(name="per second: beside a team at its limit / alone", key="per_second", case=LIMITED, to=ALONE),),
)
