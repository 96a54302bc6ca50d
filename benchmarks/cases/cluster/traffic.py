"""Open-loop reads beside a mirror and another client's writes, at rising load, on Copycat, etcd and Redis.

Each system climbs a ladder of offered loads, until it fails to sustain a step. The systems take turns at each step, so
that a slow minute of the machine affects all of them.
"""

import asyncio
import json
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from benchmarks import ROOT
from benchmarks.harness.benchmark import Benchmark, BenchmarkError, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import cpu_usage, cpu_used_since, running_cluster
from benchmarks.harness.hosts import worker_pool
from benchmarks.harness.peer_servers import ETCD, REDIS, running_peer_cluster, wait_for_leader
from benchmarks.reporting.figures import MEDIAN_MS, P99_MS, Column
from benchmarks.workers.traffic_client import KEYS, READER, REDIS_CONNECTIONS, TIMEOUT_SECONDS, VALUE, WRITER
from copycat.cli.measuring import READY_MESSAGE, Measurements, expect_line, kill_clients, read_result, send_line, spawn

CLUSTER = "Copycat, three servers"
ETCD_CLUSTER = "etcd, three members"
DIRECTORY = "Copycat, shared directory"
SYSTEMS = (CLUSTER, ETCD_CLUSTER, DIRECTORY, REDIS.name)

LOADS = (500, *(1_000 * each for each in (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128)))
"""The steps of the ladder, in reads per second."""

WRITES_PER_SECOND = 200
GOAL_P99_MS = 50
SUSTAINED_P99_MS_MAX = 250
"""A step ends with this delay if a system serves a seventh less than it is offered."""

WARM_UP_SECONDS = 0.5
START_DELAY_SECONDS = 0.05  # for the clients to receive the start time, and to add it to their schedules

UNANSWERED = Column("unanswered", "unanswered")
WRITE_P99_MS = Column("write_p99_ms", "writes' p99 ms", 1)
LAG_P99_MS = Column("lag_p99_ms", "mirror's lag, p99 ms", 1)
READER_CPU = Column("reader_percent", "reader's CPU %")
WRITER_CPU = Column("writer_percent", "writer's CPU %")
SERVERS_CPU = Column("servers_percent", "servers' CPU %")

NOTES = (
    f"A row ends with the reads per second that one process is offered, at random times, among {len(KEYS):,} keys of "
    f"{VALUE.size} bytes. That process also mirrors all keys, while another writes {WRITES_PER_SECOND} times a second. "
    "Each call is an asyncio task. Its latency counts from its scheduled arrival, and includes up to a millisecond of "
    f"the timer. A call that fails or takes over {TIMEOUT_SECONDS:g} s is unanswered, and counts as "
    f"{TIMEOUT_SECONDS:g} s. The mirror's lag counts from the write's scheduled arrival, and after each step the "
    f"mirror must equal the store. A system's last row is the first with a p99 above {SUSTAINED_P99_MS_MAX} ms for "
    "reads or writes. CPU is in percent of one processor, which is the most that a Python client can use. "
    "Each client calls `gc.freeze()` before each step.",
    "All reads are linearizable, and all writes are flushed. The clients of Copycat's servers and of etcd talk to the "
    "leader. etcd's client is aetcd, and its mirror is a watch. Redis runs with `appendfsync always`. Its client is "
    f"`redis.asyncio` with {REDIS_CONNECTIONS} connections to a Unix socket, "
    "with hiredis, and its mirror subscribes to the values that the writer "
    "publishes. A keeper serves the shared directory, whose reader may answer reads locally.",
)


@dataclass(frozen=True, slots=True)
class Servers:
    """A running system: its key in `traffic_client.CONNECTORS`, its location, and the ids of its processes."""

    connector: str
    location: str
    process_ids: Sequence[int]


@asynccontextmanager
async def start_cluster(options: Options) -> AsyncIterator[Servers]:
    async with running_cluster(options) as servers:
        url = f"copycat://{','.join(await servers.addresses('all'))}?leader"
        yield Servers("copycat", url, list(servers.process_ids.values()))


@asynccontextmanager
async def start_etcd(options: Options) -> AsyncIterator[Servers]:
    async with running_peer_cluster(ETCD, options) as cluster:
        yield Servers("etcd", await wait_for_leader(ETCD, cluster.addresses), list(cluster.process_ids.values()))


@asynccontextmanager
async def start_directory(options: Options) -> AsyncIterator[Servers]:
    # Two idle processes start the keeper, and keep it running.
    async with worker_pool(options, size=2) as pool, pool.shared_directory() as system:
        yield Servers("copycat", system.settings["location"], system.server_ids())


@asynccontextmanager
async def start_redis(options: Options) -> AsyncIterator[Servers]:
    async with worker_pool(options, size=1) as pool, pool.redis("always") as system:
        yield Servers("redis", system.settings["location"], system.server_ids())


class Ladder:
    """The steps of one system. The first step that is measured starts the system, which runs until `stack` closes."""

    def __init__(
        self, start: Callable[[Options], AbstractAsyncContextManager[Servers]], options: Options, stack: AsyncExitStack
    ) -> None:
        self._start_servers = start
        self._options = options
        self._stack = stack
        self._clients: list[asyncio.subprocess.Process] = []  # the reader and the writer
        self._server_ids: dict[str, int] = {}
        self._verdicts: defaultdict[int, list[bool]] = defaultdict(list)

    def record(self, load: int, *, is_sustained: bool) -> None:
        """Record the outcome of a step in one round."""
        self._verdicts[load].append(is_sustained)

    def reaches(self, load: int) -> bool:
        """Return whether no lower step has failed in most of its rounds. One stall thus ends only one round."""
        return all(each.count(False) <= each.count(True) for step, each in self._verdicts.items() if step < load)

    async def measure(self, load: int) -> Measurements:
        """Measure a step, and record whether the system has sustained it."""
        try:
            if not self._clients:
                await self._start()
            found = await self._offer(load, self._options.seconds)
        except BaseException:
            self.record(load, is_sustained=False)
            await kill_clients(self._clients)  # their next line could be the result of this step
            raise
        self.record(load, is_sustained=max(found[P99_MS.key], found[WRITE_P99_MS.key]) <= SUSTAINED_P99_MS_MAX)
        return found

    async def _start(self) -> None:
        servers = await self._stack.enter_async_context(self._start_servers(self._options))
        self._server_ids = {str(each): each for each in servers.process_ids}
        self._stack.push_async_callback(kill_clients, self._clients)
        for role in (READER, WRITER):
            arguments = servers.connector, servers.location, role
            self._clients.append(await spawn("benchmarks.workers.traffic_client", *arguments, cwd=ROOT))
            await expect_line(self._clients[-1], READY_MESSAGE)
        await request(self._clients[-1], "fill")
        await self._offer(LOADS[0], min(WARM_UP_SECONDS, self._options.seconds))

    async def _offer(self, load: int, seconds: float) -> Measurements:
        reader, writer = self._clients
        await request(reader, "schedule", load, seconds)
        await request(writer, "schedule", WRITES_PER_SECOND, seconds)
        before = cpu_usage(self._server_ids)
        start = time.monotonic() + START_DELAY_SECONDS
        reads, writes = await asyncio.gather(request(reader, "run", start), request(writer, "run", start))
        elapsed = time.monotonic() - start
        used = list(cpu_used_since(before, self._server_ids).values())
        mirror = await request(reader, "check_mirror")
        if not mirror["is_equal"]:
            raise BenchmarkError("the mirror differs from the store")
        return {
            MEDIAN_MS.key: reads["median_ms"],
            P99_MS.key: reads["p99_ms"],
            UNANSWERED.key: reads["unanswered"] + writes["unanswered"],
            WRITE_P99_MS.key: writes["p99_ms"],
            LAG_P99_MS.key: mirror["lag_p99_ms"],
            READER_CPU.key: reads["cpu_percent"],
            WRITER_CPU.key: writes["cpu_percent"],
            SERVERS_CPU.key: None if None in used else 100 * sum(filter(None, used)) / elapsed,
        }


async def request(client: asyncio.subprocess.Process, method: str, *arguments: float) -> Measurements:
    """Call a method of `traffic_client.Client` in a client process."""
    if client.returncode is not None:
        raise BenchmarkError("its clients ended in an earlier step")
    send_line(client, json.dumps([method, *arguments]))
    return await read_result(client)


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    starters = {CLUSTER: start_cluster, ETCD_CLUSTER: start_etcd, DIRECTORY: start_directory, REDIS.name: start_redis}
    notes = list(NOTES)
    for system, peer in ((ETCD_CLUSTER, ETCD), (REDIS.name, REDIS)):
        if (why := peer.skip_reason()) is not None:
            notes.append(why)
            del starters[system]
    async with AsyncExitStack() as stack:
        ladders = {system: Ladder(start, options, stack) for system, start in starters.items()}
        cases = [
            Case(case_name(system, load), partial(ladder.measure, load), is_needed=partial(ladder.reaches, load))
            for load in options.full_or_tiny(LOADS, LOADS[:1])
            for system, ladder in ladders.items()
        ]
        yield Plan(cases, notes=notes, conclude=describe_highest_loads)


def case_name(system: str, load: int) -> str:
    return f"{system} {load:,}"


def find_highest_load(results: Sequence[Mapping[str, Any]], system: str) -> int | None:
    """Return the highest load at which a system's 99th percentile is below `GOAL_P99_MS`, or None if there is none."""
    quick = {each["case"] for each in results if each.get(P99_MS.key, GOAL_P99_MS) < GOAL_P99_MS}
    return max((load for load in LOADS if case_name(system, load) in quick), default=None)


def describe_highest_loads(results: Sequence[Mapping[str, Any]]) -> str:
    """Return a sentence with the highest load of each system that has one."""
    loads = [f"{system}: {load:,}" for system in SYSTEMS if (load := find_highest_load(results, system))]
    return f"The most reads per second with a p99 below {GOAL_P99_MS} ms: {'; '.join(loads) or 'none'}."


BENCHMARK = Benchmark(
    name="traffic",
    description="Reads that arrive regardless of answers, beside a mirror and writes, compared with etcd and Redis.",
    columns=(MEDIAN_MS, P99_MS, UNANSWERED, WRITE_P99_MS, LAG_P99_MS, READER_CPU, WRITER_CPU, SERVERS_CPU),
    chart=ChartSpec(P99_MS, "curves", x_label="reads offered per second", goal=GOAL_P99_MS),
    prepare=prepare,
    seconds=1.5,
    overtime_seconds=90.0,
)
