"""Conflicting transactions of the previous release's clients and of the working tree's take turns, and all commit."""

import asyncio
from contextlib import AsyncExitStack
from itertools import count

import pytest
from tools.release.released import HERE

from copycat.coordination import DistributedLocks
from copycat.coordination.wait_queue import LIST_REQUESTS
from copycat.retry_locks import ENTRY_LOCKS_PATH
from tests.releases.support import MixedCluster
from tests.support.process_cluster import SESSION_SECONDS, client_at, started
from tests.support.rivals import as_rival

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

CONFLICTS_BEFORE_CLUSTER_LOCKS = 2


@pytest.fixture(autouse=True)
def _endless_turns(old, monkeypatch):
    """A transaction that never gets its turn must hang the test, instead of going on without its locks."""
    for release in (old, HERE):
        monkeypatch.setattr(release.module("retry_locks"), "RETRY_LOCK_TIMEOUT_SECONDS", 3600)


async def open_stock(stack, cluster, release):
    """Return a new client of `release`, and its handle of the contended map."""
    client = release.module("client").CopycatClient(cluster.addresses, session_timeout=SESSION_SECONDS, timeout=None)
    cc = await stack.enter_async_context(client)
    return cc, await cc.create("stock", release.module("collections").DistributedMap[str, int])


async def add_one_in_turn(cc, stock, has_turn, finish):
    """Conflict until the transaction holds the cluster-wide lock. Then wait for `finish`, and return the attempts."""
    attempts = count(1)

    async def add_one(t):
        attempt = next(attempts)
        found = await t.use(stock).get("apples")
        if attempt <= CONFLICTS_BEFORE_CLUSTER_LOCKS:
            await as_rival(stock.add, "apples", 100)
        else:
            has_turn.set()
            await finish.wait()
        t.use(stock).put("apples", found + 1)
        return attempt

    return await cc.transaction(add_one)


async def wait_for_requests(locks, expected):
    """Wait until the locks have so many holders and waiters together."""
    while True:
        holders, waiters, *_ = await locks.query(LIST_REQUESTS, 0)
        if holders + waiters == expected:
            return
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("old_is_first", [True, False])
async def test_transactions_get_their_turns_in_the_order_of_their_requests(old, old_is_first, tmp_path):
    releases = [old, HERE, old, HERE] if old_is_first else [HERE, old, HERE, old]
    async with (
        started(MixedCluster(tmp_path, [HERE])) as cluster,
        client_at(cluster, "a") as observer,
        AsyncExitStack() as stack,
    ):
        locks = await observer.create(ENTRY_LOCKS_PATH, DistributedLocks[int])
        clients = [await open_stock(stack, cluster, release) for release in releases]
        stock = clients[0][1]
        await stock.put("apples", 0)
        turns, finishes = ([asyncio.Event() for _ in releases] for _ in range(2))
        tasks = []
        for position, client in enumerate(clients):
            tasks.append(asyncio.create_task(add_one_in_turn(*client, turns[position], finishes[position])))
            # Release 0.18 also holds or awaits a key that belongs to no entry.
            await wait_for_requests(locks, position + 1 + releases[: position + 1].count(old))

        for position, task in enumerate(tasks):
            await turns[position].wait()
            assert not any(each.is_set() for each in turns[position + 1 :])
            finishes[position].set()
            # The first attempt in a turn uses the value of the last conflict, which the others have changed since.
            assert await task == CONFLICTS_BEFORE_CLUSTER_LOCKS + 2

        assert await stock.get("apples") == len(releases) * (100 * CONFLICTS_BEFORE_CLUSTER_LOCKS + 1)


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("old_serves", [False, True])
async def test_fast_and_slow_transactions_of_both_releases_lose_no_update(old, old_serves, tmp_path):
    async def sell(cc, stock, sales, seconds):
        async def add_one(t):
            found = await t.use(stock).get("apples", 0)
            await asyncio.sleep(seconds)
            t.use(stock).put("apples", found + 1)
            return found

        return [await cc.transaction(add_one) for _ in range(sales)]

    async with started(MixedCluster(tmp_path, [old if old_serves else HERE])) as cluster, AsyncExitStack() as stack:
        clients = [await open_stock(stack, cluster, release) for release in (old, HERE, old, HERE)]
        work = [(20, 0), (20, 0), (3, 0.02)]

        results = await asyncio.gather(*(sell(*client, *each) for client in clients for each in work))

        total = len(clients) * sum(sales for sales, _ in work)
        assert sorted(found for each in results for found in each) == list(range(total))
        assert await clients[0][1].get("apples") == total
