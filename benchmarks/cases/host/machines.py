"""Compare a user's state machine, a shop of orders, with the same shop on PySyncObj, Redis with Lua, and SQLite.

Each case runs a program of `workers.shops` twice: to fill a new directory, and to start from it. All times are CPU
time, so they exclude waiting for the disk. The cases make a number of calls, so `--seconds` does not apply.
"""

import json
import os
import signal
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict
from functools import partial

from benchmarks import ROOT
from benchmarks.cases.host.calls import COPYCAT, REDIS
from benchmarks.harness import peer_servers
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.peer_servers import HIREDIS_NOTE, PYSYNCOBJ, PeerSystem
from benchmarks.reporting.figures import Column, Ratio
from benchmarks.workers.shops.workload import Job
from copycat.cli.measuring import Measurements, read_result, spawn

SQLITE = "SQLite"
PEERS = (
    PYSYNCOBJ,
    peer_servers.REDIS,
    PeerSystem(SQLITE, "sqlite3", "", ()),
)
INDEXED = "indexed"
PICKLED = "pickled"
FORK = "fork=True"
BLOCKING = "blocking"
BLOCKING_CASE = f"{COPYCAT}: small blocking calls in the serving process, without uvloop"

Variant = tuple[str, ...]

PEERS_BY_VARIANT: dict[Variant, tuple[str, ...]] = {
    (): tuple(peer.name for peer in PEERS),
    (INDEXED,): (PYSYNCOBJ.name,),  # in the others, an index cannot share an object with the orders
    (INDEXED, FORK): (),
    (PICKLED,): (),
    (PICKLED, FORK): (),
}

SIZES = (10_000, 100_000)
TINY_SIZE = 20
CALLS = 1000

COMMAND_US = Column("command_us", "command µs")
QUERY_US = Column("query_us", "query µs", 1)
REPEATED_US = Column("repeated_us", "repeated query µs", 1)
LOCK_US = Column("lock_us", "lock block µs")
SNAPSHOT_MS = Column("snapshot_ms", "snapshot ms")
SNAPSHOT_MIB = Column("snapshot_mib", "snapshot MiB")
PAUSE_MS = Column("pause_ms", "longest pause ms", 1)
START_MS = Column("start_ms", "start ms", 1)
PEAK_MIB = Column("mib", "peak MiB")

NOTES = (
    "An order has an Enum, a datetime, two nested records and an expiry. A command replaces an order and publishes a "
    "receipt, and a query returns an order. In an indexed shop, a second dict holds some of the same objects. Times "
    "are the CPU time of all processes involved. The pause is that of a snapshot, and the peak is that of the start.",
    "Copycat's repeated query has `cached=True`. A pickled shop keeps its orders in a container that needs "
    "`pickle=True`, and is measured in the first round only. The time and the peak memory of a snapshot include child "
    "processes, and no commands run during it. Copycat's process collects its garbage before the pause is measured.",
    "Copycat, Redis and SQLite flush each command; PySyncObj does not. PySyncObj and Redis fork to write a snapshot, "
    "and SQLite needs none. Copycat's commands cover a whole snapshot interval, PySyncObj's include a calculated share "
    "of a snapshot, and Redis's include none. PySyncObj's query only reads a local dict. The start and memory of Redis "
    "are those of its server.",
)


def case_name(system: str, size: int, variant: Variant = ()) -> str:
    return ", ".join([f"{system}: {size:,} orders", *variant])


async def measure(options: Options, system: str, size: int, variant: Variant) -> Measurements:
    with tempfile.TemporaryDirectory(prefix="machines-", dir=options.directory) as directory:
        job = partial(
            Job,
            directory=directory,
            size=size,
            calls=options.full_or_tiny(CALLS, 5),
            is_indexed=INDEXED in variant,
            is_pickled=PICKLED in variant,
            forks=FORK in variant,
            until_snapshot=not options.tiny,
        )
        if system == BLOCKING:  # it starts from an empty directory
            return await run_shop(system, job(phase="use"))
        results = await run_shop(system, job(phase="fill"))
        if FORK in variant:  # the snapshot has the same bytes, so the start is the same
            return results
        return results | await run_shop(system, job(phase="use"))


async def run_shop(system: str, job: Job) -> Measurements:
    """Run the program of a system's shop in a new process, and return its results."""
    process = await spawn(f"benchmarks.workers.shops.on_{system.lower()}", json.dumps(asdict(job)), cwd=ROOT)
    try:
        return await read_result(process)
    finally:
        # Kill the whole group, so that an interrupted program leaves no server behind.
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    if sys.platform != "linux":
        yield Plan([], notes=["It needs Linux, which reports the CPU time and the peak memory of a process."])
        return
    absent = [why for peer in PEERS if (why := peer.skip_reason()) is not None]
    systems = [COPYCAT, *(peer.name for peer in PEERS if peer.skip_reason() is None)]
    client_notes = [HIREDIS_NOTE] if REDIS in systems else []
    cases = [
        Case(
            case_name(system, size, variant),
            partial(measure, options, system, size, variant),
            first_round_only=PICKLED in variant,
        )
        for size in options.full_or_tiny(SIZES, (TINY_SIZE,))
        for variant, peers in PEERS_BY_VARIANT.items()
        for system in systems
        if system in (COPYCAT, *peers)
    ]
    cases.append(Case(BLOCKING_CASE, partial(measure, options, BLOCKING, 0, ())))
    yield Plan(cases, notes=[*NOTES, *client_notes, *absent], alternates_order=True)


def goal_ratio(column: Column, peer: str, goal: float, variant: Variant = ()) -> Ratio:
    """Return the ratio of Copycat to `peer` in the largest shop, with the highest value that we aim for."""
    ours = case_name(COPYCAT, SIZES[-1], variant)
    return Ratio(
        name=f"{ours.removeprefix(f'{COPYCAT}: ')}, {column.heading}: {COPYCAT} / {peer}",
        key=column.key,
        case=ours,
        baseline_case=case_name(peer, SIZES[-1], variant),
        goal=goal,
    )


BENCHMARK = Benchmark(
    name="machines",
    description="A user's state machine, a shop of orders, compared with PySyncObj, Redis with Lua, and SQLite.",
    columns=(COMMAND_US, QUERY_US, REPEATED_US, LOCK_US, PAUSE_MS, SNAPSHOT_MS, SNAPSHOT_MIB, START_MS, PEAK_MIB),
    chart=ChartSpec(COMMAND_US),
    prepare=prepare,
    ratios=(
        goal_ratio(COMMAND_US, REDIS, 3.0),
        goal_ratio(START_MS, PYSYNCOBJ.name, 1.2),
        goal_ratio(START_MS, PYSYNCOBJ.name, 1.5, (INDEXED,)),
        goal_ratio(REPEATED_US, REDIS, 0.25),
        Ratio(
            name=f"{SIZES[-1]:,} orders, {INDEXED}, {PAUSE_MS.heading}: with / without a fork",
            key=PAUSE_MS.key,
            case=case_name(COPYCAT, SIZES[-1], (INDEXED, FORK)),
            baseline_case=case_name(COPYCAT, SIZES[-1], (INDEXED,)),
            goal=0.04,
        ),
    ),
)
