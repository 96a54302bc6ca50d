"""Measure peak server memory and response time for the largest result of each type of request.

    python -m benchmarks.large_results [WORD]

Each case starts a new cluster whose members are limited to 1 GiB, stores a few megabytes, and sends requests whose
results are far larger. WORD selects the cases whose names contain it. The program needs Linux, uvicorn and h2, and
prints a table.
"""

import argparse
import asyncio
import json
import logging
import resource
import socket
import sys
import time
from base64 import b64encode
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from h2.connection import H2Connection
from h2.events import DataReceived, StreamEnded
from h2.settings import SettingCodes

from copycat.client import CopycatClient
from copycat.collections import DistributedCache, DistributedMap
from copycat.coordination import DistributedTopic
from copycat.errors import CopycatError
from copycat.etcd.messages import (
    UNBOUNDED_RANGE_END,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    SortOrder,
    SortTarget,
    TxnRequest,
)
from copycat.etcd.store import EtcdStore
from copycat.resource import StateMachine, command
from copycat.testing.processes import LOOPBACK, LocalCluster, free_ports

MIB = 1 << 20
MEMORY_CAP = 1 << 30
VALUE = bytes(1_000_000)
TIMEOUT_S = 120
ETCD_PATH = "etcd"

Request = Callable[[], Awaitable[object]]


class Repeater(StateMachine, name="benchmarks.repeater"):
    """A user's state machine whose result refers to one value many times."""

    @command
    def repeat(self, count: int) -> list[tuple[int, bytes]]:
        return [(number, VALUE) for number in range(count)]


class CappedCluster(LocalCluster):
    """Three members that are each limited to `MEMORY_CAP` bytes. Member "a" also serves the etcd API."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        (self.etcd_port,) = free_ports(1)

    def command(self, name: str) -> list[str]:
        etcd = ["--etcd", f"{LOOPBACK}:{self.etcd_port}"] if name == "a" else []
        return [*super().command(name), "--resources", "benchmarks.large_results:Repeater", *etcd]

    def limit_memory(self) -> None:
        """Apply the memory limit to the running members."""
        for name in self.started:
            resource.prlimit(self.process_id(name), resource.RLIMIT_DATA, (MEMORY_CAP, MEMORY_CAP))

    def peak_bytes(self) -> int | None:
        """Return the highest peak resident memory among the members, or None if a member has exited."""
        peaks = []
        for name in self.started:
            _, found, rest = Path(f"/proc/{self.process_id(name)}/status").read_text().partition("VmHWM:")
            if not found:
                return None
            peaks.append(int(rest.split()[0]) * 1024)
        return max(peaks)


@dataclass(frozen=True)
class CaseContext:
    """The cluster and client that a case uses. A case registers any additional clients with `stack`."""

    cluster: CappedCluster
    client: CopycatClient
    leader: str
    stack: AsyncExitStack


async def single_get(setting: CaseContext) -> Request:
    values = await setting.client.create("map", DistributedMap[str, bytes])
    await values.put("large", VALUE)
    return lambda: values.get("large")


async def filled_store(setting: CaseContext, count: int, size: int) -> EtcdStore:
    store = await setting.client.create(ETCD_PATH, EtcdStore)
    step = max(1, MIB // size)
    for first in range(0, count, step):
        numbers = range(first, min(count, first + step))
        await asyncio.gather(*[store.put(PutRequest(b"%05d" % each, bytes(size))) for each in numbers])
    return store


def nested_range_txn(request: Callable[[int], RangeRequest], *writes: PutRequest, parts: int = 63) -> TxnRequest:
    """Return a nested etcd transaction with `parts` times 64 range requests.

    The default is close to the largest size that two levels of nesting allow.
    """
    inner = (TxnRequest(success=tuple(request(64 * outer + each) for each in range(64))) for outer in range(parts))
    return TxnRequest(success=(*writes, *inner))


async def etcd_write(setting: CaseContext) -> Request:
    store = await filled_store(setting, 1, len(VALUE))
    return lambda: store.txn(nested_range_txn(lambda _: RangeRequest(b"00000"), PutRequest(b"other")))


async def etcd_read(setting: CaseContext) -> Request:
    store = await filled_store(setting, 12_000, 1000)
    return lambda: store.txn(nested_range_txn(lambda _: RangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END)))


async def etcd_distinct(setting: CaseContext) -> Request:
    store = await filled_store(setting, 12_000, 1000)
    request = nested_range_txn(lambda number: RangeRequest(b"%05d" % number, UNBOUNDED_RANGE_END), PutRequest(b"other"))
    return lambda: store.txn(request)


async def etcd_sorted(setting: CaseContext) -> Request:
    store = await filled_store(setting, 12_000, 1000)
    newest = partial(RangeRequest, limit=6000, sort_order=SortOrder.DESCEND, sort_target=SortTarget.MOD)
    request = nested_range_txn(
        lambda number: newest(b"%05d" % number, UNBOUNDED_RANGE_END), PutRequest(b"other"), parts=4
    )
    return lambda: store.txn(request)


async def etcd_delete(setting: CaseContext) -> Request:
    store = await filled_store(setting, 100, len(VALUE))
    return lambda: store.delete_range(DeleteRangeRequest(UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, prev_kv=True))


def read_json(port: int) -> int:
    """Read every key as JSON, and return the size of the response."""
    every_key = b64encode(UNBOUNDED_RANGE_END).decode()
    connection = HTTPConnection(LOOPBACK, port, timeout=TIMEOUT_S)
    try:
        connection.request("POST", "/v3/kv/range", json.dumps({"key": every_key, "range_end": every_key}))
        return sum(map(len, iter(partial(connection.getresponse().read, MIB), b"")))
    finally:
        connection.close()


def read_grpc(port: int) -> int:
    """Read every key by gRPC, and return the size of the response."""
    h2 = H2Connection()
    h2.initiate_connection()
    h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1 << 30})
    h2.increment_flow_control_window(1 << 30)
    headers = {":method": "POST", ":scheme": "http", ":authority": LOOPBACK, ":path": "/etcdserverpb.KV/Range"}
    h2.send_headers(1, [*headers.items(), ("content-type", "application/grpc")])
    h2.send_data(1, b"\0\0\0\0\6" + b"\x0a\1\0\x12\1\0", end_stream=True)  # key and range_end are EVERYTHING
    size = 0
    with socket.create_connection((LOOPBACK, port), timeout=TIMEOUT_S) as connection:
        connection.sendall(h2.data_to_send())
        while data := connection.recv(1 << 16):
            for event in h2.receive_data(data):
                if isinstance(event, DataReceived):
                    size += len(event.data)
                elif isinstance(event, StreamEnded):
                    return size
            connection.sendall(h2.data_to_send())
    return size


async def etcd_range(read: Callable[[int], int], clients: int, setting: CaseContext) -> Request:
    await filled_store(setting, 200, len(VALUE))

    async def read_all() -> None:
        sizes = await asyncio.gather(*[asyncio.to_thread(read, setting.cluster.etcd_port) for _ in range(clients)])
        if min(sizes) < 200 * len(VALUE):
            raise ConnectionError(f"a response has only {min(sizes)} bytes")

    return read_all


async def large_map(client: CopycatClient) -> DistributedMap[str, bytes]:
    """Return a map with one large value, after priming the client to send its largest batches.

    The client adapts its batch size to the size of past results, so it first receives many small results.
    """
    values = await client.create("map", DistributedMap[str, bytes])
    await values.put_if_absent("large", VALUE)
    for _ in range(12):
        await asyncio.gather(*[values.put_if_absent("small", b"") for _ in range(1024)])
    return values


async def gather_or_raise(calls: list[Any]) -> None:
    """Wait for all calls, and raise the first error."""
    for each in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(each, BaseException):
            raise each


async def command_batch(setting: CaseContext) -> Request:
    values = await large_map(setting.client)
    return lambda: gather_or_raise([values.put_if_absent("large", b"") for _ in range(1024)])


async def query_batch(setting: CaseContext) -> Request:
    values = await large_map(setting.client)
    return lambda: gather_or_raise([values.entry("large") for _ in range(1024)])


async def many_sessions(setting: CaseContext) -> Request:
    maps = [await large_map(setting.client)]
    for _ in range(39):
        client = await setting.stack.enter_async_context(CopycatClient(setting.leader, timeout=TIMEOUT_S))
        maps.append(await client.create("map", DistributedMap[str, bytes]))
    return lambda: gather_or_raise([each.put_if_absent("large", b"") for each in maps for _ in range(30)])


async def get_many(setting: CaseContext) -> Request:
    cache = await setting.client.create("cache", DistributedCache[int, bytes])
    for key in range(60):
        await cache.put(key, VALUE)
    return lambda: cache.get_many(range(60))


async def user_state_machine(setting: CaseContext) -> Request:
    repeater = await setting.client.create("repeater", Repeater)
    return lambda: repeater.repeat(10_000)


async def many_listeners(setting: CaseContext) -> Request:
    heard = asyncio.Semaphore(0)
    topics = [await setting.client.create("topic", DistributedTopic[bytes]) for _ in range(1000)]
    await asyncio.gather(*[topic.on_message(lambda _message: heard.release()) for topic in topics])

    async def publish() -> None:
        await topics[0].publish(VALUE)
        for _ in topics:
            await heard.acquire()

    return publish


CASES: dict[str, tuple[str, Callable[[CaseContext], Awaitable[Request]]]] = {
    "one `get`, for comparison": ("1 MB", single_get),
    "etcd: a put and 4,032 ranges over one key": ("4 GB", etcd_write),
    "etcd: read-only, 4,032 ranges over 12,000 keys": ("48 GB", etcd_read),
    "etcd: a put and 4,032 different ranges over 12,000 keys": ("40 GB", etcd_distinct),
    "etcd: the same with 256 ranges that are sorted and limited": ("1.5 GB", etcd_sorted),
    "etcd: delete 100 MB with `prev_kv`": ("100 MB", etcd_delete),
    "etcd: `kv/range` over 200 MB as JSON": ("200 MB", partial(etcd_range, read_json, 1)),
    "etcd: `kv/range` over 200 MB as JSON, 5 at once": ("1 GB", partial(etcd_range, read_json, 5)),
    "etcd: `kv/range` over 200 MB by gRPC, 5 at once": ("1 GB", partial(etcd_range, read_grpc, 5)),
    "1,024 `put_if_absent` in one batch": ("1 GB", command_batch),
    "1,024 `entry` at once": ("1 GB", query_batch),
    "40 sessions with 30 `put_if_absent` each": ("1.2 GB", many_sessions),
    "`get_many` of a full cache": ("60 MB", get_many),
    "your method returns one value 10,000 times": ("10 GB", user_state_machine),
    "one message for 1,000 handles of a session": ("1 GB", many_listeners),
}
"""For each case, the size of the requested result, and a function that stores the data and returns the request."""


async def measure(prepare: Callable[[CaseContext], Awaitable[Request]]) -> tuple[str, str, float]:
    """Run a case in a new cluster, and return its outcome, the peak memory and the response time in seconds."""
    with TemporaryDirectory(prefix="copycat-benchmark-") as directory:
        cluster = CappedCluster(Path(directory))
        try:
            cluster.start()
            cluster.limit_memory()
            leader = cluster.members[(await cluster.wait_for_leader())["leader"]].address
            async with AsyncExitStack() as stack:
                client = await stack.enter_async_context(CopycatClient(leader, timeout=TIMEOUT_S))
                request = await prepare(CaseContext(cluster, client, leader, stack))
                began = time.perf_counter()
                try:
                    async with asyncio.timeout(TIMEOUT_S):
                        await request()
                    answer = "complete"
                except (CopycatError, OSError) as error:
                    answer = f"`{getattr(error, 'kind', type(error).__name__)}`"
                seconds = time.perf_counter() - began
                await asyncio.sleep(1)  # followers apply a command after the leader has responded
                peak = cluster.peak_bytes()
            return answer, "a member ended" if peak is None else f"{peak // MIB} MiB", seconds
        finally:
            cluster.kill()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("word", nargs="?", default="")
    word = parser.parse_args().word
    cases = {name: case for name, case in CASES.items() if word in name}
    if not cases:
        parser.error(f"no case has {word!r} in its name")
    logging.disable(logging.WARNING)
    print("| Request | Asks for | Answer | Peak memory | Time |\n|---|---|---|---|---|")
    for name, (size, prepare) in cases.items():
        answer, peak, seconds = asyncio.run(measure(prepare))
        print(f"| {name} | {size} | {answer} | {peak} | {seconds:.2f} s |", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
