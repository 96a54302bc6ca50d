"""Simulate the two fast paths of caches in a shared directory: a cached function's miss, and a partial `get_many`.

A process takes these paths only after its first calls, so the processes here live longer than in `run_shared_seed`.

    python -m tools.host_simulator.caches 100
"""

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any

from copycat.collections import DistributedCache, DistributedMap
from copycat.errors import CopycatError
from copycat.plugins import MISS, get_many_partly
from copycat.shared.copycat import SharedCopycat
from copycat.shared.local_reads import PARTIAL_QUERY_SAVED_BYTES_MIN
from tools.host_simulator.machine import SharedMachine
from tools.host_simulator.run import FAULT_PHASE_SECONDS, ProcessPool, SharedReport, run_shared_seed

CALL_INTERVAL_SECONDS = 0.1
KEYS = ("a", "b", "c", "d")
VALUE_BYTES = PARTIAL_QUERY_SAVED_BYTES_MIN
"""The size at which one known value makes a query partial."""


class FunctionCachePool(ProcessPool):
    """Processes that often call and invalidate a cached function."""

    workload_names = ("function-cache",)

    def __init__(self, machine: SharedMachine, rng: Random) -> None:
        super().__init__(machine, rng)
        self._fault_interval_seconds = rng.choice((1.0, 3.0))
        self.workload.context.mean_call_interval = CALL_INTERVAL_SECONDS
        if machine.streams.seed % 2 == 0:  # among all faults, a holder rarely outlives its session
            self.fault_names = "pause-owner", "pause-owner", "close"
            self._fault_interval_seconds = 1.0
            self._process_count = 5

    def lock_owner(self) -> str | None:
        """Return a live process that holds the function's lock, so that a pause can make it lose that lock."""
        workload: Any = self.workload.workloads["function-cache"]
        owners = workload.computing_clients - {self.machine.serving_process()}  # no session expires without a server
        return next((name for name in self.machine.live_processes if name in owners), None)


class GetManyPool(ProcessPool):
    """Processes that change large values, and read them with partial queries, which `LocalReadChecker` checks."""

    workload_names = ("counter",)  # it shows that the host recovers

    def __init__(self, machine: SharedMachine, rng: Random) -> None:
        super().__init__(machine, rng)
        self._fault_interval_seconds = rng.choice((0.5, 2.0))

    async def run_process(self, name: str, **options: Any) -> None:
        await super().run_process(name, **options)
        self.machine.run_on(name, self._run_client(self.machine.clients[name], self.machine.streams[f"reads {name}"]))

    async def _run_client(self, cc: SharedCopycat, rng: Random) -> None:
        while not self.workload.context.is_stopped:
            with suppress(CopycatError):
                entries = await cc.create("partial/map", DistributedMap[str, bytes])
                cache = await cc.create("partial/cache", DistributedCache[str, bytes])
                await cache.set_limit(len(KEYS) * VALUE_BYTES)  # one entry is always evicted
                while not self.workload.context.is_stopped:
                    await _write_and_read(rng.choice((entries, cache)), rng)
                    await asyncio.sleep(rng.expovariate(1 / CALL_INTERVAL_SECONDS))
            await asyncio.sleep(CALL_INTERVAL_SECONDS)


async def _write_and_read(entries: Any, rng: Random) -> None:
    """Start a write and a read. The query waits for the write, so that other events can happen before its response."""
    key = rng.choice(KEYS)
    value = rng.randbytes(4).ljust(VALUE_BYTES)
    writes: list[Callable[[], Any]] = [
        *[lambda: entries.put(key, value)] * 4,
        lambda: entries.put(key, value, ttl=rng.uniform(0.01, 0.5)),
        lambda: entries.touch(key, ttl=0.002),
        lambda: entries.remove(key),
        lambda: entries.clear() if rng.random() < 0.2 else entries.size(),
    ]

    async def read() -> None:
        seconds = 10 ** rng.uniform(-4, -2) if rng.random() < 0.2 else None
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                if await get_many_partly(entries, KEYS) is MISS:
                    await entries.get_many(KEYS)

    await asyncio.gather(rng.choice(writes)(), read())


def run_function_cache_seed(seed: int, *, seconds: float = FAULT_PHASE_SECONDS) -> SharedReport:
    """Do the same as `run_shared_seed`, with the processes of `FunctionCachePool`."""
    return run_shared_seed(seed, seconds=seconds, pool_class=FunctionCachePool)


def run_get_many_seed(seed: int, *, seconds: float = FAULT_PHASE_SECONDS) -> SharedReport:
    """Do the same as `run_shared_seed`, with the processes of `GetManyPool`."""
    return run_shared_seed(seed, seconds=seconds, pool_class=GetManyPool)


if __name__ == "__main__":
    for number in range(int(sys.argv[1])):
        for run in run_function_cache_seed, run_get_many_seed:
            if (report := run(number, seconds=20.0)).problems:
                sys.exit(f"{run.__name__}: {report}")
