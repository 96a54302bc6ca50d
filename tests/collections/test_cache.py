"""Tests of DistributedCache: its size limit, and least-recently-used eviction that is identical on every member."""

import asyncio
from collections import OrderedDict
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from copycat.collections import CacheFigures, DistributedCache, MapMirror
from copycat.collections.cache import (
    DEFAULT_LIMIT_BYTES,
    ENTRY_OVERHEAD_BYTES,
    LARGE_VALUE_REFERENCE_PREFIX,
    LIMIT_BYTES_MAX,
)
from copycat.errors import (
    ApplicationError,
    ClosedError,
    ConfigurationError,
    DecodeError,
    NotYetSupportedError,
    SerializationError,
    UnknownResourceError,
)
from copycat.raft.machine.snapshot import capture, restore
from copycat.testing.state_dump import dump
from tests.support.replicas import Replicas, connect, expiring
from tests.support.waiting import turns

COST = ENTRY_OVERHEAD_BYTES + 3  # of a key of one letter and a small number


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedCache, count=2)


@pytest.fixture
async def pages(replicas: Replicas) -> DistributedCache[str, int]:
    """With room for three."""
    pages = await (await connect(replicas)).create("pages", DistributedCache[str, int])
    assert await pages.figures() == CacheFigures(0, 0, DEFAULT_LIMIT_BYTES, 0)
    await pages.set_limit(3 * COST)
    return pages


async def there(pages: DistributedCache[str, int]) -> str:
    return "".join(await pages.get_many(["a", "b", "c", "d", "e"]))


PARTS = f"parts-{'0' * 32}-b-2"
REFERENCE = LARGE_VALUE_REFERENCE_PREFIX + PARTS.encode()


@pytest.mark.parametrize("end", ["put", "replace", "remove", "expiry", "eviction"])
async def test_chunks_of_large_value_are_removed_with_their_reference_entry(replicas: Replicas, end: str) -> None:
    values = await (await connect(replicas)).create("values", DistributedCache[str, bytes])
    await values.put("large", REFERENCE, ttl=1)
    for key in (f"{PARTS}/0", f"{PARTS}/1", "other"):
        await values.put(key, b"x", ttl=100)
    await values.put("large", REFERENCE, ttl=1)  # as an import does
    assert await values.size() == 4

    if end == "expiry":
        replicas.advance(2)
    elif end == "eviction":
        await asyncio.gather(*map(values.touch, (f"{PARTS}/0", f"{PARTS}/1", "other")))
        await values.set_limit((await values.figures()).used_bytes - 1)
    elif end == "remove":
        await values.remove("large")
    else:
        assert await (values.put if end == "put" else values.replace)("large", b"small", keep_ttl=False)

    assert set(await values.keys()) - {"large"} == {"other"}
    assert not await values.replace("missing", b"x")


async def test_chunks_of_removed_value_are_kept_at_feature_level_4() -> None:
    replicas = Replicas(DistributedCache, levels={"copycat.cache": 4})
    values = await (await connect(replicas)).create("values", DistributedCache[str, bytes])
    await values.put(f"{PARTS}/0", b"x")
    await values.put("large", REFERENCE)

    with pytest.raises(NotYetSupportedError):
        await values.replace("large", b"small")
    await values.remove("large")

    assert await values.keys() == [f"{PARTS}/0"]


@pytest.mark.parametrize("keys", [[None], "abcdef"])
async def test_invalidation_spares_only_entries_that_were_inserted_later(replicas: Replicas, keys) -> None:
    pages = await (await connect(replicas)).create("pages", DistributedCache[str, int])
    await pages.insert("a", 1)
    index = replicas.replicas[0].executor.applied_index
    await pages.put("b", 1)
    for key in "cdef":
        await pages.insert(key, 1, ttl=100)
    await pages.put("c", 2)
    await pages.put("d", 1)
    await pages.add("e")
    await pages.remove("f")
    await pages.put("f", 1)

    for key in [*keys, *keys]:
        await pages._invalidate(key, index, -1)
    assert await pages.keys() == ["d", "e"]
    assert (await pages.ttl("d"), await pages.ttl("e")) == (None, pytest.approx(100, abs=1))

    for key in keys:
        await pages._invalidate(key, index, await pages._read_time_ms())
    assert (await pages.figures()).used_bytes == 0


async def test_full_cache_evicts_least_recently_written_or_touched_entry(pages: DistributedCache[str, int]) -> None:
    for number, key in enumerate("abc"):
        assert await pages.put(key, number)
    assert await pages.touch("a")
    assert await pages.get("b") == 1  # which is not in the log
    await pages.put("d", 3)
    assert await there(pages) == "acd"
    await pages.put("c", 4)
    await pages.put("e", 5)
    assert await there(pages) == "cde"
    assert await pages.figures() == CacheFigures(3, 3 * COST, 3 * COST, 2)

    await pages.set_limit(COST)
    assert (await there(pages), await pages.size()) == ("e", 1)


async def test_oversized_put_removes_its_key_and_evicts_no_other_entry(replicas: Replicas) -> None:
    pages = await (await connect(replicas)).create("pages", DistributedCache[str, str])
    await pages.set_limit(1000)
    await pages.put("a", "old", ttl=60)
    await pages.put("b", "stays")

    assert not await pages.put("a", "x" * 1000)
    assert await pages.get_many(["a", "b"]) == {"b": "stays"}
    assert expiring(replicas.replicas[0]) == 0


async def test_cache_lists_keys_and_reports_remaining_ttl(replicas: Replicas) -> None:
    pages = await (await connect(replicas)).create("pages", DistributedCache[str, int])
    await pages.put("ab", 1, ttl=60)
    await pages.put("ac", 2)
    await pages.put("b", 3, ttl=1)
    assert [key async for key in pages.keys("a")] == ["ab", "ac"]

    replicas.advance(1.5)

    assert [await pages.ttl(key) for key in ("ab", "ac", "b")] == [58.5, None, 0]
    assert [key async for key in pages.keys(None)] == ["ab", "ac"]


async def test_entry_expires_unless_touch_renews_its_ttl(pages: DistributedCache[str, int], replicas: Replicas) -> None:
    await pages.put("a", 1, ttl=10)
    await pages.put("b", 2, ttl=10)
    replicas.advance(9)
    assert await pages.touch("a", ttl=10)
    assert await pages.touch("b")
    replicas.advance(9)
    assert await there(pages) == "a"
    replicas.advance(1)
    assert (await there(pages), (await pages.figures()).used_bytes) == ("", 0)
    assert not await pages.touch("a", ttl=10)


async def test_put_if_absent_writes_only_if_key_is_missing_or_expired(
    pages: DistributedCache[str, int], replicas: Replicas
) -> None:
    assert await pages.put_if_absent("a", 1, ttl=10)
    assert not await pages.put_if_absent("a", 2)
    assert await pages.get("a") == 1
    replicas.advance(10)
    assert await pages.put_if_absent("a", 3)
    assert await pages.get("a") == 3


async def test_add_increments_integer_entry_and_keeps_its_ttl(
    pages: DistributedCache[str, int], replicas: Replicas
) -> None:
    assert [await pages.add("a", number, ttl=10) for number in (1, 300, -2)] == [1, 301, 299]
    replicas.advance(9)
    assert await pages.add("a", ttl=10) == 300
    assert (await pages.figures()).used_bytes == COST + 2  # a larger number
    replicas.advance(1)
    assert await pages.add("a") == 1
    for number in (1 << 63, 1.5, None):
        with pytest.raises(ConfigurationError, match="64-bit int"):
            pages.add("a", number)  # type: ignore[arg-type]  # as programs without types may
    texts = await (await connect(replicas)).create("pages", DistributedCache)
    await texts.put("b", "text")
    with pytest.raises(ApplicationError, match="no whole number"):
        await texts.add("b")


async def test_add_if_present_does_not_create_missing_entry(
    pages: DistributedCache[str, int], replicas: Replicas
) -> None:
    assert await pages.add_if_present("a") is None
    assert await pages.size() == 0
    await pages.put("a", 1, ttl=10)
    assert await pages.add_if_present("a", 2) == 3
    replicas.advance(10)
    assert await pages.add_if_present("a") is None


async def test_add_marks_entry_as_recently_used(pages: DistributedCache[str, int]) -> None:
    for key in "abc":
        await pages.add(key)
    await pages.add("a")
    await pages.add("d")
    assert await there(pages) == "acd"


async def test_remove_and_clear_free_capacity_and_cancel_expiry(
    pages: DistributedCache[str, int], replicas: Replicas
) -> None:
    await pages.put("a", 1, ttl=10)
    assert [await pages.remove("a") for _ in range(2)] == [True, False]
    await pages.put("b", 1, ttl=10)
    await pages.clear()
    assert await pages.figures() == CacheFigures(0, 0, 3 * COST, 0)
    assert expiring(replicas.replicas[0]) == 0


@pytest.mark.parametrize("limit", [0, -1, 1.5, float("nan"), True, "1 MiB", None, LIMIT_BYTES_MAX + 1])
async def test_set_limit_rejects_invalid_limit(pages: DistributedCache[str, int], limit: Any) -> None:
    with pytest.raises(ConfigurationError, match="must be a positive number of bytes"):
        pages.set_limit(limit)


async def test_cache_rejects_wrong_types_invalid_ttl_and_closed_handle(
    pages: DistributedCache[str, int], replicas: Replicas
) -> None:
    with pytest.raises(SerializationError):
        pages.put("a", "text")  # type: ignore[arg-type]  # as programs without types may
    with pytest.raises(ConfigurationError, match="ttl"):
        pages.touch("a", ttl=0)
    others = await (await connect(replicas)).create("pages", DistributedCache)
    await others.put("a", "text")
    with pytest.raises(DecodeError, match="key 'a'"):
        await pages.get("a")
    await pages.close()
    with pytest.raises(ClosedError):
        pages.get("a")


async def test_cache_mirror_reflects_every_kind_of_change(
    pages: DistributedCache[str, int], replicas: Replicas
) -> None:
    others = await (await connect(replicas)).create("pages", DistributedCache[str, int])
    await others.put("a", 1)
    async with pages.mirror() as local, pages.mirror("b") as of_b:
        await others.put("b", 2, ttl=10)
        await others.add("a")
        await turns()
        assert (dict(local), dict(of_b)) == ({"a": 2, "b": 2}, {"b": 2})
        replicas.advance(10)
        await turns()
        assert (dict(local), dict(of_b)) == ({"a": 2}, {})
        for key in "cde":  # for which a makes room
            await others.put(key, 3)
        await turns()
        assert set(local) == set("cde")
        await others.clear()
        await turns()
        assert not local

        await (await connect(replicas)).delete("pages")
        await turns()
        with pytest.raises(UnknownResourceError, match="cache 'pages' was deleted"):
            len(local)


KEYS, SIZES = "abcdef", (0, 1, 40, 500)
STEPS = st.one_of(
    st.tuples(st.just("put"), st.sampled_from(KEYS), st.sampled_from(SIZES)),
    st.tuples(st.just("put"), st.sampled_from(KEYS), st.sampled_from(SIZES)),
    st.tuples(st.just("put_if_absent"), st.sampled_from(KEYS), st.sampled_from(SIZES)),
    st.tuples(st.sampled_from(["touch", "remove"]), st.sampled_from(KEYS)),
    st.tuples(st.just("set_limit"), st.sampled_from((300, 500, 1000))),
    st.tuples(st.just("join")),
)


class Model:
    """The cache as its docstring tells it."""

    def __init__(self) -> None:
        self.entries: OrderedDict[str, bytes] = OrderedDict()
        self.limit = DEFAULT_LIMIT_BYTES

    def put(self, key: str, value: bytes) -> None:
        self.entries.pop(key, None)
        if self.cost(key, value) <= self.limit:
            self.entries[key] = value
            self.make_room()

    def put_if_absent(self, key: str, value: bytes) -> None:
        if key not in self.entries:
            self.put(key, value)

    def touch(self, key: str) -> None:
        if key in self.entries:
            self.entries.move_to_end(key)

    def remove(self, key: str) -> None:
        self.entries.pop(key, None)

    def set_limit(self, limit: int) -> None:
        self.limit = limit
        self.make_room()

    def make_room(self) -> None:
        while sum(self.cost(*entry) for entry in self.entries.items()) > self.limit:
            self.entries.popitem(last=False)

    @staticmethod
    def cost(key: str, value: bytes) -> int:
        return ENTRY_OVERHEAD_BYTES + 2 + 2 + (len(value) > 255) + len(value)


@pytest.mark.long
@settings(max_examples=30, deadline=None)
@given(st.lists(STEPS, max_size=25))
def test_cache_matches_ordered_dict_model_including_on_joining_members(plan: list[tuple[Any, ...]]) -> None:
    async def run() -> None:
        replicas, model = Replicas(DistributedCache), Model()
        pages = await (await connect(replicas)).create("pages", DistributedCache[str, bytes])
        async with pages.mirror() as local:
            await follow(replicas, model, pages, plan, local)
            async with pages.mirror() as later:
                assert later == local

    async def follow(
        replicas: Replicas,
        model: Model,
        pages: DistributedCache[str, bytes],
        plan: list[tuple[Any, ...]],
        local: MapMirror[str, bytes],
    ) -> None:
        for verb, *arguments in plan:
            if verb == "join":
                joined = replicas.make()
                restore(joined.executor, list(capture(replicas.replicas[0].executor)))
                replicas.replicas.append(joined)
                continue
            if verb.startswith("put"):
                arguments[1] = b"x" * arguments[1]
            getattr(model, verb)(*arguments)
            await getattr(pages, verb)(*arguments)
            assert await pages.get_many(KEYS[at] for at in range(len(KEYS))) == dict(model.entries)
            await local.reached()
            assert local == dict(model.entries)
        first, *others = [dump(replica.manager) for replica in replicas.replicas]
        assert all(other == first for other in others)

    asyncio.run(run())
