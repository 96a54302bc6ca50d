"""Tests of `unless=` and `enabled=False`."""

import asyncio

import pytest

from copycat import FunctionCache, blocking
from copycat.errors import ConfigurationError


def test_only_wanted_results_are_stored(caplog):
    results = iter([None, object(), 1, 2])
    with blocking.open() as cc:

        @FunctionCache(cc).memoize(ttl=None, unless=lambda result: not isinstance(result, int))
        def find():
            return next(results)

        assert [find() for _ in range(4)][2:] == [1, 1]
    assert "uncached" not in caplog.text


async def test_waiters_for_a_skipped_result_do_not_run_one_by_one(memoize):
    @memoize(unless=lambda result: result is None)
    async def find():
        calls.append(None)
        await (asyncio.sleep(0.05) if len(calls) <= 2 else together.wait())

    calls, together = [], asyncio.Barrier(8)
    await asyncio.wait_for(asyncio.gather(*(find() for _ in range(10))), 20)


async def test_failing_predicate_raises_and_releases_the_lock(memoize):
    @memoize(unless=lambda result: result.error)
    async def find():
        return 1

    for _ in range(2):
        with pytest.raises(AttributeError):
            await asyncio.wait_for(find(), 20)
    with pytest.raises(ConfigurationError, match="plain function"):
        memoize(unless=find)


def test_disabled_cache_opens_nothing_and_returns_the_annotated_type(tmp_path):
    results = iter([1, 2])

    @FunctionCache(tmp_path / "data", enabled=False).memoize(ttl=None)
    def price() -> float:
        return next(results)

    assert [repr(price()), repr(price())] == ["1.0", "2.0"]
    price.invalidate()
    price.invalidate_all()
    assert not (tmp_path / "data").exists()
