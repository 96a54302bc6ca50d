"""A workload for writes that are guarded by a lock's fencing token.

Once another client holds the lock, no write of the former holder may be applied, however late it arrives. Each holder
appends its token to a ledger, and keeps doing so for a while after releasing the lock. The tokens in the ledger must
therefore never decrease.
"""

import asyncio
from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from random import Random

from copycat.coordination import DistributedLock
from copycat.errors import CopycatError, LockLostError, NotHeldError
from copycat.handle import Copycat
from copycat.testing.history import FAIL, History
from copycat.util.fences import unfenced
from copycat_trials.workload.ledger import Ledger, check_entries, final_entries
from copycat_trials.workload.work import CheckResult, ResourceWorkload, WorkloadContext, make_check_result

LOCK_PATH = "guards/lock"
HOLD_SECONDS, WRITE_AFTER_RELEASE_SECONDS = 0.6, 0.6
"""The maximum time that a client holds the lock, and the maximum time that it keeps writing afterwards."""
BURST_SIZES = (1, 2, 5)


class GuardsWorkload(ResourceWorkload):
    """A workload in which every client acquires a lock, and keeps writing with its token after releasing it."""

    path = "guards/ledger"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._entry_count = 0  # including refused entries

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        lock: DistributedLock = await self.create(client, LOCK_PATH, DistributedLock)
        ledger: Ledger = await self.create(client, self.path, Ledger)

        async def append(token: int) -> None:
            entry = f"{token} {name} {self._entry_count}"
            self._entry_count += 1
            record = self.recorder.caller(self.path).record
            guarded = partial(record, "append", lambda: ledger.with_guard(lock.guard(token)).append(entry), value=entry)
            try:
                await self.call_and_count_outcome(guarded)
            except CopycatError:
                pass  # the outcome is already in the history

        async def write(token: int, seconds: float) -> None:
            end = self.environment.now + seconds
            while self.environment.now < end and not self.context.is_stopped:
                await asyncio.gather(*(append(token) for _ in range(rng.choice(BURST_SIZES))))
                await asyncio.sleep(rng.uniform(0, 0.1))

        async def run_step(_: int) -> None:
            token = await unfenced(lock.lock, timeout=rng.uniform(1, 15))  # only the guard may refuse a write
            await write(token, rng.uniform(0, HOLD_SECONDS))
            late = write(token, rng.uniform(0, WRITE_AFTER_RELEASE_SECONDS))
            try:
                released = lock.unlock(token)
            except LockLostError, NotHeldError:  # losing the lock serves as well as releasing it
                await late
            else:
                await asyncio.gather(released, late, return_exceptions=True)

        await self.repeat(rng, run_step)

    async def read_final_state(self, client: Copycat) -> None:
        ledger: Ledger = await client.create(self.path, Ledger)
        await self.recorder.caller(self.path).record("read", ledger.read)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        yield check_entries(history, cls.path, client_of=lambda entry: str(entry).split()[1])
        entries = final_entries(history.only(cls.path)) or ()
        yield make_check_result(
            f"{cls.path}: no write with a stale fencing token", len(entries), _stale_token_violations(entries)
        )
        yield make_check_result(
            f"{cls.path}: refused", sum(event.type == FAIL for event in history.only(cls.path).events), ()
        )


def _stale_token_violations(entries: Sequence[Hashable]) -> Iterator[str]:
    highest = 0
    for entry in entries:
        token = int(str(entry).partition(" ")[0])
        if token < highest:
            yield f"39: {entry!r} was appended with fencing token {token}, after an entry with token {highest}"
        highest = max(highest, token)
