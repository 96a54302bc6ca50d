"""Measure how long writes are unavailable after the leader is killed or paused, with default settings."""

import asyncio
import os
import signal
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import RunningCluster, running_cluster
from benchmarks.reporting.figures import MEDIAN_MS, WORST_MS, Column
from copycat.cli.measuring import Measurements
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.errors import IndeterminateError, RetryableError
from copycat.raft.client.options import ServerSelection

FAILOVERS_PER_ROUND = 20
SETTLE_DELAY_SECONDS = 0.5  # a member that has just started does not grant votes yet
BEST_MS = Column("best_ms", "best ms", 1)

SERVER_SELECTIONS = {"a client of any server": ServerSelection.ANY, "a client of the leader": ServerSelection.LEADER}


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with running_cluster(options) as servers:
        clients = options.full_or_tiny(list(SERVER_SELECTIONS), list(SERVER_SELECTIONS)[:1])
        times = options.full_or_tiny(FAILOVERS_PER_ROUND, 1)
        yield Plan([failover_case(blow, name, times, servers) for blow in FAULTS for name in clients])


def kill_leader(servers: RunningCluster, leader: str) -> None:
    """Kill the leader with SIGKILL, which breaks its connections."""
    servers.cluster.kill([leader])


def restart_member(servers: RunningCluster, leader: str) -> None:
    """Restart the member that was killed."""
    servers.cluster.start([leader])


def pause_leader(servers: RunningCluster, leader: str) -> None:
    """Pause the leader with SIGSTOP. Its connections stay open, but it sends nothing."""
    os.kill(servers.cluster.process_id(leader), signal.SIGSTOP)


def resume_member(servers: RunningCluster, leader: str) -> None:
    """Resume the paused member with SIGCONT."""
    os.kill(servers.cluster.process_id(leader), signal.SIGCONT)


FAULTS = {"killed": (kill_leader, restart_member), "stopped": (pause_leader, resume_member)}


def failover_case(fault: str, name: str, count: int, servers: RunningCluster) -> Case:
    """Create a case that measures `count` failovers, and lets the cluster recover after each."""

    async def measure() -> Measurements:
        async with CopycatClient(servers.cluster.addresses, selection=SERVER_SELECTIONS[name]) as client:
            values = await client.create("failover", DistributedMap[str, int])
            times = [await time_failover(servers, values, fault, number) for number in range(count)]
        return {
            "median_ms": statistics.median(times) * 1000,
            "worst_ms": max(times) * 1000,
            "best_ms": min(times) * 1000,
        }

    return Case(f"leader {fault}, {name}", measure)


async def time_failover(servers: RunningCluster, values: DistributedMap[str, int], fault: str, number: int) -> float:
    """Kill or pause the leader, and return the seconds until the next write is acknowledged."""
    inject, undo = FAULTS[fault]
    leader = await servers.leader()
    await values.put("before", number)
    began = time.perf_counter()
    inject(servers, leader)
    while True:
        try:
            await values.put("after", number)
            break
        except RetryableError, IndeterminateError:
            pass  # retry until a write is acknowledged
    took = time.perf_counter() - began
    undo(servers, leader)
    await servers.leader()  # wait until all three members agree on the leader
    await asyncio.sleep(SETTLE_DELAY_SECONDS)
    return took


BENCHMARK = Benchmark(
    name="failover",
    description=(
        f"Milliseconds from SIGKILL or SIGSTOP of the leader to the next acknowledged write, {FAILOVERS_PER_ROUND} a "
        "round."
    ),
    columns=(MEDIAN_MS, WORST_MS, BEST_MS),
    chart=ChartSpec(MEDIAN_MS),
    prepare=prepare,
)
