"""A program that cancels all tasks, as `asyncio.run` does after `sys.exit` or a second Ctrl-C, still ends cleanly."""

import asyncio
import logging
import sys
from contextlib import nullcontext

import pytest

import copycat
from copycat import blocking
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedQueue


@pytest.mark.long
@pytest.mark.parametrize("shutdown_timeout", [0, 0.05])
@pytest.mark.parametrize("place", ["own directory", "serving process", "other process"])
def test_exit_hands_back_the_item_and_the_lock_and_ends_the_session(tmp_path, caplog, place, shutdown_timeout):
    options = {"shared": place != "own directory", "session_timeout": 60}

    async def main():
        async def job(_):
            async with lock:
                asyncio.get_running_loop().call_soon(sys.exit)
                await asyncio.Event().wait()

        async with copycat.open(tmp_path, **options) as cc:
            jobs, lock = await cc.create("jobs", DistributedQueue[int]), await cc.create("lock", DistributedLock)
            await (await cc.create("workers", DistributedMap)).put("me", 1, mode=copycat.PersistenceMode.EPHEMERAL)
            await jobs.put(1)
            await jobs.run(job, shutdown_timeout=shutdown_timeout)

    with blocking.open(tmp_path, shared=True) if place == "other process" else nullcontext():
        with pytest.raises(SystemExit):
            asyncio.run(main())
        assert [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR] == []
        with blocking.open(tmp_path, **options) as cc:
            assert [each.attempts for each in cc.get("jobs", blocking.DistributedQueue).waiting()] == [0]
            assert not cc.get("lock", blocking.DistributedLock).locked()
            assert cc.get("workers", blocking.DistributedMap).get("me") is None
