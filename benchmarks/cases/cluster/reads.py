"""Measure gets at each consistency level, at the leader and at followers, with and without concurrent writes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import RunningCluster, create_job, running_cluster
from benchmarks.reporting.figures import LOAD_COLUMNS, PER_SECOND, Column
from copycat.cli.measuring import Measurements, combine_client_results

CONSISTENCY_LEVELS = {"linearizable": "LINEARIZABLE", "lease": "LINEARIZABLE_LEASE", "serializable": "SERIALIZABLE"}
IN_FLIGHT = 1024
WRITES_IN_FLIGHT = 64
WRITES_COLUMN = Column("writes_per_second", "writes")


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with running_cluster(options) as servers:
        alone = [
            get_case(options, servers, level, via, in_flight)
            for level in CONSISTENCY_LEVELS
            for via in ("leader", "followers")
            for in_flight in (1, IN_FLIGHT)
        ]
        beside = [
            get_case(options, servers, level, "leader", in_flight, writing=True)
            for in_flight in (1, IN_FLIGHT)
            for level in CONSISTENCY_LEVELS
        ]
        few = [
            get_case(options, servers, "serializable", "followers", 16),
            get_case(options, servers, "lease", "leader", 4, writing=True),
        ]
        yield Plan(options.full_or_tiny([*alone, *beside], few))


def get_case(
    options: Options, servers: RunningCluster, level: str, via: str, in_flight: int, *, writing: bool = False
) -> Case:
    """Create a case that sends gets to the leader or a follower.

    Args:
        writing: Whether a second process sends puts to the same member at the same time.
    """
    place = "leader" if via == "leader" else "follower"

    async def measure() -> Measurements:
        address = (await servers.addresses(via))[0]
        one = create_job(options, address, "get", in_flight=in_flight, consistency=CONSISTENCY_LEVELS[level])
        if not writing:
            return await servers.run_jobs(one)
        writes = create_job(options, address, in_flight=options.full_or_tiny(WRITES_IN_FLIGHT, 4))
        (read, written), _ = await servers.run_jobs_unmerged(one, writes)
        # The servers' CPU time covers both reads and writes, so the cost of a read is unknown.
        unknown = dict.fromkeys(("cpu_us_leader", "cpu_us_follower", "cpu_us_servers"))
        return {**combine_client_results([read]), **unknown, "writes_per_second": written["count"] / written["seconds"]}

    return Case(f"{level}, {place}, {in_flight:,}{', while writing' * writing}", measure)


BENCHMARK = Benchmark(
    name="reads",
    description=(
        'The throughput of gets at each consistency level, one at a time and pipelined. "while writing" means that '
        f"another process keeps {WRITES_IN_FLIGHT} puts in flight."
    ),
    columns=(*LOAD_COLUMNS, WRITES_COLUMN),
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
)
