"""A queue workload: each item must be completed once, be held by one worker at a time, and never be lost.

There are three checks:

- `check_mutual_exclusion` verifies that no two clients held an item at the same time.
- `QueueModel` verifies that the recorded calls are linearizable.
- At the end, every uncompleted item must still be in the queue.

Some items are completed in a transaction, which also increments the item's completion count and puts follow-up items.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from random import Random

from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue, HeldItem
from copycat.errors import LockTimeoutError, LostError
from copycat.handle import Copycat
from copycat.testing.history import UNSTATED, History
from copycat.testing.models import QueueModel
from copycat.testing.recorder import Caller
from copycat.transaction import Transaction
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    CheckResult,
    HoldRecorder,
    ResourceWorkload,
    WorkloadContext,
    check_linearizable,
    check_mutual_exclusion,
    find_observations,
    make_check_result,
)

COMPLETION_COUNTS_PATH = "jobs/effects"
COMPLETION_COUNTS_EVENT_NAME = "counted"
REMAINING_ITEM_EVENT_NAME = "left"
DELIVERY_ATTEMPTS_MAX = 3
# The fractions of taken items that a transaction completes, and that it tries to complete after their release.
TRANSACTION_FRACTION, TRANSACTION_AFTER_RELEASE_FRACTION = 0.4, 0.15
FINAL_READ_TIMEOUT_SECONDS = 60.0  # longer than any session timeout


class QueueWorkload(ResourceWorkload):
    """A workload in which every client puts items into a shared queue, and takes and processes items."""

    path = "jobs"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._hold_recorder = HoldRecorder(context.recorder, self.path)

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        queue: DistributedQueue[str] | None = await self.create_when_supported(client, self.path, DistributedQueue[str])
        if queue is None:
            return
        effects: DistributedMap[str, int] = await self.create(client, COMPLETION_COUNTS_PATH, DistributedMap[str, int])
        caller, loss = self.recorder.caller(self.path), self.recorder.caller(self.path)
        number = 0

        async def complete_and_put_follow_ups(job: HeldItem[str]) -> None:
            """Complete `job`, count it, and put its follow-up items, all in one transaction."""
            items = [f"{job.item}{mark}" for mark in rng.choice(("a", "ab"))]

            async def run(t: Transaction) -> None:
                seen = t.use(effects)
                seen.put(job.item, (await seen.get(job.item) or 0) + 1)
                t.use(queue).done(job)
                for item in items:
                    t.use(queue).put(item)

            start = partial(client.transaction, run, timeout=CALL_TIMEOUT_SECONDS)
            await caller.record("hand_on", start, value=[job.token, items])

        async def run_step() -> None:
            nonlocal number
            if rng.random() < 0.5:
                await self._process_one_item(name, queue, rng, caller, loss, complete_and_put_follow_ups)
                return
            number += 1
            item = f"{name}-{number}"
            put = partial(queue.put, item, delay=rng.choice((0, 0, 0, 2.5)), timeout=CALL_TIMEOUT_SECONDS)
            await caller.record("put", put, value=item)

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_step))

    async def _process_one_item(
        self,
        name: str,
        queue: DistributedQueue[str],
        rng: Random,
        caller: Caller,
        loss_caller: Caller,
        hand_on: Callable[[HeldItem[str]], Awaitable[None]],
    ) -> None:
        """Take one item, and complete or requeue it.

        Args:
            loss_caller: Records a "lost" operation, which tells the model that the item may be requeued automatically
                at any time while the client holds it.
        """
        lease = rng.choice((None, None, 1.0))
        timeout = rng.uniform(0.5, 5)
        try:
            async with AsyncExitStack() as scopes:
                scope = queue.take(timeout=timeout, attempts=DELIVERY_ATTEMPTS_MAX, lease=lease)
                enter = partial(scopes.enter_async_context, scope)
                job: HeldItem[str] = await caller.record("take", enter, result=lambda job: [job.token, job.item])
                loss_caller.invoke("lost", value=job.token)
                was_held, is_late = False, rng.random() < TRANSACTION_AFTER_RELEASE_FRACTION
                try:
                    await self._hold(name, job, rng.choice((0, 0.1, 2.0)))
                    if not is_late and rng.random() < TRANSACTION_FRACTION:
                        await hand_on(job)
                        was_held = True
                    else:
                        has_failed = is_late or rng.random() < 0.1
                        was_held = await self._complete_or_requeue(queue, job, caller, rng, has_failed=has_failed)
                finally:
                    if was_held:
                        loss_caller.fail("it was given back, or done")
                    else:
                        loss_caller.info("it may have ended")
            if is_late:
                await hand_on(job)  # must be refused, because this client no longer holds the item
        except LostError:
            pass

    async def _hold(self, name: str, job: HeldItem[str], seconds: float) -> None:
        use = partial(self._hold_recorder.record_still_held, name, job, thing=job.item)
        self._hold_recorder.record_grant(name, job.token, thing=job.item)
        use()
        await asyncio.sleep(seconds)
        if not use():
            job.check()  # raises

    async def _complete_or_requeue(
        self, queue: DistributedQueue[str], job: HeldItem[str], caller: Caller, rng: Random, *, has_failed: bool
    ) -> bool:
        if has_failed:
            back = partial(queue.put_back, job, delay=rng.choice((0, 0, 1.5)), counts=rng.random() < 0.5)
            return await caller.record("back", back, value=job.token)
        return await caller.record("done", partial(queue._release_after_body, job, has_failed=False), value=job.token)

    async def read_final_state(self, client: Copycat) -> None:
        """Record how often each item was completed by a transaction, and record all items that remain.

        The remaining items are found by draining the queue and listing its dead-lettered items. No item can be hidden
        by a client that holds it, because all other clients have closed or died by now.
        """
        if not self.is_resource_created:
            return
        queue: DistributedQueue[str] = await client.create(self.path, DistributedQueue[str])
        effects: DistributedMap[str, int] = await client.create(COMPLETION_COUNTS_PATH, DistributedMap[str, int])
        self.record_observation(COMPLETION_COUNTS_EVENT_NAME, {item: count async for item, count in effects.items()})
        missing = items_expected_in_queue(self.recorder.history.only(self.path))
        async for dead in queue.dead():
            self.record_observation(REMAINING_ITEM_EVENT_NAME, dead.item)
            missing.discard(dead.item)
        while True:
            try:
                item = await queue.get(timeout=FINAL_READ_TIMEOUT_SECONDS if missing else 0)
            except LockTimeoutError:
                return
            self.record_observation(REMAINING_ITEM_EVENT_NAME, item)
            missing.discard(item)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        yield check_linearizable(history, cls.path, QueueModel(), "21")
        yield check_mutual_exclusion(history, cls.path, "21")
        jobs = history.only(cls.path)
        left = {event.value for event in find_observations(history, cls.path, REMAINING_ITEM_EVENT_NAME)}
        for event in find_observations(history, cls.path, COMPLETION_COUNTS_EVENT_NAME):
            violations = [
                f"25: {item} was put, but was not processed and is not in the queue"
                for item in sorted(items_expected_in_queue(jobs) - left)
            ]
            effects = dict(event.value)
            violations += (
                f"40: {item} was processed by {count} transactions" for item, count in effects.items() if count > 1
            )
            violations += (
                f"25: the transaction that forwarded {item} was acknowledged, but had no effect"
                for item in sorted(_items_removed_by(jobs, "hand_on", is_certain=True) - effects.keys())
            )
            yield make_check_result(f"{cls.path}: each item done once", len(effects), violations)


def _items_removed_by(history: History, *names: str, is_certain: bool) -> set[str]:
    """Return the items that were removed from the queue by operations with one of the given names.

    Args:
        is_certain: Whether to ignore operations whose outcome is unknown.
    """
    operations = history.operations()
    items = {each.result[0]: each.result[1] for each in operations if each.f == "take" and each.result is not UNSTATED}
    return {
        items[each.argument[0] if each.f == "hand_on" else each.argument]
        for each in operations
        if each.f in names and each.result is not False and (each.ended is not None or not is_certain)
    }


def items_expected_in_queue(history: History) -> set[str]:
    """Return the items that were certainly put and certainly not completed."""
    certain = [each for each in history.operations() if each.ended is not None]
    put = {each.argument for each in certain if each.f == "put"}
    put |= {item for each in certain if each.f == "hand_on" for item in each.argument[1]}
    return put - _items_removed_by(history, "done", "hand_on", is_certain=False)
