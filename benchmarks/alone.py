"""Measure the latency of one request at a time: at the leader, through a follower, and with `--awake`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from benchmarks.benchmark import Benchmark, Case, Options, Picture, Plan
from benchmarks.cluster import Servers, job, running
from benchmarks.figures import LOAD_COLUMNS, MEDIAN_MS, Ratio
from benchmarks.yardstick import ceiling
from copycat.cli.measuring import Figures
from copycat.testing.processes import LocalCluster

AWAKE_US = 500
KINDS = ("put", "get")
ONE = "one server"
THREE = "three servers"
FAR = f"put, {THREE}, through a follower"
CEILING = f"ceiling: put, {THREE}"


class AwakeCluster(LocalCluster):
    """A cluster whose servers run with `--awake`, so that they poll instead of sleeping between commands."""

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--awake", str(AWAKE_US)]


def name(kind: str, size: str, *, is_awake: bool) -> str:
    return f"{kind}, {size}, awake" if is_awake else f"{kind}, {size}"


USUAL = name("put", THREE, is_awake=False)
RATIOS = (
    *(
        Ratio(
            name=f"{what}, {kind}, {size}: awake / as usual",
            key=key,
            case=name(kind, size, is_awake=True),
            to=name(kind, size, is_awake=False),
        )
        for size in (ONE, THREE)
        for kind in KINDS
        for what, key in (("median", "median_ms"), ("servers µs", "cpu_us_servers"))
    ),
    Ratio(
        name="median, put: through a follower / leader",
        key="median_ms",
        case=FAR,
        to=name("put", THREE, is_awake=False),
    ),
    Ratio(name="median, put: leader / ceiling", key="median_ms", case=name("put", THREE, is_awake=False), to=CEILING),
)


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with (
        running(options, partial(LocalCluster, size=1)) as one,
        running(options, partial(AwakeCluster, size=1)) as awake_one,
        running(options) as three,
        running(options, AwakeCluster) as awake_three,
    ):

        def case(name: str, kind: str, servers: Servers, via: str = "leader") -> Case:
            async def measure() -> Figures:
                address, *_ = await servers.addresses(via)
                return await servers.load(job(options, address, kind))

            return Case(name, measure)

        clusters = {(ONE, False): one, (ONE, True): awake_one, (THREE, False): three, (THREE, True): awake_three}
        yield Plan(
            [
                *(
                    case(name(kind, size, is_awake=is_awake), kind, servers)
                    for kind in KINDS
                    for (size, is_awake), servers in clusters.items()
                ),
                case(FAR, "put", three, "followers"),
                *ceiling(options, CEILING, 1),
            ]
        )


BENCHMARK = Benchmark(
    name="alone",
    question=f'The latency of one request at a time. "awake" means that the servers run with --awake {AWAKE_US}.',
    columns=LOAD_COLUMNS,
    picture=Picture(MEDIAN_MS),
    prepare=prepare,
    ratios=RATIOS,
)
