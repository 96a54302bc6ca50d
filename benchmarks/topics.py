"""Measure the throughput and delivery latency of a topic whose listeners each have their own session."""

import asyncio
import json
import time
from asyncio import Future
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from benchmarks.benchmark import Benchmark, Case, Options, Picture, Plan
from benchmarks.cluster import Servers, running, usage, used_since
from benchmarks.figures import CPU_FOLLOWER, CPU_LEADER, MEDIAN_MS, P99_MS, Column
from copycat.cli.measuring import READY, Figures, Load, Start, answer, costs, end, expect, spawn
from copycat.client import CopycatClient
from copycat.coordination import DistributedTopic

ROOT = Path(__file__).parent.parent
LISTENERS = (1, 10, 100)
IN_FLIGHT = 64
RATE = 1000
TICK_S = 0.002
TOPIC = "news"
LAST = 0
"""The message that makes the listeners stop. Every other message is its publication time in nanoseconds."""

PUBLISHED = Column("published_per_second", "published per second")
HEARD = Column("per_second", "heard per second")


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    counts = options.pick(LISTENERS, (2,))
    async with running(options) as servers:
        in_flights = options.pick((1, 0, IN_FLIGHT), (4, 0))
        yield Plan([case(options, servers, count, in_flight) for in_flight in in_flights for count in counts])


def case(options: Options, servers: Servers, listeners: int, in_flight: int) -> Case:
    """Create a case in which this process publishes messages and a helper process receives them.

    Args:
        in_flight: The number of concurrent publish calls. 0 means a fixed rate of `MESSAGES_PER_SECOND`.
    """
    how = {0: f"{RATE:,} a second", 1: "one at a time"}.get(in_flight, f"{in_flight} in flight")
    return Case(f"{how}, listeners {listeners}", lambda: measure(options, servers, listeners, in_flight))


async def publish_evenly(publish: Start, seconds: float) -> int:
    """Publish messages at a fixed rate without waiting for earlier ones, and return the number published."""
    began = time.perf_counter()
    under_way = list[Future[Any]]()
    while (passed := time.perf_counter() - began) < seconds:
        under_way += [publish() for _ in range(len(under_way), int(passed * RATE))]
        await asyncio.sleep(TICK_S)
    await asyncio.gather(*under_way)
    return len(under_way)


async def until_heard(topic: DistributedTopic[int], heard: Coroutine[Any, Any, Figures]) -> Figures:
    """Publish the stop message repeatedly until the listener process returns its results.

    One stop message is not enough, because listeners can miss messages on a busy machine.
    """
    waiting = asyncio.create_task(heard)
    while not waiting.done():
        await topic.publish(LAST)
        await asyncio.wait([waiting], timeout=1)
    return waiting.result()


async def measure(options: Options, servers: Servers, listeners: int, in_flight: int) -> Figures:
    """Publish for `options.seconds`, and return the publish rate and the rate, latency and cost of deliveries."""
    addresses = await servers.addresses("all")
    leader = await servers.leader()
    process = await spawn("benchmarks.listeners", json.dumps([addresses, listeners]), cwd=ROOT)
    try:
        await expect(process, READY)
        async with CopycatClient(servers.cluster.members[leader].address) as client:
            topic = await client.create(TOPIC, DistributedTopic[int])

            def publish() -> "Future[Any]":
                return topic.publish(time.monotonic_ns())

            before, began = usage(servers.process_ids), time.perf_counter()
            if in_flight:
                load = Load([publish], in_flight)
                await load.run(options.seconds)
                count = len(load.latencies)
            else:
                count = await publish_evenly(publish, options.seconds)
            seconds = time.perf_counter() - began
            found = await until_heard(topic, answer(process))
            used = used_since(before, servers.process_ids)
    finally:
        await end([process])
    return {
        "published_per_second": count / seconds,
        "per_second": found["count"] / found["seconds"],
        "median_ms": found["median_ms"],
        "p99_ms": found["p99_ms"],
        "cpu_us_client": found["cpu_seconds"] * 1e6 / found["count"],
        **costs(used, leader, found["count"]),
    }


CPU_LISTENERS = Column("cpu_us_client", "listener µs", 1)

BENCHMARK = Benchmark(
    name="topics",
    question=(
        "Messages published and delivered per second, to listeners with a session each; the milliseconds from "
        "publication to delivery; and the CPU time per delivery."
    ),
    columns=(PUBLISHED, HEARD, MEDIAN_MS, P99_MS, CPU_LEADER, CPU_FOLLOWER, CPU_LISTENERS),
    picture=Picture(HEARD, "lines"),
    prepare=prepare,
)
