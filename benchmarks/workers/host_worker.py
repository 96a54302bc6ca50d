"""A worker process that calls Copycat, Redis or diskcache on behalf of `hosts.System`, and times the calls.

The worker reads requests from stdin as lines of JSON. For each request, it prepares the workload, prints "ready", waits
for another line, runs the workload, and prints the result as a line of JSON.

Usage: `python -m benchmarks.workers.host_worker [SOURCE]`, where SOURCE is the `src` directory of another checkout.
This module therefore imports Copycat late, and uses only its public interface.
"""

import asyncio
import json
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from itertools import count, cycle, islice, repeat
from typing import Any

VALUE = b"v" * 100
HOT_KEY = "page"
BATCH_SIZE = 1024
WARM_UP_CALLS = 20
ZIPF_EXPONENT = 0.99  # as in YCSB
WRITE_SHARE = 0.05
MIXED_CALL_COUNT = 10_000
"""The length of each thread's random sequence of reads and writes, which the thread repeats."""

Call = Callable[[], object]
Step = tuple[Call, bool]
"""A call, and whether its latency counts."""
Result = dict[str, float]
Workload = Callable[[], Result]


class Store:
    """A connection to one of the compared systems. Each subclass has `get(key)` and `put(key, value)`."""

    get: Callable[[str], object]
    put: Callable[[str, bytes], object]

    def __init__(self, location: str) -> None:
        self.location = location
        self.resources = ExitStack()

    def fill(self, keys: Iterable[str], ttl: float | None) -> None:
        """Write `VALUE` under each key, as quickly as the system allows."""
        raise NotImplementedError

    def create_django_cache(self) -> Any:
        """Create the system's backend for Django's cache."""
        raise NotImplementedError

    @cached_property
    def django_cache(self) -> Any:
        """The system's backend for Django's cache, which holds `HOT_KEY`."""
        from django.conf import settings

        with suppress(RuntimeError):  # raised if the settings are already configured
            settings.configure()
        cache = self.create_django_cache()
        cache.set(HOT_KEY, VALUE, timeout=None)
        return cache


class CopycatStore(Store):
    """A map in a shared directory or on servers.

    Args:
        durable: Whether Django's cache and the rate limit flush their writes. The map always does.
    """

    def __init__(self, location: str, durable: bool = True) -> None:
        from copycat import blocking

        super().__init__(location)
        self._is_durable = durable
        self._open_options: dict[str, Any] = {} if "://" in location else {"shared": True}
        self._copycat = self.resources.enter_context(blocking.open(location, **self._open_options))
        self._values = self._copycat.create("values", blocking.DistributedMap[str, bytes])
        self.get = self._values.get
        self.put = self._values.put
        self.add = self._copycat.create("counter", blocking.DistributedCounter).add

    def fill(self, keys: Iterable[str], ttl: float | None) -> None:
        self.call_in_batches(lambda values, key: values.put(key, VALUE, ttl=ttl), keys)

    def call_in_batches(self, call: Callable[[Any, str], Any], keys: Iterable[str]) -> list[float]:
        """Await `call(map, key)` for `BATCH_SIZE` keys at a time, and return the seconds per key of each batch."""
        import copycat
        from copycat.collections import DistributedMap

        async def call_all() -> list[float]:
            latencies = []
            async with copycat.open(self.location, **self._open_options) as cc:
                values = await cc.create("values", DistributedMap[str, bytes])
                for batch in batches(keys):
                    began = time.perf_counter()
                    await asyncio.gather(*[call(values, key) for key in batch])
                    latencies.append((time.perf_counter() - began) / len(batch))
            return latencies

        return asyncio.run(call_all())

    def find_first_key(self) -> str:
        return next(iter(self._values.keys(ordered=True)))

    def create_django_cache(self) -> Any:
        from copycat.django import Cache

        return Cache(self.location, {"OPTIONS": {} if self._is_durable else {"DURABLE": False}})

    @cached_property
    def limits_storage(self) -> Any:
        from copycat.limits import CopycatStorage

        return CopycatStorage(f"copycat://{self.location}", **({} if self._is_durable else {"durable": False}))


class RedisStore(Store):
    """A Redis server behind the Unix socket `location`."""

    def __init__(self, location: str) -> None:
        from redis import Redis

        super().__init__(location)
        self._client = self.resources.enter_context(Redis(unix_socket_path=location))
        self.get = self._client.get
        self.put = self._client.set
        self.add = partial(self._client.incr, "counter")

    def fill(self, keys: Iterable[str], ttl: float | None) -> None:
        for batch in batches(keys):
            if ttl is None:
                self._client.mset(dict.fromkeys(batch, VALUE))
                continue
            with self._client.pipeline(transaction=False) as pipeline:
                for key in batch:
                    pipeline.set(key, VALUE, ex=int(ttl))
                pipeline.execute()

    def create_django_cache(self) -> Any:
        from django.core.cache.backends.redis import RedisCache

        return RedisCache(f"unix://{self.location}", {})

    @cached_property
    def limits_storage(self) -> Any:
        from limits.storage import storage_from_string

        return storage_from_string(f"redis+unix://{self.location}")


class DiskcacheStore(Store):
    """A diskcache directory with the default settings, which do not flush each write."""

    def __init__(self, location: str) -> None:
        from diskcache import Cache

        super().__init__(location)
        self._cache = self.resources.enter_context(Cache(location))
        self.get = self._cache.get
        self.put = self._cache.set

    def fill(self, keys: Iterable[str], ttl: float | None) -> None:
        with self._cache.transact():
            for key in keys:
                self._cache.set(key, VALUE, expire=ttl)

    def create_django_cache(self) -> Any:
        from diskcache import DjangoCache

        cache = DjangoCache(f"{self.location}/django", {})
        self.resources.callback(cache.close)
        return cache


def batches(keys: Iterable[str]) -> Iterator[list[str]]:
    remaining = iter(keys)
    while batch := list(islice(remaining, BATCH_SIZE)):
        yield batch


def numbered_keys(prefix: str, size: int) -> Iterator[str]:
    """Yield `size` keys, which sort in the order in which they are yielded."""
    return (f"{prefix}:{number:07}" for number in range(size))


# -- timing ------------------------------------------------------------------------------------------------------------


def time_steps(steps: Iterable[Step], seconds: float) -> tuple[int, list[float]]:
    """Run steps for `seconds`, and at least until one counts. Return their number, and the latencies that count."""
    now = time.perf_counter
    deadline = now() + seconds
    latencies = []
    uncounted = 0
    for call, counts in steps:
        began = now()
        call()
        ended = now()
        if not counts:
            uncounted += 1
            continue
        latencies.append(ended - began)
        if ended > deadline:
            break
    return uncounted + len(latencies), latencies


def time_threads(sequences: Sequence[Iterable[Step]], seconds: float) -> Result:
    """Run each sequence of steps in a thread of its own, and summarize the calls of all threads."""
    began = time.perf_counter()
    cpu = time.process_time()
    with ThreadPoolExecutor(len(sequences)) as pool:
        # The main thread takes part, so that a program with one thread is measured as such.
        others = [pool.submit(time_steps, steps, seconds) for steps in sequences[1:]]
        found = [time_steps(sequences[0], seconds), *(each.result() for each in others)]
    elapsed = time.perf_counter() - began
    cpu = time.process_time() - cpu
    latencies = [latency for _, some in found for latency in some]
    return summarize(sum(calls for calls, _ in found), latencies, elapsed, cpu)


def summarize(calls: int, latencies: Sequence[float], seconds: float, cpu_seconds: float) -> Result:
    return {
        "calls": calls,
        "counted": len(latencies),
        "seconds": seconds,
        "cpu_seconds": cpu_seconds,
        "mean_us": statistics.fmean(latencies) * 1e6,
        "median_us": statistics.median(latencies) * 1e6,
    }


# -- workloads: each function prepares one, and returns the part that is measured ------------------------------------


def create_call(store: Any, name: str) -> Call:
    """Return the call that the workload `repeat` knows by `name`."""
    match name:
        case "get":
            store.put(HOT_KEY, VALUE)
            return partial(store.get, HOT_KEY)
        case "put":
            return partial(store.put, "written", VALUE)
        case "add":
            return partial(store.add)
        case "first key":
            return partial(store.find_first_key)
        case "cache.get":
            return partial(store.django_cache.get, HOT_KEY)
        case "cache.set":
            return partial(store.django_cache.set, "written", VALUE)
        case "limit":
            from limits import parse
            from limits.strategies import FixedWindowRateLimiter

            return partial(FixedWindowRateLimiter(store.limits_storage).hit, parse("1000000000/hour"), "ann")
    raise ValueError(f"there is no call {name!r}")


def prepare_repeat(store: Store, *, name: str, seconds: float, threads: int = 1) -> Workload:
    """Repeat one call."""
    call = create_call(store, name)
    time_steps(repeat((call, True), WARM_UP_CALLS), seconds)
    return partial(time_threads, [repeat((call, True)) for _ in range(threads)], seconds)


def prepare_read_once(store: Store, *, prefix: str, size: int, seconds: float) -> Workload:
    """Read each key once."""
    return partial(time_threads, [[(partial(store.get, key), True) for key in numbered_keys(prefix, size)]], seconds)


def prepare_mixed(store: Store, *, prefix: str, size: int, seconds: float, threads: int = 1) -> Workload:
    """Read and write keys whose popularity follows Zipf's law. Only the latencies of reads count."""
    keys = list(numbered_keys(prefix, size))
    weights = [1 / rank**ZIPF_EXPONENT for rank in range(1, size + 1)]
    sequences = [
        [
            (partial(store.put, key, VALUE), False)
            if random.random() < WRITE_SHARE
            else (partial(store.get, key), True)
            for key in random.choices(keys, weights, k=min(MIXED_CALL_COUNT, 100 * size))
        ]
        for _ in range(threads)
    ]
    return partial(time_threads, [cycle(steps) for steps in sequences], seconds)


def prepare_batches(store: CopycatStore, *, seconds: float) -> Workload:
    """Await `BATCH_SIZE` puts at a time."""

    def run() -> Result:
        def keys() -> Iterator[str]:
            deadline = time.perf_counter() + seconds
            for number in count():
                if number and time.perf_counter() > deadline:
                    return
                yield from batch

        cpu = time.process_time()
        latencies = store.call_in_batches(lambda values, key: values.put(key, VALUE), keys())
        return summarize(len(latencies) * BATCH_SIZE, latencies, sum(latencies) * BATCH_SIZE, time.process_time() - cpu)

    batch = list(numbered_keys("batch", BATCH_SIZE))
    return run


def fill(store: Store, *, prefix: str, size: int, ttl: float | None = None) -> None:
    store.fill(numbered_keys(prefix, size), ttl)


def remove(store: CopycatStore, *, prefix: str, size: int) -> None:
    store.call_in_batches(lambda values, key: values.remove(key), numbered_keys(prefix, size))


STORES: dict[str, Callable[..., Store]] = {"copycat": CopycatStore, "redis": RedisStore, "diskcache": DiskcacheStore}
WORKLOADS: dict[str, Callable[..., Workload]] = {
    "repeat": prepare_repeat,
    "read once": prepare_read_once,
    "mixed": prepare_mixed,
    "batches": prepare_batches,
}
ACTIONS: dict[str, Callable[..., None]] = {
    "open": lambda store: None,
    "fill": fill,
    "remove": remove,
    "close": lambda store: store.resources.close(),
}
"""Requests that are not timed. Their result is empty."""


def main() -> None:
    sys.path[:0] = sys.argv[1:]
    stores: dict[str, Store] = {}
    for line in sys.stdin:
        kind, settings, name, arguments = json.loads(line)
        if settings["location"] not in stores:
            stores[settings["location"]] = STORES[kind](**settings)
        store = stores[settings["location"]]
        run = WORKLOADS[name](store, **arguments) if name in WORKLOADS else partial(ACTIONS[name], store, **arguments)
        print("ready", flush=True)
        sys.stdin.readline()
        print(json.dumps(run() or {}), flush=True)


if __name__ == "__main__":
    main()
