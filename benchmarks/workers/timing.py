"""Time the calls of a workload in `host_worker`."""

import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

Call = Callable[[], object]
Step = tuple[Call, bool]
"""A call, and whether its latency counts."""
Result = dict[str, float]
Workload = Callable[[], Result]


def time_steps(steps: Iterable[Step], seconds: float) -> tuple[int, list[float]]:
    """Run steps for `seconds`, and at least until one counts. Return their number, and the latencies that count."""
    now = time.perf_counter
    deadline = now() + seconds
    latencies = []
    uncounted = 0
    for call, counts in steps:
        began = now()
        call()
        ended = now()
        if not counts:
            uncounted += 1
            continue
        latencies.append(ended - began)
        if ended > deadline:
            break
    return uncounted + len(latencies), latencies


def time_threads(sequences: Sequence[Iterable[Step]], seconds: float) -> Result:
    """Run each sequence of steps in a thread of its own, and summarize the calls of all threads."""
    began = time.perf_counter()
    cpu = time.process_time()
    with ThreadPoolExecutor(len(sequences)) as pool:
        # The main thread takes part, so that a program with one thread is measured as such.
        others = [pool.submit(time_steps, steps, seconds) for steps in sequences[1:]]
        found = [time_steps(sequences[0], seconds), *(each.result() for each in others)]
    elapsed = time.perf_counter() - began
    cpu = time.process_time() - cpu
    latencies = [latency for _, some in found for latency in some]
    return summarize(sum(calls for calls, _ in found), latencies, elapsed, cpu)


def summarize(calls: int, latencies: Sequence[float], seconds: float, cpu_seconds: float) -> Result:
    return {
        "calls": calls,
        "counted": len(latencies),
        "seconds": seconds,
        "cpu_seconds": cpu_seconds,
        "mean_us": statistics.fmean(latencies) * 1e6,
        "median_us": statistics.median(latencies) * 1e6,
        "p99_us": sorted(latencies)[len(latencies) * 99 // 100] * 1e6,
    }
