"""Measure locks: an uncontended lock, the hand-off to the next waiter, and the hand-off after the holder is killed."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from benchmarks import ROOT
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import RunningCluster, measure_in_process, running_cluster
from benchmarks.reporting.figures import LOAD_COLUMNS, MEDIAN_MS
from copycat.cli.measuring import READY_MESSAGE, Measurements, expect_line, kill_clients, spawn, summarize_latencies
from copycat.client import CopycatClient
from copycat.coordination import DistributedLock
from copycat.raft.client.options import SESSION_TIMEOUT_SECONDS

SHORT_SESSION_TIMEOUT_SECONDS = 1.0


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    many, waiters = options.full_or_tiny(64, 4), options.full_or_tiny(16, 3)
    timeouts = options.full_or_tiny((SHORT_SESSION_TIMEOUT_SECONDS, SESSION_TIMEOUT_SECONDS), (0.2,))
    async with running_cluster(options) as servers:
        yield Plan(
            [
                Case("lock and unlock, 1 lock", lambda: measure_uncontended(options, servers, 1)),
                Case(f"lock and unlock, {many} locks at once", lambda: measure_uncontended(options, servers, many)),
                Case("hand-off between 2 sessions", lambda: measure_handoffs(options, servers, 2)),
                Case(f"hand-off among {waiters} sessions", lambda: measure_handoffs(options, servers, waiters)),
                *(killed_holder_case(servers, seconds) for seconds in timeouts),
            ]
        )


async def measure_uncontended(options: Options, servers: RunningCluster, count: int) -> Measurements:
    """Measure one client that acquires and releases `count` uncontended locks concurrently, in a loop."""
    (leader,) = await servers.addresses("leader")
    async with CopycatClient(leader) as client:
        locks = [await client.create(f"uncontended-{number}", DistributedLock) for number in range(count)]

        async def work() -> list[float]:
            ends, latencies = time.perf_counter() + options.seconds, list[float]()

            async def cycle(lock: DistributedLock) -> None:
                while (began := time.perf_counter()) < ends:
                    await lock.lock()
                    await lock.unlock()
                    latencies.append(time.perf_counter() - began)

            await asyncio.gather(*map(cycle, locks))
            return latencies

        return await measure_in_process(servers, work())


async def measure_handoffs(options: Options, servers: RunningCluster, count: int) -> Measurements:
    """Measure the time from `unlock` to the next grant, while `count` sessions contend for one lock."""
    (leader,) = await servers.addresses("leader")
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(CopycatClient(leader)) for _ in range(count)]
        locks = [await client.create("contended", DistributedLock) for client in clients]
        released: list[float] = []

        async def work() -> list[float]:
            ends, latencies = time.perf_counter() + options.seconds, list[float]()

            async def contend(lock: DistributedLock) -> None:
                while time.perf_counter() < ends:
                    await lock.lock()
                    if released:
                        latencies.append(time.perf_counter() - released.pop())
                    released.append(time.perf_counter())
                    await lock.unlock()

            await asyncio.gather(*map(contend, locks))
            return latencies

        return await measure_in_process(servers, work())


def killed_holder_case(servers: RunningCluster, session_seconds: float) -> Case:
    """Create a case that kills a lock holder whose session timeout is `session_seconds`."""
    return Case(
        f"holder killed, session of {session_seconds:g} s", lambda: measure_killed_holder(servers, session_seconds)
    )


async def measure_killed_holder(servers: RunningCluster, session_seconds: float) -> Measurements:
    """Kill the process that holds a lock, and measure the time until a waiter acquires the lock."""
    addresses = ",".join(await servers.addresses("all"))
    holder = await spawn("benchmarks.workers.lock_holder", addresses, str(session_seconds), cwd=ROOT)
    try:
        await expect_line(holder, READY_MESSAGE)
        async with CopycatClient(addresses) as client:
            lock = await client.create("held", DistributedLock)
            grant = lock.lock()
            # Requests are processed in order, so the lock request is queued once this query returns.
            await client.exists("held")
            began = time.perf_counter()
            holder.kill()
            await grant
            took = time.perf_counter() - began
            await lock.unlock()
    finally:
        await kill_clients([holder])
    return {"median_ms": summarize_latencies([took])["median_ms"]}


BENCHMARK = Benchmark(
    name="locks",
    description="The latency of a lock: uncontended, from holder to waiter, and after the holder is killed.",
    columns=LOAD_COLUMNS,
    chart=ChartSpec(MEDIAN_MS),
    prepare=prepare,
)
