"""Start Copycat, Redis and diskcache on this host, and measure calls to them from a pool of worker processes."""

import asyncio
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

from benchmarks import ROOT
from benchmarks.cases.host.startup import is_served_by_keeper
from benchmarks.harness.benchmark import BenchmarkError, Options
from benchmarks.reporting.figures import PER_SECOND, Column
from copycat.cli.measuring import (
    READY_MESSAGE,
    START_MESSAGE,
    Measurements,
    expect_line,
    kill_clients,
    microseconds_per_operation,
    read_result,
    send_line,
    spawn,
)
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.locks import LOCK_FILE
from copycat.shared.files import read_notes

T = TypeVar("T")

PROCESSES = 4
START_TIMEOUT_SECONDS = 30.0
POLL_SECONDS = 0.02

MEDIAN_US = Column("median_us", "median µs", 1)
MEAN_US = Column("mean_us", "mean µs", 1)
US_PER_CALL = Column("each_us", "µs for each", 1)
CALLER_CPU = Column("cpu_us", "caller's CPU µs", 1)
SERVER_CPU = Column("server_cpu_us", "server's CPU µs", 1)
CALL_COLUMNS = (MEDIAN_US, MEAN_US, US_PER_CALL, PER_SECOND, CALLER_CPU, SERVER_CPU)
"""The results of `System.measure`. "µs for each" is the inverse of the throughput of all callers together."""


@dataclass(frozen=True, slots=True, kw_only=True)
class System:
    """A running system, and the workers that call it.

    Attributes:
        kind: A key of `host_worker.STORES`.
        settings: The arguments of that class.
        server_ids: Returns the ids of the processes that serve the calls.
        source: The directory from which the workers import Copycat. None means the installed package.
    """

    workers: Sequence[asyncio.subprocess.Process]
    kind: str
    settings: Mapping[str, Any]
    server_ids: Callable[[], Sequence[int]] = tuple
    source: Path | None = None

    async def perform(self, action: str, *, processes: slice = slice(1), **arguments: Any) -> None:
        """Let the workers that `processes` selects perform one of `host_worker.ACTIONS`."""
        await self._request(self.workers[processes], action, arguments)

    async def measure(self, workload: str, *, processes: int = 1, **arguments: Any) -> Measurements:
        """Run one of `host_worker.WORKLOADS` in several workers at the same time, and return their combined results."""
        return combine_results(*await self._request(self.workers[:processes], workload, arguments))

    async def measure_one(self, workload: str, **arguments: Any) -> tuple[Measurements, float | None]:
        """Run a workload in one worker, and return its result and the CPU seconds of the serving processes."""
        (result,), server_seconds = await self._request(self.workers[:1], workload, arguments)
        return result, server_seconds

    def server_cpu_seconds(self) -> float | None:
        """Return the CPU time of all serving processes so far, or None if there are none or it is unknown.

        `measuring.cpu_seconds` counts in ticks of 10 ms, which are too coarse for short measurements.
        """
        if sys.platform != "linux":
            return None
        try:
            # This is the clock of clock_getcpuclockid(3), which Python lacks. It includes threads that have exited.
            return sum(time.clock_gettime(~process_id << 3 | 2) for process_id in self.server_ids()) or None
        except OSError:  # a process has exited
            return None

    async def _request(
        self, workers: Sequence[asyncio.subprocess.Process], name: str, arguments: Mapping[str, Any]
    ) -> tuple[list[Measurements], float | None]:
        """Return the result of each worker, and the CPU seconds that the serving processes used meanwhile."""
        for worker in workers:
            send_line(worker, json.dumps([self.kind, self.settings, name, arguments]))
        for worker in workers:
            await expect_line(worker, READY_MESSAGE)
        before = self.server_cpu_seconds()
        for worker in workers:
            send_line(worker, START_MESSAGE)
        results = [await read_result(worker) for worker in workers]
        after = self.server_cpu_seconds()
        return results, None if before is None or after is None else after - before


def combine_results(results: Sequence[Measurements], server_cpu_seconds: float | None) -> Measurements:
    """Combine the results of concurrent workers. A worker's latencies weigh as much as it made calls that count."""
    calls = sum(each["calls"] for each in results)
    weights = [each["counted"] for each in results]
    per_second = sum(each["calls"] / each["seconds"] for each in results)
    return {
        MEDIAN_US.key: statistics.fmean([each["median_us"] for each in results], weights),
        MEAN_US.key: statistics.fmean([each["mean_us"] for each in results], weights),
        US_PER_CALL.key: 1e6 / per_second,
        PER_SECOND.key: per_second,
        CALLER_CPU.key: microseconds_per_operation(sum(each["cpu_seconds"] for each in results), calls),
        SERVER_CPU.key: microseconds_per_operation(server_cpu_seconds, calls),
    }


class WorkerPool:
    """Worker processes that use one checkout of Copycat. Each method starts a system for them with empty data."""

    def __init__(
        self, workers: Sequence[asyncio.subprocess.Process], directory: Path, stack: AsyncExitStack, source: Path | None
    ) -> None:
        self.workers = workers
        self._directory = directory
        self._stack = stack
        self._source = source

    def start_on_first_use(self, start: Callable[[], AbstractAsyncContextManager[T]]) -> Callable[[], Awaitable[T]]:
        """Return a function that starts a system once, so that only the selected cases pay for their setup.

        The system runs until the workers have been killed.
        """
        started: list[T] = []

        async def get() -> T:
            if not started:
                started.append(await self._stack.enter_async_context(start()))
            return started[0]

        return get

    def _temporary_directory(self) -> "TemporaryDirectory[str]":
        # A serving process may still write a file while the directory is being removed.
        return TemporaryDirectory(prefix="calls-", dir=self._directory, ignore_cleanup_errors=True)

    @asynccontextmanager
    async def shared_directory(
        self, *, kind: str = "copycat", durable: bool = True, server_options: Sequence[str] = ()
    ) -> AsyncIterator[System]:
        """Open a shared directory in all workers. If there are several, wait until a keeper serves it.

        Args:
            server_options: If there are any, `copycat server` serves the directory with these options instead.
        """
        async with AsyncExitStack() as stack:
            directory = f"{stack.enter_context(self._temporary_directory())}/data"
            if server_options:
                command = ["copycat", "server", "--until-eof", "--shared", "--data", directory, *server_options]
                server = await spawn(*command, "--log-level", "warning", cwd=self._source)
                stack.push_async_callback(kill_clients, [server])
                await wait_until(Path(directory, "socket").exists, "copycat server to start")

            def server_ids() -> list[int]:
                owner = read_notes(OsDisk(), f"{directory}/{LOCK_FILE}")[0]  # "pid 123 …"
                return [int(word) for word in owner.split()[1:2]]

            settings = {"location": directory, "durable": durable}
            system = System(
                workers=self.workers, kind=kind, settings=settings, server_ids=server_ids, source=self._source
            )
            await system.perform("open", processes=slice(None))
            if len(self.workers) > 1 and not server_options:
                await wait_until(lambda: is_served_by_keeper(directory), "a keeper to serve the shared directory")
            keeper_ids = set(server_ids() if is_served_by_keeper(directory) else ())
            try:
                yield system
            finally:
                # Left alone, the keeper would write a snapshot of its data during later measurements.
                for keeper_id in keeper_ids.intersection(server_ids()):
                    with suppress(ProcessLookupError):
                        os.kill(keeper_id, signal.SIGKILL)

    @asynccontextmanager
    async def redis(self, appendfsync: str) -> AsyncIterator[System]:
        """Start a Redis server that logs its writes, and syncs the log as `appendfsync` says."""
        with self._temporary_directory() as folder:
            socket = Path(folder) / "socket"
            # A rewrite of the log would fork a process that competes with whichever system is being measured.
            persistence = f"--appendonly yes --appendfsync {appendfsync} --auto-aof-rewrite-percentage 0".split()
            command = ["redis-server", "--port", "0", "--unixsocket", str(socket), *persistence, "--save", ""]
            server = await asyncio.create_subprocess_exec(*command, cwd=folder, stdout=subprocess.DEVNULL)
            try:
                await wait_until(socket.exists, "redis-server to start")
                settings = {"location": str(socket)}
                yield System(workers=self.workers, kind="redis", settings=settings, server_ids=lambda: [server.pid])
            finally:
                await kill_clients([server])

    @asynccontextmanager
    async def diskcache(self) -> AsyncIterator[System]:
        """Provide a directory for diskcache, which has no server."""
        with self._temporary_directory() as folder:
            yield System(workers=self.workers, kind="diskcache", settings={"location": folder})


@asynccontextmanager
async def worker_pool(
    options: Options, source: Path | None = None, *, size: int | None = None
) -> AsyncIterator[WorkerPool]:
    """Start the workers, and kill them on exit.

    Args:
        source: The `src` directory from which the workers import Copycat. None means the installed package.
        size: The number of workers. None means `PROCESSES`, or one in a tiny run.
    """
    arguments = [] if source is None else [str(source)]
    workers: list[asyncio.subprocess.Process] = []
    async with AsyncExitStack() as stack:
        try:
            while len(workers) < (size or options.full_or_tiny(PROCESSES, 1)):
                workers.append(await spawn("benchmarks.workers.host_worker", *arguments, cwd=ROOT))
            yield WorkerPool(workers, options.directory, stack, source)
        finally:
            await kill_clients(workers)


async def wait_until(condition: Callable[[], bool], what: str) -> None:
    """Poll `condition` until it holds.

    Raises:
        BenchmarkError: After `START_TIMEOUT_SECONDS`.
    """
    try:
        async with asyncio.timeout(START_TIMEOUT_SECONDS):
            while not condition():  # noqa: ASYNC110  # the condition depends on another process
                await asyncio.sleep(POLL_SECONDS)
    except TimeoutError:
        raise BenchmarkError(f"timed out after {START_TIMEOUT_SECONDS:g} s of waiting for {what}") from None
