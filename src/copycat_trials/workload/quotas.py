"""Quota workloads: one must never exceed its entry quota, and one within its byte quota must never be refused."""

from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.collections import DistributedMap
from copycat.errors import CopycatError, OverloadedError
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat_trials.workload.work import CALL_SECONDS, RETRY_SECONDS, Check, Site, Work, checked, notes

ENTRIES_MAX = 5
KEYS = [f"key {number}" for number in range(4 * ENTRIES_MAX)]
BEYOND = f"quota of {ENTRIES_MAX} entries"
SIZE = "size"
PUT_REFUSED = "put refused"
REMOVAL_REFUSED = "removal refused"

TRIES = 3
"""The number of refusals after which a write counts as wrongly refused.

A single attempt can be refused together with other calls, if they were resent as one batch after a lost connection.
"""

PUT_SHARE = 0.7
"""The probability that a client writes some keys, instead of removing a key and reading the map's size."""


class QuotasWork(Work):
    """A workload in which every client tries to write more keys to a map than its entry quota allows."""

    path = "limited"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._is_limited = False

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        limited: DistributedMap[str, int] = await self.create(client, self.path, DistributedMap[str, int])
        while not self.site.is_over:
            try:
                await client.access.set_quota(path=self.path, entries=ENTRIES_MAX)
                break
            except CopycatError:  # may never succeed, if late members keep the feature level down
                await self.rest(RETRY_SECONDS)
        else:
            return
        self._is_limited = True

        async def put() -> None:
            try:
                # Not counted, because most are refused.
                await limited.put(chooser.choice(KEYS), 1, timeout=CALL_SECONDS)
            except OverloadedError as error:
                if BEYOND in str(error):
                    self.note(PUT_REFUSED, name)

        async def act(calls: int) -> None:
            if chooser.random() < PUT_SHARE:
                await self.together([put] * calls)
                return
            for _ in range(TRIES):
                try:
                    await limited.remove(chooser.choice(KEYS), timeout=CALL_SECONDS)
                    break
                except OverloadedError as error:
                    if BEYOND not in str(error):
                        break
            else:
                self.note(REMOVAL_REFUSED, name)
            self.note(SIZE, await limited.size(timeout=CALL_SECONDS))

        await self.repeat(chooser, act, bursts=(1, 1, 8))

    async def conclude(self, client: Copycat) -> None:
        if self._is_limited:
            limited: DistributedMap[str, int] = await client.create(self.path, DistributedMap[str, int])
            self.note(SIZE, await limited.size())

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        sizes, refused, kept = (
            [event.value for event in notes(history, cls.path, f)] for f in (SIZE, PUT_REFUSED, REMOVAL_REFUSED)
        )
        beyond = (f"43: there were {size} entries where {ENTRIES_MAX} may be" for size in sizes if size > ENTRIES_MAX)
        yield checked(f"{cls.path}: no more than the quota", len(sizes), beyond)
        yield checked(f"{cls.path}: refused", len(refused), (f"43: {name} was refused a removal" for name in kept))


BYTES_MAX = 6000
BALLAST_BYTES = 1000
VALUE_BYTES = 400
SLOTS = 3
"""The number of maps in the byte quota workload. Each has one entry, which all clients overwrite."""

USED_BYTES_MAX = BALLAST_BYTES + SLOTS * VALUE_BYTES + 500  # including the snapshot's overhead

ASK_SHARE = 0.15
"""The probability that a client queries the quota usage.

It is low, because a query makes the leader count the usage before its estimate reaches the quota.
"""

OVERWRITE_REFUSED = "overwrite refused"
USED = "used"


class ByteQuotasWork(Work):
    """A workload in which clients overwrite a few entries, well within a byte quota, and query the usage.

    The leader's estimate soon exceeds the quota, so it recounts repeatedly. No client may notice that.
    """

    path = "metered"

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        ballast, *slots = [
            await self.create(client, f"{self.path}/{number}", DistributedMap[int, bytes])
            for number in range(SLOTS + 1)
        ]
        await self.insist(partial(ballast.put, 0, bytes(BALLAST_BYTES), timeout=CALL_SECONDS))
        while not self.site.is_over:
            try:
                await client.access.set_quota(path=self.path, size_bytes=BYTES_MAX)
                break
            except CopycatError:  # may never succeed, if late members keep the feature level down
                await self.rest(RETRY_SECONDS)

        async def overwrite() -> None:
            for _ in range(TRIES):
                try:
                    await chooser.choice(slots).put(0, bytes(VALUE_BYTES), timeout=CALL_SECONDS)
                    return
                except OverloadedError as error:
                    if f"path {self.path}" not in str(error):
                        raise
            self.note(OVERWRITE_REFUSED, name)

        async def act(calls: int) -> None:
            await self.together([overwrite] * calls)
            for usage in await client.access.quotas() if chooser.random() < ASK_SHARE else ():
                if usage.path == self.path:
                    self.note(USED, usage.used.size_bytes)

        await self.repeat(chooser, act, bursts=(1, 4, 6), share=3)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        used = [event.value for event in notes(history, cls.path, USED)]
        breaches = [
            f"43: {event.value} was refused a write that fits the quota"
            for event in notes(history, cls.path, OVERWRITE_REFUSED)
        ]
        breaches += (
            f"43: the leader reported {size} bytes, which the path never held"
            for size in used
            if not BALLAST_BYTES <= size <= USED_BYTES_MAX
        )
        yield checked(f"{cls.path}: only complete counts are seen", len(used), breaches)
