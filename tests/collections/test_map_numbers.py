"""What rate limits and caches need of a map: numbers to add to, times to renew, several keys at once."""

from typing import Any

import pytest

from copycat import PersistenceMode
from copycat.collections import DistributedMap, MapChange
from copycat.errors import ApplicationError, ConfigurationError, NotYetSupportedError, SerializationError
from copycat.resource.state import NUMBER_MAX
from copycat.testing.state_dump import dump
from tests.support.claims import client
from tests.support.replicas import Replicas, connect, expiring


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedMap, count=2)


@pytest.fixture
async def hits(replicas: Replicas) -> DistributedMap[str, int]:
    return await (await connect(replicas)).create("hits", DistributedMap[str, int])


async def test_add_starts_from_zero_and_does_not_extend_existing_ttl(
    hits: DistributedMap[str, int], replicas: Replicas
) -> None:
    assert [await hits.add("ann", ttl=60) for _ in range(3)] == [1, 2, 3]
    replicas.advance(40)
    assert await hits.add("ann", 5, ttl=60) == 8  # which does not prolong the minute
    assert await hits.add("bob", -2) == -2
    replicas.advance(20)
    assert [await hits.get(name) for name in ("ann", "bob")] == [None, -2]
    assert await hits.add("bob", ttl=60) == -1
    replicas.advance(60)
    assert (await hits.size(), expiring(replicas.replicas[0])) == (0, 0)
    assert dump(replicas.replicas[0].manager) == dump(replicas.replicas[1].manager) == dump(replicas.replay().manager)


async def test_add_creates_new_version_and_notifies_listeners_and_watches(hits: DistributedMap[str, int]) -> None:
    heard: list[MapChange[str, int]] = []
    await hits.on_add(heard.append)
    await hits.on_update(heard.append)
    async with hits.watch() as changes:
        await hits.add("ann", 300)
        entry = await hits.entry("ann")
        await hits.add("ann", -301)
        assert entry is not None
        assert not await hits.replace("ann", 0, version=entry.version)
        seen = [(await anext(changes))[0] for _ in range(2)]
    assert [(change.old, change.new) for change in seen] == [(None, 300), (300, -1)]
    assert heard == seen


@pytest.mark.parametrize("value", [b"", "text", True, 1.5, 1 << 64, [1], "a long text"])
async def test_add_fails_on_non_integer_value_or_64_bit_overflow(
    hits: DistributedMap[str, Any], replicas: Replicas, value: Any
) -> None:
    others = await (await connect(replicas)).get("hits", DistributedMap)
    await others.put("ann", value)
    with pytest.raises(ApplicationError, match="is no whole number"):
        await hits.add("ann")
    assert await others.get("ann") == value

    await hits.put("full", NUMBER_MAX)
    with pytest.raises(ApplicationError, match="beyond its 64 bits"):
        await hits.add("full")
    assert await hits.get("full") == NUMBER_MAX


@pytest.mark.parametrize("number", [1.0, "1", None, True, 1 << 63])
async def test_add_rejects_non_integer_argument_before_sending(hits: DistributedMap[str, int], number: Any) -> None:
    with pytest.raises(ConfigurationError, match="takes a 64-bit int"):
        hits.add("ann", number)


async def test_add_is_rejected_on_map_with_str_values(replicas: Replicas) -> None:
    names = await (await connect(replicas)).create("names", DistributedMap[str, str])
    with pytest.raises(SerializationError):
        names.add("ann")


async def test_touch_changes_lifetime_without_changing_value_or_version(
    hits: DistributedMap[str, int], replicas: Replicas
) -> None:
    await hits.put("ann", 1, ttl=10)
    entry, heard = await hits.entry("ann"), list[Any]()
    await hits.on_update(heard.append)
    for _ in range(3):
        replicas.advance(9)
        assert await hits.touch("ann", ttl=10)
    assert (await hits.entry("ann"), heard) == (entry, [])

    assert await hits.touch("ann", ttl=None)
    replicas.advance(100)
    assert await hits.get("ann") == 1
    assert not await hits.touch("bob", ttl=1)
    assert await hits.touch("ann", ttl=None, mode=PersistenceMode.EPHEMERAL)
    replicas.end(client(hits).session)
    assert len(replicas.replicas[0].machine(hits._target)) == 0


async def test_get_many_returns_present_keys_and_rejects_invalid_key_lists(hits: DistributedMap[Any, int]) -> None:
    await hits.put("ann", 1)
    await hits.put("bob", 2)

    assert await hits.get_many(["bob", "eve", "ann", "bob"]) == {"bob": 2, "ann": 1}
    assert await hits.get_many(key for key in ()) == {}
    with pytest.raises(ConfigurationError, match="several keys, such as a list of them, not 'ann'"):
        hits.get_many("ann")
    untyped = await (await connect(Replicas(DistributedMap))).create("hits", DistributedMap)
    with pytest.raises(ConfigurationError, match="some of these keys would collide"):
        untyped.get_many([1, True])


async def test_add_touch_and_get_many_are_unsupported_on_older_release() -> None:
    hits = await (await connect(Replicas(DistributedMap, levels={}))).create("hits", DistributedMap[str, int])
    for call in (hits.add("ann"), hits.touch("ann", ttl=1), hits.get_many(["ann"])):
        with pytest.raises(NotYetSupportedError):
            await call
