"""Tests that cancelling a task at any await of a coordination resource leaks nothing.

Each program runs in a task that is cancelled at its first await. The program is then restarted and cancelled at its
second await, and so on, until it completes without being cancelled. The cancellation arrives in one of these ways:
while the task waits; after the awaited result has arrived but before the task resumes; while the task waits and again
during its cleanup; or just after its handle was closed or its session ended. After each run, there must be no holder,
waiter or listener, and the handles must retain no state.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from copycat import REMOVE
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedMap, DistributedSet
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
    Term,
    hold_all,
)
from copycat.coordination.claims import LockRequester
from copycat.coordination.wait_queue import ExclusiveLockMachine
from copycat.errors import IndeterminateError, SessionError
from tests.coordination.cancellation import CancelAtAwait
from tests.support.claims import PATH, client, machine
from tests.support.replicas import Replicas, connect
from tests.support.waiting import TURNS, turns

WAYS = ["waiting", "gone on", "twice", "after closing", "after the session"]
Program = Callable[[Any], Coroutine[Any, Any, Any]]


# -- programs ----------------------------------------------------------------------------------------------------------


async def locks_and_unlocks(lock: DistributedLock) -> None:
    await lock.lock()
    try:
        await asyncio.sleep(0)
    finally:
        await lock.unlock()


async def locks_for_a_while(lock: DistributedLock) -> None:
    token = await lock.lock(timeout=100)
    try:
        await asyncio.sleep(0)
    finally:
        await lock.unlock(token)


async def tries_to_lock(lock: DistributedLock) -> None:
    if await lock.try_lock(timeout=100) is not None:
        await lock.unlock()


async def locks_within_a_timeout(lock: DistributedLock) -> None:
    async with asyncio.timeout(100):
        await lock.lock()
    await lock.unlock()


async def holds(lock: DistributedLock) -> None:
    async with lock.hold(timeout=100) as held:
        await asyncio.sleep(0)
        held.check()
        await lock.is_locked()


async def holds_and_raises(lock: DistributedLock) -> None:
    try:
        async with lock.hold():
            await asyncio.sleep(0)
            raise KeyError("of the body")
    except KeyError:
        pass


async def holds_and_closes(lock: DistributedLock) -> None:
    twin = lock.with_timeout(5)
    async with twin.hold():
        await twin.close()
        await asyncio.sleep(0)


async def holds_permits(gpus: DistributedSemaphore) -> None:
    async with gpus.hold(limit=2, permits=2, timeout=100):
        await asyncio.sleep(0)
        await gpus.in_use()


async def holds_several(accounts: DistributedLocks[str]) -> None:
    async with hold_all(accounts.hold("bob"), accounts.hold("ann", lease=100), timeout=100):
        await asyncio.sleep(0)
        await accounts.is_locked("bob")


async def puts_and_takes(jobs: DistributedQueue[int]) -> None:
    await jobs.put(1)
    async with jobs.take(lease=100, attempts=100, timeout=100):
        await asyncio.sleep(0)
    await jobs.size()


async def takes_several(jobs: DistributedQueue[int]) -> None:
    await jobs.put_all([1, 2])
    async with jobs.take_many(3, lease=100, attempts=100, timeout=100):
        await asyncio.sleep(0)


async def puts_and_gets(jobs: DistributedQueue[int]) -> None:
    await jobs.put(1)
    await jobs.get(timeout=100)


async def does_every_item(jobs: DistributedQueue[int]) -> None:
    await _does_every_item(jobs)


async def does_every_item_of_two_queues(jobs: DistributedQueue[int]) -> None:
    await _does_every_item(jobs, then=[jobs])


async def _does_every_item(jobs: DistributedQueue[int], **options: Any) -> None:
    await jobs.put(1)
    is_done = asyncio.Event()

    async def function(job: HeldItem[int]) -> None:
        await asyncio.sleep(0)
        is_done.set()

    running = asyncio.ensure_future(jobs.run(function, at_once=2, **options))
    try:
        await is_done.wait()
    finally:
        running.cancel()
        await asyncio.wait([running])


async def reads_and_writes(rules: DistributedReadWriteLock) -> None:
    async with rules.read(timeout=100):
        await asyncio.sleep(0)
    async with rules.write(timeout=100):
        await rules.is_locked()


async def leads(election: DistributedLeaderElection) -> None:
    async with election.lead() as term:
        await election.is_leader(term.epoch)
        await asyncio.sleep(0)


async def runs(election: DistributedLeaderElection) -> None:
    async def function(term: Term) -> int:
        await asyncio.sleep(0)
        return await election.epoch()

    await election.run(function)


async def runs_and_resigns(election: DistributedLeaderElection) -> None:
    async def function(term: Term) -> None:
        await asyncio.sleep(0)
        await election.resign(term.epoch)
        await asyncio.sleep(0)

    await election.run(function)


async def stands_as_a_listener(election: DistributedLeaderElection) -> None:
    elected = asyncio.Event()
    with await election.on_election(lambda epoch: elected.set()):
        await elected.wait()
        await election.epoch()


async def listens_and_publishes(topic: DistributedTopic[str]) -> None:
    heard = asyncio.Event()
    with await topic.on_message(lambda message: heard.set()):
        await topic.publish("one")
        await heard.wait()


async def iterates(topic: DistributedTopic[str]) -> None:
    async for message in topic.messages():
        await asyncio.sleep(0)
        if message == "the last":
            break


async def uses_a_map(users: DistributedMap[str, int]) -> None:
    await users.put("ann", 41)
    await users.get("ann")
    await users.remove("ann")


async def listens_to_a_map(users: DistributedMap[str, int]) -> None:
    removed = asyncio.Event()
    with await users.on_add(print), await users.on_remove(lambda change: removed.set(), key="ann"):
        await users.update("ann", lambda age: (age or 0) + 1)
        await users.update("ann", lambda age: REMOVE)
        await removed.wait()


async def iterates_over_a_map(users: DistributedMap[str, int]) -> None:
    await users.put("ann", 41)
    async for key in users.keys():
        await users.remove(key)


async def mirrors_a_map(users: DistributedMap[str, int]) -> None:
    async with users.mirror() as local:
        await local.reached()
        await users.put("ann", 41)
        await local.wait_for(lambda there: "ann" in there)


async def joins(workers: DistributedGroup[str]) -> None:
    async with workers.join("w1", "here") as team:
        await team.reached()
        await team.wait_for(lambda members: "w1" in members)


async def listens_to_a_set(users: DistributedSet[str]) -> None:
    removed = asyncio.Event()
    with await users.on_add(print), await users.on_remove(lambda member: removed.set()):
        await users.add("ann")
        async for member in users.members():
            await users.remove(member)
        await removed.wait()


async def listens_to_a_value(value: DistributedAtomicValue[int]) -> None:
    changed = asyncio.Event()
    with await value.on_change(lambda change: changed.set()):
        await value.update(lambda n: (n or 0) + 1)
        await changed.wait()


async def waits_for_a_counter(counter: DistributedCounter) -> None:
    waiting = asyncio.ensure_future(counter.wait_for(lambda number: number > 1))
    try:
        await counter.add(2)
        await waiting
    finally:
        waiting.cancel()


PROGRAMS: list[tuple[Any, Program]] = [
    *[
        (DistributedLock, each)
        for each in (
            locks_and_unlocks,
            locks_for_a_while,
            tries_to_lock,
            locks_within_a_timeout,
            holds,
            holds_and_raises,
            holds_and_closes,
        )
    ],
    (DistributedSemaphore, holds_permits),
    (DistributedReadWriteLock, reads_and_writes),
    *[(DistributedQueue, each) for each in (puts_and_takes, takes_several, puts_and_gets)],
    *[(DistributedQueue, each) for each in (does_every_item, does_every_item_of_two_queues)],
    (DistributedLocks, holds_several),
    *[(DistributedLeaderElection, each) for each in (leads, runs, runs_and_resigns, stands_as_a_listener)],
    *[(DistributedTopic, each) for each in (listens_and_publishes, iterates)],
    *[(DistributedMap, each) for each in (uses_a_map, listens_to_a_map, iterates_over_a_map, mirrors_a_map)],
    (DistributedGroup, joins),
    (DistributedSet, listens_to_a_set),
    (DistributedAtomicValue, listens_to_a_value),
    (DistributedCounter, waits_for_a_counter),
]


# -- cancellation at each await ----------------------------------------------------------------------------------------


async def cancel_at(kind: Any, program: Program, at: int, way: str, is_busy: bool) -> bool:
    """Run it once, cancelled at one place; returns whether it came there."""
    replicas = Replicas(kind)
    handle, other = [await (await connect(replicas)).create(PATH, kind) for _ in range(2)]
    loop = asyncio.get_running_loop()
    neighbour = loop.create_task(neighbours(other, is_busy))
    await asyncio.sleep(0)  # the neighbour has asked first
    closing: list[asyncio.Task[None]] = []
    before = {
        "after closing": lambda: closing.append(loop.create_task(handle.close())),
        "after the session": client(handle).expire,
    }
    canceller = CancelAtAwait(program(handle), at, way, before.get(way, lambda: None))
    task = loop.create_task(awaited(canceller))
    done, _ = await asyncio.wait([task], timeout=20)
    assert done, "it waits for ever"
    await asyncio.gather(neighbour, *closing)
    await turns()
    if canceller.reached:
        ends = (SessionError, IndeterminateError) if way in before else ()
        assert task.cancelled() or task.exception() is None or isinstance(task.exception(), ends)
    else:
        task.result()
    assert_nothing_is_left_behind(replicas, handle)
    assert not await is_taken(other)
    return canceller.reached


async def neighbours(other: Any, is_busy: bool) -> None:
    """What somebody else does meanwhile: holds for some turns, or publishes now and then."""
    if isinstance(other, DistributedLock) and is_busy:
        async with other.hold():
            await turns(8)
    elif isinstance(other, DistributedLocks) and is_busy:
        async with other.hold("bob"):
            await turns(8)
    elif isinstance(other, DistributedSemaphore) and is_busy:
        async with other.hold(limit=2):
            await turns(8)
    elif isinstance(other, DistributedLeaderElection) and is_busy:
        async with other.lead():
            await turns(8)
    elif isinstance(other, DistributedTopic):
        for message in ["one"] * 3 + ["the last"] * TURNS:
            await turns(2)
            await other.publish(message)


async def is_taken(other: Any) -> bool:
    """Whether another process would have to wait for any of it."""
    match other:
        case DistributedLocks():
            return await other.is_locked("ann") or await other.is_locked("bob")
        case DistributedSemaphore():
            return await other.in_use() > 0
        case DistributedLock() | DistributedReadWriteLock():
            return await other.is_locked()
        case _:
            return False


def assert_nothing_is_left_behind(replicas: Replicas, handle: Any) -> None:
    """No client holds, waits or listens, as a snapshot of the state would say, and the handle remembers nothing."""
    state, is_watched = list(machine(replicas).snapshot()), False
    if isinstance(machine(replicas), ExclusiveLockMachine):
        assert state[1:] == [None]  # no holder, and no line
    elif isinstance(handle, DistributedTopic):
        assert state == []
    else:
        parts = {name for name, _ in state}
        assert parts.isdisjoint({"audience", "lifetimes", "returning", "held", "line", "dead"})
        assert not (isinstance(handle, DistributedGroup) and "entries" in parts)
        is_watched = "history" in parts and not isinstance(handle, DistributedQueue)  # which is kept for a day
    assert len(timers(replicas)) == is_watched
    if isinstance(handle, LockRequester):
        assert (handle._pending_requests, handle._grants) == ({}, {})
    members = handle._members if isinstance(handle, DistributedGroup) else handle
    assert (members._subscriptions, len(handle._callbacks)) == ({}, 0)
    if isinstance(handle, DistributedLeaderElection):
        assert (len(handle._candidacy._election_listeners), handle._candidacy._request) == (0, None)


def timers(replicas: Replicas) -> list[str]:
    """What timers call, but for those that forget what went with a lost session."""
    running, _ = replicas.replicas[0].context.timers.capture_pending()
    return [timer.method for timer in running if timer.method != "_forget"]


async def awaited(canceller: CancelAtAwait) -> Any:
    return await canceller


@pytest.mark.long
@pytest.mark.parametrize("is_busy", [False, True], ids=["free", "busy"])
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("kind", "program"), PROGRAMS, ids=lambda each: getattr(each, "__name__", ""))
async def test_cancellation_at_any_await_leaks_no_claims_or_listeners(
    kind: Any, program: Program, way: str, is_busy: bool
) -> None:
    places = 0
    while await cancel_at(kind, program, places, way, is_busy):
        places += 1

    assert places >= 2  # to wait for, and to give back


# -- closing that is cancelled -----------------------------------------------------------------------------------------


async def goes_on_for_a_moment(*_: Any) -> None:
    """Work that is not ended at once."""
    try:
        await asyncio.get_running_loop().create_future()
    finally:
        await turns(5)


async def keeps_a_lock(lock: DistributedLock) -> None:
    async with lock.hold():
        await goes_on_for_a_moment()


async def keeps_leading(election: DistributedLeaderElection) -> None:
    """Also by a listener, whose work closing waits for."""
    await election.on_election(goes_on_for_a_moment)
    async with election.lead():
        await goes_on_for_a_moment()


async def keeps_items(jobs: DistributedQueue[int]) -> None:
    await jobs.put(1)
    await jobs.run(goes_on_for_a_moment, at_once=2)


async def keeps_listening(topic: DistributedTopic[str]) -> None:
    await topic.on_message(goes_on_for_a_moment)
    await topic.publish("one")
    await goes_on_for_a_moment()


@pytest.mark.parametrize("way", ["waiting", "gone on", "twice"])
@pytest.mark.parametrize(
    ("kind", "work"),
    [
        (DistributedLock, keeps_a_lock),
        (DistributedLeaderElection, keeps_leading),
        (DistributedQueue, keeps_items),
        (DistributedTopic, keeps_listening),
    ],
    ids=lambda each: each.__name__,
)
async def test_handle_is_closed_even_if_close_is_cancelled(kind: Any, work: Program, way: str) -> None:
    place, is_reached = 0, True
    while is_reached:
        replicas = Replicas(kind)
        handle = await (await connect(replicas)).create(PATH, kind)
        working = asyncio.ensure_future(work(handle))
        await turns()
        canceller = CancelAtAwait(handle.close(), place, way)
        await asyncio.wait([asyncio.ensure_future(awaited(canceller))])
        await turns()

        assert handle.is_closed
        assert_nothing_is_left_behind(replicas, handle)
        working.cancel()
        await asyncio.wait([working])
        is_reached = canceller.reached
        place += 1
    assert place > 1
