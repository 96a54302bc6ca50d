"""Tests of a real server with a low memory limit, which is filled, restarted, and filled again after removals."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.errors import Outcome, OverloadedError
from tests.support.process_cluster import ProcessCluster, client_of, running

pytestmark = [
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="needs Linux, where memory can be measured"),
]

LIMIT_MIB = 192
VALUE = "x" * 2000
BATCH = 500
BATCHES = 200
"""Values that take almost twice the limit."""


async def fill(values: DistributedMap[int, str], first: int) -> int:
    """Put values until some are refused; returns how many were not."""
    for start in range(first, first + BATCH * BATCHES, BATCH):
        puts = [values.put(place, VALUE) for place in range(start, start + BATCH)]
        refused = [each for each in await asyncio.gather(*puts, return_exceptions=True) if each is not None]
        for error in refused:
            assert isinstance(error, OverloadedError)
            assert error.outcome is Outcome.NOT_APPLIED
            assert f"its limit is {LIMIT_MIB} MiB: give it more" in str(error)
        if refused:
            return start + BATCH - first - len(refused)
    raise AssertionError(
        f"a server whose limit is {LIMIT_MIB} MiB takes {BATCH * BATCHES} values of {len(VALUE)} bytes"
    )


async def test_server_at_memory_limit_rejects_writes_until_entries_are_removed(tmp_path: Path) -> None:
    limit = ("--memory-limit", str(LIMIT_MIB))
    # What was removed is the result of that, and kept until the next keep-alive says that the client has it.
    async with running(tmp_path, 1, options=limit) as cluster, client_of(cluster, session_timeout=10) as client:
        values = await client.create("values", DistributedMap[int, str])
        count = await fill(values, 0)
        assert count > BATCH
        cluster.kill()
        cluster.start()
        await cluster.wait_for_leader()
        assert await values.size() == count  # it starts with all that it had, and is soon as full as it was
        count += await fill(values, 1_000_000)
        keys = [key async for key, _ in values.items()]
        assert len(keys) == count
        await asyncio.gather(*(values.remove(key) for key in keys[::3]))
        await _wait_for_memory(cluster)
        assert await fill(values, 2_000_000) > BATCH
        await values.clear()
        await _wait_for_memory(cluster)
        await values.put(0, VALUE)


async def _wait_for_memory(cluster: ProcessCluster) -> None:
    async def has_some() -> dict[str, Any] | None:
        (answer,) = (await cluster.wait_for_leader())["members"].values()
        return answer if answer["memory_problem"] is None else None

    await cluster.wait_until(has_some, "memory")
