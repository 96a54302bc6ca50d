"""Locks, elections and permits: two judges with different knowledge check that no more clients hold than may.

`judge_holders` sees what all clients were sure of: no token is granted twice, and while a client is sure that it holds,
no client is granted a later one. `LockModel` finds an order of the recorded calls in which each grant comes after the
end of the one before, with a higher token. In the end a new client is granted the lock, so no client that is gone has
kept it.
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

CONCLUDE_SECONDS = 60.0  # the longest session has ended by then


class ClaimWork(Work):
    """Every client claims the one thing at this path, which is of this kind, and makes sure that it holds it.

    Attributes:
        rule: the invariant's number.
        uses: how often one uses what it holds.
        model: of the history.
        everything: the most that one can ask for, as `ask` has it.
        is_shared: whether several may hold at a time.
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
        """Choose what to ask for, as it is recorded; None where there is nothing to choose."""
        return self.everything

    def share(self, ask: Any) -> tuple[int, int]:
        """Say how much that is, and of how much."""
        return 1, 1

    def scope(self, claimant: Any, timeout: float, ask: Any) -> HeldScope[Any]:
        """Make a scope in which this handle holds it."""
        raise NotImplementedError

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        handle = self.each_era(client, self.path, self.kind)
        if await handle() is None:
            return  # some member never came to know the type
        caller, loss = self.recorder.caller(), self.recorder.caller()

        async def act() -> None:
            await self.act(name, await handle(), chooser, caller, loss)

        await self.repeat(chooser, lambda _: self.counted(act))

    async def act(self, name: str, claimant: Any, chooser: Random, caller: Caller, loss: Caller) -> None:
        """Claim and hold once. `loss` has an operation open while the hold may end by itself."""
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
                    if chooser.random() < 0.5:  # rather than leave it to the scope, which does not say what came of it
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
        """Make sure again and again that it is held, for as long as one likes, or until the loss."""
        share, limit = self.share(ask)
        use = partial(self.holding.use, name, grant, thing=claimant.path, share=share, limit=limit)
        self.holding.grant(name, grant.token, thing=claimant.path)
        for _ in range(chooser.choice(self.uses)):
            if not use():
                grant.check()  # raises
            await asyncio.sleep(chooser.uniform(0, self.site.stay))
        use()

    async def conclude(self, client: Copycat) -> None:
        """20: a client that is gone holds nothing."""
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
    """Every client wants the lock."""

    path = "lock"
    kind = DistributedLock
    rule = "21"
    uses = (1, 2, 10, 40)

    def scope(self, claimant: DistributedLock, timeout: float, ask: None) -> HeldScope[HeldLock]:
        return claimant.hold(timeout=timeout)


class ElectionWork(ClaimWork):
    """Every client stands, and leads for a while, in a scope or by a listener."""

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
        leading = 0  # in this epoch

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
    """Every client wants some of the permits."""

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
    """Every client reads, or now and then writes."""

    path = "rules"
    kind = DistributedReadWriteLock
    everything = (LIMIT_MAX, LIMIT_MAX)

    def ask(self, chooser: Random) -> Ask:
        return chooser.choice(((1, LIMIT_MAX), (1, LIMIT_MAX), self.everything))

    def scope(self, claimant: Any, timeout: float, ask: Ask) -> HeldScope[Any]:
        enter = claimant.write if ask == self.everything else claimant.read
        scope: HeldScope[Any] = enter(timeout=timeout)
        return scope


# -- a lock for each of some things ------------------------------------------------------------------------------------

ACCOUNTS: Final = ("ann", "bob", "cid")


class LocksWork(Work):
    """Every client moves something from one account to another, or looks at one."""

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
        """20: a client that is gone holds nothing."""
        if self.is_there:
            locks: DistributedLocks[str] = await client.create(self.path, DistributedLocks[str])
            async with hold_all(*map(locks.hold, ACCOUNTS), timeout=CONCLUDE_SECONDS) as held:
                for account, grant in zip(ACCOUNTS, held, strict=True):
                    self._holding.grant(JUDGE, grant.token, thing=account)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        yield judge_holders(history, cls.path, "21")
