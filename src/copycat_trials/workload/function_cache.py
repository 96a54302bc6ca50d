"""A workload for cached functions.

The function returns a number from a map. Clients increment the number and then invalidate the function's result. A
call that starts after such an invalidation must return at least the incremented value, however long an earlier
computation was in flight.
"""

import asyncio
from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.collections import DistributedMap
from copycat.handle import Copycat
from copycat.testing.history import INVOKE, OK, History
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    CheckResult,
    ResourceWorkload,
    make_check_result,
    reported_violations,
)

COMPUTATION_SECONDS_MAX = 1.0
INVALIDATION_PROBABILITY = 0.3
TTL_SECONDS = 30.0


class FunctionCacheWorkload(ResourceWorkload):
    """A workload in which every client calls one cached function, and invalidates its result."""

    path = "memoized"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        from copycat.function_cache import FunctionCache  # earlier releases run the other workloads, and lack this

        numbers = await self.create(client, self.path, DistributedMap[str, int])

        @FunctionCache(client).memoize(ttl=TTL_SECONDS, name=self.path, ignore=["runs"])
        async def read(runs: list[str]) -> int:
            runs.append(name)
            if len(runs) > 1:
                self.report_violation(f"10: one call by {name} ran the cached function twice")
            value = await numbers.get("n", timeout=CALL_TIMEOUT_SECONDS) or 0
            await asyncio.sleep(rng.uniform(0, COMPUTATION_SECONDS_MAX))
            return value

        async def increment() -> int:
            value = await numbers.add("n", timeout=CALL_TIMEOUT_SECONDS)
            await rng.choice((partial(read.invalidate, []), read.invalidate_all))()
            return value

        async def run_step() -> None:
            caller = self.recorder.caller(self.path)
            if rng.random() < INVALIDATION_PROBABILITY:
                await caller.record("invalidate", increment)
            else:
                await caller.record("call", partial(read, []))

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_step))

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
            elif event.type == OK:
                calls += 1
                if event.value < (minimum := minimum_by_process[event.process]):
                    violations.append(
                        f"10: a cached function returned {event.value} after the invalidation for {minimum}"
                    )
        yield make_check_result(f"{cls.path}: no result outlives its invalidation", calls, violations)
