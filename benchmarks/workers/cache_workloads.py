"""The workloads of `host_worker` that use a cache of realistic size, whose keys are chosen by Zipf's law."""

import os
import random
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from itertools import accumulate, count, cycle, islice
from math import inf
from pathlib import Path

from benchmarks.workers.stores import CopycatCache, DjangoStore, Store, batches
from benchmarks.workers.timing import Result, Step, Workload, time_threads

ZIPF_EXPONENT = 0.99  # as in YCSB
WARM_UP_BATCH_SIZE = 50
PUT_SEQUENCE_LENGTH = 50_000
"""The length of the random sequence of keys that a writer repeats."""

PUTS_PER_CHECK = 100
"""How often a writer looks for a new snapshot. Listing the directory then adds less than 1 % to its CPU time."""

SNAPSHOT_START_SECONDS = 0.05
SNAPSHOT_TIMEOUT_SECONDS = 900.0
POLL_SECONDS = 0.002
KILL_AT_SNAPSHOT_SHARE = 0.75
"""How much of a snapshot is written before the keeper is killed. Any later, the snapshot would often finish first."""


def key_name(number: int) -> str:
    return f":1:user:{number}"  # as Django names its keys


@cache
def cumulative_weights(size: int) -> tuple[float, ...]:
    return tuple(accumulate(rank**-ZIPF_EXPONENT for rank in range(1, size + 1)))


def zipf_keys(size: int, length: int, seed: int) -> list[str]:
    """Draw `length` keys from `size` keys. With the same seed, every system gets the same sequence."""
    return list(map(key_name, random.Random(seed).choices(range(size), cum_weights=cumulative_weights(size), k=length)))


def fill_cache(
    store: Store, *, size: int, value_bytes: int, ttl: int | None, warm_up_reads: int, is_django: bool = False
) -> None:
    """Write all keys, and then read some, like a process that has been running for a while."""
    if is_django:
        store = DjangoStore(store)
    store.fill(map(key_name, range(size)), ttl, os.urandom(value_bytes))
    if store.get(key_name(0)) is None:
        raise RuntimeError(f"{store.location} has evicted keys, so the cache is smaller than the benchmark says")
    wait_for_snapshot(store.location)
    for batch in batches(zipf_keys(size, warm_up_reads, seed=0), WARM_UP_BATCH_SIZE):
        store.get_many(batch)


def prepare_gets(store: Store, *, size: int, calls: int, seed: int) -> Workload:
    """Read one key at a time."""
    return partial(time_threads, [[(partial(store.get, key), True) for key in zipf_keys(size, calls, seed)]], inf)


def prepare_get_many(store: Store, *, size: int, calls: int, seed: int, batch_size: int) -> Workload:
    """Draw `batch_size` keys at a time, and read the distinct keys with one call."""
    drawn = batches(zipf_keys(size, calls * batch_size, seed), batch_size)
    return partial(time_threads, [[(partial(store.get_many, list(dict.fromkeys(keys))), True) for keys in drawn]], inf)


def prepare_django_get_many(store: Store, **arguments: int) -> Workload:
    """Do the same as `prepare_get_many`, through the store's backend for Django's cache."""
    return prepare_get_many(DjangoStore(store), **arguments)


def prepare_function_calls(store: Store, *, calls: int, seed: int, cached_count: int = 0) -> Workload:
    """Call a cached function with `cached_count` arguments whose results are cached, or else only with new ones."""
    function = store.cached_function
    for argument in range(cached_count or 1):
        function(argument)
    arguments = cycle(range(cached_count)) if cached_count else count(seed * calls)
    return partial(time_threads, [[(partial(function, each), True) for each in islice(arguments, calls)]], inf)


def prepare_puts(
    store: Store,
    *,
    size: int,
    calls: int,
    seed: int,
    value_bytes: int,
    ttl: int | None,
    until_snapshot: bool,
    burst: int | None = None,
) -> Workload:
    """Overwrite one key at a time.

    Args:
        until_snapshot: After `calls` puts, continue until the next snapshot is complete. Consecutive measurements then
            each cover whole snapshot intervals, however long these are. With a fixed number of puts, the median over
            the rounds could omit the cost of snapshots.
        burst: Pause after this many puts until no snapshot is in progress. It is a multiple of `PUTS_PER_CHECK`.
    """
    keys = cycle(zipf_keys(size, min(PUT_SEQUENCE_LENGTH, 100 * size), seed))
    value = os.urandom(value_bytes)
    snapshots = [newest_snapshot(store.location)]
    step_count = min(calls, PUTS_PER_CHECK)

    def steps() -> Iterator[Step]:
        deadline = time.monotonic() + SNAPSHOT_TIMEOUT_SECONDS
        for done in count(step_count, step_count):
            for key in islice(keys, step_count):
                yield partial(store.put_with_ttl, key, value, ttl), True
            if burst and done % burst == 0:
                wait_for_snapshot(store.location)
            newest = newest_snapshot(store.location)
            if is_new := newest != snapshots[-1]:
                snapshots.append(newest)
            if done >= calls and (is_new or not until_snapshot):
                return
            check_deadline(deadline, store.location)

    def run() -> Result:
        result = time_threads([steps()], inf)
        wait_for_snapshot(store.location)  # otherwise it would compete with the next system
        return {**result, "snapshots": len(snapshots) - 1}

    return run


def prepare_takeover(
    store: CopycatCache, *, size: int, value_bytes: int, ttl: int, in_flight: int, keeper_id: int, until_snapshot: bool
) -> Workload:
    """Kill the keeper during writes, and time how long it takes until a put that starts after the kill returns.

    Args:
        until_snapshot: Kill the keeper shortly before it completes a snapshot, when the log to replay is longest.
    """
    keys = cycle(zipf_keys(size, min(PUT_SEQUENCE_LENGTH, 100 * size), seed=1))
    value = os.urandom(value_bytes)

    def kill_keeper() -> float:
        deadline = time.monotonic() + SNAPSHOT_TIMEOUT_SECONDS
        # This snapshot may lack keys, and the log after it contains the puts that filled the cache.
        first = newest_snapshot(store.location)
        while until_snapshot and (
            newest_snapshot(store.location) == first or snapshot_progress(store.location) < KILL_AT_SNAPSHOT_SHARE
        ):
            check_deadline(deadline, store.location)
            time.sleep(POLL_SECONDS)
        os.kill(keeper_id, signal.SIGKILL)
        return time.perf_counter()

    def run() -> Result:
        with ThreadPoolExecutor(1) as pool:
            killed_at = pool.submit(kill_keeper)
            while not killed_at.done():
                store.put_concurrently(islice(keys, in_flight), value, ttl)
        store.put_with_ttl(next(keys), value, ttl)
        return {"seconds": time.perf_counter() - killed_at.result()}

    return run


def newest_snapshot(directory: str) -> Path | None:
    """Return the newest complete snapshot, or None if there is none, as with the other systems."""
    return max(Path(directory).glob("*.snapshot"), default=None)


def snapshot_progress(directory: str) -> float:
    """Return the size of the snapshot in progress divided by that of the previous snapshot, or 0 without either."""
    previous = newest_snapshot(directory)
    current = next(Path(directory).glob("*.snapshot.tmp"), None)
    try:
        return current.stat().st_size / previous.stat().st_size if current and previous else 0.0
    except FileNotFoundError:  # the snapshot has just been completed
        return 0.0


def wait_for_snapshot(directory: str) -> None:
    """Give a snapshot that is due the time to start, and wait until no snapshot is in progress."""
    if not any(Path(directory).glob("copycat-*.log")):  # another system
        return
    deadline = time.monotonic() + SNAPSHOT_TIMEOUT_SECONDS
    time.sleep(SNAPSHOT_START_SECONDS)
    while any(Path(directory).glob("*.snapshot.tmp")):
        check_deadline(deadline, directory)
        time.sleep(SNAPSHOT_START_SECONDS)


def check_deadline(deadline: float, directory: str) -> None:
    if time.monotonic() > deadline:
        raise TimeoutError(f"waited {SNAPSHOT_TIMEOUT_SECONDS:g} s for a snapshot in {directory}")
