"""A cancelled `get` loses nothing, a `get` that has returned repeats nothing, and timeouts limit the other calls."""

import asyncio

import pytest

from copycat.coordination import DistributedQueue
from copycat.coordination.queue_machine import (
    CANCEL,
    DONE,
    GET_REQUEST_OFFSET,
    PUT_WITH_OPTIONS,
    RESTORABLE_BYTES_MAX,
    RESTORE,
    SIZE,
    QueueMachine,
)
from copycat.coordination.wait_queue import ACQUIRE, RELEASE
from copycat.errors import CommandTimeoutError, DecodeError
from copycat.testing import LinkRule, StateMachineHarness, simulate
from tests.support.claims import handles
from tests.support.levels import released_levels
from tests.support.replicas import Replicas
from tests.support.waiting import turns

LATENCY = 0.01
STEADY = {"rule": LinkRule(latency=(LATENCY, LATENCY)), "quiet_ms": 0}


async def open_queues(cluster):
    cc, other = await cluster.client("worker"), await cluster.client("observer")
    return cc, other, await cc.create("mail", DistributedQueue[str]), await other.create("mail", DistributedQueue[str])


def cut_off(cluster, seconds):
    cluster.later(seconds, cluster.partition(["worker"], list(cluster.nodes)))


@pytest.mark.parametrize("trouble", [None, "quota", "short outage", "outage beyond the session"])
@pytest.mark.parametrize("step", range(4))
def test_cancelled_get_and_a_close_leave_the_item_as_it_was(trouble, step):
    async def scenario(cluster):
        cc, other, mail, seen = await open_queues(cluster)
        await seen.put("first", id=1, keep_id=60)
        await seen.put_all(["second", "third"])
        async with seen.take() as job:
            await seen.put_back(job, counts=True)
        if trouble == "quota":
            await other.access.set_quota(path="mail", entries=1)
            await asyncio.sleep(1)
        before = [(each.id, each.item) for each in await seen.waiting()]

        getting = cluster.run_on("worker", mail.get())
        await asyncio.sleep((step + 0.5) * LATENCY)
        if trouble and "outage" in trouble:
            cut_off(cluster, 2 if trouble == "short outage" else 12)
        assert getting.cancel()
        await cc.close()
        await asyncio.sleep(20)

        waiting = await seen.waiting()
        assert [(each.id, each.item) for each in waiting] == before
        assert waiting[0].attempts == 1 or "outage" in trouble  # the end of a session counts
        await other.access.set_quota(path="mail", entries=100)
        assert not await seen.put("again", id=1)
        assert await seen.get() == "first"
        assert not await seen.put("again", id=1)

    simulate(scenario, 1, **STEADY)


def test_crash_right_after_get_does_not_repeat_the_item():
    async def scenario(cluster):
        *_, mail, seen = await open_queues(cluster)
        await seen.put("letter")
        assert await mail.get() == "letter"
        cluster.crash("worker")
        await asyncio.sleep(30)
        assert (await seen.size(), await seen.taken()) == (0, [])

    simulate(scenario, 1, **STEADY)


def test_close_gives_up_on_a_restoration_and_logs_the_loss(caplog):
    async def scenario(cluster):
        cc, _, mail, seen = await open_queues(cluster)
        await seen.put("letter")
        getting = cluster.run_on("worker", mail.get())
        await asyncio.sleep(3.5 * LATENCY)
        cut_off(cluster, 100)
        getting.cancel()
        began = cluster.now
        await cc.close()
        assert 20 <= cluster.now - began < 26
        await asyncio.sleep(0.1)

    simulate(scenario, 1, **STEADY)
    assert "an item is lost" in caplog.text


async def test_cancelled_get_appends_its_item_at_level_34():
    levels = released_levels(Replicas(DistributedQueue).replicas[0].manager.levels, 34)
    (mail,) = await handles(Replicas(DistributedQueue, levels=levels), DistributedQueue, 1)
    orders = set()
    for moment in range(5):
        await mail.put_all("ab")
        getting = asyncio.ensure_future(mail.get())
        await turns(moment)
        assert getting.cancel()
        await asyncio.wait([getting])
        orders.add(await mail.get(timeout=0) + await mail.get(timeout=0))
        assert await mail.size() == 0
    assert orders == {"ab", "ba"}


def test_item_that_get_cannot_decode_uses_up_an_attempt():
    async def scenario(cluster):
        _, other, mail, _ = await open_queues(cluster)
        untyped = await other.create("mail", DistributedQueue)
        await untyped.put(7)
        with pytest.raises(DecodeError):
            await mail.get()
        assert [(each.item, each.attempts) for each in await untyped.waiting()] == [(7, 1)]

    simulate(scenario, 1)


class Queue(StateMachineHarness):
    def __init__(self):
        super().__init__(QueueMachine)

    def put(self, value, key=None):
        return self.apply(PUT_WITH_OPTIONS, 0, value, 0, 0, key, 0)

    def take(self):
        """Take an item as `get` does, and return the arguments of its RESTORE."""
        token, attempt, _, value, _, *place = self.apply(ACQUIRE, -GET_REQUEST_OFFSET - 1, 0, 0, 5)
        return token, value, attempt - 1, *place

    def get(self):
        arguments = self.take()
        assert self.apply(DONE, arguments[0])
        return arguments


def test_restoration_that_is_repeated_or_overtakes_the_removal_leaves_one_item():
    queue = Queue()
    queue.put(b"a", b"key")
    taken = queue.take()
    assert queue.apply(RESTORE, *taken)
    assert not queue.apply(DONE, taken[0])
    removed = queue.get()
    assert removed[1:] == taken[1:]
    assert [queue.apply(RESTORE, *removed) for _ in range(2)] == [True, True]
    assert queue.query(SIZE) == 1


def test_item_that_was_put_meanwhile_keeps_the_id():
    queue = Queue()
    queue.put(b"old", b"key")
    removed = queue.get()
    queue.put(b"new", b"key")
    assert queue.apply(RESTORE, *removed)
    assert queue.apply(CANCEL, b"key")
    assert (queue.get()[1], queue.query(SIZE)) == (b"old", 0)


def test_restored_item_that_was_cancelled_meanwhile_is_taken_once():
    queue = Queue()
    for value in (b"credit", b"held", b"a"):
        queue.put(value, value)
    queue.get()
    held = queue.take()
    queue.apply(RELEASE, held[0])
    queue.apply(CANCEL, b"a")
    assert queue.apply(RESTORE, 0, b"a", 0, held[3] + 1)
    assert [queue.get()[1] for _ in range(2)] == [b"held", b"a"]
    assert not isinstance(queue.apply(ACQUIRE, 1, 0, 0, 5), list)


def test_restoration_does_not_search_the_backlog():
    class CountedId(int):
        __hash__ = int.__hash__

        def __eq__(self, other):
            compared.append(self)
            return super().__eq__(other)

    queue, compared = Queue(), []
    for _ in range(200):
        queue.put(b"item")
    removed = [queue.get() for _ in range(3)]
    queue.machine._ready_ids[:] = map(CountedId, queue.machine._ready_ids)
    assert all(queue.apply(RESTORE, *each) for each in removed)
    assert len(compared) < 20
    assert [queue.get()[3] for _ in removed] == [each[3] for each in removed]


def test_restorations_add_no_more_than_a_limited_part_of_what_was_removed():
    queue, value = Queue(), bytes(RESTORABLE_BYTES_MAX // 10)
    removed = []
    for _ in range(12):
        queue.put(value)
        removed.append(queue.get())
    assert [queue.apply(RESTORE, *each) for each in removed] == [True] * 9 + [False] * 3


def test_put_back_obeys_only_a_timeout_that_the_program_has_set():
    async def scenario(cluster):
        *_, mail, seen = await open_queues(cluster)
        await seen.put_all("ab")
        async with mail.take_many(2) as (first, second):
            cut_off(cluster, 3)
            began, unlimited = cluster.now, mail.put_back(first)
            with pytest.raises(CommandTimeoutError) as raised:
                await mail.with_timeout(1).put_back(second)
            assert cluster.now - began == pytest.approx(1)
            assert await asyncio.gather(unlimited, raised.value.operation) == [True, True]
        assert [(each.item, each.attempts) for each in await seen.waiting()] == [("a", 0), ("b", 0)]

    simulate(scenario, 1, **STEADY)


@pytest.mark.parametrize(("is_cut_off", "expected"), [(True, ["a"]), (False, ["a", "b", "c"])])
def test_take_many_has_one_deadline_that_spares_a_healthy_cluster(is_cut_off, expected):
    async def scenario(cluster):
        *_, mail, seen = await open_queues(cluster)
        await seen.put_all("abc")
        seconds, began = 1 if is_cut_off else 3 * LATENCY, cluster.now
        if is_cut_off:
            cluster.later(2.5 * LATENCY, cut_off, cluster, 3)
        async with mail.take_many(5, timeout=seconds) as jobs:
            assert [job.item for job in jobs] == expected
            assert cluster.now - began < 1.01
        await asyncio.sleep(5)
        assert [each.attempts for each in await seen.waiting()] == [0] * (3 - len(expected))

    simulate(scenario, 1, **STEADY)
