"""Clients of one release get right results from the servers of the other, under open-loop load."""

import asyncio
import random
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from benchmarks.workers.open_loop import offer_load, poisson_arrivals
from tools.release.released import HERE, Release

from tests.releases.support import MixedCluster
from tests.support.process_cluster import SESSION_SECONDS, started

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long, pytest.mark.nightly]

SECONDS = 2.0
TIMEOUT_SECONDS = 120.0
KEYS = 20
LARGE_KEYS = 100_000
SLOW_QUERIES_AT_ONCE = 300


class Traffic:
    """Writes of rising numbers, and reads that are checked against the writes and events before them."""

    def __init__(self) -> None:
        self.sent = dict.fromkeys(range(KEYS), -1)
        self.acknowledged = dict(self.sent)

    async def write(self, values: Any, number: int) -> None:
        key = number % KEYS
        previous = self.sent[key]
        self.sent[key] = number
        assert await values.put(key, number) == previous
        self.acknowledged[key] = max(self.acknowledged[key], number)

    async def read(self, values: Any, mirror: Any, number: int) -> None:
        key = number % KEYS
        oldest = max(self.acknowledged[key], mirror[key])
        value = await values.get(key)
        assert oldest <= value <= self.sent[key]
        assert value == -1 or value % KEYS == key


async def search(large: Any, number: int) -> None:
    """Search all values, for one that only the last key has, or for one that is absent."""
    assert await large.contains_value(LARGE_KEYS - number % 2) == bool(number % 2)


@pytest.mark.parametrize("has_old_clients", [True, False], ids=["old clients", "old servers"])
async def test_reads_writes_mirrors_and_slow_queries_are_right_across_releases(
    has_old_clients: bool, old: Release, tmp_path: Path
) -> None:
    clients, servers = (old, HERE) if has_old_clients else (HERE, old)
    numbers = clients.module("collections").DistributedMap[int, int]
    traffic = Traffic()
    async with started(MixedCluster(tmp_path, [servers] * 3)) as cluster, AsyncExitStack() as stack:
        # There is a client for each member, so that the leader and the followers all answer queries.
        sessions = [
            await stack.enter_async_context(
                clients.module("client").CopycatClient(str(member), session_timeout=SESSION_SECONDS, timeout=None)
            )
            for member in cluster.members.values()
        ]
        maps = [await session.create("values", numbers) for session in sessions]
        large = [await session.create("large", numbers) for session in sessions]
        await asyncio.gather(*(maps[0].put(key, value) for key, value in traffic.sent.items()))
        for first in range(0, LARGE_KEYS, 10_000):
            await asyncio.gather(*(large[0].put(key, key) for key in range(first, first + 10_000)))
        mirrors = [await stack.enter_async_context(values.mirror()) for values in maps]

        rng = random.Random(0)
        start = time.monotonic()
        # The servers of the previous release answer such a burst in one step, which starts elections.
        burst = [start + SECONDS / 2] * SLOW_QUERIES_AT_ONCE * has_old_clients
        loads = [
            (lambda n: traffic.write(maps[0], n), poisson_arrivals(100, start, SECONDS, rng)),
            (lambda n: traffic.read(maps[n % 3], mirrors[n % 3], n), poisson_arrivals(600, start, SECONDS, rng)),
            (lambda n: search(large[n % 3], n), poisson_arrivals(15, start, SECONDS, rng)),
            *([(lambda n: search(large[1], n), burst)] if burst else []),
        ]
        results = await asyncio.gather(*(offer_load(call, times, timeout=TIMEOUT_SECONDS) for call, times in loads))

        assert [latencies.count(float("inf")) for latencies in results] == [0] * len(loads)
        for values, mirror in zip(maps, mirrors, strict=True):
            await mirror.reached()
            assert dict(mirror.items()) == {key: value async for key, value in values.items()} == traffic.sent
        await cluster.wait_for_equal_states()
