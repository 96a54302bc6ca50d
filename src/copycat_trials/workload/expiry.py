"""A workload in which many queue items and map entries expire at once.

Meanwhile, clients take items from the queue, which must skip the expired items to reach the unexpired ones. They also
overwrite entries of a map, a cache and values with `keep_ttl`, after which each entry must expire as it would have.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import chain
from random import Random

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedCache, DistributedMap
from copycat.coordination import DistributedQueue
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.transaction import Transaction
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    CheckResult,
    ResourceWorkload,
    find_observations,
    make_check_result,
)

EXPIRING_MAP_PATH = "expiring/entries"
ITEM_TAKEN_EVENT_NAME = "taken"
REMAINING_ENTRIES_EVENT_NAME = "left"

KEEPING_MAP_PATH = "expiring/kept/map"
KEEPING_CACHE_PATH = "expiring/kept/cache"
KEEPING_VALUES_PATH = "expiring/kept/values"
KEPT_EVENT_NAME = "kept"
SURVIVOR_EVENT_NAME = "survivor"
VALUES_PER_CLIENT_MAX = 4  # each value is a resource of its own, and a run may take hours
LONG_TTL_SECONDS = 365 * 86_400
OLD, NEW = "old", "new"

EXPIRING_ITEM_COUNTS = (8, 24)
TTL_SECONDS = 0.2
NON_EXPIRING_ITEMS_PER_ROUND = 2
TAKES_PER_ROUND = 2 * NON_EXPIRING_ITEMS_PER_ROUND
"""The number of items that a client tries to take in each round.

It is larger than NON_EXPIRING_ITEMS_PER_ROUND, so that each round empties the queue. Otherwise the next round would
find a live item at the head of the queue, and would not test the skipping of expired items.
"""

FINAL_EXPIRY_WAIT_SECONDS = 2.0  # lets log time pass the last expiry


class ExpiryWorkload(ResourceWorkload):
    """A workload in which every client queues many short-lived items and a few lasting items, and then takes items."""

    path = "expiring/jobs"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        queue: DistributedQueue[str] | None = await self.create_when_supported(client, self.path, DistributedQueue[str])
        if queue is None:
            return
        entries: DistributedMap[str, int] = await self.create(client, EXPIRING_MAP_PATH, DistributedMap[str, int])
        rounds = 0
        value_count = 0

        async def overwrite() -> None:
            nonlocal value_count
            key = f"{name}-{rounds}"
            expires = rng.random() < 0.7
            # A write that does not keep the lifetime would reverse whether the entry outlasts the run.
            ttl, unused_ttl = (TTL_SECONDS, rng.choice((None, LONG_TTL_SECONDS))) if expires else (None, TTL_SECONDS)
            path = rng.choice((KEEPING_MAP_PATH, KEEPING_MAP_PATH, KEEPING_CACHE_PATH, KEEPING_VALUES_PATH))
            if path == KEEPING_VALUES_PATH and value_count < VALUES_PER_CLIENT_MAX:
                value_count += 1
                path = f"{path}/{key}"
                was_present = await _overwrite_value(client, path, rng, ttl, unused_ttl)
            elif path == KEEPING_CACHE_PATH:
                was_present = await _overwrite_in_cache(client, key, rng, ttl, unused_ttl)
            else:
                path = KEEPING_MAP_PATH
                was_present = await _overwrite_in_map(client, key, rng, ttl, unused_ttl)
            if was_present:
                self.record_observation(KEPT_EVENT_NAME, [path, key, expires])

        async def take() -> None:
            session_id = queue.session.session_id
            item = await queue.get(timeout=2 * TTL_SECONDS)
            # Without contact, `get` returns before the cluster knows that the item is done, and the item may come back.
            if queue.session.is_connected and queue.session.session_id == session_id:
                self.record_observation(ITEM_TAKEN_EVENT_NAME, item)

        async def run_step(_calls: int) -> None:
            nonlocal rounds
            rounds += 1
            backlog = [f"{name}-{rounds}-{number}" for number in range(rng.choice(EXPIRING_ITEM_COUNTS))]
            fresh = [f"{name}-{rounds}-fresh-{number}" for number in range(NON_EXPIRING_ITEMS_PER_ROUND)]
            await self.run_concurrently(
                [
                    *(partial(queue.put, item, ttl=TTL_SECONDS, timeout=CALL_TIMEOUT_SECONDS) for item in backlog),
                    *(partial(queue.put, item, timeout=CALL_TIMEOUT_SECONDS) for item in fresh),
                    *(
                        partial(entries.put, key, 0, ttl=TTL_SECONDS, timeout=CALL_TIMEOUT_SECONDS)
                        for key in backlog[::4]
                    ),
                ]
            )
            await asyncio.sleep(TTL_SECONDS)
            await self.run_concurrently([take] * TAKES_PER_ROUND)
            await overwrite()

        await self.repeat(rng, run_step)

    async def read_final_state(self, client: Copycat) -> None:
        if self.is_resource_created:
            await asyncio.sleep(FINAL_EXPIRY_WAIT_SECONDS)
            entries: DistributedMap[str, int] = await client.create(EXPIRING_MAP_PATH, DistributedMap[str, int])
            self.record_observation(REMAINING_ENTRIES_EVENT_NAME, await entries.size())
            for path, key in await _list_survivors(client):
                self.record_observation(SURVIVOR_EVENT_NAME, [path, key])

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        taken = Counter(event.value for event in find_observations(history, cls.path, ITEM_TAKEN_EVENT_NAME))
        twice = (f"21: {item} was processed {count} times" for item, count in taken.items() if count > 1)
        yield make_check_result(f"{cls.path}: each item done once", len(taken), twice)
        sizes = [event.value for event in find_observations(history, cls.path, REMAINING_ENTRIES_EVENT_NAME)]
        left = (f"24: {size} entries outlived their time to live" for size in sizes if size)
        kept = [event.value for event in find_observations(history, cls.path, KEPT_EVENT_NAME)] if sizes else []
        survivors = {tuple(event.value) for event in find_observations(history, cls.path, SURVIVOR_EVENT_NAME)}
        changed = (
            f"24: {key} of {path} {'outlived its time to live' if expires else 'was lost'} after a write with keep_ttl"
            for path, key, expires in kept
            if ((path, key) in survivors) == expires
        )
        yield make_check_result(f"{EXPIRING_MAP_PATH}: all expired", len(sizes) + len(kept), chain(left, changed))


# Each of these functions writes OLD with `ttl`, and then NEW with `keep_ttl`. It returns whether NEW has replaced OLD.


async def _overwrite_in_map(client: Copycat, key: str, rng: Random, ttl: float | None, new_ttl: float | None) -> bool:
    entries = await client.create(KEEPING_MAP_PATH, DistributedMap[str, str])

    async def put_in_transaction(t: Transaction) -> bool:
        found = await t.use(entries).get(key)
        t.use(entries).put(key, NEW, ttl=new_ttl, keep_ttl=True)
        return found == OLD

    await entries.put(key, OLD, ttl=ttl)
    match rng.randrange(5):
        case 0:
            return await entries.put(key, NEW, ttl=new_ttl, keep_ttl=True) == OLD
        case 1:
            return await entries.replace(key, NEW, keep_ttl=True) == OLD
        case 2:
            return await entries.replace(key, OLD, NEW, keep_ttl=True)
        case 3:
            return await entries.update(key, lambda found: NEW if found else OLD, ttl=new_ttl, keep_ttl=True) == NEW
    return await client.transaction(put_in_transaction)


async def _overwrite_in_cache(client: Copycat, key: str, rng: Random, ttl: float | None, new_ttl: float | None) -> bool:
    cache = await client.create(KEEPING_CACHE_PATH, DistributedCache[str, str])
    await cache.put(key, OLD, ttl=ttl)
    if rng.randrange(2):
        return await cache.replace(key, NEW, keep_ttl=True)
    # A cache's `put` does not say whether the key had an entry. If it had none, the new entry must expire too.
    return await cache.put(key, NEW, ttl=new_ttl if ttl is None else ttl, keep_ttl=True)


async def _overwrite_value(client: Copycat, path: str, rng: Random, ttl: float | None, new_ttl: float | None) -> bool:
    value = await client.create(path, DistributedAtomicValue[str])

    async def set_in_transaction(t: Transaction) -> bool:
        found = await t.use(value).get()
        t.use(value).set(NEW, ttl=new_ttl, keep_ttl=True)
        return found == OLD

    await value.set(OLD, ttl=ttl)
    match rng.randrange(4):
        case 0:
            return await value.get_and_set(NEW, ttl=new_ttl, keep_ttl=True) == OLD
        case 1:
            return await value.compare_and_set(OLD, NEW, ttl=new_ttl, keep_ttl=True)
        case 2:
            return await value.update(lambda found: NEW if found else OLD, ttl=new_ttl, keep_ttl=True) == NEW
    return await client.transaction(set_in_transaction)


async def _list_survivors(client: Copycat) -> list[tuple[str, str]]:
    """Return the path and key of each entry that has the value NEW."""
    entries = await client.create(KEEPING_MAP_PATH, DistributedMap[str, str])
    survivors = [(KEEPING_MAP_PATH, key) async for key, found in entries.items() if found == NEW]
    cache = await client.create(KEEPING_CACHE_PATH, DistributedCache[str, str])
    survivors += [(KEEPING_CACHE_PATH, key) async for key in cache if await cache.get(key) == NEW]
    for path in await client.paths(f"{KEEPING_VALUES_PATH}/"):
        if await (await client.create(path, DistributedAtomicValue[str])).get() == NEW:
            survivors.append((path, path.rpartition("/")[2]))
    return survivors
