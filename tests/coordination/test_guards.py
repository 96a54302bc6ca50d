"""Tests of guarded writes, which are refused once their lock or leadership has passed to another holder.

Source: protocol §5.11.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from copycat import Transaction
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedLocks, DistributedTopic, Term
from copycat.errors import (
    ApplicationError,
    ConfigurationError,
    LeadershipLostError,
    LockLostError,
    Outcome,
    UnknownResourceError,
)
from copycat.handle import Copycat
from copycat.resource import Guard
from copycat.testing import local_client
from tests.support.machines import BankAccount, Receipt
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns


@pytest.fixture
def replicas() -> Replicas:
    kinds = DistributedMap, DistributedSet, DistributedAtomicValue, DistributedTopic
    return Replicas(*kinds, DistributedLock, DistributedLocks, DistributedLeaderElection, BankAccount, count=2)


@pytest.fixture
async def ours(replicas: Replicas) -> Copycat:
    return await connect(replicas)


@pytest.fixture
async def stock(ours: Copycat) -> DistributedMap[str, int]:
    return await ours.create("stock", DistributedMap[str, int])


async def taken_over(ours: Copycat, replicas: Replicas) -> None:
    """Our session has ended, and we have not heard of it: as when we were stopped for a while. Others have all we had.

    What we call from now on is the next session's, as when a client goes on by itself.
    """
    replicas.end(local_client(ours).session, expired=True)
    local_client(ours)._register_session()
    others = await connect(replicas)
    await (await others.create("lock", DistributedLock)).lock()
    await (await others.create("election", DistributedLeaderElection)).on_election(lambda epoch: None)


async def test_guarded_write_succeeds_only_while_lock_is_held(ours: Copycat, stock: DistributedMap[str, int]) -> None:
    lock = await ours.create("lock", DistributedLock)
    async with lock.hold() as held:
        assert await stock.put("apples", 3, guard=held) is None
        assert await stock.put("apples", 4, guard=held) == 3
        assert await stock.with_guard(held).remove("apples") == 4
    with pytest.raises(LockLostError, match=r"put on 'stock': not applied, because lock 'lock' \(token \d+\) is no"):
        stock.put("apples", 5, guard=held)
    assert await stock.size() == 0


async def test_write_with_stale_guard_is_refused_and_cancels_hold_block(
    ours: Copycat, stock: DistributedMap[str, int], replicas: Replicas
) -> None:
    lock = await ours.create("lock", DistributedLock)
    caught: list[LockLostError] = []

    async def work() -> None:
        async with lock.hold() as held:
            await taken_over(ours, replicas)
            try:
                await stock.put("apples", 3, guard=held)
            except LockLostError as error:
                caught.append(error)
            assert held.lost
            await asyncio.get_running_loop().create_future()  # for ever, if nobody cancels this

    with pytest.raises(LockLostError, match="the cluster refused a command that it guarded") as ended:
        await work()
    assert [(error.outcome, error.token) for error in caught] == [(Outcome.NOT_APPLIED, ended.value.token)]
    assert await stock.get("apples") is None


async def test_stale_guard_error_propagates_unchanged_out_of_hold_block(
    ours: Copycat, stock: DistributedMap[str, int], replicas: Replicas
) -> None:
    lock = await ours.create("lock", DistributedLock)

    async def work() -> None:
        async with lock.hold() as held:
            await taken_over(ours, replicas)
            await stock.put("apples", 3, guard=held)

    with pytest.raises(LockLostError, match="put on 'stock': not applied") as caught:
        await work()
    assert caught.value.outcome is Outcome.NOT_APPLIED
    await turns()  # nothing is left that would cancel this task


async def test_leader_campaigns_again_after_its_guarded_write_is_refused(
    ours: Copycat, stock: DistributedMap[str, int], replicas: Replicas
) -> None:
    election = await ours.create("election", DistributedLeaderElection)
    errors: list[LeadershipLostError] = []

    async def lead(term: Term) -> None:
        await taken_over(ours, replicas)
        try:
            await stock.put("apples", 3, guard=term)
        except LeadershipLostError as error:
            errors.append(error)
            raise

    standing = asyncio.ensure_future(election.run(lead))
    await turns(100)
    assert [error.outcome for error in errors] == [Outcome.NOT_APPLIED]
    assert not standing.done()
    standing.cancel()


async def test_every_write_operation_accepts_a_guard(ours: Copycat, replicas: Replicas) -> None:
    lock = await ours.create("lock", DistributedLock)
    guard = lock.guard(await lock.lock())
    users = await ours.create("map", DistributedMap[str, int])
    names = await ours.create("set", DistributedSet[str])
    value = await ours.create("value", DistributedAtomicValue[int])
    topic = await ours.create("topic", DistributedTopic[str])
    account = await ours.create("account", BankAccount)

    async def all_writes(guard: Guard) -> list[Any]:
        writes = [
            lambda: users.put("a", 1, guard=guard),
            lambda: users.put_if_absent("a", 2, guard=guard),
            lambda: users.replace("a", 1, 3, guard=guard),
            lambda: users.replace("a", 4, version=1, guard=guard),
            lambda: users.replace("a", 5, guard=guard),
            lambda: users.update("a", lambda old: (old or 0) + 1, guard=guard),
            lambda: users.remove("a", 1, guard=guard),
            lambda: users.remove("a", version=1, guard=guard),
            lambda: users.remove("a", guard=guard),
            lambda: users.clear(guard=guard),
            lambda: names.add("a", guard=guard),
            lambda: names.remove("a", guard=guard),
            lambda: names.clear(guard=guard),
            lambda: value.set(1, guard=guard),
            lambda: value.get_and_set(2, guard=guard),
            lambda: value.compare_and_set(2, 3, guard=guard),
            lambda: value.replace(3, version=1, guard=guard),
            lambda: value.update(lambda old: (old or 0) + 1, guard=guard),
            lambda: topic.publish("a", guard=guard),
            lambda: account.with_guard(guard).deposit(5),
        ]
        results: list[Any] = []
        for write in writes:
            try:
                results.append(await write())
            except LockLostError as error:
                results.append(error.outcome)
        return results

    assert await all_writes(guard) == [
        *[None, 1, True, False, 3, 6, False, False, 6, None],
        *[True, True, None],
        *[None, 1, True, False, 4],
        *[0, Receipt(5, replicas.index)],
    ]
    assert await all_writes(lock.guard(1)) == [Outcome.NOT_APPLIED] * 20
    assert (await users.size(), await names.size(), await value.get()) == (0, 0, 4)


async def test_fencing_token_can_guard_writes_of_another_client(
    ours: Copycat, stock: DistributedMap[str, int], replicas: Replicas
) -> None:
    lock = await ours.create("lock", DistributedLock)
    worker = await connect(replicas)
    its_stock, its_lock = (
        await worker.create("stock", DistributedMap[str, int]),
        await worker.create("lock", DistributedLock),
    )
    async with lock.hold() as held:
        assert lock.guard(held.token) is held  # which hears of its loss
        await its_stock.put("apples", 3, guard=its_lock.guard(held.token))
    with pytest.raises(LockLostError):
        await its_stock.put("apples", 4, guard=its_lock.guard(held.token))
    assert await stock.get("apples") == 3


async def test_guarded_write_distinguishes_deleted_lock_from_deleted_map(
    ours: Copycat, stock: DistributedMap[str, int]
) -> None:
    first, second = await ours.create("first", DistributedLock), await ours.create("second", DistributedLock)
    token, kept = await first.lock(), await second.lock()
    await first.delete()
    with pytest.raises(LockLostError, match="not applied") as lost:
        await stock.put("apples", 3, guard=first.guard(token))
    with pytest.raises(LockLostError):
        await first.unlock()
    await stock.delete()
    with pytest.raises(UnknownResourceError, match="put on 'stock': the resource was deleted") as gone:
        await stock.put("apples", 3, guard=second.guard(kept))
    assert lost.value.outcome is gone.value.outcome is Outcome.NOT_APPLIED


async def test_guarded_command_propagates_application_error(ours: Copycat) -> None:
    lock = await ours.create("lock", DistributedLock)
    account = await ours.create("account", BankAccount)
    async with lock.hold() as held:
        with pytest.raises(ApplicationError) as caught:
            await account.with_guard(held).deposit(-5)
        assert caught.value.kind == "ValueError"


async def test_guard_must_be_a_held_lock(stock: DistributedMap[str, int], ours: Copycat) -> None:
    lock = await ours.create("lock", DistributedLock)
    wrong: Any
    for wrong in (lock, lock.hold(), 5, "lock"):
        with pytest.raises(ConfigurationError, match="such as `held`"):
            stock.put("apples", 3, guard=wrong)
        with pytest.raises(ConfigurationError, match="such as `held`"):
            stock.with_guard(wrong)
    with pytest.raises(ConfigurationError, match="token of this lock must be an int"):
        lock.guard("5")  # type: ignore[arg-type]  # a mistake


async def test_lock_request_on_guarded_handle_can_be_withdrawn_after_guard_is_released(
    ours: Copycat, replicas: Replicas
) -> None:
    first, second = await ours.create("first", DistributedLock), await ours.create("second", DistributedLock)
    async with first.hold() as held:
        token = await second.with_guard(held).lock()
        assert token > held.token
        other = await (await connect(replicas)).create("second", DistributedLock)
        waits = second.with_guard(held).lock()
        await turns()
    waits.cancel()
    await second.unlock()
    assert await other.lock(timeout=1) > token


# -- several guards ----------------------------------------------------------------------------------------------------

Stock = DistributedMap[str, int]


async def in_a_transaction(cc: Copycat, stock: Stock, **options: Any) -> None:
    async def write(t: Transaction) -> None:
        t.use(stock).put("apples", 3)

    await cc.transaction(write, **options)


WRITES: dict[str, Callable[[Copycat, Stock, Guard, Guard], Awaitable[object]]] = {
    "guard=(one, two)": lambda _, stock, one, two: stock.put("apples", 3, guard=(one, two)),
    "with_guard((one, two))": lambda _, stock, one, two: stock.with_guard((one, two)).put("apples", 3),
    "with_guard(one).with_guard(two)": lambda _, stock, one, two: (
        stock.with_guard(one).with_guard(two).put("apples", 3)
    ),
    "with_guard(one), guard=two": lambda _, stock, one, two: stock.with_guard(one).put("apples", 3, guard=two),
    "an update": lambda _, stock, one, two: stock.with_guard(one).update("apples", lambda _: 3, guard=two),
    "a transaction": lambda cc, stock, one, two: in_a_transaction(cc, stock, guard=(one, two)),
    "a handle in a transaction": lambda cc, stock, one, two: in_a_transaction(
        cc, stock.with_guard(one).with_guard(two)
    ),
    "a handle and a transaction": lambda cc, stock, one, two: in_a_transaction(cc, stock.with_guard(one), guard=two),
}


@pytest.mark.long
@pytest.mark.parametrize("lost", [None, 0, 1])
@pytest.mark.parametrize("write", WRITES)
async def test_write_with_several_guards_requires_all_to_be_held(
    write: str, lost: int | None, ours: Copycat, stock: Stock
) -> None:
    locks = [await ours.create(path, DistributedLock) for path in ("order", "shelf")]
    one, two = [lock.guard(await lock.lock()) for lock in locks]
    if lost is None:
        await WRITES[write](ours, stock, one, two)
        assert await stock.get("apples") == 3
        return
    await locks[lost].unlock()
    with pytest.raises(LockLostError, match="order" if lost == 0 else "shelf") as refused:
        await WRITES[write](ours, stock, one, two)
    assert refused.value.outcome is Outcome.NOT_APPLIED
    assert await stock.get("apples") is None


async def test_new_guard_replaces_earlier_guard_for_same_lock(ours: Copycat, stock: Stock) -> None:
    lock, orders = await ours.create("lock", DistributedLock), await ours.create("orders", DistributedLocks[int])
    for number in (1, 2):  # as in a loop that keeps its handle
        async with lock.hold() as held, orders.hold(7) as seven:
            stock = stock.with_guard(held).with_guard(seven)
            await stock.put("apples", number)
    async with lock.hold() as held, orders.hold(8) as eight:
        with pytest.raises(LockLostError, match="orders"):  # that of 7 is another lock, and given back
            await stock.with_guard(held).put("apples", 3, guard=eight)
    token = await lock.lock()
    async with orders.hold(7) as seven:
        await stock.with_guard(lock.guard(token)).with_guard(seven).put("apples", 4)
    assert await stock.get("apples") == 4


@pytest.mark.parametrize("guard", [(), [], ("lock",), None])
async def test_with_guard_rejects_empty_or_invalid_guard(guard: Any, stock: Stock) -> None:
    with pytest.raises(ConfigurationError, match="guard= takes one or more guards"):
        stock.with_guard(guard)
