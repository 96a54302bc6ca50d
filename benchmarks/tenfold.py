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

from benchmarks.benchmark import Benchmark, BenchmarkError, Case, Options, Picture, Plan
from benchmarks.cluster import VALUE_BYTES, resident_bytes, running
from benchmarks.figures import MEDIAN_MS, WORST_MS, Column, Ratio
from copycat import ConsistencyLevel, PersistenceMode
from copycat.cli.measuring import Figures
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue
from copycat.testing.processes import LocalCluster

VALUE = bytes(VALUE_BYTES)
AT_ONCE = 1000
DAY_SECONDS = 24 * 60 * 60
REST_SECONDS = 0.002  # between two small calls
SESSION_SECONDS = 120  # long enough to survive a slow restart

MEMORY = Column("mib", "MiB", 1)
BYTES_EACH = Column("bytes_each", "bytes each")
PAUSE = Column("pause_ms", "longest pause ms", 1)
RESTART = Column("restart_s", "restart s", 2)


@dataclass(frozen=True, slots=True, kw_only=True)
class Things:
    """A type of data with which the benchmark fills a member.

    Attributes:
        size: The number of items in the smaller of the two cases.
        resource_type: The class of the resource handle that is passed to `add` and `remove`.
        add: Adds one item, given the client, the handle and the item's number.
        remove: Removes all items, given the client and the handle.
    """

    size: int
    kind: Any = DistributedMap
    add: Callable[[CopycatClient, Any, int], Awaitable[object]]
    remove: Callable[[CopycatClient, Any], Awaitable[object]] = lambda _, handle: handle.clear()


async def add_map(client: CopycatClient, _handle: Any, number: int) -> None:
    values = await client.create(f"maps/{number}", DistributedMap[int, bytes])
    await values.put(number, VALUE)


THINGS = {
    "keys": Things(size=100_000, add=lambda _, values, key: values.put(key, VALUE)),
    "keys with a ttl": Things(size=10_000, add=lambda _, values, key: values.put(key, VALUE, ttl=DAY_SECONDS)),
    "keys of one session": Things(
        size=10_000,
        add=lambda _, values, key: values.put(key, VALUE, mode=PersistenceMode.EPHEMERAL),
        remove=lambda client, _: client.close(),
    ),
    "items of a queue": Things(size=100_000, kind=DistributedQueue, add=lambda _, items, __: items.put(VALUE)),
    "maps with a key": Things(size=1_000, add=add_map, remove=lambda client, _: client.close()),
}


async def measure(options: Options, things: Things, size: int) -> Figures:
    """Fill a new single-member cluster with `size` items, and measure its memory, restart time and latency."""
    async with running(options, partial(LocalCluster, size=1)) as servers:
        cluster = servers.cluster
        async with CopycatClient(cluster.addresses, session_timeout=SESSION_SECONDS) as client:
            handle = await client.create("much", things.kind)
            empty = resident_bytes(cluster.process_id("a"))
            for first in range(0, size, AT_ONCE):
                numbers = range(first, min(first + AT_ONCE, size))
                await asyncio.gather(*(things.add(client, handle, number) for number in numbers))
            full = resident_bytes(cluster.process_id("a"))
            restart_s = await restart(cluster)

            async def disturb() -> None:
                await back_up(cluster)
                await things.remove(client, handle)
                await asyncio.sleep(options.seconds)

            figures = await calls_during(cluster, disturb)
    if empty is not None and full is not None:
        figures |= {MEMORY.key: full / (1 << 20), BYTES_EACH.key: (full - empty) / size}
    return {**figures, RESTART.key: restart_s}


async def restart(cluster: LocalCluster) -> float:
    """Kill and restart the member, and return the seconds from its start until it has applied its whole log."""
    index = (await cluster.answers())["a"]["applied_index"]
    cluster.kill(["a"])
    began = time.perf_counter()
    cluster.start(["a"])
    await wait_for_index(cluster, "a", index)
    return time.perf_counter() - began


async def wait_for_index(cluster: LocalCluster, name: str, index: int) -> None:
    """Wait until the member `name` knows a leader and has applied the log up to `index`."""

    async def reached() -> dict[str, Any] | None:
        answer = (await cluster.answers())[name]
        return answer if answer.get("leader") and answer["applied_index"] >= index else None

    await cluster.wait_until(reached, f"{name} to apply index {index}")


async def back_up(cluster: LocalCluster) -> None:
    """Take a backup in a separate process, so that it does not delay the calls that this process measures."""
    arguments = ("backup", str(cluster.directory / "backup"), "--members", cluster.addresses)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "copycat", *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    said, _ = await process.communicate()
    if process.returncode:
        raise BenchmarkError(f"no backup was taken: {said.decode(errors='replace').strip()}")


async def calls_during(cluster: LocalCluster, work: Callable[[], Awaitable[None]]) -> Figures:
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
                await asyncio.sleep(REST_SECONDS)

        async def look() -> None:
            before = loop_seconds(process_id)
            while not working.done() and before is not None:
                await read.get(0, consistency=ConsistencyLevel.SERIALIZABLE)
                now = loop_seconds(process_id) or before
                pauses.append(now - before)
                before = now
                await asyncio.sleep(REST_SECONDS)

        await asyncio.gather(working, write(), look())
    return {
        MEDIAN_MS.key: statistics.median(writes) * 1000,
        WORST_MS.key: max(writes) * 1000,
        PAUSE.key: max(pauses) * 1000 or None,
    }


def loop_seconds(process_id: int) -> float | None:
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
            for name, things in THINGS.items()
            for size in options.pick((things.size, 10 * things.size), (20,))
        ]
    )


BENCHMARK = Benchmark(
    name="tenfold",
    question=(
        f"One member with a large state and with ten times as much, {VALUE_BYTES} B per item: its memory, and the "
        "latency of another client during a backup and while all items are removed. For maps, the session that used "
        "them ends instead."
    ),
    columns=(MEMORY, BYTES_EACH, MEDIAN_MS, WORST_MS, PAUSE, RESTART),
    picture=Picture(PAUSE, "lines"),
    prepare=prepare,
    ratios=[
        Ratio(
            name=f"{name}: {column.head}",
            key=column.key,
            case=f"{name} {10 * things.size:,}",
            to=f"{name} {things.size:,}",
        )
        for name, things in THINGS.items()
        for column in (BYTES_EACH, MEDIAN_MS, PAUSE, RESTART)
    ],
)
