"""Tests that a grant which the program has received stays held, for each kind of grant and each way to receive it."""

import asyncio
import gc
import weakref
from contextlib import suppress

import pytest

from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    DistributedTopic,
    hold_all,
)
from copycat.errors import LockTimeoutError
from tests.support.claims import handles
from tests.support.replicas import Replicas
from tests.support.waiting import turns

# -- ways to receive a result ------------------------------------------------------------------------------------------


async def by_await(request):
    await request


async def by_gather(request):
    await asyncio.gather(request, asyncio.sleep(0))


async def by_await_after_failed_gather(request):
    async def fail():
        raise KeyError

    with suppress(KeyError):
        await asyncio.gather(request, fail())
    await request


async def by_wait(request):
    await asyncio.wait([request])


async def by_wait_for(request):
    await asyncio.wait_for(request, 600)


async def by_wait_for_without_limit(request):
    await asyncio.wait_for(request, None)


async def by_shield(request):
    await asyncio.shield(request)


async def by_as_completed(request):
    for each in asyncio.as_completed([request]):
        await each


async def by_callback(request):
    called = asyncio.Event()
    request.add_done_callback(lambda _: called.set())
    await called.wait()


async def by_result(request):
    while not request.done():
        await turns(1)
    request.result()


async def by_await_and_then_cancel(request):
    await request
    request.cancel()


async def by_first_of_two_tasks(request):
    second = asyncio.create_task(by_await(request))
    await request
    second.cancel()
    await asyncio.wait([second])


WAYS = [
    *(by_await, by_gather, by_await_after_failed_gather, by_wait, by_wait_for, by_wait_for_without_limit, by_shield),
    *(by_as_completed, by_callback, by_result, by_await_and_then_cancel, by_first_of_two_tasks),
]

# -- things to hold ----------------------------------------------------------------------------------------------------

RIVAL_SCOPES = {
    DistributedLock: lambda lock: lock.hold(timeout=0),
    DistributedLocks: lambda locks: locks.hold("key", timeout=0),
    DistributedReadWriteLock: lambda lock: lock.write(timeout=0),
    DistributedSemaphore: lambda permits: permits.hold(limit=1, timeout=0),
    DistributedLeaderElection: lambda election: election.lead(timeout=0),
    DistributedQueue: lambda queue: queue.take(timeout=0),
}
CHANGES = {
    DistributedTopic: lambda topic: topic.publish(1),
    DistributedMap: lambda entries: entries.put("key", 1),
    DistributedSet: lambda members: members.add(1),
    DistributedAtomicValue: lambda value: value.set(1),
    DistributedCounter: lambda counter: counter.add(1),
}
GRANTS = {
    "lock": (DistributedLock, lambda lock, _: lock.lock()),
    "lock with timeout": (DistributedLock, lambda lock, _: lock.lock(timeout=600)),
    "try_lock": (DistributedLock, lambda lock, _: lock.try_lock()),
    "hold": (DistributedLock, lambda lock, _: lock.hold().__aenter__()),
    "keyed lock": (DistributedLocks, lambda locks, _: locks.lock("key")),
    "keyed try_lock": (DistributedLocks, lambda locks, _: locks.try_lock("key")),
    "keyed hold": (DistributedLocks, lambda locks, _: locks.hold("key").__aenter__()),
    "hold_all": (DistributedLocks, lambda locks, _: hold_all(locks.hold("a"), locks.hold("key")).__aenter__()),
    "read lock": (DistributedReadWriteLock, lambda lock, _: lock.read().__aenter__()),
    "write lock": (DistributedReadWriteLock, lambda lock, _: lock.write().__aenter__()),
    "permit": (DistributedSemaphore, lambda permits, _: permits.hold(limit=1).__aenter__()),
    "leadership": (DistributedLeaderElection, lambda election, _: election.lead().__aenter__()),
    "on_election": (DistributedLeaderElection, DistributedLeaderElection.on_election),
    "item": (DistributedQueue, lambda queue, _: queue.take().__aenter__()),
    "items": (DistributedQueue, lambda queue, _: queue.take_many(2).__aenter__()),
    "topic listener": (DistributedTopic, DistributedTopic.on_message),
    "map listener": (DistributedMap, DistributedMap.on_add),
    "set listener": (DistributedSet, DistributedSet.on_add),
    "value listener": (DistributedAtomicValue, DistributedAtomicValue.on_change),
    "counter listener": (DistributedCounter, DistributedCounter.on_change),
}


async def is_held_by_another(rival, events):
    if type(rival) in CHANGES:
        await CHANGES[type(rival)](rival)
        await turns()
        return bool(events)
    with suppress(LockTimeoutError):
        async with RIVAL_SCOPES[type(rival)](rival):
            return False
    return True


async def stays_held(name, receive, moment):
    kind, start = GRANTS[name]
    handle, rival = await handles(Replicas(kind, count=1), kind, 2)
    events = []
    if kind is DistributedQueue:
        await rival.put("item")
    request = asyncio.ensure_future(start(handle, events.append))
    while moment == "late" and not request.done():
        await turns(1)
    await receive(request)
    # A scope keeps the task that entered it, and that task has no finalizer which could release anything.
    remaining = weakref.WeakSet([] if isinstance(request, asyncio.Task) else [request])
    del request, handle
    await turns(3)
    for generation in range(3):
        if remaining:
            gc.collect(generation)
    assert not remaining
    await turns(5)
    return await is_held_by_another(rival, events)


@pytest.mark.slow
@pytest.mark.parametrize("name", GRANTS)
async def test_received_grant_stays_held_after_its_future_is_freed(name, caplog):
    cells = [(receive, moment) for receive in WAYS for moment in ("at once", "late")]
    lost = [f"{receive.__name__} {moment}" for receive, moment in cells if not await stays_held(name, receive, moment)]

    assert not lost, f"lost in {len(lost)} of {len(cells)} cells: {lost}"
    assert not caplog.records


@pytest.mark.parametrize("name", ["lock", "keyed try_lock", "on_election", "topic listener"])
async def test_grant_that_cancellation_has_released_cannot_be_received(name):
    kind, start = GRANTS[name]
    handle, rival = await handles(Replicas(kind), kind, 2)
    events = []
    request = start(handle, events.append)
    await turns()

    assert request.done()
    assert request.cancel()
    assert request.cancelled()
    for receive in (by_await, by_gather, by_wait_for, by_shield, by_as_completed, by_result):
        with pytest.raises(asyncio.CancelledError):
            await receive(request)
    await turns()
    assert not await is_held_by_another(rival, events)
