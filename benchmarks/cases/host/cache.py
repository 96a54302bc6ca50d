"""Compare a cache of realistic size in a shared directory with Redis and diskcache.

Each case has a system of its own, which is filled before its first round. A case therefore does the same work whichever
others `--only` selects. The cases make a number of calls, not calls for a time, so `--seconds` does not apply.
"""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import count

from benchmarks.cases.host.calls import (
    BYTES_PER_KEY,
    COPYCAT,
    DISKCACHE,
    REDIS,
    REDIS_EVERYSEC,
    Starter,
    available_peers,
    memory,
)
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.hosts import MEAN_US, MEDIAN_US, System, WorkerPool, worker_pool
from benchmarks.reporting.figures import Column, Ratio
from copycat.cli.measuring import Measurements

P99_US = Column("p99_us", "p99 µs", 1)
TOTAL_CPU = Column("total_cpu_us", "CPU µs", 1)
COLUMNS = (MEAN_US, MEDIAN_US, P99_US, TOTAL_CPU, Column("calls", "calls"), Column("snapshots", "snapshots"))

PROCESSES = 2
"""The caller, and an idle process, without which no keeper would start."""

TTL_SECONDS = 3600
MEMORY_ROW = "memory of a key with a time to live"
MEMORY_KEY_COUNT = 100_000
MANUAL_SERVER_OPTIONS = ("--snapshot-log-size", "4")
"""The options that docs/how-to/share-a-directory.md gives to `copycat server --shared`."""

NOTES = (
    "One process makes blocking calls, and chooses keys by Zipf's law. CPU time is that of caller and server together. "
    "Each round of Copycat's puts covers whole snapshot intervals. Redis never rewrites its log here.",
    f"Next to {REDIS}, which runs with `appendfsync always`, Copycat flushes each write. Next to {REDIS_EVERYSEC}, the "
    "cache has `durable=False`. Diskcache does not flush each write, and takes no lock for a miss. The puts of 10 KB "
    f"go to `copycat server --shared {' '.join(MANUAL_SERVER_OPTIONS)}` in bursts of 500. Memory is measured once, "
    f"with a map of {MEMORY_KEY_COUNT:,} values of 100 bytes.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Contents:
    """What a cache holds before the first round. These are the arguments of `cache_workloads.fill_cache`."""

    size: int
    value_bytes: int = 100
    ttl: int | None = None
    warm_up_reads: int = 0
    is_django: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A workload, and the results by which the systems are compared.

    Attributes:
        workload: A key of `host_worker.WORKLOADS`.
        calls: The least number of calls in each round.
        goals: For each compared result, the highest ratio to Redis that we aim for, or None.
        is_durable: Whether Copycat and Redis flush each write.
        arguments: Further arguments of the workload.
        server_options: If there are any, `copycat server` serves the directory instead of a keeper.
    """

    name: str
    workload: str
    calls: int
    contents: Contents | None = None
    goals: Mapping[Column, float | None]
    is_durable: bool = False
    arguments: Mapping[str, int] = field(default_factory=dict)
    server_options: tuple[str, ...] = ()

    @property
    def peers(self) -> tuple[str, str]:
        return REDIS if self.is_durable else REDIS_EVERYSEC, DISKCACHE


def expiring_puts(size: int, goals: Mapping[Column, float | None]) -> Row:
    """Return the row of puts among `size` keys that all have a time to live."""
    return Row(
        name=f"put among {size:,} keys with a time to live",
        workload="puts",
        calls=3000,
        contents=Contents(size=size, ttl=TTL_SECONDS),
        goals=goals,
    )


SMALL_VALUES = Contents(size=50_000, value_bytes=1000, warm_up_reads=6000)
LARGE_VALUES = Contents(size=6000, value_bytes=10_000, warm_up_reads=4000)

ROWS = (
    Row(
        name="get of 1 KB among 50,000 keys", workload="gets", calls=1200, contents=SMALL_VALUES, goals={MEAN_US: 0.65}
    ),
    Row(
        name="get_many of 20 × 1 KB among 50,000 keys",
        workload="get_many",
        calls=500,
        contents=SMALL_VALUES,
        goals={MEAN_US: 1.2},
        arguments={"batch_size": 20},
    ),
    Row(
        name="get_many of 20 × 10 KB among 6,000 keys",
        workload="get_many",
        calls=500,
        contents=LARGE_VALUES,
        goals={MEAN_US: 1.0},
        arguments={"batch_size": 20},
    ),
    Row(
        name="Django's get_many of 20 × 10 KB among 6,000 keys",
        workload="Django's get_many",
        calls=500,
        contents=replace(LARGE_VALUES, is_django=True),
        goals={MEAN_US: 1.0},
        arguments={"batch_size": 20},
    ),
    expiring_puts(1000, {MEAN_US: 2.0}),
    expiring_puts(100_000, {MEAN_US: 2.4, P99_US: 5.0}),
    Row(
        name="put of 10 KB among 200 MB",
        workload="puts",
        calls=1000,
        contents=Contents(size=20_000, value_bytes=10_000),
        goals={TOTAL_CPU: 2.0},
        is_durable=True,
        arguments={"burst": 500},
        server_options=MANUAL_SERVER_OPTIONS,
    ),
    Row(
        name="hit of a cached function",
        workload="function calls",
        calls=2000,
        goals={MEAN_US: None},
        is_durable=True,
        arguments={"cached_count": 50},
    ),
    Row(name="miss of a cached function", workload="function calls", calls=200, goals={MEAN_US: 1.2}, is_durable=True),
)
COMPARISONS = (
    *((row.name, column, goal, row.peers) for row in ROWS for column, goal in row.goals.items()),
    (MEMORY_ROW, BYTES_PER_KEY, 2.0, (REDIS,)),
)
"""For each line of the performance page: the workload, the result, the goal against Redis, and the other systems."""


def copycat_starter(pool: WorkerPool, row: Row) -> Starter:
    return partial(
        pool.shared_directory, kind="copycat cache", durable=row.is_durable, server_options=row.server_options
    )


def create_case(name: str, row: Row, start: Starter, pool: WorkerPool, options: Options) -> Case:
    """Create the case that measures `row` on the system `name`."""
    contents = row.contents and options.full_or_tiny(row.contents, replace(row.contents, size=10, warm_up_reads=10))
    arguments: dict[str, int | None] = {"calls": options.full_or_tiny(row.calls, 5), **row.arguments}
    until_snapshot = row.workload == "puts" and name == COPYCAT and not options.tiny
    if contents is not None:
        arguments["size"] = contents.size
        if row.workload == "puts":
            arguments |= {"value_bytes": contents.value_bytes, "ttl": contents.ttl, "until_snapshot": until_snapshot}

    @asynccontextmanager
    async def start_and_fill() -> AsyncIterator[System]:
        async with start() as system:
            if contents is not None:
                await system.perform("fill cache", **asdict(contents))
            if until_snapshot:  # the first round, too, must begin where a snapshot ends
                await system.measure_one(row.workload, **{**arguments, "calls": 100}, seed=0)
            yield system

    running = pool.start_on_first_use(start_and_fill)
    seeds = count(1)

    async def measure() -> Measurements:
        system = await running()
        result, server_seconds = await system.measure_one(row.workload, **arguments, seed=next(seeds))
        if server_seconds is not None or not system.server_ids():
            result[TOTAL_CPU.key] = (result["cpu_seconds"] + (server_seconds or 0)) * 1e6 / result["calls"]
        return {column.key: result.get(column.key) for column in COLUMNS}

    return Case(f"{name}: {row.name}", measure)


async def measure_memory(start: Starter, options: Options) -> Measurements:
    async with start() as system:
        measured = await memory(MEMORY_KEY_COUNT, ttl=TTL_SECONDS)(system, options)
        await system.perform("close", processes=slice(None))
        return measured


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with worker_pool(options, size=options.full_or_tiny(PROCESSES, 1)) as pool:
        notes = list(NOTES)
        peers = available_peers(pool, notes)
        cases = []
        for row in ROWS:
            cases.append(create_case(COPYCAT, row, copycat_starter(pool, row), pool, options))
            cases += [create_case(name, row, peers[name], pool, options) for name in row.peers if name in peers]
        cases += [
            Case(f"{name}: {MEMORY_ROW}", partial(measure_memory, start, options), first_round_only=True)
            for name, start in ((COPYCAT, pool.shared_directory), (REDIS, peers.get(REDIS)))
            if start is not None
        ]
        yield Plan(cases, notes=notes, alternates_order=True)


BENCHMARK = Benchmark(
    name="cache",
    description="A cache of realistic size in a shared directory, compared with Redis and diskcache.",
    columns=(*COLUMNS, BYTES_PER_KEY),
    chart=ChartSpec(MEAN_US),
    prepare=prepare,
    rounds=5,
    seconds=0.25,
    ratios=tuple(
        Ratio(
            name=f"{name}, {column.heading}: {COPYCAT} / {peer}",
            key=column.key,
            case=f"{COPYCAT}: {name}",
            baseline_case=f"{peer}: {name}",
            goal=None if peer == DISKCACHE else goal,
        )
        for name, column, goal, peers in COMPARISONS
        for peer in peers
    ),
)
