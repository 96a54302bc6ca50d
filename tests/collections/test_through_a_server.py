"""Tests of maps, sets and values through a real server with its clock and connections, not only state machines."""

import asyncio
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedLock
from copycat.errors import DecodeError, Outcome
from copycat.opening import open as open_copycat


@pytest.mark.long
async def test_listeners_are_notified_of_ttl_expiry() -> None:
    gone: asyncio.Queue[Any] = asyncio.Queue()
    async with open_copycat() as cc:
        users = await cc.create("users", DistributedMap[str, int])
        online = await cc.create("online", DistributedSet[str])
        price = await cc.create("price", DistributedAtomicValue[int])
        await users.on_remove(gone.put_nowait)
        await online.on_remove(gone.put_nowait)
        await price.on_change(lambda change: gone.put_nowait(change) if change.new is None else None)

        await users.put("ann", 41, ttl=0.05)
        change = await gone.get()
        assert (change.key, change.old, change.new) == ("ann", 41, None)
        await online.add("bob", ttl=0.05)
        assert await gone.get() == "bob"
        await price.set(7, ttl=0.05)
        assert (await gone.get()).old == 7
        assert (await users.is_empty(), await online.is_empty(), await price.get()) == (True, True, None)


async def test_put_if_absent_reports_not_applied_if_existing_value_is_undecodable() -> None:
    async with open_copycat() as cc:
        await (await cc.create("users", DistributedMap)).put("ann", "text")
        users = await cc.create("users", DistributedMap[str, int])
        lock = await cc.create("lock", DistributedLock)

        async with lock.hold() as held:
            for guard in (None, held):
                with pytest.raises(DecodeError, match="key 'ann' is not of type int") as caught:
                    await users.put_if_absent("ann", 41, guard=guard)
                assert caught.value.outcome is Outcome.NOT_APPLIED
                assert "applied" not in str(caught.value)
        with pytest.raises(DecodeError, match="the command was applied"):
            await users.put("ann", 41)
        assert await users.put_if_absent("ann", 42) == 41


@pytest.mark.slow
async def test_iteration_over_many_keys_spans_several_pages() -> None:
    async with open_copycat() as cc:
        users = await cc.create("users", DistributedMap[str, int])
        await asyncio.gather(*(users.put(f"user {number:04}", number) for number in range(2500)))

        assert [value async for value in users.values()] == list(range(2500))
        assert [key async for key, _ in users.items("user 24")] == [f"user 24{number:02}" for number in range(100)]


@pytest.mark.long
async def test_concurrent_updates_retry_with_large_conflicting_values() -> None:
    """Together, the current values exceed the size limit of one response."""
    async with open_copycat() as cc:
        texts = await cc.create("texts", DistributedMap[int, bytes])
        others: list[asyncio.Future[Any]] = []

        def shorten(value: bytes | None) -> bytes:
            if not others:  # all have read that there is none
                others.extend(texts.put(key, bytes(1_000_000)) for key in range(40))
            return b"new" if value is None else b"of %d" % len(value)

        shown = await asyncio.gather(*(texts.update(key, shorten) for key in range(40)))

        assert set(shown) == {b"of 1000000"}
        assert {value async for value in texts.values()} == {b"of 1000000"}
