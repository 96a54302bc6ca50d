"""A workload that checks a map with `copycat.testing.linearizability`."""

from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.collections import DistributedMap
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.testing.models import MapModel
from copycat.testing.recorder import Caller
from copycat_trials.workload.work import CALL_SECONDS, EXACT, Check, Work, linearizable

KEYS = 4
BURSTS = (1, 1, 1, 2, 4)


class MapWork(Work):
    """A workload in which every client reads and writes the same few keys of a map, sometimes in bursts."""

    path = "map"

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        values: DistributedMap[str, str] = await self.create(client, self.path, DistributedMap[str, str])
        callers = [self.recorder.caller(self.path) for _ in range(max(BURSTS))]
        number = 0
        seen: dict[str, str | None] = {}

        async def call(caller: Caller) -> None:
            nonlocal number
            number += 1
            key = f"k{KEYS * self.site.era + chooser.randrange(KEYS)}"
            new = f"{name}-{number}"
            old = seen.get(key)
            action = chooser.choice(("put", "put", "get", "get", "cas", "put_if_absent", "remove"))
            record = partial(caller.record, key=key)
            if action == "put":
                await record("put", partial(values.put, key, new, timeout=CALL_SECONDS), value=new)
                seen[key] = new
            elif action == "cas" and old is not None:
                if await record("cas", partial(values.replace, key, old, new, timeout=CALL_SECONDS), value=[old, new]):
                    seen[key] = new
            elif action == "put_if_absent":
                there = await record("put_if_absent", partial(values.put_if_absent, key, new), value=new)
                seen[key] = there or new
            elif action == "remove":
                await record("remove", partial(values.remove, key, timeout=CALL_SECONDS))
            else:
                get = partial(values.get, key, consistency=chooser.choice(EXACT), timeout=CALL_SECONDS)
                seen[key] = await record("get", get)

        async def act(calls: int) -> None:
            await self.together(partial(self.counted, partial(call, caller)) for caller in callers[:calls])

        await self.repeat(chooser, act, bursts=BURSTS)

    async def conclude(self, client: Copycat) -> None:
        values: DistributedMap[str, str] = await client.create(self.path, DistributedMap[str, str])
        caller = self.recorder.caller(self.path)
        for key in (f"k{number}" for number in range(KEYS * (self.site.era + 1))):
            await caller.record("get", partial(values.get, key), key=key)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        yield linearizable(history, cls.path, MapModel(), "10")
