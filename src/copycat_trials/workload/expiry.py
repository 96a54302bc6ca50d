"""A workload in which many queue items and map entries expire at once.

Meanwhile, clients take items from the queue, which must skip the expired items to reach the unexpired ones.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue
from copycat.handle import Copycat
from copycat.testing.history import History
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

        await self.repeat(rng, run_step)

    async def read_final_state(self, client: Copycat) -> None:
        if self.is_resource_created:
            await asyncio.sleep(FINAL_EXPIRY_WAIT_SECONDS)
            entries: DistributedMap[str, int] = await client.create(EXPIRING_MAP_PATH, DistributedMap[str, int])
            self.record_observation(REMAINING_ENTRIES_EVENT_NAME, await entries.size())

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        taken = Counter(event.value for event in find_observations(history, cls.path, ITEM_TAKEN_EVENT_NAME))
        twice = (f"21: {item} was processed {count} times" for item, count in taken.items() if count > 1)
        yield make_check_result(f"{cls.path}: each item done once", len(taken), twice)
        sizes = [event.value for event in find_observations(history, cls.path, REMAINING_ENTRIES_EVENT_NAME)]
        left = (f"24: {size} entries outlived their time to live" for size in sizes if size)
        yield make_check_result(f"{EXPIRING_MAP_PATH}: all expired", len(sizes), left)
