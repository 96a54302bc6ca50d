"""Tests of per-key locks, `hold_all`, leases, self-deadlock detection and `take_many`."""

import asyncio
from itertools import product
from typing import Any

import pytest

from copycat import Copycat
from copycat.collections import DistributedMap
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    hold_all,
)
from copycat.errors import (
    AlreadyHeldError,
    ConfigurationError,
    LeadershipLostError,
    LockLostError,
    LockTimeoutError,
    NotHeldError,
    SerializationError,
    UsageError,
)
from copycat.testing import local_client
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns

KINDS = (
    *(DistributedLocks, DistributedLock, DistributedReadWriteLock, DistributedSemaphore),
    *(DistributedLeaderElection, DistributedQueue, DistributedMap),
)


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(*KINDS, count=2)


@pytest.fixture
async def cc(replicas: Replicas) -> Copycat:
    return await connect(replicas)


@pytest.fixture
async def other(replicas: Replicas) -> Copycat:
    return await connect(replicas)


# -- one for each of many things ---------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_each_key_has_an_independent_lock_that_leaves_no_state(
    cc: Copycat, other: Copycat, replicas: Replicas
) -> None:
    orders = await cc.create("orders", DistributedLocks[int])
    others = await other.create("orders", DistributedLocks[int])
    done: list[tuple[str, int]] = []

    async def work(name: str, locks: DistributedLocks[int], order: int) -> None:
        async with locks.hold(order):
            done.append((name, order))
            await asyncio.sleep(0)
            assert done[-1][1] != order or done[-1][0] == name

    async with orders.hold(1) as first, orders.hold(2) as second:
        assert second.token > first.token
        assert [await others.is_locked(order) for order in (1, 2, 3)] == [True, True, False]
        with pytest.raises(LockTimeoutError):
            async with others.hold(1, timeout=0):
                pass
        waiting = [asyncio.create_task(work("b", others, 1)), asyncio.create_task(work("a", orders, 1))]
        await work("b", others, 3)
        await turns()
        assert done == [("b", 3)]
    await asyncio.gather(*waiting, *(work("a", orders, order) for order in range(100)))

    assert done[1:3] == [("b", 1), ("a", 1)]
    state = replicas.replicas[0].machine(orders._target)
    assert (
        state._grants_by_token,
        state._wait_queue,
        state._holders_by_key,
        state._waiters_by_key,
        state._request_times,
    ) == ({}, {}, {}, {}, {})


async def test_locks_of_expired_session_pass_to_their_waiters(cc: Copycat, other: Copycat) -> None:
    orders, others = [await each.create("orders", DistributedLocks[str]) for each in (cc, other)]

    async def hold_on(order: str) -> None:
        async with orders.hold(order):
            await asyncio.get_running_loop().create_future()

    async def next_one(order: str) -> int:
        async with others.hold(order) as held:
            return held.token

    holding = [asyncio.create_task(hold_on(order)) for order in "ab"]
    await turns()
    following = [asyncio.create_task(next_one(order)) for order in "ba"]
    await turns()
    local_client(cc).expire()

    assert len({await each for each in following}) == 2
    for each in holding:
        with pytest.raises(LockLostError):
            await each


async def test_lock_key_must_match_the_handles_key_type(cc: Copycat) -> None:
    orders = await cc.create("orders", DistributedLocks[int])

    for call, wrong in product((orders.hold, orders.lock, orders.try_lock, orders.unlock), ("1", 1.5, None, True)):
        with pytest.raises(SerializationError):
            call(wrong)
    with pytest.raises(SerializationError, match="DistributedLocks 'orders': '1' is not int"):
        orders.hold("1")  # type: ignore[arg-type]  # as programs without types may


async def test_keyed_lock_is_held_from_lock_until_unlock(cc: Copycat, other: Copycat) -> None:
    orders, others = [await each.create("orders", DistributedLocks[int]) for each in (cc, other)]
    first, second = await orders.lock(1), await orders.try_lock(2)
    assert second is not None
    assert await others.try_lock(1) is None
    following = others.lock(1)

    for wrong, message in [((3,), "'orders' for 3 is not held by this handle,"), ((1, second), f"by token {second}")]:
        with pytest.raises(NotHeldError, match=message):
            orders.unlock(*wrong)
    await orders.unlock(1, first)

    assert await following > second > first
    await orders.unlock(2)
    assert [await orders.is_locked(order) for order in (1, 2)] == [True, False]
    with pytest.raises(NotHeldError):
        orders.unlock(1)


async def test_unlock_reports_loss_once_unless_lock_was_reacquired(cc: Copycat) -> None:
    orders = await cc.create("orders", DistributedLocks[int])
    for order in (1, 2):
        await orders.lock(order)
    local_client(cc).expire()
    await orders.lock(2)

    await orders.unlock(2)
    with pytest.raises(LockLostError):
        orders.unlock(1)
    for order in (1, 2):
        with pytest.raises(NotHeldError):
            orders.unlock(order)


async def test_unlock_raises_not_held_error_after_granted_request_was_cancelled(cc: Copycat) -> None:
    orders = await cc.create("orders", DistributedLocks[int])
    claim = orders.lock(1)
    await turns()
    claim.cancel()

    with pytest.raises(NotHeldError):
        orders.unlock(1)
    assert not await orders.is_locked(1)


@pytest.mark.parametrize("is_handed_on", [False, True])
async def test_keyed_lock_token_guards_writes_only_while_held(cc: Copycat, other: Copycat, is_handed_on: bool) -> None:
    orders, writer = await cc.create("orders", DistributedLocks[int]), other if is_handed_on else cc
    seen = await writer.create("orders", DistributedLocks[int]) if is_handed_on else orders
    states = await writer.create("states", DistributedMap[int, str])
    guard = seen.guard(await orders.lock(7))
    await states.put(7, "paid", guard=guard)
    await orders.unlock(7)
    await orders.lock(7)

    with pytest.raises(LockLostError, match="not applied"):
        await states.put(7, "cancelled", guard=guard)
    assert await states.get(7) == "paid"


# -- several, or none --------------------------------------------------------------------------------------------------


async def test_hold_all_avoids_deadlock_regardless_of_argument_order(cc: Copycat, other: Copycat) -> None:
    """Two clients that acquired the locks one by one, in opposite orders, would deadlock."""
    transfers = 0

    async def transfer(client: Copycat, *names: str) -> None:
        nonlocal transfers
        accounts = await client.create("accounts", DistributedLocks[str])
        rules = await client.create("rules", DistributedReadWriteLock)
        for _ in range(10):
            async with hold_all(*map(accounts.hold, names), rules.read(), timeout=10) as held:
                assert not any(each.lost for each in held)
                before = transfers
                await asyncio.sleep(0)
                transfers = before + 1

    await asyncio.gather(transfer(cc, "ann", "bob"), transfer(other, "bob", "ann"), transfer(other, "ann", "bob"))

    assert transfers == 30


async def _hold_until(scope: Any, is_over: asyncio.Event) -> None:
    async with scope:
        await is_over.wait()


async def test_hold_all_releases_all_locks_if_one_is_not_acquired(cc: Copycat, other: Copycat) -> None:
    locks, others = [await each.create("accounts", DistributedLocks[str]) for each in (cc, other)]
    is_over = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_hold_until(others.hold("bob"), is_over))
        await turns()
        for scopes, options in (
            ([locks.hold("ann"), locks.hold("bob")], {"timeout": 0.01}),
            ([locks.hold("ann"), locks.hold("bob", timeout=0)], {}),
        ):
            with pytest.raises(LockTimeoutError):
                async with hold_all(*scopes, **options):
                    raise AssertionError("the body does not begin")
            assert not await others.is_locked("ann")
        waiting = asyncio.create_task(hold_all(locks.hold("ann"), locks.hold("bob")).__aenter__())
        await turns()
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        assert not await others.is_locked("ann")
        is_over.set()


@pytest.mark.parametrize("is_waiting", [False, True])
async def test_hold_all_cancels_body_and_releases_other_locks_when_one_is_lost(
    cc: Copycat, other: Copycat, is_waiting: bool
) -> None:
    invoices = await cc.create("invoices", DistributedLock)  # the first to be made, and to be claimed
    locks, others = [await each.create("accounts", DistributedLocks[str]) for each in (cc, other)]

    async def body() -> None:
        scopes = [invoices.hold(), locks.hold("ann"), *[locks.hold("bob")] * is_waiting]
        async with hold_all(*scopes):
            await asyncio.get_running_loop().create_future()

    async with others.hold("bob"):
        task = asyncio.create_task(body())
        await turns()
        await invoices.close()

        with pytest.raises(LockLostError, match="invoices"):
            await task
        assert not await others.is_locked("ann")


async def test_hold_all_rejects_duplicate_locks_and_invalid_arguments(cc: Copycat) -> None:
    lock = await cc.create("lock", DistributedLock)
    again = await cc.create("lock", DistributedLock)

    for wrong in ([], [lock], [lock.hold(), again.hold()]):
        with pytest.raises(ConfigurationError, match="hold_all"):
            hold_all(*wrong)  # type: ignore[arg-type]  # as programs without types may
    for timeout in (-1, "5"):
        with pytest.raises(ConfigurationError, match="a timeout must be a number"):
            hold_all(lock.hold(), timeout=timeout)  # type: ignore[arg-type]  # likewise
    scope = hold_all(lock.hold())
    async with scope:
        pass
    with pytest.raises(UsageError, match="a scope can be entered only once"):
        async with scope:
            pass


# -- leases ------------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["lock", "locks", "permits", "write"])
async def leased(request: pytest.FixtureRequest, cc: Copycat, other: Copycat) -> Any:
    """What makes a scope of one and the same lock, for two programs."""
    ways: dict[str, tuple[Any, Any]] = {
        "lock": (DistributedLock, lambda handle, **options: handle.hold(**options)),
        "locks": (DistributedLocks, lambda handle, **options: handle.hold(7, **options)),
        "permits": (DistributedSemaphore, lambda handle, **options: handle.hold(limit=1, **options)),
        "write": (DistributedReadWriteLock, lambda handle, **options: handle.write(**options)),
    }
    kind, scope = ways[request.param]
    handles = [await each.create("the one", kind) for each in (cc, other)]
    return [lambda each=each, **options: scope(each, **options) for each in handles]


async def test_holder_is_cancelled_when_its_lease_expires(leased: Any) -> None:
    hold, hold_elsewhere = leased
    async with hold(lease=60):
        pass

    with pytest.raises(LockLostError, match="its lease has expired"):
        async with hold(lease=0.01):
            await asyncio.get_running_loop().create_future()
    async with hold_elsewhere(timeout=0):
        pass


async def test_expired_lease_frees_lock_even_if_body_ignores_cancellation(
    leased: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("copycat.coordination.claims.BODY_EXIT_GRACE_SECONDS", 0.01)
    hold, hold_elsewhere = leased
    is_over = asyncio.Event()

    async def go_on() -> None:
        async with hold(lease=0.01):
            while not is_over.is_set():
                try:
                    await is_over.wait()
                except asyncio.CancelledError:
                    pass  # as no body should

    task = asyncio.create_task(go_on())
    await turns()
    async with hold_elsewhere(timeout=5):
        is_over.set()
        with pytest.raises(LockLostError):
            await task


@pytest.mark.long
@pytest.mark.parametrize("lease", [0, -1, float("nan"), "5", True, 1e12])
async def test_hold_rejects_invalid_lease(leased: Any, lease: Any) -> None:
    with pytest.raises(ConfigurationError, match=r"a lease (is|must be)"):
        leased[0](lease=lease)


async def test_leadership_is_lost_when_its_lease_expires(cc: Copycat, other: Copycat) -> None:
    election, others = [await each.create("election", DistributedLeaderElection) for each in (cc, other)]
    with pytest.raises(ConfigurationError, match=r"a lease (is|must be)"):
        election.lead(lease=0)

    with pytest.raises(LeadershipLostError, match="its lease has expired"):
        async with election.lead(lease=0.001):
            await asyncio.Event().wait()

    await _enter(others.lead())


# -- bodies that would wait for themselves -----------------------------------------------------------------------------


async def _enter(scope: Any) -> None:
    async with scope:
        pass


async def test_reacquiring_inside_hold_block_raises_instead_of_deadlocking(cc: Copycat) -> None:
    lock, again = [await cc.create("lock", DistributedLock) for _ in range(2)]
    locks = await cc.create("locks", DistributedLocks[int])
    rules = await cc.create("rules", DistributedReadWriteLock)
    gpus = await cc.create("gpus", DistributedSemaphore)
    election = await cc.create("election", DistributedLeaderElection)
    for scope, waits in (
        (lock.hold(), [lambda: _enter(lock.hold()), lambda: _enter(again.hold()), lambda: lock.lock()]),
        (locks.hold(1), [lambda: _enter(locks.hold(1)), lambda: locks.lock(1)]),
        (rules.read(), [lambda: _enter(rules.write())]),
        (rules.write(), [lambda: _enter(rules.read())]),
        (gpus.hold(limit=3, permits=2), [lambda: _enter(gpus.hold(limit=3, permits=2))]),
        (election.lead(), [lambda: _enter(election.lead())]),
    ):
        async with scope:
            for wait in waits:
                with pytest.raises(UsageError, match="would wait for itself: pass `held` on"):
                    await wait()
    async with lock.hold():
        with pytest.raises(AlreadyHeldError, match="would wait for itself"):
            await lock.lock(timeout=3600)
        assert await lock.try_lock() is None
    async with again.hold(timeout=0):
        pass


async def test_lock_call_from_worker_thread_raises_runtime_error(cc: Copycat) -> None:
    lock = await cc.create("lock", DistributedLock)
    async with lock.hold():
        with pytest.raises(RuntimeError, match="no running event loop"):  # a client of servers names the thread
            await asyncio.to_thread(lock.lock)


async def test_self_deadlock_detection_ignores_child_tasks_and_other_keys(cc: Copycat) -> None:
    """A child task can outlive the `with` block, and a pending acquisition can be awaited after the block."""
    lock, locks = await cc.create("lock", DistributedLock), await cc.create("locks", DistributedLocks[int])
    gpus = await cc.create("gpus", DistributedSemaphore)
    async with lock.hold(), locks.hold(1), gpus.hold(limit=2):
        started = asyncio.create_task(_enter(lock.hold()))
        later = lock.lock()
        await _enter(locks.hold(2))
        await _enter(gpus.hold(limit=2))
        await turns()
        assert not started.done()

    await lock.unlock(await later)
    await started
    async with lock.hold():
        pass
    await _enter(lock.hold())


# -- several items -----------------------------------------------------------------------------------------------------


async def test_take_many_completes_all_taken_items_on_exit(cc: Copycat, other: Copycat) -> None:
    mail, others = [await each.create("mail", DistributedQueue[int]) for each in (cc, other)]
    await mail.put_all(range(5))
    async with mail.take_many(3) as jobs:
        assert [job.item for job in jobs] == [0, 1, 2]
        async with others.take_many(10) as rest:
            assert [job.item for job in rest] == [3, 4]
            await others.put_back(rest[0])
        await mail.put_back(jobs[1])

    async with mail.take_many(10, timeout=0) as jobs:
        assert [job.item for job in jobs] == [1, 3]
    assert await mail.size() == 0


async def test_take_many_requeues_all_items_if_body_raises(cc: Copycat, replicas: Replicas) -> None:
    mail = await cc.create("mail", DistributedQueue[int])
    await mail.put_all(range(3))
    with pytest.raises(ZeroDivisionError):
        async with mail.take_many(3):
            raise ZeroDivisionError
    assert await mail.size() == 3
    replicas.advance(1)

    async with mail.take_many(3, timeout=0) as jobs:
        assert [(job.item, job.attempt) for job in jobs] == [(0, 2), (1, 2), (2, 2)]


async def test_take_many_returns_as_soon_as_first_item_arrives(cc: Copycat) -> None:
    mail = await cc.create("mail", DistributedQueue[int])

    async def take() -> list[int]:
        async with mail.take_many(3, timeout=5) as jobs:
            return [job.item for job in jobs]

    taking = asyncio.create_task(take())
    await turns()
    await mail.put(1)
    assert await taking == [1]
    for wrong in (0, -1, True, 1001, "3"):
        with pytest.raises(ConfigurationError, match="at_most must be an int from 1 to 1000"):
            mail.take_many(wrong)  # type: ignore[arg-type]  # as programs without types may
