"""Measure a cluster under sustained writes: disk use, memory, restart time, and the cost of snapshots and catch-up.

The bound on disk use is the one given in docs/how-to/limit-disk-and-memory.md.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from benchmarks.benchmark import Benchmark, Case, Options, Picture, Plan
from benchmarks.cluster import Servers, job, resident, running
from benchmarks.figures import PER_SECOND, Column, Ratio
from copycat.cli.measuring import Figures, medians, nothing
from copycat.io.storage.storage import MEBIBYTE, SEGMENT_BYTES

COMMANDS = 10_000_000
KEYS = 100_000
BEHIND = 1_000_000
IN_FLIGHT = 256
SAMPLE_SECONDS = 0.25
SNAPSHOTS = "*.snapshot"

P99_WITH = Column("p99_with_ms", "p99 ms, a snapshot is taken", 2)
P99_WITHOUT = Column("p99_without_ms", "p99 ms, none is", 2)
DISK = Column("disk_mib", "disk MiB, most of one", 1)
BOUND = Column("bound_mib", "its bound MiB", 1)
MEMORY = Column("mib", "memory MiB, most of one", 1)
START = Column("start_s", "start s", 2)
CATCH_UP = Column("catch_up_s", "level after s", 1)

ALONE = f"{BEHIND:,} puts while a follower is away"
BESIDE = "puts while it is brought up to date"
LONG = f"{COMMANDS:,} puts to {KEYS:,} keys"


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with running(options) as servers:
        life = Life(options, servers)
        yield Plan(
            [Case(LONG, life.live_long), Case(ALONE, life.leave_behind), Case(BESIDE, life.bring_up)],
        )


class Life:
    """The cases of the `life` benchmark, which share one cluster that receives puts continuously."""

    def __init__(self, options: Options, servers: Servers) -> None:
        self._options = options
        self._servers = servers
        self._disk_bytes = 0
        self._memory = 0
        self._away = ""

    async def live_long(self) -> Figures:
        """Send `COMMANDS` puts, and then time the restart of a follower.

        The puts are measured in time windows, so that windows with and without a snapshot can be compared.
        """
        sampling = asyncio.ensure_future(self._sample())
        windows: dict[bool, list[Figures]] = {True: [], False: []}
        try:
            await self._load(fill=True)
            count = 0
            while count < self._options.pick(COMMANDS, 1):
                before = await self._snapshots()
                figures = await self._load()
                windows[await self._snapshots() != before].append(figures)
                count += round(figures["per_second"] * self._options.seconds)
        finally:
            sampling.cancel()
        both = medians(windows[True] + windows[False])
        return {
            "per_second": both["per_second"],
            "p99_with_ms": medians(windows[True])["p99_ms"] if windows[True] else None,
            "p99_without_ms": medians(windows[False])["p99_ms"] if windows[False] else None,
            "disk_mib": self._disk_bytes / MEBIBYTE,
            "bound_mib": self._bound() / MEBIBYTE,
            "mib": self._memory / MEBIBYTE,
            "start_s": await self._start_again(),
        }

    async def leave_behind(self) -> Figures:
        """Kill a follower, and measure throughput while it misses `MISSED_COMMANDS` puts."""
        leader = await self._servers.leader()
        self._away = next(name for name in self._servers.cluster.members if name != leader)
        self._servers.cluster.kill([self._away])
        rates = []
        count = 0
        while count < self._options.pick(BEHIND, 1):
            rates.append(await self._load())
            count += round(rates[-1]["per_second"] * self._options.seconds)
        return {"per_second": medians(rates)["per_second"]}

    async def bring_up(self) -> Figures:
        """Restart the killed follower under load, and measure throughput and the time it takes to catch up."""
        level: list[asyncio.Future[float]] = []

        def come_back() -> None:
            self._servers.cluster.start([self._away])
            level.append(asyncio.ensure_future(self._level(time.perf_counter())))

        figures = await self._load(begin=come_back)
        return {"per_second": figures["per_second"], "catch_up_s": await level[0]}

    async def _load(self, *, fill: bool = False, begin: Callable[[], object] = nothing) -> Figures:
        (leader,) = await self._servers.addresses("leader")
        keys = self._options.pick(KEYS, 50)
        in_flight = self._options.pick(IN_FLIGHT, 8)
        wanted = job(self._options, leader, in_flight=in_flight, keys=keys, fill=fill)
        return await self._servers.load(wanted, begin=begin)

    async def _snapshots(self) -> dict[str, object]:
        """Return the index of each member's newest snapshot."""
        answers = await self._servers.cluster.answers()
        return {name: answer.get("snapshot_index") for name, answer in answers.items()}

    async def _sample(self) -> None:
        """Sample disk and memory use periodically, and record their peaks."""
        while True:
            self._disk_bytes = max(self._disk_bytes, *map(size_of, self._servers.data))
            self._memory = max(self._memory, resident(self._servers.process_ids) or 0)
            await asyncio.sleep(SAMPLE_SECONDS)

    def _bound(self) -> int:
        """Return the documented bound on disk use, in bytes: 3 × live data + 2 × log + 2 segments.

        The size of the largest snapshot serves as an estimate of the live data.
        """
        live = max(
            max((path.stat().st_size for path in each.glob(SNAPSHOTS)), default=0) for each in self._servers.data
        )
        return 3 * live + 2 * SEGMENT_BYTES + 2 * SEGMENT_BYTES

    async def _start_again(self) -> float:
        """Restart a follower, and return the seconds until it follows the leader and has applied the committed log."""
        leader = await self._servers.leader()
        name = next(name for name in self._servers.cluster.members if name != leader)
        self._servers.cluster.kill([name])
        began = time.perf_counter()
        self._servers.cluster.start([name])
        self._away = name
        return await self._level(began)

    async def _level(self, began: float) -> float:
        """Wait until the restarted member has applied the current commit index.

        Returns:
            The seconds since `began`.
        """
        wanted = 0

        async def is_level() -> dict[str, float] | None:
            nonlocal wanted
            answers = await self._servers.cluster.answers()
            wanted = wanted or max(int(answer.get("commit_index", 0)) for answer in answers.values())
            own = answers[self._away]
            there = wanted and own.get("leader") and int(own["applied_index"]) >= wanted
            return {"seconds": time.perf_counter() - began} if there else None

        found = await self._servers.cluster.wait_until(is_level, f"{self._away} to be level")
        return float(found["seconds"])


def size_of(directory: Path) -> int:
    """Return the total size of the files in a directory, in bytes. Files that are deleted meanwhile are skipped."""
    total = 0
    for path in directory.iterdir():
        try:
            total += path.stat().st_size
        except FileNotFoundError:
            continue
    return total


BENCHMARK = Benchmark(
    name="life",
    question=f"Disk and memory after many puts, {IN_FLIGHT} in flight, and the cost of snapshots and catch-up.",
    columns=(PER_SECOND, P99_WITH, P99_WITHOUT, DISK, BOUND, MEMORY, START, CATCH_UP),
    picture=Picture(PER_SECOND),
    prepare=prepare,
    ratios=(
        Ratio(name="p99 with a snapshot / without", key="p99_with_ms", case=LONG, to=LONG, to_key="p99_without_ms"),
        Ratio(name="disk / its bound", key="disk_mib", case=LONG, to=LONG, to_key="bound_mib"),
        Ratio(name="puts beside a laggard / usually", key="per_second", case=BESIDE, to=LONG),
        Ratio(name="puts beside a laggard / while it is away", key="per_second", case=BESIDE, to=ALONE),
    ),
)
