"""Tests that the next waiter gets the lock of a killed process after that process's session times out."""

import asyncio
import sys
import time
from pathlib import Path

import pytest

from copycat.coordination import DistributedLock
from tests.support.process_cluster import client_of, running

pytestmark = [pytest.mark.process, pytest.mark.slow]

SESSION_SECONDS = 2.0
HOLDER = Path(__file__).parent / "holder.py"


@pytest.mark.long
async def test_lock_of_killed_process_passes_to_next_waiter_with_larger_fencing_token(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster, client_of(cluster) as client:
        lock = await client.create("lock", DistributedLock)
        holder = await asyncio.create_subprocess_exec(
            sys.executable, str(HOLDER), cluster.addresses, str(SESSION_SECONDS), stdout=asyncio.subprocess.PIPE
        )
        try:
            assert holder.stdout is not None
            token = int(await holder.stdout.readline())
            waiting = lock.lock()
            assert await lock.is_locked()
            killed = time.monotonic()
        finally:
            holder.kill()
            await holder.wait()
        assert await waiting > token
        # Never before the dead one's time was up: its last word may be a third of that old.
        assert time.monotonic() - killed >= SESSION_SECONDS / 2
