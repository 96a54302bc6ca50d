"""A directory of 0.10 begins to count downtime when this release first opens it."""

import pytest
from tools.release.released import released

import copycat
from copycat.collections import DistributedMap
from copycat.plugins import NO_EXPIRY_TTL_SECONDS
from tests.support.downtime import pretend_downtime


@pytest.mark.long
@pytest.mark.nightly
async def test_directory_that_is_only_open_briefly_reaches_the_level(tmp_path):
    old = released("9cfc85f5")
    async with old.module("opening").open(str(tmp_path)) as cc:
        entries = await cc.create("m", old.module("collections").DistributedMap)
        await entries.put("a", 1, ttl=3600)
        await entries.put("forever", 1, ttl=NO_EXPIRY_TTL_SECONDS)

    async def read():
        async with copycat.open(tmp_path) as cc:
            return [key async for key, _ in (await cc.create("m", DistributedMap)).items()]

    assert await read() == ["a", "forever"]
    pretend_downtime(tmp_path, 7200)
    assert await read() == ["forever"]
    pretend_downtime(tmp_path, 2 * NO_EXPIRY_TTL_SECONDS)
    assert await read() == ["forever"]
