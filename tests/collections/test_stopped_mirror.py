"""A program that follows a mirror only through its callback learns from the log that the mirror has stopped."""

import asyncio

import pytest

from copycat.collections import DistributedMap
from copycat.testing import Replicas, VirtualLoop, connect


@pytest.mark.parametrize("is_deleted", [True, False])
def test_deletion_is_logged_once_and_closing_is_not(is_deleted, caplog):
    async def scenario():
        async with await connect(Replicas(DistributedMap)) as cc:
            owners = await cc.create("owners", DistributedMap[int, str])
            async with owners.mirror(on_change=print):
                await (cc.delete("owners") if is_deleted else owners.close())
                await asyncio.sleep(60)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())
    assert caplog.text.count("has stopped calling on_change") == is_deleted
