"""Measure the throughput and delivery latency of a topic whose listeners each have their own session."""

import asyncio
import json
import time
from asyncio import Future
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from benchmarks import ROOT
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import RunningCluster, cpu_usage, cpu_used_since, running_cluster
from benchmarks.reporting.figures import CPU_FOLLOWER, CPU_LEADER, MEDIAN_MS, P99_MS, Column
from copycat.cli.measuring import (
    READY_MESSAGE,
    LoadGenerator,
    Measurements,
    OperationStarter,
    expect_line,
    kill_clients,
    read_result,
    server_cpu_per_operation,
    spawn,
)
from copycat.client import CopycatClient
from copycat.coordination import DistributedTopic

LISTENER_COUNTS = (1, 10, 100)
IN_FLIGHT = 64
MESSAGES_PER_SECOND = 1000
TICK_S = 0.002
TOPIC_PATH = "news"
STOP_MESSAGE = 0
"""The message that makes the listeners stop. Every other message is its publication time in nanoseconds."""

PUBLISHED_COLUMN = Column("published_per_second", "published per second")
DELIVERED_COLUMN = Column("per_second", "heard per second")


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    counts = options.full_or_tiny(LISTENER_COUNTS, (2,))
    async with running_cluster(options) as servers:
        in_flights = options.full_or_tiny((1, 0, IN_FLIGHT), (4, 0))
        yield Plan([topic_case(options, servers, count, in_flight) for in_flight in in_flights for count in counts])


def topic_case(options: Options, servers: RunningCluster, listeners: int, in_flight: int) -> Case:
    """Create a case in which this process publishes messages and a helper process receives them.

    Args:
        in_flight: The number of concurrent publish calls. 0 means a fixed rate of `MESSAGES_PER_SECOND`.
    """
    how = {0: f"{MESSAGES_PER_SECOND:,} a second", 1: "one at a time"}.get(in_flight, f"{in_flight} in flight")
    return Case(f"{how}, listeners {listeners}", lambda: measure(options, servers, listeners, in_flight))


async def publish_at_fixed_rate(publish: OperationStarter, seconds: float) -> int:
    """Publish messages at a fixed rate without waiting for earlier ones, and return the number published."""
    began = time.perf_counter()
    futures = list[Future[Any]]()
    while (passed := time.perf_counter() - began) < seconds:
        futures += [publish() for _ in range(len(futures), int(passed * MESSAGES_PER_SECOND))]
        await asyncio.sleep(TICK_S)
    await asyncio.gather(*futures)
    return len(futures)


async def stop_listeners(topic: DistributedTopic[int], results: Coroutine[Any, Any, Measurements]) -> Measurements:
    """Publish the stop message repeatedly until the listener process returns its results.

    One stop message is not enough, because listeners can miss messages on a busy machine.
    """
    waiting = asyncio.create_task(results)
    while not waiting.done():
        await topic.publish(STOP_MESSAGE)
        await asyncio.wait([waiting], timeout=1)
    return waiting.result()


async def measure(options: Options, servers: RunningCluster, listeners: int, in_flight: int) -> Measurements:
    """Publish for `options.seconds`, and return the publish rate and the rate, latency and cost of deliveries."""
    addresses = await servers.addresses("all")
    leader = await servers.leader()
    process = await spawn("benchmarks.workers.listeners", json.dumps([addresses, listeners]), cwd=ROOT)
    try:
        await expect_line(process, READY_MESSAGE)
        async with CopycatClient(servers.cluster.members[leader].address) as client:
            topic = await client.create(TOPIC_PATH, DistributedTopic[int])

            def publish() -> "Future[Any]":
                return topic.publish(time.monotonic_ns())

            before, began = cpu_usage(servers.process_ids), time.perf_counter()
            if in_flight:
                load = LoadGenerator([publish], in_flight)
                await load.run(options.seconds)
                count = len(load.latencies)
            else:
                count = await publish_at_fixed_rate(publish, options.seconds)
            seconds = time.perf_counter() - began
            found = await stop_listeners(topic, read_result(process))
            used = cpu_used_since(before, servers.process_ids)
    finally:
        await kill_clients([process])
    return {
        "published_per_second": count / seconds,
        "per_second": found["count"] / found["seconds"],
        "median_ms": found["median_ms"],
        "p99_ms": found["p99_ms"],
        "cpu_us_client": found["cpu_seconds"] * 1e6 / found["count"],
        **server_cpu_per_operation(used, leader, found["count"]),
    }


CPU_LISTENERS = Column("cpu_us_client", "listener µs", 1)

BENCHMARK = Benchmark(
    name="topics",
    description=(
        "Messages published and delivered per second, to listeners with a session each; the milliseconds from "
        "publication to delivery; and the CPU time per delivery."
    ),
    columns=(PUBLISHED_COLUMN, DELIVERED_COLUMN, MEDIAN_MS, P99_MS, CPU_LEADER, CPU_FOLLOWER, CPU_LISTENERS),
    chart=ChartSpec(DELIVERED_COLUMN, "lines"),
    prepare=prepare,
)
