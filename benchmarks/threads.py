"""Compare blocking calls through `copycat.blocking` with awaited calls, on one in-memory replica and one key."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import copycat
from benchmarks.benchmark import Benchmark, Case, Options, Picture, Plan
from benchmarks.figures import MEDIAN_MS, P99_MS, PER_SECOND, Column, Ratio
from copycat import blocking
from copycat.cli.measuring import Figures, summary
from copycat.collections import DistributedMap

AWAITED = "awaited"
WAITED = "waited for"
TOGETHER = "waited for, in 8 threads"
STARTED = "started, 100 at a time"
THREADS = 8
IN_FLIGHT = 100
CPU = Column("cpu_us", "CPU µs", 1)


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with copycat.open() as cc:
        awaited = await cc.create("values", DistributedMap[str, int])
        waiting = await asyncio.to_thread(blocking.open)
        try:
            values = await asyncio.to_thread(waiting.create, "values", blocking.DistributedMap[str, int])

            def put() -> None:
                values.put("key", 1)

            def put_many() -> None:
                for started in [values.start.put("key", 1) for _ in range(IN_FLIGHT)]:
                    started.join()

            yield Plan([
                Case(AWAITED, lambda: await_puts(awaited, options.seconds)),
                Case(WAITED, lambda: wait_for(put, options.seconds)),
                Case(TOGETHER, lambda: wait_for(put, options.seconds, threads=THREADS)),
                Case(STARTED, lambda: wait_for(put_many, options.seconds, puts=IN_FLIGHT)),
            ])  # fmt: skip
        finally:
            await asyncio.to_thread(waiting.close)


async def await_puts(values: DistributedMap[str, int], seconds: float) -> Figures:
    """Measure sequential awaited puts for `seconds`."""
    latencies = []
    began = time.perf_counter()
    cpu = time.process_time()
    while (now := time.perf_counter()) < began + seconds:
        await values.put("key", 1)
        latencies.append(time.perf_counter() - now)
    return figures(latencies, time.perf_counter() - began, time.process_time() - cpu)


async def wait_for(call: Callable[[], object], seconds: float, *, threads: int = 1, puts: int = 1) -> Figures:
    """Call `call` in a loop in each of `threads` threads for `seconds`, and return the measurements.

    Args:
        puts: The number of puts that each call performs.
    """

    def work(_thread: int) -> list[float]:
        latencies = []
        while (now := time.perf_counter()) < began + seconds:
            call()
            latencies.append(time.perf_counter() - now)
        return latencies

    with ThreadPoolExecutor(threads) as pool:
        began, cpu = time.perf_counter(), time.process_time()
        found = await asyncio.to_thread(lambda: [each for worker in pool.map(work, range(threads)) for each in worker])
        return figures(found, time.perf_counter() - began, time.process_time() - cpu, puts)


def figures(latencies: list[float], seconds: float, cpu: float, puts: int = 1) -> Figures:
    """Compute latency, throughput and CPU time per put, for calls that each perform `puts` puts."""
    count = len(latencies) * puts
    return {**summary(latencies), "per_second": count / seconds, "cpu_us": cpu * 1e6 / count}


BENCHMARK = Benchmark(
    name="threads",
    question="The throughput of blocking puts and of awaited puts, and the CPU time of the process per put.",
    columns=(PER_SECOND, MEDIAN_MS, P99_MS, CPU),
    picture=Picture(PER_SECOND),
    prepare=prepare,
    ratios=(Ratio(name="a put that is waited for, to one that is awaited", key="median_ms", case=WAITED, to=AWAITED),),
)
