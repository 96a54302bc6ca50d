"""A workload with a user's class that computes different states on different members, which must then be repaired.

Whichever state wins, each acknowledged command must have taken effect exactly once. Some commands share a transaction
with the put of a job. Such a job may be lost, but no worker may wait forever, and no job may stay taken.

A second class holds a plain object, which state checks skip. Only lineages show that an edit has made it differ.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import count
from random import Random

from copycat.coordination import DistributedQueue
from copycat.errors import CopycatError
from copycat.handle import Copycat
from copycat.resource import EventStream, StateMachine, command, query
from copycat.testing.history import History
from copycat.testing.simulator.cluster import MEMBER_NAMES
from copycat.testing.simulator.loop import Host
from copycat.transaction import Transaction
from copycat_trials.workload.work import (
    RETRY_SECONDS,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    find_observations,
    make_check_result,
)

EFFECTS = ("value", "event", "events", "timer", "error", "transaction")
PLAIN_EFFECT = "plain"
BANK_PATH = "drift-bank"
JOBS_PATH = "drift-jobs"
LAST_JOB = "stop"
UNUSED_HANDLE_NUMBER = 1 << 20


class Drifting(StateMachine, name="trials.drifting"):
    """A class whose command has an effect only on the members, or with the release, that the caller names."""

    calls: list[str]
    total: int = 0
    has_settled: bool = False
    changed = EventStream[int]()

    def __init__(self) -> None:
        self.calls = []

    @command
    def act(self, effect: str, where: list[str], token: str = "") -> None:
        self._act_as("old", effect, where, token)

    @command
    def settle(self) -> None:
        """Stop diverging: every command after this one in the log has the same effect on all members."""
        self.has_settled = True
        # State checks compare only recent events, but the simulator will compare the whole history. This empties it.
        self.changed.restored_from_backup(self.executor)

    @query
    def tokens(self) -> list[str]:
        return self.calls

    def _act_as(self, release: str, effect: str, where: list[str], token: str) -> None:
        self.calls.append(token)
        host = Host.current()
        is_named = release in where or (host is not None and host.name in where)
        if self.has_settled or not is_named:
            return
        if effect == "value":
            self.total += 1
        elif effect == "event":
            self.changed.publish(1)
        elif effect == "events":  # several frames, if the seed has lowered their size
            for _ in range(5):
                self.executor.publish(self.commit.session, UNUSED_HANDLE_NUMBER, 1, b"x" * 100)
        elif effect == "timer":
            self.executor.schedule(300, self.ring)
        else:
            raise ValueError("refused")

    def ring(self) -> None:
        """Do nothing. The timer only shifts the numbers of later timers, and competes with them."""


class EditedDrifting(Drifting, name="trials.drifting"):
    """The same class after an edit of its command, without a new version."""

    @command
    def act(self, effect: str, where: list[str], token: str = "") -> None:
        self._act_as("new", effect, where, token)


class Account:
    """A plain class, which only pickle can store."""

    def __init__(self) -> None:
        self.deposits: list[tuple[str, int]] = []


class Bank(StateMachine, name="trials.bank", pickle=True):
    """A class whose edit shows neither in a hash nor in a result."""

    account: Account

    def __init__(self) -> None:
        self.account = Account()

    @command
    def deposit(self, token: str) -> None:
        self.account.deposits.append((token, 100))

    @query
    def tokens(self) -> list[str]:
        return [token for token, _ in self.account.deposits]


class EditedBank(Bank, name="trials.bank", pickle=True):
    """The same class after an edit of its command, without a new version."""

    @command
    def deposit(self, token: str) -> None:
        self.account.deposits.append((token, 90))


DRIFT_RELEASES = {"old": Drifting, "new": EditedDrifting}
BANK_RELEASES = {"old": Bank, "new": EditedBank}


class DriftWorkload(ResourceWorkload):
    """A workload that makes members' states differ through `Drifting`.

    Each client calls and watches that resource, and processes the jobs that its transactions have queued.
    """

    path = "drift"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        rng = context.environment.streams["drift"]
        self._effects = rng.sample(EFFECTS, rng.randint(1, 4))
        # An edit explains a difference between releases, and nothing explains one between members.
        self._places = rng.choice(([*DRIFT_RELEASES], [*MEMBER_NAMES[:7]]))
        # A repair replaces all resources, so other differences would hide a plain object that nothing repairs.
        self._effects = rng.choice((self._effects, [*self._effects, PLAIN_EFFECT], [PLAIN_EFFECT]))
        self.has_plain_object = PLAIN_EFFECT in self._effects
        self._numbers = count()
        self._workers: dict[str, asyncio.Task[None]] = {}

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        drifting = await self.retry_until_success(lambda: client.create(self.path, Drifting))
        jobs: DistributedQueue[str] = await self.create(client, JOBS_PATH, DistributedQueue[str])
        bank = await self.retry_until_success(lambda: client.create(BANK_PATH, Bank)) if self.has_plain_object else None
        watch = await self.retry_until_success(lambda: drifting.changed.watch().__aenter__())
        self._workers[name] = self.environment.run_on(name, self._work(jobs))

        async def act_and_put_job(where: list[str], token: str, transaction: Transaction) -> None:
            transaction.submit(drifting, Drifting.act("error", where, token))
            transaction.use(jobs).put(token)

        async def act() -> None:
            effect = rng.choice(self._effects)
            where = [each for each in self._places if rng.random() < 0.4]
            token = f"{name}-{next(self._numbers)}"
            if effect == "transaction":
                await client.transaction(partial(act_and_put_job, where, token))
            elif effect == PLAIN_EFFECT and bank is not None:
                await bank.deposit(token)
            else:
                await drifting.act(effect, where, token)
            self.record_observation("acknowledged", token)

        await self.repeat(rng, lambda _: self.call_and_count_outcome(act), share=2)
        await watch.close()

    async def _work(self, jobs: DistributedQueue[str]) -> None:
        item = ""
        while item != LAST_JOB:
            try:
                async with jobs.take() as job:
                    item = job.item
            except CopycatError:
                await asyncio.sleep(RETRY_SECONDS)

    async def settle(self, client: Copycat) -> None:
        """End the differences between members, so that the final checks meet no further repairs."""
        drifting = await self.retry_until_success(lambda: client.create(self.path, Drifting))
        await self.retry_until_success(drifting.settle)

    def _waiting_workers(self) -> list[str]:
        return [name for name, task in self._workers.items() if not task.done() and not self.environment.is_dead(name)]

    async def send_final_messages(self, client: Copycat) -> None:
        # There is no spare job, so a claim that its client has forgotten leaves some worker waiting.
        jobs = await client.create(JOBS_PATH, DistributedQueue[str])
        for _ in self._waiting_workers():
            await jobs.put(LAST_JOB)

    def have_all_events_arrived(self) -> bool:
        return not self._waiting_workers()

    async def read_final_state(self, client: Copycat) -> None:
        drifting = await client.create(self.path, Drifting)
        self.record_observation("applied", await drifting.tokens())
        if self.has_plain_object:
            bank = await client.create(BANK_PATH, Bank)
            self.record_observation("applied", await bank.tokens())

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        applied = Counter(token for each in find_observations(history, cls.path, "applied") for token in each.value)
        acknowledged = [each.value for each in find_observations(history, cls.path, "acknowledged")]
        violations = [f"10: the acknowledged command {token} is lost" for token in acknowledged if not applied[token]]
        violations += [
            f"15: the command {token} took effect {times} times" for token, times in applied.items() if times > 1
        ]
        yield make_check_result(f"{cls.path}: exactly once", len(acknowledged), violations)
