"""Tests of `DistributedMap.ttl`, which returns the remaining lifetime of an entry."""

import pytest

from copycat import PersistenceMode, blocking
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import LockLostError, NotYetSupportedError, SerializationError, UsageError
from tests.support.levels import released_levels
from tests.support.replicas import Replicas, connect
from tests.support.rivals import as_rival


async def test_ttl_counts_down_until_the_entry_expires() -> None:
    replicas = Replicas(DistributedMap, count=2)
    entries = await (await connect(replicas)).create("map", DistributedMap[str, int])
    await entries.put("expiring", 1, ttl=10)
    await entries.put("permanent", 1)
    await entries.put("ephemeral", 1, mode=PersistenceMode.EPHEMERAL)
    await entries.put("both", 1, ttl=8, mode=PersistenceMode.EPHEMERAL)
    before = await entries.entry("expiring")

    replicas.advance(6)
    keys = "expiring", "permanent", "ephemeral", "both", "absent"
    assert [await entries.ttl(key) for key in keys] == [4, None, None, 2, 0]
    assert await entries.entry("expiring") == before

    replicas.advance(4)
    assert await entries.ttl("expiring") == 0


async def test_ttl_refuses_a_key_of_another_type() -> None:
    entries = await (await connect(Replicas(DistributedMap))).create("map", DistributedMap[int, int])
    with pytest.raises(SerializationError):
        entries.ttl("42")


async def test_ttl_is_refused_at_the_level_of_the_previous_release() -> None:
    levels = released_levels(Replicas(DistributedMap).replicas[0].manager.levels, 34)
    entries = await (await connect(Replicas(DistributedMap, levels=levels))).create("map", DistributedMap[str, int])
    with pytest.raises(NotYetSupportedError):
        await entries.ttl("key")


async def test_ttl_works_after_the_loss_of_a_lock_like_other_reads() -> None:
    cc = await connect(Replicas(DistributedMap, DistributedLock))
    entries = await cc.create("map", DistributedMap[str, int])
    lock = await cc.create("lock", DistributedLock)
    await entries.put("key", 1, ttl=10)
    seen = []

    async def lose_and_read() -> None:
        await lock.acquire()
        await as_rival(lock.delete)
        seen.append(await entries.ttl("key"))
        await entries.put("key", 2)

    with pytest.raises(LockLostError):
        await lose_and_read()
    assert seen == [10]


async def test_ttl_is_refused_in_a_transaction_which_could_not_validate_it() -> None:
    cc = await connect(Replicas(DistributedMap))
    entries = await cc.create("map", DistributedMap[str, int])
    with pytest.raises(UsageError, match="would be no part of the transaction"):
        await cc.transaction(lambda t: entries.ttl("key"))


@pytest.mark.slow
def test_blocking_api_returns_the_remaining_lifetime() -> None:
    with blocking.open() as cc:
        entries = cc.create("map", blocking.DistributedMap[str, int])
        entries.put("key", 1, ttl=1000)
        assert 0 < entries.ttl("key") <= 1000
        assert entries.start.ttl("absent").result() == 0
        with pytest.raises(UsageError, match="would be no part of the transaction"):
            cc.transaction(lambda t: entries.ttl("key"))
