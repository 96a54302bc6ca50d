"""A linearizability workload for an atomic value, and for a counter that is stored in another atomic value.

Each increment of the counter must be applied exactly once.
"""

from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.atomic import DistributedAtomicValue
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.testing.models import CounterModel, ValueModel
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    LINEARIZABLE_LEVELS,
    CheckResult,
    ResourceWorkload,
    check_linearizable,
)

COUNTER_PATH = "counter"


def zero_if_none(found: int | None) -> int:
    """Convert an unset atomic value to 0, which is the initial state of CounterModel."""
    return found or 0


class ValueWorkload(ResourceWorkload):
    """A workload in which every client uses get, set and compare-and-set on one value, and increments another."""

    path = "value"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        find_value = self.current_resource_getter(client, self.path, DistributedAtomicValue[str])
        find_counter = self.current_resource_getter(client, COUNTER_PATH, DistributedAtomicValue[int])
        await find_value()
        await find_counter()
        caller = self.recorder.caller()
        calls = 0
        seen: str | None = None

        async def run_step() -> None:
            nonlocal calls, seen
            calls += 1
            new = f"{name}-{calls}"
            action = rng.choice(("set", "get", "cas", "cas", "count"))
            if action == "count":
                await count()
                return
            value: DistributedAtomicValue[str] = await find_value()
            record = partial(caller.record, resource=value.path)
            if action == "set":
                await record("set", partial(value.set, new, timeout=CALL_TIMEOUT_SECONDS), value=new)
                seen = new
            elif action == "get":
                get = partial(value.get, consistency=rng.choice(LINEARIZABLE_LEVELS), timeout=CALL_TIMEOUT_SECONDS)
                seen = await record("get", get)
            else:
                cas = partial(value.compare_and_set, seen, new, timeout=CALL_TIMEOUT_SECONDS)
                if await record("cas", cas, value=[seen, new]):
                    seen = new

        async def count() -> None:
            counter: DistributedAtomicValue[int] = await find_counter()
            add = partial(counter.update, lambda total: (total or 0) + 1, timeout=CALL_TIMEOUT_SECONDS)
            await caller.record("increment", add, resource=counter.path)

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_step))

    async def read_final_state(self, client: Copycat) -> None:
        record = self.recorder.caller().record
        for path in self.all_paths_used_so_far(self.path):
            value: DistributedAtomicValue[str] = await client.create(path, DistributedAtomicValue[str])
            await record("get", value.get, resource=path)
        for path in self.all_paths_used_so_far(COUNTER_PATH):
            counter: DistributedAtomicValue[int] = await client.create(path, DistributedAtomicValue[int])
            await record("get", counter.get, resource=path, result=zero_if_none)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        yield check_linearizable(history, cls.path, ValueModel(), "10")
        yield check_linearizable(history, COUNTER_PATH, CounterModel(), "15")
