"""Two workloads that test quotas.

The first checks that a map never exceeds its entry quota. The second checks that writes within a byte quota are never
refused.
"""

from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.collections import DistributedMap
from copycat.errors import CopycatError, OverloadedError
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    RETRY_SECONDS,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    find_observations,
    make_check_result,
)

ENTRY_QUOTA = 5
KEYS = [f"key {number}" for number in range(4 * ENTRY_QUOTA)]
QUOTA_EXCEEDED_TEXT = f"quota of {ENTRY_QUOTA} entries"
MAP_SIZE_EVENT_NAME = "size"
PUT_REFUSED_EVENT_NAME = "put refused"
REMOVAL_REFUSED_EVENT_NAME = "removal refused"

CONSECUTIVE_REFUSALS_MAX = 3
"""The number of consecutive refusals after which a write that fits the quota is reported as a violation.

A single refusal is legitimate: after a lost connection, the client resends its calls as one batch, and the whole batch
may be refused.
"""

PUT_PROBABILITY = 0.7
"""The probability that a client writes some keys, instead of removing a key and reading the map's size."""


class QuotasWorkload(ResourceWorkload):
    """A workload in which every client tries to write more keys to a map than its entry quota allows."""

    path = "limited"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._is_quota_set = False

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        limited: DistributedMap[str, int] = await self.create(client, self.path, DistributedMap[str, int])
        while not self.context.is_stopped:
            try:
                await client.access.set_quota(path=self.path, entries=ENTRY_QUOTA)
                break
            except CopycatError:  # may never succeed, if late members keep the feature level down
                await self.sleep_unless_stopped(RETRY_SECONDS)
        else:
            return
        self._is_quota_set = True

        async def put() -> None:
            try:
                # Not counted, because most are refused.
                await limited.put(rng.choice(KEYS), 1, timeout=CALL_TIMEOUT_SECONDS)
            except OverloadedError as error:
                if QUOTA_EXCEEDED_TEXT in str(error):
                    self.record_observation(PUT_REFUSED_EVENT_NAME, name)

        async def run_step(calls: int) -> None:
            if rng.random() < PUT_PROBABILITY:
                await self.run_concurrently([put] * calls)
                return
            for _ in range(CONSECUTIVE_REFUSALS_MAX):
                try:
                    await limited.remove(rng.choice(KEYS), timeout=CALL_TIMEOUT_SECONDS)
                    break
                except OverloadedError as error:
                    if QUOTA_EXCEEDED_TEXT not in str(error):
                        break
            else:
                self.record_observation(REMOVAL_REFUSED_EVENT_NAME, name)
            self.record_observation(MAP_SIZE_EVENT_NAME, await limited.size(timeout=CALL_TIMEOUT_SECONDS))

        await self.repeat(rng, run_step, bursts=(1, 1, 8))

    async def read_final_state(self, client: Copycat) -> None:
        if self._is_quota_set:
            limited: DistributedMap[str, int] = await client.create(self.path, DistributedMap[str, int])
            self.record_observation(MAP_SIZE_EVENT_NAME, await limited.size())

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        sizes, refused, kept = (
            [event.value for event in find_observations(history, cls.path, f)]
            for f in (MAP_SIZE_EVENT_NAME, PUT_REFUSED_EVENT_NAME, REMOVAL_REFUSED_EVENT_NAME)
        )
        beyond = (
            f"43: there were {size} entries, but the quota is {ENTRY_QUOTA}" for size in sizes if size > ENTRY_QUOTA
        )
        yield make_check_result(f"{cls.path}: no more than the quota", len(sizes), beyond)
        yield make_check_result(
            f"{cls.path}: refused", len(refused), (f"43: {name} was refused a removal" for name in kept)
        )


BYTE_QUOTA = 6000
UNCHANGING_ENTRY_BYTES = 1000
VALUE_BYTES = 400
OVERWRITTEN_MAP_COUNT = 3
"""The number of maps in the byte quota workload. Each has one entry, which all clients overwrite."""

USED_BYTES_MAX = UNCHANGING_ENTRY_BYTES + OVERWRITTEN_MAP_COUNT * VALUE_BYTES + 500  # including the snapshot's overhead

USAGE_QUERY_PROBABILITY = 0.15
"""The probability that a client queries the quota usage after a burst of writes.

The workload tests what happens when the leader's estimate of the usage reaches the quota. A query replaces that
estimate with an exact count, so queries must be rare.
"""

OVERWRITE_REFUSED_EVENT_NAME = "overwrite refused"
USED_BYTES_EVENT_NAME = "used"


class ByteQuotasWorkload(ResourceWorkload):
    """A workload in which clients overwrite a few entries, well within a byte quota, and query the usage.

    The overwrites soon push the leader's estimate of the usage above the quota, so the leader repeatedly recounts the
    real usage. A recount must neither refuse a write nor expose a partial count.
    """

    path = "metered"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        ballast, *slots = [
            await self.create(client, f"{self.path}/{number}", DistributedMap[int, bytes])
            for number in range(OVERWRITTEN_MAP_COUNT + 1)
        ]
        await self.retry_until_success(
            partial(ballast.put, 0, bytes(UNCHANGING_ENTRY_BYTES), timeout=CALL_TIMEOUT_SECONDS)
        )
        while not self.context.is_stopped:
            try:
                await client.access.set_quota(path=self.path, size_bytes=BYTE_QUOTA)
                break
            except CopycatError:  # may never succeed, if late members keep the feature level down
                await self.sleep_unless_stopped(RETRY_SECONDS)

        async def overwrite() -> None:
            for _ in range(CONSECUTIVE_REFUSALS_MAX):
                try:
                    await rng.choice(slots).put(0, bytes(VALUE_BYTES), timeout=CALL_TIMEOUT_SECONDS)
                    return
                except OverloadedError as error:
                    if f"path {self.path}" not in str(error):
                        raise
            self.record_observation(OVERWRITE_REFUSED_EVENT_NAME, name)

        async def run_step(calls: int) -> None:
            await self.run_concurrently([overwrite] * calls)
            for usage in await client.access.quotas() if rng.random() < USAGE_QUERY_PROBABILITY else ():
                if usage.path == self.path:
                    self.record_observation(USED_BYTES_EVENT_NAME, usage.used.size_bytes)

        await self.repeat(rng, run_step, bursts=(1, 4, 6), share=3)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        used = [event.value for event in find_observations(history, cls.path, USED_BYTES_EVENT_NAME)]
        violations = [
            f"43: {event.value} was refused a write that fits the quota"
            for event in find_observations(history, cls.path, OVERWRITE_REFUSED_EVENT_NAME)
        ]
        violations += (
            f"43: the leader reported {size} bytes, which the path never held"
            for size in used
            if not UNCHANGING_ENTRY_BYTES <= size <= USED_BYTES_MAX
        )
        yield make_check_result(f"{cls.path}: only complete counts are seen", len(used), violations)
