"""Tests of DistributedLock when its session is lost, its handle is closed, or the lock is deleted."""

import asyncio
import logging
from concurrent.futures import ThreadPoolExecutor

import pytest

from copycat.coordination import DistributedLock
from copycat.errors import (
    ClosedError,
    LockLostError,
    LockTimeoutError,
    NotHeldError,
    UnknownResourceError,
)
from tests.support.claims import PATH, assert_nothing_is_left, client, handles, holder, waiting_sessions
from tests.support.replicas import Replicas
from tests.support.virtual_time import virtual
from tests.support.waiting import turns


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedLock, count=2)


# -- sessions that are lost --------------------------------------------------------------------------------------------


async def test_lock_passes_to_next_waiter_when_holders_session_expires(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    first = await locks[0].lock()
    waits = locks[1].lock()
    client(locks[0]).expire()

    assert await waits > first
    with pytest.raises(LockLostError, match="expired") as caught:
        locks[0].unlock()
    assert caught.value.token == first
    with pytest.raises(NotHeldError):  # told once
        locks[0].unlock()
    assert holder(replicas) == client(locks[1]).session


@pytest.mark.parametrize("is_answered", [True, False])
async def test_waiter_rejoins_at_back_of_queue_after_session_loss(
    locks: list[DistributedLock], replicas: Replicas, is_answered: bool
) -> None:
    token = await locks[0].lock()
    waits, others = locks[1].lock(), locks[2].lock()
    await turns(20 * is_answered)
    for _ in range(2):
        client(locks[1]).expire()
        await turns()
    assert waiting_sessions(replicas) == [client(locks[2]).session, client(locks[1]).session]

    await locks[0].unlock()
    await locks[2].unlock(await others)
    assert await waits > token
    await locks[1].unlock()
    assert_nothing_is_left(replicas, *locks)


async def test_waiter_keeps_original_deadline_after_session_loss(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[0].lock()
    waits = locks[1].lock(timeout=0.05)
    await turns()
    client(locks[1]).expire()

    with pytest.raises(LockTimeoutError):
        await waits
    await locks[0].unlock()
    assert_nothing_is_left(replicas, *locks)


async def test_closing_client_fails_pending_lock_call_with_closed_error(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[0].lock()
    waits = locks[1].lock()
    await client(locks[1]).close()

    with pytest.raises(ClosedError, match="stopped waiting"):
        await waits
    with pytest.raises(ClosedError):
        locks[1].lock()
    assert waiting_sessions(replicas) == []


async def test_lock_considered_lost_is_released_if_session_survives(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[0].lock()
    client(locks[0]).lose()
    client(locks[0]).resume()
    await turns()

    assert_nothing_is_left(replicas, *locks)
    with pytest.raises(LockLostError, match="no contact with a majority"):
        locks[0].unlock()


async def test_lock_is_released_if_unlock_detects_loss_before_client_timer(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[0].lock()
    client(locks[0])._is_session_lost = True  # time is up, and the client's timer has not fired
    with pytest.raises(LockLostError, match="may have ended"):
        locks[0].unlock()
    client(locks[0]).resume()  # and will not: the session proves alive
    await turns()

    assert_nothing_is_left(replicas, *locks)


@virtual  # the request is sent again after a delay
async def test_grant_event_is_discarded_while_session_may_have_expired(replicas: Replicas) -> None:
    locks = await handles(replicas, DistributedLock, 2)
    await locks[0].lock()
    waits = locks[1].lock()
    client(locks[1]).lose()
    await locks[0].unlock()
    await turns()
    assert not waits.done()
    assert_nothing_is_left(replicas)

    client(locks[1]).resume()
    await waits
    assert holder(replicas) == client(locks[1]).session


@virtual
async def test_lock_response_is_discarded_while_session_may_have_expired(replicas: Replicas) -> None:
    locks = await handles(replicas, DistributedLock, 1)
    waits = locks[0].lock()
    client(locks[0]).lose()
    await turns()
    assert not waits.done()
    assert_nothing_is_left(replicas)

    client(locks[0]).expire()
    await waits
    assert holder(replicas) == client(locks[0]).session


async def test_unlock_releases_lock_reacquired_after_loss(locks: list[DistributedLock], replicas: Replicas) -> None:
    await locks[0].lock()
    client(locks[0]).expire()
    await locks[0].lock()

    await locks[0].unlock()
    assert_nothing_is_left(replicas, *locks)


async def test_unlock_after_loss_does_not_release_lock_of_another_task(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[0].lock()
    waits = locks[0].lock()  # another task, on the same handle
    client(locks[0]).lose()
    client(locks[0]).resume()
    token = await waits

    with pytest.raises(LockLostError):
        locks[0].unlock()
    assert holder(replicas) == client(locks[0]).session
    await locks[0].unlock(token)
    assert_nothing_is_left(replicas, *locks)


# -- handles, twins, and paths that are gone ---------------------------------------------------------------------------


async def test_closing_handle_releases_lock_and_withdraws_waiters(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[0].lock()
    waits = locks[1].lock()
    behind = locks[2].lock()
    await locks[1].close()
    with pytest.raises(ClosedError, match="the handle was closed"):
        await waits
    await locks[0].close()
    await locks[0].close()

    await behind
    assert waiting_sessions(replicas) == []
    for call in (locks[0].lock, locks[0].try_lock, locks[0].unlock, locks[0].is_locked):
        with pytest.raises(ClosedError):
            call()


async def test_with_timeout_handle_cannot_lock_after_original_handle_closes(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    twin = locks[0].with_timeout(5)
    await locks[1].lock()
    await locks[0].close()

    with pytest.raises(ClosedError):
        twin.lock()  # it would wait for ever: nobody tells a closed handle of its grants
    assert waiting_sessions(replicas) == []


async def test_lock_request_can_be_cancelled_after_with_timeout_handle_closes(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[1].lock()
    twin = locks[0].with_timeout(5)
    waits = twin.lock()
    await twin.close()
    waits.cancel()
    await turns()

    assert waiting_sessions(replicas) == []


async def test_hold_releases_lock_after_with_timeout_handle_closes(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    twin = locks[0].with_timeout(5)
    async with twin.hold():
        await twin.close()

    assert_nothing_is_left(replicas, *locks)


async def test_with_timeout_handle_shares_lock_ownership_with_original_handle(
    locks: list[DistributedLock], replicas: Replicas
) -> None:
    await locks[0].with_timeout(5).lock()

    await locks[0].unlock()
    assert_nothing_is_left(replicas, *locks)


async def test_deleting_lock_raises_errors_for_holder_and_waiters(locks: list[DistributedLock]) -> None:
    token = await locks[0].lock()
    waits = locks[1].lock()
    await locks[2].delete()

    with pytest.raises(UnknownResourceError, match="deleted"):
        await waits
    with pytest.raises(LockLostError, match="it was deleted") as caught:
        locks[0].unlock()
    assert caught.value.token == token
    with pytest.raises(UnknownResourceError):
        await locks[0].lock()


# -- what is held, asked from elsewhere --------------------------------------------------------------------------------


async def test_another_thread_can_check_whether_lock_is_still_held(
    locks: list[DistributedLock], replicas: Replicas, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.ERROR)
    seen: list[object] = []
    asyncio.get_running_loop().set_debug(True)  # which refuses what is not for other threads

    async def hold() -> None:
        with ThreadPoolExecutor(1) as thread:
            async with locks[0].hold() as held:
                seen.append(thread.submit(lambda: held.lost).result())  # the loop stands still until it is answered
                client(locks[0])._is_session_lost = True  # and the loop has not noticed
                seen.append(thread.submit(lambda: held.lost).result())
                await turns()  # the thread's question told it
                seen.append("never here")

    with pytest.raises(LockLostError):
        await hold()
    client(locks[0]).resume()
    await turns()

    assert seen == [False, True]
    assert not caplog.records
    assert_nothing_is_left(replicas, *locks)


async def test_held_lock_repr_shows_current_state(locks: list[DistributedLock]) -> None:
    async with locks[0].hold() as held:
        assert repr(held) == f"<HeldLock '{PATH}' token={held.token} held>"
        client(locks[0]).suspend()
        assert repr(held).endswith("in doubt>")
        client(locks[0]).resume()
    assert repr(held).endswith("given back>")
