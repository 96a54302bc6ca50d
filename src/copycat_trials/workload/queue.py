"""A queue workload: each item must be completed once, be held by one worker at a time, and never be lost.

`check_mutual_exclusion` compares the periods in which clients were sure to hold an item. `QueueModel` searches for an
order of the recorded calls in which each item is queued, taken, and then requeued or completed. At the end, every
uncompleted item must still be in the queue.

Some items are completed by transactions, which also count them and put follow-up items.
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
    CALL_SECONDS,
    Check,
    HoldingNotes,
    Site,
    Work,
    checked,
    judge_holders,
    linearizable,
    notes,
)

EFFECTS = "jobs/effects"
COUNTED = "counted"
LEFT = "left"
ATTEMPTS = 3
# The fractions of taken items that a transaction completes, and that it tries to complete after their release.
HANDED_ON_SHARE, LATE_SHARE = 0.4, 0.15
CONCLUDE_SECONDS = 60.0  # longer than any session timeout


class QueueWork(Work):
    """A workload in which every client puts items into a shared queue, and takes and processes items."""

    path = "jobs"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._holding = HoldingNotes(site.recorder, self.path)

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        queue: DistributedQueue[str] | None = await self.create_later(client, self.path, DistributedQueue[str])
        if queue is None:
            return
        effects: DistributedMap[str, int] = await self.create(client, EFFECTS, DistributedMap[str, int])
        caller, loss = self.recorder.caller(self.path), self.recorder.caller(self.path)
        number = 0

        async def hand_on(job: HeldItem[str]) -> None:
            """Complete `job`, count it, and put its follow-up items, all in one transaction."""
            items = [f"{job.item}{mark}" for mark in chooser.choice(("a", "ab"))]

            async def run(t: Transaction) -> None:
                seen = t.use(effects)
                seen.put(job.item, (await seen.get(job.item) or 0) + 1)
                t.use(queue).done(job)
                for item in items:
                    t.use(queue).put(item)

            start = partial(client.transaction, run, timeout=CALL_SECONDS)
            await caller.record("hand_on", start, value=[job.token, items])

        async def act() -> None:
            nonlocal number
            if chooser.random() < 0.5:
                await self._do_one(name, queue, chooser, caller, loss, hand_on)
                return
            number += 1
            item = f"{name}-{number}"
            put = partial(queue.put, item, delay=chooser.choice((0, 0, 0, 2.5)), timeout=CALL_SECONDS)
            await caller.record("put", put, value=item)

        await self.repeat(chooser, lambda _: self.counted(act))

    async def _do_one(
        self,
        name: str,
        queue: DistributedQueue[str],
        chooser: Random,
        caller: Caller,
        loss: Caller,
        hand_on: Callable[[HeldItem[str]], Awaitable[None]],
    ) -> None:
        """Take one item, and complete or requeue it.

        Args:
            loss: Records a "lost" operation, which stays open for as long as the item could be requeued automatically.
        """
        lease = chooser.choice((None, None, 1.0))
        patience = chooser.uniform(0.5, 5)
        try:
            async with AsyncExitStack() as scopes:
                scope = queue.take(timeout=patience, attempts=ATTEMPTS, lease=lease)
                enter = partial(scopes.enter_async_context, scope)
                job: HeldItem[str] = await caller.record("take", enter, result=lambda job: [job.token, job.item])
                loss.invoke("lost", value=job.token)
                was_held, is_late = False, chooser.random() < LATE_SHARE
                try:
                    await self._hold(name, job, chooser.choice((0, 0.1, 2.0)))
                    if not is_late and chooser.random() < HANDED_ON_SHARE:
                        await hand_on(job)
                        was_held = True
                    else:
                        has_failed = is_late or chooser.random() < 0.1
                        was_held = await self._finish(queue, job, caller, chooser, has_failed=has_failed)
                finally:
                    if was_held:
                        loss.fail("it was given back, or done")
                    else:
                        loss.info("it may have ended")
            if is_late:
                await hand_on(job)  # must be refused, because this client no longer holds the item
        except LostError:
            pass

    async def _hold(self, name: str, job: HeldItem[str], seconds: float) -> None:
        use = partial(self._holding.use, name, job, thing=job.item)
        self._holding.grant(name, job.token, thing=job.item)
        use()
        await asyncio.sleep(seconds)
        if not use():
            job.check()  # raises

    async def _finish(
        self, queue: DistributedQueue[str], job: HeldItem[str], caller: Caller, chooser: Random, *, has_failed: bool
    ) -> bool:
        finish: Callable[..., Awaitable[bool]] = getattr(queue, "finish")  # noqa: B009  # as every release calls it
        if has_failed:
            delay = chooser.choice((0, 0, 1.5))
            counts = chooser.random() < 0.5
            back: Callable[[], Awaitable[bool]] = partial(finish, job, has_failed=True)
            if hasattr(queue, "put_back"):  # clients of 0.2.0 lack it
                back = partial(queue.put_back, job, delay=delay, counts=counts)
            return await caller.record("back", back, value=job.token)
        return await caller.record("done", partial(finish, job, has_failed=False), value=job.token)

    async def conclude(self, client: Copycat) -> None:
        """Record the counts, and drain the queue and its dead-lettered items.

        Departed clients must hold no items, so every uncompleted item is either available or dead-lettered.
        """
        if not self.is_there:
            return
        queue: DistributedQueue[str] = await client.create(self.path, DistributedQueue[str])
        effects: DistributedMap[str, int] = await client.create(EFFECTS, DistributedMap[str, int])
        self.note(COUNTED, {item: count async for item, count in effects.items()})
        missing = missing_items(self.recorder.history.only(self.path))
        async for dead in queue.dead():
            self.note(LEFT, dead.item)
            missing.discard(dead.item)
        while True:
            try:
                item = await queue.get(timeout=CONCLUDE_SECONDS if missing else 0)
            except LockTimeoutError:
                return
            self.note(LEFT, item)
            missing.discard(item)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        yield linearizable(history, cls.path, QueueModel(), "21")
        yield judge_holders(history, cls.path, "21")
        jobs = history.only(cls.path)
        left = {event.value for event in notes(history, cls.path, LEFT)}
        for event in notes(history, cls.path, COUNTED):
            breaches = [
                f"25: {item} was put, and is neither done nor in the queue"
                for item in sorted(missing_items(jobs) - left)
            ]
            effects = dict(event.value)
            breaches += (f"40: {item} was done by {count} transactions" for item, count in effects.items() if count > 1)
            breaches += (
                f"25: the transaction that handed on {item} was acknowledged, and left nothing"
                for item in sorted(_items_of(jobs, "hand_on", is_certain=True) - effects.keys())
            )
            yield checked(f"{cls.path}: each item done once", len(effects), breaches)


def _items_of(history: History, *names: str, is_certain: bool) -> set[str]:
    """Return the items that the named operations removed, either certainly or, unless `is_certain`, possibly."""
    operations = history.operations()
    items = {each.result[0]: each.result[1] for each in operations if each.f == "take" and each.result is not UNSTATED}
    return {
        items[each.argument[0] if each.f == "hand_on" else each.argument]
        for each in operations
        if each.f in names and each.result is not False and (each.ended is not None or not is_certain)
    }


def missing_items(history: History) -> set[str]:
    """Return the items that were certainly put and certainly not completed."""
    certain = [each for each in history.operations() if each.ended is not None]
    put = {each.argument for each in certain if each.f == "put"}
    put |= {item for each in certain if each.f == "hand_on" for item in each.argument[1]}
    return put - _items_of(history, "done", "hand_on", is_certain=False)
