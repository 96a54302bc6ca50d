"""Tests of range queries over map keys and set members, in natural or reverse order."""

from random import Random
from typing import Any

import pytest

from copycat.collections import DistributedMap, DistributedSet
from copycat.collections import watching as pages
from copycat.collections.map_machine import KEYS, PUT, RANGE, REMOVE, MapMachine
from copycat.collections.set import SetMachine
from copycat.errors import ApplicationError, ConfigurationError, NotYetSupportedError, SerializationError
from copycat.io.keys import key_sort_order
from copycat.io.serializer import decode_key, encode_key, encode_value
from copycat.testing import StateMachineHarness
from tests.support.replicas import Replicas, connect

NUMBERS = (-1000, -129, -128, -1, 0, 1, 127, 128, 255, 256, 70_000)


async def listed(iterator: Any) -> list[Any]:
    return [each async for each in iterator]


@pytest.fixture
async def stock() -> DistributedMap[Any, Any]:
    cc = await connect(Replicas(DistributedMap, count=2))
    return await cc.create("stock", DistributedMap)


async def test_integer_key_ranges_are_in_numeric_order(
    stock: DistributedMap[Any, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "PAGE_KEYS_MAX", 3)
    for number in sorted(NUMBERS, key=str):
        await stock.put(number, str(number))

    assert await listed(stock.keys(reverse=False)) == list(NUMBERS)
    assert await listed(stock.keys(reverse=True)) == list(reversed(NUMBERS))
    assert await listed(stock.keys(start=-1, stop=128)) == [-1, 0, 1, 127]
    assert await listed(stock.values(start=-1, stop=128, reverse=True)) == ["127", "1", "0", "-1"]
    assert await listed(stock.items(start=200)) == [(255, "255"), (256, "256"), (70_000, "70000")]
    assert await listed(stock.items(stop=-500)) == [(-1000, "-1000")]
    assert await listed(stock.items(start=5, stop=5)) == await listed(stock.items(start=5, stop=4)) == []


async def test_listings_support_ordered_option_and_await(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "PAGE_KEYS_MAX", 3)
    cc = await connect(Replicas(DistributedMap, DistributedSet))
    stock, numbers = await cc.create("stock", DistributedMap), await cc.create("numbers", DistributedSet)
    for number in NUMBERS:
        await stock.put(number, number)
        await numbers.add(number)

    for listing in (stock.keys, stock.values, numbers.members):
        assert await listing(ordered=True) == await listed(listing(ordered=True)) == list(NUMBERS) != await listing()
        assert await anext(listing(ordered=True, reverse=True)) == NUMBERS[-1]
        with pytest.raises(ConfigurationError, match="ordered must be True or False"):
            listing(ordered="yes")
    assert await stock.items(ordered=True) == list(zip(NUMBERS, NUMBERS, strict=True))


async def test_listing_without_range_keeps_encoded_key_order(stock: DistributedMap[Any, Any]) -> None:
    for number in NUMBERS:
        await stock.put(number, 0)
    assert await listed(stock.keys()) == sorted(NUMBERS, key=encode_key) != list(NUMBERS)


async def test_tuple_keys_sort_elementwise_and_range_combines_with_prefix(stock: DistributedMap[Any, Any]) -> None:
    days = [("ann", 2, 9), ("ann", 10), ("ann", 300), ("anna", 1), ("b",)]
    for day in reversed(days):
        await stock.put(day, 0)

    assert await listed(stock.keys(reverse=False)) == days
    assert await listed(stock.keys(("ann",), reverse=True)) == [("ann", 300), ("ann", 10), ("ann", 2, 9)]
    assert await listed(stock.keys(("ann",), start=("ann", 10))) == [("ann", 10), ("ann", 300)]
    assert await listed(stock.keys(("ann",), start=("a",), stop=("b", 1))) == days[:3]
    assert await listed(stock.keys(("ann",), stop=("ann", 10))) == days[:1]


async def test_keys_of_mixed_types_are_grouped_by_type(stock: DistributedMap[Any, Any]) -> None:
    keys: list[Any] = [(1,), b"b", False, True, 2, 10, "10", "2", "a"]
    for key in reversed(keys):
        await stock.put(key, 0)
    assert await listed(stock.keys(reverse=False)) == keys


async def test_set_members_support_ranges_and_reverse_order() -> None:
    cc = await connect(Replicas(DistributedSet, count=2))
    seen = await cc.create("seen", DistributedSet[int])
    for number in NUMBERS:
        await seen.add(number)

    assert await listed(seen.members(reverse=True)) == list(reversed(NUMBERS))
    assert await listed(seen.members(start=-1, stop=128)) == [-1, 0, 1, 127]


@pytest.mark.parametrize("is_reversed", [False, True])
async def test_range_yields_each_stable_key_once_despite_concurrent_writes(
    stock: DistributedMap[Any, Any], monkeypatch: pytest.MonkeyPatch, is_reversed: bool
) -> None:
    monkeypatch.setattr(pages, "PAGE_KEYS_MAX", 3)
    for number in range(-40, 40, 2):
        await stock.put(number, 0)
    seen: list[int] = []
    async for key in stock.keys(reverse=is_reversed):
        seen.append(key)
        await stock.put(-key + 1, 0)
        await stock.remove(key)  # it may be the one to go on behind
        await stock.put(-40, 0)

    assert seen == sorted(set(seen), reverse=is_reversed)
    assert set(range(-40, 40, 2)) <= set(seen)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_range_query_matches_sorted_and_filtered_keys(seed: int) -> None:
    """Queries run between the changes, because each query updates the sorted index."""
    chooser = Random(seed)
    machine = StateMachineHarness(MapMachine)
    keys: set[int] = set()
    for _ in range(60):
        for key in chooser.choices(range(-300, 300), k=chooser.choice((1, 1, 40))):
            if chooser.random() < 0.6:
                machine.apply(PUT, encode_key(key), encode_value(1), 0, 0)
                keys.add(key)
            else:
                machine.apply(REMOVE, encode_key(key))
                keys.discard(key)
        start, stop = (chooser.choice((None, chooser.randint(-300, 300))) for _ in range(2))
        is_reversed = chooser.random() < 0.5
        bounds = (b"" if bound is None else encode_key(bound) for bound in (start, stop))
        page = machine.query(RANGE, b"", *bounds, b"", is_reversed, KEYS)
        found = [key for key in keys if (start is None or key >= start) and (stop is None or key < stop)]
        assert list(map(decode_key, page[1:])) == sorted(found, reverse=is_reversed)


# -- what it costs, and who has it -------------------------------------------------------------------------------------


@pytest.mark.long
def test_range_index_is_built_only_on_first_range_query() -> None:
    """The index is not replicated state, so comparisons of replicas and replays must ignore it."""
    machine = StateMachineHarness(MapMachine)
    for number in range(100):
        machine.apply(PUT, encode_key(number), encode_value(1), 0, 0)
    machine.query(37, b"", b"", KEYS)
    order = machine.machine._key_order
    assert order._in_natural_order is None
    machine.query(RANGE, b"", b"", b"", b"", False, KEYS)
    assert order._in_natural_order is not None
    machine.check_replay()


@pytest.mark.slow
def test_range_index_drops_removed_keys() -> None:
    machine = StateMachineHarness(MapMachine)
    for number in range(100):
        machine.apply(PUT, encode_key(number), encode_value(1), 0, 0)
    machine.query(RANGE, b"", b"", b"", b"", False, KEYS)
    for number in range(97):
        machine.apply(REMOVE, encode_key(number))
    machine.query(RANGE, b"", b"", b"", b"", False, KEYS)

    ranked = machine.machine._key_order._in_natural_order
    left = [key_sort_order(encode_key(number)) for number in (97, 98, 99)]
    assert (ranked._runs, sorted(ranked._key_by_sort_key)) == ([left], left)


@pytest.mark.parametrize(("kind", "machine"), [(DistributedMap, MapMachine), (DistributedSet, SetMachine)])
async def test_older_release_supports_pages_but_not_ranges(kind: Any, machine: Any) -> None:
    cc = await connect(Replicas(kind, levels={machine.type_name: 1}))
    old = await cc.create("old", kind)
    ask = old.keys if kind is DistributedMap else old.members
    assert await listed(ask()) == []
    with pytest.raises(NotYetSupportedError, match="start every"):
        await listed(ask(reverse=True))


async def test_range_bound_must_be_a_valid_key_or_tuple_prefix() -> None:
    cc = await connect(Replicas(DistributedSet))
    scores = await cc.create("scores", DistributedSet[tuple[int, str]])
    for score in ((70, "bob"), (900, "cid"), (1200, "ann")):
        await scores.add(score)

    assert await listed(scores.members(start=(100,), stop=(1200,))) == [(900, "cid")]
    with pytest.raises(SerializationError, match="100 is not"):
        scores.members(start=100)  # type: ignore[arg-type]  # as programs without types may


async def test_invalid_range_arguments_are_rejected(stock: DistributedMap[Any, Any]) -> None:
    with pytest.raises(SerializationError, match="cannot be a key"):
        stock.keys(start=1.5)
    with pytest.raises(ConfigurationError, match="reverse must be True or False, not 1"):
        stock.keys(reverse=1)  # type: ignore[arg-type]  # as programs without types may
    with pytest.raises(ApplicationError) as caught:
        await stock.query(RANGE, b"", None, b"", b"", False, KEYS)
    assert caught.value.kind == "TypeError"
