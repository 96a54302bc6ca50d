"""The table of all workloads, and the runner that executes them in simulations and in real processes.

Each client runs one task per workload in its own process, so the tasks are paused and killed with the client. All calls
and results are recorded. At the end, `run_checkers` checks the invariants, and reports each violation.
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
"""The standard workloads, plus those that run only on request because they load or modify the cluster."""

RUSH = "rush"
KINDS: dict[str, type[Work]] = {**WORKS, RUSH: RushWork}
"""WORKLOADS plus the burst workload, which runs in every simulation and is triggered by the `rush` event."""

MACHINES = (LedgerMachine, SlowMachine)
"""The state machines that servers must allow for these workloads, in addition to the built-in types."""


class NextLedgerMachine(LedgerMachine, name="copycat.testing.ledger", version=2, upgrades=1):
    """Version 2 of the ledger, which also records the index of its upgrade and the entries appended since."""

    since: int  # the log index of the upgrade
    later: list[str]

    def upgrade(self, version: int) -> None:
        self.since = self._executor.index
        self.later = []

    def _append(self, commit: Commit, token: str) -> int:
        if self._executor.version >= 2:
            self.later.append(token)
        return super()._append(commit, token)


NEXT_MACHINES = (NextLedgerMachine, SlowMachine)
"""The state machines of the newer release in simulations of a rolling upgrade. The older release has MACHINES."""


def judge(history: History, kinds: Iterable[str]) -> list[Check]:
    """Run the checkers of the named workloads on `history`. The names are keys of ALL_WORKLOADS."""
    return [check for kind in kinds for check in KINDS[kind].judge(history)]


class Workload:
    """Runs a set of workloads on every client until `stop` is called, and then checks the recorded history.

    Args:
        kinds: The names of the workloads, as keys of ALL_WORKLOADS.
    """

    def __init__(self, site: Site, kinds: Iterable[str]) -> None:
        self.site = site
        self.ground = site.ground
        self.works = {kind: KINDS[kind](site) for kind in kinds}
        self.figures: Counter[str] = Counter()  # the number of items that each check examined
        self._unfinished: dict[asyncio.Task[None], str] = {}

    async def begin(self, name: str, **options: Any) -> None:
        """Open a new client, and start a task for each workload on it."""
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
        """The number of operations so far, by the outcome that their clients saw."""
        return self.site.counts

    @property
    def living(self) -> list[str]:
        """The names of the live clients that still have a running workload task."""
        return sorted({name for name in self._unfinished.values() if not self.ground.is_dead(name)})

    def stop(self) -> None:
        """Make all clients stop starting new operations."""
        self.site.is_over = True
        self.ground.rush.set()

    async def say_last(self, client: Copycat) -> None:
        """Send each workload's final message, which its listeners wait for.

        Raises:
            CopycatError: If a message cannot be sent.
        """
        for work in self.works.values():
            await work.say_last(client)

    async def conclude(self, client: Copycat) -> None:
        """Read and record the final state of each workload's resources through a new client.

        Raises:
            CopycatError: If a read fails.
        """
        for work in self.works.values():
            await work.conclude(client)

    def is_settled(self) -> bool:
        """Return whether the listeners of all workloads have received all their events."""
        return all(work.is_settled() for work in self.works.values())

    def checks(self) -> list[Check]:
        """Run all checkers on the recorded history. Call `read_final_state` first."""
        for work in self.works.values():
            work.bury()
        found = judge(self.site.recorder.history, self.works)
        self.figures = Counter({each.name: each.checked for each in found})
        self.figures["unknown verdicts"] = sum(each.undecided for each in found)
        return found

    def verdicts(self) -> list[str]:
        """Run all checkers, and return the message of each violation."""
        return [breach for check in self.checks() for breach in check.breaches]
