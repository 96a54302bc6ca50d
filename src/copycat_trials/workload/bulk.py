"""A workload in which all clients simultaneously write more data than a link carries in an election timeout.

Each client has its own keys. At the end, each key must have its last acknowledged value, or a value that was written
later.
"""

import asyncio
from collections.abc import Iterator
from functools import partial
from random import Random
from typing import Any

from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.handle import Copycat
from copycat.testing.history import OK, History
from copycat_trials.workload.work import CALL_SECONDS, Check, Site, Work, checked

EVERY_SECONDS = 15.0  # on the shared clock, so that all clients write at once
KEYS = 8
VALUE_BYTES = 40_000


class BulkWork(Work):
    """A workload in which all clients periodically overwrite their keys with large values, at the same moment."""

    path = "bulk"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._written: dict[str, None] = {}

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        values: DistributedMap[str, str] = await self.create(client, self.path, DistributedMap[str, str])
        number = 0
        while not self.site.is_over:
            await self.rest(EVERY_SECONDS - self.ground.now % EVERY_SECONDS)
            if not self.site.is_over:
                number += 1
                await asyncio.gather(*(self._load(values, f"{name}/{key}", number, key) for key in range(KEYS)))

    async def _load(self, values: DistributedMap[str, str], key: str, number: int, place: int) -> None:
        await asyncio.sleep(place * 0.001)  # stagger the writes, or they would be sent as one batch
        try:
            put = partial(values.put, key, f"{number} ".ljust(VALUE_BYTES, "."), timeout=CALL_SECONDS)
            record = partial(self.recorder.caller(self.path).record, "put", key=key, value=number)
            await self.counted(lambda: record(put, result=lambda _: number))
        except CopycatError:
            return
        self._written[key] = None

    async def conclude(self, client: Copycat) -> None:
        values: DistributedMap[str, str] = await client.create(self.path, DistributedMap[str, str])
        record = self.recorder.caller(self.path).record
        for key in self._written:
            await record("get", partial(values.get, key), key=key, result=lambda found: int((found or "0").split()[0]))

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        written: dict[Any, int] = {}  # by key, the number that was acknowledged last
        breaches = []
        for event in history.only(cls.path).events:
            if event.f == "put" and event.type == OK:
                written[event.key] = max(written.get(event.key, 0), event.value)
            elif event.f == "get" and event.type == OK and event.value < written[event.key]:
                known = written[event.key]
                breaches.append(
                    f"25: {event.key} was acknowledged to hold value {known}, and holds value {event.value}"
                )
        yield checked(f"{cls.path}: acknowledged values are there", len(written), breaches)
