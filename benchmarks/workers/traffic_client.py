"""The reader or the writer of the benchmark `traffic`. Usage: `traffic_client SYSTEM LOCATION ROLE`.

Each line on stdin is a JSON list of a method of `Client` and its arguments. The result is printed as a line of JSON.
"""

import asyncio
import gc
import json
import random
import struct
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final

import copycat
from benchmarks.workers.open_loop import offer_load, percentile_ms, poisson_arrivals
from copycat.cli.measuring import READY_MESSAGE, Measurements
from copycat.collections import DistributedMap
from copycat.util.loop_thread import new_event_loop

READER: Final = "reader"
WRITER: Final = "writer"
TIMEOUT_SECONDS: Final = 2.0
MIRROR_TIMEOUT_SECONDS: Final = 20.0
POLL_SECONDS: Final = 0.05
REDIS_CONNECTIONS: Final = 16
PREFIX: Final = b"key-"
KEYS: Final = [b"%b%d" % (PREFIX, number) for number in range(1_000)]
VALUE: Final = struct.Struct("d92x")
"""A value has 100 bytes, and begins with its write's scheduled arrival. All processes share the monotonic clock."""

OnValue = Callable[[bytes], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Store:
    """A connection to one of the systems.

    Attributes:
        mirror: The live copy of all keys. It stays empty in the writer.
        failures: The errors with which the system's calls fail.
    """

    get: Callable[[bytes], Awaitable[bytes | None]]
    put: Callable[[bytes, bytes], Awaitable[object]]
    read_all: Callable[[], Awaitable[dict[bytes, bytes]]]
    mirror: Mapping[bytes, bytes]
    failures: tuple[type[Exception], ...]


@asynccontextmanager
async def connect_copycat(location: str, on_value: OnValue | None) -> AsyncIterator[Store]:
    """Open a cluster's URL or a shared directory. With `on_value`, mirror the map."""
    options: dict[str, Any] = {} if "://" in location else {"shared": True}
    async with copycat.open(location, **options) as cc:
        values = await cc.create("traffic", DistributedMap[bytes, bytes])

        async def read_all() -> dict[bytes, bytes]:
            return {key: value async for key, value in values.items()}

        def store(mirror: Mapping[bytes, bytes]) -> Store:
            failures = (copycat.CopycatError,)
            return Store(get=values.get, put=values.put, read_all=read_all, mirror=mirror, failures=failures)

        if on_value is None:
            yield store({})
        else:
            async with values.mirror(on_change=lambda changes: [on_value(each.new) for each in changes]) as mirror:
                yield store(mirror)


@asynccontextmanager
async def connect_etcd(location: str, on_value: OnValue | None) -> AsyncIterator[Store]:
    """Connect to an etcd member, whose gets are linearizable by default. With `on_value`, a watch keeps a dict."""
    import aetcd

    host, _, port = location.rpartition(":")
    mirror: dict[bytes, bytes] = {}
    async with aetcd.Client(host=host, port=int(port)) as client, asyncio.TaskGroup() as tasks:

        async def get(key: bytes) -> bytes | None:
            found = await client.get(key)
            return None if found is None else found.value

        async def read_all() -> dict[bytes, bytes]:
            return {each.key: each.value for each in await client.get_prefix(PREFIX)}

        async def follow(watch: Any, on_value: OnValue) -> None:
            async for event in watch:
                mirror[event.kv.key] = event.kv.value
                on_value(event.kv.value)

        if on_value is not None:
            tasks.create_task(follow(await client.watch_prefix(PREFIX), on_value))
        yield Store(get=get, put=client.put, read_all=read_all, mirror=mirror, failures=(aetcd.ClientError,))


@asynccontextmanager
async def connect_redis(location: str, on_value: OnValue | None) -> AsyncIterator[Store]:
    """Connect to Redis's Unix socket. With `on_value`, a subscription keeps a dict.

    A write publishes its value in the same transaction. A keyspace notification has no value, and would cost the mirror
    another call.
    """
    from redis import RedisError
    from redis.asyncio import Redis

    mirror: dict[bytes, bytes] = {}
    # Each call occupies a connection. A semaphore costs less than redis-py's BlockingConnectionPool.
    connections = asyncio.Semaphore(REDIS_CONNECTIONS)
    async with Redis(unix_socket_path=location, socket_timeout=None) as client, asyncio.TaskGroup() as tasks:

        async def get(key: bytes) -> bytes | None:
            async with connections:
                return await client.get(key)

        async def put(key: bytes, value: bytes) -> None:
            async with connections:
                await client.pipeline().set(key, value).publish(PREFIX, value + key).execute()

        async def read_all() -> dict[bytes, bytes]:
            return dict(zip(KEYS, await client.mget(KEYS), strict=True))

        async def follow(subscription: Any, on_value: OnValue) -> None:
            async for message in subscription.listen():
                value = message["data"][: VALUE.size]
                mirror[message["data"][VALUE.size :]] = value
                on_value(value)

        if on_value is not None:
            subscription = client.pubsub()
            await subscription.subscribe(PREFIX)
            await subscription.get_message(timeout=None)  # the confirmation
            tasks.create_task(follow(subscription, on_value))
        yield Store(get=get, put=put, read_all=read_all, mirror=mirror, failures=(RedisError,))


CONNECTORS: Final = {"copycat": connect_copycat, "etcd": connect_etcd, "redis": connect_redis}


class Client:
    """The requests that the benchmark sends to this process.

    Args:
        lags: The list to which the mirror appends the seconds from each write's scheduled arrival to its own change.
    """

    def __init__(self, store: Store, role: str, lags: list[float]) -> None:
        self._store = store
        self._role = role
        self._lags = lags
        self._rng = random.Random(role)
        self._offsets: list[float] = []

    async def fill(self) -> Measurements:
        """Write every key."""
        await asyncio.gather(*(self._store.put(key, VALUE.pack(time.monotonic())) for key in KEYS))
        return {}

    async def schedule(self, per_second: float, seconds: float) -> Measurements:
        """Draw the arrivals of the next `run`."""
        self._offsets = poisson_arrivals(per_second, 0.0, seconds, self._rng)
        self._lags.clear()
        # Otherwise the pause of a full collection would grow with all that this program has imported so far.
        gc.collect()
        gc.freeze()
        return {}

    async def run(self, start: float) -> Measurements:
        """Offer the scheduled reads or writes, beginning at the monotonic time `start`."""
        store = self._store
        arrivals = [start + offset for offset in self._offsets]
        keys = self._rng.choices(KEYS, k=len(arrivals))

        async def read(number: int) -> None:
            VALUE.unpack(await store.get(keys[number]))  # raises unless the result is a value

        def write(number: int) -> Awaitable[object]:
            return store.put(keys[number], VALUE.pack(arrivals[number]))

        cpu = time.process_time()
        call = read if self._role == READER else write
        latencies = await offer_load(call, arrivals, timeout=TIMEOUT_SECONDS, failures=store.failures)
        return {
            "cpu_percent": 100 * (time.process_time() - cpu) / (time.monotonic() - start),
            "median_ms": percentile_ms(latencies, 500, timeout=TIMEOUT_SECONDS),
            "p99_ms": percentile_ms(latencies, 990, timeout=TIMEOUT_SECONDS),
            "unanswered": sum(latency > TIMEOUT_SECONDS for latency in latencies),
        }

    async def check_mirror(self) -> Measurements:
        """Wait until the mirror equals the store, and return whether it does, and its lag since `schedule`."""
        deadline = time.monotonic() + MIRROR_TIMEOUT_SECONDS
        while not (is_equal := await self._store.read_all() == dict(self._store.mirror.items())):
            if time.monotonic() > deadline:
                break
            await asyncio.sleep(POLL_SECONDS)
        return {"is_equal": is_equal, "lag_p99_ms": percentile_ms(self._lags, 990) if self._lags else None}


async def serve(system: str, location: str, role: str) -> None:
    """Answer requests until the benchmark kills this process, or closes its stdin."""
    lags: list[float] = []

    def record_lag(value: bytes) -> None:
        lags.append(time.monotonic() - VALUE.unpack(value)[0])

    async with CONNECTORS[system](location, record_lag if role == READER else None) as store:
        client = Client(store, role, lags)
        print(READY_MESSAGE, flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            method, *arguments = json.loads(line)
            print(json.dumps(await getattr(client, method)(*arguments)), flush=True)
        raise SystemExit  # cancels the task that keeps the mirror


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(serve(*sys.argv[1:]))
