"""Tests that an older release of a program preserves the fields of a value that only a newer release knows."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any
from uuid import UUID

import msgspec
import pytest

from copycat import Copycat, Transaction
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap
from copycat.errors import SerializationError, TooLargeError
from copycat.io.serializer import Serializer
from copycat.testing import Replicas, connect


class Plan(Enum):
    FREE = "free"


@dataclass
class OldPlace:
    city: str


@dataclass
class NewPlace:
    city: str
    code: int = 0


@dataclass
class OldUser:
    age: int
    home: OldPlace | None
    trips: list[OldPlace] = field(default_factory=list)
    plan: Plan = Plan.FREE


@dataclass
class NewUser:
    age: int
    home: NewPlace | None
    trips: list[NewPlace] = field(default_factory=list)
    plan: Plan = Plan.FREE
    account: UUID | None = None


class OldRow(msgspec.Struct, array_like=True, tag="row"):
    place: OldPlace


class NewRow(msgspec.Struct, array_like=True, tag="row"):
    place: NewPlace
    code: int = 0


class OldCat(msgspec.Struct, tag="cat", rename="upper"):
    name: str


class NewCat(msgspec.Struct, tag="cat", rename="upper"):
    name: str
    code: int = 0


class Dog(msgspec.Struct, tag="dog", rename="upper"):
    name: str
    code: int = 0


class OldDog(msgspec.Struct, tag="dog", rename="upper"):
    name: str


ROME, OSLO, LIMA = NewPlace("Rome", 1), NewPlace("Oslo", 2), NewPlace("Lima", 3)
ANN = NewUser(41, ROME, [OSLO, LIMA], account=UUID(int=7))
USERS, LISTS = (OldUser, NewUser), (list[OldPlace], list[NewPlace])
CATS = OldCat | OldDog, NewCat | Dog


def grow_older(user: OldUser) -> OldUser:
    user.age += 1
    user.trips[1].city = "Quito"
    return user


CHANGES: dict[str, tuple[tuple[Any, Any], Any, Callable[[Any], Any], Any]] = {
    "a copy": (USERS, ANN, lambda user: replace(user, age=42), replace(ANN, age=42)),
    "in place": (USERS, ANN, grow_older, replace(ANN, age=42, trips=[OSLO, NewPlace("Quito", 3)])),
    "a record goes": (USERS, ANN, lambda user: replace(user, home=None), replace(ANN, home=None)),
    "a list is turned": (LISTS, [ROME, OSLO, LIMA], lambda places: places[::-1], [LIMA, OSLO, ROME]),
    "a list moves on": (LISTS, [ROME, OSLO], lambda places: [places[1], OldPlace("Bern")], [OSLO, NewPlace("Bern")]),
    "a list is shorter": (LISTS, [ROME, OSLO], lambda _: [OldPlace("Oslo")], [OSLO]),
    "equal members": (LISTS, [ROME, NewPlace("Rome", 2)], lambda places: places, [ROME, NewPlace("Rome", 2)]),
    "many members": (LISTS, [ROME, OSLO] * 20, lambda places: places[:-1], ([ROME, OSLO] * 20)[:-1]),
    "a tuple": (
        (tuple[int, OldPlace], tuple[int, NewPlace]),
        (1, ROME),
        lambda pair: (2, pair[1]),
        (2, ROME),
    ),
    "a dict": (
        (dict[UUID, OldPlace], dict[UUID, NewPlace]),
        {UUID(int=1): ROME, UUID(int=2): OSLO},
        lambda places: {UUID(int=3): OldPlace("Bern"), UUID(int=2): places[UUID(int=2)]},
        {UUID(int=3): NewPlace("Bern"), UUID(int=2): OSLO},
    ),
    "a row": ((OldRow, NewRow), NewRow(ROME, 5), lambda row: OldRow(row.place), NewRow(ROME, 5)),
    "the same tag": (CATS, NewCat("Tom", 5), lambda _: OldCat("Tim"), NewCat("Tim", 5)),
    "another tag": (CATS, NewCat("Tom", 5), lambda _: OldDog("Rex"), Dog("Rex")),
    "registered": ((Any, Any), {1: ROME}, lambda old: {1: replace(old[1], city="Bern")}, {1: NewPlace("Bern", 1)}),
}
"""The types of the two releases, what the newer stores, what the older makes of that, and what the newer finds."""

Way = Callable[[Copycat, Any, Callable[[Any], Any]], Awaitable[object]]


async def update_a_map(cc: Copycat, kind: Any, function: Callable[[Any], Any]) -> None:
    await (await cc.create("map", DistributedMap[str, kind])).update("key", function)


async def update_a_value(cc: Copycat, kind: Any, function: Callable[[Any], Any]) -> None:
    await (await cc.create("value", DistributedAtomicValue[kind])).update(function)


async def transact_on_a_map(cc: Copycat, kind: Any, function: Callable[[Any], Any]) -> None:
    shared = await cc.create("map", DistributedMap[str, kind])

    async def run(t: Transaction) -> None:
        t.use(shared).put("key", function(await t.use(shared).get("key")))

    await cc.transaction(run)


async def transact_on_a_value(cc: Copycat, kind: Any, function: Callable[[Any], Any]) -> None:
    shared = await cc.create("value", DistributedAtomicValue[kind])

    async def run(t: Transaction) -> None:
        t.use(shared).set(function(await t.use(shared).get()))

    await cc.transaction(run)


WAYS = update_a_map, update_a_value, transact_on_a_map, transact_on_a_value


async def releases(*, are_registered: bool = False, **options: Any) -> list[Copycat]:
    replicas = Replicas(DistributedMap, DistributedAtomicValue)
    serializers = Serializer(**options), Serializer()
    if are_registered:
        for serializer, kind in zip(serializers, (OldPlace, NewPlace), strict=True):
            serializer.register(kind, id=2000)
    return [await connect(replicas, serializer=serializer) for serializer in serializers]


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("way", WAYS)
async def test_update_by_older_release_preserves_unknown_fields(way: Way, change: str) -> None:
    (old_type, new_type), before, function, after = CHANGES[change]
    old, new = await releases(are_registered=change == "registered")
    await way(new, new_type, lambda _: before)

    await way(old, old_type, function)

    found: list[Any] = []
    await way(new, new_type, lambda value: found.append(value) or value)
    assert found == [after]


async def test_blind_write_replaces_whole_value_including_unknown_fields() -> None:
    old, new = await releases()
    olds, news = (
        await old.create("map", DistributedMap[str, OldPlace]),
        await new.create("map", DistributedMap[str, NewPlace]),
    )
    for key in "abc":
        await news.put(key, ROME)

    async def run(t: Transaction) -> None:
        t.use(olds).put("b", OldPlace("Bern"))
        await t.use(olds).get("c")
        t.use(olds).remove("c")
        t.use(olds).put("c", OldPlace("Bern"))

    await olds.put("a", OldPlace("Bern"))
    await old.transaction(run)

    assert [place async for place in news.values()] == [NewPlace("Bern")] * 3


@pytest.mark.parametrize("way", WAYS)
async def test_update_with_unknown_fields_still_rejects_invalid_or_oversized_values(way: Way) -> None:
    old, new = await releases(max_size=100)
    await way(new, Any, lambda _: {"city": "Rome", "story": "x" * 60})

    with pytest.raises(SerializationError, match="could not be read again"):
        await way(old, OldPlace, lambda _: OldPlace(5))  # type: ignore[arg-type]  # on purpose
    with pytest.raises(TooLargeError):
        await way(old, OldPlace, lambda _: OldPlace("x" * 60))


async def test_union_of_dataclasses_is_rejected_with_advice_to_use_tagged_structs() -> None:
    old, _ = await releases()

    with pytest.raises(SerializationError, match=r"does not say which of them .* msgspec Structs with tag=True"):
        await update_a_map(old, list[OldUser | OldPlace], lambda _: [OldPlace("Rome")])
