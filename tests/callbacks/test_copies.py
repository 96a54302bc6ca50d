"""Receivers of one event never share an object that one of them can change."""

import asyncio
import datetime
import enum
import queue
from dataclasses import dataclass
from decimal import Decimal
from functools import cached_property
from typing import Any, NamedTuple
from uuid import UUID

import attrs
import msgspec
import pytest
from pydantic import BaseModel

from copycat import blocking
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue, DistributedTopic
from copycat.util.copies import DECODINGS_BEFORE_COPIER, is_immutable
from tests.support.replicas import Replicas, connect
from tests.support.virtual_time import virtual

BASKET = {"items": ["tea"]}
MANY = DECODINGS_BEFORE_COPIER + 4


class Spoiler:
    """Records what each receiver gets, and then changes it."""

    def __init__(self) -> None:
        self.seen: list[list[str]] = []

    def __call__(self, basket: Any) -> bool:
        self.seen.append(basket["items"].copy())
        basket["items"].append("spoiled")
        return True


async def create(kind: Any) -> Any:
    return await (await connect(Replicas(kind.__origin__))).create("shared", kind)


@pytest.mark.parametrize("key", [None, "shop"])
@virtual
async def test_each_subscriber_of_a_topic_gets_its_own_message(key: str | None) -> None:
    topic, spoil = await create(DistributedTopic[dict]), Spoiler()

    async def spoil_later(basket: Any) -> None:
        await asyncio.sleep(0.1)
        spoil(basket)

    loops = [topic.messages(key=key) for _ in range(2)]
    for callback in (spoil, spoil_later, spoil):
        await topic.on_message(callback, key=key)
    for _ in range(2):
        await topic.publish(BASKET, key=key)
    for loop in loops * 2:
        spoil(await anext(loop))
    await asyncio.sleep(1)
    assert spoil.seen == [["tea"]] * 10


def spoil_everything(value: Any) -> None:
    for part in list(value.values() if type(value) is dict else value):
        if isinstance(part, dict | list | set | tuple | bytearray):
            spoil_everything(part)
    if type(value) is not tuple:
        value.clear()


@pytest.mark.parametrize(
    "message",
    [
        {"id": 7, "tags": ["a", "b"], 1: {"rows": [[1.5, None], {}]}},
        [{"items": ["tea"]}, "text", b"bytes"],
        {"seen": {1, 2}, (1, "a"): [datetime.date(2026, 1, 1)]},
        {"pair": (["in a tuple"], 1)},
        [bytearray(b"mutable")],
    ],
    ids=["dict", "list", "set", "tuple", "bytearray"],
)
@virtual
async def test_each_of_many_subscribers_gets_its_own_nested_containers(message: Any) -> None:
    topic, are_whole = await create(DistributedTopic[Any]), []

    def spoil(received: Any) -> None:
        are_whole.append(received == message)
        spoil_everything(received)

    async def spoil_later(received: Any) -> None:
        spoil(received)

    loop = topic.messages()
    callbacks = [*[spoil] * MANY, spoil_later, spoil]
    for callback in callbacks:
        await topic.on_message(callback)
    await topic.publish(message)
    await asyncio.sleep(1)
    spoil(await anext(loop))
    assert are_whole == [True] * (len(callbacks) + 1)


@virtual
async def test_broadcast_of_containers_is_decoded_only_a_few_times_and_survives_a_failing_subscriber(
    caplog: Any,
) -> None:
    topic, decoded, received = await create(DistributedTopic[dict]), [], []
    decode = topic._decode
    topic._decode = lambda data: decoded.append(data) or decode(data)
    for callback in [lambda basket: basket["missing"], *[received.append] * MANY]:
        await topic.on_message(callback)
    await topic.publish(BASKET)
    await asyncio.sleep(1)
    assert (len(decoded), received) == (DECODINGS_BEFORE_COPIER + 1, [BASKET] * MANY)
    assert "KeyError('missing')" in caplog.text


@dataclass(frozen=True)
class Line:
    text: str

    @cached_property
    def words(self) -> list[str]:
        return self.text.split()


@virtual
async def test_many_subscribers_share_no_cached_property_of_the_records_in_a_list() -> None:
    topic, words = await create(DistributedTopic[list[Line]]), []
    for _ in range(MANY):
        await topic.on_message(lambda lines: words.append(lines[0].words.pop()))
    await topic.publish([Line("green tea")])
    await asyncio.sleep(1)
    assert words == ["tea"] * MANY


@virtual
async def test_subscribers_share_text() -> None:
    topic, received = await create(DistributedTopic[str]), []
    for _ in range(2):
        await topic.on_message(received.append)
    await topic.publish("a message of some length")
    await asyncio.sleep(1)
    assert received[0] is received[1]


@virtual
async def test_waiting_messages_are_decoded_only_when_they_are_read() -> None:
    topic, decoded = await create(DistributedTopic[dict]), []
    decode = topic._decode
    topic._decode = lambda data: decoded.append(data) or decode(data)
    loops = [topic.messages() for _ in range(10)]
    await topic.publish(BASKET)
    await asyncio.sleep(1)
    assert len(decoded) == 1
    assert [await anext(loop) for loop in loops] == [BASKET] * 10
    assert len(decoded) == 10


@virtual
async def test_each_listener_of_a_map_gets_its_own_values() -> None:
    baskets, spoil = await create(DistributedMap[str, dict]), Spoiler()
    for listen in (baskets.on_add, baskets.on_update, baskets.on_remove) * 2:
        await listen(lambda change: [spoil(each) for each in (change.old, change.new) if each])
    await baskets.put("ann", BASKET)
    await baskets.put("ann", BASKET)
    await baskets.remove("ann")
    await asyncio.sleep(1)
    assert spoil.seen == [["tea"]] * 8


@virtual
async def test_listeners_waiters_and_mirror_of_a_value_get_their_own_values() -> None:
    basket, spoil = await create(DistributedAtomicValue[dict]), Spoiler()
    await basket.on_change(lambda change: spoil(change.new))
    waiting = asyncio.gather(*(basket.wait_for(bool) for _ in range(2)))
    async with basket.mirror(on_change=spoil) as local:
        await asyncio.sleep(1)
        await basket.set(BASKET)
        for found in await waiting:
            spoil(found)
        await asyncio.sleep(1)
        assert local.value == BASKET
    assert spoil.seen == [["tea"]] * 4


def test_each_blocking_subscriber_gets_its_own_message() -> None:
    spoil, calls = Spoiler(), queue.SimpleQueue()
    with blocking.open() as cc:
        topic = cc.create("shared", blocking.DistributedTopic[dict])
        loops = [topic.messages() for _ in range(2)]
        for _ in range(2):
            topic.on_message(lambda basket: calls.put(spoil(basket)))
        topic.publish(BASKET)
        for loop in loops:
            calls.get(timeout=60)
            spoil(next(loop))
    assert spoil.seen == [["tea"]] * 4


@dataclass(frozen=True)
class FrozenRecord:
    part: Any


@dataclass
class Record:
    part: Any


class FrozenStruct(msgspec.Struct, frozen=True):
    part: Any


class Struct(msgspec.Struct):
    part: Any


@dataclass(frozen=True)
class FrozenChild(FrozenRecord):
    number: int = 0


@attrs.frozen
class FrozenAttrs:
    part: Any


@attrs.define
class Attrs:
    part: Any


class Model(BaseModel):
    part: Any


class FrozenModel(Model, frozen=True): ...


class ModelWithExtras(FrozenModel, extra="allow"): ...


class ModelWithCache(FrozenModel):
    _cache: int = 0


class Row(NamedTuple):
    part: Any


class Colour(enum.Enum):
    RED = 1


@pytest.mark.parametrize(
    "wrap",
    [
        *(lambda part: part, lambda part: (1, part), lambda part: FrozenModel(part=part)),
        *(Row, FrozenRecord, FrozenChild, FrozenStruct, FrozenAttrs),
    ],
)
def test_only_values_without_a_mutable_part_are_shared(wrap: Any) -> None:
    for part in ("a", b"a", 1, 1.5, None, frozenset("a"), Colour.RED, Decimal(1), UUID(int=1), datetime.date.min):
        assert is_immutable(wrap(part))
    models = [cls(part=1) for cls in (Model, ModelWithExtras, ModelWithCache)]
    for part in ([], {}, set(), bytearray(), Record(1), Struct(1), Attrs(1), *models, object()):
        assert not is_immutable(wrap(part))


@virtual
async def test_callback_of_a_mirror_cannot_change_the_mirror() -> None:
    baskets, spoil = await create(DistributedMap[str, dict]), Spoiler()
    async with baskets.mirror(on_change=lambda changes: spoil(changes[0].new)) as local:
        await baskets.put("ann", BASKET)
        await asyncio.sleep(1)
        assert (local["ann"], spoil.seen) == (BASKET, [["tea"]])


@virtual
async def test_each_listener_gets_its_own_dead_item() -> None:
    jobs, spoil = await create(DistributedQueue[dict]), Spoiler()
    for _ in range(2):
        await jobs.on_dead(lambda dead: spoil(dead.item))
    await jobs.put(BASKET)
    with pytest.raises(ZeroDivisionError):
        async with jobs.take(attempts=1):
            raise ZeroDivisionError
    await asyncio.sleep(1)
    assert spoil.seen == [["tea"]] * 2
