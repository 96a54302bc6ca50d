"""A worker process that calls Copycat, Redis or diskcache on behalf of `hosts.System`, and times the calls.

The worker reads requests from stdin as lines of JSON. For each request, it prepares the workload, prints "ready", waits
for another line, runs the workload, and prints the result as a line of JSON.

Usage: `python -m benchmarks.workers.host_worker [SOURCE]`, where SOURCE is the `src` directory of another checkout.
This module therefore imports Copycat late, and uses only its public interface.
"""

import asyncio
import json
import random
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count, cycle, repeat
from typing import Any

from benchmarks.workers import cache_workloads
from benchmarks.workers.cache_workloads import ZIPF_EXPONENT
from benchmarks.workers.stores import (
    BATCH_SIZE,
    HOT_KEY,
    VALUE,
    CopycatCache,
    CopycatStore,
    DiskcacheStore,
    RedisStore,
    Store,
)
from benchmarks.workers.timing import Call, Result, Workload, summarize, time_steps, time_threads

WARM_UP_CALLS = 20
WRITE_SHARE = 0.05
MIXED_CALL_COUNT = 10_000
"""The length of each thread's random sequence of reads and writes, which the thread repeats."""


def numbered_keys(prefix: str, size: int) -> Iterator[str]:
    """Yield `size` keys, which sort in the order in which they are yielded."""
    return (f"{prefix}:{number:07}" for number in range(size))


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
        case "lock and unlock":
            return partial(store.lock_and_unlock)
        case "empty block":
            return partial(store.enter_and_leave_lock)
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


def prepare_locks(store: CopycatStore, *, seconds: float) -> Workload:
    """Await the acquisition and release of one lock on servers, in a loop."""
    import copycat
    from copycat.coordination import DistributedLock

    async def run() -> Result:
        async with copycat.open(store.location) as cc:
            lock = await cc.create("lock", DistributedLock)
            latencies: list[float] = []
            cpu = time.process_time()
            deadline = time.perf_counter() + seconds
            while (began := time.perf_counter()) < deadline or not latencies:
                await lock.lock()
                await lock.unlock()
                latencies.append(time.perf_counter() - began)
            return summarize(len(latencies), latencies, sum(latencies), time.process_time() - cpu)

    return lambda: asyncio.run(run())


def fill(store: Store, *, prefix: str, size: int, ttl: float | None = None) -> None:
    store.fill(numbered_keys(prefix, size), ttl)


def remove(store: CopycatStore, *, prefix: str, size: int) -> None:
    store.call_in_batches(lambda values, key: values.remove(key), numbered_keys(prefix, size))


STORES: dict[str, Callable[..., Store]] = {
    "copycat": CopycatStore,
    "copycat cache": CopycatCache,
    "redis": RedisStore,
    "diskcache": DiskcacheStore,
}
WORKLOADS: dict[str, Callable[..., Workload]] = {
    "repeat": prepare_repeat,
    "read once": prepare_read_once,
    "mixed": prepare_mixed,
    "batches": prepare_batches,
    "locks": prepare_locks,
    "gets": cache_workloads.prepare_gets,
    "get_many": cache_workloads.prepare_get_many,
    "Django's get_many": cache_workloads.prepare_django_get_many,
    "puts": cache_workloads.prepare_puts,
    "function calls": cache_workloads.prepare_function_calls,
    "takeover": cache_workloads.prepare_takeover,
}
ACTIONS: dict[str, Callable[..., None]] = {
    "open": lambda store: None,
    "fill": fill,
    "fill cache": cache_workloads.fill_cache,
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
