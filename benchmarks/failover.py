"""Measure how long writes are unavailable after the leader is killed or paused, with default settings."""

import asyncio
import os
import signal
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.benchmark import Benchmark, Case, Options, Picture, Plan
from benchmarks.cluster import Servers, running
from benchmarks.figures import MEDIAN_MS, WORST_MS, Column
from copycat.cli.measuring import Figures
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.errors import IndeterminateError, RetryableError
from copycat.raft.client.options import ServerSelection

TIMES = 20
SETTLED_SECONDS = 0.5  # a member that has just started does not grant votes yet
BEST_MS = Column("best_ms", "best ms", 1)

CLIENTS = {"a client of any server": ServerSelection.ANY, "a client of the leader": ServerSelection.LEADER}


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with running(options) as servers:
        clients = options.pick(list(CLIENTS), list(CLIENTS)[:1])
        times = options.pick(TIMES, 1)
        yield Plan([case(blow, name, times, servers) for blow in BLOWS for name in clients])


def kill(servers: Servers, leader: str) -> None:
    """Kill the leader with SIGKILL, which breaks its connections."""
    servers.cluster.kill([leader])


def start_again(servers: Servers, leader: str) -> None:
    """Restart the member that was killed."""
    servers.cluster.start([leader])


def stop(servers: Servers, leader: str) -> None:
    """Pause the leader with SIGSTOP. Its connections stay open, but it sends nothing."""
    os.kill(servers.cluster.process_id(leader), signal.SIGSTOP)


def let_go_on(servers: Servers, leader: str) -> None:
    """Resume the paused member with SIGCONT."""
    os.kill(servers.cluster.process_id(leader), signal.SIGCONT)


BLOWS = {"killed": (kill, start_again), "stopped": (stop, let_go_on)}


def case(blow: str, name: str, count: int, servers: Servers) -> Case:
    """Create a case that measures `count` failovers, and lets the cluster recover after each."""

    async def measure() -> Figures:
        async with CopycatClient(servers.cluster.addresses, selection=CLIENTS[name]) as client:
            values = await client.create("failover", DistributedMap[str, int])
            times = [await until_written(servers, values, blow, number) for number in range(count)]
        return {
            "median_ms": statistics.median(times) * 1000,
            "worst_ms": max(times) * 1000,
            "best_ms": min(times) * 1000,
        }

    return Case(f"leader {blow}, {name}", measure)


async def until_written(servers: Servers, values: DistributedMap[str, int], blow: str, number: int) -> float:
    """Kill or pause the leader, and return the seconds until the next write is acknowledged."""
    strike, mend = BLOWS[blow]
    leader = await servers.leader()
    await values.put("before", number)
    began = time.perf_counter()
    strike(servers, leader)
    while True:
        try:
            await values.put("after", number)
            break
        except (RetryableError, IndeterminateError):
            pass  # retry until a write is acknowledged
    took = time.perf_counter() - began
    mend(servers, leader)
    await servers.leader()  # wait until all three members agree on the leader
    await asyncio.sleep(SETTLED_SECONDS)
    return took


BENCHMARK = Benchmark(
    name="failover",
    question=f"Milliseconds from SIGKILL or SIGSTOP of the leader to the next acknowledged write, {TIMES} a round.",
    columns=(MEDIAN_MS, WORST_MS, BEST_MS),
    picture=Picture(MEDIAN_MS),
    prepare=prepare,
)
