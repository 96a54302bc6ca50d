"""Measure the CPU time, log growth and memory that idle sessions cost the servers."""

import asyncio
import asyncio.subprocess
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from benchmarks import ROOT
from benchmarks.harness.benchmark import Benchmark, BenchmarkError, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import (
    RunningCluster,
    cpu_usage,
    cpu_used_since,
    log_bytes,
    max_resident_bytes,
    running_cluster,
)
from benchmarks.reporting.figures import Column
from copycat.cli.measuring import (
    READY_MESSAGE,
    Measurements,
    difference_or_none,
    expect_line,
    kill_clients,
    mean,
    spawn,
)
from copycat.raft.inquiry import fetch_member_status

SESSION_COUNTS = (100, 1_000, 10_000)
TINY_SESSION_COUNTS = (3,)
SESSIONS_PER_PROCESS = 2_500
CONNECTIONS_MAX = 2_500  # with 10,000, the clients and servers together can saturate two cores
MEASUREMENT_SECONDS_MIN = 10.0  # long enough for several keep-alives from every session

CPU_LEADER = Column("percent_leader", "leader, % of a CPU", 1)
CPU_FOLLOWER = Column("percent_follower", "follower, % of a CPU", 1)
CPU_CLIENTS = Column("percent_clients", "clients, % of a CPU", 1)
LOG_GROWTH_COLUMN = Column("log_bytes_per_second", "log, bytes/s")
MEMORY_COLUMN = Column("kib_per_session", "KiB per session, largest server", 1)


class IdleSessions:
    """A set of idle sessions that run in helper processes.

    Args:
        separate_connections: Whether each session has its own connection, instead of sharing those of its process.

    Attributes:
        memory_before: The resident memory of the largest server before any session was opened, in bytes.
    """

    def __init__(self, servers: RunningCluster, *, separate_connections: bool) -> None:
        self.servers = servers
        self.separate_connections = separate_connections
        self.count = 0
        self.memory_before = max_resident_bytes(servers.process_ids)
        self.processes: list[asyncio.subprocess.Process] = []

    async def grow(self, count: int) -> None:
        """Open more sessions until there are at least `count`."""
        addresses = ",".join(await self.servers.addresses("all"))
        while self.count < count:
            more = min(count - self.count, SESSIONS_PER_PROCESS)
            apart = ["apart"] if self.separate_connections else []
            process = await spawn("benchmarks.workers.idle_sessions", addresses, str(more), *apart, cwd=ROOT)
            self.processes.append(process)
            await expect_line(process, READY_MESSAGE)
            self.count += more

    async def close(self) -> None:
        """Stop the helper processes."""
        await kill_clients(self.processes)


@asynccontextmanager
async def cluster_with_idle_sessions(
    options: Options, *, separate_connections: bool = False
) -> AsyncIterator[IdleSessions]:
    """Start a new cluster, and yield an empty set of idle sessions for it."""
    async with running_cluster(options) as servers:
        idle = IdleSessions(servers, separate_connections=separate_connections)
        try:
            yield idle
        finally:
            await idle.close()


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    seconds = options.full_or_tiny(max(options.seconds, MEASUREMENT_SECONDS_MIN), 0.2)
    stack = AsyncExitStack()
    current: list[IdleSessions] = []

    async def start_new_cluster() -> None:
        await stack.aclose()
        current[:] = [await stack.enter_async_context(cluster_with_idle_sessions(options))]

    def case(count: int) -> Case:
        return Case(f"idle sessions {count:,}", lambda: measure(current[0], count, seconds))

    async def measure_separate_connections() -> Measurements:
        await stack.aclose()  # stop the other cluster, which would compete for the CPUs
        async with cluster_with_idle_sessions(options, separate_connections=True) as idle:
            return await measure(idle, connections, seconds)

    counts = options.full_or_tiny(SESSION_COUNTS, TINY_SESSION_COUNTS)
    connections = min(counts[-1], CONNECTIONS_MAX)
    async with stack:
        apart = Case(f"idle sessions with a connection each {connections:,}", measure_separate_connections)
        yield Plan([*map(case, counts), apart], start_new_cluster)


async def measure(idle: IdleSessions, count: int, seconds: float) -> Measurements:
    """Open `count` idle sessions, and measure the servers' resource use for `seconds`."""
    await idle.grow(count)
    servers = idle.servers
    leader = await servers.leader()
    clients = {str(process.pid): process.pid for process in idle.processes}
    written = log_bytes(servers.data_directories[0])
    before = cpu_usage(servers.process_ids)
    clients_before = cpu_usage(clients)
    began = time.perf_counter()
    await asyncio.sleep(seconds)
    used = cpu_used_since(before, servers.process_ids)
    clients_used = cpu_used_since(clients_before, clients)
    took = time.perf_counter() - began
    status = await fetch_member_status(servers.cluster.members[leader], 5.0)
    if status.get("sessions", 0) < count:
        raise BenchmarkError(f"only {status.get('sessions')} of {count} sessions are open: the others have expired")
    grown = log_bytes(servers.data_directories[0]) - written  # negative if a snapshot has compacted the log
    memory = difference_or_none(idle.memory_before, max_resident_bytes(servers.process_ids))
    return {
        "percent_leader": cpu_percent(used[leader], took),
        "percent_follower": cpu_percent(mean([each for name, each in used.items() if name != leader]), took),
        "percent_clients": cpu_percent(sum(each or 0.0 for each in clients_used.values()), took),
        "log_bytes_per_second": grown / took if grown >= 0 else None,
        "kib_per_session": None if memory is None else memory / 1024 / count,
    }


def cpu_percent(used: float | None, seconds: float) -> float | None:
    """Convert CPU seconds used within `seconds` to a percentage of one CPU."""
    return None if used is None else used / seconds * 100


BENCHMARK = Benchmark(
    name="sessions",
    description="The CPU time, log growth and memory of idle sessions with a timeout of 5 s.",
    columns=(CPU_LEADER, CPU_FOLLOWER, CPU_CLIENTS, LOG_GROWTH_COLUMN, MEMORY_COLUMN),
    chart=ChartSpec(CPU_LEADER, "lines"),
    prepare=prepare,
)
