"""Tests of paged iteration over the keys, values and items of a DistributedMap, in order and without duplicates."""

from collections.abc import Iterable
from enum import Enum
from random import Random
from typing import Any

import pytest

from copycat.collections import DistributedMap, DistributedSet
from copycat.collections import watched_machine as order
from copycat.collections import watching as pages
from copycat.collections.map_machine import PAGE, MapMachine
from copycat.collections.watched_machine import SortedKeyIndex
from copycat.errors import ApplicationError, ClosedError, DecodeError, Outcome, UnknownResourceError
from copycat.handle import Copycat
from copycat.io.keys import key_sort_order
from copycat.io.serializer import Serializer, encode_key, encode_value
from copycat.resource import ConsistencyLevel
from copycat.testing import LocalClient, StateMachineHarness, local_client
from tests.support.claims import machine
from tests.support.replicas import Replicas, connect

KEYS: list[Any] = ["", "a", "ab", "abc", "b", "ä", b"", b"a", b"ab", 0, 1, 255, -1, True, ("a",), ("a", 1), "zz"]


class Colour(Enum):
    RED = 1


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedMap, count=2)


@pytest.fixture
async def cc(replicas: Replicas) -> Copycat:
    return await connect(replicas)


@pytest.fixture
async def users(cc: Copycat) -> DistributedMap[Any, Any]:
    return await cc.create("users", DistributedMap)


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages of three keys."""
    monkeypatch.setattr(pages, "PAGE_KEYS_MAX", 3)


def calls(cc: Copycat) -> list[dict[str, Any]]:
    client = local_client(cc)
    assert isinstance(client, LocalClient)
    return client.calls


async def listed(iterator: Any) -> list[Any]:
    return [each async for each in iterator]


# -- order and prefix --------------------------------------------------------------------------------------------------


async def test_iterating_empty_map_yields_nothing_with_a_single_query(
    users: DistributedMap[Any, Any], cc: Copycat
) -> None:
    before = len(calls(cc))
    for each in (users.keys, users.values, users.items):
        assert await listed(each()) == []
    assert len(calls(cc)) == before + 3


@pytest.mark.usefixtures("small")
async def test_keys_values_and_items_are_ordered_by_encoded_key(
    users: DistributedMap[Any, Any],
) -> None:
    for number, key in enumerate(KEYS):
        await users.put(key, number)
    in_order = sorted(KEYS, key=encode_key)

    keys = await listed(users.keys())
    assert [(type(key), key) for key in keys] == [(type(key), key) for key in in_order]
    assert await listed(users.values()) == [KEYS.index(key) if key is not True else 13 for key in in_order]
    items = await listed(users.items())
    assert [key for key, _ in items] == keys
    assert [value for _, value in items] == await listed(users.values())


@pytest.mark.usefixtures("small")
async def test_tuple_prefix_matches_leading_elements_of_tuple_keys(users: DistributedMap[Any, Any]) -> None:
    keys = [("ann", 1), ("ann", 2), ("ann", 2, 3), ("anna", 1), (b"ann", 1), ("ann",), (), "ann"]
    for key in keys:
        await users.put(key, 1)

    for prefix in ((), ("ann",), ("ann", 2), ("a",)):
        wanted = {key for key in keys if isinstance(key, tuple) and key[: len(prefix)] == prefix}
        assert set(await listed(users.keys(prefix))) == wanted


@pytest.mark.long
@pytest.mark.parametrize("prefix", ["", "a", "ab", "abcd", "ä", "z", "zzz", b"", b"a", b"\xff", None])
async def test_str_or_bytes_prefix_matches_only_keys_of_same_type(
    users: DistributedMap[Any, Any], prefix: str | bytes | None
) -> None:
    for key in KEYS:
        await users.put(key, 1)

    def begins(key: Any) -> bool:
        if isinstance(prefix, str):
            return isinstance(key, str) and key.startswith(prefix)
        return prefix is None or (isinstance(key, bytes) and key.startswith(prefix))

    wanted = [key for key in sorted(KEYS, key=encode_key) if begins(key)]
    assert await listed(users.keys(prefix)) == wanted
    assert await listed(users.keys(prefix=prefix)) == wanted
    assert await listed(users.items(prefix)) == [(key, 1) for key in wanted]
    assert len(await listed(users.values(prefix))) == len(wanted)


# -- pages -------------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize(("count", "queries"), [(1, 1), (999, 1), (1000, 2), (1001, 2), (2500, 3)])
async def test_page_holds_at_most_1000_keys(
    users: DistributedMap[Any, Any], cc: Copycat, count: int, queries: int
) -> None:
    for number in range(count):
        await users.put(number, 0)
    before = len(calls(cc))

    assert sorted(await listed(users.keys())) == list(range(count))
    assert len(calls(cc)) == before + queries


async def test_page_size_is_limited_by_bytes_for_large_values(users: DistributedMap[Any, Any], cc: Copycat) -> None:
    large = "x" * 100_000
    for number in range(7):
        await users.put(number, large)
    before = len(calls(cc))

    assert await listed(users.items()) == [(number, large) for number in range(7)]
    assert len(calls(cc)) == before + 3  # three, three and one
    assert await listed(users.keys()) == list(range(7))
    assert len(calls(cc)) == before + 4


async def test_value_larger_than_page_limit_is_still_returned(users: DistributedMap[Any, Any]) -> None:
    await users.put("a", "x" * 1_000_000)
    await users.put("b", "y" * 1_000_000)

    assert [len(value) for value in await listed(users.values())] == [1_000_000, 1_000_000]


@pytest.mark.usefixtures("small")
async def test_iterator_fetches_pages_lazily(users: DistributedMap[Any, Any], cc: Copycat) -> None:
    for number in range(7):
        await users.put(number, 0)
    before = len(calls(cc))
    iterator = users.keys()
    assert len(calls(cc)) == before

    async for key in iterator:
        if key == 1:
            break
    assert len(calls(cc)) == before + 1


@pytest.mark.usefixtures("small")
async def test_iteration_yields_each_stable_key_once_despite_concurrent_writes(
    users: DistributedMap[Any, Any],
) -> None:
    for number in range(0, 100, 2):
        await users.put(number, 0)
    seen: list[int] = []
    async for key in users.keys():
        seen.append(key)
        if key % 2 == 0 and key < 98:
            await users.put(key + 1, 0)  # in the page at hand, or in one that follows
            await users.remove(97 - key)
        await users.remove(key)  # it may be the one to go on behind
        await users.put(0, 0)  # and another one comes before

    assert seen == sorted(set(seen))
    assert set(range(0, 100, 2)) <= set(seen)


@pytest.mark.usefixtures("small")
async def test_each_page_reflects_values_at_fetch_time(users: DistributedMap[Any, Any]) -> None:
    for number in range(6):
        await users.put(number, "old")
    seen: list[Any] = []
    async for key, value in users.items():
        if not seen:
            for number in range(6):
                await users.put(number, "new")
        seen.append((key, value))

    assert seen == [(0, "old"), (1, "old"), (2, "old"), (3, "new"), (4, "new"), (5, "new")]


async def test_page_queries_use_consistency_and_timeout_of_the_call(
    users: DistributedMap[Any, Any], cc: Copycat
) -> None:
    lease = ConsistencyLevel.LINEARIZABLE_LEASE
    for iterator in (users.keys, users.values, users.items):
        await listed(iterator(consistency=lease, timeout=3))
        assert (calls(cc)[-1]["consistency"], calls(cc)[-1]["timeout"]) == (lease, 3)
        await listed(iterator())
        assert (calls(cc)[-1]["consistency"], calls(cc)[-1]["timeout"]) == (ConsistencyLevel.LINEARIZABLE, 30)


# -- what ends an iteration --------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize(("end", "error"), [("close", ClosedError), ("delete", UnknownResourceError)])
async def test_iteration_raises_at_next_page_after_close_or_delete(
    users: DistributedMap[Any, Any], end: str, error: type[Exception]
) -> None:
    for number in range(7):
        await users.put(number, 0)
    seen: list[Any] = []

    async def collect() -> None:
        async for key in users.keys():
            if not seen:
                await getattr(users, end)()
            seen.append(key)

    with pytest.raises(error):
        await collect()
    assert seen == [0, 1, 2]


async def test_iteration_raises_decode_error_for_wrongly_typed_key_or_value(cc: Copycat) -> None:
    anything = await cc.create("users", DistributedMap)
    await anything.put("ann", 41)
    typed = await cc.create("users", DistributedMap[int, str])

    with pytest.raises(
        DecodeError, match=r"DistributedMap 'users': a key is not of type int: 'ann' is not int"
    ) as caught:
        await listed(typed.keys("ann"))
    assert caught.value.outcome is Outcome.NOT_APPLIED
    await (await cc.create("flags", DistributedMap)).put(True, 41)
    with pytest.raises(DecodeError, match=r"a key is not of type int: True is not int"):
        await listed((await cc.create("flags", DistributedMap[int, int])).items())
    with pytest.raises(DecodeError, match=r"a value is not of type str"):
        await listed(typed.values())
    with pytest.raises(DecodeError, match=r"key 'ann' is not of type bytes"):
        await listed((await cc.create("users", DistributedMap[str, bytes])).items("ann"))


async def test_get_of_unregistered_type_raises_decode_error_with_hint(replicas: Replicas, cc: Copycat) -> None:
    other = await connect(replicas, serializer=Serializer().register(Colour, id=2000))
    await (await other.create("users", DistributedMap)).put("ann", Colour.RED)

    users = await cc.create("users", DistributedMap)
    with pytest.raises(DecodeError, match=r"key 'ann' cannot be read: no type is registered as 2000; register"):
        await users.get("ann")


@pytest.mark.parametrize(
    ("arguments", "kind"),
    [(("", b"", 1), "TypeError"), ((b"", None, 1), "TypeError"), ((b"", b"", 4), "ValueError"), ((), "TypeError")],
)
async def test_server_rejects_page_query_with_malformed_arguments(
    users: DistributedMap[Any, Any], arguments: tuple[Any, ...], kind: str
) -> None:
    await users.put("ann", 41)
    with pytest.raises(ApplicationError) as caught:
        await users.query(PAGE, *arguments)
    assert caught.value.kind == kind


# -- the order of the keys ---------------------------------------------------------------------------------------------


@pytest.mark.long
def test_sorted_key_index_is_not_part_of_replicated_state() -> None:
    """Only the server that answers a query builds the index, so comparisons of replicas must ignore it."""
    bank = StateMachineHarness(MapMachine)
    for key in ("b", "a", "c"):
        bank.apply(1, encode_key(key), encode_value(1), 0, 0)

    assert bank.query(PAGE, b"", b"", 1) == [None, encode_key("a"), encode_key("b"), encode_key("c")]
    bank.check_replay()


def test_key_order_index_drops_removed_keys() -> None:
    keys: dict[bytes, Any] = {}
    keys_in_order = SortedKeyIndex(keys)
    for number in range(100):
        keys[b"%02d" % number] = None
        keys_in_order.added_key_count += 1
    assert len(list(keys_in_order.keys_after(b"", b""))) == 100
    for number in range(97):
        del keys[b"%02d" % number]

    assert list(keys_in_order.keys_after(b"", b"")) == [b"97", b"98", b"99"]
    assert keys_in_order._in_byte_order._runs == [[b"97", b"98", b"99"]]


@pytest.mark.parametrize("kind", [DistributedMap, DistributedSet])
@pytest.mark.parametrize("way", ["clear", "remove", "delete"])
async def test_key_order_index_is_freed_when_all_keys_are_removed(kind: type[Any], way: str) -> None:
    replicas = Replicas(kind, count=1)
    cc = await connect(replicas)
    users = await cc.create("users", kind)
    names = [f"{number}" * 100 for number in range(9)]
    for name in names:
        await (users.put(name, 1) if kind is DistributedMap else users.add(name))
    pages = users.keys if kind is DistributedMap else users.members
    assert sorted(await listed(pages())) == await listed(pages(reverse=False)) == names
    held = machine(replicas)

    if way == "remove":
        for name in names:
            await users.remove(name)
    else:
        await getattr(users, way)()

    if way == "delete":
        assert not vars(held)
    else:
        kept = held._key_order
        assert (kept._in_byte_order._runs, kept._in_byte_order._key_by_sort_key, kept._in_natural_order) == (
            [],
            {},
            None,
        )


@pytest.mark.usefixtures("small")
async def test_iteration_is_complete_while_keys_are_sorted_incrementally(
    users: DistributedMap[Any, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order, "SORT_BATCH_KEYS", 2)
    for number in (4, 1, 3, 5, 2, 0):
        await users.put(str(number), number)

    assert await listed(users.keys()) == list("012345")
    assert await listed(users.items(reverse=True)) == [(str(number), number) for number in range(5, -1, -1)]


@pytest.mark.long
def test_key_order_sorts_many_keys_incrementally_during_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(order, "SORT_BATCH_KEYS", 100)
    chooser = Random(3)
    keys: dict[bytes, Any] = {}
    in_order = SortedKeyIndex(keys)

    def change(count: int) -> None:
        for _ in range(count):
            key = b"%04d" % chooser.randrange(3_000)
            if key in keys and chooser.random() < 0.5:
                del keys[key]
            elif key not in keys:
                keys[key] = None
                in_order.added_key_count += 1

    change(4_000)
    asked = 0
    for _ in range(20):
        while (found := in_order.keys_after(b"", b"")) is None:
            asked += 1
            change(50)
        assert [key for key in found if key in keys] == sorted(keys)
        backwards = None
        while backwards is None:
            backwards = in_order.keys_between(b"", b"", b"", b"", is_reversed=True)
        assert [key for key in backwards if key in keys] == sorted(keys, reverse=True)
        change(chooser.choice([1, 10, 500]))
    assert asked > 10


def test_removed_and_re_added_key_appears_once_in_key_order() -> None:
    keys: dict[bytes, Any] = dict.fromkeys([b"a", b"b", b"c"])
    keys_in_order = SortedKeyIndex(keys)
    keys_in_order.added_key_count = 3
    assert list(keys_in_order.keys_after(b"", b"")) == [b"a", b"b", b"c"]
    del keys[b"b"]
    keys[b"b"] = None
    keys_in_order.added_key_count += 1

    assert list(keys_in_order.keys_after(b"", b"")) == [b"a", b"b", b"c"]
    assert list(keys_in_order.keys_after(b"a", b"")) == [b"b", b"c"]
    assert list(keys_in_order.keys_after(b"b", b"")) == [b"c"]


def count_skipped_keys(index: SortedKeyIndex, keys: dict[bytes, Any], *, start: int = 0, is_reversed: bool) -> int:
    """Return how many removed keys the index yields before the first existing key."""
    found = index.keys_between(b"", encode_key(start), b"", b"", is_reversed=is_reversed)
    return next(at for at, key in enumerate(found) if key in keys)


def remove_keys(index: SortedKeyIndex, keys: dict[bytes, Any], numbers: Iterable[int]) -> None:
    for key in map(encode_key, numbers):
        del keys[key]
        index.on_key_removed(key, None)


def make_sorted_index(count: int) -> tuple[SortedKeyIndex, dict[bytes, Any]]:
    keys: dict[bytes, Any] = dict.fromkeys(map(encode_key, range(count)))
    index = SortedKeyIndex(keys)
    index.added_key_count = count
    assert list(index.keys_between(b"", b"", b"", b"", is_reversed=False)) == list(keys)
    return index, keys


@pytest.mark.parametrize("is_shuffled", [False, True])
@pytest.mark.parametrize("is_reversed", [False, True])
def test_removing_many_keys_leaves_no_long_gap_before_the_first_key(is_reversed: bool, is_shuffled: bool) -> None:
    index, keys = make_sorted_index(6000)
    numbers = list(range(5999, 3099, -1) if is_reversed else range(2900))
    if is_shuffled:
        Random(1).shuffle(numbers)
    remove_keys(index, keys, numbers)

    assert count_skipped_keys(index, keys, is_reversed=is_reversed) < 200


def test_removing_from_two_ranges_in_turn_leaves_no_long_gap_in_either() -> None:
    index, keys = make_sorted_index(6000)
    remove_keys(index, keys, (start + number for number in range(1400) for start in (0, 3000)))

    assert max(count_skipped_keys(index, keys, start=start, is_reversed=False) for start in (0, 3000)) < 200


def test_removing_most_keys_does_not_make_the_next_query_sort_the_rest_again(monkeypatch: pytest.MonkeyPatch) -> None:
    index, keys = make_sorted_index(2000)
    remove_keys(index, keys, range(1500))
    monkeypatch.setattr(order, "SORT_BATCH_KEYS", 1)

    assert index.keys_between(b"", b"", b"", b"", is_reversed=False) is not None


def test_pruned_number_is_never_mistaken_for_the_key_that_equals_its_sort_key(monkeypatch: pytest.MonkeyPatch) -> None:
    index, keys = make_sorted_index(100)
    remove_keys(index, keys, [1])
    keys.update(dict.fromkeys([encode_key(1), key_sort_order(encode_key(1))]))
    index.added_key_count += 2
    index.keys_between(b"", b"", b"", b"", is_reversed=False)
    monkeypatch.setattr(order, "PRUNE_INTERVAL_KEYS", 1)
    remove_keys(index, keys, [1])

    assert list(index.keys_between(b"", b"", b"", b"", is_reversed=False)) == sorted(keys, key=key_sort_order)


@pytest.mark.parametrize("seed", range(3))
def test_pruning_never_loses_an_existing_key(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(order, "PRUNE_INTERVAL_KEYS", 3)
    monkeypatch.setattr(order, "PRUNE_RADIUS_KEYS", 8)
    chooser = Random(seed)
    index, keys = make_sorted_index(300)
    for _ in range(60):
        first = chooser.randrange(300)
        is_added = chooser.random() < 0.6
        for key in map(encode_key, range(first, first + chooser.choice([1, 5, 60]))):
            if is_added and key not in keys:
                keys[key] = None
                index.added_key_count += 1
            elif not is_added and key in keys:
                del keys[key]
                index.on_key_removed(key, None)
        is_reversed = chooser.random() < 0.5
        found = index.keys_between(b"", b"", b"", b"", is_reversed=is_reversed)
        assert [key for key in found if key in keys] == sorted(keys, key=key_sort_order, reverse=is_reversed)
        assert [key for key in index.keys_after(b"", b"") if key in keys] == sorted(keys)
