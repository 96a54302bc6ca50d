"""Tests of concurrent calls that return large map values.

Results that do not fit in one response are split across several, and a slow reader loses none of them.
"""

import asyncio
from collections import Counter

import pytest

from copycat.collections import DistributedMap
from copycat.opening import open as open_copycat

VALUE = bytes(1_000_000)


@pytest.mark.long
async def test_concurrent_gets_of_many_large_values_all_succeed() -> None:
    async with open_copycat() as cc:
        values = await cc.create("values", DistributedMap[int, bytes])
        await asyncio.gather(*(values.put(key, VALUE) for key in range(60)))

        read = await asyncio.gather(*(values.get(key) for key in range(60)))

        assert Counter(value == VALUE for value in read) == {True: 60}


@pytest.mark.long
async def test_concurrent_removes_return_all_large_previous_values() -> None:
    async with open_copycat() as cc:
        values = await cc.create("values", DistributedMap[int, bytes])
        await asyncio.gather(*(values.put(key, VALUE) for key in range(20)))

        removed = await asyncio.gather(*(values.remove(key) for key in range(20)))

        assert Counter(value == VALUE for value in removed) == {True: 20}
        assert await values.is_empty()
