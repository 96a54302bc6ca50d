"""Creates handles of locks, elections and queues, and inspects what their state machines hold."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import pytest

from copycat.coordination import DistributedLeaderElection, DistributedQueue, Term
from copycat.coordination.queue_machine import DONE, PUT, WRITE
from copycat.resource import Resource
from copycat.testing import LocalClient
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns

RESOURCE_ID = 3  # of the first resource: the log begins with the types, a session and its creation
PATH = "the one"

R = TypeVar("R", bound=Resource)


async def handles(replicas: Replicas, kind: type[R], count: int) -> list[R]:
    """Handles on the one resource, each in a process of its own."""
    return [await (await connect(replicas)).create(PATH, kind) for _ in range(count)]


def client(handle: Resource) -> LocalClient:
    """The session a handle stands on, to suspend, lose or expire."""
    session = handle.session
    assert isinstance(session, LocalClient)
    return session


def machine(replicas: Replicas) -> Any:
    """The state machine of the one resource."""
    return replicas.replicas[0].machine(RESOURCE_ID)


def listening_sessions(replicas: Replicas) -> list[int]:
    """The sessions that listen, in order."""
    return list(machine(replicas)._audience._topics_by_session)


def waiting_sessions(replicas: Replicas) -> list[int]:
    """The sessions in line, in order; the holder's is not in it."""
    return [claim.session.id for claim in machine(replicas)._wait_queue.values()]


def holder(replicas: Replicas) -> int | None:
    """The session that holds."""
    claim = machine(replicas)._holder
    return None if claim is None else claim.session.id


def assert_nothing_is_left(replicas: Replicas, *claimants: Any) -> None:
    """Nobody holds, nobody waits, no timer runs, and the handles remember nothing."""
    assert (holder(replicas), waiting_sessions(replicas)) == (None, [])
    assert len(replicas.replicas[0].context.timers) == 0
    for claimant in claimants:
        assert (claimant._pending_requests, claimant._grants) == ({}, {})


def call_first(future: Any, first: Callable[[Any], object]) -> None:
    """Call `first` when the future is done, before those who wait for it already."""
    callbacks = list(future._callbacks or ())
    for callback, _ in callbacks:
        future.remove_done_callback(callback)
    future.add_done_callback(first)
    for callback, context in callbacks:
        future.add_done_callback(callback, context=context)


async def wait_forever(term: Term) -> None:
    await asyncio.get_running_loop().create_future()


async def start_candidate(
    election: DistributedLeaderElection, function: Callable[[Term], Awaitable[Any]] = wait_forever
) -> asyncio.Task[Any]:
    """`run(function)` under way: the function has begun, or this waits to be elected."""
    task = asyncio.ensure_future(election.run(function))
    await turns()
    return task


async def cancel_and_wait(task: asyncio.Task[Any]) -> None:
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def count_commands(monkeypatch):
    """Count the requests and watches of all queues from now on, by operation."""
    counts = Counter()
    submit = DistributedQueue.command

    def counting(self, operation, *arguments, **options):
        counts[operation] += operation not in (PUT, WRITE, DONE)
        return submit(self, operation, *arguments, **options)

    monkeypatch.setattr(DistributedQueue, "command", counting)
    return counts
