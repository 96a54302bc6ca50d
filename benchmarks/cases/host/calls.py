"""Compare blocking calls in a shared directory with the same calls on Redis and diskcache.

Each row is a workload. Its cases, one per system, are measured one after another in each round, and every second round
reverses their order. Copycat and Redis store the data in a separate process, and are reached over a Unix socket.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from itertools import count
from pathlib import Path

from benchmarks.cases.host import startup
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import resident_bytes
from benchmarks.harness.hosts import (
    CALL_COLUMNS,
    CALLER_CPU,
    MEAN_US,
    MEDIAN_US,
    PROCESSES,
    SERVER_CPU,
    US_PER_CALL,
    System,
    WorkerPool,
    worker_pool,
)
from benchmarks.harness.peer_servers import can_measure_redis
from benchmarks.reporting.figures import Column, Ratio
from copycat.cli.measuring import Measurements

COPYCAT = "Copycat"
NOT_DURABLE = "Copycat, durable=False"
AFTER_REMOVALS = "Copycat, after removals"
BEFORE_REMOVALS = "Copycat, before removals"
REDIS = "Redis"
REDIS_EVERYSEC = "Redis everysec"
DISKCACHE = "diskcache"
PEERS = (REDIS, REDIS_EVERYSEC, DISKCACHE)

MEMORY_MIB = Column("mib", "MiB")
BYTES_PER_KEY = Column("bytes_per_key", "bytes per key")

MIXED_KEY_COUNT = 1_000
COLD_KEY_COUNT = 500
MEMORY_KEY_COUNT = 1_000_000
LISTED_KEY_COUNT = 200_000
REMOVED_KEY_COUNT = 99_000
IDLE_SAMPLE_SECONDS = 0.5
IDLE_CPU_SHARE_MAX = 0.05

SHORT_PROGRAMS = {
    "copycat": """
from copycat import blocking

with blocking.open(sys.argv[1], shared=True) as cc:
    cc.get("values", blocking.DistributedMap[str, bytes]).get("page")
""",
    "redis": "import redis",
}
NOTES = (
    f"{REDIS} runs with `appendfsync always`, and {REDIS_EVERYSEC} with `appendfsync everysec`. Diskcache does not "
    f"flush each write. The short program of {REDIS} only imports its client.",
    f"Values have 100 bytes. With 5 % writes, {MIXED_KEY_COUNT:,} keys are chosen by Zipf's law, and median and mean "
    f"are those of the reads. The first key is that of {LISTED_KEY_COUNT:,} keys, before and after the oldest "
    f"{REMOVED_KEY_COUNT:,} are removed. Memory is that of the serving process, and is measured once.",
)

Starter = Callable[[], AbstractAsyncContextManager[System]]
Measure = Callable[[System, Options], Awaitable[Measurements]]


@dataclass(frozen=True, slots=True)
class Row:
    """A workload, the result by which its systems are compared, and the ratios between them.

    Attributes:
        goals: For each pair of a system and its baseline, the highest ratio that we aim for, or None.
        needs_empty_system: Whether to measure the row only once, on systems that are started for it.
        is_summarized: Whether the performance page shows the row. A row that only detects regressions is not shown.
    """

    name: str
    measure: Measure
    column: Column
    goals: Mapping[tuple[str, str], float | None]
    needs_empty_system: bool = field(default=False, kw_only=True)
    is_summarized: bool = field(default=True, kw_only=True)

    @property
    def systems(self) -> list[str]:
        return list(dict.fromkeys(system for pair in self.goals for system in pair))

    def case_name(self, system: str) -> str:
        return f"{system}: {self.name}"

    def ratio_name(self, system: str, baseline: str) -> str:
        return f"{self.name}: {system} / {baseline}"


def repeated(call: str, *, processes: int = 1, threads: int = 1) -> Measure:
    """Return a measurement that repeats a call of `host_worker.create_call`."""
    return lambda system, options: system.measure(
        "repeat", name=call, seconds=options.seconds, processes=processes, threads=threads
    )


def mixed(*, processes: int = 1, threads: int = 1) -> Measure:
    """Return a measurement of reads among 5 % writes."""
    filled_locations = set()

    async def measure(system: System, options: Options) -> Measurements:
        keys = {"prefix": "mixed", "size": options.full_or_tiny(MIXED_KEY_COUNT, 10)}
        if system.settings["location"] not in filled_locations:
            filled_locations.add(system.settings["location"])
            await system.perform("fill", **keys)
            # Each worker reads all keys, like a process that has been running for a while.
            await system.measure("read once", **keys, seconds=60, processes=PROCESSES)
        return await system.measure("mixed", **keys, seconds=options.seconds, processes=processes, threads=threads)

    return measure


def cold_reads(*, is_written: bool) -> Measure:
    """Return a measurement that reads new keys once each. If `is_written`, another process has just written them."""
    numbers = count()

    async def measure(system: System, options: Options) -> Measurements:
        prefix = f"{'written' if is_written else 'absent'} {next(numbers)}"
        keys = {"prefix": prefix, "size": options.full_or_tiny(COLD_KEY_COUNT, 10)}
        if is_written:
            await system.perform("fill", **keys, processes=slice(-1, None))
        return await system.measure("read once", **keys, seconds=options.seconds)

    return measure


def memory(size: int, *, ttl: float | None = None) -> Measure:
    """Return a measurement of the serving process's resident memory after `size` keys were written."""

    async def measure(system: System, options: Options) -> Measurements:
        key_count = options.full_or_tiny(size, 10)
        (server_id,) = system.server_ids()
        empty = resident_bytes(server_id)
        await system.perform("fill", prefix="key", size=key_count, ttl=ttl)
        await wait_until_idle(system, options)
        full = resident_bytes(server_id)
        if empty is None or full is None:
            return {}
        return {
            MEMORY_MIB.key: full / (1 << 20),
            BYTES_PER_KEY.key: (full - empty) / key_count,
        }

    return measure


async def wait_until_idle(system: System, options: Options) -> None:
    """Wait until the serving process has finished its background work, such as a snapshot."""
    while not options.tiny:
        before = system.server_cpu_seconds() or 0.0
        await asyncio.sleep(IDLE_SAMPLE_SECONDS)
        if (system.server_cpu_seconds() or 0.0) - before < IDLE_SAMPLE_SECONDS * IDLE_CPU_SHARE_MAX:
            return


async def short_program(system: System, options: Options) -> Measurements:
    """Run a program in a new interpreter, and return its CPU time."""
    paths = [] if system.source is None else [str(system.source)]
    program = f"import sys\nsys.path[:0] = {paths!r}\n{SHORT_PROGRAMS[system.kind]}"
    before = startup.children_cpu_seconds()
    await startup.run_program(program, Path(system.settings["location"]))
    return {CALLER_CPU.key: (startup.children_cpu_seconds() - before) * 1e6}


def against(redis: float | None = None, diskcache: float | None = None) -> dict[tuple[str, str], float | None]:
    """Return the goals of a row that compares Copycat with Redis and diskcache."""
    return {(COPYCAT, REDIS): redis, (COPYCAT, DISKCACHE): diskcache}


REDIS_ONLY = {(COPYCAT, REDIS): None}
UNFLUSHED_GOALS = {(COPYCAT, REDIS): None, (NOT_DURABLE, REDIS): 0.7, (NOT_DURABLE, REDIS_EVERYSEC): 2.0}
CONCURRENT_PUTS = Row("put, from 4 processes", repeated("put", processes=PROCESSES), US_PER_CALL, against(1.4))

ROWS = (
    Row("get of a hot key", repeated("get"), MEAN_US, against(0.05, 0.3)),
    Row("get of a cold key, just written", cold_reads(is_written=True), MEAN_US, against()),
    Row("get of a cold key, absent", cold_reads(is_written=False), MEAN_US, against()),
    Row("get, from 8 threads", repeated("get", threads=8), US_PER_CALL, REDIS_ONLY),
    Row("cache.get of Django", repeated("cache.get"), MEAN_US, against(0.1)),
    Row("get among 5 % writes, from 4 processes", mixed(processes=PROCESSES), MEAN_US, against(0.05)),
    Row("get among 5 % writes, from 4 threads", mixed(threads=4), MEAN_US, against(0.1)),
    Row("put", repeated("put"), MEDIAN_US, {**against(), (COPYCAT, REDIS_EVERYSEC): None}),
    CONCURRENT_PUTS,
    Row("put, from 8 threads", repeated("put", threads=8), US_PER_CALL, REDIS_ONLY),
    Row("add", repeated("add"), MEDIAN_US, REDIS_ONLY),
    Row("cache.set of Django", repeated("cache.set"), MEDIAN_US, {**UNFLUSHED_GOALS, (NOT_DURABLE, DISKCACHE): None}),
    Row("a rate limit", repeated("limit"), MEDIAN_US, UNFLUSHED_GOALS),
    Row("a short program", short_program, CALLER_CPU, REDIS_ONLY, is_summarized=False),
    Row(
        "the first key", repeated("first key"), MEDIAN_US, {(AFTER_REMOVALS, BEFORE_REMOVALS): 1.0}, is_summarized=False
    ),
    Row(
        "memory of a million keys",
        memory(MEMORY_KEY_COUNT),
        MEMORY_MIB,
        {(COPYCAT, REDIS): 1.55},
        needs_empty_system=True,
    ),
)


@asynccontextmanager
async def listed_directory(pool: WorkerPool, options: Options, *, has_removals: bool) -> AsyncIterator[System]:
    """Fill a shared directory, list its keys so that they are sorted, and then remove the oldest if `has_removals`."""
    async with pool.shared_directory() as system:
        await system.perform("fill", prefix="key", size=options.full_or_tiny(LISTED_KEY_COUNT, 20))
        await system.measure("repeat", name="first key", seconds=0)
        if has_removals:
            await system.perform("remove", prefix="key", size=options.full_or_tiny(REMOVED_KEY_COUNT, 9))
        await wait_until_idle(system, options)
        yield system


def copycat_systems(pool: WorkerPool, options: Options) -> dict[str, Starter]:
    """Return a function that starts each variant of a shared directory, by name."""
    return {
        COPYCAT: pool.shared_directory,
        NOT_DURABLE: partial(pool.shared_directory, durable=False),
        BEFORE_REMOVALS: partial(listed_directory, pool, options, has_removals=False),
        AFTER_REMOVALS: partial(listed_directory, pool, options, has_removals=True),
    }


def available_peers(pool: WorkerPool, notes: list[str]) -> dict[str, Starter]:
    """Return a function that starts each other installed system, by name, and add a note about each missing system."""
    systems: dict[str, Starter] = {}
    if can_measure_redis(notes):
        systems |= {REDIS: partial(pool.redis, "always"), REDIS_EVERYSEC: partial(pool.redis, "everysec")}
    if find_spec("diskcache"):
        systems[DISKCACHE] = pool.diskcache
    else:
        notes.append("Diskcache was left out: it is not installed.")
    return systems


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    if missing := [name for name in ("django", "limits") if find_spec(name) is None]:
        yield Plan([], notes=[f"{', '.join(missing)} is not installed: pip install -e '.[examples]'."])
        return
    async with worker_pool(options) as pool:
        notes = list(NOTES)
        starters = copycat_systems(pool, options) | available_peers(pool, notes)
        running = {name: pool.start_on_first_use(start) for name, start in starters.items()}

        async def measure(row: Row, name: str) -> Measurements:
            if not row.needs_empty_system:
                return await row.measure(await running[name](), options)
            async with starters[name]() as system:
                measured = await row.measure(system, options)
                await system.perform("close", processes=slice(None))
                return measured

        cases = [
            Case(row.case_name(name), partial(measure, row, name), first_round_only=row.needs_empty_system)
            for row in ROWS
            for name in row.systems
            if name in starters
        ]
        yield Plan(cases, notes=notes, alternates_order=True)


BENCHMARK = Benchmark(
    name="calls",
    description="Blocking calls and memory in a shared directory, compared with Redis and diskcache.",
    columns=(*CALL_COLUMNS, MEMORY_MIB, BYTES_PER_KEY),
    chart=ChartSpec(MEDIAN_US),
    prepare=prepare,
    rounds=7,
    seconds=0.25,
    ratios=(
        *(
            Ratio(
                name=row.ratio_name(system, baseline),
                key=row.column.key,
                case=row.case_name(system),
                baseline_case=row.case_name(baseline),
                goal=goal,
            )
            for row in ROWS
            for (system, baseline), goal in row.goals.items()
        ),
        Ratio(
            name=f"{CONCURRENT_PUTS.name}, server's CPU: {COPYCAT} / {REDIS}",
            key=SERVER_CPU.key,
            case=CONCURRENT_PUTS.case_name(COPYCAT),
            baseline_case=CONCURRENT_PUTS.case_name(REDIS),
        ),
    ),
)
