"""Tests that the work for each block stays bounded as the state grows, because large tasks are done incrementally.

Clients must not observe partial progress. Work is measured in executed lines of Python, not in time.
"""

import asyncio
from random import Random
from typing import Any

import pytest

from copycat import PersistenceMode
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import (
    DistributedCache,
    DistributedMap,
    DistributedSet,
    cache,
    map_machine,
    watched_machine,
    watching,
)
from copycat.collections import set as set_
from copycat.collections.cache import PAGE
from copycat.collections.map_machine import KEYS, RANGE
from copycat.collections.watching import paginate
from copycat.coordination import DistributedLock, DistributedQueue
from copycat.coordination.queue_machine import LIST_DEAD
from copycat.coordination.wait_queue import ACQUIRE, RELEASE
from copycat.errors import LockTimeoutError
from copycat.io.serializer import encode_key
from copycat.raft.machine import timers
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.machine.timers import TIMERS_PER_BLOCK_MAX, IncrementalDeallocator
from copycat.raft.protocol.levels import Level
from copycat.resource import entries, entries_machine
from copycat.resource.entries import RESTORE_BATCH_SIZE, RESTORE_WINDOW_MS
from copycat.resource.entries_machine import MORE_TO_RESTORE, REMOVALS_PER_MS
from tests.resource.manager.effort import effort
from tests.support.replicas import Replicas, connect, local_client
from tests.support.waiting import turns

FEW, MANY = 2 * TIMERS_PER_BLOCK_MAX, 20 * TIMERS_PER_BLOCK_MAX
WATCHES = {DistributedMap: map_machine.WATCH, DistributedSet: set_.WATCH, DistributedCache: cache.WATCH}
KINDS = (DistributedMap, DistributedSet, DistributedCache, DistributedQueue)


async def fill(handle: Any, count: int, ttl: float | None = None, start: int = 0) -> None:
    """Give it so many entries."""
    for number in range(start, start + count):
        if isinstance(handle, (DistributedMap, DistributedCache)):
            await handle.put(number, number, ttl=ttl)
        elif isinstance(handle, DistributedSet):
            await handle.add(number, ttl=ttl)
        else:
            await handle.put(number, ttl=ttl, id=number)


async def some_with_entries_that_end(kind: Any, count: int, others: int = 0) -> tuple[Replicas, Any]:
    """One whose entries end at one moment, which has come, and no timer has fired yet."""
    replicas = Replicas(kind, DistributedLock)
    handle: Any = await (await connect(replicas)).create("x", kind)
    await fill(handle, count, ttl=10)
    await fill(handle, others, start=count)
    replicas.time += 10_000
    return replicas, handle


async def read_all(handle: Any) -> list[Any]:
    if isinstance(handle, DistributedSet):
        return [each async for each in handle.members()]
    if isinstance(handle, DistributedCache):
        return [each async for each in paginate(lambda after: handle.query(PAGE, b"", after, what="read"), iter)]
    return [each async for each in handle.items()]


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
async def test_mass_expiry_does_bounded_work_per_block(kind: Any) -> None:
    async def most(count: int) -> int:
        replicas, _ = await some_with_entries_that_end(kind, count)
        efforts = [effort(replicas.tick)]
        while replicas.replicas[0].executor.has_overdue_timers:
            efforts.append(effort(replicas.tick))
        assert len(efforts) == count // TIMERS_PER_BLOCK_MAX
        assert len(replicas.replicas[0].context.timers) == 0
        return max(efforts)

    assert await most(MANY) < 1.3 * await most(FEW)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
async def test_expired_entries_are_invisible_to_reads_before_removal(kind: Any) -> None:
    replicas, handle = await some_with_entries_that_end(kind, FEW, others=2)
    replicas.tick()
    assert replicas.replicas[0].executor.has_overdue_timers

    assert await handle.size() == 2
    if kind is DistributedQueue:
        async with handle.take(timeout=0) as job:
            assert job.item == FEW
        return
    assert len(await read_all(handle)) == (4 if kind is DistributedCache else 2)  # keys and values in turn
    last = FEW - 1  # which is the last one to be removed
    if kind is DistributedSet:
        assert not await handle.contains(last)
    else:
        assert await handle.get(last) is None
        assert await handle.get_many([last, FEW]) == {FEW: FEW}


@pytest.mark.long
async def test_expired_entries_are_invisible_to_commands_before_removal() -> None:
    replicas, users = await some_with_entries_that_end(DistributedMap, MANY)
    replicas.tick()
    last = iter(range(MANY - 1, 0, -1))

    assert await users.put(next(last), 0) is None
    assert await users.put_if_absent(next(last), 0) is None
    assert await users.remove(next(last)) is None
    assert await users.replace(next(last), 0) is None
    assert await users.add(next(last), 5) == 5
    assert not await users.touch(next(last), ttl=5)
    assert not await users.contains_key(next(last))
    assert not await users.contains_value(next(last))
    assert await users.size() == 3
    assert replicas.replicas[0].executor.has_overdue_timers
    replicas.advance(0)
    assert await users.size() == 3


@pytest.mark.long
async def test_id_of_expired_queue_item_is_reusable_before_removal() -> None:
    replicas, jobs = await some_with_entries_that_end(DistributedQueue, FEW)
    replicas.tick()

    assert await jobs.put("again", id=FEW - 1)
    assert await jobs.size() == 1
    replicas.advance(0)
    async with jobs.take(timeout=0) as job:
        assert job.item == "again"


@pytest.mark.long
async def test_take_does_constant_work_regardless_of_expired_backlog() -> None:
    async def taking(count: int) -> int:
        replicas, jobs = await some_with_entries_that_end(DistributedQueue, count, others=1)
        lines = effort(lambda: jobs.command(ACQUIRE, 1, 0, 0, 1, what="take"))
        assert [each.item for each in await jobs.taken()] == [count]
        assert replicas.replicas[0].executor.has_overdue_timers
        return lines

    assert await taking(MANY) < 1.3 * await taking(FEW)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "after"), [(DistributedAtomicValue, None), (DistributedCounter, 0)])
async def test_values_appear_expired_while_their_timers_are_backlogged(kind: Any, after: object) -> None:
    replicas = Replicas(kind, count=2)
    cc = await connect(replicas)
    handles: list[Any] = [await cc.create(f"{number}", kind) for number in range(TIMERS_PER_BLOCK_MAX + 3)]
    for handle in handles:
        await handle.set(5, ttl=10)
    replicas.time += 10_000

    replicas.tick()

    assert replicas.replicas[0].executor.has_overdue_timers
    assert [await handle.get() for handle in handles[-3:]] == [after] * 3
    if kind is DistributedCounter:
        assert await handles[-1].add(2) == 2
    else:
        assert await handles[-1].get_and_set(2) is None
    replicas.advance(0)
    assert await handles[-1].get() == 2


@pytest.mark.long
async def test_lock_timeout_is_not_delayed_by_expiry_backlog() -> None:
    replicas, _ = await some_with_entries_that_end(DistributedMap, MANY)
    cc = await connect(replicas)
    lock, mine = await cc.create("lock", DistributedLock), await cc.get("lock", DistributedLock)
    async with lock.hold():
        claim = mine.hold(timeout=1)._acquire()
        replicas.time += 2_000
        replicas.tick()
        with pytest.raises(LockTimeoutError):
            await claim
    assert replicas.replicas[0].executor.has_overdue_timers


@pytest.mark.long
async def test_member_joining_during_mass_expiry_stays_consistent() -> None:
    replicas, _ = await some_with_entries_that_end(DistributedMap, MANY)
    replicas.tick()
    joined = replicas.make()

    restore(joined.executor, capture(replicas.replicas[0].executor))
    replicas.replicas.append(joined)

    while replicas.replicas[0].executor.has_overdue_timers:
        replicas.tick()  # raises if they differ
        assert len(joined.context.timers) == len(replicas.replicas[0].context.timers)
    assert list(capture(joined.executor)) == list(capture(replicas.replicas[0].executor))


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("ttl", [None, 10])
@pytest.mark.parametrize("way", ["clear", "delete"])
async def test_clear_and_delete_take_constant_work(kind: Any, ttl: int | None, way: str) -> None:
    async def one(count: int) -> int:
        replicas = Replicas(kind)
        handle: Any = await (await connect(replicas)).create("x", kind)
        await fill(handle, count, ttl=ttl)
        taken = effort(lambda: getattr(handle, way)())  # a command is applied before its call returns
        if way == "clear":
            assert await handle.size() == 0
            await fill(handle, 2)
            assert await handle.size() == 2
        replicas.advance(10)
        return taken

    assert await one(MANY) <= await one(FEW) + 50


@pytest.mark.long
async def test_queue_clear_takes_constant_work_while_an_item_is_taken() -> None:
    async def one(count: int) -> int:
        jobs = await (await connect(Replicas(DistributedQueue))).create("jobs", DistributedQueue)
        await fill(jobs, count)
        async with jobs.take(timeout=0):
            taken = effort(jobs.clear)
            assert [each.item for each in await jobs.taken()] == [0]
        assert await jobs.size() == 0
        return taken

    assert await one(3_000) <= await one(300) + 50


# -- very many entries of one session ----------------------------------------------------------------------------------

RETURNS = {DistributedMap: map_machine.RESTORE_ENTRIES, DistributedSet: set_.RESTORE_ENTRIES}
each_with_sessions = pytest.mark.parametrize("kind", RETURNS)


def write(handle: Any, key: int, **options: Any) -> Any:
    return handle.add(key, **options) if isinstance(handle, DistributedSet) else handle.put(key, key, **options)


async def of_this_release(replicas: Replicas, kind: Any) -> tuple[Any, int]:
    """A handle of a new client that says what it knows, and its session."""
    cc = await connect(replicas)
    for replica in replicas.replicas:
        replica.executor.sessions.get(local_client(cc).session).raise_level(Level.TIMERS_IN_PARTS)  # type: ignore[union-attr]  # it is open
    return await cc.create("x", kind), local_client(cc).session


async def with_entries_of_a_session(kind: Any, count: int) -> tuple[Replicas, int, Any]:
    """The session that has them, and the handle of another."""
    replicas = Replicas(kind)
    (mine, session), (others, _) = [await of_this_release(replicas, kind) for _ in range(2)]
    await asyncio.gather(*(write(mine, number, mode=PersistenceMode.EPHEMERAL) for number in range(count)))
    return replicas, session, others


@pytest.mark.nightly_after(2)
@pytest.mark.long
@each_with_sessions
@pytest.mark.parametrize("is_lost", [False, True])
async def test_entries_of_ended_session_vanish_immediately_and_are_freed_incrementally(
    kind: Any, is_lost: bool
) -> None:
    async def most(count: int) -> int:
        replicas, session, others = await with_entries_of_a_session(kind, count)
        efforts = [effort(lambda: replicas.end(session, expired=is_lost))]
        assert (await others.size(), await read_all(others)) == (0, [])
        machine, waiting = replicas.replicas[0].machine(others._target), replicas.replicas[0].context.timers
        for _ in range(count // REMOVALS_PER_MS // 50):
            replicas.time += 50
            efforts.append(effort(replicas.tick))
        assert len(machine) == 0
        replicas.time += RESTORE_WINDOW_MS
        while waiting:
            replicas.time += 1
            efforts.append(effort(replicas.tick))
        assert list(machine.snapshot()) == []
        return max(efforts)

    assert await most(5_000) < 1.1 * await most(2_000)


@pytest.mark.nightly_after(2)
@pytest.mark.long
@each_with_sessions
@pytest.mark.parametrize("seconds", [0, 0.1, 10])
async def test_ephemeral_entries_are_restored_with_bounded_work_per_command(kind: Any, seconds: float) -> None:
    async def most(count: int) -> int:
        replicas, session, others = await with_entries_of_a_session(kind, count)
        replicas.end(session, expired=True)
        replicas.advance(seconds)
        asked: list[Any] = []
        efforts: list[int] = []
        while not asked or await asked[-1] == MORE_TO_RESTORE:
            efforts.append(effort(lambda: asked.append(others.command(RETURNS[kind], session, []))))
        replicas.advance(10)
        assert await others.size() == count
        return max(efforts)

    assert await most(4 * RESTORE_BATCH_SIZE) < 1.1 * await most(2 * RESTORE_BATCH_SIZE)


@pytest.mark.slow
@each_with_sessions
@pytest.mark.parametrize("level", [Level.SESSION_LEVEL_UPGRADES, Level.TIMERS_IN_PARTS])
async def test_all_ephemeral_entries_are_restored_for_clients_of_any_release(kind: Any, level: Level) -> None:
    replicas, count = Replicas(kind), 2 * RESTORE_BATCH_SIZE + 1
    cc = await connect(replicas)
    handle: Any = await cc.create("x", kind)
    await asyncio.gather(*(write(handle, number, mode=PersistenceMode.EPHEMERAL) for number in range(count)))
    client = local_client(cc)
    ask, client.returning.ask = client.returning.ask, lambda _: None  # type: ignore[method-assign,assignment]  # later
    client.expire()
    for session in replicas.replicas[0].executor.sessions:
        session.raise_level(level)

    ask(client.session)
    await turns(10 if level >= Level.TIMERS_IN_PARTS else 0)

    assert await handle.size() == count


async def what_users_see(kind: Any, seed: int) -> list[Any]:
    """The answers to calls of all sorts, while sessions with entries end, and members join."""
    chooser, replicas, seen, lost = Random(seed), Replicas(kind), list[Any](), list[int]()
    clients = [await of_this_release(replicas, kind) for _ in range(2)]
    for _ in range(400):
        place, key, chance = chooser.randrange(2), chooser.randrange(30), chooser.random()
        handle, session = clients[place]
        if chance < 0.55:
            mode = PersistenceMode.EPHEMERAL if chance < 0.5 else PersistenceMode.PERSISTENT
            seen.append(await write(handle, key, mode=mode, keep_ttl=False, ttl=chooser.choice((None, None, 0.004))))
        elif chance < 0.65:
            is_by_value = kind is DistributedMap and chance < 0.6
            seen.append(await (handle.remove(key, key) if is_by_value else handle.remove(key)))
        elif chance < 0.71:
            replicas.end(session, expired=chance < 0.7)
            lost.append(session)
            clients[place] = await of_this_release(replicas, kind)
        elif chance < 0.75 and lost:
            back = lost.pop(chooser.randrange(len(lost)))
            while await handle.command(RETURNS[kind], back, [encode_key(key)]) == MORE_TO_RESTORE:
                pass
        elif chance < 0.755:
            await handle.clear()
        elif chance < 0.8:
            replicas.replicas[1:] = [joined := replicas.make()]
            restore(joined.executor, capture(replicas.replicas[0].executor))
        else:
            replicas.time += 1
            replicas.tick()
        seen += await clients[0][0].size(), sorted(await read_all(clients[0][0]))
        first, *others = [list(capture(each.executor)) for each in replicas.replicas]
        assert others in ([], [first])
    return seen


@pytest.mark.nightly_after(2)
@pytest.mark.long
@each_with_sessions
@pytest.mark.parametrize("seed", [1, 2])
async def test_incremental_removal_and_restoration_is_invisible_to_clients(
    kind: Any, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    at_once = await what_users_see(kind, seed)
    for name, few in {"REMOVE_AT_ONCE_MAX": 2, "REMOVALS_PER_MS": 1, "RESTORE_BATCH_SIZE": 2}.items():
        monkeypatch.setattr(entries_machine, name, few)
    monkeypatch.setattr(entries, "RESTORE_BATCH_SIZE", 2)
    monkeypatch.setattr(timers, "TIMERS_PER_BLOCK_MAX", 1)

    assert await what_users_see(kind, seed) == at_once


@pytest.mark.long
@pytest.mark.parametrize("kind", [DistributedMap, DistributedSet, DistributedCache])
async def test_large_clear_sends_gap_instead_of_remove_events(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watched_machine, "HISTORY_CHANGES_MAX", 100)

    async def one(count: int) -> int:
        replicas, heard = Replicas(kind), list[str]()
        cc = await connect(replicas)
        handle: Any = await cc.create("x", kind)
        if kind is not DistributedCache:
            await handle.on_remove(lambda _: heard.append("removed"), on_gap=lambda: heard.append("gap"))
        await fill(handle, count)
        await handle.command(WATCHES[kind], b"")
        for session in replicas.replicas[0].executor.sessions:
            session.raise_level(Level.GAP_EVENTS)
        taken = effort(handle.clear)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert await handle.size() == 0
        assert heard == ([] if kind is DistributedCache else ["gap"] if count > 100 else ["removed"] * count)
        return taken

    await one(50)
    assert await one(3_000) <= await one(300) + 50


@pytest.mark.long
@pytest.mark.parametrize("is_ranged", [False, True])
async def test_first_page_after_many_removals_takes_bounded_work(
    is_ranged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watching, "PAGE_SCANNED_KEYS_MAX", 100)
    monkeypatch.setattr("copycat.collections.watched_machine.PRUNE_RADIUS_KEYS", 0)  # keep the gap

    async def one(count: int) -> int:
        users = await (await connect(Replicas(DistributedMap))).create("users", DistributedMap)
        await fill(users, count)
        order = {"reverse": False} if is_ranged else {}
        assert len([each async for each in users.keys(**order)]) == count
        for number in range(2 * count // 5):  # so few that the order is not made again
            await users.remove(number)
        page = (RANGE, b"", b"", b"", b"", False, KEYS) if is_ranged else (map_machine.PAGE, b"", b"", KEYS)
        taken = effort(lambda: users.query(*page, what="page"))
        assert sorted([each async for each in users.keys(**order)]) == list(range(2 * count // 5, count))
        return taken

    assert await one(3_000) <= await one(600) + 50


@pytest.mark.long
async def test_dead_letter_page_takes_bounded_work() -> None:
    async def one(count: int) -> int:
        replicas = Replicas(DistributedQueue)
        jobs = await (await connect(replicas)).create("jobs", DistributedQueue)
        await fill(jobs, count)
        for request in range(count):
            token, *_ = await jobs.command(ACQUIRE, request, 0, 0, 1)
            await jobs.command(RELEASE, token)
        listed = [each.item async for each in jobs.dead()]
        assert listed == list(range(count))
        return effort(lambda: jobs.query(LIST_DEAD, 0, what="dead"))

    assert await one(3_000) <= await one(1_000) + 50


def test_large_discarded_containers_are_freed_incrementally() -> None:
    remains = IncrementalDeallocator()
    left: tuple[dict[int, int], list[int]] = dict.fromkeys(range(25_000), 0), [0] * 15_000
    for each in left:
        remains.add(each)

    sizes = [sum(map(len, left))]
    while remains.free_some():
        sizes.append(sum(map(len, left)))

    assert sizes == [40_000, 30_000, 25_000, 15_000, 5_000]
    assert left == ({}, [])


async def test_cache_snapshot_preserves_lru_order() -> None:
    replicas = Replicas(DistributedCache)
    pages = await (await connect(replicas)).create("pages", DistributedCache)
    await fill(pages, 4)
    await pages.touch(0)
    await pages.put(1, 1)
    joined = replicas.make()
    restore(joined.executor, capture(replicas.replicas[0].executor))
    replicas.replicas = [joined]

    await pages.set_limit((await pages.figures()).used_bytes // 2)

    assert await pages.get_many(range(4)) == {0: 0, 1: 1}
