"""Tests of a member whose thread is delayed between computing a deadline and scheduling the timer."""

import asyncio

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.io.transport import LocalTransport
from copycat.util import waiting


def test_member_keeps_running_on_uvloop_when_the_next_tick_is_already_due(monkeypatch: pytest.MonkeyPatch) -> None:
    uvloop = pytest.importorskip("uvloop")
    # Every tick is then due when its timer is scheduled, so uvloop returns a handle that has no `when` method.
    monkeypatch.setattr(waiting, "TICK_SECONDS", 1e-6)
    monkeypatch.setattr(waiting, "TIMER_TOLERANCE_SECONDS", 0.0)

    async def write_and_read() -> int | None:
        async with copycat.CopycatReplica("a", "a=127.0.0.1:1", transport=LocalTransport(), thread=False) as cc:
            users = await cc.create("users", DistributedMap[str, int])
            await users.put("ann", 41)
            return await users.get("ann")

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(write_and_read()) == 41
