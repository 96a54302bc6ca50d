"""A directory of 0.10 begins to count downtime when its level rises, and can go back until then."""

import pytest
from tools.release.released import released

import copycat
from copycat.collections import DistributedMap
from copycat.plugins import NO_EXPIRY_TTL_SECONDS
from copycat.util.clock import SystemClock
from tests.support.downtime import pretend_downtime


@pytest.mark.long
@pytest.mark.nightly
async def test_directory_that_is_only_open_briefly_reaches_the_level(tmp_path, monkeypatch):
    old = released("9cfc85f5")

    async def write_with_old_release(**ttls):
        async with old.module("").open(str(tmp_path)) as cc:
            entries = await cc.create("m", old.module("collections").DistributedMap)
            for key, ttl in ttls.items():
                await entries.put(key, 1, ttl=ttl)

    async def read():
        async with copycat.open(tmp_path) as cc:
            return [key async for key, _ in (await cc.create("m", DistributedMap)).items()]

    await write_with_old_release(a=3600, forever=NO_EXPIRY_TTL_SECONDS)
    await read()
    pretend_downtime(tmp_path, 7200)
    assert await read() == ["a", "forever"]
    pretend_downtime(tmp_path, 7200)
    await write_with_old_release(b=3600)
    await read()

    wall_ms = SystemClock.wall_ms
    monkeypatch.setattr(SystemClock, "wall_ms", lambda self: wall_ms(self) + 601_000)
    assert await read() == ["a", "b", "forever"]
    pretend_downtime(tmp_path, 2 * NO_EXPIRY_TTL_SECONDS)
    assert await read() == ["forever"]
