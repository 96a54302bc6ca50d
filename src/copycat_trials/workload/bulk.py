"""A workload in which all clients simultaneously write more data than a link carries in an election timeout.

Each client has its own keys. At the end, each key must have its last acknowledged value, or a value that was written
later.
"""

import asyncio
from collections.abc import Hashable, Iterator
from functools import partial
from random import Random

from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.handle import Copycat
from copycat.testing.history import OK, History
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    make_check_result,
)

WRITE_INTERVAL_SECONDS = 15.0  # on the shared clock, so that all clients write at once
KEYS_PER_CLIENT = 8
VALUE_BYTES = 40_000


class BulkWorkload(ResourceWorkload):
    """A workload in which all clients periodically overwrite their keys with large values, at the same moment."""

    path = "bulk"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._written_keys: dict[str, None] = {}

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        values: DistributedMap[str, str] = await self.create(client, self.path, DistributedMap[str, str])
        number = 0
        while not self.context.is_stopped:
            await self.sleep_unless_stopped(WRITE_INTERVAL_SECONDS - self.environment.now % WRITE_INTERVAL_SECONDS)
            if not self.context.is_stopped:
                number += 1
                await asyncio.gather(
                    *(self._write_value(values, f"{name}/{key}", number, key) for key in range(KEYS_PER_CLIENT))
                )

    async def _write_value(self, values: DistributedMap[str, str], key: str, number: int, place: int) -> None:
        await asyncio.sleep(place * 0.001)  # stagger the writes, or they would be sent as one batch
        try:
            put = partial(values.put, key, f"{number} ".ljust(VALUE_BYTES, "."), timeout=CALL_TIMEOUT_SECONDS)
            record = partial(self.recorder.caller(self.path).record, "put", key=key, value=number)
            await self.call_and_count_outcome(lambda: record(put, result=lambda _: number))
        except CopycatError:
            return
        self._written_keys[key] = None

    async def read_final_state(self, client: Copycat) -> None:
        values: DistributedMap[str, str] = await client.create(self.path, DistributedMap[str, str])
        record = self.recorder.caller(self.path).record
        for key in self._written_keys:
            await record("get", partial(values.get, key), key=key, result=lambda found: int((found or "0").split()[0]))

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        written: dict[Hashable, int] = {}  # by key, the number that was acknowledged last
        violations = []
        for event in history.only(cls.path).events:
            if event.f == "put" and event.type == OK:
                written[event.key] = max(written.get(event.key, 0), event.value)
            elif event.f == "get" and event.type == OK and event.value < written[event.key]:
                known = written[event.key]
                violations.append(
                    f"25: {event.key} was acknowledged with value {known}, but now has value {event.value}"
                )
        yield make_check_result(f"{cls.path}: acknowledged values are stored", len(written), violations)
