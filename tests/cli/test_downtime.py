"""A command that opens a directory counts downtime only if the directory's program does."""

import pytest

import copycat
from copycat.cli.shared_directory import open_shared_directory
from copycat.collections import DistributedMap
from copycat.io.transport import TcpTransport
from tests.support.downtime import pretend_downtime


@pytest.mark.slow
@pytest.mark.parametrize("counts", [False, True])
async def test_commands_keep_the_setting_of_the_last_program(tmp_path, counts):
    for setting in (not counts, counts):
        async with copycat.open(tmp_path, count_downtime=setting) as cc:
            await (await cc.create("m", DistributedMap[str, int])).put("k", 1, ttl=3600)

    for _ in range(2):
        pretend_downtime(tmp_path, 3600)
        async with open_shared_directory(str(tmp_path), TcpTransport(), ()):
            pass

    async with copycat.open(tmp_path, count_downtime=False) as cc:
        assert await (await cc.create("m", DistributedMap[str, int])).get("k") == (None if counts else 1)
