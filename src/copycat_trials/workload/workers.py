"""A workload of queue workers that serve two queues, sometimes fail, and are stopped and restarted.

Each item is put with an id, and put again if the outcome is unknown. A worker completes an item in a transaction that
also counts it. At the end, every item must have been counted exactly once or still be queued, whichever workers were
lost. Errors that are not the item's fault must not dead-letter it. Some workers complete several items in one
transaction, and all clients listen for dead-lettered items.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Final

from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue, HeldItem, Retry
from copycat.errors import CopycatError, LockTimeoutError, NotYetSupportedError, Outcome
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.transaction import Transaction
from copycat_trials.workload.work import CALL_SECONDS, RETRY_SECONDS, Check, Site, Work, breaches_seen, checked, notes

URGENT = "workers/urgent"
USUAL = "workers/usual"
COUNTS = "workers/counts"
KEEP_SECONDS: Final = 3600.0  # longer than a simulation lasts
CONCLUDE_SECONDS: Final = 60.0  # longer than any session timeout
RETRY: Final = Retry(attempts=3, pause=0.1, pause_max=1, blameless=(ConnectionError, CopycatError))
OUTAGE_EVERY, OUTAGE_SECONDS = 10.0, 3.0  # of a simulated external service that the workers call
BAD: Final = "bad"  # processing these items always fails
PUT = "put"
COUNTED = "counted"
LEFT = "left"
HEARD = "heard"


class WorkersWork(Work):
    """A workload in which every client puts items into two queues, and runs a worker that processes them."""

    path = "workers"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._put: set[str] = set()

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        queues = [await self.create_later(client, path, DistributedQueue[str]) for path in (URGENT, USUAL)]
        if None in queues:
            return
        counts: DistributedMap[str, int] = await self.create(client, COUNTS, DistributedMap[str, int])
        number = 0

        async def act() -> None:
            nonlocal number
            number += 1
            item = f"{BAD if chooser.random() < 0.1 else 'good'}-{name}-{number}"
            queue = chooser.choice(queues)
            delay = chooser.choice((0, 0, 1.5))
            await self._put_once(partial(queue.put, item, delay=delay), item, is_unsure=chooser.random() < 0.3)

        async def count(t: Transaction, jobs: list[HeldItem[str]]) -> None:
            seen = t.use(counts)
            for job in jobs:
                seen.put(job.item, (await seen.get(job.item) or 0) + 1)
                t.use(queues[job.path == USUAL]).done(job)

        async def do(job: HeldItem[str]) -> None:
            await asyncio.sleep(chooser.choice((0, 0.1, 1.0)))
            if job.item.startswith(BAD):
                raise ValueError(job.item)
            if self.ground.now % OUTAGE_EVERY < OUTAGE_SECONDS:
                raise ConnectionError("the mail server is down")
            await client.transaction(partial(count, jobs=[job]), timeout=CALL_SECONDS)

        async def do_batches() -> None:
            while not self.site.is_over:
                await asyncio.sleep(2)  # let several items accumulate
                queue = chooser.choice(queues)
                with suppress(CopycatError):
                    async with queue.take_many(4, timeout=0, retry=RETRY) as jobs:
                        for job in [job for job in jobs if job.item.startswith(BAD)]:
                            await queue.put_back(job, delay=0.1, counts=True)
                        good = [job for job in jobs if not job.item.startswith(BAD)]
                        await client.transaction(partial(count, jobs=good), timeout=CALL_SECONDS)
                        if chooser.random() < 0.3:
                            raise CopycatError("after the transaction, which has had them done")

        def work() -> Coroutine[Any, Any, None]:
            return (
                do_batches() if chooser.random() < 0.4 else queues[0].run(do, then=queues[1:], at_once=2, retry=RETRY)
            )

        for queue in queues:
            with suppress(CopycatError):
                await queue.on_dead(lambda dead: self.note(HEARD, dead.item), on_gap=lambda: None)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._employ(work, chooser))
            await self.repeat(chooser, lambda _: act())

    async def _put_once(self, put: partial[asyncio.Future[bool]], item: str, *, is_unsure: bool) -> None:
        """Put an item with a deduplication id, retrying while the outcome is unknown.

        Args:
            is_unsure: Whether to repeat the put even after it succeeded, to check the deduplication.
        """
        is_there = False
        while not self.site.is_over:
            try:
                was_put = await self.counted(lambda: put(id=item, keep_id=KEEP_SECONDS, timeout=CALL_SECONDS))
            except NotYetSupportedError:
                raise
            except CopycatError as error:
                if error.outcome is not Outcome.UNKNOWN:
                    raise
                await asyncio.sleep(RETRY_SECONDS)
                continue
            self._put.add(item)
            self.note(PUT, item)
            if is_there and was_put:
                self.report(f"15: {item} was put twice, with one id")
            if is_there or not is_unsure:
                return
            is_there = True

    async def _employ(self, run: Callable[[], Coroutine[Any, Any, None]], chooser: Random) -> None:
        """Run a worker, and cancel and restart it at random intervals until the run is stopped."""
        while not self.site.is_over:
            async with asyncio.TaskGroup() as tasks:
                working = tasks.create_task(run())
                await self.rest(chooser.uniform(1, 10))
                working.cancel()

    async def conclude(self, client: Copycat) -> None:
        """Record the counts, and drain the queues and their dead-lettered items.

        Departed clients must hold no items, so every unprocessed item is either available or dead-lettered.
        """
        if not self.is_there:
            return
        queues = [await client.create(path, DistributedQueue[str]) for path in (URGENT, USUAL)]
        counts: DistributedMap[str, int] = await client.create(COUNTS, DistributedMap[str, int])
        done = {item: count async for item, count in counts.items()}
        self.note(COUNTED, done)
        missing = self._put - done.keys()
        for queue in queues:
            async for dead in queue.dead():
                self.note(LEFT, dead.item)
                missing.discard(dead.item)
                if dead.why and not dead.item.startswith(BAD):
                    self.report(f"25: {dead.item} was dead-lettered for a blameless error: {dead.why}")
        until = self.ground.now + CONCLUDE_SECONDS
        while True:
            found = [item for queue in queues if (item := await self._take(queue)) is not None]
            for item in found:
                self.note(LEFT, item)
                missing.discard(item)
            if not found and (not missing or self.ground.now > until):
                return
            await asyncio.sleep(0 if found else 1)

    async def _take(self, queue: DistributedQueue[str]) -> str | None:
        try:
            return await queue.get(timeout=0)
        except LockTimeoutError:
            return None

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        put, left = ({event.value for event in notes(history, cls.path, f)} for f in (PUT, LEFT))
        breaches = [*breaches_seen(history, cls.path)]
        for event in notes(history, cls.path, COUNTED):
            counts: dict[str, int] = dict(event.value)
            missing = sorted(put - counts.keys() - left)
            breaches += (f"25: {item} was put, and is neither done nor in a queue" for item in missing)
            heard = {each.value for each in notes(history, cls.path, HEARD)}
            breaches += (f"25: {item} was said to be set aside, and is not there" for item in sorted(heard - left))
            for item, count in counts.items():
                if count > 1 or item in left:
                    where = "is in the queue" if item in left else "is gone"
                    breaches.append(f"15: {item} was put once, was done {count} times, and {where}")
        yield checked(f"{cls.path}: each item done once", len(put), breaches)
