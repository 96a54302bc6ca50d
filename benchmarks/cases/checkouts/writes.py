"""Compare writes and locks with those of another checkout: `python -m benchmarks writes --against DIR`."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

from benchmarks import ROOT
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import running_cluster
from benchmarks.harness.hosts import (
    CALL_COLUMNS,
    PROCESSES,
    SERVER_CPU,
    US_PER_CALL,
    System,
    WorkerPool,
    worker_pool,
)
from benchmarks.reporting.figures import Ratio
from benchmarks.workers.stores import BATCH_SIZE
from copycat.cli.measuring import Measurements
from copycat.testing.processes import LocalCluster

THIS = "this checkout"
OTHER = "other checkout"
SHARED_DIRECTORY = "shared directory"
THREE_SERVERS = "three servers"
SLOWDOWN_MAX = 1.1

WORKLOADS = {
    "put": {"workload": "repeat", "name": "put"},
    f"put, from {PROCESSES} processes": {"workload": "repeat", "name": "put", "processes": PROCESSES},
    f"put, {BATCH_SIZE:,} at once": {"workload": "batches"},
}
LOCK_WORKLOADS = {
    "lock and unlock": {"workload": "repeat", "name": "lock and unlock"},
    f"lock and unlock, from {PROCESSES} processes": {
        "workload": "repeat",
        "name": "lock and unlock",
        "processes": PROCESSES,
    },
    "lock with an empty block": {"workload": "repeat", "name": "empty block"},
}
ROWS = {
    f"{place}, {name}": (place, arguments)
    for place in (SHARED_DIRECTORY, THREE_SERVERS)
    for name, arguments in WORKLOADS.items()
} | {f"{SHARED_DIRECTORY}, {name}": (SHARED_DIRECTORY, arguments) for name, arguments in LOCK_WORKLOADS.items()}


class CheckoutCluster(LocalCluster):
    """Three servers that import Copycat from the directory `source`."""

    def __init__(self, directory: Path, source: Path) -> None:
        super().__init__(directory)
        self._source = source

    def environment(self, name: str) -> dict[str, str]:
        environment = super().environment(name)
        paths = filter(None, [str(self._source), environment.get("PYTHONPATH")])
        return {**environment, "PYTHONPATH": os.pathsep.join(paths)}


def source_directories(options: Options) -> dict[str, Path]:
    """Return the `src` directory of this checkout, and of the other checkout if there is one."""
    roots = {THIS: ROOT, OTHER: options.other_checkout}
    return {checkout: root.resolve() / "src" for checkout, root in roots.items() if root is not None}


@asynccontextmanager
async def three_servers(pool: WorkerPool, options: Options, source: Path) -> AsyncIterator[System]:
    """Start a cluster, whose leader the workers of `pool` call."""
    async with running_cluster(options, partial(CheckoutCluster, source=source)) as servers:
        yield System(
            workers=pool.workers,
            kind="copycat",
            settings={"location": f"copycat://{servers.cluster.addresses}?leader"},
            server_ids=lambda: list(servers.process_ids.values()),
        )


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    if options.other_checkout is None:
        yield Plan([], notes=["Name the other checkout with --against DIR."])
        return
    async with AsyncExitStack() as stack:
        systems: dict[tuple[str, str], Callable[[], Awaitable[System]]] = {}
        for checkout, source in source_directories(options).items():
            pool = await stack.enter_async_context(worker_pool(options, source))
            systems[checkout, SHARED_DIRECTORY] = pool.start_on_first_use(pool.shared_directory)
            systems[checkout, THREE_SERVERS] = pool.start_on_first_use(partial(three_servers, pool, options, source))

        async def measure(checkout: str, row: str) -> Measurements:
            place, arguments = ROWS[row]
            system = await systems[checkout, place]()
            return await system.measure(**arguments, seconds=options.seconds)

        cases = [Case(f"{each}: {row}", partial(measure, each, row)) for row in ROWS for each in (THIS, OTHER)]
        yield Plan(cases, alternates_order=True)


BENCHMARK = Benchmark(
    name="writes",
    description="Puts and locks in a shared directory, and puts on servers, next to another checkout (--against).",
    columns=CALL_COLUMNS,
    chart=ChartSpec(US_PER_CALL),
    prepare=prepare,
    rounds=15,
    seconds=0.5,
    ratios=tuple(
        Ratio(
            name=f"{row}, {column.heading}: this / other",
            key=column.key,
            case=f"{THIS}: {row}",
            baseline_case=f"{OTHER}: {row}",
            goal=goal,
        )
        for column, goal in ((US_PER_CALL, SLOWDOWN_MAX), (SERVER_CPU, None))
        for row in ROWS
    ),
)
