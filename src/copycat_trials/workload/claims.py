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
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, TypeVar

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
from copycat.coordination.claims import Grant, LockRequester
from copycat.coordination.scope import HeldScope
from copycat.coordination.semaphore import LIMIT_MAX
from copycat.errors import LostError
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.testing.linearizability import Model
from copycat.testing.models import LockModel, SemaphoreModel
from copycat.testing.recorder import Caller
from copycat_trials.workload.work import (
    FINAL_READER_CLIENT_NAME,
    CheckResult,
    H,
    HoldRecorder,
    ResourceWorkload,
    WorkloadContext,
    check_linearizable,
    check_mutual_exclusion,
)

if TYPE_CHECKING:
    from copycat.coordination.semaphore import HeldPermits

FINAL_ACQUIRE_TIMEOUT_SECONDS = 60.0  # longer than any session timeout

PermitRequest = tuple[int, int]  # permits, and their limit

LockResourceT = TypeVar("LockResourceT", bound=LockRequester)
AcquireRequestT = TypeVar("AcquireRequestT", bound=PermitRequest | None)


class MutualExclusionWorkload(ResourceWorkload, Generic[LockResourceT, AcquireRequestT]):
    """The base of workloads in which every client repeatedly acquires, uses and releases a lock-like resource.

    Attributes:
        resource_class: The type of the resource.
        invariant_number: The invariant number with which violation messages start.
        possible_uses_per_grant: The values from which the number of uses of each grant is drawn.
        model: The linearizability model of the resource.
        exclusive_request: The request that excludes all other holders, in the format of `choose_request`.
        is_shared: Whether several clients may hold the resource at once.
    """

    resource_class: type[LockResourceT]
    invariant_number: ClassVar[str]
    possible_uses_per_grant: ClassVar[tuple[int, ...]]
    model: ClassVar[type[Model[Any]]] = LockModel
    exclusive_request: AcquireRequestT
    is_shared: ClassVar[bool] = False

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self.hold_recorder = HoldRecorder(context.recorder, self.path)

    def choose_request(self, rng: Random) -> AcquireRequestT:
        """Choose the argument for the next acquire call, such as a number of permits, or None for no argument."""
        return self.exclusive_request

    def permits_and_limit(self, ask: AcquireRequestT) -> tuple[int, int]:
        """Return the number of permits that a request takes, and the total number of permits."""
        return 1, 1

    def acquire_as_context_manager(
        self, claimant: LockResourceT, timeout: float, ask: AcquireRequestT
    ) -> HeldScope[Any]:
        """Return a context manager that acquires and holds the resource."""
        raise NotImplementedError

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        handle = self.current_resource_getter(client, self.path, self.resource_class)
        if await handle() is None:
            return  # a member never supported this resource type
        caller, loss = self.recorder.caller(), self.recorder.caller()

        async def run_step() -> None:
            await self.acquire_and_hold(name, await handle(), rng, caller, loss)

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_step))

    async def acquire_and_hold(
        self, name: str, claimant: Any, rng: Random, caller: Caller, loss_caller: Caller
    ) -> None:
        """Acquire, use and release the resource once.

        Args:
            caller: Records the "lock" and "unlock" operations.
            loss_caller: Records a "lost" operation, which tells the model that the client may lose the resource at any
                time while it holds it.
        """
        record = partial(caller.record, resource=claimant.path)
        try:
            async with AsyncExitStack() as scopes:
                ask = self.choose_request(rng)
                enter = partial(
                    scopes.enter_async_context, self.acquire_as_context_manager(claimant, rng.uniform(1, 15), ask)
                )
                grant: Grant = await record("lock", enter, value=ask, result=lambda grant: grant.token)
                loss_caller.invoke("lost", value=grant.token, resource=claimant.path)
                was_held = False
                try:
                    await self.hold(name, claimant, grant, ask, rng)
                    if rng.random() < 0.5:  # release explicitly, because the context manager reports no result
                        give_back = partial(claimant._release, grant)
                        was_held = await record("unlock", give_back, value=grant.token)
                finally:
                    if was_held:
                        loss_caller.fail("it was given back")
                    else:
                        loss_caller.info("it may have ended")
        except LostError:
            pass

    async def hold(self, name: str, claimant: LockResourceT, grant: Grant, ask: AcquireRequestT, rng: Random) -> None:
        """Hold the resource for a random time, and repeatedly record that it is still held.

        Raises:
            LostError: If the client has lost the resource.
        """
        share, limit = self.permits_and_limit(ask)
        use = partial(self.hold_recorder.record_still_held, name, grant, thing=claimant.path, share=share, limit=limit)
        self.hold_recorder.record_grant(name, grant.token, thing=claimant.path)
        for _ in range(rng.choice(self.possible_uses_per_grant)):
            if not use():
                grant.check()  # raises
            await asyncio.sleep(rng.uniform(0, self.context.lock_check_interval_max))
        use()

    async def read_final_state(self, client: Copycat) -> None:
        """Acquire every resource that the run used, to check that no departed client still holds it (invariant 20)."""
        for path in self.all_paths_used_so_far(self.path):
            scope = self.acquire_as_context_manager(
                await client.create(path, self.resource_class), FINAL_ACQUIRE_TIMEOUT_SECONDS, self.exclusive_request
            )
            async with AsyncExitStack() as scopes:
                enter, record = partial(scopes.enter_async_context, scope), self.recorder.caller(path).record
                grant: Grant = await record(
                    "lock", enter, value=self.exclusive_request, result=lambda grant: grant.token
                )
                self.hold_recorder.record_grant(FINAL_READER_CLIENT_NAME, grant.token, thing=path)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        yield check_linearizable(history, cls.path, cls.model(), cls.invariant_number)
        yield check_mutual_exclusion(history, cls.path, cls.invariant_number, is_shared=cls.is_shared)


class LockWorkload(MutualExclusionWorkload[DistributedLock, None]):
    """A workload in which all clients compete for one lock."""

    path = "lock"
    resource_class = DistributedLock
    invariant_number = "21"
    possible_uses_per_grant = (1, 2, 10, 40)
    exclusive_request = None

    def acquire_as_context_manager(self, claimant: DistributedLock, timeout: float, ask: None) -> HeldScope[HeldLock]:
        return claimant.hold(timeout=timeout)


class ElectionWorkload(MutualExclusionWorkload[DistributedLeaderElection, None]):
    """A workload in which every client campaigns in a leader election, through a context manager or a listener."""

    path = "election"
    resource_class = DistributedLeaderElection
    invariant_number = "22"
    possible_uses_per_grant = (1, 2, 10)
    exclusive_request = None

    def acquire_as_context_manager(
        self, claimant: DistributedLeaderElection, timeout: float, ask: None
    ) -> HeldScope[Term]:
        return claimant.lead(timeout=timeout)

    async def acquire_and_hold(
        self, name: str, claimant: DistributedLeaderElection, rng: Random, caller: Caller, loss_caller: Caller
    ) -> None:
        if rng.random() < 0.3:
            await self._campaign_with_listener(name, claimant, rng.uniform(0, 5))
        else:
            await super().acquire_and_hold(name, claimant, rng, caller, loss_caller)

    async def _campaign_with_listener(self, name: str, election: DistributedLeaderElection, seconds: float) -> None:
        leading = 0  # the epoch in which this client leads, or 0

        def won(epoch: int) -> None:
            nonlocal leading
            if leading:
                self.report_violation(
                    f"22: {name} was elected in epoch {epoch} before it was notified of losing epoch {leading}"
                )
            leading = epoch
            self.hold_recorder.record_grant(name, epoch, thing=election.path)

        def lost(epoch: int) -> None:
            nonlocal leading
            if epoch != leading:
                self.report_violation(
                    f"22: {name} was notified of losing epoch {epoch} while it led in epoch {leading}"
                )
            leading = 0

        listener = await election.on_election(won, on_lost=lost)
        try:
            await asyncio.sleep(seconds)
        finally:
            listener.close()


# -- several holders at a time -----------------------------------------------------------------------------------------


class PermitWorkload(MutualExclusionWorkload[LockResourceT, PermitRequest]):
    """The base of workloads for resources that grant permits to several holders at once."""

    invariant_number = "21"
    possible_uses_per_grant = (1, 2, 10, 40)
    model = SemaphoreModel
    is_shared = True

    async def create(self, client: Copycat, path: str, kind: type[H]) -> Any:
        """Create the resource, or return None if the run stops before all members support its type."""
        return await self.create_when_supported(client, path, kind)

    async def read_final_state(self, client: Copycat) -> None:
        if self.is_resource_created:
            await super().read_final_state(client)

    def permits_and_limit(self, ask: PermitRequest) -> PermitRequest:
        return ask


class SemaphoreWorkload(PermitWorkload["DistributedSemaphore"]):
    """A workload in which every client acquires a random number of a semaphore's permits."""

    path = "permits"
    resource_class = DistributedSemaphore
    exclusive_request = (3, 3)

    def choose_request(self, rng: Random) -> PermitRequest:
        permits, limit = self.exclusive_request
        return rng.randint(1, permits), limit

    def acquire_as_context_manager(
        self, claimant: "DistributedSemaphore", timeout: float, ask: PermitRequest
    ) -> "HeldScope[HeldPermits]":
        permits, limit = ask
        return claimant.hold(permits=permits, limit=limit, timeout=timeout)


class ReadWriteWorkload(PermitWorkload["DistributedReadWriteLock"]):
    """A workload in which every client acquires a read-write lock, usually for reading."""

    path = "rules"
    resource_class = DistributedReadWriteLock
    exclusive_request = (LIMIT_MAX, LIMIT_MAX)

    def choose_request(self, rng: Random) -> PermitRequest:
        return rng.choice(((1, LIMIT_MAX), (1, LIMIT_MAX), self.exclusive_request))

    def acquire_as_context_manager(
        self, claimant: "DistributedReadWriteLock", timeout: float, ask: PermitRequest
    ) -> HeldScope[HeldLock]:
        enter = claimant.write if ask == self.exclusive_request else claimant.read
        return enter(timeout=timeout)


# -- keyed locks -------------------------------------------------------------------------------------------------------

LOCK_KEYS: Final = ("ann", "bob", "cid")


class KeyedLocksWorkload(ResourceWorkload):
    """A workload in which every client locks one or two accounts at a time, using DistributedLocks."""

    path = "accounts"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._hold_recorder = HoldRecorder(context.recorder, self.path)

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        locks: DistributedLocks[str] | None = await self.create_when_supported(client, self.path, DistributedLocks[str])
        if locks is None:
            return

        async def run_step() -> None:
            accounts = rng.sample(LOCK_KEYS, rng.choice((1, 2, 2)))
            lease = rng.choice((None, None, 1.5))
            scopes = [locks.hold(account, timeout=rng.uniform(1, 15), lease=lease) for account in accounts]
            try:
                async with hold_all(*scopes) as held:
                    await self._hold(name, dict(zip(accounts, held, strict=True)), rng)
            except LostError:
                pass

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_step))

    async def _hold(self, name: str, held: dict[str, HeldLock], rng: Random) -> None:
        for account, grant in held.items():
            self._hold_recorder.record_grant(name, grant.token, thing=account)
        for _ in range(rng.choice((1, 2, 10))):
            for account, grant in held.items():
                if not self._hold_recorder.record_still_held(name, grant, thing=account):
                    grant.check()  # raises
            await asyncio.sleep(rng.uniform(0, 0.5))

    async def read_final_state(self, client: Copycat) -> None:
        """Lock all accounts, to check that no departed client still holds one (invariant 20)."""
        if self.is_resource_created:
            locks: DistributedLocks[str] = await client.create(self.path, DistributedLocks[str])
            async with hold_all(*map(locks.hold, LOCK_KEYS), timeout=FINAL_ACQUIRE_TIMEOUT_SECONDS) as held:
                for account, grant in zip(LOCK_KEYS, held, strict=True):
                    self._hold_recorder.record_grant(FINAL_READER_CLIENT_NAME, grant.token, thing=account)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        yield check_mutual_exclusion(history, cls.path, "21")
