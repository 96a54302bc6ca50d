"""A workload that passes handles from one cluster to a client of another cluster.

The client must refuse such a call before sending anything. A resource id means something different in each cluster, so
the command would otherwise modify an unrelated resource.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from random import Random

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import ConfigurationError, CopycatError, UsageError
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.testing.local import Replicas, connect
from copycat.transaction import Transaction
from copycat_trials.workload.work import (
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    find_observations,
    make_check_result,
    reported_violations,
)

MISDIRECTED_WRITE_KEY = "by mistake"
INVALID_CALL_EVENT_NAME = "mistake"
REFUSAL_TIMEOUT_SECONDS = 1.0  # ample for a call that sends nothing
LOCAL_ERROR_TYPES = (ConfigurationError, UsageError)
"""The errors that the client raises locally. Any other error means that the call reached a cluster."""

TextMap = DistributedMap[str, str]


class TwoClustersWorkload(ResourceWorkload):
    """A workload in which clients deliberately make invalid calls, which must be refused locally.

    The calls use a resource or a held lock that belongs to another cluster, or a transaction that has already ended.
    """

    path = "two-clusters"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._other_cluster = Replicas(DistributedMap, DistributedLock)

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        mine: TextMap = await self.create(client, self.path, TextMap)
        other = await connect(self._other_cluster)
        theirs = await other.create(self.path, TextMap)
        lock = await other.create(f"lock of {name}", DistributedLock)

        async def write_with_foreign_guard() -> None:
            async with lock.hold(timeout=1) as held:
                await mine.put(MISDIRECTED_WRITE_KEY, name, guard=held)

        mistakes: dict[str, Callable[[], Awaitable[object]]] = {
            "a handle of another cluster": lambda: _write_in_transaction(client, theirs, name),
            "a handle in another cluster": lambda: _write_in_transaction(other, mine, name),
            "a guard of another cluster": write_with_foreign_guard,
            "a transaction that has ended": lambda: _write_after_commit(other, theirs, name),
        }

        async def run_step(_: int) -> None:
            what = rng.choice(list(mistakes))
            self.record_observation(INVALID_CALL_EVENT_NAME, what)
            try:
                async with asyncio.timeout(REFUSAL_TIMEOUT_SECONDS):
                    await mistakes[what]()
            except CopycatError as error:
                if type(error) not in LOCAL_ERROR_TYPES:
                    self.report_violation(f"41: {name} used {what}, and was not refused locally: {error!r}")
            except TimeoutError:
                self.report_violation(f"41: {name} used {what}, and was not refused at once")
            else:
                self.report_violation(f"41: {name} used {what}, and it was not refused")

        await self.repeat(rng, run_step)

    async def read_final_state(self, client: Copycat) -> None:
        mine: TextMap = await client.create(self.path, TextMap)
        theirs = await (await connect(self._other_cluster)).create(self.path, TextMap)
        for texts in (mine, theirs):
            if found := await texts.get(MISDIRECTED_WRITE_KEY):
                self.report_violation(f"41: a misdirected write of {found} was applied")

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        mistakes = sum(1 for _ in find_observations(history, cls.path, INVALID_CALL_EVENT_NAME))
        yield make_check_result(f"{cls.path}: refused", mistakes, reported_violations(history, cls.path))


async def _write_in_transaction(cc: Copycat, texts: TextMap, value: str) -> None:
    async def write(t: Transaction) -> None:
        t.use(texts).put(MISDIRECTED_WRITE_KEY, value)

    await cc.transaction(write)


async def _write_after_commit(cc: Copycat, texts: TextMap, value: str) -> None:
    async def begin(t: Transaction) -> Transaction:
        return t

    (await cc.transaction(begin)).use(texts).put(MISDIRECTED_WRITE_KEY, value)
