"""Tests that scopes and held objects expose only their public API, and explain misuse in their errors."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from copycat import blocking, coordination
from copycat.errors import ThreadError
from copycat.testing import Replicas, connect

SCOPES: dict[str, tuple[str, Callable[[Any, Any], Any]]] = {
    "lock.hold()": ("DistributedLock", lambda lock, _: lock.hold()),
    "orders.hold(key)": ("DistributedLocks", lambda orders, _: orders.hold(7)),
    "rules.read()": ("DistributedReadWriteLock", lambda rules, _: rules.read()),
    "gpus.hold(limit=4)": ("DistributedSemaphore", lambda gpus, _: gpus.hold(limit=4)),
    "election.lead()": ("DistributedLeaderElection", lambda election, _: election.lead()),
    "jobs.take()": ("DistributedQueue", lambda jobs, _: jobs.take()),
    "jobs.take_many(...)": ("DistributedQueue", lambda jobs, _: jobs.take_many(3)),
    "hold_all(...)": ("DistributedLock", lambda lock, module: module.hold_all(lock.hold())),
    "workers.join(name)": ("DistributedGroup", lambda workers, _: workers.join("w1")),
}
"""By how messages write it: the class of the resource, and what makes the scope of a handle and its module."""


async def handle_of(name: str) -> Any:
    kind = getattr(coordination, name)
    handle = await (await connect(Replicas(kind))).create("it", kind)
    if name == "DistributedQueue":
        await handle.put("letter")
    return handle


def offered(thing: object) -> set[str]:
    return {name for name in dir(thing) if name[0] != "_"}


@pytest.mark.parametrize("example", SCOPES)
async def test_plain_with_or_await_on_scope_raises_type_error_suggesting_async_with(example: str) -> None:
    name, make = SCOPES[example]
    scope = make(await handle_of(name), coordination)

    with pytest.raises(TypeError, match="'with' does not work") as plain, scope:
        pass
    with pytest.raises(TypeError, match="'await' does not work") as awaited:
        await scope

    assert all("write async with " in str(each.value) and example in str(each.value) for each in (plain, awaited))
    async with scope:
        pass


@pytest.fixture(scope="module")
def cc() -> Iterator[blocking.Copycat]:
    with blocking.open() as cc:
        yield cc


@pytest.mark.parametrize("example", SCOPES)
def test_blocking_scope_rejects_async_with_and_await(cc: blocking.Copycat, example: str) -> None:
    name, make = SCOPES[example]
    scope = make(cc.create(name, getattr(blocking, name)), blocking)

    async def enter() -> None:
        async with scope:
            pass

    async def wait() -> None:
        await scope

    for each in (enter, wait):
        with pytest.raises(TypeError, match="entered by a plain `with`"):
            each().send(None)


@pytest.mark.parametrize(
    ("example", "more"),
    [
        *((example, set()) for example in ("lock.hold()", "orders.hold(key)", "rules.read()", "gpus.hold(limit=4)")),
        ("election.lead()", {"epoch"}),
        ("jobs.take()", {"item", "attempt", "path"}),
    ],
)
async def test_held_object_exposes_only_documented_attributes(example: str, more: set[str]) -> None:
    name, make = SCOPES[example]
    scope = make(await handle_of(name), coordination)

    async with scope as held:
        assert offered(held) == {"token", "lost", "in_doubt", "check", "wait"} | more
        assert offered(scope) == {"was_lost"}


@pytest.mark.parametrize(
    "name", sorted({name for name, _ in SCOPES.values()} - {"DistributedLock", "DistributedGroup"})
)
async def test_release_raises_attribute_error_naming_correct_call(name: str) -> None:
    with pytest.raises(AttributeError, match=f"{name} has no 'release': write a"):
        (await handle_of(name)).release()


@pytest.mark.parametrize("example", SCOPES)
async def test_closing_held_handle_from_another_event_loop_raises_thread_error(example: str) -> None:
    name, make = SCOPES[example]
    handle = await handle_of(name)

    async with make(handle, coordination):
        with pytest.raises(ThreadError, match="belongs to another event loop"):
            await asyncio.to_thread(asyncio.run, handle.close())
        await asyncio.sleep(0)  # it would be cancelled here
