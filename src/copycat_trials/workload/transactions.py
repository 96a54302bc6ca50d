"""A bank workload that checks that transactions across two maps are atomic and isolated.

All clients transfer amounts from accounts in one map to accounts in the other, so every transaction that reads all
accounts must find a sum of 0. Each transfer also adds its id to a set, which shows whether it was applied.
"""

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial
from random import Random

from copycat.collections import DistributedMap, DistributedSet
from copycat.errors import CopycatError
from copycat.handle import Copycat
from copycat.testing.history import FAIL, OK, History
from copycat.transaction import Transaction
from copycat_trials.workload.work import CALL_SECONDS, JUDGE, Check, Site, Work, checked, notes

LEFT = "transactions/left"
RIGHT = "transactions/right"
NAMES = "transactions/names"
SUM = "sum"
THERE = "there"
ACCOUNTS = 3
LOOK_SHARE = 0.3
BURSTS = (1, 1, 3)

Account = DistributedMap[int, int]


class TransactionsWork(Work):
    """A workload in which every client transfers amounts between accounts, and reads the total balance."""

    path = "transactions"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._count = 0

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        left: Account = await self.create(client, LEFT, DistributedMap[int, int])
        right: Account = await self.create(client, RIGHT, DistributedMap[int, int])
        names: DistributedSet[str] = await self.create(client, NAMES, DistributedSet[str])

        async def move() -> None:
            number = f"{name}-{self._count}"
            self._count += 1
            source, sink, amount = chooser.randrange(ACCOUNTS), chooser.randrange(ACCOUNTS), chooser.randrange(1, 100)

            async def run(t: Transaction) -> None:
                here = t.use(left)
                there = t.use(right)
                here.put(source, (await here.get(source) or 0) - amount)
                there.put(sink, (await there.get(sink) or 0) + amount)
                t.use(names).add(number)

            record = self.recorder.caller(self.path).record
            start = partial(client.transaction, run, timeout=CALL_SECONDS)
            try:
                await self.counted(lambda: record("move", start, key=number))
            except CopycatError:
                pass  # the outcome is already in the history

        async def act(calls: int) -> None:
            if chooser.random() < LOOK_SHARE:
                await self.counted(lambda: self._look(name, client, left, right))
            else:
                await asyncio.gather(*(move() for _ in range(calls)))

        await self.repeat(chooser, act, bursts=BURSTS)

    async def _look(self, name: str, client: Copycat, left: Account, right: Account) -> None:
        async def add_up(t: Transaction) -> int:
            maps = t.use(left), t.use(right)
            return sum([await each.get(account) or 0 for account in range(ACCOUNTS) for each in maps])

        found = await client.transaction(add_up, timeout=CALL_SECONDS)
        self.note(SUM, [name, found])

    async def conclude(self, client: Copycat) -> None:
        left: Account = await client.create(LEFT, DistributedMap[int, int])
        right: Account = await client.create(RIGHT, DistributedMap[int, int])
        names: DistributedSet[str] = await client.create(NAMES, DistributedSet[str])
        self.note(THERE, [name async for name in names.members()])
        amounts = [amount for each in (left, right) async for amount in each.values()]
        self.note(SUM, [JUDGE, sum(amounts)])

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        sums = [event.value for event in notes(history, cls.path, SUM)]
        breaches = (f"40: {name} found accounts that are worth {found} together" for name, found in sums if found)
        yield checked(f"{cls.path}: no amount made or lost", len(sums), breaches)
        for event in notes(history, cls.path, THERE):
            yield checked(
                f"{cls.path}: as acknowledged", len(event.value), _outcomes(history.only(cls.path), event.value)
            )


def _outcomes(history: History, there: Sequence[str]) -> Iterator[str]:
    names = frozenset(there)
    for event in history.events:
        if event.type == OK and event.key not in names:
            yield f"25: transaction {event.key} was acknowledged and has not happened"
        if event.type == FAIL and event.key in names:
            yield f"33: transaction {event.key} was said not to be applied and has happened"
