"""Compare blocking calls through `copycat.blocking` with awaited calls, on one in-memory replica and one key."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import copycat
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.reporting.figures import MEDIAN_MS, P99_MS, PER_SECOND, Column, Ratio
from copycat import blocking
from copycat.cli.measuring import Measurements, summarize_latencies
from copycat.collections import DistributedMap

AWAITED_CASE = "awaited"
BLOCKING_CASE = "waited for"
MULTI_THREAD_CASE = "waited for, in 8 threads"
PIPELINED_CASE = "started, 100 at a time"
THREADS = 8
IN_FLIGHT = 100
CPU_COLUMN = Column("cpu_us", "CPU µs", 1)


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
                Case(AWAITED_CASE, lambda: measure_awaited_puts(awaited, options.seconds)),
                Case(BLOCKING_CASE, lambda: measure_blocking_calls(put, options.seconds)),
                Case(MULTI_THREAD_CASE, lambda: measure_blocking_calls(put, options.seconds, threads=THREADS)),
                Case(PIPELINED_CASE, lambda: measure_blocking_calls(put_many, options.seconds, puts=IN_FLIGHT)),
            ])  # fmt: skip
        finally:
            await asyncio.to_thread(waiting.close)


async def measure_awaited_puts(values: DistributedMap[str, int], seconds: float) -> Measurements:
    """Measure sequential awaited puts for `seconds`."""
    latencies = []
    began = time.perf_counter()
    cpu = time.process_time()
    while (now := time.perf_counter()) < began + seconds:
        await values.put("key", 1)
        latencies.append(time.perf_counter() - now)
    return summarize_calls(latencies, time.perf_counter() - began, time.process_time() - cpu)


async def measure_blocking_calls(
    call: Callable[[], object], seconds: float, *, threads: int = 1, puts: int = 1
) -> Measurements:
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
        return summarize_calls(found, time.perf_counter() - began, time.process_time() - cpu, puts)


def summarize_calls(latencies: list[float], seconds: float, cpu: float, puts: int = 1) -> Measurements:
    """Compute latency, throughput and CPU time per put, for calls that each perform `puts` puts."""
    count = len(latencies) * puts
    return {**summarize_latencies(latencies), "per_second": count / seconds, "cpu_us": cpu * 1e6 / count}


BENCHMARK = Benchmark(
    name="threads",
    description="The throughput of blocking puts and of awaited puts, and the CPU time of the process per put.",
    columns=(PER_SECOND, MEDIAN_MS, P99_MS, CPU_COLUMN),
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
    ratios=(
        Ratio(
            name="a put that is waited for, to one that is awaited",
            key="median_ms",
            case=BLOCKING_CASE,
            baseline_case=AWAITED_CASE,
        ),
    ),
)
