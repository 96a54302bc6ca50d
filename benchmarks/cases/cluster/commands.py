"""Measure the throughput and latency of puts, and their CPU cost on the leader, the followers and the client."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.harness.baseline import baseline_cases
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import RunningCluster, create_job, running_cluster
from benchmarks.reporting.figures import LOAD_COLUMNS, PER_SECOND
from copycat.cli.measuring import Measurements

SIZES = (
    *((1, in_flight, 100) for in_flight in (1, 16, 64, 256, 1024)),
    *((4, in_flight, 100) for in_flight in (1, 64, 1024)),
    *((16, in_flight, 100) for in_flight in (1, 64, 1024)),
    *((1, in_flight, 1024) for in_flight in (1, 64, 1024)),
)
"""The cases, as tuples of (client processes, operations in flight per client, value size in bytes)."""

TINY_SIZES = ((2, 8, 1024),)
BASELINE_SIZES = ((1, 1, 100), (1, 64, 100), (1, 1024, 100))


def case_name(clients: int, in_flight: int, value_bytes: int) -> str:
    size = "1 KiB" if value_bytes == 1024 else f"{value_bytes} B"
    return f"put {size}, {clients} × {in_flight:,}"


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with running_cluster(options) as servers:
        cases = []
        for clients, in_flight, value_bytes in options.full_or_tiny(SIZES, TINY_SIZES):
            cases.append(put_case(options, servers, clients, in_flight, value_bytes))
            if (clients, in_flight, value_bytes) in options.full_or_tiny(BASELINE_SIZES, TINY_SIZES):
                label = f"ceiling: {case_name(clients, in_flight, value_bytes)}"
                cases += baseline_cases(options, label, in_flight, clients=clients, value_bytes=value_bytes)
        yield Plan(cases)


def put_case(options: Options, servers: RunningCluster, clients: int, in_flight: int, value_bytes: int) -> Case:
    """Create a case in which `clients` processes send puts to the leader."""

    async def measure() -> Measurements:
        (leader,) = await servers.addresses("leader")
        one = create_job(options, leader, in_flight=in_flight, value_bytes=value_bytes)
        return await servers.run_jobs(*[one] * clients)

    return Case(case_name(clients, in_flight, value_bytes), measure)


BENCHMARK = Benchmark(
    name="commands",
    description="The throughput, latency and CPU cost of puts, by client processes × puts in flight per process.",
    columns=LOAD_COLUMNS,
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
)
