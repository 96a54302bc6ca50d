"""Measure startup times (the import, the first write, a shell command) and the memory of an idle replica."""

import asyncio
import json
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from benchmarks.harness.benchmark import Benchmark, BenchmarkError, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import max_resident_bytes
from benchmarks.reporting.figures import Column, Ratio
from copycat.cli.measuring import Measurements
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.locks import LOCK_FILE
from copycat.shared.files import read_notes
from copycat.shared.takeover import find_keeper_release
from copycat.testing.processes import LocalCluster
from copycat.util.system.commands import cpu_seconds

MILLISECONDS = Column("ms", "ms", 1)
CPU_COLUMN = Column("cpu_ms", "ms of CPU, with its end", 1)
MODULES_COLUMN = Column("modules", "modules")
MEMORY_COLUMN = Column("mib", "MiB", 1)
REPEATS = 5
KEY_COUNT = 1_000_000
VALUE = bytes(100)
FILL_BATCH_SIZE = 2000

INSTRUMENTED_TEMPLATE = """
import json, sys, time
from pathlib import Path
before, began = len(sys.modules), time.perf_counter()
{program}
took = time.perf_counter() - began
lines = Path("/proc/self/status").read_text().splitlines() if Path("/proc/self/status").exists() else []
kib = [int(line.split()[1]) for line in lines if line.startswith("VmRSS:")]
print("\\n" + json.dumps([took * 1000, len(sys.modules) - before, kib[0] / 1024 if kib else None]))
"""

PROGRAMS = {
    "import asyncio": "import asyncio",
    "import copycat": "import copycat",
    "import copycat, map and lock": """
import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
""",
    "one replica on disk, to its first write": """
import asyncio, tempfile
import copycat
from copycat.collections import DistributedMap

async def main(directory):
    async with copycat.open(directory) as cc:
        values = await cc.create("m", DistributedMap[str, int])
        await values.put("k", 1)

with tempfile.TemporaryDirectory(dir=sys.argv[1]) as directory:
    asyncio.run(main(directory))
""",
}

SHARED_DIRECTORY_PROGRAMS = {
    "lock, write and end, in a directory that others use": """
from copycat import blocking
from copycat.blocking import DistributedLock, DistributedMap

with blocking.open(sys.argv[1], shared=True) as cc, cc.create("l", DistributedLock).hold():
    cc.create("m", DistributedMap[str, int]).put("k", 1)
""",
    "copycat get, in a directory that others use": """
from copycat.cli.main import program
sys.argv[:] = ["copycat", "get", "m", "k", "--members", sys.argv[1]]
program()
""",
}
"""Short programs that open a shared directory, as a person or a cron job would run them repeatedly."""

BACKGROUND_CLIENT_PROGRAM = """
import sys
from copycat import blocking
from copycat.blocking import DistributedMap

with blocking.open(sys.argv[1], shared=True) as cc:
    cc.create("m", DistributedMap[str, int]).put("k", 0)
    print(flush=True)
    sys.stdin.read()
"""
KEEPER_START_TIMEOUT_SECONDS = 15.0


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    with (
        # The keeper process outlives its last client, and may write a file while the directory is being removed.
        tempfile.TemporaryDirectory(
            prefix="copycat-benchmark-", dir=options.directory, ignore_cleanup_errors=True
        ) as shared,
        background_clients(shared, process_count=options.full_or_tiny(2, 1)),
    ):
        yield Plan(
            [
                *(program_case(options, name, text, options.directory) for name, text in PROGRAMS.items()),
                *(program_case(options, name, text, Path(shared)) for name, text in SHARED_DIRECTORY_PROGRAMS.items()),
                Case("three servers, from starting them to the first write", lambda: measure_first_write(options)),
                Case(
                    f"a server with {KEY_COUNT:,} keys, from starting it to the first read",
                    lambda: measure_first_read(options),
                ),
            ]
        )


@contextmanager
def background_clients(directory: str, process_count: int) -> Iterator[None]:
    """Keep a shared directory open in `process_count` processes for the duration of the context.

    With more than one process, first wait for a keeper process to take over the directory.
    """
    users = [
        subprocess.Popen(
            [sys.executable, "-c", BACKGROUND_CLIENT_PROGRAM, directory], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        for _ in range(process_count)
    ]
    try:
        for user in users:
            if user.stdout is None or not user.stdout.readline():
                raise BenchmarkError("a shared directory could not be opened; see stderr for the reason")
        until = time.monotonic() + KEEPER_START_TIMEOUT_SECONDS
        while process_count > 1 and not is_served_by_keeper(directory) and time.monotonic() < until:
            time.sleep(0.1)
        yield
    finally:
        for user in users:
            user.communicate()


def is_served_by_keeper(directory: str) -> bool:
    """Return whether a keeper process serves the shared directory."""
    return find_keeper_release(read_notes(OsDisk(), f"{directory}/{LOCK_FILE}")) is not None


def program_case(options: Options, name: str, text: str, directory: Path) -> Case:
    """Create a case that runs a program repeatedly, each time in a new interpreter.

    The case reports the program's run time without interpreter startup, and its memory at the end.
    """

    async def measure() -> Measurements:
        runs = [await measure_program(text, directory) for _ in range(options.full_or_tiny(REPEATS, 1))]
        memory = [mib for _, _, mib, _ in runs if mib is not None]
        return {
            "ms": statistics.median(ms for ms, *_ in runs),
            "cpu_ms": statistics.median(cpu for *_, cpu in runs),
            "modules": runs[0][1],
            "mib": statistics.median(memory) if memory else None,
        }

    return Case(name, measure)


async def measure_program(text: str, directory: Path) -> tuple[float, int, float | None, float]:
    """Run a program twice: once with instrumentation, and once without it to measure CPU time.

    Returns:
        The run time in milliseconds, the number of modules imported, the resident memory in MiB, and the CPU time of
        the whole process in milliseconds.
    """
    output = await run_program(INSTRUMENTED_TEMPLATE.format(program=text), directory)
    milliseconds, modules, mib = json.loads(output.splitlines()[-1])
    before = children_cpu_seconds()
    await run_program(f"import sys\n{text}", directory)
    return milliseconds, modules, mib, (children_cpu_seconds() - before) * 1000


async def run_program(text: str, directory: Path) -> bytes:
    """Run a program in a new interpreter, and return its standard output."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", text, str(directory)), stdout=subprocess.PIPE
    )
    output, _ = await process.communicate()
    if process.returncode:
        raise BenchmarkError("a program exited with an error; see stderr for the reason")
    return output


def children_cpu_seconds() -> float:
    """Return the total CPU seconds used by child processes that have exited."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


async def measure_first_write(options: Options) -> Measurements:
    """Measure the time from starting three servers with empty disks until a client's first write completes.

    The result `mib` is the memory of the largest server after that write.
    """
    with tempfile.TemporaryDirectory(prefix="copycat-benchmark-", dir=options.directory) as directory:
        cluster = LocalCluster(Path(directory))
        try:
            began = time.perf_counter()
            cluster.start()
            async with CopycatClient(cluster.addresses) as client:
                values = await client.create("m", DistributedMap[str, int])
                await values.put("k", 1)
                took = time.perf_counter() - began
            await cluster.wait_for_leader()
            memory = max_resident_bytes({name: cluster.process_id(name) for name in cluster.members})
        finally:
            cluster.kill()
    return {"ms": took * 1000, "cpu_ms": None, "modules": None, "mib": None if memory is None else memory / (1 << 20)}


async def measure_first_read(options: Options) -> Measurements:
    """Fill a server with keys, kill it, and measure the time from its restart to the first read."""
    with tempfile.TemporaryDirectory(prefix="copycat-benchmark-", dir=options.directory) as directory:
        cluster = LocalCluster(Path(directory), size=1)
        name = next(iter(cluster.members))
        keys = range(options.full_or_tiny(KEY_COUNT, 10))
        try:
            cluster.start()
            async with CopycatClient(cluster.addresses) as client:
                values = await client.create("m", DistributedMap[int, bytes])
                for first in keys[::FILL_BATCH_SIZE]:
                    await asyncio.gather(*(values.put(key, VALUE) for key in keys[first : first + FILL_BATCH_SIZE]))
            cluster.kill()
            began = time.perf_counter()
            cluster.start()
            async with CopycatClient(cluster.addresses) as client:
                values = await client.create("m", DistributedMap[int, bytes])
                if await values.get(keys[-1]) != VALUE:
                    raise BenchmarkError("the server lost an acknowledged write")
                took = time.perf_counter() - began
            used, memory = cpu_seconds(cluster.process_id(name)), max_resident_bytes({name: cluster.process_id(name)})
        finally:
            cluster.kill()
    return {
        "ms": took * 1000,
        "cpu_ms": None if used is None else used * 1000,
        "modules": None,
        "mib": None if memory is None else memory / (1 << 20),
    }


BENCHMARK = Benchmark(
    name="startup",
    description="Startup time, and the memory in use after startup. For three servers, that of the largest server.",
    columns=(MILLISECONDS, CPU_COLUMN, MODULES_COLUMN, MEMORY_COLUMN),
    chart=ChartSpec(MILLISECONDS),
    prepare=prepare,
    ratios=tuple(
        Ratio(name=f"CPU, {case} / import asyncio", key="cpu_ms", case=case, baseline_case="import asyncio")
        for case in ("import copycat", *SHARED_DIRECTORY_PROGRAMS)
    ),
)
