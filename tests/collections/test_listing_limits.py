"""Tests of `limit=`, which ends the listing of a map or a set after its first items."""

import asyncio

import pytest

from copycat import blocking
from copycat.collections import DistributedMap, DistributedSet
from copycat.errors import ClosedError, ConfigurationError, DecodeError
from tests.support.replicas import Replicas, connect

COUNT = 1100  # more than a page


async def open_numbers():
    cc = await connect(Replicas(DistributedMap, DistributedSet))
    negatives = await cc.create("negatives", DistributedMap[int, int])
    await asyncio.gather(*(negatives.put(number, -number) for number in range(COUNT)))
    return cc, negatives


async def test_limit_yields_the_first_items_of_the_whole_listing():
    cc, negatives = await open_numbers()
    numbers = await cc.create("numbers", DistributedSet[int])
    await asyncio.gather(*map(numbers.add, range(COUNT)))

    for listing in (negatives.keys, negatives.values, negatives.items, numbers.members):
        for options in ({}, {"reverse": True}, {"start": 7, "stop": 9}):
            whole = await listing(**options)
            for limit in (0, 3, 1001, COUNT + 1):
                assert await listing(limit=limit, **options) == whole[:limit]


async def test_nothing_is_decoded_or_read_beyond_the_limit():
    cc, negatives = await open_numbers()
    await (await cc.create("negatives", DistributedMap)).put(2, "no number")
    assert await negatives.values(ordered=True, limit=2) == [0, -1]
    with pytest.raises(DecodeError):
        await negatives.values(ordered=True, limit=3)

    one_page, longer = negatives.keys(limit=1000), negatives.keys(limit=1001)
    await anext(one_page)
    await anext(longer)
    await negatives.close()
    assert len(await one_page) == 999
    with pytest.raises(ClosedError):
        await longer


@pytest.mark.parametrize("limit", [-1, True, 2.0, "2"])
async def test_invalid_limit_is_refused_at_the_call(limit):
    entries = await (await connect(Replicas(DistributedMap))).create("map", DistributedMap)
    with pytest.raises(ConfigurationError, match="limit must be None or an int"):
        entries.keys(limit=limit)


@pytest.mark.slow
def test_blocking_listings_take_a_limit():
    with blocking.open() as cc:
        ages = cc.create("ages", blocking.DistributedMap[str, int])
        names = cc.create("names", blocking.DistributedSet[str])
        for name in "abc":
            ages.put(name, 1)
            names.add(name)
        assert list(ages.items(limit=2)) == [("a", 1), ("b", 1)]
        assert list(names.members(reverse=True, limit=1)) == ["c"]
