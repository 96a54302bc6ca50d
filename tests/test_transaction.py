"""Tests that a transaction's reads and writes take effect atomically, or that nothing is written.

Source: protocol §5.12.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

import copycat
from copycat import Copycat, Transaction, blocking
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.blocking import DistributedMap as BlockingMap
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import (
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedSemaphore,
    DistributedTopic,
    HeldItem,
)
from copycat.errors import (
    ApplicationError,
    CommandTimeoutError,
    ConfigurationError,
    ConflictError,
    IndeterminateError,
    LockLostError,
    LockTimeoutError,
    NotYetSupportedError,
    Outcome,
    QueryTimeoutError,
    UnknownResourceError,
)
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.resource import Command, Commit, Entry, Executor, PersistenceMode, Resource, StateMachine, command, query
from copycat.retry_locks import ENTRY_LOCKS_PATH
from copycat.testing import local_client
from tests.coordination.cancellation import CancelAtAwait
from tests.support.replicas import Replicas, connect
from tests.support.rivals import as_rival
from tests.support.virtual_time import virtual


@dataclass
class Withdraw(Command[int], id=1):
    """Take money out of an account."""

    amount: int


class AccountMachine(StateMachine, name="tests.account"):
    """Never below 0."""

    balance: int = 10

    def configure(self, executor: Executor) -> None:
        executor.register(Withdraw, self._withdraw, check=self._can_withdraw)

    def _can_withdraw(self, commit: Commit, asked: Withdraw) -> None:
        if asked.amount > self.balance:
            raise ValueError("too little")

    def _withdraw(self, commit: Commit, asked: Withdraw) -> int:
        self.balance -= asked.amount
        return self.balance


class Account(Resource, machine=AccountMachine):
    """What programs hold."""


KINDS = (
    DistributedQueue,
    DistributedCounter,
    DistributedMap,
    DistributedSet,
    DistributedAtomicValue,
    DistributedTopic,
    DistributedLock,
    DistributedLocks,
    Account,
)


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(*KINDS, count=2)


@pytest.fixture
async def cc(replicas: Replicas) -> Copycat:
    return await connect(replicas)


@pytest.fixture
async def stock(cc: Copycat) -> DistributedMap[str, int]:
    stock = await cc.create("stock", DistributedMap[str, int])
    await stock.put("apples", 3)
    return stock


async def test_transaction_commits_all_writes_at_one_log_index(
    cc: Copycat, stock: DistributedMap[str, int], replicas: Replicas
) -> None:
    sold = await cc.create("sold", DistributedSet[str])
    last = await cc.create("last", DistributedAtomicValue[str])
    before = replicas.index

    async def sell(t: Transaction) -> int:
        fruit, names, latest = t.use(stock), t.use(sold), t.use(last)
        left = (await fruit.get("apples") or 0) - 1
        assert (await names.contains("apples"), await latest.get()) == (False, None)
        fruit.put("apples", left)
        fruit.remove("pears")
        names.add("apples")
        latest.set("apples", ttl=60)
        # It sees its own writes.
        assert (await fruit.get("apples"), await names.contains("apples"), await latest.get()) == (left, True, "apples")
        return left

    assert await cc.transaction(sell) == 2
    assert replicas.index == before + 1
    entry, value = await stock.entry("apples"), await last.entry()
    assert (entry, value) == (Entry(2, before + 1), Entry("apples", before + 1))
    assert await sold.contains("apples")


async def test_conflicting_transaction_reruns_with_fresh_values_without_extra_reads(
    cc: Copycat, stock: DistributedMap[str, int], replicas: Replicas
) -> None:
    others = await (await connect(replicas)).create("stock", DistributedMap[str, int])
    seen: list[list[int | None]] = []

    async def sell(t: Transaction) -> None:
        fruit = t.use(stock)
        seen.append([await fruit.get("apples"), await fruit.get("pears"), await fruit.get("plums")])
        if len(seen) == 1:
            await as_rival(others.put, "apples", 7)
            await as_rival(others.put, "pears", 8)
        queries = len(local_client(cc).calls)
        fruit.put("apples", 0)
        assert await fruit.get("apples") == 0
        assert len(local_client(cc).calls) == queries

    await cc.transaction(sell)
    assert seen == [[3, None, None], [7, 8, None]]
    assert [call["consistency"] is None for call in local_client(cc).calls[-2:]] == [True, True]


async def test_oversized_conflict_response_is_retried_unless_transaction_submits_commands(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An oversized response means that the transaction was not applied, unlike for any other command."""
    monkeypatch.setattr("copycat.raft.machine.executor.RESULTS_BYTES_MAX", 10_000)
    runs = 0
    async with copycat.open(resources=[Account]) as cc:
        texts = await cc.create("texts", DistributedMap[int, str])
        account = await cc.create("account", Account)

        async def edit(t: Transaction) -> None:
            nonlocal runs
            runs += 1
            found = [await t.use(texts).get(number) for number in range(3)]
            if runs == 1:
                for number in range(3):
                    await as_rival(texts.remove, number)
                    await as_rival(texts.put, number, "x" * 4_000)
            t.use(texts).put(3, str([len(each or "") for each in found]))

        async def edit_and_pay(t: Transaction) -> None:
            await edit(t)
            t.submit(account, Withdraw(1))

        await cc.transaction(edit)
        assert (runs, await texts.get(3)) == (2, "[4000, 4000, 4000]")
        runs = 0
        with pytest.raises(IndeterminateError, match="it may or may not have been applied"):
            await cc.transaction(edit_and_pay)


async def test_counter_add_without_read_does_not_cause_conflict(cc: Copycat, replicas: Replicas) -> None:
    visits = await cc.create("visits", DistributedCounter)
    others = await (await connect(replicas)).create("visits", DistributedCounter)
    seen: list[int] = []

    async def count(t: Transaction) -> None:
        seen.append(0)
        t.use(visits).add(2)
        t.use(visits).add()
        await as_rival(others.add, 10)

    async def double(t: Transaction) -> None:
        counter = t.use(visits)
        seen.append(await counter.get())
        counter.add(seen[-1])
        assert await counter.get() == 2 * seen[-1]
        if len(seen) == 2:
            await as_rival(others.add, 10)

    await cc.transaction(count)
    assert await visits.get() == 13
    await cc.transaction(double)
    assert (seen, await visits.get()) == ([0, 13, 23], 46)
    with pytest.raises(ApplicationError, match="beyond its 64 bits") as caught:
        await cc.transaction(lambda t: asyncio.sleep(0, t.use(visits).add((1 << 63) - 1)))
    assert caught.value.outcome is Outcome.NOT_APPLIED


async def test_exception_propagates_only_if_transaction_reads_were_current(
    cc: Copycat, stock: DistributedMap[str, int], replicas: Replicas
) -> None:
    others = await (await connect(replicas)).create("stock", DistributedMap[str, int])
    runs: list[int] = []

    async def sell(t: Transaction) -> None:
        fruit = t.use(stock)
        left = await fruit.get("apples") or 0
        runs.append(left)
        fruit.put("apples", 100)
        if len(runs) == 1:
            await as_rival(others.put, "apples", 2)
        raise ValueError(f"{left} are too few")

    with pytest.raises(ValueError, match="2 are too few"):
        await cc.transaction(sell)
    assert runs == [3, 2]
    assert await stock.get("apples") == 2


@pytest.mark.slow
@pytest.mark.parametrize("what", ["reads", "raises", "writes"])
async def test_session_expiry_is_indeterminate_only_for_transactions_that_write(what: str) -> None:
    """The session ends before the response. A read-only transaction is read and validated again."""
    outcomes: list[object] = []
    for moment in range(12):
        cc = await connect(Replicas(*KINDS))
        stock = await cc.create("stock", DistributedMap[str, int])
        await stock.put("apples", 3)

        async def look(t: Transaction, stock: DistributedMap[str, int] = stock) -> int | None:
            apples = await t.use(stock).get("apples")
            if what == "raises":
                t.use(stock).put("apples", 0)
                raise KeyError(apples)
            if what == "writes":
                t.use(stock).put("apples", 4)
            return apples

        looking = asyncio.ensure_future(cc.transaction(look))
        for _ in range(moment):
            await asyncio.sleep(0)
        local_client(cc).expire()
        await asyncio.wait([looking])
        outcomes.append(repr(looking.exception() or looking.result()))
        assert await stock.get("apples") == (4 if what == "writes" else 3)

    doubt = repr(IndeterminateError("sent, but the session ended before a response arrived"))
    assert set(outcomes) == {"reads": {"3"}, "raises": {"KeyError(3)"}, "writes": {"3", doubt}}[what]


async def test_read_only_transaction_timeout_is_reported_as_not_applied(
    cc: Copycat, stock: DistributedMap[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def command(*_: Any, **__: Any) -> asyncio.Future[Any]:
        future = asyncio.get_running_loop().create_future()
        future.set_exception(CommandTimeoutError("no answer", operation=future))
        return future

    monkeypatch.setattr(local_client(cc), "command", command)
    with pytest.raises(QueryTimeoutError, match="it has written nothing") as caught:
        await cc.transaction(lambda t: t.use(stock).get("apples"))
    assert caught.value.outcome is Outcome.NOT_APPLIED


async def test_persistent_conflicts_raise_conflict_error_at_timeout(
    cc: Copycat, stock: DistributedMap[str, int], replicas: Replicas
) -> None:
    others = await (await connect(replicas)).create("stock", DistributedMap[str, int])
    seconds = iter(range(100))
    loop = asyncio.get_running_loop()
    started = loop.time()

    async def sell(t: Transaction) -> None:
        fruit = t.use(stock)
        fruit.put("apples", (await fruit.get("apples") or 0) - 1)
        await as_rival(others.put, "apples", next(seconds))
        loop.time = lambda: started + next(seconds)  # type: ignore[method-assign]  # the test's own clock

    with pytest.raises(ConflictError, match=r"not applied: it conflicted with other writes \d+ times") as caught:
        await cc.transaction(sell, timeout=5)
    assert caught.value.outcome is Outcome.NOT_APPLIED


async def test_internal_transaction_lock_is_hidden_from_paths(cc: Copycat, replicas: Replicas) -> None:
    stock = await cc.create("stock", DistributedMap[str, int])
    changes = iter(range(3))

    async def sell(t: Transaction) -> None:
        await t.use(stock).get("apples")
        for number in changes:
            await as_rival(stock.put, "apples", number)
            break
        t.use(stock).put("pears", 1)

    await cc.transaction(sell)

    assert await cc.exists(ENTRY_LOCKS_PATH)
    await cc.create("copycat/transactions", DistributedLock)  # as clients of release 0.18 do
    assert await cc.paths() == ["stock"]
    assert await cc.paths("copycat") == []


@virtual
async def test_nested_transaction_does_not_deadlock_on_contention_lock() -> None:
    cc = await connect(Replicas(*KINDS))
    stock = await cc.create("stock", DistributedMap[str, int])
    runs: list[str] = []

    def take(name: str, within: Callable[[], Awaitable[object]]) -> Callable[[Transaction], Awaitable[None]]:
        async def run(t: Transaction) -> None:
            runs.append(name)
            fruit = t.use(stock)
            left = await fruit.get(name) or 0
            if runs.count(name) == 1:
                await as_rival(stock.put, name, 10)
            else:
                await within()
            fruit.put(name, left - 1)

        return run

    inner = take("inner", lambda: asyncio.sleep(0))
    await cc.transaction(take("outer", lambda: as_rival(asyncio.create_task, cc.transaction(inner))))

    assert runs == ["outer", "outer", "inner", "inner"]
    assert (await stock.get("outer"), await stock.get("inner")) == (9, 9)


async def test_queue_item_completes_atomically_with_transaction_writes(cc: Copycat, replicas: Replicas) -> None:
    mail, sent = await cc.create("mail", DistributedQueue[str]), await cc.create("sent", DistributedCounter)
    await mail.put("a letter")
    jobs: list[HeldItem[str]] = []

    async def send(t: Transaction) -> None:
        t.use(sent).add()
        t.use(mail).done(jobs[-1])

    async def work(*, fails: bool) -> None:
        async with mail.take(timeout=0) as job:
            jobs.append(job)
            if fails:
                raise ZeroDivisionError
            await cc.transaction(send)
            assert not job.lost

    with pytest.raises(ZeroDivisionError):
        await work(fails=True)
    with pytest.raises(LockLostError, match="transaction: not applied"):
        await cc.transaction(send)  # the item is in its place again
    assert await sent.get() == 0
    replicas.advance(1)  # for which it rests
    await work(fails=False)
    assert [job.attempt for job in jobs] == [1, 2]
    assert (await sent.get(), await mail.size()) == (1, 0)
    with pytest.raises(LockTimeoutError):
        await work(fails=False)


async def test_transaction_moves_items_between_queues_atomically(cc: Copycat) -> None:
    inbox, outbox = await cc.create("inbox", DistributedQueue[str]), await cc.create("outbox", DistributedQueue[str])
    count = await cc.create("count", DistributedCounter)
    await inbox.put("two letters")

    async with inbox.take() as job:

        async def split(t: Transaction) -> None:
            number = await t.use(count).get()
            if not number:
                await as_rival(count.add)  # so that this runs again, and puts what it put once
            t.use(inbox).done(job)
            t.use(inbox).put("a copy", delay=60)
            for letter in ("one", "two"):
                t.use(outbox).put(letter)

        await cc.transaction(split)

    assert [await outbox.get(timeout=0) for _ in range(2)] == ["one", "two"]
    assert (await inbox.size(), await outbox.size()) == (1, 0)
    with pytest.raises(LockTimeoutError):
        await inbox.get(timeout=0)

    async def put_in_vain(t: Transaction) -> None:
        t.use(outbox).put("three")
        t.use(inbox).done(job)

    with pytest.raises(LockLostError):
        await cc.transaction(put_in_vain)
    assert await outbox.size() == 0


async def test_guarded_transaction_is_rejected_after_lock_is_released(
    cc: Copycat, stock: DistributedMap[str, int]
) -> None:
    lock = await cc.create("lock", DistributedLock)

    async def sell(t: Transaction) -> None:
        t.use(stock).put("apples", 0)

    token = await lock.lock()
    await cc.transaction(sell, guard=lock.guard(token))
    await stock.put("apples", 5)
    await lock.unlock()
    with pytest.raises(LockLostError, match="transaction: not applied"):
        await cc.transaction(sell, guard=lock.guard(token))
    assert await stock.get("apples") == 5


async def test_custom_state_machine_command_commits_atomically_with_transaction(
    cc: Copycat, stock: DistributedMap[str, int]
) -> None:
    account = await cc.create("account", Account)

    def buy(amount: int, *more: int) -> Callable[[Transaction], Awaitable[None]]:
        async def run(t: Transaction) -> None:
            fruit = t.use(stock)
            fruit.put("apples", (await fruit.get("apples") or 0) + 1)
            for each in (amount, *more):
                t.submit(account, Withdraw(each))

        return run

    await cc.transaction(buy(6))
    with pytest.raises(ApplicationError, match="too little") as caught:
        await cc.transaction(buy(6))
    assert caught.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(ConfigurationError, match="already has a command in this transaction"):
        await cc.transaction(buy(1, 1))
    assert await stock.get("apples") == 4


class Till(StateMachine):
    """Its operation is a method, and so is the check."""

    balance: int = 5

    def can_withdraw(self, amount: int, *, what: str = "") -> None:
        if amount > self.balance:
            raise ValueError(f"too little for {what} in session {self.commit.session.id}")

    @command(check=can_withdraw)
    def withdraw(self, amount: int, *, what: str = "") -> int:
        self.balance -= amount
        return self.balance

    @query
    def left(self) -> int:
        return self.balance


async def test_all_command_checks_run_before_any_command_is_applied() -> None:
    cc = await connect(Replicas(Till, count=2))
    mine, yours = await cc.create("mine", Till), await cc.create("yours", Till)

    async def pay(t: Transaction) -> None:
        t.submit(mine, Till.withdraw(3))
        t.submit(yours, Till.withdraw(2, what="tea"))

    await cc.transaction(pay)
    await yours.withdraw(2)
    await cc.create("mine", Till)
    assert (await mine.left(), await yours.left()) == (2, 1)
    with pytest.raises(ApplicationError, match="too little"):
        await cc.transaction(pay)
    assert (await mine.left(), await yours.left()) == (2, 1)


def test_blocking_state_machine_methods_support_guards_and_transactions() -> None:
    with blocking.open(resources=[Till]) as cc:
        till, lock = cc.create("till", Till), cc.create("lock", blocking.DistributedLock)
        with lock.hold() as held:
            assert till.with_guard(held)(Till.withdraw, 2) == 3
        with pytest.raises(LockLostError, match="not applied"):
            till.with_guard(held)(Till.withdraw, 2)

        def pay(t: blocking.Transaction) -> None:
            t.submit(till, Till.withdraw(1))

        cc.transaction(pay)
        assert till(Till.left) == 2

        mail = cc.create("mail", blocking.DistributedQueue[str])
        mail.put("a letter")
        with mail.take() as job:
            cc.transaction(lambda t: t.use(mail).done(job))
        assert mail.size() == 0


async def test_semaphore_permit_can_guard_state_machine_method() -> None:
    cc = await connect(Replicas(Till, DistributedSemaphore))
    till, seats = await cc.create("till", Till), await cc.create("seats", DistributedSemaphore)
    async with seats.hold(limit=2) as held:
        assert await till.with_guard(held).withdraw(2) == 3
    with pytest.raises(LockLostError, match="not applied"):
        await till.with_guard(held).withdraw(2)
    assert await till.left() == 3


def test_command_check_must_have_same_parameters_as_command() -> None:
    for wrong in (lambda self: None, lambda self, total: None, "can_withdraw"):
        with pytest.raises(ConfigurationError, match=r"Wrong.withdraw has a check with different parameters"):

            class Wrong(StateMachine):
                @command(check=wrong)  # type: ignore[arg-type]  # a mistake
                def withdraw(self, amount: int) -> None:
                    raise NotImplementedError


@dataclass
class User:
    name: str


@pytest.mark.parametrize("first", [User, Any, int])
async def test_each_handle_in_transaction_uses_its_own_value_type(first: Any, cc: Copycat) -> None:
    users, others = (
        await cc.create("users", DistributedMap[str, User]),
        await cc.create("users", DistributedMap[str, first]),
    )
    chief, other = (
        await cc.create("chief", DistributedAtomicValue[User]),
        await cc.create("chief", DistributedAtomicValue[first]),
    )
    mail, post = await cc.create("mail", DistributedQueue[User]), await cc.create("mail", DistributedQueue[first])
    ann, one = User("Ann"), User("Ann") if first is User else 1
    await users.put("ann", ann)

    async def write(t: Transaction) -> list[Any]:
        t.use(others).put("one", one)
        t.use(other).set(one)
        t.use(post).put(one)
        t.use(users).put("bob", User("Bob"))
        t.use(chief).set(ann)
        t.use(mail).put(ann)
        return [await t.use(users).get("ann"), await t.use(others).get("one"), await t.use(chief).get()]

    assert await cc.transaction(write) == [ann, one, ann]
    assert (await users.get("bob"), await others.get("one"), await chief.get()) == (User("Bob"), one, ann)
    assert [await post.get(), await mail.get()] == [one, ann]


async def test_invalid_transaction_usage_raises_descriptive_errors(
    cc: Copycat, stock: DistributedMap[str, int]
) -> None:
    topic = await cc.create("topic", DistributedTopic[str])
    wrong: Any

    for wrong in (topic, "stock"):
        with pytest.raises(ConfigurationError, match="uses maps, sets, values, counters and queues"):
            await cc.transaction(lambda t, wrong=wrong: asyncio.sleep(0, t.use(wrong)))
    wrong = lambda t: 5  # noqa: E731  # a mistake
    with pytest.raises(TypeError, match="expected an `async def`"):
        await cc.transaction(wrong)
    with pytest.raises(ConfigurationError, match="such as `held`"):
        await cc.transaction(lambda t: asyncio.sleep(0), guard=wrong)
    for wrong in (0, -1, "5", float("nan")):
        with pytest.raises(ConfigurationError, match="a timeout must be a positive number of seconds"):
            await cc.transaction(lambda t: asyncio.sleep(0), timeout=wrong)
    await stock.delete()
    with pytest.raises(UnknownResourceError, match="not applied"):
        await cc.transaction(lambda t: asyncio.sleep(0, [t.use(stock).put("apples", 1)]))  # the list avoids a read


async def test_empty_transaction_sends_no_request(cc: Copycat) -> None:
    before = len(local_client(cc).calls)
    assert await cc.transaction(lambda t: asyncio.sleep(0, 7)) == 7
    assert len(local_client(cc).calls) == before


async def test_ephemeral_transaction_write_is_removed_when_session_closes(cc: Copycat, replicas: Replicas) -> None:
    mine = await cc.create("mine", DistributedMap[str, int])
    await cc.transaction(lambda t: asyncio.sleep(0, t.use(mine).put("here", 1, mode=PersistenceMode.EPHEMERAL)))
    others = await (await connect(replicas)).get("mine", DistributedMap[str, int])
    assert await others.get("here") == 1
    await cc.close()
    assert await others.get("here") is None


async def test_transactions_are_rejected_until_all_members_support_them() -> None:
    replicas = Replicas(*KINDS, levels={CORE_LEVEL_NAME: Level.ACCESS})
    cc = await connect(replicas)
    stock = await cc.create("stock", DistributedMap[str, int])
    with pytest.raises(NotYetSupportedError) as caught:
        await cc.transaction(lambda t: asyncio.sleep(0, t.use(stock).put("apples", 1)))
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert await stock.get("apples") is None


@pytest.mark.slow
@pytest.mark.parametrize("way", ["waiting", "gone on", "twice"])
@virtual
async def test_cancelled_transaction_releases_its_contention_locks(way: str) -> None:
    """The test cancels at each await in turn. The transaction conflicts twice, so it waits at the gate and the lock."""
    place, is_reached = 0, True
    while is_reached:
        replicas = Replicas(*KINDS)
        cc, others = await connect(replicas), await connect(replicas)
        stock, theirs = [await each.create("stock", DistributedMap[str, int]) for each in (cc, others)]
        runs = 0

        async def buy(
            t: Transaction, stock: DistributedMap[str, int] = stock, theirs: DistributedMap[str, int] = theirs
        ) -> None:
            nonlocal runs
            runs += 1
            there = await t.use(stock).get("apples") or 0
            if runs < 4:
                await as_rival(theirs.put, "apples", there + 10)
            t.use(stock).put("apples", there + 1)

        canceller = CancelAtAwait(cc.transaction(buy), place, way)
        buying = asyncio.ensure_future(_awaited(canceller))
        await asyncio.wait([buying])
        is_reached = canceller.reached
        place += 1

        for _ in range(20):
            await asyncio.sleep(0)
        assert not cc._transaction_retry_locks.client_locks._queues
        created = cc._transaction_retry_locks._cluster_locks
        assert created is None or created._entry_locks is not None  # or it would never line up again
        if await cc.exists(ENTRY_LOCKS_PATH):
            machine = replicas.replicas[0].machine((await others.get(ENTRY_LOCKS_PATH, DistributedLocks))._target)
            assert not machine._holders_by_key
        there = await stock.get("apples") or 0
        assert there % 10 in ((0, 1) if buying.cancelled() else (1,))
        runs = 4
        await cc.transaction(buy)
        assert await stock.get("apples") == there + 1
    assert place > 10


async def _awaited(canceller: CancelAtAwait) -> Any:
    return await canceller


@pytest.mark.slow
async def test_concurrent_transfers_conserve_total_without_starvation(replicas: Replicas) -> None:
    clients = [await connect(replicas) for _ in range(3)]
    purses = [await client.create("purses", DistributedMap[int, int]) for client in clients]
    banks = [await client.create("banks", DistributedMap[int, int]) for client in clients]
    for number in range(3):
        await purses[0].put(number, 50)
    most = 0

    async def move(place: int, random: Random) -> None:
        nonlocal most
        for _ in range(15):
            runs = 0

            async def pay(t: Transaction) -> None:
                nonlocal runs
                runs += 1
                purse, bank, amount, who = (
                    t.use(purses[place]),
                    t.use(banks[place]),
                    random.randrange(30),
                    random.randrange(3),
                )
                left = (await purse.get(who) or 0) - amount
                await asyncio.sleep(0)
                if left < 0:
                    raise ValueError("too little")
                purse.put(who, left)
                bank.put(who, (await bank.get(who) or 0) + amount)

            with suppress(ValueError):
                await clients[place].transaction(pay)
            most = max(most, runs)

    await asyncio.gather(*(move(place % 3, Random(place)) for place in range(9)))

    amounts = [amount for each in (purses[0], banks[0]) async for amount in each.values()]
    assert sum(amounts) == 150
    assert min(amounts) >= 0
    assert most < 20


def test_blocking_transaction_runs_function_on_calling_thread() -> None:
    with blocking.open() as cc:
        stock = cc.create("stock", BlockingMap[str, int])
        names, last = (
            cc.create("names", blocking.DistributedSet[str]),
            cc.create("last", blocking.DistributedAtomicValue[int]),
        )
        count = cc.create("count", blocking.DistributedCounter)
        threads: list[int] = []

        def sell(t: blocking.Transaction) -> int:
            threads.append(threading.get_ident())
            fruit = t.use(stock)
            if len(threads) == 1:
                as_rival(stock.put, "apples", 8)  # after this read nothing, so it does not count
            left = (fruit.get("apples") or 0) - 1
            if len(threads) == 1:
                as_rival(stock.put, "apples", 9)
            fruit.put("apples", left)
            t.use(names).add("apples")
            t.use(last).set(left)
            t.use(count).add()
            assert (t.use(names).contains("apples"), t.use(last).get()) == (True, left)
            return left

        def fail(t: blocking.Transaction) -> None:
            t.use(stock).remove("apples")
            raise ZeroDivisionError

        assert cc.transaction(sell) == 8
        assert threads == [threading.get_ident()] * 2
        with pytest.raises(ZeroDivisionError):
            cc.transaction(fail)
        assert (stock.get("apples"), names.contains("apples"), last.get(), count.get()) == (8, True, 8, 1)


READS: dict[str, tuple[Any, Callable[[Any], Awaitable[Any]]]] = {
    "map": (DistributedMap, lambda view: view.get("a")),
    "set": (DistributedSet, lambda view: view.contains("a")),
    "value": (DistributedAtomicValue, lambda view: view.get()),
    "counter": (DistributedCounter, lambda view: view.get()),
}


@pytest.mark.parametrize("own", [None, 30], ids=["no limit", "30 s"])
@pytest.mark.parametrize("kind", READS)
@virtual
async def test_transaction_times_out_when_a_read_gets_no_response(kind: str, own: float | None) -> None:
    resource, read = READS[kind]
    cc = await connect(Replicas(resource))
    handle = (await cc.create("the one", resource)).with_timeout(own)
    handle._submit_query = lambda *_, **__: asyncio.get_running_loop().create_future()
    started = asyncio.get_running_loop().time()

    with pytest.raises(QueryTimeoutError, match="no answer from 'the one' in time; nothing was written"):
        await cc.transaction(lambda t: read(t.use(handle)), timeout=1)

    assert asyncio.get_running_loop().time() - started == 1
