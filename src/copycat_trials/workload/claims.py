"""Workloads for locks, elections and semaphores, with two independent checks of mutual exclusion.

`check_mutual_exclusion` uses the clients' own observations: no fencing token is granted twice, and no later token is
granted while a client is sure that it holds the resource. `LockModel` searches for an order of the recorded calls in
which each grant follows the end of the previous grant, and has a higher token. At the end, a new client must be able to
acquire the lock, which proves that no departed client still holds it.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from functools import partial
from random import Random
from typing import Any, ClassVar, Final

from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedReadWriteLock,
    DistributedSemaphore,
    HeldLock,
    Term,
    hold_all,
)
from copycat.coordination.claims import Claimant, Grant
from copycat.coordination.scope import HeldScope
from copycat.coordination.semaphore import LIMIT_MAX
from copycat.errors import LostError
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.testing.linearizability import Model
from copycat.testing.models import LockModel, SemaphoreModel
from copycat.testing.recorder import Caller
from copycat_trials.workload.work import JUDGE, Check, HoldingNotes, Site, Work, judge_holders, linearizable

CONCLUDE_SECONDS = 60.0  # longer than any session timeout


class ClaimWork(Work):
    """The base of workloads in which every client repeatedly acquires, uses and releases a lock-like resource.

    Attributes:
        resource_class: The type of the resource.
        invariant: The invariant number with which violation messages start.
        use_counts: The values from which the number of uses of each grant is drawn.
        model: The linearizability model of the resource.
        largest_request: The request that excludes all other holders, in the format of `choose_request`.
        is_shared: Whether several clients may hold the resource at once.
    """

    kind: ClassVar[type[Claimant]]
    rule: ClassVar[str]
    uses: ClassVar[tuple[int, ...]]
    model: ClassVar[type[Model[Any]]] = LockModel
    everything: ClassVar[Any] = None
    is_shared: ClassVar[bool] = False

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self.holding = HoldingNotes(site.recorder, self.path)

    def ask(self, chooser: Random) -> Any:
        """Choose the argument of the next acquisition, or return None if the resource takes no argument."""
        return self.everything

    def share(self, ask: Any) -> tuple[int, int]:
        """Return the number of permits that a request takes, and the total number of permits."""
        return 1, 1

    def scope(self, claimant: Any, timeout: float, ask: Any) -> HeldScope[Any]:
        """Return a context manager that acquires and holds the resource."""
        raise NotImplementedError

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        handle = self.each_era(client, self.path, self.kind)
        if await handle() is None:
            return  # a member never supported this resource type
        caller, loss = self.recorder.caller(), self.recorder.caller()

        async def act() -> None:
            await self.act(name, await handle(), chooser, caller, loss)

        await self.repeat(chooser, lambda _: self.counted(act))

    async def act(self, name: str, claimant: Any, chooser: Random, caller: Caller, loss: Caller) -> None:
        """Acquire, use and release the resource once.

        Args:
            loss: Records a "lost" operation, which stays open for as long as the grant could end by itself.
        """
        record = partial(caller.record, resource=claimant.path)
        try:
            async with AsyncExitStack() as scopes:
                ask = self.ask(chooser)
                enter = partial(scopes.enter_async_context, self.scope(claimant, chooser.uniform(1, 15), ask))
                grant: Grant = await record("lock", enter, value=ask, result=lambda grant: grant.token)
                loss.invoke("lost", value=grant.token, resource=claimant.path)
                was_held = False
                try:
                    await self.hold(name, claimant, grant, ask, chooser)
                    if chooser.random() < 0.5:  # release explicitly, because the context manager reports no result
                        give_back = partial(claimant.release, grant)
                        was_held = await record("unlock", give_back, value=grant.token)
                finally:
                    if was_held:
                        loss.fail("it was given back")
                    else:
                        loss.info("it may have ended")
        except LostError:
            pass

    async def hold(self, name: str, claimant: Any, grant: Grant, ask: Any, chooser: Random) -> None:
        """Verify and record a random number of times that the grant is still held. Raise if it has been lost."""
        share, limit = self.share(ask)
        use = partial(self.holding.use, name, grant, thing=claimant.path, share=share, limit=limit)
        self.holding.grant(name, grant.token, thing=claimant.path)
        for _ in range(chooser.choice(self.uses)):
            if not use():
                grant.check()  # raises
            await asyncio.sleep(chooser.uniform(0, self.site.stay))
        use()

    async def conclude(self, client: Copycat) -> None:
        """Acquire each era's resource, to check that no departed client still holds it (invariant 20)."""
        for path in self.paths(self.path):
            scope = self.scope(await client.create(path, self.kind), CONCLUDE_SECONDS, self.everything)
            async with AsyncExitStack() as scopes:
                enter, record = partial(scopes.enter_async_context, scope), self.recorder.caller(path).record
                grant: Grant = await record("lock", enter, value=self.everything, result=lambda grant: grant.token)
                self.holding.grant(JUDGE, grant.token, thing=path)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        yield linearizable(history, cls.path, cls.model(), cls.rule)
        yield judge_holders(history, cls.path, cls.rule, is_shared=cls.is_shared)


class LockWork(ClaimWork):
    """A workload in which all clients compete for one lock."""

    path = "lock"
    kind = DistributedLock
    rule = "21"
    uses = (1, 2, 10, 40)

    def scope(self, claimant: DistributedLock, timeout: float, ask: None) -> HeldScope[HeldLock]:
        return claimant.hold(timeout=timeout)


class ElectionWork(ClaimWork):
    """A workload in which every client campaigns in a leader election, through a context manager or a listener."""

    path = "election"
    kind = DistributedLeaderElection
    rule = "22"
    uses = (1, 2, 10)

    def scope(self, claimant: DistributedLeaderElection, timeout: float, ask: None) -> HeldScope[Term]:
        return claimant.lead(timeout=timeout)

    async def act(self, name: str, claimant: Any, chooser: Random, caller: Caller, loss: Caller) -> None:
        if chooser.random() < 0.3:
            await self._listen(name, claimant, chooser.uniform(0, 5))
        else:
            await super().act(name, claimant, chooser, caller, loss)

    async def _listen(self, name: str, election: DistributedLeaderElection, seconds: float) -> None:
        leading = 0  # the epoch in which this client leads, or 0

        def won(epoch: int) -> None:
            nonlocal leading
            if leading:
                self.report(f"22: {name} was elected in {epoch} and has not heard of losing {leading}")
            leading = epoch
            self.holding.grant(name, epoch, thing=election.path)

        def lost(epoch: int) -> None:
            nonlocal leading
            if epoch != leading:
                self.report(f"22: {name} lost {epoch} while it led in {leading}")
            leading = 0

        listener = await election.on_election(won, on_lost=lost)
        try:
            await asyncio.sleep(seconds)
        finally:
            listener.close()


# -- several holders at a time -----------------------------------------------------------------------------------------

Ask = tuple[int, int]  # permits, and their limit


class PermitWork(ClaimWork):
    """A workload in which every client acquires a random number of a semaphore's permits."""

    path = "permits"
    kind: ClassVar[type[Claimant]] = DistributedSemaphore
    rule = "21"
    uses = (1, 2, 10, 40)
    model = SemaphoreModel
    everything: ClassVar[Ask] = (3, 3)
    is_shared = True

    async def create(self, client: Copycat, path: str, kind: Any) -> Any:
        return await self.create_later(client, path, kind)

    async def conclude(self, client: Copycat) -> None:
        if self.is_there:
            await super().conclude(client)

    def ask(self, chooser: Random) -> Ask:
        permits, limit = self.everything
        return chooser.randint(1, permits), limit

    def share(self, ask: Ask) -> Ask:
        return ask

    def scope(self, claimant: Any, timeout: float, ask: Ask) -> HeldScope[Any]:
        permits, limit = ask
        scope: HeldScope[Any] = claimant.hold(permits=permits, limit=limit, timeout=timeout)
        return scope


class ReadWriteWork(PermitWork):
    """A workload in which every client acquires a read-write lock, usually for reading."""

    path = "rules"
    kind = DistributedReadWriteLock
    everything = (LIMIT_MAX, LIMIT_MAX)

    def ask(self, chooser: Random) -> Ask:
        return chooser.choice(((1, LIMIT_MAX), (1, LIMIT_MAX), self.everything))

    def scope(self, claimant: Any, timeout: float, ask: Ask) -> HeldScope[Any]:
        enter = claimant.write if ask == self.everything else claimant.read
        scope: HeldScope[Any] = enter(timeout=timeout)
        return scope


# -- keyed locks -------------------------------------------------------------------------------------------------------

ACCOUNTS: Final = ("ann", "bob", "cid")


class LocksWork(Work):
    """A workload in which every client locks one or two accounts at a time, using DistributedLocks."""

    path = "accounts"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._holding = HoldingNotes(site.recorder, self.path)

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        locks: DistributedLocks[str] | None = await self.create_later(client, self.path, DistributedLocks[str])
        if locks is None:
            return

        async def act() -> None:
            accounts = chooser.sample(ACCOUNTS, chooser.choice((1, 2, 2)))
            lease = chooser.choice((None, None, 1.5))
            scopes = [locks.hold(account, timeout=chooser.uniform(1, 15), lease=lease) for account in accounts]
            try:
                async with hold_all(*scopes) as held:
                    await self._hold(name, dict(zip(accounts, held, strict=True)), chooser)
            except LostError:
                pass

        await self.repeat(chooser, lambda _: self.counted(act))

    async def _hold(self, name: str, held: dict[str, HeldLock], chooser: Random) -> None:
        for account, grant in held.items():
            self._holding.grant(name, grant.token, thing=account)
        for _ in range(chooser.choice((1, 2, 10))):
            for account, grant in held.items():
                if not self._holding.use(name, grant, thing=account):
                    grant.check()  # raises
            await asyncio.sleep(chooser.uniform(0, 0.5))

    async def conclude(self, client: Copycat) -> None:
        """Lock all accounts, to check that no departed client still holds one (invariant 20)."""
        if self.is_there:
            locks: DistributedLocks[str] = await client.create(self.path, DistributedLocks[str])
            async with hold_all(*map(locks.hold, ACCOUNTS), timeout=CONCLUDE_SECONDS) as held:
                for account, grant in zip(ACCOUNTS, held, strict=True):
                    self._holding.grant(JUDGE, grant.token, thing=account)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        yield judge_holders(history, cls.path, "21")
