"""Tests of concurrent `update` calls on one entry: every update is applied, with few retries."""

import asyncio
from typing import Any

import pytest

from copycat import REMOVE
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLocks
from copycat.errors import CopycatError
from copycat.resource.entries import UPDATE_LOCK_TIMEOUT_SECONDS
from copycat.testing import LinkRule, SimulatedCluster, simulate
from tests.support.replicas import Replicas, connect
from tests.support.virtual_time import virtual

PROCESSES, TASKS = 5, 40
SLOW_LINKS = LinkRule(latency=(0.1, 0.1))  # an update on a single server takes 0.4 s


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


@pytest.mark.slow
@pytest.mark.parametrize("has_stuck_holder", [False, True])
@pytest.mark.parametrize("kind", [DistributedMap, DistributedAtomicValue])
def test_updates_keep_their_turns_however_long_they_wait(kind: Any, has_stuck_holder: bool) -> None:
    found_values = []

    def one_more(found: int | None) -> int:
        found_values.append(found)
        return (found or 0) + 1

    async def scenario(cluster: SimulatedCluster) -> None:
        handle = await (await cluster.client()).create("all", kind)
        stuck = handle._update_lock(handle.serializer.encode_key("visits") if kind is DistributedMap else b"", None)
        if has_stuck_holder:
            await stuck.acquire()
        began = cluster.now
        await asyncio.gather(*(update(handle, one_more) for _ in range(TASKS)))
        assert cluster.now - began > (3 + has_stuck_holder) * UPDATE_LOCK_TIMEOUT_SECONDS

    simulate(scenario, 1, seed=1, rule=SLOW_LINKS)
    assert found_values == [None, *range(1, TASKS)]


@pytest.mark.slow
def test_updates_that_write_nothing_leave_a_long_queue() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        began = cluster.now
        await asyncio.gather(*(users.update("ann", lambda _: REMOVE) for _ in range(100)))
        assert cluster.now - began < UPDATE_LOCK_TIMEOUT_SECONDS + 1

    simulate(scenario, 1, seed=1, rule=SLOW_LINKS)


@pytest.mark.slow
def test_wait_for_a_turn_counts_against_the_timeout_in_an_outage() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        cluster.crash(*cluster.nodes)
        began = cluster.now
        updates = [users.update("ann", lambda _: 1, timeout=20) for _ in range(10)]
        errors = await asyncio.gather(*updates, return_exceptions=True)
        assert all(isinstance(error, CopycatError) for error in errors)
        assert cluster.now - began < 20 + UPDATE_LOCK_TIMEOUT_SECONDS + 0.1
        cluster.start(*cluster.nodes)

    simulate(scenario, 1, seed=1)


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
