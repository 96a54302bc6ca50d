"""`DistributedQueue.cancel` removes one waiting item by the id of its `put`."""

import asyncio
from contextlib import suppress

import pytest

from copycat.coordination import DistributedQueue
from copycat.coordination.queue_index import STALE_HEAP_ENTRIES_ALLOWED
from copycat.errors import ConfigurationError, NotYetSupportedError, QueueEmptyError, QueueFullError
from copycat.raft.protocol.levels import Level
from tests.support.claims import handles, machine
from tests.support.levels import released_levels
from tests.support.replicas import Replicas
from tests.support.waiting import turns


@pytest.fixture
def replicas():
    return Replicas(DistributedQueue, count=2)


@pytest.fixture
async def mail(replicas):
    return (await handles(replicas, DistributedQueue, 1))[0]


def timer_count(replicas):
    return len(replicas.replicas[0].context.timers)


async def take_all(mail):
    items = []
    with suppress(QueueEmptyError):
        while True:
            items.append(await mail.get(timeout=0))
    return items


@pytest.mark.parametrize("cancelled", range(3))
@pytest.mark.parametrize("options", [{}, {"delay": 5}, {"ttl": 60}, {"delay": 5, "ttl": 60}, {"keep_id": 60}], ids=str)
async def test_only_the_named_item_is_removed_and_its_id_is_free(mail, replicas, options, cancelled):
    for number in range(3):
        await mail.put(number, id=("order", number), **options)
    timers_per_item = timer_count(replicas) // 3
    others = [number for number in range(3) if number != cancelled]

    assert await mail.cancel(("order", cancelled)) is True
    assert await mail.cancel(("order", cancelled)) is False
    assert [each.item for each in await mail.waiting()] == others
    assert (await mail.size(), timer_count(replicas)) == (2, 2 * timers_per_item)

    assert await mail.put("moved", id=("order", cancelled), delay=10)
    replicas.advance(5)
    assert await take_all(mail) == others
    replicas.advance(5)
    assert await take_all(mail) == ["moved"]


async def test_taken_done_dead_and_expired_items_are_not_cancelled(mail, replicas):
    await mail.put("sent", id="a", keep_id=60)
    async with mail.take():
        assert await mail.cancel("a") is False
    assert await mail.cancel("a") is False
    assert await mail.put("sent again", id="a") is False

    await mail.put("damaged", id="b")
    with suppress(ValueError):
        async with mail.take(attempts=1):
            raise ValueError
    assert await mail.cancel("b") is False
    assert await mail.revive() == 1
    assert await mail.cancel("b") is True

    await mail.put("late", id="c", ttl=1)
    replicas.advance(1)
    assert await mail.cancel("c") is False


async def test_item_is_cancelled_between_two_attempts(mail, replicas):
    await mail.put("letter", id="a", ttl=60)
    with suppress(ConnectionError):
        async with mail.take():
            raise ConnectionError
    assert await mail.cancel("a") is True
    assert (await mail.size(), timer_count(replicas)) == (0, 0)


async def test_listed_number_is_no_id_and_listed_item_is_refused(mail):
    await mail.put("letter", id="a")
    (listed,) = await mail.waiting()
    assert await mail.cancel(listed.id) is False
    for wrong in None, listed:
        with pytest.raises(ConfigurationError, match="passed to put"):
            mail.cancel(wrong)
    with pytest.raises(ConfigurationError, match=r"cancel\(id\)"):
        mail.discard("a")


async def test_cancel_ends_join_and_makes_room(mail):
    await mail.put("letter", id="a", delay=60)
    with pytest.raises(QueueFullError):
        await mail.put("another", limit=1)
    joining = asyncio.create_task(mail.join())
    await turns()
    await mail.cancel("a")
    await turns()
    assert joining.done()
    assert await mail.put("another", limit=1)


@pytest.mark.slow
@pytest.mark.parametrize("ttl", [None, 60])
async def test_cancelled_items_do_not_accumulate_behind_a_waiting_item(mail, replicas, ttl):
    await mail.put("first", ttl=ttl and ttl / 2)
    for _ in range(2 * STALE_HEAP_ENTRIES_ALLOWED):
        await mail.put("reminder", id="a", ttl=ttl)
        await mail.cancel("a")
    state = machine(replicas)
    assert len(state._ready_ids) + len(state._expiring_ids._lowest_id_per_expiry) < STALE_HEAP_ENTRIES_ALLOWED + 5


async def test_clear_cancels_the_timers_of_delayed_items(mail, replicas):
    await mail.put("letter", id="a", delay=60)
    await mail.clear()
    assert (timer_count(replicas), machine(replicas)._delay_timers) == (0, {})


async def test_cancel_needs_level_34(replicas):
    levels = released_levels(replicas.replicas[0].manager.levels, Level.KEPT_LIFETIMES - 1)
    (mail,) = await handles(Replicas(DistributedQueue, levels=levels), DistributedQueue, 1)
    await mail.put("letter", id="a")
    with pytest.raises(NotYetSupportedError):
        await mail.cancel("a")
    assert await mail.size() == 1
