"""Tests of real processes that share a directory and are killed, paused, forked or closed.

Sessions last an hour, so no test can pass because a session timed out. One of the processes serves the directory, as on
a host where no keeper process can run.
"""

import asyncio
import contextlib
import os
import signal
import sys
from pathlib import Path

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import ConnectError, DirectoryInUseError
from copycat.shared.keeping import KEEPER_ENABLED_ENV_VAR
from tests.process.shared.support import PATIENCE_SECONDS, SHARER, shared, sharer

pytestmark = [pytest.mark.process, pytest.mark.slow]


@pytest.fixture(autouse=True)
def no_keeper(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(KEEPER_ENABLED_ENV_VAR, "0")


@pytest.mark.long
async def test_client_takes_over_directory_and_lock_when_serving_process_is_killed(tmp_path: Path) -> None:
    async with sharer(tmp_path, "lock") as holder, shared(tmp_path) as cc:
        numbers = await cc.create("numbers", DistributedMap[str, int])
        await numbers.put("x", 1)
        waiting = (await cc.create("lock", DistributedLock)).lock()
        await holder.kill()
        await waiting
        assert cc.holds
        assert await numbers.get("x") == 1


@pytest.mark.long
async def test_lock_of_killed_client_is_released_immediately(tmp_path: Path) -> None:
    async with shared(tmp_path) as cc, sharer(tmp_path, "lock", holds=False) as client:
        waiting = (await cc.create("lock", DistributedLock)).lock()
        await client.kill()
        await waiting


@pytest.mark.long
async def test_client_takes_over_replica_when_serving_process_closes(tmp_path: Path) -> None:
    async with sharer(tmp_path, "lock") as holder, shared(tmp_path) as cc:
        async with (await cc.create("own", DistributedLock)).hold() as held:
            assert await holder.close() == 0
            await (await cc.create("lock", DistributedLock)).lock()
            held.check()
        assert cc.holds


@pytest.mark.long
async def test_surviving_forked_child_does_not_block_takeover(tmp_path: Path) -> None:
    async with sharer(tmp_path, "lock", "fork") as holder, shared(tmp_path) as cc:
        await holder.kill()
        os.kill(holder.child, 0)  # it is there
        await (await cc.create("lock", DistributedLock)).lock()
        assert cc.holds


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells who has a file open")
async def test_error_names_natively_forked_child_that_keeps_directory_locked(tmp_path: Path) -> None:
    async with sharer(tmp_path, "unseen", "visible") as holder:
        await holder.kill()
        with pytest.raises(
            ConnectError, match=rf"pid {holder.process.pid} .* has ended, .* end process {holder.child}\."
        ):
            await shared(tmp_path, timeout=0.5)
        os.kill(holder.child, signal.SIGKILL)
        async with shared(tmp_path) as cc:
            assert cc.holds


@pytest.mark.long
async def test_paused_serving_process_is_named_in_error_and_not_replaced(tmp_path: Path) -> None:
    async with sharer(tmp_path) as holder:
        await holder.pause()
        with pytest.raises(ConnectError, match=rf"pid {holder.process.pid} .* holds the replica and does not answer"):
            await shared(tmp_path, timeout=0.5)
        os.kill(holder.process.pid, signal.SIGCONT)
        async with shared(tmp_path) as cc:
            assert not cc.holds


@pytest.mark.long
async def test_shared_and_exclusive_opens_of_a_directory_exclude_each_other(tmp_path: Path) -> None:
    async with sharer(tmp_path) as holder:
        with pytest.raises(DirectoryInUseError, match=rf"in use by pid {holder.process.pid} .*shared=True"):
            await copycat.open(tmp_path)
        await holder.close()
        async with copycat.open(tmp_path):
            late = await asyncio.create_subprocess_exec(
                sys.executable, str(SHARER), str(tmp_path), stderr=asyncio.subprocess.PIPE
            )
            _, errors = await late.communicate()
        assert f"DirectoryInUseError: {tmp_path} is in use by pid {os.getpid()}" in errors.decode()


@pytest.mark.long
async def test_children_forked_at_any_moment_can_open_shared_directory(tmp_path: Path) -> None:
    command = sys.executable, str(SHARER.with_name("forking.py")), str(tmp_path), "12"
    process = await asyncio.create_subprocess_exec(*command, start_new_session=True)
    try:
        async with asyncio.timeout(PATIENCE_SECONDS):
            assert await process.wait() == 0
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
