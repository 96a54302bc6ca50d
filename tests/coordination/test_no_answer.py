"""Tests that every wait, with any timeout, distinguishes contention from an unresponsive cluster."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

import pytest

from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    hold_all,
)
from copycat.errors import LockTimeoutError, NoAnswerError, NoLeaderError
from tests.support.claims import client, handles, wait_forever
from tests.support.replicas import Replicas
from tests.support.virtual_time import now, virtual
from tests.support.waiting import turns

KINDS: Final[tuple[Any, ...]] = (
    *(DistributedLock, DistributedLocks, DistributedReadWriteLock, DistributedSemaphore),
    *(DistributedLeaderElection, DistributedQueue),
)


async def entered(scope: Any) -> None:
    async with scope:
        pass


OPERATIONS: Final[dict[str, tuple[Any, Callable[[Any], Any] | None, Callable[..., Awaitable[Any]]]]] = {
    "lock": (DistributedLock, lambda x: x.hold(), lambda x, **t: x.lock(**t)),
    "hold": (DistributedLock, lambda x: x.hold(), lambda x, **t: entered(x.hold(**t))),
    "hold one of many": (DistributedLocks, lambda x: x.hold(7), lambda x, **t: entered(x.hold(7, **t))),
    "lock one of many": (DistributedLocks, lambda x: x.hold(7), lambda x, **t: x.lock(7, **t)),
    "run": (DistributedLeaderElection, lambda x: x.lead(), lambda x, **t: x.run(wait_forever, **t)),
    "read": (DistributedReadWriteLock, lambda x: x.write(), lambda x, **t: entered(x.read(**t))),
    "write": (DistributedReadWriteLock, lambda x: x.read(), lambda x, **t: entered(x.write(**t))),
    "permits": (DistributedSemaphore, lambda x: x.hold(limit=1), lambda x, **t: entered(x.hold(limit=1, **t))),
    "lead": (DistributedLeaderElection, lambda x: x.lead(), lambda x, **t: entered(x.lead(**t))),
    "take": (DistributedQueue, None, lambda x, **t: entered(x.take(**t))),
    "take_many": (DistributedQueue, None, lambda x, **t: entered(x.take_many(3, **t))),
    "get": (DistributedQueue, None, lambda x, **t: x.get(**t)),
    "hold_all": (DistributedLock, lambda x: x.hold(), lambda x, **t: entered(hold_all(x.hold(), **t))),
}
"""What to wait for: its class, how another has it (None: a queue is empty), and how to wait."""


@pytest.mark.parametrize("timeout", [0, 0.1, 5])
@pytest.mark.parametrize("operation", OPERATIONS)
@virtual
async def test_timeout_from_contention_is_not_reported_as_outage(operation: str, timeout: float) -> None:
    kind, hold, wait = OPERATIONS[operation]
    ours, theirs = await handles(Replicas(*KINDS), kind, 2)
    held = hold(theirs) if hold is not None else None
    if held is not None:
        await held.__aenter__()

    with pytest.raises(LockTimeoutError) as caught:
        await wait(ours, timeout=timeout)

    assert not isinstance(caught.value, NoLeaderError)
    if held is not None:
        await held.__aexit__(None, None, None)


@pytest.mark.parametrize("timeout", [0, 0.1, 5])
@pytest.mark.parametrize("operation", OPERATIONS)
@virtual
async def test_outage_raises_no_answer_error_within_timeout(operation: str, timeout: float) -> None:
    kind, _, wait = OPERATIONS[operation]
    (ours,) = await handles(Replicas(*KINDS), kind, 1)
    ours._submit_command = silence  # type: ignore[method-assign]  # no answer comes
    client(ours).suspend()
    started = now()

    with pytest.raises(NoAnswerError, match="no answer") as caught:
        await wait(ours, timeout=timeout)

    assert isinstance(caught.value, LockTimeoutError)
    assert isinstance(caught.value, NoLeaderError)
    assert now() - started == pytest.approx(timeout or 2)


@virtual
async def test_try_lock_waits_full_handle_timeout_for_slow_connected_cluster() -> None:
    (lock,) = await handles(Replicas(*KINDS), DistributedLock, 1)
    silent = lock.with_timeout(7)
    silent._submit_command = silence  # type: ignore[method-assign]  # no answer comes
    started = now()

    with pytest.raises(NoAnswerError):
        await silent.try_lock()

    assert now() - started == 7


@virtual
async def test_try_lock_fails_quickly_if_cluster_becomes_unreachable() -> None:
    (lock,) = await handles(Replicas(*KINDS), DistributedLock, 1)
    silent = lock.with_timeout(None)
    silent._submit_command = silence  # type: ignore[method-assign]  # no answer comes
    tries = silent.try_lock()
    await turns()
    client(lock).suspend()
    started = now()

    with pytest.raises(NoAnswerError):
        await tries

    assert now() - started == 2


def silence(*_: Any, **__: Any) -> Any:
    return asyncio.get_running_loop().create_future()
