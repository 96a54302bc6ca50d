"""A workload that mixes up the handles of two clusters, which the client must refuse before sending anything.

The same resource ids denote different resources in the other cluster, so a misdirected command would modify an
unrelated resource.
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
from copycat_trials.workload.work import Check, Site, Work, breaches_seen, checked, notes

KEY = "by mistake"
MISTAKE = "mistake"
PATIENCE_SECONDS = 1.0  # ample for a call that sends nothing
REFUSALS = (ConfigurationError, UsageError)
"""The errors that the client raises locally. Any other error means that the call reached a cluster."""

Texts = DistributedMap[str, str]


class TwoClustersWork(Work):
    """A workload in which clients use handles and guards of the wrong cluster, and transactions that have ended."""

    path = "two-clusters"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._elsewhere = Replicas(DistributedMap, DistributedLock)

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        mine: Texts = await self.create(client, self.path, Texts)
        other = await connect(self._elsewhere)
        theirs = await other.create(self.path, Texts)
        lock = await other.create(f"lock of {name}", DistributedLock)

        async def guard() -> None:
            async with lock.hold(timeout=1) as held:
                await mine.put(KEY, name, guard=held)

        mistakes: dict[str, Callable[[], Awaitable[object]]] = {
            "a handle of another cluster": lambda: _write(client, theirs, name),
            "a handle in another cluster": lambda: _write(other, mine, name),
            "a guard of another cluster": guard,
            "a transaction that has ended": lambda: _write_late(other, theirs, name),
        }

        async def act(_: int) -> None:
            what = chooser.choice(list(mistakes))
            self.note(MISTAKE, what)
            try:
                async with asyncio.timeout(PATIENCE_SECONDS):
                    await mistakes[what]()
            except CopycatError as error:
                if type(error) not in REFUSALS:
                    self.report(f"41: {name} used {what}, and was not refused locally: {error!r}")
            except TimeoutError:
                self.report(f"41: {name} used {what}, and was not refused at once")
            else:
                self.report(f"41: {name} used {what}, and it was not refused")

        await self.repeat(chooser, act)

    async def conclude(self, client: Copycat) -> None:
        mine: Texts = await client.create(self.path, Texts)
        theirs = await (await connect(self._elsewhere)).create(self.path, Texts)
        for texts in (mine, theirs):
            if found := await texts.get(KEY):
                self.report(f"41: a misdirected write of {found} was applied")

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        mistakes = sum(1 for _ in notes(history, cls.path, MISTAKE))
        yield checked(f"{cls.path}: refused", mistakes, breaches_seen(history, cls.path))


async def _write(cc: Copycat, texts: Texts, value: str) -> None:
    async def write(t: Transaction) -> None:
        t.use(texts).put(KEY, value)

    await cc.transaction(write)


async def _write_late(cc: Copycat, texts: Texts, value: str) -> None:
    async def begin(t: Transaction) -> Transaction:
        return t

    (await cc.transaction(begin)).use(texts).put(KEY, value)
