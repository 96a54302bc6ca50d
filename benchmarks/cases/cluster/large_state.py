"""Compare a member that has a large state with a member whose state is ten times as large.

The member is filled, killed and restarted. Then another client makes small sequential calls, first during a backup, and
then while all data is removed at once.

The longest pause is the CPU time that the member's event loop used between the responses to two reads. It therefore
excludes waiting for the disk, and is hardly affected by other programs. It can be measured only on Linux.
"""

import asyncio
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.harness.benchmark import Benchmark, BenchmarkError, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import VALUE_BYTES, resident_bytes, running_cluster
from benchmarks.reporting.figures import MEDIAN_MS, WORST_MS, Column, Ratio
from copycat import ConsistencyLevel, PersistenceMode
from copycat.cli.measuring import Measurements
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue
from copycat.testing.processes import LocalCluster

VALUE = bytes(VALUE_BYTES)
FILL_BATCH_SIZE = 1000
DAY_SECONDS = 24 * 60 * 60
CALL_INTERVAL_SECONDS = 0.002  # between two small calls
SESSION_TIMEOUT_SECONDS = 120  # long enough to survive a slow restart

MEMORY_COLUMN = Column("mib", "MiB", 1)
BYTES_PER_ITEM_COLUMN = Column("bytes_each", "bytes each")
PAUSE_COLUMN = Column("pause_ms", "longest pause ms", 1)
RESTART_COLUMN = Column("restart_s", "restart s", 2)


@dataclass(frozen=True, slots=True, kw_only=True)
class Dataset:
    """A type of data with which the benchmark fills a member.

    Attributes:
        size: The number of items in the smaller of the two cases.
        resource_type: The class of the resource handle that is passed to `add` and `remove`.
        add: Adds one item, given the client, the handle and the item's number.
        remove: Removes all items, given the client and the handle.
    """

    size: int
    resource_type: Any = DistributedMap
    add: Callable[[CopycatClient, Any, int], Awaitable[object]]
    remove: Callable[[CopycatClient, Any], Awaitable[object]] = lambda _, handle: handle.clear()


async def add_map(client: CopycatClient, _handle: Any, number: int) -> None:
    values = await client.create(f"maps/{number}", DistributedMap[int, bytes])
    await values.put(number, VALUE)


DATASETS = {
    "keys": Dataset(size=100_000, add=lambda _, values, key: values.put(key, VALUE)),
    "keys with a ttl": Dataset(size=10_000, add=lambda _, values, key: values.put(key, VALUE, ttl=DAY_SECONDS)),
    "keys of one session": Dataset(
        size=10_000,
        add=lambda _, values, key: values.put(key, VALUE, mode=PersistenceMode.EPHEMERAL),
        remove=lambda client, _: client.close(),
    ),
    "items of a queue": Dataset(
        size=100_000, resource_type=DistributedQueue, add=lambda _, items, __: items.put(VALUE)
    ),
    "maps with a key": Dataset(size=1_000, add=add_map, remove=lambda client, _: client.close()),
}


async def measure(options: Options, dataset: Dataset, size: int) -> Measurements:
    """Fill a new single-member cluster with `size` items, and measure its memory, restart time and latency."""
    async with running_cluster(options, partial(LocalCluster, size=1)) as servers:
        cluster = servers.cluster
        async with CopycatClient(cluster.addresses, session_timeout=SESSION_TIMEOUT_SECONDS) as client:
            handle = await client.create("much", dataset.resource_type)
            empty = resident_bytes(cluster.process_id("a"))
            for first in range(0, size, FILL_BATCH_SIZE):
                numbers = range(first, min(first + FILL_BATCH_SIZE, size))
                await asyncio.gather(*(dataset.add(client, handle, number) for number in numbers))
            full = resident_bytes(cluster.process_id("a"))
            restart_s = await time_restart(cluster)

            async def back_up_and_remove_all() -> None:
                await back_up(cluster)
                await dataset.remove(client, handle)
                await asyncio.sleep(options.seconds)

            figures = await measure_latency_during(cluster, back_up_and_remove_all)
    if empty is not None and full is not None:
        figures |= {MEMORY_COLUMN.key: full / (1 << 20), BYTES_PER_ITEM_COLUMN.key: (full - empty) / size}
    return {**figures, RESTART_COLUMN.key: restart_s}


async def time_restart(cluster: LocalCluster) -> float:
    """Kill and restart the member, and return the seconds from its start until it has applied its whole log."""
    index = (await cluster.query_statuses())["a"]["applied_index"]
    cluster.kill(["a"])
    began = time.perf_counter()
    cluster.start(["a"])
    await wait_for_index(cluster, "a", index)
    return time.perf_counter() - began


async def wait_for_index(cluster: LocalCluster, name: str, index: int) -> None:
    """Wait until the member `name` knows a leader and has applied the log up to `index`."""

    async def reached() -> dict[str, Any] | None:
        answer = (await cluster.query_statuses())[name]
        return answer if answer.get("leader") and answer["applied_index"] >= index else None

    await cluster.wait_until(reached, f"{name} to apply index {index}")


async def back_up(cluster: LocalCluster) -> None:
    """Take a backup in a separate process, so that it does not delay the calls that this process measures."""
    arguments = ("backup", str(cluster.directory / "backup"), "--members", cluster.addresses)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "copycat", *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    output, _ = await process.communicate()
    if process.returncode:
        raise BenchmarkError(f"no backup was taken: {output.decode(errors='replace').strip()}")


async def measure_latency_during(cluster: LocalCluster, work: Callable[[], Awaitable[None]]) -> Measurements:
    """Measure write latency and event-loop pauses until `work` is done.

    One client writes a key repeatedly, while a second client reads it.
    """
    process_id, writes, pauses = cluster.process_id("a"), list[float](), [0.0]
    async with CopycatClient(cluster.addresses) as writer, CopycatClient(cluster.addresses) as reader:
        written, read = [await each.create("small", DistributedMap[int, int]) for each in (writer, reader)]
        working = asyncio.ensure_future(work())

        async def write() -> None:
            while not working.done() or not writes:
                began = time.perf_counter()
                await written.put(0, 0)
                writes.append(time.perf_counter() - began)
                await asyncio.sleep(CALL_INTERVAL_SECONDS)

        async def measure_pauses() -> None:
            before = main_thread_cpu_seconds(process_id)
            while not working.done() and before is not None:
                await read.get(0, consistency=ConsistencyLevel.SERIALIZABLE)
                now = main_thread_cpu_seconds(process_id) or before
                pauses.append(now - before)
                before = now
                await asyncio.sleep(CALL_INTERVAL_SECONDS)

        await asyncio.gather(working, write(), measure_pauses())
    return {
        MEDIAN_MS.key: statistics.median(writes) * 1000,
        WORST_MS.key: max(writes) * 1000,
        PAUSE_COLUMN.key: max(pauses) * 1000 or None,
    }


def main_thread_cpu_seconds(process_id: int) -> float | None:
    """Return the CPU seconds used by the main thread of a process, or None if /proc does not report them."""
    try:
        return int(Path(f"/proc/{process_id}/task/{process_id}/schedstat").read_text().split()[0]) / 1e9
    except OSError:
        return None


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    yield Plan(
        [
            Case(f"{name} {size:,}", partial(measure, options, things, size))
            for name, things in DATASETS.items()
            for size in options.full_or_tiny((things.size, 10 * things.size), (20,))
        ]
    )


BENCHMARK = Benchmark(
    name="large_state",
    description=(
        f"One member with a large state and with ten times as much, {VALUE_BYTES} B per item: its memory, and the "
        "latency of another client during a backup and while all items are removed. For maps, the session that used "
        "them ends instead."
    ),
    columns=(MEMORY_COLUMN, BYTES_PER_ITEM_COLUMN, MEDIAN_MS, WORST_MS, PAUSE_COLUMN, RESTART_COLUMN),
    chart=ChartSpec(PAUSE_COLUMN, "lines"),
    prepare=prepare,
    ratios=[
        Ratio(
            name=f"{name}: {column.heading}",
            key=column.key,
            case=f"{name} {10 * things.size:,}",
            baseline_case=f"{name} {things.size:,}",
        )
        for name, things in DATASETS.items()
        for column in (BYTES_PER_ITEM_COLUMN, MEDIAN_MS, PAUSE_COLUMN, RESTART_COLUMN)
    ],
)
