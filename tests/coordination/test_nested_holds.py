"""Requests for a read-write lock or a semaphore from inside one of its own blocks. None of them hangs in silence."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any

import pytest

from copycat import blocking
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedReadWriteLock, DistributedSemaphore, hold_all
from copycat.errors import LockLostError, UsageError
from tests.support.claims import PATH, client, machine
from tests.support.replicas import Replicas, connect
from tests.support.virtual_time import virtual
from tests.support.waiting import block_until


class Rules:
    """A reader's handle, and a writer in another process."""

    async def open(self) -> "Rules":
        self.replicas = Replicas(DistributedReadWriteLock, DistributedLock, DistributedMap)
        self.cc = await connect(self.replicas)
        self.own = await self.cc.create(PATH, DistributedReadWriteLock)
        self.other = await connect(self.replicas)
        self.theirs = await self.other.create(PATH, DistributedReadWriteLock)
        return self

    async def queue_writer(self) -> None:
        self.writer = asyncio.create_task(enter(self.theirs.write()), context=Context())
        await asyncio.sleep(0.1)

    async def is_writer_waiting(self) -> bool:
        await asyncio.sleep(0.1)
        return not self.writer.done()

    async def assert_all_is_released(self) -> None:
        await asyncio.wait_for(self.writer, 1)
        assert machine(self.replicas)._in_use == 0
        assert (self.own._grants, self.own._pending_requests, self.own._sharers_by_token) == ({}, {}, {})


async def enter(scope: Any, until: asyncio.Event | None = None) -> None:
    async with scope:
        if until is not None:
            await until.wait()


async def through_another_handle(rules: Rules) -> None:
    await enter((await rules.cc.create(PATH, DistributedReadWriteLock)).read())


async def with_another_lock(rules: Rules) -> None:
    await enter(hold_all(rules.own.read(), (await rules.cc.create("lock", DistributedLock)).hold(), timeout=0))


async def twice(rules: Rules) -> None:
    async with rules.own.read(), rules.own.with_timeout(1).read(timeout=0):
        pass


async def in_child_tasks(rules: Rules) -> None:
    await asyncio.gather(twice(rules), twice(rules))


@pytest.mark.parametrize("read", [twice, in_child_tasks, through_another_handle, with_another_lock])
@virtual
async def test_nested_read_overtakes_the_writer_that_waits_for_the_outer_read(
    read: Callable[[Rules], Awaitable[None]],
) -> None:
    rules = await Rules().open()
    async with asyncio.timeout(3), rules.own.read() as outer:
        await rules.queue_writer()
        await read(rules)
        assert await rules.is_writer_waiting()
        assert not outer.lost
    await rules.assert_all_is_released()


@virtual
async def test_read_of_a_child_task_outlasts_the_outer_block() -> None:
    rules, may_end = await Rules().open(), asyncio.Event()
    data = await rules.cc.create("data", DistributedMap)

    async def child() -> None:
        async with rules.own.read() as held:
            await may_end.wait()
            await data.put("key", 1, guard=held)

    async with rules.own.read() as outer:
        task = asyncio.create_task(child())
        await rules.queue_writer()
    assert outer.lost
    assert await rules.is_writer_waiting()
    may_end.set()
    await task
    await rules.assert_all_is_released()


@pytest.mark.parametrize("turns", range(4))
@virtual
async def test_child_that_reads_as_the_outer_block_ends_never_runs_beside_the_writer(turns: int) -> None:
    rules = await Rules().open()

    async def child() -> None:
        async with rules.own.read() as held:
            await asyncio.sleep(1)
            assert list(machine(rules.replicas)._grants_by_token) == [held.token]

    async with rules.own.read():
        await rules.queue_writer()
        task = asyncio.create_task(child())
        for _ in range(turns):
            await asyncio.sleep(0)
    await task
    await rules.assert_all_is_released()


@pytest.mark.parametrize("turns", range(1, 6))
@virtual
async def test_cancelled_nested_read_leaves_the_outer_read_alone(turns: int) -> None:
    rules = await Rules().open()
    async with rules.own.read():
        await rules.queue_writer()
        task = asyncio.create_task(enter(rules.own.read(), asyncio.Event()))
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        assert await rules.is_writer_waiting()
    await rules.assert_all_is_released()


@virtual
async def test_unrelated_task_of_the_reading_process_waits_behind_the_writer() -> None:
    rules = await Rules().open()
    async with rules.own.read():
        await rules.queue_writer()
        task = asyncio.create_task(enter(rules.own.read()), context=Context())
        await asyncio.sleep(1)
        assert not task.done()
    await task
    await rules.assert_all_is_released()


@virtual
async def test_each_read_has_its_own_lease() -> None:
    rules, may_end = await Rules().open(), asyncio.Event()
    tasks = []

    async def outer() -> None:
        async with rules.own.read(lease=5):
            await rules.queue_writer()
            with pytest.raises(LockLostError, match="lease"):
                await enter(rules.own.read(lease=1), asyncio.Event())
            await asyncio.sleep(2)
            assert await rules.is_writer_waiting()
            tasks.append(asyncio.create_task(enter(rules.own.read(), may_end)))
            await may_end.wait()

    with pytest.raises(LockLostError, match="lease"):
        await outer()
    await asyncio.sleep(2)
    assert await rules.is_writer_waiting()
    may_end.set()
    await tasks[0]
    await rules.assert_all_is_released()


@pytest.mark.parametrize("loss", ["lose", "expire", "close"])
@virtual
async def test_loss_ends_every_read_that_shares_the_token(loss: str) -> None:
    rules, tasks = await Rules().open(), []

    async def outer() -> None:
        async with rules.own.read():
            tasks.append(asyncio.create_task(enter(rules.own.read(), asyncio.Event())))
            await asyncio.Event().wait()

    tasks.append(asyncio.create_task(outer()))
    await rules.queue_writer()
    await rules.own.close() if loss == "close" else getattr(client(rules.own), loss)()
    assert [type(each) for each in await asyncio.gather(*tasks, return_exceptions=True)] == [LockLostError] * 2
    await rules.assert_all_is_released()


@virtual
async def test_read_inside_a_lost_read_raises_instead_of_waiting_for_its_own_block() -> None:
    rules = await Rules().open()

    async def outer() -> None:
        async with rules.own.read():
            await rules.queue_writer()
            try:
                client(rules.own).lose()
                await asyncio.sleep(1)
            finally:
                client(rules.own).resume()
                async with asyncio.timeout(1):
                    await enter(rules.own.read())

    with pytest.raises(LockLostError):
        await outer()
    await rules.assert_all_is_released()


@pytest.mark.parametrize(("outer", "inner"), [("read", "write"), ("write", "read"), ("write", "write")])
@virtual
async def test_other_nested_requests_raise_and_those_of_a_child_task_warn(outer: str, inner: str, caplog: Any) -> None:
    rules = await Rules().open()
    async with getattr(rules.own, outer)():
        with pytest.raises(UsageError, match="would wait for itself"):
            await enter(getattr(rules.own, inner)())
        task = asyncio.create_task(enter(getattr(rules.own, inner)()))
        await asyncio.sleep(4)
        assert not caplog.records
        await asyncio.sleep(60)
    await task
    assert ["both may wait forever" in each for each in caplog.messages] == [True]


@virtual
async def test_nested_permit_that_waits_behind_a_larger_request_warns(caplog: Any) -> None:
    gpus = await (await connect(Replicas(DistributedSemaphore))).create(PATH, DistributedSemaphore)
    async with gpus.hold(limit=2):
        await enter(gpus.hold(limit=2))
        larger = asyncio.create_task(enter(gpus.hold(limit=2, permits=2, timeout=10)))
        await asyncio.sleep(0.1)
        await enter(gpus.hold(limit=2))
    assert isinstance(larger.exception(), TimeoutError)
    assert ["still holds this semaphore" in each for each in caplog.messages] == [True]


def test_blocking_nested_read_overtakes_the_writer() -> None:
    with blocking.open() as cc:
        rules = cc.create(PATH, blocking.DistributedReadWriteLock)

        def write() -> None:
            with rules.write():
                pass

        writer = threading.Thread(target=Context().run, args=(write,))
        with rules.read() as outer:
            writer.start()
            block_until(lambda: rules._awaited._pending_requests)
            assert rules.is_locked()  # the write is queued before this query is answered
            with rules.read(timeout=0), blocking.hold_all(rules.read(), timeout=0):
                pass
            assert rules.is_locked()
            assert writer.is_alive()
            assert not outer.lost
        writer.join()
        assert not rules.is_locked()
