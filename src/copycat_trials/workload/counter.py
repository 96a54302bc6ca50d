"""A linearizability workload for a counter, and for a number in a map.

Each addition must count exactly once, and `wait_for` must return a value that the counter really had.
"""

from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.atomic import DistributedCounter
from copycat.collections import DistributedMap
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.testing.models import CounterModel
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    LINEARIZABLE_LEVELS,
    CheckResult,
    ResourceWorkload,
    check_linearizable,
)

MAP_PATH = "numbers"
COUNTER_KEY = "visits"
WAIT_TIMEOUT_SECONDS = 2.0  # short, because no other client may be left to change the counter


class CounterWorkload(ResourceWorkload):
    """A workload in which every client adds to a counter, reads it, and waits for it to reach certain values."""

    path = "count"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        counter: DistributedCounter | None = await self.create_when_supported(client, self.path, DistributedCounter)
        if counter is None:
            return
        numbers: DistributedMap[str, int] = await self.create(client, MAP_PATH, DistributedMap[str, int])
        caller, other = self.recorder.caller(self.path), self.recorder.caller(MAP_PATH)

        steps = ["add", "add", "get_and_add", "get", "set", "wait", "read a key", "add to a key"]

        async def run_step() -> None:
            number = rng.randint(-2, 5)
            timeout = CALL_TIMEOUT_SECONDS
            match rng.choice(steps):
                case "add to a key":
                    await other.record("add", partial(numbers.add, COUNTER_KEY, number, timeout=timeout), value=number)
                case "read a key":
                    level = rng.choice(LINEARIZABLE_LEVELS)
                    read = partial(numbers.get_or_default, COUNTER_KEY, 0, consistency=level, timeout=timeout)
                    await other.record("get", read)
                case "get":
                    await caller.record(
                        "get", partial(counter.get, consistency=rng.choice(LINEARIZABLE_LEVELS), timeout=timeout)
                    )
                case "wait":
                    wait = partial(counter.wait_for, lambda found: found % 3 == 0, timeout=WAIT_TIMEOUT_SECONDS)
                    await caller.record("get", wait)
                case verb:
                    await caller.record(verb, partial(getattr(counter, verb), number, timeout=timeout), value=number)

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_step))

    async def read_final_state(self, client: Copycat) -> None:
        if not self.is_resource_created:
            return
        counter: DistributedCounter = await client.create(self.path, DistributedCounter)
        await self.recorder.caller(self.path).record("get", counter.get)
        numbers: DistributedMap[str, int] = await client.create(MAP_PATH, DistributedMap[str, int])
        await self.recorder.caller(MAP_PATH).record("get", partial(numbers.get_or_default, COUNTER_KEY, 0))

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        for path in (cls.path, MAP_PATH):
            yield check_linearizable(history, path, CounterModel(), "10")
