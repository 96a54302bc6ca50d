"""Everything that clients do, on whatever ground, and who judges it.

Each client has a task for each kind of work, in its own process, so that the tasks stop and end with it. All calls and
results are recorded. In the end `judge` checks the rules, and names each breach.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable
from typing import Any

from copycat.handle import Copycat
from copycat.resource import Commit
from copycat.testing.history import History
from copycat_trials.workload.bulk import BulkWork
from copycat_trials.workload.cache import CacheWork
from copycat_trials.workload.claims import ElectionWork, LocksWork, LockWork, PermitWork, ReadWriteWork
from copycat_trials.workload.counter import CounterWork
from copycat_trials.workload.etcd import EtcdWork
from copycat_trials.workload.expiry import ExpiryWork
from copycat_trials.workload.group import GroupWork
from copycat_trials.workload.guards import GuardsWork
from copycat_trials.workload.ledger import LedgerMachine, LedgerWork, RushWork
from copycat_trials.workload.map import MapWork
from copycat_trials.workload.presence import PresenceWork
from copycat_trials.workload.queue import QueueWork
from copycat_trials.workload.quotas import ByteQuotasWork, QuotasWork
from copycat_trials.workload.readers import ReadersWork
from copycat_trials.workload.reads import ReadsWork
from copycat_trials.workload.rights import RightsWork
from copycat_trials.workload.slow_commands import SlowCommandsWork, SlowMachine
from copycat_trials.workload.topic import TopicWork
from copycat_trials.workload.transactions import TransactionsWork
from copycat_trials.workload.two_clusters import TwoClustersWork
from copycat_trials.workload.value import ValueWork
from copycat_trials.workload.watching import WatchWork
from copycat_trials.workload.work import Check, Counts, Site, Work
from copycat_trials.workload.workers import WorkersWork

USUAL_WORKS: dict[str, type[Work]] = {
    "ledger": LedgerWork,
    "map": MapWork,
    "lock": LockWork,
    "topic": TopicWork,
    "value": ValueWork,
    "reads": ReadsWork,
    "election": ElectionWork,
}

WORKS: dict[str, type[Work]] = {
    **USUAL_WORKS,
    "bulk": BulkWork,
    "slow-commands": SlowCommandsWork,
    "rights": RightsWork,
    "watch": WatchWork,
    "guards": GuardsWork,
    "transactions": TransactionsWork,
    "counter": CounterWork,
    "permits": PermitWork,
    "read-write": ReadWriteWork,
    "queue": QueueWork,
    "workers": WorkersWork,
    "locks": LocksWork,
    "etcd": EtcdWork,
    "group": GroupWork,
    "cache": CacheWork,
    "two-clusters": TwoClustersWork,
    "presence": PresenceWork,
    "quotas": QuotasWork,
    "readers": ReadersWork,
    "byte-quotas": ByteQuotasWork,
    "expiry": ExpiryWork,
}
"""With those that are asked for by name: they keep a cluster busy, or change it."""

RUSH = "rush"
KINDS: dict[str, type[Work]] = {**WORKS, RUSH: RushWork}
"""With what is there in every simulation: all clients hurry when the ground's `rush` says so."""

MACHINES = (LedgerMachine, SlowMachine)
"""Classes that the servers must allow, besides what is shipped."""


class NextLedgerMachine(LedgerMachine, name="copycat.testing.ledger", version=2, upgrades=1):
    """From version 2 on it knows since when it is so, and what was appended since."""

    since: int  # an index of the log
    later: list[str]

    def upgrade(self, version: int) -> None:
        self.since = self._executor.index
        self.later = []

    def _append(self, commit: Commit, token: str) -> int:
        if self._executor.version >= 2:
            self.later.append(token)
        return super()._append(commit, token)


NEXT_MACHINES = (NextLedgerMachine, SlowMachine)
"""What members allow in simulations that upgrade them, in place of MACHINES: of two releases, which are one cluster."""


def judge(history: History, kinds: Iterable[str]) -> list[Check]:
    """The checks of these kinds of work, keys of KINDS, that a history allows."""
    return [check for kind in kinds for check in KINDS[kind].judge(history)]


class Workload:
    """These kinds of work, keys of KINDS, until `stop`; `checks` say what came of them."""

    def __init__(self, site: Site, kinds: Iterable[str]) -> None:
        self.site = site
        self.ground = site.ground
        self.works = {kind: KINDS[kind](site) for kind in kinds}
        self.figures: Counter[str] = Counter()  # how much `checks` have looked at, by name
        self._unfinished: dict[asyncio.Task[None], str] = {}

    async def begin(self, name: str, **options: Any) -> None:
        """Begin a client more, with all it does."""
        client = await self.ground.client(name, **options)
        for kind, work in self.works.items():
            chooser = self.ground.streams[f"workload {name} {kind}"]
            task = self.ground.run_on(name, work.use(name, client, chooser))
            self._unfinished[task] = name
            task.add_done_callback(self._ended)

    def _ended(self, task: "asyncio.Task[None]") -> None:
        self._unfinished.pop(task, None)
        if not task.cancelled() and task.exception() is not None:
            self.ground.problems.append(f"the workload failed: {task.exception()!r}")

    @property
    def counts(self) -> Counts:
        """Operations so far, by what their clients know of them."""
        return self.site.counts

    @property
    def living(self) -> list[str]:
        """The clients whose work has not come to its end, of those that live."""
        return sorted({name for name in self._unfinished.values() if not self.ground.is_dead(name)})

    def stop(self) -> None:
        """Let clients begin nothing more."""
        self.site.is_over = True
        self.ground.rush.set()

    async def say_last(self, client: Copycat) -> None:
        """Say what all who listen wait for. Raises CopycatError."""
        for work in self.works.values():
            await work.say_last(client)

    async def conclude(self, client: Copycat) -> None:
        """Look at what there is in the end, as a client that knows nothing. Raises CopycatError."""
        for work in self.works.values():
            await work.conclude(client)

    def is_settled(self) -> bool:
        """Whether everything that is still to arrive has."""
        return all(work.is_settled() for work in self.works.values())

    def checks(self) -> list[Check]:
        """Judge what was recorded, after `conclude`."""
        for work in self.works.values():
            work.bury()
        found = judge(self.site.recorder.history, self.works)
        self.figures = Counter({each.name: each.checked for each in found})
        self.figures["unknown verdicts"] = sum(each.undecided for each in found)
        return found

    def verdicts(self) -> list[str]:
        """Every breach, in words."""
        return [breach for check in self.checks() for breach in check.breaches]
