"""Tests that a tuple prefix selects whole elements, in every kind of listing."""

from itertools import product
from typing import Any

import pytest

from copycat.collections import DistributedMap, DistributedSet
from tests.support.replicas import Replicas, connect


@pytest.mark.parametrize(
    "elements",
    [
        ["", "\0", "a", "a\0", "a\0b", "a\1"],
        [b"", b"\0", b"\0\xff", b"\7", b"\7\0", b"\7\0\xff", b"\7\xff"],
        [(), ("a",), ("a", ""), ("a\0",)],
        [-1, 0, 1, 256],
    ],
)
async def test_tuple_prefix_selects_the_same_keys_with_and_without_an_order(elements: list[Any]) -> None:
    cc = await connect(Replicas(DistributedMap, DistributedSet))
    notes, tags = await cc.create("notes", DistributedMap), await cc.create("tags", DistributedSet)
    keys = sorted(key for length in (1, 2) for key in product(elements, repeat=length))
    for key in keys:
        await notes.put(key, 1)
        await tags.add(key)

    for listing, prefix in product([notes.keys, tags.members], [(), *keys]):
        expected = [key for key in keys if key[: len(prefix)] == prefix]
        assert sorted(await listing(prefix)) == expected
        assert await listing(prefix, ordered=True) == expected
        assert await listing(prefix, reverse=True) == expected[::-1]
        assert await listing(prefix, start=expected[-1]) == expected[-1:]
        for stop in (expected[-1], keys[-1]):
            assert await listing(prefix, stop=stop) == [key for key in expected if key < stop]
