"""Tests of `insert`, which returns True only to the first caller on every resource that has it."""

import asyncio
from typing import Any

import pytest

from copycat import PersistenceMode
from copycat.collections import DistributedCache, DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import LockLostError, Outcome
from tests.coordination.support import handles
from tests.resource.harness import Replicas, connect


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedCache, DistributedMap, DistributedLock)


@pytest.fixture(params=[DistributedMap, DistributedCache], ids=["map", "cache"])
async def jobs(request: pytest.FixtureRequest, replicas: Replicas) -> list[Any]:
    """The handles of three programs."""
    return await handles(replicas, request.param, 3)


async def test_the_first_of_several_is_told_so_and_its_value_stays(jobs: list[Any]) -> None:
    assert await asyncio.gather(*(each.insert("job", number) for number, each in enumerate(jobs))) == [
        True,
        False,
        False,
    ]
    assert await jobs[1].get("job") == 0


@pytest.mark.parametrize("value", [0, False, "", []])
async def test_it_is_there_whatever_it_is(jobs: list[Any], value: object) -> None:
    assert (await jobs[0].insert("job", value), await jobs[1].insert("job", value)) == (True, False)


async def test_after_its_time_or_once_removed_there_is_a_first_one_again(jobs: list[Any], replicas: Replicas) -> None:
    assert await jobs[0].insert("job", 1, ttl=10)
    assert not await jobs[1].insert("job", 2, ttl=100)
    replicas.advance(10)
    assert await jobs[1].insert("job", 2)
    await jobs[2].remove("job")
    assert await jobs[2].insert("job", 3)


async def test_with_a_guard_that_is_lost_nothing_is_written(jobs: list[Any], replicas: Replicas) -> None:
    lock = await (await connect(replicas)).create("lock", DistributedLock)
    guard = lock.guard(await lock.lock())
    assert await jobs[0].insert("job", 1, guard=guard)
    await lock.unlock()

    with pytest.raises(LockLostError) as caught:
        await jobs[0].insert("other", 1, guard=guard)
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert await jobs[0].get("other") is None


async def test_what_a_map_keeps_for_a_session_goes_with_it(replicas: Replicas) -> None:
    ours, theirs = await handles(replicas, DistributedMap, 2)
    assert await ours.insert("job", 1, mode=PersistenceMode.EPHEMERAL)
    replicas.end(ours.session.session)  # type: ignore[attr-defined]  # of a LocalClient
    assert await theirs.insert("job", 2)


@pytest.mark.parametrize("value", [0, False, "", [], 1])
async def test_discard_tells_whether_there_was_a_value_whatever_it_was(replicas: Replicas, value: object) -> None:
    (stock,) = await handles(replicas, DistributedMap, 1)
    await stock.put("apples", value)

    assert (await stock.discard("apples"), await stock.discard("apples"), await stock.size()) == (True, False, 0)
