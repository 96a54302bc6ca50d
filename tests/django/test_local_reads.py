"""Tests of the reads that Django's cache answers from the memory of its own process."""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from copycat.plugins import Location
from copycat.shared.local_reads import LocalReads
from copycat.util import system

pytest.importorskip("django")
from django.core.cache import CacheKeyWarning

from copycat.django import Cache
from tests.django.support import configure_django

configure_django()

pytestmark = pytest.mark.skipif(not system.HAS_SHARED_MEMORY, reason="local reads need Linux on x86-64")


def make_cache(place: Location) -> Cache:
    return Cache(str(place), {"OPTIONS": {"PATH": "local reads", "SOCKET_TIMEOUT": 60}})


def read_until_local(place: Location, read: Callable[[Cache], Any]) -> Any:
    """Repeat `read` until it needs no query. Each attempt has a new backend, as each asynchronous request does."""
    deadline = time.monotonic() + 60
    while True:
        before = place.copycat.local_read_counts
        result = read(make_cache(place))
        if place.copycat.local_read_counts == {**before, "hits": before["hits"] + 1}:
            return result
        assert time.monotonic() < deadline, "the read is never local"
        time.sleep(0.001)


@pytest.mark.slow
def test_get_and_get_many_are_local_and_return_fresh_objects(place: Location) -> None:
    make_cache(place).set("list", [1])
    read_until_local(place, lambda cache: cache.get("list")).append(2)
    assert read_until_local(place, lambda cache: asyncio.run(cache.aget("list"))) == [1]
    assert read_until_local(place, lambda cache: cache.get("absent", 7)) == 7
    assert read_until_local(place, lambda cache: cache.get_many(["list", "absent"])) == {"list": [1]}
    assert read_until_local(place, lambda cache: asyncio.run(cache.aget_many(["list"]))) == {"list": [1]}


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_get_many_asks_only_for_lacking_keys_and_repeats_the_query_after_a_change(
    is_async: bool, place: Location, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = make_cache(place)
    cache.set("large", bytes(10_000))
    read_until_local(place, lambda cache: cache.get_many(["large"]))
    asked_counts = []

    def get_many(*keys: str) -> Any:
        return asyncio.run(cache.aget_many(keys)) if is_async else cache.get_many(keys)

    def prepare(reads: LocalReads, target: int, keys: list[bytes], original: Any = LocalReads.prepare_partial_query):
        asked, merge = original(reads, target, keys)
        asked_counts.append(len(asked))
        if len(asked_counts) == 2:  # these writes precede the query
            writes = cache._entries()
            for key in "large", "changed":
                write = partial(writes.put, cache._to_stored_key(key, None), 7)
                write() if asyncio._get_running_loop() else place.loop.wait(write)
        return asked, merge

    monkeypatch.setattr(LocalReads, "prepare_partial_query", prepare)
    assert get_many("large", f"cold-{is_async}") == {"large": bytes(10_000)}
    cache.delete("changed")
    assert get_many("large", "changed", f"colder-{is_async}") == {"large": 7, "changed": 7}
    assert asked_counts[0] == 1 <= asked_counts[1] <= 2


def test_aget_follows_an_earlier_aset_and_lets_other_tasks_run(place: Location) -> None:
    cache = make_cache(place)
    cache.set("number", 0)
    read_until_local(place, lambda cache: cache.get("number"))

    async def main() -> None:
        assert [*await asyncio.gather(cache.aset("number", 1), cache.aget("number"))] == [None, 1]
        writing = asyncio.create_task(cache.aset("number", 2))
        deadline = time.monotonic() + 60
        while await cache.aget("number") == 1:
            assert time.monotonic() < deadline, "the polling task starves the writer"
        await writing

    asyncio.run(main())


@pytest.mark.parametrize("key", ["a b", "a\tb", "a\x7fb", "a" * 251])
def test_key_that_memcached_refuses_still_causes_a_warning(place: Location, key: str) -> None:
    with pytest.warns(CacheKeyWarning):
        make_cache(place).get(key)
