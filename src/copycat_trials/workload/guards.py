"""A workload for writes that are guarded by a lock's fencing token.

Once another client holds the lock, no write of the former holder may be applied, however late it arrives. Each holder
appends its token to a ledger, and keeps doing so for a while after releasing the lock. The tokens in the ledger must
therefore never decrease.
"""

import asyncio
from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from random import Random

from copycat.coordination import DistributedLock
from copycat.errors import CopycatError, LockLostError, NotHeldError
from copycat.handle import Copycat
from copycat.testing.history import FAIL, History
from copycat_trials.workload.ledger import Ledger, entries_of, judge_entries
from copycat_trials.workload.work import Check, Site, Work, checked

LOCK = "guards/lock"
HOLD_SECONDS, LATE_SECONDS = 0.6, 0.6
"""The longest time for which a client holds the lock, and for which it keeps writing after the release."""
BURSTS = (1, 2, 5)


class GuardsWork(Work):
    """A workload in which every client acquires a lock, and keeps writing with its token after releasing it."""

    path = "guards/ledger"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._count = 0  # including refused entries

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        lock: DistributedLock = await self.create(client, LOCK, DistributedLock)
        ledger: Ledger = await self.create(client, self.path, Ledger)

        async def append(token: int) -> None:
            entry = f"{token} {name} {self._count}"
            self._count += 1
            record = self.recorder.caller(self.path).record
            guarded = partial(record, "append", lambda: ledger.with_guard(lock.guard(token)).append(entry), value=entry)
            try:
                await self.counted(guarded)
            except CopycatError:
                pass  # the outcome is already in the history

        async def write(token: int, seconds: float) -> None:
            end = self.ground.now + seconds
            while self.ground.now < end and not self.site.is_over:
                await asyncio.gather(*(append(token) for _ in range(chooser.choice(BURSTS))))
                await asyncio.sleep(chooser.uniform(0, 0.1))

        async def act(_: int) -> None:
            token = await lock.lock(timeout=chooser.uniform(1, 15))
            await write(token, chooser.uniform(0, HOLD_SECONDS))
            late = write(token, chooser.uniform(0, LATE_SECONDS))
            try:
                released = lock.unlock(token)
            except (LockLostError, NotHeldError):  # losing the lock serves as well as releasing it
                await late
            else:
                await asyncio.gather(released, late, return_exceptions=True)

        await self.repeat(chooser, act)

    async def conclude(self, client: Copycat) -> None:
        ledger: Ledger = await client.create(self.path, Ledger)
        await self.recorder.caller(self.path).record("read", ledger.read)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        yield judge_entries(history, cls.path, client_of=lambda entry: str(entry).split()[1])
        entries = entries_of(history.only(cls.path)) or ()
        yield checked(f"{cls.path}: nothing of an earlier holder", len(entries), _late(entries))
        yield checked(f"{cls.path}: refused", sum(event.type == FAIL for event in history.only(cls.path).events), ())


def _late(entries: Sequence[Hashable]) -> Iterator[str]:
    highest = 0
    for entry in entries:
        token = int(str(entry).partition(" ")[0])
        if token < highest:
            yield f"39: {entry!r} was appended by token {token} when another had held the lock by {highest}"
        highest = max(highest, token)
