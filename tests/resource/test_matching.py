"""Tests that conditional writes match equal values whatever their bytes, and no other values."""

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from itertools import count
from math import nan
from random import Random
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest

from copycat import Copycat, blocking
from copycat.access import Right
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedLock
from copycat.errors import SerializationError
from copycat.io.serializer import Serializer
from copycat.io.transport.transport import Principal, Role
from copycat.resource.matching import ValueMatcher
from copycat.testing import simulate
from tests.support.replicas import Replicas, connect

KINDS = DistributedMap, DistributedAtomicValue, DistributedCache, DistributedSet, DistributedCounter
NOON = datetime(2024, 5, 1, 12, tzinfo=UTC)


@dataclass
class Old:
    name: str


@dataclass
class New:
    name: str
    is_admin: bool = False


@dataclass
class Identified:
    name: str
    id: UUID = field(default_factory=uuid4)


@dataclass
class Partial:
    name: str
    note: str = field(default="", compare=False)


@pytest.fixture
async def cc() -> Copycat:
    return await connect(Replicas(*KINDS, count=2))


def generate(rng: Random, depth: int = 0) -> tuple[Any, Any, Any]:
    """Return a type, a value that an untyped handle stores, and an equal value of that type with other bytes."""
    number = rng.randrange(100)
    zone = timezone(timedelta(hours=rng.randrange(1, 12)))
    choice = rng.randrange(10 if depth < 3 else 7)
    if choice < 7:
        return [
            (float, number, float(number)),
            (float, nan, nan),
            (str, str(number), str(number)),
            (Decimal, Decimal(f"{number}.50"), Decimal(f"{number}.5")),
            (datetime, NOON.astimezone(zone), NOON),
            (New, {"name": str(number)}, New(str(number))),
            (frozenset[int], [number, -1], frozenset({-1, number})),
        ][choice]
    kind, stored, equal = generate(rng, depth + 1)
    if choice == 7:
        return list[kind], [stored] * 2, [equal] * 2
    if choice == 8:
        return tuple[kind, int], [stored, number], (equal, number)
    return dict[str, kind], dict.fromkeys("ab", stored), dict.fromkeys("ba", equal)


async def test_value_that_get_returned_and_any_equal_value_match(cc: Copycat) -> None:
    raw_value, raw_map = await cc.create("value", DistributedAtomicValue), await cc.create("map", DistributedMap)
    for seed in range(150):
        kind, stored, equal = generate(Random(seed))
        value = await cc.create("value", DistributedAtomicValue[kind])
        entries = await cc.create("map", DistributedMap[str, kind])
        await raw_value.set(stored)
        for expected in (await value.get(), equal):
            await asyncio.gather(raw_value.set(stored), raw_map.put("a", stored), raw_map.put("b", stored))
            assert await entries.contains_value(expected), seed
            assert await value.compare_and_set(expected, None), seed
            assert await entries.replace("a", expected, equal), seed
            assert await entries.remove("b", expected), seed
            assert (await value.get(), await entries.keys()) == (None, ["a"]), seed


@pytest.mark.parametrize(
    ("kind", "stored", "expected"),
    [
        (Any, [1], [True]),
        (Any, {1: "a"}, {True: "a"}),
        (Any, {(1,)}, {(True,)}),
        (Any, [1], [1.0]),
        (Any, [1], (1,)),
        (Any, [1, 2], [2, 1]),
        (Any, {"a": 1}, {"a": 1, "b": None}),
        (float, 1, 2.0),
        (datetime, NOON, NOON.replace(tzinfo=None)),
        (Decimal, Decimal("NaN"), Decimal(1)),
        (New, {"name": "ann"}, New("ann", is_admin=True)),
        (Partial, {"name": "ann", "note": "a"}, Partial("ann", "b")),
        (Identified, {"name": "ann"}, Identified("bob")),
        (Identified, {"name": "ann", "id": UUID(int=1)}, Identified("ann")),
        (New, "of another type", New("ann")),
        (New, {"name": "ann"}, "of another type"),
    ],
)
async def test_other_value_does_not_match(kind: Any, stored: object, expected: object, cc: Copycat) -> None:
    await (await cc.create("map", DistributedMap)).put("k", stored)
    entries = await cc.create("map", DistributedMap[str, kind])
    assert not await entries.contains_value(expected)
    assert not await entries.remove("k", expected)
    assert not await entries.remove("absent", expected)
    assert await entries.size() == 1


async def test_record_matches_although_its_new_field_differs_at_each_read(cc: Copycat) -> None:
    await (await cc.create("it", DistributedAtomicValue[Old])).set(Old("ann"))
    value = await cc.create("it", DistributedAtomicValue[Identified])
    found = await value.get()
    assert await value.compare_and_set(found, found)
    assert await value.get() == found


async def test_moment_in_a_repeated_hour_matches_only_itself(cc: Copycat) -> None:
    first = datetime(2024, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Rome"))
    value = await cc.create("it", DistributedAtomicValue[datetime])
    await value.set(first)
    assert not await value.compare_and_set(first.replace(fold=1), None)
    assert await value.compare_and_set(first.astimezone(UTC), None)


def test_value_whose_encoding_differs_each_time_matches_only_an_equal_value() -> None:
    nonces = count()

    class Encrypting:
        def write(self, value: Old, buffer: Any, _serializer: Serializer) -> None:
            buffer.write_int(next(nonces))
            buffer.write_int(len(value.name))

        def read(self, _type: type, buffer: Any, _serializer: Serializer) -> Old:
            buffer.read_int()
            return Old("x" * buffer.read_int())

    serializer = Serializer().register(Old, Encrypting(), 1)
    stored, equal, other = [serializer.encode_value(Old(name)) for name in ("x", "x", "xx")]
    assert ValueMatcher(serializer, Old).is_any_equal(equal, [stored])
    assert not ValueMatcher(serializer, Old).is_any_equal(other, [stored])


async def test_write_keeps_the_fields_of_a_newer_release(cc: Copycat) -> None:
    old, new = [await cc.create("it", DistributedMap[str, kind]) for kind in (Old, New)]
    await new.put("k", New("ann", is_admin=True))
    assert await old.replace("k", Old("ann"), Old("Ann"))
    assert await new.get("k") == New("Ann", is_admin=True)


async def test_second_step_sees_nothing_that_a_later_call_has_written(cc: Copycat) -> None:
    entries = await cc.create("it", DistributedMap[str, list[float]])
    await entries.put("k", [5.0])
    calls = entries.replace("k", [1.0], [2.0]), entries.contains_value([1.0]), entries.put("k", [1.0])
    assert await asyncio.gather(*calls) == [False, False, [5.0]]
    assert await entries.get("k") == [1.0]


async def test_only_one_of_two_rivals_matches(cc: Copycat) -> None:
    value = await cc.create("it", DistributedAtomicValue[float])
    await value.set(0)
    assert await asyncio.gather(value.compare_and_set(0.0, 1.0), value.compare_and_set(0.0, 2.0)) == [True, False]


async def test_arguments_are_read_at_the_call_and_a_cancelled_call_takes_no_further_step(cc: Copycat) -> None:
    value = await cc.create("it", DistributedAtomicValue[list[float]])
    await value.set([0])
    value.compare_and_set([0.0], [9.0]).cancel()
    expected, new = [0.0], [1.0]
    call = value.compare_and_set(expected, new)
    expected.clear()
    new.clear()
    assert (await call, await value.get()) == (True, [1.0])


async def test_call_that_a_holder_has_not_awaited_writes_nothing_after_the_release() -> None:
    cc = await connect(Replicas(DistributedAtomicValue, DistributedLock))
    value, lock = await cc.create("it", DistributedAtomicValue[float]), await cc.create("lock", DistributedLock)
    await value.set(0)
    async with lock.hold():
        call = value.compare_and_set(0.0, 1.0)
    assert (await call, await value.get()) == (False, 0)
    async with lock.hold():
        assert await value.compare_and_set(0.0, 1.0)


async def test_contains_value_reads_every_page(cc: Copycat) -> None:
    entries = await cc.create("it", DistributedMap[str, float])
    await asyncio.gather(*(entries.put(f"{number:04}", number) for number in range(1100)))
    assert (await entries.contains_value(1099.0), await entries.contains_value(1100.0)) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False])
def test_blocking_calls_match_equal_values(is_shared: bool, tmp_path: Any) -> None:
    with blocking.open(tmp_path, shared=is_shared) as cc:
        value = cc.create("value", blocking.DistributedAtomicValue[list[float]])
        entries = cc.create("map", blocking.DistributedMap[str, float])
        for _ in range(5):  # later calls may use the socket directly
            value.set([0])
            entries.put("k", 0)
            assert (value.compare_and_set([1.0], [2.0]), value.compare_and_set([0.0], [1])) == (False, True)
            expected, new = [1.0], [2.0]
            started = value.start.compare_and_set(expected, new)
            expected.clear()
            new.clear()
            assert (started.get(), value.get()) == (True, [2.0])
            assert (entries.contains_value(0.0), entries.replace("k", 0.0, 1), entries.remove("k", 1.0)) == (True,) * 3


@pytest.mark.parametrize("kind", KINDS)
async def test_handle_is_not_mistaken_for_its_value(kind: Any, cc: Copycat) -> None:
    handle, other = await cc.create("it", kind), await cc.create("other", kind)
    for value in (0, False, "", {}, set(), Old("ann")):
        with pytest.raises(TypeError, match=r"never equals a value: write .*await"):
            _ = handle != value
    assert [None, other, object(), handle].index(handle) == 3
    assert {handle: 1}[handle] == 1
    if kind in (DistributedAtomicValue, DistributedCounter):
        with pytest.raises(TypeError, match=r"write if await \w+\.get\(\)"):
            bool(handle)
    else:
        assert handle


async def test_reads_and_removals_refuse_a_key_of_another_type(cc: Copycat) -> None:
    entries: Any = await cc.create("map", DistributedMap[int, int])
    cache: Any = await cc.create("cache", DistributedCache[int, int])
    names: Any = await cc.create("set", DistributedSet[int])
    calls = [
        *(entries.get, entries.entry, entries.contains_key, entries.remove, entries.discard),
        *(cache.get, cache.remove, cache.touch, cache.ttl, cache.add_if_present, names.contains, names.remove),
        lambda key: entries.remove(key, 1),
        lambda key: entries.remove(key, version=1),
        lambda key: entries.touch(key, ttl=1),
        lambda key: entries.on_add(print, key=key),
        lambda key: entries.get_many([key]),
        lambda key: cache.get_many([key]),
    ]
    for call in calls:
        with pytest.raises(SerializationError, match="'42' is not int"):
            call("42")
        await call(42)


@pytest.mark.simulation
def test_mismatch_is_no_error_for_a_user_who_may_only_write() -> None:
    async def scenario(cluster: Any) -> None:
        admin = await cluster.client("admin")
        await (await admin.create("it", DistributedAtomicValue[float])).set(1.0)
        await admin.access.grant("web", "it", Right.WRITE, prepare=True)
        await admin.access.set_mode("on")
        await cluster.client("host")
        transport = cluster.network.transport(cluster.hosts["host"], Principal(Role.USER, "web", "2"))
        web = await cluster.client("web", beside="host", transport=transport)
        value = await web.get("it", DistributedAtomicValue[float])
        assert (await value.compare_and_set(2.0, 3.0), await value.compare_and_set(1.0, 3.0)) == (False, True)

    simulate(scenario)
