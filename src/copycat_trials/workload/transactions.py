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
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    FINAL_READER_CLIENT_NAME,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    find_observations,
    make_check_result,
)

SOURCE_ACCOUNTS_PATH = "transactions/left"
DESTINATION_ACCOUNTS_PATH = "transactions/right"
TRANSFER_IDS_PATH = "transactions/names"
TOTAL_BALANCE_EVENT_NAME = "sum"
APPLIED_TRANSFERS_EVENT_NAME = "there"
ACCOUNTS_PER_MAP = 3
READ_ONLY_FRACTION = 0.3
BURST_SIZES = (1, 1, 3)

AccountBalanceMap = DistributedMap[int, int]


class TransactionsWorkload(ResourceWorkload):
    """A workload in which every client transfers amounts between accounts, and reads the total balance."""

    path = "transactions"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._transfer_count = 0

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        left: AccountBalanceMap = await self.create(client, SOURCE_ACCOUNTS_PATH, DistributedMap[int, int])
        right: AccountBalanceMap = await self.create(client, DESTINATION_ACCOUNTS_PATH, DistributedMap[int, int])
        names: DistributedSet[str] = await self.create(client, TRANSFER_IDS_PATH, DistributedSet[str])

        async def transfer_amount() -> None:
            number = f"{name}-{self._transfer_count}"
            self._transfer_count += 1
            source, sink, amount = (
                rng.randrange(ACCOUNTS_PER_MAP),
                rng.randrange(ACCOUNTS_PER_MAP),
                rng.randrange(1, 100),
            )

            async def run(t: Transaction) -> None:
                here = t.use(left)
                there = t.use(right)
                here.put(source, (await here.get(source) or 0) - amount)
                there.put(sink, (await there.get(sink) or 0) + amount)
                t.use(names).add(number)

            record = self.recorder.caller(self.path).record
            start = partial(client.transaction, run, timeout=CALL_TIMEOUT_SECONDS)
            try:
                await self.call_and_count_outcome(lambda: record("move", start, key=number))
            except CopycatError:
                pass  # the outcome is already in the history

        async def run_step(calls: int) -> None:
            if rng.random() < READ_ONLY_FRACTION:
                await self.call_and_count_outcome(lambda: self._record_total(name, client, left, right))
            else:
                await asyncio.gather(*(transfer_amount() for _ in range(calls)))

        await self.repeat(rng, run_step, bursts=BURST_SIZES)

    async def _record_total(
        self, name: str, client: Copycat, left: AccountBalanceMap, right: AccountBalanceMap
    ) -> None:
        async def add_up(t: Transaction) -> int:
            maps = t.use(left), t.use(right)
            return sum([await each.get(account) or 0 for account in range(ACCOUNTS_PER_MAP) for each in maps])

        found = await client.transaction(add_up, timeout=CALL_TIMEOUT_SECONDS)
        self.record_observation(TOTAL_BALANCE_EVENT_NAME, [name, found])

    async def read_final_state(self, client: Copycat) -> None:
        left: AccountBalanceMap = await client.create(SOURCE_ACCOUNTS_PATH, DistributedMap[int, int])
        right: AccountBalanceMap = await client.create(DESTINATION_ACCOUNTS_PATH, DistributedMap[int, int])
        names: DistributedSet[str] = await client.create(TRANSFER_IDS_PATH, DistributedSet[str])
        self.record_observation(APPLIED_TRANSFERS_EVENT_NAME, [name async for name in names.members()])
        amounts = [amount for each in (left, right) async for amount in each.values()]
        self.record_observation(TOTAL_BALANCE_EVENT_NAME, [FINAL_READER_CLIENT_NAME, sum(amounts)])

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        sums = [event.value for event in find_observations(history, cls.path, TOTAL_BALANCE_EVENT_NAME)]
        violations = (f"40: {name} read balances that sum to {found} instead of 0" for name, found in sums if found)
        yield make_check_result(f"{cls.path}: balances sum to zero", len(sums), violations)
        for event in find_observations(history, cls.path, APPLIED_TRANSFERS_EVENT_NAME):
            yield make_check_result(
                f"{cls.path}: as acknowledged",
                len(event.value),
                _outcome_violations(history.only(cls.path), event.value),
            )


def _outcome_violations(history: History, applied_ids: Sequence[str]) -> Iterator[str]:
    names = frozenset(applied_ids)
    for event in history.events:
        if event.type == OK and event.key not in names:
            yield f"25: transaction {event.key} was acknowledged, but was not applied"
        if event.type == FAIL and event.key in names:
            yield f"33: transaction {event.key} was reported as not applied, but was applied"
