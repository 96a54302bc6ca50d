"""Tests of timeouts across all resources: a call uses its own timeout if it has one, and otherwise the handle's."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedMap, MapMirror
from copycat.coordination import (
    DistributedGroup,
    DistributedLeaderElection,
    DistributedLock,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    hold_all,
)
from copycat.errors import CommandTimeoutError, ConfigurationError, LockTimeoutError, Outcome, QueryTimeoutError
from copycat.resource import Resource
from tests.support.replicas import Replicas, connect
from tests.support.virtual_time import virtual
from tests.support.waiting import turns

KINDS = (
    *(DistributedLock, DistributedLeaderElection, DistributedSemaphore, DistributedReadWriteLock),
    *(DistributedQueue, DistributedGroup, DistributedMap, DistributedAtomicValue, DistributedCounter),
)


async def entered(scope: AbstractAsyncContextManager[Any]) -> None:
    async with scope:
        pass


async def crowded(group: DistributedGroup[Any], **timeout: Any) -> None:
    async with group.join(f"member {id(timeout)}") as team:
        await team.wait_for(lambda team: len(team) > 2, **timeout)


Wait = Callable[..., Awaitable[object]]

WAITS: dict[str, tuple[Any, Wait]] = {
    "lock": (DistributedLock, lambda handle, **timeout: handle.lock(**timeout)),
    "hold": (DistributedLock, lambda handle, **timeout: entered(handle.hold(**timeout))),
    "lead": (DistributedLeaderElection, lambda handle, **timeout: entered(handle.lead(**timeout))),
    "permits": (DistributedSemaphore, lambda handle, **timeout: entered(handle.hold(limit=1, **timeout))),
    "read": (DistributedReadWriteLock, lambda handle, **timeout: entered(handle.read(**timeout))),
    "write": (DistributedReadWriteLock, lambda handle, **timeout: entered(handle.write(**timeout))),
    "take": (DistributedQueue, lambda handle, **timeout: entered(handle.take(**timeout))),
    "get": (DistributedQueue, lambda handle, **timeout: handle.get(**timeout)),
    "team": (DistributedGroup, crowded),
    "value": (DistributedAtomicValue, lambda handle, **timeout: handle.wait_for(lambda found: found, **timeout)),
    "counter": (DistributedCounter, lambda handle, **timeout: handle.wait_for(lambda found: found, **timeout)),
}
HOLD: dict[Any, Callable[[Any], Any]] = {
    DistributedLock: lambda handle: handle.hold(),
    DistributedLeaderElection: lambda handle: handle.lead(),
    DistributedSemaphore: lambda handle: handle.hold(limit=1),
    DistributedReadWriteLock: lambda handle: handle.write(),
}


@asynccontextmanager
async def endless_wait(name: str) -> AsyncIterator[tuple[Any, Wait]]:
    """A handle, and a call of it that waits for what does not come."""
    kind, wait = WAITS[name]
    replicas = Replicas(*KINDS)
    handles: list[Resource] = [await (await connect(replicas)).create("the one", kind) for _ in range(2)]
    if kind not in HOLD:
        yield handles[0], wait
        return
    async with HOLD[kind](handles[1]):
        yield handles[0], wait


@pytest.fixture(params=WAITS)
async def waiting(request: pytest.FixtureRequest) -> AsyncIterator[tuple[Any, Wait]]:
    async with endless_wait(request.param) as handle_and_wait:
        yield handle_and_wait


@pytest.mark.parametrize("name", WAITS)
@virtual
async def test_wait_uses_timeout_from_with_timeout(name: str) -> None:
    async with endless_wait(name) as (handle, wait):
        with pytest.raises((LockTimeoutError, QueryTimeoutError)):
            await wait(handle.with_timeout(0.01))


async def test_wait_with_zero_timeout_fails_after_first_response(waiting: tuple[Any, Wait]) -> None:
    handle, wait = waiting
    giving_up = asyncio.ensure_future(wait(handle, timeout=0))

    await turns()

    assert isinstance(giving_up.exception(), LockTimeoutError | QueryTimeoutError)


async def test_hold_all_and_mirror_wait_for_support_zero_timeout() -> None:
    ours, theirs = [await connect(replicas) for replicas in [Replicas(*KINDS)] for _ in range(2)]
    one, two = await ours.create("one", DistributedLock), await ours.create("two", DistributedLock)
    users = await ours.create("users", DistributedMap[str, int])

    async def find(copy: MapMirror[str, int]) -> None:
        await copy.wait_for(lambda found: "ann" in found, timeout=0)

    async with users.mirror() as local:
        async with (await theirs.create("two", DistributedLock)).hold():
            together = asyncio.ensure_future(entered(hold_all(one.hold(), two.hold(), timeout=0)))
            found = asyncio.ensure_future(find(local))
            await turns()
            assert isinstance(together.exception(), LockTimeoutError)
            assert isinstance(found.exception(), QueryTimeoutError)
            assert not await one.is_locked()
        await users.put("ann", 1)
        await local.reached()
        await find(local)
    async with hold_all(one.hold(), two.hold(), timeout=0):
        assert await one.is_locked()
    assert not await two.is_locked()


@pytest.mark.parametrize("name", WAITS)
@virtual
async def test_wait_is_unlimited_by_default_or_with_timeout_none(name: str) -> None:
    """The timeout of `open` limits only the wait for a response from the cluster."""
    async with endless_wait(name) as (handle, wait):
        handle._timeout = 0.01
        calls = [wait(handle), wait(handle.with_timeout(0.01), timeout=None)]
        waits = [asyncio.ensure_future(each) for each in calls]

        done, _ = await asyncio.wait(waits, timeout=1)

        assert not done
        for each in waits:
            each.cancel()
        await turns()


@pytest.mark.long
@pytest.mark.parametrize("timeout", [-1, float("nan"), "5", True, 1e12])
async def test_every_wait_rejects_invalid_timeouts(waiting: tuple[Any, Wait], timeout: Any) -> None:
    handle, wait = waiting

    with pytest.raises(
        ConfigurationError, match="a timeout must be a number of seconds, 0 for no wait, or None for no limit"
    ):
        await wait(handle, timeout=timeout)


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), "5", True, 1e12])
async def test_calls_and_handles_reject_invalid_timeouts(timeout: Any) -> None:
    cc = await connect(Replicas(*KINDS))
    lock = await cc.create("the one", DistributedLock)
    calls: list[Callable[[], Any]] = [
        lambda: lock.with_timeout(timeout),
        lambda: lock.is_locked(timeout=timeout),
        lambda: lock.delete(timeout=timeout),
        lambda: cc.exists("the one", timeout=timeout),
        lambda: cc.create("another", DistributedLock, timeout=timeout),
        lambda: connect(Replicas(*KINDS), timeout=timeout),
    ]

    for call in calls:
        with pytest.raises(ConfigurationError, match="a timeout must be a positive number of seconds"):
            await call()
    assert await cc.paths() == ["the one"]


@virtual
async def test_queue_and_election_run_ignore_handle_timeout() -> None:
    """`with_timeout` limits single calls, whereas these methods run until they are stopped."""
    cc = await connect(Replicas(*KINDS))
    queue = (await cc.create("jobs", DistributedQueue[str])).with_timeout(0.01)
    election = await cc.create("leader", DistributedLeaderElection)
    follower = (await cc.create("leader", DistributedLeaderElection)).with_timeout(0.01)

    async def work(_: object) -> None: ...

    async with election.lead():
        going_on = [asyncio.ensure_future(queue.run(work)), asyncio.ensure_future(follower.run(work))]
        done, _ = await asyncio.wait(going_on, timeout=0.03)

        assert not done
        for each in going_on:
            each.cancel()
        await turns()


@virtual
async def test_only_with_timeout_limits_the_wait_for_a_command_that_continues() -> None:
    cc = await connect(Replicas(DistributedCounter))
    counter = await cc.create("visits", DistributedCounter, timeout=1)
    command: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    patient = counter._limit_wait(command, "add")
    counter._limit_wait(command, "add").cancel()

    with pytest.raises(CommandTimeoutError, match="add on 'visits' got no answer within 2 s") as raised:
        await counter.with_timeout(2)._limit_wait(command, "add")
    command.set_result(7)

    assert raised.value.outcome is Outcome.UNKNOWN
    assert (await raised.value.operation, await patient) == (7, 7)
