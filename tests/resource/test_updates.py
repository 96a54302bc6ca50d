"""Tests of concurrent `update` calls on one entry: every update is applied, with few retries."""

import asyncio
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLocks
from tests.raft.client.loops import virtual
from tests.resource.harness import Replicas, connect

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
async def test_within_a_process_no_function_is_called_in_vain(kind: Any) -> None:
    assert await count_calls(kind, 1) == TASKS


@pytest.mark.long
@pytest.mark.parametrize("kind", [DistributedMap, DistributedAtomicValue])
@virtual
async def test_between_processes_a_function_is_called_about_as_often_as_there_are_updates(kind: Any) -> None:
    assert await count_calls(kind, PROCESSES) <= 1.2 * PROCESSES * TASKS


@virtual
async def test_one_update_that_is_given_up_or_fails_holds_up_no_other() -> None:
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
async def test_an_update_that_waits_for_another_until_time_is_up_continues_without() -> None:
    users = await (await connect(Replicas(DistributedMap))).create("users", DistributedMap[str, int])
    stuck = users._update_lock(users.serializer.encode_key("ann"), None)
    await stuck.acquire()

    assert await users.update("ann", lambda _: 1, timeout=2) == 1
    assert asyncio.get_running_loop().time() >= 2
    stuck.release()
    stuck.release()


@virtual
async def test_updates_are_made_beside_clients_of_release_0_8_that_line_up_for_theirs() -> None:
    """These hold a lock in the cluster meanwhile, which no program has made."""
    replicas = Replicas(DistributedMap, DistributedLocks)
    earlier, cc = await connect(replicas), await connect(replicas)
    users = await cc.create("users", DistributedMap[str, int])
    line = await earlier.create("copycat/updates", DistributedLocks[tuple[int, bytes]])
    async with line.hold((users._target, users.serializer.encode_key("ann"))):
        assert await users.update("ann", lambda _: 1) == 1
    assert await cc.paths() == ["users"]
