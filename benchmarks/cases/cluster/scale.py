"""Measure how the cost of a put grows with the number of keys, sessions and resources."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from benchmarks.cases.cluster.sessions import IdleSessions, cluster_with_idle_sessions
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import create_job, max_resident_bytes
from benchmarks.reporting.figures import CPU_CLIENT, CPU_FOLLOWER, CPU_LEADER, MEDIAN_MS, P99_MS, PER_SECOND, Column
from copycat.cli.measuring import Measurements

SizesByDimension = dict[str, tuple[int, ...]]

SIZES: SizesByDimension = {
    "keys": (1_000, 10_000, 100_000, 1_000_000),
    "sessions": (1, 10, 100, 1_000, 10_000),
    "resources": (1, 10, 100, 1_000, 10_000),
}
TINY_SIZES: SizesByDimension = {"keys": (20,), "sessions": (2,), "resources": (3,)}
IN_FLIGHT = 1024
TOTAL_KEYS = 10_000  # the total over all resources

MEMORY_COLUMN = Column("mib", "MiB, largest server", 1)


class GrowingCluster:
    """Provides the cluster for each step of the benchmark, and reuses it while one dimension keeps growing."""

    def __init__(self, options: Options, stack: AsyncExitStack) -> None:
        self.options = options
        self._stack = stack
        self._current_step = ("", 0)
        self._idle_sessions: IdleSessions | None = None

    async def cluster_for_step(self, dimension: str, size: int) -> IdleSessions:
        """Return the cluster for this step. Start a new cluster if the dimension changed or the size did not grow."""
        before, self._current_step = self._current_step, (dimension, size)
        if self._idle_sessions is None or before[0] != dimension or before[1] >= size:
            await self._stack.aclose()
            self._idle_sessions = await self._stack.enter_async_context(cluster_with_idle_sessions(self.options))
        return self._idle_sessions


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with AsyncExitStack() as stack:
        growing = GrowingCluster(options, stack)
        steps = options.full_or_tiny(SIZES, TINY_SIZES)
        cases = [scale_case(growing, dimension, size) for dimension, sizes in steps.items() for size in sizes]
        yield Plan(cases)


def scale_case(growing: GrowingCluster, dimension: str, size: int) -> Case:
    """Create a case that measures puts from one session, with `size` keys, sessions or resources.

    The additional sessions are idle, whereas all keys and all resources receive writes.
    """
    options = growing.options

    async def measure() -> Measurements:
        idle = await growing.cluster_for_step(dimension, size)
        (leader,) = await idle.servers.addresses("leader")
        more: dict[str, Any] = {}
        if dimension == "keys":
            more = {"keys": size, "fill": True}
        elif dimension == "resources":
            more = {"keys": options.full_or_tiny(TOTAL_KEYS, 100) // size, "maps": size, "fill": True}
        else:
            await idle.grow(size - 1)
        figures = await idle.servers.run_jobs(
            create_job(options, leader, in_flight=options.full_or_tiny(IN_FLIGHT, 16), **more)
        )
        memory = max_resident_bytes(idle.servers.process_ids)
        return {**figures, "mib": None if memory is None else memory / (1 << 20)}

    return Case(f"{dimension} {size:,}", measure)


BENCHMARK = Benchmark(
    name="scale",
    description=(
        f"The cost of a 100 B put, {IN_FLIGHT:,} in flight, by the number of keys, idle sessions or resources."
    ),
    columns=(PER_SECOND, MEDIAN_MS, P99_MS, CPU_LEADER, CPU_FOLLOWER, CPU_CLIENT, MEMORY_COLUMN),
    chart=ChartSpec(CPU_LEADER, "lines"),
    prepare=prepare,
)
