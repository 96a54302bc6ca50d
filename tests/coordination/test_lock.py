"""DistributedLock: lock, try_lock, unlock."""

import asyncio
import gc
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

import copycat
from copycat.coordination import DistributedLock
from copycat.coordination.wait_queue import RELEASE
from copycat.errors import (
    ConfigurationError,
    LockLostError,
    LockTimeoutError,
    NotHeldError,
    Outcome,
)
from tests.support.claims import PATH, assert_nothing_is_left, client, handles, holder, waiting_sessions
from tests.support.replicas import Replicas, connect
from tests.support.virtual_time import now, virtual
from tests.support.waiting import turns


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedLock, count=2)


# -- holding, in turn --------------------------------------------------------------------------------------------------


async def test_free_lock_is_granted_immediately_with_fencing_token(locks: list[DistributedLock]) -> None:
    token = await locks[0].lock()

    assert token > 0
    assert await locks[1].is_locked()
    await locks[0].unlock()
    assert not await locks[1].is_locked()


async def test_waiters_acquire_lock_in_fifo_order(locks: list[DistributedLock], replicas: Replicas) -> None:
    await locks[0].lock()
    granted: list[int] = []

    async def ask(number: int) -> None:
        await locks[number].lock()
        granted.append(number)

    tasks = [asyncio.ensure_future(ask(number)) for number in (2, 1, 2)]
    await turns()

    await locks[0].unlock()
    await turns()
    assert granted == [2]
    await locks[2].unlock()
    await turns()
    assert granted == [2, 1]
    await locks[1].unlock()
    await turns()
    assert granted == [2, 1, 2]
    assert all(task.done() for task in tasks)
    await locks[2].unlock()
    assert_nothing_is_left(replicas, *locks)


async def test_fencing_tokens_strictly_increase(locks: list[DistributedLock]) -> None:
    tokens = []
    for lock in locks * 2:
        tokens.append(await lock.lock())
        await lock.unlock()

    assert tokens == sorted(set(tokens))


async def test_fencing_tokens_keep_increasing_after_lock_is_recreated(replicas: Replicas) -> None:
    cc = await connect(replicas)
    first = await cc.create(PATH, DistributedLock)
    before = await first.lock()
    await first.delete()

    assert await (await cc.create(PATH, DistributedLock)).lock() > before


async def test_lock_is_not_reentrant(locks: list[DistributedLock]) -> None:
    await locks[0].lock()

    assert await locks[0].try_lock() is None


# -- not waiting, and waiting a while ----------------------------------------------------------------------------------


async def test_try_lock_returns_none_while_lock_is_held(locks: list[DistributedLock], replicas: Replicas) -> None:
    token = await locks[0].try_lock()

    assert token is not None
    assert await locks[1].try_lock() is None
    assert waiting_sessions(replicas) == []


async def test_lock_with_zero_timeout_raises_while_lock_is_held(locks: list[DistributedLock]) -> None:
    await locks[0].lock()

    with pytest.raises(LockTimeoutError, match="held by another"):
        await locks[1].lock(timeout=0)
    assert (await locks[1].try_lock(), await locks[0].is_locked()) == (None, True)


async def test_client_side_timeout_removes_waiter_from_queue(locks: list[DistributedLock], replicas: Replicas) -> None:
    await locks[0].lock()

    with pytest.raises(LockTimeoutError, match=r"not granted within 0\.01 s; the request is withdrawn") as caught:
        await locks[1].lock(timeout=0.01)
    assert isinstance(caught.value, TimeoutError)
    assert await locks[2].try_lock(timeout=0.01) is None
    assert waiting_sessions(replicas) == []


async def test_server_side_timeout_removes_waiter_from_queue(locks: list[DistributedLock], replicas: Replicas) -> None:
    await locks[0].lock()
    waits, tries = locks[1].lock(timeout=30), locks[2].try_lock(timeout=31)
    replicas.advance(30)
    await turns()

    with pytest.raises(LockTimeoutError, match="nothing is held"):
        waits.result()
    assert not tries.done()
    replicas.advance(1)
    assert await tries is None
    assert waiting_sessions(replicas) == []


async def test_grant_racing_with_timeout_is_released(locks: list[DistributedLock], replicas: Replicas) -> None:
    await locks[0].lock()
    waits = locks[1].lock(timeout=30)
    await turns()
    locks[0].unlock()  # the grant is on its way
    locks[1]._on_local_timeout(1, 30, False)  # and the time is up

    with pytest.raises(LockTimeoutError):
        await waits
    await turns()
    assert_nothing_is_left(replicas, *locks[1:])


async def test_unanswered_try_lock_raises_after_handle_timeout(
    locks: list[DistributedLock], replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    silent: list[asyncio.Future[Any]] = []

    def command(*arguments: Any, **options: Any) -> asyncio.Future[Any]:
        silent.append(asyncio.get_running_loop().create_future())
        return silent[-1]

    monkeypatch.setattr(locks[0], "_submit_command", command)
    hurried = locks[0].with_timeout(0.01)

    with pytest.raises(LockTimeoutError, match="no answer"):
        await hurried.try_lock()
    assert len(silent) == 2  # the claim, and that it is withdrawn


@pytest.mark.parametrize("timeout", [-1, float("nan"), "5", True, 10**12])
async def test_invalid_timeout_is_rejected_before_sending(locks: list[DistributedLock], timeout: Any) -> None:
    for call in (locks[0].lock, locks[0].try_lock):
        with pytest.raises(ConfigurationError, match="a timeout must be a number of seconds"):
            call(timeout=timeout)
    with pytest.raises(ConfigurationError):
        async with locks[0].hold(timeout=timeout):
            pass


# -- unlocking ---------------------------------------------------------------------------------------------------------


async def test_unlock_raises_not_held_error_if_lock_is_not_held(locks: list[DistributedLock]) -> None:
    await locks[0].lock()

    with pytest.raises(NotHeldError, match="not held by this handle"):
        locks[1].unlock()
    with pytest.raises(NotHeldError, match="by token 1"):
        locks[0].unlock(1)
    await locks[0].unlock()
    with pytest.raises(NotHeldError):
        locks[0].unlock()


async def test_unlock_by_token_releases_that_lock(locks: list[DistributedLock], replicas: Replicas) -> None:
    token = await locks[0].lock()

    await locks[0].unlock(token)
    assert_nothing_is_left(replicas, *locks)


async def test_unlock_cannot_release_lock_acquired_with_hold(locks: list[DistributedLock]) -> None:
    async with locks[0].hold() as held:
        with pytest.raises(NotHeldError):
            locks[0].unlock()
        assert not held.lost
        assert await locks[1].is_locked()


@pytest.mark.long
async def test_unlock_of_already_released_lock_raises_with_unknown_outcome() -> None:
    """The unknown outcome refers to the work that was done under the lock, not to the release."""
    async with copycat.open() as cc:
        lock = await cc.create(PATH, DistributedLock)
        token = await lock.lock()
        await lock.command(RELEASE, token)

        with pytest.raises(LockLostError) as caught:
            await lock.unlock()
        assert caught.value.outcome is Outcome.UNKNOWN


async def test_unlock_after_unnoticed_session_expiry_raises_lock_lost_error(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[0].lock()
    replicas.end(client(locks[0]).session, expired=True)
    client(locks[0])._register_session()  # and nobody was told of the loss

    with pytest.raises(LockLostError, match="no longer held when it was released"):
        await locks[0].unlock()


# -- cancelling --------------------------------------------------------------------------------------------------------


async def test_cancelling_lock_call_removes_waiter_from_queue(locks: list[DistributedLock], replicas: Replicas) -> None:
    await locks[0].lock()
    waits = locks[1].lock()
    waits.cancel()
    await turns()

    assert waiting_sessions(replicas) == []


async def test_cancelling_task_right_after_grant_releases_the_lock(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[0].lock()
    claim = locks[1].lock()
    claim.add_done_callback(lambda _: task.cancel())  # granted, and the task has not gone on
    task = asyncio.ensure_future(awaited(claim))
    await turns()
    await locks[0].unlock()

    with pytest.raises(asyncio.CancelledError):
        await task
    assert claim.exception() is None  # which would raise if the cancellation had come before the grant
    assert_nothing_is_left(replicas, *locks)
    with pytest.raises(NotHeldError):
        locks[1].unlock()


async def test_grant_racing_with_cancellation_passes_to_next_waiter(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[0].lock()
    waits, behind = locks[1].lock(), locks[2].lock()
    await turns()
    locks[0].unlock()  # the grant is on its way
    waits.cancel()

    await behind
    assert holder(replicas) == client(locks[2]).session


async def awaited(claim: asyncio.Future[Any]) -> Any:
    return await claim


# -- a cluster that does not answer ------------------------------------------------------------------------------------


@pytest.mark.parametrize(("timeout", "told"), [(0.0, 2), (0.1, 1), (1.0, 1), (1.5, 1.5)])
@virtual
async def test_try_lock_raises_instead_of_returning_none_without_a_response(timeout: float, told: float) -> None:
    """A job that gets None assumes that another holder does the work."""
    (lock,) = await handles(Replicas(DistributedLock), DistributedLock, 1)
    hurried = lock.with_timeout(2)
    hurried._submit_command = lambda *_, **__: asyncio.get_running_loop().create_future()
    started = now()
    with pytest.raises(LockTimeoutError, match=rf"no answer within {told:g} s; the request is withdrawn"):
        await hurried.try_lock(timeout=timeout)
    assert now() - started == told


@virtual
async def test_try_lock_raises_if_cluster_becomes_unreachable_while_waiting() -> None:
    first, second = await handles(Replicas(DistributedLock), DistributedLock, 2)
    await first.lock()
    tries = second.try_lock(timeout=5)
    await turns()
    client(second).suspend()
    with pytest.raises(LockTimeoutError, match="no answer within 5 s"):
        await tries


# -- claims that nobody waits for --------------------------------------------------------------------------------------


async def test_lock_is_released_if_lock_call_is_never_awaited(
    locks: list[DistributedLock], replicas: Replicas, caplog: pytest.LogCaptureFixture
) -> None:
    locks[0].lock()  # without await
    with pytest.raises(TypeError, match="without await"):
        bool(locks[1].try_lock(timeout=5))
    await turns()
    gc.collect()
    await turns()

    assert_nothing_is_left(replicas, *locks)
    assert "lock on 'the one' was granted, but it was not awaited, so it is released" in caplog.text


async def test_unawaited_try_lock_does_not_release_lock_of_another_client(
    locks: list[DistributedLock], caplog: pytest.LogCaptureFixture
) -> None:
    await locks[0].lock()
    locks[1].try_lock()  # without await
    await turns()
    gc.collect()
    await turns()

    assert await locks[0].is_locked()
    assert not caplog.records


@pytest.mark.parametrize("collects", [True, False], ids=["return_exceptions", "raises"])
async def test_timeout_around_gather_releases_already_acquired_locks(replicas: Replicas, collects: bool) -> None:
    cc = await connect(replicas)
    (other,) = await handles(replicas, DistributedLock, 1)
    await other.lock()
    free, taken = await cc.create("free", DistributedLock), await cc.create(PATH, DistributedLock)

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await asyncio.gather(free.lock(), taken.lock(), return_exceptions=collects)
    await turns()
    assert not await free.is_locked()


async def test_acquired_lock_is_released_when_another_lock_in_gather_times_out(replicas: Replicas) -> None:
    cc = await connect(replicas)
    (other,) = await handles(replicas, DistributedLock, 1)
    await other.lock()
    free, taken = await cc.create("free", DistributedLock), await cc.create(PATH, DistributedLock)

    with pytest.raises(LockTimeoutError):
        await asyncio.gather(free.lock(), taken.lock(timeout=0.01))
    gc.collect()
    await turns()
    assert not await free.is_locked()


async def _wait(lock: DistributedLock) -> None:
    await asyncio.wait([lock.lock()], timeout=0.01)


async def _first_of_two(lock: DistributedLock) -> None:
    await asyncio.wait([lock.lock(), asyncio.ensure_future(asyncio.sleep(0))], return_when=asyncio.FIRST_COMPLETED)


async def _as_completed(lock: DistributedLock) -> None:
    for first in asyncio.as_completed([lock.lock()], timeout=0.01):
        await first


async def _shield(lock: DistributedLock) -> None:
    async with asyncio.timeout(0.01):
        await asyncio.shield(lock.lock())


@pytest.mark.long
@pytest.mark.parametrize("way", [_wait, _first_of_two, _as_completed, _shield], ids=lambda way: way.__name__)
async def test_abandoned_lock_request_never_keeps_the_lock(
    way: Callable[[DistributedLock], Awaitable[None]], locks: list[DistributedLock], replicas: Replicas
) -> None:
    token = await locks[1].lock()
    with suppress(TimeoutError):
        await way(locks[0])
    await locks[1].unlock(token)
    await turns()
    gc.collect()
    await turns()

    assert_nothing_is_left(replicas, *locks)


async def test_lock_awaited_via_asyncio_wait_stays_held(
    locks: list[DistributedLock],
) -> None:
    await asyncio.wait([locks[0].lock()])
    gc.collect()
    await turns()

    assert await locks[0].is_locked()
    await locks[0].unlock()
    assert not await locks[0].is_locked()
