"""Tests of exceptions that user code raises under the async API.

An exception in a callback or job ends only that callback or job. An exception in a `with` body propagates to the
caller. The tests cover each place where Copycat calls user code, with each exception that Python treats as more than
the failure of one function.
"""

import asyncio
import logging
import signal
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from copycat import Copycat
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import (
    DistributedGroup,
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    DistributedTopic,
    HeldItem,
    hold_all,
)
from copycat.testing import Replicas, connect, local_client
from copycat.util.tasks import CallbackGuard
from tests.support.exceptions import ERRORS, RaisesOnce
from tests.support.waiting import turns

Place = Callable[[Copycat, RaisesOnce], Awaitable[None]]


# -- callbacks and jobs ------------------------------------------------------------------------------------------------


def listener(kind: Any, listen: str, change: Callable[[Any, int], Awaitable[object]], **options: str) -> Place:
    """A place that is called with each change. options: what is called there, too."""

    async def hear_twice(cc: Copycat, trip: RaisesOnce) -> None:
        shared = await cc.create("shared", kind)
        others: list[Any] = []
        await getattr(shared, listen)(trip)
        await getattr(shared, listen)(others.append)
        for number in (1, 2):
            await change(shared, number)
            await turns()
        assert (len(trip.calls), len(others)) == (2, 2)

    return hear_twice


async def put_twice(users: DistributedMap[str, int], number: int) -> None:
    await users.put(str(number), 0)
    await users.put(str(number), 1)


async def set_aside(jobs: DistributedQueue[int], number: int) -> None:
    await jobs.put(number)
    async with jobs.take(attempts=1) as job:
        await jobs.put_back(job, counts=True)


async def listen_as_a_coroutine(cc: Copycat, trip: RaisesOnce) -> None:
    news = await cc.create("news", DistributedTopic[int])
    await news.on_message(trip.wait)
    for number in (1, 2):
        await news.publish(number)
        await turns()
    assert len(trip.calls) == 2


def mirror(kind: Any, change: Callable[[Any, int], Awaitable[object]], read: Callable[[Any], int]) -> Place:
    async def follow(cc: Copycat, trip: RaisesOnce) -> None:
        shared = await cc.create("shared", kind)
        async with shared.mirror(on_change=trip) as local:
            for number in (1, 2):
                await change(shared, number)
                await local.reached()
            assert (read(local), len(trip.calls)) == (2, 2)

    return follow


async def hear_of_a_gap(cc: Copycat, trip: RaisesOnce) -> None:
    news = await cc.create("news", DistributedTopic[int])
    await news.on_message(lambda _: None, on_gap=trip)
    for _ in (1, 2):
        local_client(cc).expire()
        await turns()
    assert len(trip.calls) == 2


async def hear_of_states(cc: Copycat, trip: RaisesOnce) -> None:
    cc.on_state_change(trip)
    local_client(cc).suspend()
    local_client(cc).resume()
    assert len(trip.calls) == 2


async def run_jobs(cc: Copycat, trip: RaisesOnce) -> None:
    jobs = await cc.create("jobs", DistributedQueue[int])
    await jobs.put_all(range(4))
    worker = asyncio.ensure_future(jobs.run(trip.wait, attempts=1))
    await turns(100)
    assert not worker.done()
    assert [job.item for (job,) in trip.calls] == [0, 1, 2, 3]
    assert [(dead.item, dead.attempts) async for dead in jobs.dead()] == [(0, 1)]
    worker.cancel()
    with pytest.raises(asyncio.CancelledError):  # a real one
        await worker


async def keep_a_leader(cc: Copycat, trip: RaisesOnce) -> None:
    election = await cc.create("election", DistributedLeaderElection)
    keeping = asyncio.ensure_future(election.keep(trip.wait))
    await turns()
    assert (keeping.done(), len(trip.calls)) == (False, 1)
    assert await election.epoch() == 0  # it has resigned, to run for election later
    keeping.cancel()
    with pytest.raises(asyncio.CancelledError):
        await keeping


def elected(*, waits: bool) -> Place:
    async def listen(cc: Copycat, trip: RaisesOnce) -> None:
        election = await cc.create("election", DistributedLeaderElection)
        others: list[int] = []
        await asyncio.gather(election.on_election(trip.wait if waits else trip), election.on_election(others.append))
        await turns()
        assert (len(trip.calls), len(others)) == (1, 1)
        assert await election.epoch() == 0

    return listen


async def hear_that_a_leadership_is_over(cc: Copycat, trip: RaisesOnce) -> None:
    election = await cc.create("election", DistributedLeaderElection)
    await election.on_election(lambda _: None, on_lost=trip)
    for _ in (1, 2):
        await turns()
        await election.resign()
    await turns()
    assert len(trip.calls) == 2


CALLBACKS: dict[str, Place] = {
    "map.on_add": listener(DistributedMap[str, int], "on_add", lambda users, n: users.put(str(n), n)),
    "map.on_update": listener(DistributedMap[str, int], "on_update", put_twice),
    "set.on_add": listener(DistributedSet[int], "on_add", lambda tags, n: tags.add(n)),
    "topic.on_message": listener(DistributedTopic[int], "on_message", lambda news, n: news.publish(n)),
    "topic.on_message, as a coroutine": listen_as_a_coroutine,
    "on_gap": hear_of_a_gap,
    "value.on_change": listener(DistributedAtomicValue[int], "on_change", lambda value, n: value.set(n)),
    "counter.on_change": listener(DistributedCounter, "on_change", lambda counter, n: counter.add(n)),
    "map.mirror": mirror(DistributedMap[str, int], lambda users, n: users.put("ann", n), lambda local: local["ann"]),
    "set.mirror": mirror(DistributedSet[int], lambda tags, n: tags.add(n), len),
    "value.mirror": mirror(DistributedAtomicValue[int], lambda value, n: value.set(n), lambda local: local.value),
    "queue.on_dead": listener(DistributedQueue[int], "on_dead", set_aside),
    "on_state_change": hear_of_states,
    "queue.run": run_jobs,
    "election.keep": keep_a_leader,
    "election.on_election": elected(waits=False),
    "election.on_election, as a coroutine": elected(waits=True),
    "election.on_election(on_lost=)": hear_that_a_leadership_is_over,
}


def run(place: Place, trip: RaisesOnce) -> None:
    async def live() -> None:
        async with await connect(Replicas(*KINDS, count=1)) as cc:
            await place(cc, trip)

    asyncio.run(live())  # where Ctrl-C cancels, so that a KeyboardInterrupt is the function's


KINDS = (
    *(DistributedMap, DistributedSet, DistributedCache, DistributedAtomicValue, DistributedCounter),
    *(DistributedLock, DistributedLocks, DistributedReadWriteLock, DistributedSemaphore, DistributedLeaderElection),
    *(DistributedQueue, DistributedTopic),
)


@pytest.mark.long
@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize("place", CALLBACKS)
def test_exception_in_callback_or_job_is_contained_and_logged_once(
    place: str, error: str, caplog: pytest.LogCaptureFixture
) -> None:
    trip = RaisesOnce(ERRORS[error]())

    run(CALLBACKS[place], trip)

    told = [record for record in caplog.records if record.levelno >= logging.ERROR and record.exc_info]
    assert type(trip.error).__name__ in caplog.text
    assert len(told) == 1


# -- bodies, and functions of calls ------------------------------------------------------------------------------------


def body(kind: Any, enter: Callable[[Any], Any], prepare: Callable[[Any], Any] | None = None) -> Place:
    """The body of a scope, which another may enter afterwards."""

    async def enter_twice(cc: Copycat, trip: RaisesOnce) -> None:
        shared = await cc.create("shared", kind)
        if prepare is not None:
            await prepare(shared)
        raised: BaseException | None = None
        try:
            async with enter(shared) as held:
                trip(held)
        except BaseException as error:
            raised = error
        assert raised is trip.error
        async with enter(shared) as held:
            trip(held)

    return enter_twice


def call(kind: Any, make: Callable[[Any, RaisesOnce], Awaitable[object]]) -> Place:
    """A call that is given a function, and works the next time."""

    async def call_twice(cc: Copycat, trip: RaisesOnce) -> None:
        shared = await cc.create("shared", kind)
        raised: BaseException | None = None
        try:
            await make(shared, trip)
        except BaseException as error:
            raised = error
        assert trip.is_reached_by(raised)
        await asyncio.wait_for(make(shared, trip), 1)

    return call_twice


async def transact(cc: Copycat, trip: RaisesOnce) -> None:
    stock = await cc.create("stock", DistributedMap[str, int])

    async def sell(t: Any) -> None:
        t.use(stock).put("apples", 1)
        await trip.wait()

    raised: BaseException | None = None
    try:
        await cc.transaction(sell)
    except BaseException as error:
        raised = error
    assert trip.is_reached_by(raised)
    assert await stock.get("apples") is None
    await cc.transaction(sell)
    assert await stock.get("apples") == 1


async def afterwards(change: Callable[[], Awaitable[object]]) -> None:
    """Change something when others wait for that."""
    await turns()
    await change()


async def wait_for_a_change(shared: Any, trip: RaisesOnce) -> None:
    """The condition is asked about a change, and not by the caller."""
    change = shared.set if isinstance(shared, DistributedAtomicValue) else shared.add
    changing = asyncio.ensure_future(afterwards(lambda: change(1)))
    await shared.wait_for(lambda found: bool(found) and trip(found))
    await changing


async def wait_in_a_mirror(users: DistributedMap[str, int], trip: RaisesOnce) -> None:
    async with users.mirror() as local:
        changing = asyncio.ensure_future(afterwards(lambda: users.put("ann", 1)))
        await local.wait_for(lambda found: bool(found) and trip(found))
        await changing


async def wait_in_a_team(group: DistributedGroup[str], trip: RaisesOnce) -> None:
    async with group.join("w1") as team:
        await team.wait_for(trip)


CALLERS: dict[str, Place] = {
    "lock.hold": body(DistributedLock, lambda lock: lock.hold(timeout=0)),
    "locks.hold": body(DistributedLocks[int], lambda locks: locks.hold(7, timeout=0)),
    "rules.write": body(DistributedReadWriteLock, lambda rules: rules.write(timeout=0)),
    "semaphore.hold": body(DistributedSemaphore, lambda gpus: gpus.hold(limit=1, timeout=0)),
    "hold_all": body(DistributedLocks[int], lambda locks: hold_all(locks.hold(1), locks.hold(2), timeout=1)),
    "election.lead": body(DistributedLeaderElection, lambda election: election.lead(timeout=0)),
    "queue.take": body(DistributedQueue[int], lambda jobs: jobs.take(timeout=0), lambda jobs: jobs.put_all([1, 2])),
    "queue.take_many": body(
        DistributedQueue[int], lambda jobs: jobs.take_many(1, timeout=0), lambda jobs: jobs.put_all([1, 2])
    ),
    "group.join": body(DistributedGroup[str], lambda workers: workers.join("w1")),
    "map.watch": body(DistributedMap[str, int], lambda users: users.watch()),
    "map.mirror": body(DistributedMap[str, int], lambda users: users.mirror()),
    "election.run": call(DistributedLeaderElection, lambda election, trip: election.run(trip.wait)),
    "value.update": call(DistributedAtomicValue[int], lambda value, trip: value.update(trip)),
    "map.update": call(DistributedMap[str, int], lambda users, trip: users.update("ann", trip)),
    "transaction": transact,
    "value.wait_for": call(DistributedAtomicValue[int], lambda value, trip: value.wait_for(trip)),
    "value.wait_for, a change": call(DistributedAtomicValue[int], wait_for_a_change),
    "counter.wait_for, a change": call(DistributedCounter, wait_for_a_change),
    "mirror.wait_for": call(DistributedMap[str, int], wait_in_a_mirror),
    "team.wait_for": call(DistributedGroup[str], wait_in_a_team),
}


@pytest.mark.slow
@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize("place", CALLERS)
def test_exception_in_scope_body_or_user_function_propagates_to_caller(place: str, error: str) -> None:
    trip = RaisesOnce(ERRORS[error]())

    run(CALLERS[place], trip)

    assert len(trip.calls) > 1


@pytest.fixture
def ctrl_c() -> None:
    """As in a new process: a server that ran in this one may have left its handler behind."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.mark.usefixtures("ctrl_c")
def test_callback_wrapper_lets_ctrl_c_and_cancellation_propagate() -> None:
    """Python can raise `KeyboardInterrupt` anywhere in the main thread."""
    with pytest.raises(KeyboardInterrupt), CallbackGuard():
        signal.raise_signal(signal.SIGINT)

    async def listen() -> None:
        with CallbackGuard():
            await asyncio.get_running_loop().create_future()

    async def cancel() -> None:
        listening = asyncio.ensure_future(listen())
        await turns()
        listening.cancel()
        await asyncio.wait([listening])
        assert listening.cancelled()

    asyncio.run(cancel())


@pytest.mark.usefixtures("ctrl_c")
def test_ctrl_c_cancels_running_queue_job_and_exits_program() -> None:
    done: list[str] = []

    async def do(job: HeldItem[int]) -> None:
        try:
            signal.raise_signal(signal.SIGINT)
            await asyncio.get_running_loop().create_future()
        finally:
            done.append("cancelled")

    async def live() -> None:
        async with await connect(Replicas(DistributedQueue)) as cc:
            jobs = await cc.create("jobs", DistributedQueue[int])
            await jobs.put(1)
            await jobs.run(do)

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(live())
    assert done == ["cancelled"]
