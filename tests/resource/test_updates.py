"""Tests of concurrent `update` calls on one entry: every update is applied, with few retries."""

import asyncio
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLocks
from tests.support.replicas import Replicas, connect
from tests.support.virtual_time import virtual

PROCESSES, TASKS = 5, 40


def update(handle: Any, function: Any, **options: Any) -> Any:
    where = ("visits",) if isinstance(handle, DistributedMap) else ()
    return handle.update(*where, function, **options)


async def count_calls(kind: Any, processes: int) -> int:
    """How often functions are called while so many processes make TASKS updates each, all of which are there then."""
    replicas = Replicas(kind)
    handles = [await (await connect(replicas)).create("all", kind) for _ in range(processes)]
    calls = 0

    def one_more(found: int | None) -> int:
        nonlocal calls
        calls += 1
        return (found or 0) + 1

    await asyncio.gather(*(update(handle, one_more) for handle in handles for _ in range(TASKS)))
    assert await update(handles[0], lambda found: found) == processes * TASKS
    return calls


@pytest.mark.parametrize("kind", [DistributedMap, DistributedAtomicValue])
@virtual
async def test_concurrent_updates_in_one_process_never_retry(kind: Any) -> None:
    assert await count_calls(kind, 1) == TASKS


@pytest.mark.long
@pytest.mark.parametrize("kind", [DistributedMap, DistributedAtomicValue])
@virtual
async def test_concurrent_updates_across_processes_rarely_retry(kind: Any) -> None:
    assert await count_calls(kind, PROCESSES) <= 1.2 * PROCESSES * TASKS


@virtual
async def test_cancelled_or_failed_update_does_not_block_other_updates() -> None:
    users = await (await connect(Replicas(DistributedMap))).create("users", DistributedMap[str, int])

    def fail(_: int | None) -> int:
        raise ZeroDivisionError

    first = asyncio.create_task(users.update("ann", lambda _: 1))
    second = asyncio.create_task(users.update("ann", lambda _: 2))
    await asyncio.sleep(0)
    second.cancel()
    with pytest.raises(ZeroDivisionError):
        await users.update("ann", fail)
    assert await users.update("ann", lambda found: (found or 0) + 10) == 11
    assert await first == 1
    assert asyncio.get_running_loop().time() < 1


@virtual
async def test_update_proceeds_without_local_lock_after_timeout() -> None:
    users = await (await connect(Replicas(DistributedMap))).create("users", DistributedMap[str, int])
    stuck = users._update_lock(users.serializer.encode_key("ann"), None)
    await stuck.acquire()

    assert await users.update("ann", lambda _: 1, timeout=2) == 1
    assert asyncio.get_running_loop().time() >= 2
    stuck.release()
    stuck.release()


@virtual
async def test_update_ignores_cluster_lock_held_by_release_0_8_client() -> None:
    """Clients of release 0.8 hold an internal lock during `update`."""
    replicas = Replicas(DistributedMap, DistributedLocks)
    earlier, cc = await connect(replicas), await connect(replicas)
    users = await cc.create("users", DistributedMap[str, int])
    line = await earlier.create("copycat/updates", DistributedLocks[tuple[int, bytes]])
    async with line.hold((users._target, users.serializer.encode_key("ann"))):
        assert await users.update("ann", lambda _: 1) == 1
    assert await cc.paths() == ["users"]
