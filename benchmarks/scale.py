"""Measure how the cost of a put grows with the number of keys, sessions and resources."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from benchmarks.benchmark import Benchmark, Case, Options, Picture, Plan
from benchmarks.cluster import job, resident
from benchmarks.figures import CPU_CLIENT, CPU_FOLLOWER, CPU_LEADER, MEDIAN_MS, P99_MS, PER_SECOND, Column
from benchmarks.sessions import Crowd, crowd_of
from copycat.cli.measuring import Figures

Steps = dict[str, tuple[int, ...]]

STEPS: Steps = {
    "keys": (1_000, 10_000, 100_000, 1_000_000),
    "sessions": (1, 10, 100, 1_000, 10_000),
    "resources": (1, 10, 100, 1_000, 10_000),
}
TINY_STEPS: Steps = {"keys": (20,), "sessions": (2,), "resources": (3,)}
IN_FLIGHT = 1024
KEYS = 10_000  # the total over all resources

MEMORY = Column("mib", "MiB, largest server", 1)


class Growing:
    """Provides the cluster for each step of the benchmark, and reuses it while one dimension keeps growing."""

    def __init__(self, options: Options, stack: AsyncExitStack) -> None:
        self.options = options
        self._stack = stack
        self._now = ("", 0)
        self._crowd: Crowd | None = None

    async def crowd(self, respect: str, size: int) -> Crowd:
        """Return the cluster for this step. Start a new cluster if the dimension changed or the size did not grow."""
        before, self._now = self._now, (respect, size)
        if self._crowd is None or before[0] != respect or before[1] >= size:
            await self._stack.aclose()
            self._crowd = await self._stack.enter_async_context(crowd_of(self.options))
        return self._crowd


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with AsyncExitStack() as stack:
        growing = Growing(options, stack)
        steps = options.pick(STEPS, TINY_STEPS)
        cases = [case(growing, respect, size) for respect, sizes in steps.items() for size in sizes]
        yield Plan(cases)


def case(growing: Growing, respect: str, size: int) -> Case:
    """Create a case that measures puts from one session, with `size` keys, sessions or resources.

    The additional sessions are idle, whereas all keys and all resources receive writes.
    """
    options = growing.options

    async def measure() -> Figures:
        crowd = await growing.crowd(respect, size)
        (leader,) = await crowd.servers.addresses("leader")
        more: dict[str, Any] = {}
        if respect == "keys":
            more = {"keys": size, "fill": True}
        elif respect == "resources":
            more = {"keys": options.pick(KEYS, 100) // size, "maps": size, "fill": True}
        else:
            await crowd.grow(size - 1)
        figures = await crowd.servers.load(job(options, leader, in_flight=options.pick(IN_FLIGHT, 16), **more))
        memory = resident(crowd.servers.process_ids)
        return {**figures, "mib": None if memory is None else memory / (1 << 20)}

    return Case(f"{respect} {size:,}", measure)


BENCHMARK = Benchmark(
    name="scale",
    question=(f"The cost of a 100 B put, {IN_FLIGHT:,} in flight, by the number of keys, idle sessions or resources."),
    columns=(PER_SECOND, MEDIAN_MS, P99_MS, CPU_LEADER, CPU_FOLLOWER, CPU_CLIENT, MEMORY),
    picture=Picture(CPU_LEADER, "lines"),
    prepare=prepare,
)
