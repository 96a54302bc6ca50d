"""Benchmark helpers: load generation, control of client processes, CPU accounting and statistics.

A client process receives its job in its arguments. It prints "ready", waits for "go" on stdin, and prints its result as
one line of JSON. Both `copycat bench` and the programs in `benchmarks/` use this module.
"""

import asyncio
import json
import os
import platform
import statistics
import subprocess
import sys
import time
from asyncio import Future
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from copycat import __version__
from copycat.errors import CopycatError
from copycat.testing.processes import clean_environment
from copycat.util.system.commands import cpu_seconds

READY_MESSAGE = "ready"
START_MESSAGE = "go"
WARM_UP_SECONDS = 0.3  # or the length of the measurement, if that is shorter

OperationStarter = Callable[[], "Future[Any]"]
"""A function that starts one operation and returns its future."""

Measurements = dict[str, Any]
"""Measured values by name. A value is None if it cannot be measured on this system."""


class LoadGenerator:
    """Keeps a fixed number of operations in flight, by starting a new operation whenever one completes.

    Args:
        starts: Functions that each start one operation. The operations in flight are divided evenly among them.
    """

    def __init__(self, starts: Sequence[OperationStarter], in_flight: int) -> None:
        self._operation_starters = starts
        self._concurrency = in_flight
        self._pending_count = 0
        self._deadline = 0.0
        self._finished: Future[None]
        self.latencies: list[float] = []

    async def run(self, seconds: float) -> float:
        """Generate load for `seconds`, and return the elapsed time until the last operation completed.

        If an operation fails, raise its error.
        """
        self._finished = asyncio.get_running_loop().create_future()
        self.latencies = []
        started = time.perf_counter()
        self._deadline = started + seconds
        self._pending_count = self._concurrency
        for number in range(self._concurrency):
            self._start_operation(self._operation_starters[number % len(self._operation_starters)], started)
        await self._finished
        return time.perf_counter() - started

    def _start_operation(self, start: OperationStarter, now: float) -> None:
        start().add_done_callback(partial(self._on_operation_done, start, now))

    def _on_operation_done(self, start: OperationStarter, started: float, future: "Future[Any]") -> None:
        now = time.perf_counter()
        error = future.exception()
        if error is None:
            self.latencies.append(now - started)
            if now < self._deadline:
                start().add_done_callback(partial(self._on_operation_done, start, now))
                return
        self._pending_count -= 1
        if self._finished.done():
            return
        if error is not None:
            self._deadline = 0.0
            self._finished.set_exception(error)
        elif not self._pending_count:
            self._finished.set_result(None)


# -- in a client process -----------------------------------------------------------------------------------------------


async def run_measured_load(load: LoadGenerator, seconds: float) -> Measurements:
    """Warm up, wait for the parent's start signal, and return the latencies and CPU time of one measured run."""
    await load.run(min(WARM_UP_SECONDS, seconds))
    await wait_for_start_signal()
    cpu = time.process_time()
    took = await load.run(seconds)
    cpu = time.process_time() - cpu
    return {"seconds": took, "cpu_seconds": cpu, **summarize_latencies(load.latencies)}


async def wait_for_start_signal() -> None:
    """Print "ready", and wait until the parent process sends "go" on stdin.

    Raises:
        CopycatError: If the parent process has exited.
    """
    print(READY_MESSAGE, flush=True)
    line = await asyncio.to_thread(sys.stdin.readline)
    if line.strip() != START_MESSAGE:
        raise CopycatError("the process that started this client has ended")


def summarize_latencies(latencies: Sequence[float]) -> Measurements:
    """Return the number of latencies, and their median, 99th and 99.9th percentiles in milliseconds."""
    ordered = sorted(latencies)
    return {
        "count": len(ordered),
        "median_ms": percentile(ordered, 500) * 1000,
        "p99_ms": percentile(ordered, 990) * 1000,
        "p999_ms": percentile(ordered, 999) * 1000,
    }


def percentile(ordered: Sequence[float], per_mille: int) -> float:
    """Return a percentile, given in thousandths, of a sorted, non-empty sequence."""
    return ordered[min(len(ordered) * per_mille // 1000, len(ordered) - 1)]


# -- in the parent process ---------------------------------------------------------------------------------------------


async def spawn(module: str, *arguments: str, cwd: Path | None = None) -> asyncio.subprocess.Process:
    """Start a client process: `python -m module arguments`."""
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", module, *arguments),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=clean_environment(),
        cwd=cwd,
        start_new_session=True,
    )


def send_line(client: asyncio.subprocess.Process, word: str) -> None:
    """Write one line to the stdin of a client process."""
    if client.stdin is not None:
        client.stdin.write(f"{word}\n".encode())


async def expect_line(client: asyncio.subprocess.Process, word: str) -> None:
    """Read one line from a client process, and check that it equals `word`.

    Raises:
        CopycatError: If the client prints something else or exits.
    """
    line = await read_line(client)
    if line != word:
        raise CopycatError(f"a client process printed {line!r} instead of {word!r}; see stderr for the error")


async def read_result(client: asyncio.subprocess.Process) -> Measurements:
    """Read the JSON result that a client process prints before it exits."""
    line = await read_line(client)
    if not line:
        raise CopycatError("a client process ended without a result; see stderr for the error")
    return dict(json.loads(line))


async def kill_clients(clients: Sequence[asyncio.subprocess.Process]) -> None:
    """Kill the client processes that are still running, and wait for them to exit."""
    for client in clients:
        if client.returncode is None:
            client.kill()
            await client.wait()


async def read_line(client: asyncio.subprocess.Process) -> str:
    """Return the next line from the stdout of a client process, or "" if the process has exited."""
    return (await client.stdout.readline()).decode().strip() if client.stdout is not None else ""


CpuSecondsByMember = dict[str, float | None]
"""CPU seconds by member id. A value is None if the operating system does not report it."""


def do_nothing() -> None:
    """Do nothing. This is the default `on_start` callback of `measure_each_client`."""


async def measure_each_client(
    clients: Sequence[asyncio.subprocess.Process],
    servers: Mapping[str, int],
    on_start: Callable[[], object] = do_nothing,
) -> tuple[list[Measurements], CpuSecondsByMember]:
    """Start the load in all the newly spawned client processes at the same time, and collect their results.

    Args:
        servers: The process id of each server whose CPU time can be read, by member id.
        on_start: Called when the clients are told to start.

    Returns:
        The result of each client, and the CPU time that each server used during the measurement.
    """
    try:
        await asyncio.gather(*(expect_line(client, READY_MESSAGE) for client in clients))
        before = {name: cpu_seconds(process_id) for name, process_id in servers.items()}
        for client in clients:
            send_line(client, START_MESSAGE)
        on_start()
        found = await asyncio.gather(*(read_result(client) for client in clients))
        after = {name: cpu_seconds(process_id) for name, process_id in servers.items()}
        await asyncio.gather(*(client.wait() for client in clients))
    finally:
        await kill_clients(clients)
    return found, {name: difference_or_none(before[name], after[name]) for name in servers}


async def measure(
    clients: Sequence[asyncio.subprocess.Process], servers: Mapping[str, int], leader: str | None
) -> Measurements:
    """Run the client processes, and return their combined results with the servers' CPU time per operation.

    Args:
        leader: The leader's member id, which is a key of `servers`.
    """
    found, used = await measure_each_client(clients, servers)
    return {
        **combine_client_results(found),
        **server_cpu_per_operation(used, leader, sum(each["count"] for each in found)),
    }


def combine_client_results(found: Sequence[Measurements]) -> Measurements:
    """Combine the results of concurrent clients. Rates are summed, and tail latencies come from the slowest client."""
    count = sum(each["count"] for each in found)
    return {
        "per_second": sum(each["count"] / each["seconds"] for each in found),
        "median_ms": statistics.median(each["median_ms"] for each in found),
        "p99_ms": max(each["p99_ms"] for each in found),
        "p999_ms": max(each["p999_ms"] for each in found),
        "cpu_us_client": microseconds_per_operation(sum(each["cpu_seconds"] for each in found), count),
    }


def server_cpu_per_operation(used: CpuSecondsByMember, leader: str | None, count: int) -> Measurements:
    """Return the CPU microseconds per operation for the leader, an average follower, and all servers together."""
    followers = [seconds for name, seconds in used.items() if name != leader]
    average = mean(list(used.values()))
    return {
        "cpu_us_leader": microseconds_per_operation(used.get(leader or ""), count),
        "cpu_us_follower": microseconds_per_operation(mean(followers), count),
        "cpu_us_servers": microseconds_per_operation(None if average is None else average * len(used), count),
    }


# -- numbers -----------------------------------------------------------------------------------------------------------


def median_measurements(measured: Sequence[Measurements]) -> Measurements:
    """Return the median of each measurement across rounds, or None for a measurement that some round lacks."""
    figures = {}
    for name in measured[0]:
        values = [each[name] for each in measured]
        figures[name] = None if None in values else round(statistics.median(values), 3)
    return figures


def difference_or_none(before: float | None, after: float | None) -> float | None:
    """Return `after - before`, or None if either reading is None."""
    return None if before is None or after is None else after - before


def mean(values: Sequence[float | None]) -> float | None:
    """Return the mean, or None if `values` is empty or contains None."""
    known = [value for value in values if value is not None]
    return statistics.fmean(known) if known and len(known) == len(values) else None


def microseconds_per_operation(seconds: float | None, count: int) -> float | None:
    """Convert a total in seconds to microseconds per operation, or return None if that is undefined."""
    return None if seconds is None or not count else seconds * 1e6 / count


def describe_host() -> Measurements:
    """Return the Copycat and Python versions, the platform and the CPU count of this host."""
    return {
        "copycat": __version__,
        "python": platform.python_version(),
        "system": platform.platform(),
        "cpus": os.cpu_count(),
    }
