"""Tests of queue items with an id or a time to live, of `put_all`, and of workers that serve several queues."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from copycat import Transaction
from copycat.coordination import DistributedQueue, HeldItem
from copycat.errors import (
    ConfigurationError,
    LockLostError,
    NotYetSupportedError,
    OverloadedError,
    SerializationError,
    TooLargeError,
    UnknownResourceError,
)
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, NEWEST_LEVEL
from tests.support.claims import cancel_and_wait, client, handles, machine
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedQueue, count=2)


@pytest.fixture
async def mail(replicas: Replicas) -> DistributedQueue[Any]:
    (mail,) = await handles(replicas, DistributedQueue, 1)
    return mail


async def items(queue: DistributedQueue[Any]) -> list[Any]:
    """All that can be taken, which are gone then."""
    return [await queue.get(timeout=0) for _ in range(await queue.size())]


async def test_put_deduplicates_by_id_until_item_is_done(mail: DistributedQueue[str]) -> None:
    assert await mail.put("first", id=7)
    assert not await mail.put("second", id=7)
    assert await mail.put("other", id="7")
    async with mail.take() as job:
        assert job.item == "first"
        assert not await mail.put("third", id=7)

    assert await mail.put("fourth", id=7)

    assert await items(mail) == ["other", "fourth"]


async def test_keep_id_extends_deduplication_after_item_is_done(
    mail: DistributedQueue[str], replicas: Replicas
) -> None:
    for _ in range(2):
        assert await mail.put("letter", id="order 7", keep_id=60)
        assert await mail.get(timeout=0) == "letter"
        replicas.advance(59)
        assert not await mail.put("letter", id="order 7", keep_id=60)
        replicas.advance(1)
    assert (machine(replicas)._item_metadata._reserved_keys, len(replicas.replicas[0].context.timers)) == ({}, 0)


async def test_dead_lettered_item_does_not_block_new_item_with_same_id(mail: DistributedQueue[str]) -> None:
    for item in ("bad", "better"):
        assert await mail.put(item, id="report")
        with pytest.raises(ZeroDivisionError):
            async with mail.take(attempts=1):
                raise ZeroDivisionError
    assert [dead.item async for dead in mail.dead()] == ["better"]
    await mail.revive()

    assert not await mail.put("best", id="report")

    assert await items(mail) == ["better"]


async def test_item_expires_if_not_taken_within_its_ttl(mail: DistributedQueue[str], replicas: Replicas) -> None:
    await mail.put("old", ttl=5, id="news")
    await mail.put("later", ttl=5, delay=3)
    await mail.put("stays")
    replicas.advance(5)

    assert await items(mail) == ["stays"]
    assert await mail.put("new", id="news")


async def fail(queue: DistributedQueue[Any], replicas: Replicas, seconds: float, **options: Any) -> None:
    """Take an item, and fail after so long."""
    with suppress(ZeroDivisionError):
        async with queue.take(timeout=0, **options):
            replicas.advance(seconds)
            raise ZeroDivisionError


async def test_ttl_no_longer_applies_once_item_has_been_taken(mail: DistributedQueue[str], replicas: Replicas) -> None:
    (another,) = await handles(replicas, DistributedQueue, 1)
    await mail.put("report", ttl=5, id=7)
    async with mail.take(timeout=0) as job:  # and is stopped, as when a new release is deployed
        replicas.advance(6)
        await mail.put_back(job)
    await fail(mail, replicas, 6)  # after its time
    replicas.advance(60)  # it rests
    with suppress(LockLostError):
        async with another.take(timeout=0) as job:
            assert (job.item, job.attempt) == ("report", 2)
            client(another).expire()  # killed
            await turns()
    await fail(mail, replicas, 0, attempts=3)

    assert [(dead.item, dead.attempts) async for dead in mail.dead()] == [("report", 3)]
    assert await mail.put("new report", id=7)
    assert len(replicas.replicas[0].context.timers) == 0


async def test_ttl_also_expires_retried_items_at_version_3() -> None:
    replicas = Replicas(DistributedQueue, count=2, levels={CORE_LEVEL_NAME: NEWEST_LEVEL, "copycat.queue": 3})
    (mail,) = await handles(replicas, DistributedQueue, 1)
    await mail.put("report", ttl=5)
    await fail(mail, replicas, 6)
    replicas.advance(60)

    assert await mail.size() == 0


@pytest.mark.slow
async def test_expired_items_do_not_accumulate_in_unread_queue(mail: DistributedQueue[int], replicas: Replicas) -> None:
    await mail.put(0)
    for number in range(300):
        await mail.put(number, ttl=1)
        replicas.advance(1)

    assert await mail.size() == 1
    assert len(machine(replicas)._ready_ids) < 100


async def test_put_all_is_atomic(mail: DistributedQueue[Any]) -> None:
    await mail.put_all(["a", "b", "c"])
    with pytest.raises(SerializationError):
        mail.put_all(["d", object()])
    await mail.put_all([])

    assert await items(mail) == ["a", "b", "c"]


async def test_put_in_transaction_deduplicates_by_id(replicas: Replicas) -> None:
    cc = await connect(replicas)
    orders, mail = await cc.create("orders", DistributedQueue[int]), await cc.create("mail", DistributedQueue[str])

    async def confirm(t: Transaction) -> None:
        t.use(orders).done(job)
        for _ in range(2):
            t.use(mail).put("thank you", id=job.item, keep_id=60)

    for _ in range(2):
        await orders.put(7)
        async with orders.take() as job:
            await cc.transaction(confirm)

    assert (await orders.size(), await items(mail)) == (0, ["thank you"])


@pytest.mark.parametrize(
    ("options", "error"),
    [
        *(({"ttl": wrong}, ConfigurationError) for wrong in (0, -1, float("nan"), float("inf"), "5", True, 1e12)),
        *(({"id": 1, "keep_id": wrong}, ConfigurationError) for wrong in (-1, float("nan"), "5", True, 1e12, None)),
        ({"ttl": 5, "delay": 5}, ConfigurationError),
        ({"keep_id": 5}, ConfigurationError),
        ({"id": 1.5}, SerializationError),
        ({"id": "x" * 70_000}, TooLargeError),
    ],
)
async def test_put_rejects_invalid_id_and_ttl_options(
    mail: DistributedQueue[str], options: Any, error: type[Exception]
) -> None:
    with pytest.raises(error):
        mail.put("letter", **options)
    assert await mail.size() == 0


async def test_queue_limit_also_applies_to_items_with_id(mail: DistributedQueue[str]) -> None:
    await mail.put("a", id=1, limit=1)
    with pytest.raises(OverloadedError, match="1 items are already waiting"):
        await mail.put("b", id=2, limit=1)

    assert not await mail.put("a", id=1, limit=1)


async def test_version_2_refuses_id_and_ttl_but_accepts_plain_puts() -> None:
    (mail,) = await handles(
        Replicas(DistributedQueue, levels={CORE_LEVEL_NAME: NEWEST_LEVEL, "copycat.queue": 2}), DistributedQueue, 1
    )

    for options in ({"id": 1}, {"ttl": 5}):
        with pytest.raises(NotYetSupportedError):
            await mail.put("letter", **options)
    await mail.put("letter")
    await mail.put_all(["another"])

    assert await mail.size() == 2


# -- several queues ----------------------------------------------------------------------------------------------------


@pytest.fixture
async def queues(replicas: Replicas) -> list[DistributedQueue[str]]:
    cc = await connect(replicas)
    return [await cc.create(path, DistributedQueue[str]) for path in ("urgent", "usual", "some day")]


async def test_run_serves_several_queues_in_priority_order(
    queues: list[DistributedQueue[str]],
) -> None:
    urgent, usual, some_day = queues
    done: list[tuple[str, str]] = []
    await some_day.put_all(["tidy up", "read"])
    await usual.put_all(["answer"])

    async def do(job: HeldItem[str]) -> None:
        done.append((job.path, job.item))
        if job.item == "answer":
            await urgent.put("help")

    working = asyncio.create_task(urgent.run(do, then=[usual, some_day]))
    await turns(100)
    assert done == [("usual", "answer"), ("urgent", "help"), ("some day", "tidy up"), ("some day", "read")]

    await usual.put("another")  # while it waits for any
    await turns(100)
    assert done[4:] == [("usual", "another")]
    await cancel_and_wait(working)


async def test_run_shares_concurrency_limit_across_queues_and_requeues_on_cancel(
    queues: list[DistributedQueue[str]], replicas: Replicas
) -> None:
    begun: list[str] = []

    async def do(job: HeldItem[str]) -> None:
        begun.append(job.item)
        await asyncio.get_running_loop().create_future()

    working = asyncio.create_task(queues[0].run(do, then=queues[1:], at_once=2))
    await turns(100)
    for queue in queues:  # two of these reach workers that wait for any of them
        await queue.put(f"of {queue.path}")
    await turns(100)
    assert len(begun) == 2
    await cancel_and_wait(working)
    await turns()

    others = [await (await connect(replicas)).get(queue.path, DistributedQueue[str]) for queue in queues]
    for queue in others:
        async with queue.take(timeout=0) as job:
            assert (job.item, job.attempt) == (f"of {queue.path}", 1)


async def test_run_raises_when_any_of_its_queues_is_deleted(queues: list[DistributedQueue[str]]) -> None:
    async def do(job: HeldItem[str]) -> None: ...

    working = asyncio.create_task(queues[0].run(do, then=queues[1:]))
    await turns()
    await queues[1].delete()

    with pytest.raises(UnknownResourceError):
        await working
    for wrong in (["mail"], [None]):
        with pytest.raises(ConfigurationError, match="then= must be a list of queues"):
            await queues[0].run(do, then=wrong)  # type: ignore[arg-type]  # as programs without types may
