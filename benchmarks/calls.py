"""Compare the latency of a blocking call on Copycat and on Redis, in alternating measurements.

Both systems store the data in a separate process, are reached over a Unix socket, and sync each write to disk before
they respond.
"""

import shutil
import statistics
import subprocess
import time
from asyncio import to_thread
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks import frameworks, startup
from benchmarks.benchmark import Benchmark, BenchmarkError, Case, ChartSpec, Options, Plan
from benchmarks.figures import PER_SECOND, Column, Ratio
from benchmarks.frameworks import CACHE_READ_CASE, CACHE_WRITE_CASE, CACHED_VALUE, COPYCAT, RATE_LIMIT_CASE, REDIS
from benchmarks.threads import CPU_COLUMN, THREADS, measure_blocking_calls
from copycat import blocking
from copycat.cli.measuring import Measurements

MEDIAN_US = Column("median_us", "median µs")
US_PER_CALL = Column("each_us", "µs for each")
GET = "get"
PUT = "put"
ADD = "add"
CALL_LABELS = {
    GET: GET,
    PUT: PUT,
    ADD: ADD,
    CACHE_READ_CASE: "cache.get of Django",
    CACHE_WRITE_CASE: "cache.set of Django",
    RATE_LIMIT_CASE: "a rate limit",
}
SHORT_PROGRAM_CASE = "a short program"
PROGRAMS = {
    COPYCAT: """
from copycat import blocking

with blocking.open(sys.argv[1], shared=True) as cc:
    cc.get("values", blocking.DistributedMap[str, str]).get("page")
""",
    REDIS: "import redis",
}
REDIS_START_TIMEOUT_SECONDS = 10.0

Calls = dict[str, Callable[[], object]]


@contextmanager
def copycat_calls(directory: Path, options: Options) -> Iterator[Calls]:
    """Open a shared directory that a keeper process serves, and yield the calls to measure by name."""
    with (
        startup.background_clients(str(directory), process_count=options.full_or_tiny(2, 1)),
        blocking.open(directory, shared=True) as cc,
    ):
        values = cc.create("values", blocking.DistributedMap[str, str])
        counter = cc.create("counter", blocking.DistributedCounter)
        values.put("page", CACHED_VALUE)
        own: Calls = {
            GET: partial(values.get, "page"),
            PUT: partial(values.put, "page", CACHED_VALUE),
            ADD: counter.add,
        }
        yield own | frameworks.framework_calls(f"copycat://{directory}")


@contextmanager
def redis_calls(program: str, directory: Path) -> Iterator[Calls]:
    """Start a Redis server that syncs every write, and yield the calls to measure by name."""
    socket = directory / "redis.socket"
    durable = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    command = [program, "--port", "0", "--unixsocket", str(socket), *durable]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as process:
        try:
            until = time.monotonic() + REDIS_START_TIMEOUT_SECONDS
            while not socket.exists():
                if time.monotonic() > until:
                    raise BenchmarkError(f"redis-server did not start within {REDIS_START_TIMEOUT_SECONDS:g} s")
                time.sleep(0.01)
            with import_module("redis").Redis(unix_socket_path=str(socket)) as client:
                client.set("page", CACHED_VALUE)
                own: Calls = {
                    GET: partial(client.get, "page"),
                    PUT: partial(client.set, "page", CACHED_VALUE),
                    ADD: partial(client.incr, "counter"),
                }
                yield own | frameworks.framework_calls(f"unix://{socket}", limits_url=f"redis+unix://{socket}")
        finally:
            process.kill()


async def measure_call(call: Callable[[], object], seconds: float, threads: int) -> Measurements:
    """Repeat `call` in each of `threads` threads for `seconds`, and return its latency and throughput."""
    found = await measure_blocking_calls(call, seconds, threads=threads)
    return {**found, "median_us": (found["median_ms"] or 0) * 1000, "each_us": 1e6 / (found["per_second"] or 1)}


async def measure_program(text: str, directory: Path, repeats: int) -> Measurements:
    """Run a program `repeats` times, each in a new interpreter, and return its median CPU time."""
    used = []
    for _ in range(repeats):
        before = startup.children_cpu_seconds()
        await startup.run_program(f"import sys\n{text}", directory)
        used.append(startup.children_cpu_seconds() - before)
    return {"cpu_us": statistics.median(used) * 1e6}


def threaded_case_name(operation: str) -> str:
    """Return the name of the multi-threaded case for an operation."""
    return f"{operation}, from {THREADS} threads"


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    if missing := [name for name in ("django", "limits") if find_spec(name) is None]:
        yield Plan([], notes=[f"{', '.join(missing)} is not installed: pip install -e '.[examples]'."])
        return
    stack = ExitStack()
    notes = [f"The short program of {REDIS} only imports its client."]
    # The keeper process outlives its last client, and may write a file while the directory is being removed.
    with TemporaryDirectory(prefix="calls-", dir=options.directory, ignore_cleanup_errors=True) as folder:
        try:
            data = Path(folder) / "data"
            systems = {COPYCAT: await to_thread(stack.enter_context, copycat_calls(data, options))}
            if (program := shutil.which("redis-server")) is None or find_spec("redis") is None:
                notes = ["Redis was left out: redis-server or the package redis is not there."]
            else:
                systems[REDIS] = await to_thread(stack.enter_context, redis_calls(program, Path(folder)))
            rows = [
                *((name, what, 1) for what, name in CALL_LABELS.items()),
                *((threaded_case_name(what), what, THREADS) for what in (GET, PUT)),
            ]
            cases = [
                Case(f"{system}: {name}", partial(measure_call, calls[what], options.seconds, threads))
                for name, what, threads in rows
                for system, calls in systems.items()
            ]
            repeats = options.full_or_tiny(3, 1)
            cases += [
                Case(f"{each}: {SHORT_PROGRAM_CASE}", partial(measure_program, PROGRAMS[each], data, repeats))
                for each in systems
            ]
            yield Plan(cases, notes=notes)
        finally:
            await to_thread(stack.close)


BENCHMARK = Benchmark(
    name="calls",
    description=(
        "The latency of a blocking call in a shared directory, and on a Redis server that also syncs each write."
    ),
    columns=(MEDIAN_US, US_PER_CALL, PER_SECOND, CPU_COLUMN),
    chart=ChartSpec(MEDIAN_US),
    prepare=prepare,
    ratios=tuple(
        Ratio(
            name=f"{name}: {COPYCAT} / {REDIS}",
            key=column.key,
            case=f"{COPYCAT}: {name}",
            baseline_case=f"{REDIS}: {name}",
        )
        for name, column in (
            *((name, MEDIAN_US) for name in CALL_LABELS.values()),
            *((threaded_case_name(what), US_PER_CALL) for what in (GET, PUT)),
            (SHORT_PROGRAM_CASE, CPU_COLUMN),
        )
    ),
)
