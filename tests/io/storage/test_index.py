"""Tests of the log's in-memory structures: the record cache, the term index and the index of record offsets."""

import pytest

from copycat.io.storage.base import SPARSE_INDEX_INTERVAL_BYTES, IndexRangeMap, RecordCache


def cache_of(*sizes: int, limit: int | None = None) -> RecordCache:
    """Blocks of two indices each, from 1 on, with records of these sizes."""
    cache = RecordCache(limit)
    for number, size in enumerate(sizes):
        cache.push(1 + 2 * number, bytes([number % 256]) * size)
    return cache


def numbers(cache: RecordCache, index: int = 0) -> list[int]:
    """Which blocks can be read from `index` on."""
    return [record[0] for record in cache.records_from(index)]


def test_empty_record_cache_tolerates_evict_and_truncate() -> None:
    cache = RecordCache(100)
    assert (len(cache), cache.first_index, cache.size_bytes, numbers(cache, 1)) == (0, None, 0, [])
    cache.evict(0)
    cache.truncate_after(0)
    assert len(cache) == 0


def test_cache_finds_a_block_by_any_of_its_indices() -> None:
    cache = cache_of(5, 6, 7)
    assert (len(cache), cache.first_index, cache.size_bytes) == (3, 1, 18)
    assert [numbers(cache, index) for index in range(1, 7)] == [[0, 1, 2]] * 2 + [[1, 2]] * 2 + [[2]] * 2


def test_cache_without_a_limit_never_evicts() -> None:
    cache = cache_of(*[1 << 20] * 5)
    cache.evict(10)
    assert len(cache) == 5


def test_cache_evicts_oldest_blocks_until_it_is_within_the_limit() -> None:
    cache = cache_of(10, 10, 10, 10, limit=25)
    cache.evict(8)
    assert (cache.size_bytes, cache.first_index) == (20, 5)
    assert [numbers(cache, index) for index in (4, 5, 8)] == [[2, 3], [2, 3], [3]]


def test_cache_exactly_at_its_limit_evicts_nothing() -> None:
    cache = cache_of(10, 10, limit=20)
    cache.evict(4)
    assert len(cache) == 2


@pytest.mark.parametrize(("durable", "left"), [(0, 4), (1, 4), (2, 3), (3, 3), (4, 2), (6, 1), (8, 1)])
def test_cache_never_evicts_unflushed_blocks_or_the_last_block(durable: int, left: int) -> None:
    cache = cache_of(10, 10, 10, 10, limit=1)
    cache.evict(durable)
    assert len(cache) == left
    assert cache.size_bytes == 10 * left


def test_cache_truncation_drops_blocks_after_the_index() -> None:
    cache = cache_of(10, 20, 30)
    cache.truncate_after(4)
    assert (numbers(cache), cache.size_bytes) == ([0, 1], 30)
    cache.truncate_after(4)
    assert len(cache) == 2
    cache.push(5, b"new")
    assert ([*cache.records_from(5)], cache.size_bytes) == ([b"new"], 33)
    cache.truncate_after(0)
    assert (len(cache), cache.first_index, cache.size_bytes) == (0, None, 0)


def test_truncating_before_the_first_cached_block_empties_the_cache() -> None:
    cache = cache_of(10, 10, 10, limit=10)
    cache.evict(6)
    cache.truncate_after(2)
    assert (len(cache), cache.first_index, numbers(cache)) == (0, None, [])


def test_cache_compacts_its_list_when_most_slots_are_evicted() -> None:
    cache = cache_of(*[1] * 1_500, limit=700)
    cache.evict(3_000)
    assert (len(cache), len(cache._records)) == (700, 1_500)
    cache = cache_of(*[1] * 3_000, limit=1_500)
    cache.evict(6_000)
    assert (len(cache), len(cache._records)) == (1_500, 3_000)
    cache.limit_bytes = 1_499
    cache.evict(6_000)
    assert (len(cache), len(cache._records), cache.first_index) == (1_499, 1_499, 2 * 1_501 + 1)
    assert numbers(cache) == [number % 256 for number in range(1_501, 3_000)]


def steps_of(*steps: tuple[int, int]) -> IndexRangeMap:
    found = IndexRangeMap()
    for first, number in steps:
        found.push(first, number)
    return found


def test_index_steps_returns_the_value_of_the_latest_step_at_or_before_an_index() -> None:
    terms = steps_of((1, 2), (4, 5), (9, 6))
    assert [terms.value_at(index) for index in range(11)] == [0, 2, 2, 2, 5, 5, 5, 5, 5, 6, 6]
    assert IndexRangeMap().value_at(5) == 0


def test_index_steps_ignores_steps_before_the_since_index() -> None:
    places = steps_of((5, 200_000), (12, 70_000))
    assert [places.value_at(index, since=10) for index in (10, 11, 12, 13)] == [0, 0, 70_000, 70_000]


@pytest.mark.parametrize(
    ("index", "terms"), [(9, [2, 5, 6]), (8, [2, 5, 5]), (4, [2, 5, 5]), (3, [2, 2, 2]), (0, [0] * 3)]
)
def test_index_steps_truncate_after_removes_later_steps(index: int, terms: list[int]) -> None:
    steps = steps_of((1, 2), (4, 5), (9, 6))
    steps.truncate_after(index)
    assert [steps.value_at(each) for each in (1, 4, 9)] == terms
    steps.push(index + 1, 6)
    assert steps.value_at(index + 1) == 6


@pytest.mark.parametrize(("index", "left"), [(0, 3), (1, 3), (3, 3), (4, 2), (8, 2), (9, 1), (20, 1)])
def test_index_steps_discard_before_keeps_the_step_covering_the_index(index: int, left: int) -> None:
    steps = steps_of((1, 2), (4, 5), (9, 6))
    before = steps.value_at(index)
    steps.discard_before(index)
    assert (len(steps), steps.value_at(index)) == (left, before)


def test_sparse_index_interval_is_64_kib() -> None:
    assert SPARSE_INDEX_INTERVAL_BYTES == 64 * 1024
