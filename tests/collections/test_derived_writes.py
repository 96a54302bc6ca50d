"""Tests that a write which derives from the old value neither ends a lifetime nor removes the value in silence."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context
from functools import partial
from math import inf
from random import Random
from typing import Any

import pytest

from copycat import REMOVE, Copycat, PersistenceMode, Transaction, blocking
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedLock
from copycat.errors import ApplicationError, NotYetSupportedError, Outcome
from copycat.raft.protocol.levels import SERVING_LEVEL_MIN
from copycat.testing import local_client
from tests.support.levels import released_levels
from tests.support.replicas import Replicas, connect

EPHEMERAL = PersistenceMode.EPHEMERAL
KINDS = DistributedMap, DistributedAtomicValue, DistributedCache, DistributedSet, DistributedCounter, DistributedLock
OLD, REORDERED_OLD, NEW = {"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 3}


async def replace_entry(_cc: Copycat, entries: Any, **options: Any) -> None:
    await entries.replace("k", NEW, version=(await entries.entry("k")).version, **options)


async def replace_value(_cc: Copycat, value: Any, **options: Any) -> None:
    await value.replace(NEW, version=(await value.entry()).version, **options)


async def write_after_read(cc: Copycat, handle: Any, guard: Any = None, **options: Any) -> None:
    async def write(t: Transaction) -> None:
        view = t.use(handle)
        if isinstance(handle, DistributedMap):
            await view.get("k")
            view.put("k", NEW, **options)
        elif isinstance(handle, DistributedSet):
            view.add("k", **options)
        else:
            await view.get()
            view.set(NEW, **options)

    await cc.transaction(write, guard=guard)


WRITES: dict[str, tuple[Any, Callable[..., Awaitable[object]]]] = {
    "map replace": (DistributedMap, lambda _, it, **o: it.replace("k", NEW, **o)),
    "map replace a value": (DistributedMap, lambda _, it, **o: it.replace("k", OLD, NEW, **o)),
    "map replace an equal value": (DistributedMap, lambda _, it, **o: it.replace("k", REORDERED_OLD, NEW, **o)),
    "map replace a version": (DistributedMap, replace_entry),
    "map update": (DistributedMap, lambda _, it, **o: it.update("k", lambda _: NEW, **o)),
    "map view": (DistributedMap, write_after_read),
    "value get_and_set": (DistributedAtomicValue, lambda _, it, **o: it.get_and_set(NEW, **o)),
    "value compare_and_set": (DistributedAtomicValue, lambda _, it, **o: it.compare_and_set(OLD, NEW, **o)),
    "value equal value": (DistributedAtomicValue, lambda _, it, **o: it.compare_and_set(REORDERED_OLD, NEW, **o)),
    "value replace": (DistributedAtomicValue, replace_value),
    "value update": (DistributedAtomicValue, lambda _, it, **o: it.update(lambda _: NEW, **o)),
    "value view": (DistributedAtomicValue, write_after_read),
    "cache replace": (DistributedCache, lambda _, it, **o: it.replace("k", NEW, **o)),
    "set add": (DistributedSet, lambda _, it, **o: it.add("k", **o)),
    "set view": (DistributedSet, write_after_read),
}


def store(handle: Any, **options: Any) -> Any:
    if isinstance(handle, DistributedSet):
        return handle.add("k", **options)
    return handle.set(OLD, **options) if isinstance(handle, DistributedAtomicValue) else handle.put("k", OLD, **options)


async def read(handle: Any) -> Any:
    if isinstance(handle, DistributedSet):
        return await handle.contains("k") or None
    return await (handle.get() if isinstance(handle, DistributedAtomicValue) else handle.get("k"))


def random_lifetime(rng: Random, kind: Any, seconds: int) -> dict[str, Any]:
    lifetime: dict[str, Any] = {"ttl": seconds} if rng.random() < 0.5 else {}
    return lifetime | ({"mode": EPHEMERAL} if kind is not DistributedCache and rng.random() < 0.4 else {})


@pytest.mark.parametrize("name", WRITES)
async def test_lifetime_ends_only_if_the_call_says_so(name: str) -> None:
    kind, write = WRITES[name]
    replicas = Replicas(*KINDS, count=2)
    cc = await connect(replicas)
    for seed in range(30):
        rng = Random(f"{name} {seed}")
        owner = await connect(replicas)
        own, handle = await owner.create(f"it {seed}", kind), await cc.create(f"it {seed}", kind)
        before = random_lifetime(rng, kind, 2)
        keep_ttl = rng.choice([None, None, True, False])
        given = {} if keep_ttl and "replace" in name else random_lifetime(rng, kind, 4)
        is_refused = keep_ttl is None and bool(before.keys() - given.keys()) and not (kind is DistributedSet and given)
        after = before if is_refused or keep_ttl else given
        facts = seed, before, given, keep_ttl

        await store(own, **before)
        call = write(owner, own, **given, **({} if keep_ttl is None else {"keep_ttl": keep_ttl}))
        if is_refused:
            with pytest.raises(ApplicationError, match=r"nothing was written.*keep_ttl=True.*keep_ttl=False") as caught:
                await call
            assert caught.value.outcome is Outcome.NOT_APPLIED
        else:
            await call

        value = True if kind is DistributedSet else OLD if is_refused else NEW
        closes_at = rng.choice([1, 3, 5])
        ends_at = min(after.get("ttl", inf), closes_at if "mode" in after else inf)
        for second in range(6):
            if second == closes_at:
                await owner.close()
            assert await read(handle) == (value if second < ends_at else None), (second, *facts)
            replicas.advance(1)


@pytest.mark.parametrize("name", WRITES)
async def test_write_acts_as_in_the_previous_release_until_the_level_rises(name: str) -> None:
    kind, write = WRITES[name]
    newest = Replicas(*KINDS).replicas[0].manager.levels
    replicas = Replicas(*KINDS, levels=released_levels(newest, SERVING_LEVEL_MIN))
    cc = await connect(replicas)
    handle = await cc.create("it", kind)
    await store(handle, ttl=1)
    await write(cc, handle)
    if kind is DistributedSet:
        with pytest.raises(NotYetSupportedError):
            await write(cc, handle, keep_ttl=False)
    replicas.advance(1)
    assert await read(handle) == (None if kind is DistributedSet else NEW)


async def test_removals_mismatches_and_expired_entries_need_no_keep_ttl() -> None:
    replicas = Replicas(*KINDS, count=2)
    cc = await connect(replicas)
    entries, value, names = [
        await cc.create(kind.__name__, kind) for kind in (DistributedMap, DistributedAtomicValue, DistributedSet)
    ]
    for handle in (entries, value, names):
        await store(handle, ttl=1, mode=EPHEMERAL)
    assert not await entries.replace("k", NEW, NEW)
    assert not await entries.replace("k", NEW, version=1)
    assert not await value.compare_and_set(None, NEW)
    assert await value.get_and_set(None) == OLD
    assert await entries.update("k", lambda _: REMOVE) is None
    assert await entries.is_empty()
    replicas.advance(1)
    assert await names.add("k")


@pytest.mark.parametrize("is_guarded", [True, False])
@pytest.mark.parametrize("options", [{"keep_ttl": True}, {"mode": EPHEMERAL}], ids=["keep_ttl", "mode"])
@pytest.mark.parametrize("name", [*(each for each in WRITES if each.startswith(("map", "value"))), "put", "set"])
async def test_entry_that_was_overwritten_under_a_guard_does_not_return(
    name: str, options: dict[str, Any], is_guarded: bool
) -> None:
    plain = {
        "put": (DistributedMap, lambda _, it, **o: it.put("k", NEW, **o)),
        "set": (DistributedAtomicValue, lambda _, it, **o: it.set(NEW, **o)),
    }
    kind, write = (WRITES | plain)[name]
    cc = await connect(Replicas(*KINDS))
    handle, lock = await cc.create("it", kind), await cc.create("lock", DistributedLock)
    await store(handle, mode=EPHEMERAL)

    async def take_lock() -> Any:
        return lock.guard(await lock.lock())

    guard = await asyncio.create_task(take_lock(), context=Context())  # this task's writes are not fenced
    await write(cc, handle, guard=guard if is_guarded else None, **options)
    local_client(cc).expire()
    assert await read(handle) == (None if is_guarded else NEW)


async def test_number_that_a_lost_holder_has_added_to_does_not_return() -> None:
    cc = await connect(Replicas(*KINDS))
    entries, lock = await cc.create("it", DistributedMap), await cc.create("lock", DistributedLock)
    for key in ("guarded", "fenced", "plain"):
        await entries.put(key, 1, mode=EPHEMERAL)

    async def take_lock() -> Any:
        token = await lock.lock()
        await entries.add("fenced")
        return lock.guard(token)

    await entries.add("guarded", guard=await asyncio.create_task(take_lock(), context=Context()))
    await entries.add("plain")
    local_client(cc).expire()
    assert await entries.items() == [("plain", 2)]


async def test_later_write_with_keep_ttl_does_not_bring_back_an_entry_of_a_lost_holder() -> None:
    cc = await connect(Replicas(*KINDS))
    entries, lock = await cc.create("it", DistributedMap), await cc.create("lock", DistributedLock)
    await entries.put("k", "standby", mode=EPHEMERAL)
    await entries.put("released", "idle", mode=EPHEMERAL)
    async with lock.hold():
        await entries.put("released", "done", keep_ttl=True)

    async def lead() -> None:
        await lock.lock()
        await entries.put("k", "primary", keep_ttl=True)

    await asyncio.create_task(lead(), context=Context())
    await entries.put("k", "primary", keep_ttl=True)
    local_client(cc).expire()
    assert await entries.items() == [("released", "done")]


@pytest.mark.parametrize("is_present", [True, False])
@pytest.mark.parametrize("kind", [DistributedMap, DistributedAtomicValue])
async def test_update_refuses_none_and_removes_only_with_remove(kind: Any, is_present: bool) -> None:
    handle = await (await connect(Replicas(*KINDS))).create("it", kind)
    update = partial(handle.update, "k") if kind is DistributedMap else handle.update
    if is_present:
        await store(handle)
    with pytest.raises(TypeError, match=r"returned None.*copycat\.REMOVE"):
        await update(lambda found: (found or {}).update(NEW))
    assert await read(handle) == (OLD if is_present else None)
    assert (await update(lambda _: REMOVE), await read(handle)) == (None, None)


@pytest.mark.slow
def test_blocking_api_follows_the_same_rules() -> None:
    with blocking.open() as cc:
        entries = cc.create("map", blocking.DistributedMap[str, int])
        value = cc.create("value", blocking.DistributedAtomicValue[int])
        names = cc.create("set", blocking.DistributedSet[str])
        entries.put("k", 1, ttl=1000)
        value.set(1, ttl=1000)
        names.add("k", ttl=1000)
        for update in (partial(entries.update, "k"), value.update):
            with pytest.raises(TypeError, match="returned None"):
                update(lambda _: None)
            with pytest.raises(ApplicationError, match="time to live"):
                update(lambda _: 2)
            assert update(lambda found: found + 1, keep_ttl=False) == 2
            assert update(lambda found: found + 1) == 3
            assert update(lambda _: REMOVE) is None
        with pytest.raises(ApplicationError, match="time to live"):
            names.start.add("k").get()
        assert (entries.get("k"), value.get(), names.add("k", keep_ttl=False), names.add("k")) == (
            None,
            None,
            False,
            False,
        )
