"""Tests that no call keeps waiting for the snapshot of a member that has halted."""

import asyncio
from typing import Any

import pytest

import copycat
from copycat.errors import StorageError
from copycat.raft.server.storage.snapshots import SnapshotTaker
from copycat.resource import StateMachine, command

pytestmark = pytest.mark.slow


class Cart(StateMachine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1


def halt(*_):
    raise StorageError("the disk has gone")


@pytest.mark.parametrize("is_explicit", [False, True])
async def test_halt_ends_the_wait_for_a_snapshot(tmp_path, monkeypatch, is_explicit):
    cc: Any
    async with asyncio.timeout(30) as limit, copycat.open(tmp_path, resources=[Cart]) as cc:
        await (await cc.create("cart", Cart)).add()
        monkeypatch.setattr(SnapshotTaker, "take", halt)
        if is_explicit:
            with pytest.raises(StorageError, match="the disk has gone"):
                await cc.take_snapshot()
    assert cc.server.failure is not None
    assert not limit.expired()
