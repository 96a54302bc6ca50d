"""A workload of queue workers that serve two queues, sometimes fail, and are stopped and restarted.

Each item is put with a deduplication id, and put again if the outcome is unknown. A worker completes an item in a
transaction that also increments the item's counter. Some workers complete several items in one transaction. All clients
listen for dead-lettered items. Some items are cancelled while the workers compete for them, and their ids are reused.

At the end, every item must have a count of exactly one, or still be queued. A cancelled item must have neither. An
error that is unrelated to an item, such as a lost connection, must not dead-letter that item.

A put that repeats an acknowledged put must return False, unless it replaces a dead item. A session receives its events
before the results of later commands, so the client has then heard of the dead item, or is told of a gap.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final

from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue, HeldItem, Retry, queue_machine
from copycat.errors import CopycatError, LockTimeoutError, Outcome
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.transaction import Transaction
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    RETRY_SECONDS,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    find_observations,
    make_check_result,
    reported_violations,
)

if TYPE_CHECKING:
    from copycat.util.typedefs import CoroutineOf

URGENT_QUEUE_PATH = "workers/urgent"
NORMAL_QUEUE_PATH = "workers/usual"
COMPLETION_COUNTS_PATH = "workers/counts"
DEDUPLICATION_WINDOW_SECONDS: Final = 3600.0  # longer than a simulation lasts
FINAL_READ_TIMEOUT_SECONDS: Final = 60.0  # longer than any session timeout
WORKER_RETRY_POLICY: Final = Retry(attempts=3, pause=0.1, pause_max=1, blameless=(ConnectionError, CopycatError))
OUTAGE_INTERVAL_SECONDS, OUTAGE_SECONDS = 10.0, 3.0  # of a simulated external service that the workers call
POISON_ITEM_PREFIX: Final = "bad"  # processing these items always fails
ITEM_PUT_EVENT_NAME = "put"
REPEATED_PUT_EVENT_NAME = "repeated"
ITEM_REPLACED_EVENT_NAME = "replaced"
COMPLETION_COUNTS_EVENT_NAME = "counted"
REMAINING_ITEM_EVENT_NAME = "left"
DEAD_LETTER_EVENT_NAME = "heard"
UNWATCHED_ITEM_EVENT_NAME = "unwatched"  # the client that put the item may miss its dead-letter event
CANCEL_SENT_EVENT_NAME = "cancelling"
CANCELLED_EVENT_NAME = "cancelled"
NOT_CANCELLED_EVENT_NAME = "kept"
ITEMS_PER_CANCELLATION: Final = 4


class WorkersWorkload(ResourceWorkload):
    """A workload in which every client puts items into two queues, and runs a worker that processes them."""

    path = "workers"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._acknowledged_items: set[str] = set()

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        created = [
            await self.create_when_supported(client, path, DistributedQueue[str])
            for path in (URGENT_QUEUE_PATH, NORMAL_QUEUE_PATH)
        ]
        queues = [queue for queue in created if queue is not None]
        if len(queues) < len(created):
            return
        counts: DistributedMap[str, int] = await self.create(client, COMPLETION_COUNTS_PATH, DistributedMap[str, int])
        number = 0
        watched_items: dict[str, list[str]] = {}  # by the path of each queue with a listener: those since its last gap

        async def run_step() -> None:
            nonlocal number
            number += 1
            item = f"{POISON_ITEM_PREFIX if rng.random() < 0.1 else 'good'}-{name}-{number}"
            queue = rng.choice(queues)
            delay = rng.choice((0, 0, 1.5))
            if queue.path in watched_items:
                watched_items[queue.path].append(item)
            else:
                self.record_observation(UNWATCHED_ITEM_EVENT_NAME, item)
            await self._put_with_deduplication(
                partial(queue.put, item, delay=delay), item, is_unsure=rng.random() < 0.3
            )
            if number % ITEMS_PER_CANCELLATION == 0 and item in self._acknowledged_items:
                await self._cancel_and_replace(queue, item)

        async def count(t: Transaction, jobs: list[HeldItem[str]]) -> None:
            seen = t.use(counts)
            for job in jobs:
                seen.put(job.item, (await seen.get(job.item) or 0) + 1)
                t.use(queues[job.path == NORMAL_QUEUE_PATH]).done(job)

        async def process_item(job: HeldItem[str]) -> None:
            await asyncio.sleep(rng.choice((0, 0.1, 1.0)))
            if job.item.startswith(POISON_ITEM_PREFIX):
                raise ValueError(job.item)
            if self.environment.now % OUTAGE_INTERVAL_SECONDS < OUTAGE_SECONDS:
                raise ConnectionError("the mail server is down")
            await client.transaction(partial(count, jobs=[job]), timeout=CALL_TIMEOUT_SECONDS)

        async def process_batches() -> None:
            while not self.context.is_stopped:
                await asyncio.sleep(2)  # let several items accumulate
                queue = rng.choice(queues)
                with suppress(CopycatError):
                    async with queue.take_many(4, timeout=0, retry=WORKER_RETRY_POLICY) as jobs:
                        for job in [job for job in jobs if job.item.startswith(POISON_ITEM_PREFIX)]:
                            await queue.put_back(job, delay=0.1, counts=True)
                        good = [job for job in jobs if not job.item.startswith(POISON_ITEM_PREFIX)]
                        await client.transaction(partial(count, jobs=good), timeout=CALL_TIMEOUT_SECONDS)
                        if rng.random() < 0.3:
                            raise CopycatError("a deliberate failure after the transaction has completed the items")

        def work() -> "CoroutineOf[None]":
            return (
                process_batches()
                if rng.random() < 0.4
                else queues[0].run(process_item, then=queues[1:], at_once=2, retry=WORKER_RETRY_POLICY)
            )

        for queue in queues:
            with suppress(CopycatError):
                items: list[str] = []
                await queue.on_dead(
                    lambda dead: self.record_observation(DEAD_LETTER_EVENT_NAME, dead.item),
                    on_gap=partial(self._record_gap, items),
                )
                watched_items[queue.path] = items
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._run_restarting_worker(work, rng))
            await self.repeat(rng, lambda _: run_step())

    def _record_gap(self, watched_items: list[str]) -> None:
        """Record that a listener may have missed the events of these items. The gap may be reported long afterwards."""
        while watched_items:
            self.record_observation(UNWATCHED_ITEM_EVENT_NAME, watched_items.pop())

    async def _put_with_deduplication(self, put: partial[asyncio.Future[bool]], item: str, *, is_unsure: bool) -> None:
        """Put an item with a deduplication id, retrying while the outcome is unknown.

        Args:
            is_unsure: Whether to repeat the put even after it succeeded, to test the deduplication.
        """
        is_there = was_sent = False
        while not self.context.is_stopped:
            if was_sent:
                self.record_observation(REPEATED_PUT_EVENT_NAME, item)
            was_sent = True
            try:
                is_added = await self.call_and_count_outcome(
                    lambda: put(id=item, keep_id=DEDUPLICATION_WINDOW_SECONDS, timeout=CALL_TIMEOUT_SECONDS)
                )
            except CopycatError as error:
                if error.outcome is not Outcome.UNKNOWN:
                    raise
                await asyncio.sleep(RETRY_SECONDS)
                continue
            self._acknowledged_items.add(item)
            self.record_observation(ITEM_PUT_EVENT_NAME, item)
            if is_there and is_added:
                self.record_observation(ITEM_REPLACED_EVENT_NAME, item)
            if is_there or not is_unsure:
                return
            is_there = True

    async def _cancel_and_replace(self, queue: DistributedQueue[str], item: str) -> None:
        """Cancel an item whose id is the item itself. If that succeeds, put another item with the same id."""
        self._acknowledged_items.remove(item)
        self.record_observation(CANCEL_SENT_EVENT_NAME, item)
        try:
            is_cancelled = await self.call_and_count_outcome(lambda: queue.cancel(item, timeout=CALL_TIMEOUT_SECONDS))
        except CopycatError as error:
            if error.outcome is not Outcome.NOT_APPLIED:
                raise
            is_cancelled = False
        self.record_observation(CANCELLED_EVENT_NAME if is_cancelled else NOT_CANCELLED_EVENT_NAME, item)
        if not is_cancelled:
            self._acknowledged_items.add(item)
            return
        moved = f"{item}-moved"
        if await self.call_and_count_outcome(lambda: queue.put(moved, id=item, timeout=CALL_TIMEOUT_SECONDS)):
            self._acknowledged_items.add(moved)
            self.record_observation(ITEM_PUT_EVENT_NAME, moved)
        else:
            self.report_violation(f"25: {item} was cancelled, but its id is still in use")

    async def _run_restarting_worker(self, run: "Callable[[], CoroutineOf[None]]", rng: Random) -> None:
        """Run a worker, and cancel and restart it at random intervals until the run is stopped."""
        while not self.context.is_stopped:
            async with asyncio.TaskGroup() as tasks:
                working = tasks.create_task(run())
                await self.sleep_unless_stopped(rng.uniform(1, 10))
                working.cancel()

    async def read_final_state(self, client: Copycat) -> None:
        """Record how often each item was processed, and record all items that remain.

        The remaining items are found by draining the queues and listing their dead-lettered items. No item can be
        hidden by a client that holds it, because all other clients have closed or died by now.
        """
        if not self.is_resource_created:
            return
        queues = [await client.create(path, DistributedQueue[str]) for path in (URGENT_QUEUE_PATH, NORMAL_QUEUE_PATH)]
        counts: DistributedMap[str, int] = await client.create(COMPLETION_COUNTS_PATH, DistributedMap[str, int])
        done = {item: count async for item, count in counts.items()}
        self.record_observation(COMPLETION_COUNTS_EVENT_NAME, done)
        missing = self._acknowledged_items - done.keys()
        for queue in queues:
            await self._report_duplicates(queue)
            async for dead in queue.dead():
                self.record_observation(REMAINING_ITEM_EVENT_NAME, dead.item)
                missing.discard(dead.item)
                if dead.why and not dead.item.startswith(POISON_ITEM_PREFIX):
                    self.report_violation(
                        f"25: {dead.item} was dead-lettered for an error that was not its fault: {dead.why}"
                    )
        until = self.environment.now + FINAL_READ_TIMEOUT_SECONDS
        while True:
            found = [item for queue in queues if (item := await self._take_if_available(queue)) is not None]
            for item in found:
                self.record_observation(REMAINING_ITEM_EVENT_NAME, item)
                missing.discard(item)
            if found:
                until = self.environment.now + FINAL_READ_TIMEOUT_SECONDS  # a slow cluster needs long for many items
            elif not missing or self.environment.now > until:
                return
            await asyncio.sleep(0 if found else 1)

    async def _report_duplicates(self, queue: DistributedQueue[str]) -> None:
        """Report a violation for each item that is in the queue twice, although its puts had one deduplication id.

        Draining the queue cannot show a duplicate, because `get` may deliver the same copy twice. The dead items are
        listed last, so that a dead item and the item that replaces it are never both listed. Only the first page of
        waiting items can be listed, but the result of the repeated put also reveals a duplicate.
        """
        waiting = await queue.waiting(queue_machine.PAGE_ITEMS_MAX)  # read now, because seeds lower it
        dead = [each async for each in queue.dead()]
        items_by_id = {each.id: each.item for each in (*waiting, *dead)}
        for item, copies in Counter(items_by_id.values()).items():
            if copies > 1:
                self.report_violation(f"15: {item} was put with one id, but the queue has {copies} copies of it")

    async def _take_if_available(self, queue: DistributedQueue[str]) -> str | None:
        try:
            return await queue.get(timeout=0)
        except LockTimeoutError:
            return None

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        put, repeated, left = (
            {event.value for event in find_observations(history, cls.path, f)}
            for f in (ITEM_PUT_EVENT_NAME, REPEATED_PUT_EVENT_NAME, REMAINING_ITEM_EVENT_NAME)
        )
        cancel_sent, cancelled, not_cancelled = (
            {event.value for event in find_observations(history, cls.path, f)}
            for f in (CANCEL_SENT_EVENT_NAME, CANCELLED_EVENT_NAME, NOT_CANCELLED_EVENT_NAME)
        )
        replaced, heard, unwatched = (
            {event.value for event in find_observations(history, cls.path, f)}
            for f in (ITEM_REPLACED_EVENT_NAME, DEAD_LETTER_EVENT_NAME, UNWATCHED_ITEM_EVENT_NAME)
        )
        possibly_cancelled = cancel_sent - not_cancelled
        violations = [*reported_violations(history, cls.path)]
        violations += (
            f"15: a repeated put of {item} returned True, although the item was never dead-lettered"
            for item in sorted(replaced - heard - unwatched)
        )
        for event in find_observations(history, cls.path, COMPLETION_COUNTS_EVENT_NAME):
            counts: dict[str, int] = dict(event.value)
            missing = sorted(put - counts.keys() - left - possibly_cancelled)
            violations += (f"25: {item} was put, but was not processed and is not in a queue" for item in missing)
            survivors = sorted(cancelled & (counts.keys() | left))
            violations += (f"15: {item} was cancelled, but was processed or is in a queue" for item in survivors)
            # Any item can be dead-lettered, because its workers can lose their sessions. A repeated put replaces it.
            vanished = heard - left - (repeated & (counts.keys() | possibly_cancelled))
            violations += (f"25: {item} was reported as dead-lettered, but was not found" for item in sorted(vanished))
            for item, count in counts.items():
                if count > 1 or item in left:
                    where = "is in the queue" if item in left else "is gone"
                    violations.append(f"15: {item} was put once, was processed {count} times, and {where}")
        yield make_check_result(f"{cls.path}: each item done once", len(put), violations)
