"""Tests that a typed handle refuses to write a value that it could not read, before any other client can see it."""

from collections.abc import Callable
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedTopic
from copycat.errors import SerializationError
from tests.support.replicas import Replicas, connect

WRITES: dict[str, tuple[Any, Callable[[Any, Any], Any]]] = {
    "put": (DistributedMap[str, float], lambda numbers, new: numbers.put("a", new)),
    "put_if_absent": (DistributedMap[str, float], lambda numbers, new: numbers.put_if_absent("a", new)),
    "replace": (DistributedMap[str, float], lambda numbers, new: numbers.replace("a", new)),
    "replace an old one": (DistributedMap[str, float], lambda numbers, new: numbers.replace("a", "old", new)),
    "replace a version": (DistributedMap[str, float], lambda numbers, new: numbers.replace("a", new, version=1)),
    "put a key": (DistributedMap[int, str], lambda names, new: names.put(new, "a")),
    "add": (DistributedSet[int], lambda members, new: members.add(new)),
    "set": (DistributedAtomicValue[float], lambda value, new: value.set(new)),
    "get_and_set": (DistributedAtomicValue[float], lambda value, new: value.get_and_set(new)),
    "compare_and_set": (DistributedAtomicValue[float], lambda value, new: value.compare_and_set("old", new)),
    "replace the value": (DistributedAtomicValue[float], lambda value, new: value.replace(new, version=1)),
    "publish": (DistributedTopic[float], lambda topic, new: topic.publish(new)),
}
"""Each way to write, through a handle for numbers. What is only compared, as "old", may be anything."""


@pytest.mark.parametrize("name", WRITES)
async def test_typed_handle_rejects_wrong_type_but_accepts_int_for_float(name: str) -> None:
    kind, write = WRITES[name]
    replicas = Replicas(kind.__origin__)
    handle = await (await connect(replicas)).create("shared", kind)
    index = replicas.index

    with pytest.raises(SerializationError, match=r"is not .*, so it could not be read again: write "):
        write(handle, "forty")
    assert replicas.index == index

    await write(handle, 40)
    assert replicas.index == index + 1


async def test_untyped_handle_accepts_any_serializable_value() -> None:
    users = await (await connect(Replicas(DistributedMap))).create("users", DistributedMap)

    await users.put(1, "forty")
    await users.put("ann", 41)

    assert [await users.get(1), await users.get("ann")] == ["forty", 41]
