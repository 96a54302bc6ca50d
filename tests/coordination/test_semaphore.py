"""Tests of DistributedSemaphore and DistributedReadWriteLock through their client API."""

import asyncio
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedReadWriteLock, DistributedSemaphore
from copycat.coordination.semaphore import LIMIT_MAX
from copycat.errors import ConfigurationError, LockLostError, LockTimeoutError, UnknownResourceError
from copycat.resource import Resource
from tests.support.claims import PATH, client, handles, machine
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedSemaphore, DistributedReadWriteLock, DistributedMap, count=2)


@pytest.fixture
async def gpus(replicas: Replicas) -> list[DistributedSemaphore]:
    """Three programs on one semaphore."""
    return await handles(replicas, DistributedSemaphore, 3)


@pytest.fixture
async def rules(replicas: Replicas) -> list[DistributedReadWriteLock]:
    """Three programs on one lock."""
    return await handles(replicas, DistributedReadWriteLock, 3)


async def test_semaphore_limits_number_of_concurrent_holders(gpus: list[DistributedSemaphore]) -> None:
    working, most = 0, 0
    tokens: list[int] = []

    async def work(number: int) -> None:
        nonlocal working, most
        async with gpus[number % 3].hold(limit=4) as held:
            tokens.append(held.token)
            working += 1
            most = max(most, working)
            await turns(10 + number % 5)
            working -= 1

    await asyncio.gather(*map(work, range(30)))

    assert most == 4
    assert tokens == sorted(set(tokens))
    assert await gpus[0].in_use() == 0


async def test_fencing_tokens_increase_across_bulk_grants_and_recreation(
    replicas: Replicas, gpus: list[DistributedSemaphore]
) -> None:
    tokens: list[int] = []

    async def work() -> None:
        async with gpus[1].hold(limit=50) as held:
            tokens.append(held.token)

    async with gpus[0].hold(limit=50, permits=50):
        working = [asyncio.ensure_future(work()) for _ in range(50)]
        await turns()
    await asyncio.gather(*working)
    await gpus[0].delete()

    async with (await (await connect(replicas)).create(PATH, DistributedSemaphore)).hold(limit=1) as held:
        assert held.token > max(tokens)


async def test_session_expiry_frees_permits_and_cancels_holder(
    gpus: list[DistributedSemaphore],
) -> None:
    ann, bob, _ = gpus
    entered = asyncio.Event()

    async def train() -> None:
        async with ann.hold(limit=2, permits=2):
            entered.set()
            await asyncio.sleep(3600)

    training = asyncio.ensure_future(train())
    await entered.wait()
    with pytest.raises(LockTimeoutError, match="hold on 'the one': it is held by another"):
        await bob.hold(limit=2, timeout=0).__aenter__()

    client(ann).expire()

    async with bob.hold(limit=2, timeout=5):
        assert await bob.in_use() == 1
    with pytest.raises(LockLostError, match=r"semaphore 'the one' \(token \d+\) was lost"):
        await training


async def test_cancelled_waiter_unblocks_smaller_request_behind_it(gpus: list[DistributedSemaphore]) -> None:
    ann, bob, cid = gpus
    async with ann.hold(limit=3):
        wants_all = asyncio.ensure_future(bob.hold(limit=3, permits=3).__aenter__())
        await turns()
        wants_one = asyncio.ensure_future(cid.hold(limit=3).__aenter__())
        await turns()
        assert not wants_one.done()

        wants_all.cancel()
        await turns()

        assert wants_one.done()
    with pytest.raises(asyncio.CancelledError):
        await wants_all


async def test_deleting_semaphore_raises_errors_for_holders_and_waiters(gpus: list[DistributedSemaphore]) -> None:
    ann, bob, cid = gpus

    async def train() -> None:
        async with ann.hold(limit=1):
            await asyncio.sleep(3600)

    training = asyncio.ensure_future(train())
    await turns()
    waiting = asyncio.ensure_future(bob.hold(limit=1).__aenter__())
    await turns()
    await cid.delete()

    with pytest.raises(LockLostError, match="it was deleted"):
        await training
    with pytest.raises(UnknownResourceError, match="hold on 'the one': it was deleted"):
        await waiting


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"limit": 0}, "limit must be an int from 1 to 1073741824, not 0"),
        ({"limit": 1.5}, r"limit must be an int from 1 to 1073741824, not 1\.5"),
        ({"limit": LIMIT_MAX + 1}, "limit must be an int from 1"),
        ({"limit": 4, "permits": 0}, "permits must be an int from 1"),
        ({"limit": 4, "permits": True}, "permits must be an int from 1"),
        ({"limit": 4, "permits": 5}, "5 permits can never be granted with a limit of 4"),
    ],
)
async def test_hold_rejects_invalid_limit_or_permits(
    gpus: list[DistributedSemaphore], options: Any, message: str
) -> None:
    with pytest.raises(ConfigurationError, match=message):
        gpus[0].hold(**options)


# -- many who read, or one who writes ----------------------------------------------------------------------------------


async def test_read_write_lock_allows_many_readers_or_one_writer(rules: list[DistributedReadWriteLock]) -> None:
    reading, writing, most = 0, 0, 0

    async def read(number: int) -> None:
        nonlocal reading, most
        async with rules[number % 3].read():
            reading += 1
            most = max(most, reading)
            assert writing == 0
            await turns(3)
            reading -= 1

    async def write(number: int) -> None:
        nonlocal writing
        async with rules[number % 3].write():
            writing += 1
            assert (reading, writing) == (0, 1)
            await turns(3)
            writing -= 1

    await asyncio.gather(*((write if number % 5 == 4 else read)(number) for number in range(25)))

    assert most == 4
    assert await rules[0].is_locked() is False


async def test_new_readers_wait_behind_queued_writer(rules: list[DistributedReadWriteLock]) -> None:
    ann, bob, cid = rules
    async with ann.read():
        assert await cid.is_locked() is True
        writer = asyncio.ensure_future(bob.write().__aenter__())
        await turns()
        with pytest.raises(LockTimeoutError):
            await cid.read(timeout=0).__aenter__()
        assert not writer.done()
    async with asyncio.timeout(10):
        await writer


async def test_held_permit_can_guard_a_write(replicas: Replicas) -> None:
    cc, other = await connect(replicas), await connect(replicas)
    users = await cc.create("users", DistributedMap[str, int])
    gpus = await cc.create(PATH, DistributedSemaphore)
    async with gpus.hold(limit=2) as mine, (await other.create(PATH, DistributedSemaphore)).hold(limit=2) as theirs:
        await users.put("ann", 1, guard=mine)
        await users.put("bob", 2, guard=theirs)

    with pytest.raises(LockLostError):
        await users.put("ann", 3, guard=gpus._guard_for_token(mine.token))
    assert await users.get("ann") == 1


@pytest.mark.parametrize("kind", [DistributedSemaphore, DistributedReadWriteLock])
async def test_release_leaks_no_client_or_server_state(replicas: Replicas, kind: type[Resource]) -> None:
    handle: Any = await (await connect(replicas)).create(PATH, kind)
    async with handle.hold(limit=1) if kind is DistributedSemaphore else handle.write():
        pass

    state = machine(replicas)
    assert (state._in_use, state._grants_by_token, state._grants_by_session, state._wait_queue) == (0, {}, {}, {})
    assert (handle._pending_requests, handle._grants, handle._session_listeners) == ({}, {}, [])
