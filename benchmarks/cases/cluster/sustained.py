"""Measure a cluster under sustained writes: disk use, memory, restart time, and the cost of snapshots and catch-up.

The bound on disk use is the one given in docs/how-to/limit-disk-and-memory.md.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import RunningCluster, create_job, max_resident_bytes, running_cluster
from benchmarks.reporting.figures import PER_SECOND, Column, Ratio
from copycat.cli.measuring import Measurements, do_nothing, median_measurements
from copycat.io.storage.storage import MEBIBYTE, SEGMENT_BYTES

COMMANDS = 10_000_000
KEY_COUNT = 100_000
MISSED_COMMANDS = 1_000_000
IN_FLIGHT = 256
SAMPLE_SECONDS = 0.25
SNAPSHOT_GLOB = "*.snapshot"

P99_WITH_SNAPSHOT = Column("p99_with_ms", "p99 ms, a snapshot is taken", 2)
P99_WITHOUT_SNAPSHOT = Column("p99_without_ms", "p99 ms, none is", 2)
DISK_COLUMN = Column("disk_mib", "disk MiB, most of one", 1)
DISK_BOUND_COLUMN = Column("bound_mib", "its bound MiB", 1)
MEMORY_COLUMN = Column("mib", "memory MiB, most of one", 1)
RESTART_COLUMN = Column("start_s", "start s", 2)
CATCH_UP_COLUMN = Column("catch_up_s", "level after s", 1)

FOLLOWER_DOWN_CASE = f"{MISSED_COMMANDS:,} puts while a follower is away"
CATCH_UP_CASE = "puts while it is brought up to date"
LONG_RUN_CASE = f"{COMMANDS:,} puts to {KEY_COUNT:,} keys"


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with running_cluster(options) as servers:
        sustained = LongRunBenchmark(options, servers)
        yield Plan(
            [
                Case(LONG_RUN_CASE, sustained.measure_long_run),
                Case(FOLLOWER_DOWN_CASE, sustained.measure_follower_down),
                Case(CATCH_UP_CASE, sustained.measure_catch_up),
            ],
        )


class LongRunBenchmark:
    """The cases of the `sustained` benchmark, which share one cluster that receives puts continuously."""

    def __init__(self, options: Options, servers: RunningCluster) -> None:
        self._options = options
        self._servers = servers
        self._peak_disk_bytes = 0
        self._peak_memory_bytes = 0
        self._killed_member = ""

    async def measure_long_run(self) -> Measurements:
        """Send `COMMANDS` puts, and then time the restart of a follower.

        The puts are measured in time windows, so that windows with and without a snapshot can be compared.
        """
        sampling = asyncio.ensure_future(self._sample_peaks())
        windows: dict[bool, list[Measurements]] = {True: [], False: []}
        try:
            await self._run_puts(fill=True)
            count = 0
            while count < self._options.full_or_tiny(COMMANDS, 1):
                before = await self._snapshot_indexes()
                figures = await self._run_puts()
                windows[await self._snapshot_indexes() != before].append(figures)
                count += round(figures["per_second"] * self._options.seconds)
        finally:
            sampling.cancel()
        both = median_measurements(windows[True] + windows[False])
        return {
            "per_second": both["per_second"],
            "p99_with_ms": median_measurements(windows[True])["p99_ms"] if windows[True] else None,
            "p99_without_ms": median_measurements(windows[False])["p99_ms"] if windows[False] else None,
            "disk_mib": self._peak_disk_bytes / MEBIBYTE,
            "bound_mib": self._disk_bound_bytes() / MEBIBYTE,
            "mib": self._peak_memory_bytes / MEBIBYTE,
            "start_s": await self._time_follower_restart(),
        }

    async def measure_follower_down(self) -> Measurements:
        """Kill a follower, and measure throughput while it misses `MISSED_COMMANDS` puts."""
        leader = await self._servers.leader()
        self._killed_member = next(name for name in self._servers.cluster.members if name != leader)
        self._servers.cluster.kill([self._killed_member])
        rates = []
        count = 0
        while count < self._options.full_or_tiny(MISSED_COMMANDS, 1):
            rates.append(await self._run_puts())
            count += round(rates[-1]["per_second"] * self._options.seconds)
        return {"per_second": median_measurements(rates)["per_second"]}

    async def measure_catch_up(self) -> Measurements:
        """Restart the killed follower under load, and measure throughput and the time it takes to catch up."""
        level: list[asyncio.Future[float]] = []

        def restart_follower() -> None:
            self._servers.cluster.start([self._killed_member])
            level.append(asyncio.ensure_future(self._wait_for_catch_up(time.perf_counter())))

        figures = await self._run_puts(on_start=restart_follower)
        return {"per_second": figures["per_second"], "catch_up_s": await level[0]}

    async def _run_puts(self, *, fill: bool = False, on_start: Callable[[], object] = do_nothing) -> Measurements:
        (leader,) = await self._servers.addresses("leader")
        keys = self._options.full_or_tiny(KEY_COUNT, 50)
        in_flight = self._options.full_or_tiny(IN_FLIGHT, 8)
        wanted = create_job(self._options, leader, in_flight=in_flight, keys=keys, fill=fill)
        return await self._servers.run_jobs(wanted, on_start=on_start)

    async def _snapshot_indexes(self) -> dict[str, object]:
        """Return the index of each member's newest snapshot."""
        answers = await self._servers.cluster.query_statuses()
        return {name: answer.get("snapshot_index") for name, answer in answers.items()}

    async def _sample_peaks(self) -> None:
        """Sample disk and memory use periodically, and record their peaks."""
        while True:
            self._peak_disk_bytes = max(self._peak_disk_bytes, *map(directory_bytes, self._servers.data_directories))
            self._peak_memory_bytes = max(self._peak_memory_bytes, max_resident_bytes(self._servers.process_ids) or 0)
            await asyncio.sleep(SAMPLE_SECONDS)

    def _disk_bound_bytes(self) -> int:
        """Return the documented bound on disk use, in bytes: 3 × live data + 2 × log + 2 segments.

        The size of the largest snapshot serves as an estimate of the live data.
        """
        live = max(
            max((path.stat().st_size for path in each.glob(SNAPSHOT_GLOB)), default=0)
            for each in self._servers.data_directories
        )
        return 3 * live + 2 * SEGMENT_BYTES + 2 * SEGMENT_BYTES

    async def _time_follower_restart(self) -> float:
        """Restart a follower, and return the seconds until it follows the leader and has applied the committed log."""
        leader = await self._servers.leader()
        name = next(name for name in self._servers.cluster.members if name != leader)
        self._servers.cluster.kill([name])
        began = time.perf_counter()
        self._servers.cluster.start([name])
        self._killed_member = name
        return await self._wait_for_catch_up(began)

    async def _wait_for_catch_up(self, began: float) -> float:
        """Wait until the restarted member has applied the current commit index.

        Returns:
            The seconds since `began`.
        """
        wanted = 0

        async def caught_up() -> dict[str, float] | None:
            nonlocal wanted
            answers = await self._servers.cluster.query_statuses()
            wanted = wanted or max(int(answer.get("commit_index", 0)) for answer in answers.values())
            own = answers[self._killed_member]
            there = wanted and own.get("leader") and int(own["applied_index"]) >= wanted
            return {"seconds": time.perf_counter() - began} if there else None

        found = await self._servers.cluster.wait_until(caught_up, f"{self._killed_member} to be level")
        return float(found["seconds"])


def directory_bytes(directory: Path) -> int:
    """Return the total size of the files in a directory, in bytes. Files that are deleted meanwhile are skipped."""
    total = 0
    for path in directory.iterdir():
        try:
            total += path.stat().st_size
        except FileNotFoundError:
            continue
    return total


BENCHMARK = Benchmark(
    name="sustained",
    description=f"Disk and memory after many puts, {IN_FLIGHT} in flight, and the cost of snapshots and catch-up.",
    columns=(
        PER_SECOND,
        P99_WITH_SNAPSHOT,
        P99_WITHOUT_SNAPSHOT,
        DISK_COLUMN,
        DISK_BOUND_COLUMN,
        MEMORY_COLUMN,
        RESTART_COLUMN,
        CATCH_UP_COLUMN,
    ),
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
    ratios=(
        Ratio(
            name="p99 with a snapshot / without",
            key="p99_with_ms",
            case=LONG_RUN_CASE,
            baseline_case=LONG_RUN_CASE,
            baseline_key="p99_without_ms",
        ),
        Ratio(
            name="disk / its bound",
            key="disk_mib",
            case=LONG_RUN_CASE,
            baseline_case=LONG_RUN_CASE,
            baseline_key="bound_mib",
        ),
        Ratio(
            name="puts beside a laggard / usually", key="per_second", case=CATCH_UP_CASE, baseline_case=LONG_RUN_CASE
        ),
        Ratio(
            name="puts beside a laggard / while it is away",
            key="per_second",
            case=CATCH_UP_CASE,
            baseline_case=FOLLOWER_DOWN_CASE,
        ),
    ),
)
