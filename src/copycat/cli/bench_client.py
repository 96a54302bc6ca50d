"""The client process of `copycat bench` and of the programs in `benchmarks/`, which runs one job of puts or gets."""

import asyncio
import json
import random
from argparse import Namespace
from asyncio import Future
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass

from copycat.cli.command import Argument, Subcommand
from copycat.cli.measuring import LoadGenerator, OperationStarter, run_measured_load, spawn
from copycat.client import CopycatClient
from copycat.collections.map import DistributedMap
from copycat.io.transport.tcp import TcpTransport
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.util.loop_thread import new_event_loop
from copycat.util.typedefs import JsonValue

BENCH_MAP_PATH = "copycat-bench"
SETUP_BATCH_SIZE = 1_000  # concurrent requests while setting up, before the measurement

Map = DistributedMap[str, bytes]


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchJob:
    """The workload of one benchmark client process.

    Attributes:
        kind: "put" or "get".
        in_flight: The number of concurrent operations, across all sessions of the process.
        keys: The number of keys, which are accessed at random. They are written in advance for a get job, or if `fill`
            is set.
        client: The number of this process among the concurrent client processes.
        sharing: Whether the sessions share one connection, as sessions on one event loop do by default.
        maps: The number of maps across which puts are spread at random.
        consistency: The consistency level of gets.
        tls: The `tls` argument of `CopycatClient`.
    """

    members: str
    kind: str
    in_flight: int
    seconds: float
    value_bytes: int
    keys: int
    client: int
    sessions: int = 1
    sharing: bool = True
    maps: int = 1
    consistency: str = "LINEARIZABLE"
    fill: bool = False
    tls: str | None = None

    def as_dict(self) -> dict[str, JsonValue]:
        return asdict(self)


async def spawn_client(job: BenchJob) -> asyncio.subprocess.Process:
    """Start a client process that runs `job`."""
    return await spawn("copycat", "bench-client", json.dumps(job.as_dict()))


async def run_job(job: BenchJob) -> None:
    """Set up the maps, run the measured load, and print the result as JSON.

    The clients are closed only after the result is printed, because closing them also uses the servers' CPU.
    """
    keys = [f"{job.client}-{number}" for number in range(job.keys)]
    value = random.Random(job.client).randbytes(job.value_bytes)
    async with AsyncExitStack() as stack:
        starts = []
        for number in range(job.sessions):
            transport = None if job.sharing else TcpTransport(tls=job.tls)
            if transport is not None:
                stack.push_async_callback(transport.close)
            tls = job.tls if job.sharing else None  # otherwise the transport has it
            client = await stack.enter_async_context(CopycatClient(job.members, transport=transport, tls=tls))
            maps = await open_maps(client, job.maps)
            if number == 0 and (job.fill or job.kind == "get"):
                await fill_maps(maps, keys, value, f"{job.client} has {job.keys}")
            starts.append(make_operation_starter(job, maps, keys, value, random.Random(f"{job.client} {number}")))
        print(json.dumps(await run_measured_load(LoadGenerator(starts, job.in_flight), job.seconds)), flush=True)


async def open_maps(client: CopycatClient, count: int) -> list[Map]:
    """Create or open `count` benchmark maps."""
    paths = [BENCH_MAP_PATH, *(f"{BENCH_MAP_PATH}-{number}" for number in range(1, count))]
    maps: list[Map] = []
    for start in range(0, count, SETUP_BATCH_SIZE):
        maps += await asyncio.gather(*(client.create(path, Map) for path in paths[start : start + SETUP_BATCH_SIZE]))
    return maps


async def fill_maps(maps: Sequence[Map], keys: Sequence[str], value: bytes, marker_key: str) -> None:
    """Write every key to every map, skipping maps in which `marker_key` shows that this was already done."""
    for start in range(0, len(maps), SETUP_BATCH_SIZE):
        some = maps[start : start + SETUP_BATCH_SIZE]
        marks = await asyncio.gather(*(values.get(marker_key) for values in some))
        empty = [values for values, found in zip(some, marks, strict=True) if found is None]
        at_once = max(1, SETUP_BATCH_SIZE // max(1, len(empty)))
        for first in range(0, len(keys), at_once):
            await asyncio.gather(*(each.put(key, value) for each in empty for key in keys[first : first + at_once]))
        await asyncio.gather(*(values.put(marker_key, b"") for values in empty))


def make_operation_starter(
    job: BenchJob, maps: Sequence[Map], keys: Sequence[str], value: bytes, rng: random.Random
) -> OperationStarter:
    """Return a function that starts one put or get of a random key, and returns its future."""
    count = len(keys)
    level = ConsistencyLevel[job.consistency]
    only = maps[0]

    def put() -> "Future[bytes | None]":
        return only.put(keys[int(rng.random() * count)], value)

    def put_in_random_map() -> "Future[bytes | None]":
        return rng.choice(maps).put(keys[int(rng.random() * count)], value)

    def get() -> "Future[bytes | None]":
        return only.get(keys[int(rng.random() * count)], consistency=level)

    if job.kind == "get":
        return get
    return put if len(maps) == 1 else put_in_random_map


@Subcommand(summary="", arguments=(Argument("job", metavar="JSON", help="the job, as JSON"),))
def bench_client(options: Namespace) -> int:
    """Run the benchmark job that is given as a JSON argument."""
    job = BenchJob(**json.loads(options.job))
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(run_job(job))
    return 0
