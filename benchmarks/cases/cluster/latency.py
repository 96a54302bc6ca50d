"""Measure the latency of one request at a time: at the leader, through a follower, and with `--awake`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from benchmarks.harness.baseline import baseline_cases
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import RunningCluster, create_job, running_cluster
from benchmarks.reporting.figures import LOAD_COLUMNS, MEDIAN_MS, Ratio
from copycat.cli.measuring import Measurements
from copycat.testing.processes import LocalCluster

AWAKE_US = 500
OPERATIONS = ("put", "get")
ONE_SERVER = "one server"
THREE_SERVERS = "three servers"
VIA_FOLLOWER_CASE = f"put, {THREE_SERVERS}, through a follower"
BASELINE_CASE = f"ceiling: put, {THREE_SERVERS}"


class AwakeCluster(LocalCluster):
    """A cluster whose servers run with `--awake`, so that they poll instead of sleeping between commands."""

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--awake", str(AWAKE_US)]


def case_name(kind: str, size: str, *, is_awake: bool) -> str:
    return f"{kind}, {size}, awake" if is_awake else f"{kind}, {size}"


DEFAULT_PUT_CASE = case_name("put", THREE_SERVERS, is_awake=False)
RATIOS = (
    *(
        Ratio(
            name=f"{what}, {kind}, {size}: awake / as usual",
            key=key,
            case=case_name(kind, size, is_awake=True),
            baseline_case=case_name(kind, size, is_awake=False),
        )
        for size in (ONE_SERVER, THREE_SERVERS)
        for kind in OPERATIONS
        for what, key in (("median", "median_ms"), ("servers µs", "cpu_us_servers"))
    ),
    Ratio(
        name="median, put: through a follower / leader",
        key="median_ms",
        case=VIA_FOLLOWER_CASE,
        baseline_case=case_name("put", THREE_SERVERS, is_awake=False),
    ),
    Ratio(
        name="median, put: leader / ceiling",
        key="median_ms",
        case=case_name("put", THREE_SERVERS, is_awake=False),
        baseline_case=BASELINE_CASE,
    ),
)


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with (
        running_cluster(options, partial(LocalCluster, size=1)) as one,
        running_cluster(options, partial(AwakeCluster, size=1)) as awake_one,
        running_cluster(options) as three,
        running_cluster(options, AwakeCluster) as awake_three,
    ):

        def case(name: str, kind: str, servers: RunningCluster, via: str = "leader") -> Case:
            async def measure() -> Measurements:
                address, *_ = await servers.addresses(via)
                return await servers.run_jobs(create_job(options, address, kind))

            return Case(name, measure)

        clusters = {
            (ONE_SERVER, False): one,
            (ONE_SERVER, True): awake_one,
            (THREE_SERVERS, False): three,
            (THREE_SERVERS, True): awake_three,
        }
        yield Plan(
            [
                *(
                    case(case_name(kind, size, is_awake=is_awake), kind, servers)
                    for kind in OPERATIONS
                    for (size, is_awake), servers in clusters.items()
                ),
                case(VIA_FOLLOWER_CASE, "put", three, "followers"),
                *baseline_cases(options, BASELINE_CASE, 1),
            ]
        )


BENCHMARK = Benchmark(
    name="latency",
    description=f'The latency of one request at a time. "awake" means that the servers run with --awake {AWAKE_US}.',
    columns=LOAD_COLUMNS,
    chart=ChartSpec(MEDIAN_MS),
    prepare=prepare,
    ratios=RATIOS,
)
