"""Tests of queue features for production use: item listings, dead-letter listeners and multi-item transactions."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

import copycat
from copycat import Copycat, Transaction, blocking, errors
from copycat.collections import DistributedMap
from copycat.coordination import DeadItem, DistributedQueue, HeldItem, Retry
from copycat.coordination.queue_machine import DONE
from copycat.errors import (
    ClosedError,
    ConfigurationError,
    DecodeError,
    LockLostError,
    NotYetSupportedError,
    QueryTimeoutError,
    QueueEmptyError,
    QueueFullError,
    UnknownResourceError,
)
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, NEWEST_LEVEL
from copycat.raft.protocol.wire import join_msgpack_array
from copycat.resource.operations import TOGETHER
from tests.support.claims import PATH, cancel_and_wait, client, handles, listening_sessions
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns

Mail = DistributedQueue[Any]


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedQueue, DistributedMap, count=2)


@pytest.fixture
async def mail(replicas: Replicas) -> list[Mail]:
    """Three programs on one queue."""
    return await handles(replicas, DistributedQueue, 3)


async def fail(queue: Mail, attempts: int = 1) -> None:
    with suppress(ValueError):
        async with queue.take(retry=Retry(attempts=attempts, pause=5)):
            raise ValueError("no such address")


async def working(queue: Mail, **options: Any) -> "asyncio.Task[None]":
    """A worker that has taken an item, and keeps it."""

    async def work() -> None:
        async with queue.take(**options):
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await turns()
    return task


# -- what waits, and what is taken -------------------------------------------------------------------------------------


async def test_waiting_lists_pending_items_in_delivery_order(mail: list[Mail], replicas: Replicas) -> None:
    ann, bob, _ = mail
    await ann.put("reminder", delay=60)
    await ann.put("failing")
    await ann.put("code", ttl=1)
    await ann.put("first")
    replicas.advance(10)
    await ann.put("second")
    await fail(bob, attempts=2)
    replicas.advance(2)

    found = [(each.item, each.attempts, each.age, each.delay) for each in await bob.waiting()]

    assert found == [("first", 0, 12, 0), ("second", 0, 2, 0), ("reminder", 0, 12, 48), ("failing", 1, 2, 3)]
    assert [each.item for each in await bob.waiting(2)] == ["first", "second"]
    assert repr((await bob.waiting(1))[0]).endswith("item='first', attempts=0, age=12.0, delay=0.0)")


async def test_waiting_truncates_listing_of_large_items(mail: list[Mail]) -> None:
    for _ in range(4):
        await mail[0].put(bytes(100_000))

    assert len(await mail[0].waiting()) == 3


async def test_peek_returns_next_item_without_removing_it(mail: list[Mail]) -> None:
    ann, bob, _ = mail
    await ann.put("later", delay=60)
    assert await bob.peek() is None
    await ann.put_all(["now", "then"])

    assert [await bob.peek(), await bob.peek(), await bob.get(), await bob.peek()] == ["now", "now", "now", "then"]


async def test_taken_lists_items_in_progress_with_session_and_age(mail: list[Mail], replicas: Replicas) -> None:
    ann, bob, cid = mail
    await ann.put_all(["film", "song", "poem"])
    replicas.advance(1)
    first = await working(ann)
    replicas.advance(3)
    second = await working(bob)
    replicas.advance(1)

    found = [(each.item, each.attempts, each.age, each.session) for each in await cid.taken()]

    assert found == [("film", 1, 4, ann.session.session_id), ("song", 1, 1, bob.session.session_id)]
    assert [each.item for each in await cid.taken(1)] == ["film"]
    await cancel_and_wait(first)
    await cancel_and_wait(second)
    assert await cid.taken() == []


async def test_taken_reports_session_name_as_worker() -> None:
    async with copycat.open(name="mailer 7") as cc:
        mail = await cc.create("mail", DistributedQueue[str])
        await mail.put("letter")
        async with mail.take():
            assert [(each.item, each.worker) for each in await mail.taken()] == [("letter", "mailer 7")]


async def test_wrongly_typed_item_is_listed_but_raises_on_access(replicas: Replicas) -> None:
    cc = await connect(replicas)
    await (await cc.create(PATH, DistributedQueue)).put_all(["seven", 7])
    numbers = await cc.create(PATH, DistributedQueue[int])

    text, number = await numbers.waiting()

    assert number.item == 7
    with pytest.raises(DecodeError):
        _ = text.item
    with pytest.raises(DecodeError):
        await numbers.peek()


@pytest.mark.parametrize("limit", [0, -1, 1001, 1.0, "1", True, None, float("nan")])
@pytest.mark.parametrize("call", ["waiting", "taken"])
async def test_item_listings_reject_invalid_limit(mail: list[Mail], call: str, limit: Any) -> None:
    with pytest.raises(ConfigurationError, match="limit must be an int from 1 to 1000"):
        await getattr(mail[0], call)(limit)


# -- items that are set aside ------------------------------------------------------------------------------------------


async def by_an_error(queue: Mail, replicas: Replicas) -> str:
    await fail(queue)
    return "ValueError: no such address"


async def by_a_lost_worker(queue: Mail, replicas: Replicas) -> str:
    task = await working(queue, attempts=1)
    client(queue).expire()
    with pytest.raises(LockLostError):
        await task
    return ""


async def by_a_lease(queue: Mail, replicas: Replicas) -> str:
    task = await working(queue, attempts=1, lease=3600)
    replicas.advance(3602)
    await cancel_and_wait(task)
    return ""


@pytest.mark.parametrize("way", [by_an_error, by_a_lost_worker, by_a_lease])
async def test_on_dead_notifies_every_listener_of_dead_lettered_item(
    mail: list[Mail], replicas: Replicas, way: Callable[[Mail, Replicas], Awaitable[str]]
) -> None:
    ann, bob, cid = mail
    heard: list[DeadItem[Any]] = []
    with await bob.on_dead(heard.append), await cid.on_dead(heard.append):
        await ann.put("letter")
        why = await way(ann, replicas)
        await turns()
    await turns()

    assert [(dead.item, dead.attempts, dead.why) for dead in heard] == [("letter", 1, why)] * 2
    assert await bob.revive(heard[0].id) == 1
    assert listening_sessions(replicas) == []


async def test_on_dead_listener_reports_gap_and_resumes_after_session_loss(mail: list[Mail]) -> None:
    ann, bob, _ = mail
    heard: list[Any] = []
    await bob.on_dead(lambda dead: heard.append(dead.item), on_gap=lambda: heard.append("gap"))
    client(bob).expire()
    await turns()
    await ann.put("letter")
    await fail(ann)
    await turns()

    assert heard == ["gap", "letter"]


# -- until all is done -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["done", "set aside", "cleared", "too late"])
async def test_join_returns_when_no_items_are_pending_or_in_progress(
    mail: list[Mail], replicas: Replicas, end: str
) -> None:
    ann, bob, _ = mail
    await ann.join()
    await ann.put("first")
    await ann.put("last", ttl=5)
    joining = asyncio.create_task(ann.join())
    async with bob.take():
        await turns()
    await turns()
    assert not joining.done()

    if end == "done":
        async with bob.take():
            with pytest.raises(QueryTimeoutError, match="1 of its items are not done yet"):
                await bob.join(timeout=0)
    elif end == "set aside":
        await fail(bob)
    elif end == "cleared":
        await bob.clear()
    else:
        replicas.advance(5)

    await joining
    await bob.join(timeout=0)
    await turns()
    assert listening_sessions(replicas) == []


async def test_join_survives_session_expiry(mail: list[Mail]) -> None:
    ann, bob, _ = mail
    await ann.put("letter")
    joining = asyncio.create_task(ann.join())
    await turns()
    client(ann).expire()
    await bob.get()

    await joining


@pytest.mark.parametrize(
    ("end", "error"), [("close", ClosedError), ("delete", UnknownResourceError), ("size", QueryTimeoutError)]
)
async def test_join_raises_on_close_deletion_or_timeout(mail: list[Mail], end: str, error: type[Exception]) -> None:
    ann, *_ = mail
    await ann.put("letter")
    joining = asyncio.create_task(ann.with_timeout(0.01 if end == "size" else None).join())
    await turns()
    await getattr(ann, end)()

    with pytest.raises(error):
        await joining


async def test_empty_and_full_queue_raise_specific_error_classes(mail: list[Mail]) -> None:
    ann, *_ = mail
    for options, message in [({"block": False}, "nothing to take"), ({"timeout": 0.01}, "no item arrived")]:
        with pytest.raises(QueueEmptyError, match=message):
            await ann.get(**options)
    with pytest.raises(ConfigurationError, match=r"for seconds write get\(timeout="):
        await ann.get(5)  # type: ignore[arg-type]  # on purpose
    await ann.put("letter")
    with pytest.raises(QueueFullError):
        await ann.put("another", limit=1)

    assert await ann.get(False) == "letter"


# -- several in a transaction ------------------------------------------------------------------------------------------


class Office:
    """Three orders, and what comes of them."""

    async def open(self, cc: Copycat) -> "Office":
        self.cc = cc
        self.orders = await cc.create("orders", DistributedQueue[int])
        self.shipped = await cc.create("shipped", DistributedMap[int, bool])
        await self.orders.put_all([1, 2, 3])
        return self

    async def ship(self, jobs: list[HeldItem[int]], *, puts: bool = False, one_by_one: bool = False) -> None:
        async def ship(t: Transaction) -> None:
            for each in [*jobs, jobs[0]] if one_by_one else [jobs]:
                t.use(self.orders).done(each)
            for job in jobs:
                t.use(self.shipped).put(job.item, True)
            if puts:
                t.use(self.orders).put(4)

        await self.cc.transaction(ship)

    async def state(self) -> tuple[list[int], list[int]]:
        return [key async for key in self.shipped.keys()], [each.item for each in await self.orders.waiting()]  # noqa: SIM118  # no dict


@pytest.mark.parametrize("one_by_one", [False, True])
@pytest.mark.parametrize("puts", [False, True])
async def test_items_completed_in_transaction_stay_done_if_body_later_raises(
    replicas: Replicas, puts: bool, one_by_one: bool
) -> None:
    office = await Office().open(await connect(replicas))

    with suppress(ZeroDivisionError):
        async with office.orders.take_many(3, retry=Retry(pause=0)) as jobs:
            await office.ship(jobs[:2], puts=puts, one_by_one=one_by_one)
            raise ZeroDivisionError

    assert await office.state() == ([1, 2], [3, 4] if puts else [3])


@pytest.mark.parametrize("lost", range(3))
@pytest.mark.parametrize("puts", [False, True])
async def test_transaction_is_not_applied_if_any_item_is_no_longer_held(
    replicas: Replicas, puts: bool, lost: int
) -> None:
    office = await Office().open(await connect(replicas))
    jobs: list[HeldItem[int]] = []

    async def work() -> None:
        async with office.orders.take_many(3, retry=Retry(pause=0)) as taken:
            jobs.extend(taken)
            await office.orders.put_back(jobs[lost])
            await office.ship(jobs, puts=puts)

    with pytest.raises(LockLostError, match="not applied") as raised:
        await work()

    assert raised.value.token == jobs[lost].token
    assert await office.state() == ([], [1, 2, 3])


async def test_version_3_refuses_listings_and_multi_item_transactions() -> None:
    replicas = Replicas(
        DistributedQueue, DistributedMap, levels={CORE_LEVEL_NAME: NEWEST_LEVEL, "copycat.map": 2, "copycat.queue": 3}
    )
    office = await Office().open(await connect(replicas))
    orders = office.orders

    async with orders.take_many(2) as jobs:
        calls = orders.peek, orders.waiting, orders.taken, orders.join, lambda: orders.on_dead(print)
        for call in (*calls, lambda: office.ship(jobs)):
            with pytest.raises(NotYetSupportedError):
                await call()
        # This is how old logs, and clients of release 0.18, complete a single item in a transaction.
        done = join_msgpack_array([orders._encode_for_transaction(DONE, jobs[0].token)])
        assert await office.cc._command(TOGETHER, (done,), ..., "transaction") == [True]
        assert await office.cc._command(TOGETHER, (done,), ..., "transaction") == {0: 0}
        jobs[0]._mark_done()

    assert (await office.shipped.size(), await orders.size()) == (0, 1)


def test_blocking_queue_supports_listings_take_many_and_join() -> None:
    with blocking.open(name="packer") as cc:
        orders = cc.create("orders", blocking.DistributedQueue[int])
        orders.put_all([1, 2, 3])
        with orders.take_many(2) as jobs:
            assert [(each.item, each.worker) for each in orders.taken()] == [(1, "packer"), (2, "packer")]
            assert ([each.item for each in orders.waiting()], orders.peek()) == ([3], 3)
            cc.transaction(lambda t: t.use(orders).done(jobs))
            assert orders.taken() == []
        assert orders.get(block=False) == 3
        orders.join()


# -- whose fault it is -------------------------------------------------------------------------------------------------

DOWN, WRONG = ConnectionRefusedError(), ValueError()
OUTAGES: list[Exception] = [
    DOWN,
    *(kind() for kind in (errors.NoLeaderError, errors.NoAnswerError, errors.ConnectError, errors.OverloadedError)),
    *(kind() for kind in (errors.QueryUnansweredError, errors.CommandTimeoutError, errors.SessionExpiredError)),
]
FAULTS: list[Exception] = [
    WRONG,
    *(kind() for kind in (errors.LockTimeoutError, errors.AlreadyHeldError, errors.ConflictError, QueryTimeoutError)),
    *(kind() for kind in (errors.ApplicationError, DecodeError, TimeoutError)),
]
FORMS: dict[str, Callable[[Exception], Exception]] = {
    "alone": lambda error: error,
    "in a group": lambda error: ExceptionGroup("tasks", [error, DOWN]),
    "in a group of groups": lambda error: ExceptionGroup("tasks", [DOWN, ExceptionGroup("more", [error])]),
}


async def counts(queue: Mail, error: Exception, **options: Any) -> bool:
    """Whether this error costs an item its only attempt."""
    await queue.put("letter")
    with suppress(type(error)):
        async with queue.take(retry=Retry(attempts=1, **options)):
            raise error
    return bool([dead async for dead in queue.dead()])


@pytest.mark.long
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("error", OUTAGES + FAULTS, ids=lambda error: type(error).__name__)
async def test_outage_errors_do_not_count_as_failed_attempts(mail: list[Mail], error: Exception, form: str) -> None:
    assert await counts(mail[0], FORMS[form](error)) is (error in FAULTS)


@pytest.mark.parametrize(
    ("blameless", "does_count"), [((ConnectionError, KeyError), False), ((OSError,), False), ((KeyError,), True)]
)
async def test_cluster_outage_is_blameless_only_if_connection_errors_are(
    mail: list[Mail], blameless: Any, does_count: bool
) -> None:
    assert await counts(mail[0], errors.NoLeaderError(), blameless=blameless) is does_count


async def out_of_contact(cc: Copycat, queue: Mail) -> None:
    client(queue).lose()
    await turns()
    client(queue).resume()


ENDS: dict[str, tuple[Callable[[Copycat, Mail], Awaitable[object]], int]] = {
    "the cluster is away": (out_of_contact, 0),
    "the handle is closed": (lambda cc, queue: queue.close(), 0),
    "the client is closed": (lambda cc, queue: cc.close(), 0),
    "the lease is over": (lambda cc, queue: asyncio.sleep(0), 1),
}


@pytest.mark.parametrize("end", ENDS)
async def test_lost_item_counts_an_attempt_only_if_lease_expired(
    mail: list[Mail], replicas: Replicas, end: str
) -> None:
    cc = await connect(replicas)
    queue = await cc.create(PATH, DistributedQueue)
    await queue.put("letter")
    bring_about, attempts = ENDS[end]
    task = await working(queue, lease=0.001 if attempts else None)

    await bring_about(cc, queue)
    with pytest.raises(LockLostError):
        await task
    await turns()

    assert [(each.item, each.attempts) for each in await mail[0].waiting()] == [("letter", attempts)]
