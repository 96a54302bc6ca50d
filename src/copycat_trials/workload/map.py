"""A workload that checks a map with `copycat.testing.linearizability`."""

from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.collections import DistributedMap
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.testing.models import MapModel
from copycat.testing.recorder import Caller
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    LINEARIZABLE_LEVELS,
    CheckResult,
    ResourceWorkload,
    check_linearizable,
)

ACTIVE_KEY_COUNT = 4
BURST_SIZES = (1, 1, 1, 2, 4)


class MapWorkload(ResourceWorkload):
    """A workload in which every client reads and writes the same few keys of a map, sometimes in bursts."""

    path = "map"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        values: DistributedMap[str, str] = await self.create(client, self.path, DistributedMap[str, str])
        callers = [self.recorder.caller(self.path) for _ in range(max(BURST_SIZES))]
        number = 0
        seen: dict[str, str | None] = {}

        async def call(caller: Caller) -> None:
            nonlocal number
            number += 1
            key = f"k{ACTIVE_KEY_COUNT * self.context.rotation_count + rng.randrange(ACTIVE_KEY_COUNT)}"
            new = f"{name}-{number}"
            old = seen.get(key)
            action = rng.choice(("put", "put", "get", "get", "cas", "put_if_absent", "remove"))
            record = partial(caller.record, key=key)
            if action == "put":
                await record("put", partial(values.put, key, new, timeout=CALL_TIMEOUT_SECONDS), value=new)
                seen[key] = new
            elif action == "cas" and old is not None:
                if await record(
                    "cas", partial(values.replace, key, old, new, timeout=CALL_TIMEOUT_SECONDS), value=[old, new]
                ):
                    seen[key] = new
            elif action == "put_if_absent":
                there = await record("put_if_absent", partial(values.put_if_absent, key, new), value=new)
                seen[key] = there or new
            elif action == "remove":
                await record("remove", partial(values.remove, key, timeout=CALL_TIMEOUT_SECONDS))
            else:
                get = partial(
                    values.get, key, consistency=rng.choice(LINEARIZABLE_LEVELS), timeout=CALL_TIMEOUT_SECONDS
                )
                seen[key] = await record("get", get)

        async def run_step(calls: int) -> None:
            await self.run_concurrently(
                partial(self.call_and_count_outcome, partial(call, caller)) for caller in callers[:calls]
            )

        await self.repeat(rng, run_step, bursts=BURST_SIZES)

    async def read_final_state(self, client: Copycat) -> None:
        values: DistributedMap[str, str] = await client.create(self.path, DistributedMap[str, str])
        caller = self.recorder.caller(self.path)
        for key in (f"k{number}" for number in range(ACTIVE_KEY_COUNT * (self.context.rotation_count + 1))):
            await caller.record("get", partial(values.get, key), key=key)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        yield check_linearizable(history, cls.path, MapModel(), "10")
