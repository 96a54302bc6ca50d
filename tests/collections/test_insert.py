"""Tests of `insert`, which returns True only to the first caller on every resource that has it."""

import asyncio
from typing import Any

import pytest

from copycat import PersistenceMode
from copycat.collections import DistributedCache, DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import LockLostError, Outcome
from tests.support.claims import handles
from tests.support.replicas import Replicas, connect


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedCache, DistributedMap, DistributedLock)


@pytest.fixture(params=[DistributedMap, DistributedCache], ids=["map", "cache"])
async def jobs(request: pytest.FixtureRequest, replicas: Replicas) -> list[Any]:
    """The handles of three programs."""
    return await handles(replicas, request.param, 3)


async def test_only_first_concurrent_insert_succeeds(jobs: list[Any]) -> None:
    assert await asyncio.gather(*(each.insert("job", number) for number, each in enumerate(jobs))) == [
        True,
        False,
        False,
    ]
    assert await jobs[1].get("job") == 0


@pytest.mark.parametrize("value", [0, False, "", []])
async def test_second_insert_returns_false_for_any_stored_value(jobs: list[Any], value: object) -> None:
    assert (await jobs[0].insert("job", value), await jobs[1].insert("job", value)) == (True, False)


async def test_insert_succeeds_again_after_expiry_or_removal(jobs: list[Any], replicas: Replicas) -> None:
    assert await jobs[0].insert("job", 1, ttl=10)
    assert not await jobs[1].insert("job", 2, ttl=100)
    replicas.advance(10)
    assert await jobs[1].insert("job", 2)
    await jobs[2].remove("job")
    assert await jobs[2].insert("job", 3)


async def test_insert_with_lost_guard_writes_nothing(jobs: list[Any], replicas: Replicas) -> None:
    lock = await (await connect(replicas)).create("lock", DistributedLock)
    guard = lock.guard(await lock.lock())
    assert await jobs[0].insert("job", 1, guard=guard)
    await lock.unlock()

    with pytest.raises(LockLostError) as caught:
        await jobs[0].insert("other", 1, guard=guard)
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert await jobs[0].get("other") is None


async def test_ephemeral_insert_is_removed_when_session_ends(replicas: Replicas) -> None:
    ours, theirs = await handles(replicas, DistributedMap, 2)
    assert await ours.insert("job", 1, mode=PersistenceMode.EPHEMERAL)
    replicas.end(ours.session.session)  # type: ignore[attr-defined]  # of a LocalClient
    assert await theirs.insert("job", 2)


@pytest.mark.parametrize("value", [0, False, "", [], 1])
async def test_discard_returns_whether_key_existed_for_any_stored_value(replicas: Replicas, value: object) -> None:
    (stock,) = await handles(replicas, DistributedMap, 1)
    await stock.put("apples", value)

    assert (await stock.discard("apples"), await stock.discard("apples"), await stock.size()) == (True, False, 0)
