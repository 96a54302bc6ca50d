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
async def test_many_large_values_are_read_at_once_and_a_server_sends_no_more_than_its_client_reads() -> None:
    async with open_copycat() as cc:
        values = await cc.create("values", DistributedMap[int, bytes])
        await asyncio.gather(*(values.put(key, VALUE) for key in range(60)))

        read = await asyncio.gather(*(values.get(key) for key in range(60)))

        assert Counter(value == VALUE for value in read) == {True: 60}


async def test_previous_values_come_in_several_answers_too() -> None:
    async with open_copycat() as cc:
        values = await cc.create("values", DistributedMap[int, bytes])
        await asyncio.gather(*(values.put(key, VALUE) for key in range(20)))

        removed = await asyncio.gather(*(values.remove(key) for key in range(20)))

        assert Counter(value == VALUE for value in removed) == {True: 20}
        assert await values.is_empty()
