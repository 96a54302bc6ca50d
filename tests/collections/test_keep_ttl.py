"""Tests of writes that keep an entry's lifetime, in maps, values, caches and transactions."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import pytest

from copycat import Copycat, PersistenceMode, Transaction, blocking
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.atomic import value as value_machine
from copycat.collections import DistributedCache, DistributedMap, DistributedSet, map_machine
from copycat.coordination import DistributedLock
from copycat.errors import ApplicationError, ConfigurationError, NotYetSupportedError, Outcome
from copycat.raft.protocol.levels import Level
from copycat.testing import local_client
from tests.support.levels import released_levels
from tests.support.replicas import Replicas, connect

EPHEMERAL = PersistenceMode.EPHEMERAL
KINDS = DistributedMap, DistributedAtomicValue, DistributedCache, DistributedSet, DistributedCounter, DistributedLock


async def replace_version(_cc: Copycat, entries: Any, **options: Any) -> None:
    assert await entries.replace("k", 2, version=(await entries.entry("k")).version, **options)


async def replace_value_version(_cc: Copycat, value: Any, **options: Any) -> None:
    entry = await value.entry()
    assert await value.replace(2, version=entry.version if entry else 0, **options)


async def compare_and_set(_cc: Copycat, value: Any, **options: Any) -> None:
    assert await value.compare_and_set(await value.get(), 2, **options)


async def put_with_guard(cc: Copycat, entries: Any, **options: Any) -> None:
    async with (await cc.create("lock", DistributedLock)).hold() as held:
        await entries.put("k", 2, guard=held, **options)


def in_transaction(cc: Copycat, write: Callable[[Transaction], object]) -> Awaitable[object]:
    return cc.transaction(lambda t: asyncio.sleep(0, write(t)))


class Write(NamedTuple):
    """A way to write the value 2, at the key "k" if the resource has keys."""

    kind: Any
    call: Callable[..., Awaitable[object]]
    can_create: bool = True


WRITES = {
    "map put": Write(DistributedMap, lambda _, it, **o: it.put("k", 2, **o)),
    "map put with a guard": Write(DistributedMap, put_with_guard),
    "map replace": Write(DistributedMap, lambda _, it, **o: it.replace("k", 2, **o), False),
    "map replace a value": Write(DistributedMap, lambda _, it, **o: it.replace("k", 1, 2, **o), False),
    "map replace a version": Write(DistributedMap, replace_version, False),
    "map update": Write(DistributedMap, lambda _, it, **o: it.update("k", lambda _: 2, **o)),
    "map view": Write(DistributedMap, lambda cc, it, **o: in_transaction(cc, lambda t: t.use(it).put("k", 2, **o))),
    "value set": Write(DistributedAtomicValue, lambda _, it, **o: it.set(2, **o)),
    "value get_and_set": Write(DistributedAtomicValue, lambda _, it, **o: it.get_and_set(2, **o)),
    "value compare_and_set": Write(DistributedAtomicValue, compare_and_set),
    "value replace": Write(DistributedAtomicValue, replace_value_version),
    "value update": Write(DistributedAtomicValue, lambda _, it, **o: it.update(lambda _: 2, **o)),
    "value view": Write(
        DistributedAtomicValue, lambda cc, it, **o: in_transaction(cc, lambda t: t.use(it).set(2, **o))
    ),
    "cache put": Write(DistributedCache, lambda _, it, **o: it.put("k", 2, **o)),
    "cache replace": Write(DistributedCache, lambda _, it, **o: it.replace("k", 2, **o), False),
}


def writes(condition: Callable[[Write], bool] = lambda _: True) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("write", [pytest.param(w, id=name) for name, w in WRITES.items() if condition(w)])


def put(handle: Any, number: int, **options: Any) -> Awaitable[object]:
    is_value = isinstance(handle, DistributedAtomicValue)
    done: Awaitable[object] = handle.set(number, **options) if is_value else handle.put("k", number, **options)
    return done


async def get(handle: Any) -> Any:
    return await (handle.get() if isinstance(handle, DistributedAtomicValue) else handle.get("k"))


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(*KINDS, count=2)


@pytest.fixture
async def cc(replicas: Replicas) -> Copycat:
    return await connect(replicas)


@writes()
@pytest.mark.parametrize("keep_ttl", [True, False])
async def test_entry_expires_at_its_original_time_only_with_keep_ttl(
    write: Write, keep_ttl: bool, cc: Copycat, replicas: Replicas
) -> None:
    handle = await cc.create("it", write.kind)
    await put(handle, 1, ttl=10)
    replicas.advance(6)
    await write.call(cc, handle, keep_ttl=keep_ttl)
    replicas.advance(3.999)
    assert await get(handle) == 2
    replicas.advance(0.001)
    assert await get(handle) == (None if keep_ttl else 2)


@writes(lambda write: write.can_create)
@pytest.mark.parametrize("is_new", [True, False])
async def test_ttl_applies_only_to_a_new_entry(write: Write, is_new: bool, cc: Copycat, replicas: Replicas) -> None:
    handle = await cc.create("it", write.kind)
    if not is_new:
        await put(handle, 1)
    await write.call(cc, handle, ttl=5, keep_ttl=True)
    assert await get(handle) == 2
    replicas.advance(5)
    assert await get(handle) == (None if is_new else 2)


@writes(lambda write: write.kind is not DistributedCache)
async def test_ephemeral_entry_stays_with_its_owner_and_returns(write: Write, cc: Copycat, replicas: Replicas) -> None:
    owner, writer = await connect(replicas), await connect(replicas)
    await put(await owner.create("it", write.kind), 1, mode=EPHEMERAL)
    await write.call(writer, await writer.create("it", write.kind), keep_ttl=True)
    await writer.close()
    local_client(owner).expire()
    handle = await cc.create("it", write.kind)
    assert await get(handle) == 2
    await owner.close()
    assert await get(handle) is None


@pytest.mark.parametrize("kind", [DistributedMap, DistributedAtomicValue])
@pytest.mark.parametrize("is_claim", [True, False])
async def test_keep_ttl_does_not_decide_whether_an_entry_returns(kind: Any, is_claim: bool, cc: Copycat) -> None:
    handle = await cc.create("it", kind)
    if is_claim:
        await WRITES["map update" if kind is DistributedMap else "value update"].call(cc, handle, mode=EPHEMERAL)
    await put(handle, 3, mode=EPHEMERAL, keep_ttl=True)
    local_client(cc).expire()
    assert await get(handle) == (None if is_claim else 3)


@pytest.mark.parametrize("kind", [DistributedMap, DistributedAtomicValue])
async def test_update_starts_again_without_an_entry_that_expires_meanwhile(
    kind: Any, cc: Copycat, replicas: Replicas
) -> None:
    handle = await cc.create("it", kind)
    await put(handle, 41, ttl=1)
    seen = []

    def increment(number: int | None) -> int:
        seen.append(number)
        replicas.advance(1)
        return (number or 0) + 1

    key = ("k",) if kind is DistributedMap else ()
    assert await handle.update(*key, increment, ttl=5, keep_ttl=True) == 1
    assert seen == [41, None]
    replicas.advance(5)
    assert await get(handle) is None


async def test_expired_entry_that_is_still_stored_has_no_lifetime_to_keep(cc: Copycat, replicas: Replicas) -> None:
    owner = await connect(replicas)
    theirs = await owner.create("it", DistributedMap[int, int])
    await asyncio.gather(*(theirs.put(key, 1, mode=EPHEMERAL) for key in range(200)))  # too many to remove at once
    await owner.close()
    entries = await cc.create("it", DistributedMap[int, int])
    assert await entries.put(0, 2, keep_ttl=True) is None
    await in_transaction(cc, lambda t: t.use(entries).put(1, 2, keep_ttl=True))
    replicas.advance(1)
    assert await entries.items() == [(0, 2), (1, 2)]


async def test_write_has_a_new_version_and_reaches_watches(cc: Copycat, replicas: Replicas) -> None:
    entries = await cc.create("it", DistributedMap[str, int])
    await entries.put("k", 1, ttl=1)
    async with entries.watch() as changes:
        assert await entries.put("k", 2, keep_ttl=True) == 1
        entry = await entries.entry("k")
        assert entry is not None
        assert [(each.old, each.new, each.version) for each in await anext(changes)] == [(1, 2, entry.version)]
        replicas.advance(1)
        assert [(each.old, each.new) for each in await anext(changes)] == [(2, None)]


async def test_cache_counts_the_size_of_the_new_value(cc: Copycat) -> None:
    cache = await cc.create("it", DistributedCache[str, bytes])
    await cache.set_limit(1000)
    await cache.put("k", b"", ttl=1)
    assert await cache.put("k", bytes(500), keep_ttl=True)
    assert (await cache.figures()).used_bytes > 500
    assert not await cache.put("k", bytes(1000), keep_ttl=True)
    assert (await cache.get("k"), await cache.ttl("k")) == (None, 0)


def replicas_before_the_level() -> Replicas:
    newest = Replicas(*KINDS).replicas[0].manager.levels
    return Replicas(*KINDS, levels=released_levels(newest, Level.KEPT_LIFETIMES - 1))


@writes()
async def test_write_is_refused_until_the_level_begins(write: Write) -> None:
    cc = await connect(replicas_before_the_level())
    handle = await cc.create("it", write.kind)
    # For an absent key, `update` of a map sends a plain `put_if_absent`, which every version has.
    for number in (None, 1) if write.can_create and write is not WRITES["map update"] else (1,):
        if number:
            await put(handle, number)
        with pytest.raises(NotYetSupportedError) as caught:
            await write.call(cc, handle, keep_ttl=True)
        assert (caught.value.outcome, await get(handle)) == (Outcome.NOT_APPLIED, number)


async def test_refused_transaction_writes_nothing() -> None:
    cc = await connect(replicas_before_the_level())
    entries, count = await cc.create("it", DistributedMap[str, int]), await cc.create("count", DistributedCounter)

    def write(t: Transaction) -> None:
        t.use(count).add()
        t.use(entries).put("other", 1)
        t.use(entries).put("k", 2, keep_ttl=True)

    with pytest.raises(NotYetSupportedError):
        await in_transaction(cc, write)
    assert (await count.get(), await entries.size()) == (0, 0)


@writes()
async def test_keep_ttl_is_not_a_number_of_seconds(write: Write, cc: Copycat) -> None:
    handle = await cc.create("it", write.kind)
    await put(handle, 1)
    with pytest.raises(ConfigurationError, match="keep_ttl must be True or False, not 60"):
        await write.call(cc, handle, keep_ttl=60)


@writes(lambda write: not write.can_create)
async def test_ttl_that_would_never_apply_is_refused(write: Write, cc: Copycat) -> None:
    handle = await cc.create("it", write.kind)
    await put(handle, 1)
    with pytest.raises(ConfigurationError, match="never creates an entry"):
        await write.call(cc, handle, ttl=1, keep_ttl=True)


async def test_malformed_commands_change_nothing(cc: Copycat) -> None:
    entries, value = await cc.create("map", DistributedMap), await cc.create("value", DistributedAtomicValue)
    await entries.put("k", 1)
    for command in (
        entries.command(map_machine.KEEP_LIFETIME, map_machine.REMOVE, b"sk", 0, 0),
        entries.command(map_machine.WRITE_KEEPING, [], [b"sk", None, 0, 0], [[]]),
        value.command(value_machine.KEEP_LIFETIME, value_machine.LISTEN, 0, 0),
        value.command(value_machine.WRITE_KEEPING, [], [b"", b"\x01", 0, 0], None),
    ):
        with pytest.raises(ApplicationError, match="lifetime"):
            await command
    assert (await entries.get("k"), await value.get()) == (1, None)


@pytest.mark.slow
def test_blocking_api_keeps_lifetimes() -> None:
    with blocking.open() as cc:
        entries = cc.create("map", blocking.DistributedMap[str, int])
        assert entries.update("k", lambda number: (number or 0) + 1, mode=EPHEMERAL, keep_ttl=True) == 1
        assert entries.update("k", lambda number: (number or 0) + 1, keep_ttl=True) == 2
        cc.transaction(lambda t: t.use(entries).put("k", 3, keep_ttl=True))
        assert entries.start.put("k", 4, keep_ttl=True).result() == 3
        cache = cc.create("cache", blocking.DistributedCache[str, int])
        cache.put("k", 1, ttl=1000)
        cache.put("k", 2, keep_ttl=True)
        assert cache.ttl("k")


@pytest.mark.parametrize("is_old_cluster", [True, False])
async def test_transaction_changes_lifetimes_of_elements_as_plain_calls_do(is_old_cluster: bool) -> None:
    replicas = replicas_before_the_level() if is_old_cluster else Replicas(*KINDS)
    cc = await connect(replicas)
    names = await cc.create("it", DistributedSet[str])
    await names.add("permanent", ttl=1)
    await names.add("renewed", ttl=1)
    removed: list[str] = []
    await names.on_remove(removed.append)

    def write(t: Transaction) -> None:
        t.use(names).remove("permanent")
        t.use(names).add("permanent")
        t.use(names).remove("renewed")
        t.use(names).add("renewed", ttl=9)
        t.use(names).add("expiring", ttl=1)
        t.use(names).add("expiring", keep_ttl=True)

    await in_transaction(cc, write)
    replicas.advance(1)
    assert await names.members() == ["permanent", "renewed"]
    assert removed == ["permanent", "expiring"]  # a new `ttl` needs no removal
