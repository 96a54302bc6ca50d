"""Tests that conflicting transactions wait for those that share their entries, and for no others. In virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from copycat import Copycat, Transaction
from copycat.atomic import DistributedCounter
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedLocks
from copycat.errors import PermissionDeniedError
from copycat.retry_locks import (
    ENTRY_LOCKS_PATH,
    LOCKS_MAX,
    RetryLocks,
)
from copycat.testing import local_client
from tests.support.replicas import Replicas, connect
from tests.support.rivals import as_rival
from tests.support.virtual_time import virtual

SETTLE_SECONDS = 0.5  # much less than the wait for a lock


async def two_clients() -> tuple[Copycat, Copycat]:
    replicas = Replicas(DistributedMap, DistributedCounter, DistributedLock, DistributedLocks)
    return await connect(replicas), await connect(replicas)


async def start_conflicting(
    cc: Copycat,
    *rounds: str,
    also: Callable[[Transaction], Awaitable[object]] | None = None,
    finish: asyncio.Event | None = None,
) -> "asyncio.Task[None]":
    """Start a transaction, and return it once it has got as far as it can.

    Each attempt reads the keys that are the letters of its round, and conflicts on them. The attempt after the last
    round waits for `finish`.
    """
    stock = await cc.create("stock", DistributedMap[str, int])
    remaining = iter(rounds)

    async def run(t: Transaction) -> None:
        keys = next(remaining, "")
        if also is not None:
            await also(t)
        for key in keys:
            await t.use(stock).get(key)
            await as_rival(stock.put, key, 1)
        if not keys and finish is not None:
            await finish.wait()

    task = asyncio.create_task(cc.transaction(run))
    await asyncio.sleep(SETTLE_SECONDS)
    return task


async def assert_waits_until(finish: asyncio.Event, holder: Awaitable[None], waiter: "asyncio.Task[None]") -> None:
    assert not waiter.done()
    finish.set()
    await holder
    await asyncio.sleep(SETTLE_SECONDS)
    assert waiter.result() is None


@pytest.mark.parametrize("client", [0, 1])
@virtual
async def test_slow_transaction_delays_only_those_that_conflict_on_its_entries(client: int) -> None:
    clients = await two_clients()
    finish = asyncio.Event()
    slow = await start_conflicting(clients[0], "a", "a", "a", finish=finish)

    assert (await start_conflicting(clients[client], "b", "b", "b")).result() is None
    await assert_waits_until(finish, slow, await start_conflicting(clients[client], "a", "a"))


@pytest.mark.parametrize("client", [0, 1])
@virtual
async def test_entries_that_are_shared_but_not_contended_delay_nobody(client: int) -> None:
    clients = await two_clients()

    def read_and_count(cc: Copycat) -> Callable[[Transaction], Awaitable[None]]:
        async def run(t: Transaction) -> None:
            await t.use(await cc.create("stock", DistributedMap[str, int])).get("settings")
            t.use(await cc.create("calls", DistributedCounter)).add()

        return run

    finish = asyncio.Event()
    slow = await start_conflicting(clients[0], "a", "a", also=read_and_count(clients[0]), finish=finish)

    assert (await start_conflicting(clients[client], "b", "b", also=read_and_count(clients[client]))).result() is None
    finish.set()
    await slow


@pytest.mark.parametrize("client", [0, 1])
@virtual
async def test_transaction_waits_for_the_holder_of_a_counter_that_it_only_adds_to_and_frees_its_own_locks(
    client: int,
) -> None:
    clients = await two_clients()
    read, added = [await each.create("sales", DistributedCounter) for each in (clients[0], clients[client])]
    finish = asyncio.Event()
    changes = [1, 1]

    async def report(t: Transaction) -> None:
        await t.use(read).get()
        await (as_rival(read.add, changes.pop()) if changes else finish.wait())

    async def sell(t: Transaction) -> None:
        t.use(added).add()

    slow = asyncio.create_task(clients[0].transaction(report))
    await asyncio.sleep(SETTLE_SECONDS)

    seller = await start_conflicting(clients[client], "b", "b", also=sell)

    assert (await start_conflicting(clients[client], "b", "b")).result() is None
    await assert_waits_until(finish, slow, seller)


@virtual
async def test_transaction_with_many_writes_requests_few_locks() -> None:
    cc, _ = await two_clients()
    rows = await cc.create("rows", DistributedMap[int, int])

    async def write_rows(t: Transaction) -> None:
        for number in range(100):
            t.use(rows).put(number, 1)

    await (await start_conflicting(cc, "a", "a", also=write_rows))

    assert len(local_client(cc).calls) < 50


@virtual
async def test_holder_locks_later_conflicts_without_waiting_for_them() -> None:
    one, other = await two_clients()
    first_finish, second_finish = asyncio.Event(), asyncio.Event()
    first = await start_conflicting(one, "a", "a", finish=first_finish)

    assert (await start_conflicting(other, "b", "b", "a")).result() is None
    second = await start_conflicting(other, "b", "b", "a", finish=second_finish)
    first_finish.set()
    await first
    await assert_waits_until(second_finish, second, await start_conflicting(one, "a", "a"))


@virtual
async def test_user_who_may_not_create_the_locks_takes_no_turns_and_loses_no_update() -> None:
    cc, restricted = await two_clients()

    async def deny(path: str, kind: Any) -> Any:
        raise PermissionDeniedError(path)

    async def sell(client: Copycat) -> None:
        sales = await client.create("sales", DistributedMap[str, int])

        async def add_one(t: Transaction) -> None:
            found = await t.use(sales).get("apples", 0)
            await asyncio.sleep(0.01)
            t.use(sales).put("apples", found + 1)

        for _ in range(5):
            await client.transaction(add_one)

    restricted._transaction_retry_locks = RetryLocks(deny)
    finish = asyncio.Event()
    slow = await start_conflicting(cc, "a", "a", finish=finish)

    assert (await start_conflicting(restricted, "a", "a")).result() is None
    finish.set()
    await asyncio.gather(slow, *(sell(each) for each in (cc, restricted) * 3))
    assert await (await cc.get("sales", DistributedMap)).get("apples") == 30


def test_documented_right_covers_the_locks() -> None:
    assert ENTRY_LOCKS_PATH.startswith("copycat/transactions/")


@virtual
async def test_transaction_with_very_many_conflicts_takes_a_bounded_number_of_locks() -> None:
    cc, _ = await two_clients()
    keys = "".join(map(chr, range(LOCKS_MAX + 10)))
    finish = asyncio.Event()
    slow = await start_conflicting(cc, keys, keys, finish=finish)

    assert len(cc._transaction_retry_locks.client_locks._queues) == LOCKS_MAX
    finish.set()
    await slow
    assert not cc._transaction_retry_locks.client_locks._queues
