"""A workload for cached functions.

The function returns a number from a map. Clients increment the number and then invalidate the function's result. A
call that starts after such an invalidation must return at least the incremented value, however long an earlier
computation was in flight.

Some computations raise, and some calls are cancelled at a random step, so that other calls take over. In the end, no
lock may be left held, and the last result must expire.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLocks
from copycat.coordination.wait_queue import LIST_REQUESTS, RequestListing
from copycat.function_cache import FunctionCache
from copycat.handle import Copycat
from copycat.testing.history import INVOKE, OK, History
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    RETRY_SECONDS,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    make_check_result,
    reported_violations,
)

COMPUTATION_STEPS_MAX = 10
COMPUTATION_STEP_SECONDS = 0.1
INVALIDATION_PROBABILITY = 0.3
CANCELLATION_PROBABILITY = 0.3
FAILURE_PROBABILITY = 0.1
TTL_SECONDS = 2.0
EXPIRY_DELAY_SECONDS_MAX = 2.0
LOCK_TIMEOUT_SECONDS = 15.0
RELEASE_SECONDS_MAX = 120.0
"""The time within which the locks of dead clients are released. It is longer than any session timeout."""


class ComputationError(Exception):
    """The deliberate failure of a computation."""


class FunctionCacheWorkload(ResourceWorkload):
    """A workload in which every client calls one cached function, and invalidates its result.

    Attributes:
        computing_clients: The clients that have read the number in the function, and have not returned it yet.
    """

    path = "memoized"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self.computing_clients = set[str]()

    def _memoize(self, client: Copycat, function: Any) -> Any:
        memoize = FunctionCache(client).memoize
        return memoize(ttl=TTL_SECONDS, name=self.path, ignore=["runs"], lock_timeout=LOCK_TIMEOUT_SECONDS)(function)

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        numbers = await self.create(client, self.path, DistributedMap[str, int])

        @partial(self._memoize, client)
        async def read(runs: list[str]) -> int:
            runs.append(name)
            if len(runs) > 1:
                self.report_violation(f"10: one call by {name} ran the cached function twice")
            value = await numbers.get("n", timeout=CALL_TIMEOUT_SECONDS) or 0
            self.computing_clients.add(name)
            try:
                # In steps, so that a computation goes on after a pause of its process, perhaps in a new session.
                for _ in range(rng.choice((0, rng.randint(1, COMPUTATION_STEPS_MAX)))):
                    await asyncio.sleep(COMPUTATION_STEP_SECONDS)
            finally:
                self.computing_clients.discard(name)
            if rng.random() < FAILURE_PROBABILITY:
                raise ComputationError
            return value

        async def call() -> Any:
            # The steps of a call take between a fraction of a millisecond and a second.
            seconds = 10 ** rng.uniform(-4, 0) if rng.random() < CANCELLATION_PROBABILITY else None
            with suppress(TimeoutError, ComputationError):
                async with asyncio.timeout(seconds):
                    return await read([])
            return None

        async def increment() -> int:
            value = await numbers.add("n", timeout=CALL_TIMEOUT_SECONDS)
            await rng.choice((partial(read.invalidate, []), read.invalidate_all))()
            return value

        async def run_step() -> None:
            caller = self.recorder.caller(self.path)
            if rng.random() < INVALIDATION_PROBABILITY:
                await caller.record("invalidate", increment)
            else:
                await caller.record("call", call)

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_step))

    async def read_final_state(self, client: Copycat) -> None:
        if await self._is_lock_left_held(client):
            self.report_violation("10: the lock of a cached function is held after its call has ended")
            return

        @partial(self._memoize, client)
        async def read(runs: list[str]) -> int:
            runs.append("")
            return 0

        # A process's first miss takes other steps than its later misses, so check the results of both.
        for _ in range(3):
            await asyncio.sleep(TTL_SECONDS + EXPIRY_DELAY_SECONDS_MAX)
            runs: list[str] = []
            await read(runs)
            if not runs:
                self.report_violation("10: the result of a cached function has outlived its time to live")

    async def _is_lock_left_held(self, client: Copycat) -> bool:
        path = f"functions/{self.path}/locks"
        if not await client.exists(path):
            return False
        locks = await client.get(path, DistributedLocks[str])
        deadline = self.environment.now + RELEASE_SECONDS_MAX
        while self.environment.now < deadline:
            listing: RequestListing = await locks.query(LIST_REQUESTS, 1)
            holder_count, *_ = listing
            if not holder_count:
                return False
            await asyncio.sleep(RETRY_SECONDS)
        return True

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        violations = [*reported_violations(history, cls.path)]
        invalidated = 0
        minimum_by_process: dict[int | str, int] = {}
        calls = 0
        for event in history.only(cls.path).events:
            if event.type == INVOKE:
                minimum_by_process[event.process] = invalidated
            elif event.type == OK and event.f == "invalidate":
                invalidated = max(invalidated, event.value)
            elif event.type == OK and event.value is not None:
                calls += 1
                if event.value < (minimum := minimum_by_process[event.process]):
                    violations.append(
                        f"10: a cached function returned {event.value} after the invalidation for {minimum}"
                    )
        yield make_check_result(f"{cls.path}: no result outlives its invalidation", calls, violations)
