"""Tests that handles, guards and queue items are rejected, before sending, outside the context that created them.

In another cluster the same IDs refer to different resources, so a command sent there would change the wrong resource.
"""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from copycat import Copycat, Transaction
from copycat.atomic import DistributedCounter
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedQueue
from copycat.errors import ConfigurationError, LockLostError, UsageError
from copycat.testing import local_client
from tests.support.machines import BankAccount, Deposit
from tests.support.replicas import Replicas, connect

KINDS = (
    *(DistributedMap, DistributedSet, DistributedCounter, DistributedQueue),
    *(DistributedLock, DistributedLeaderElection, BankAccount),
)


async def _elsewhere() -> Copycat:
    """A client of another cluster, where everything has the same numbers."""
    return await connect(Replicas(*KINDS, count=1))


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(*KINDS, count=2)


@pytest.fixture
async def cc(replicas: Replicas) -> Copycat:
    return await connect(replicas)


async def _use(here: Copycat, there: Copycat) -> None:
    fruit = await there.create("fruit", DistributedMap[str, int])

    async def write(t: Transaction) -> None:
        t.use(fruit).put("apples", 1)

    await here.transaction(write)


async def _submit(here: Copycat, there: Copycat) -> None:
    account = await there.create("account", BankAccount)

    async def write(t: Transaction) -> None:
        t.submit(account, Deposit(5))

    await here.transaction(write)


async def _guard_a_call(here: Copycat, there: Copycat) -> None:
    fruit, lock = await here.get("fruit", DistributedMap[str, int]), await there.create("lock", DistributedLock)
    async with lock.hold() as held:
        await fruit.put("apples", 1, guard=held)


async def _guard_by_token(here: Copycat, there: Copycat) -> None:
    fruit, lock = await here.get("fruit", DistributedMap[str, int]), await there.create("lock", DistributedLock)
    fruit.with_guard(lock.guard(await lock.lock()))


async def _guard_a_transaction(here: Copycat, there: Copycat) -> None:
    lock = await there.create("lock", DistributedLock)

    async def nothing(t: Transaction) -> None:
        raise AssertionError("it does not begin")

    async with lock.hold() as held:
        await here.transaction(nothing, guard=held)


async def _do_a_job(here: Copycat, there: Copycat) -> None:
    mail, theirs = await here.get("mail", DistributedQueue[str]), await there.create("mail", DistributedQueue[str])
    await theirs.put("a letter")
    async with theirs.take() as job:

        async def write(t: Transaction) -> None:
            t.use(mail).done(job)

        await here.transaction(write)


@pytest.mark.long
@pytest.mark.parametrize(
    "way",
    [_use, _submit, _guard_a_call, _guard_by_token, _guard_a_transaction, _do_a_job],
    ids=lambda way: way.__name__,
)
async def test_objects_from_another_cluster_are_rejected_before_sending(
    way: Callable[[Copycat, Copycat], Awaitable[None]], cc: Copycat, replicas: Replicas
) -> None:
    there = await _elsewhere()
    for path, kind in (("fruit", DistributedMap), ("account", BankAccount), ("mail", DistributedQueue)):
        await cc.create(path, kind)  # so that there is something which could be meant by mistake
    before = replicas.index
    with pytest.raises(ConfigurationError, match="belongs to another cluster") as refused:
        await way(cc, there)
    assert any(name in str(refused.value) for name in ("'fruit'", "'account'", "'lock'", "'mail'"))
    assert replicas.index == before


async def test_clients_of_same_cluster_can_share_handles_and_guards(cc: Copycat, replicas: Replicas) -> None:
    other = await connect(replicas)
    fruit, lock = await other.create("fruit", DistributedMap[str, int]), await other.create("lock", DistributedLock)

    async def write(t: Transaction) -> None:
        t.use(fruit).put("apples", 1)

    async with lock.hold() as held:
        await cc.transaction(write, guard=held)
    assert await fruit.get("apples") == 1


async def test_transaction_rejects_completing_item_from_another_queue(cc: Copycat) -> None:
    mail, bills = await cc.create("mail", DistributedQueue[str]), await cc.create("bills", DistributedQueue[str])
    await mail.put("a letter")
    with pytest.raises(ConfigurationError, match="expected an item that `take` returned, not 7"):
        await cc.transaction(lambda t: _done(t, bills, 7))
    async with mail.take() as job:
        with pytest.raises(ConfigurationError, match=r"HeldItem 'mail'.* belongs to another queue, not to 'bills'"):
            await cc.transaction(lambda t: _done(t, bills, job))
        await cc.transaction(lambda t: _done(t, mail, job))
    assert await mail.size() == 0


async def _done(t: Transaction, queue: DistributedQueue[str], job: Any) -> None:
    t.use(queue).done(job)


@pytest.mark.parametrize("ends_well", [True, False])
async def test_using_finished_transaction_raises_usage_error(cc: Copycat, ends_well: bool) -> None:
    fruit, visits = await cc.create("fruit", DistributedMap[str, int]), await cc.create("visits", DistributedCounter)
    names, mail = await cc.create("names", DistributedSet[str]), await cc.create("mail", DistributedQueue[str])
    account = await cc.create("account", BankAccount)
    kept: list[Any] = []

    async def keep(t: Transaction) -> None:
        kept.extend((t, t.use(fruit), t.use(visits), t.use(names), t.use(mail)))
        if not ends_well:
            raise KeyError

    if ends_well:
        await cc.transaction(keep)
    else:
        with pytest.raises(KeyError):
            await cc.transaction(keep)
    t, *views = kept
    fruits, count, people, letters = views
    for late in (
        lambda: t.use(fruit),
        lambda: t.submit(account, Deposit(5)),
        lambda: fruits.put("apples", 1),
        lambda: fruits.remove("apples"),
        count.add,
        lambda: people.add("ann"),
        lambda: letters.put("a letter"),
    ):
        with pytest.raises(UsageError, match="has ended"):
            late()
    with pytest.raises(UsageError, match="'fruit' has ended"):
        await fruits.get("apples")


async def test_handle_guard_also_applies_inside_transaction(cc: Copycat) -> None:
    fruit, account = await cc.create("fruit", DistributedMap[str, int]), await cc.create("account", BankAccount)
    mine, others = await cc.create("lock", DistributedLock), await cc.create("lock", DistributedLock)
    token = await mine.lock()
    guard = others.guard(token)  # by the token alone, so only the cluster knows when it is over
    guarded, guarded_account = fruit.with_guard(guard), account.with_guard(guard)

    async def use(t: Transaction) -> None:
        t.use(fruit)
        t.use(guarded).put("apples", 3)

    async def submit(t: Transaction) -> None:
        t.submit(guarded_account, Deposit(5))

    await cc.transaction(use)
    await cc.transaction(submit)
    assert await fruit.get("apples") == 3
    await mine.unlock(token)
    await others.lock()
    for late in (use, submit):
        with pytest.raises(LockLostError, match=rf"transaction: not applied, because lock 'lock' \(token {token}\)"):
            await cc.transaction(late)
    await cc.transaction(lambda t: _put(t, fruit, 4))  # nothing of it stays for the handle without a guard
    assert await fruit.get("apples") == 4


async def _put(t: Transaction, fruit: DistributedMap[str, int], number: int) -> None:
    t.use(fruit).put("apples", number)


async def test_transaction_with_locally_known_lost_guard_is_rejected_before_sending(
    cc: Copycat, replicas: Replicas
) -> None:
    fruit, lock = await cc.create("fruit", DistributedMap[str, int]), await cc.create("lock", DistributedLock)
    async with lock.hold() as held:
        guarded = fruit.with_guard(held)
    asked = len(local_client(cc).calls)
    with pytest.raises(LockLostError):
        await cc.transaction(lambda t: _put(t, guarded, 1))
    assert len(local_client(cc).calls) == asked
