"""A workload that increments a number inside a lock's block, without a guard, while the holders stall.

A holder stalls at a random point of its block, usually until its session has expired and another client has entered.
Only the block's fence then keeps it from writing its stale value. Under mutual exclusion, each write replaces its
predecessor, and no value is acknowledged twice. The write comes from one of `WRITERS`.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from random import Random

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, HeldLock
from copycat.errors import ConfigurationError, LockLostError
from copycat.handle import Copycat
from copycat.testing.history import History
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat.util.typedefs import CoroutineOf
from copycat_trials.workload.work import CheckResult, ResourceWorkload, find_observations, make_check_result

LOCK_PATH = "fences/lock"
KEY = "count"
STALL_POINTS = ("before the read", "during the read", "before the write", "during the write", "after the write")
WRITERS = ("the body", "a finally clause", "code that has checked the lock", "a task")
STALL_PROBABILITY = 0.4
STALL_SECONDS = 0.7, 2.5  # for sessions of one second, so that the shortest stalls race with the expiry


class FencesWorkload(ResourceWorkload):
    """A workload in which every client reads a number under a lock, and writes the next number.

    Attributes:
        strict_locks: The option with which the clients are opened.
        writers: The kinds of code from which a block may write.
    """

    path = "fences/numbers"
    strict_locks: bool = True
    writers: tuple[str, ...] = WRITERS

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        cluster = self.environment
        if not isinstance(cluster, SimulatedCluster):
            raise ConfigurationError(f"the workload {self.path} needs a simulated cluster")
        lock = await self.create(client, LOCK_PATH, DistributedLock)
        numbers = await self.create(client, self.path, DistributedMap[str, int])

        async def increment(held: HeldLock, writer: str, stall_point: str | None) -> None:
            async def reach(point: str) -> None:
                if point != stall_point:
                    return
                if rng.random() < 0.5:  # the client sends its queued call before the stall
                    await asyncio.sleep(rng.uniform(0, 0.001))
                cluster.hosts[name].block(rng.uniform(*STALL_SECONDS))
                if rng.random() < 0.5:  # the client learns of the expiry before its next call
                    await asyncio.sleep(rng.uniform(0, 0.1))

            async def write(value: int) -> None:
                try:
                    previous = numbers.put(KEY, value)
                    await reach("during the write")
                    self.record_observation("wrote", [await previous or 0, value])
                except LockLostError:
                    self.record_observation("refused", writer)
                    raise

            await reach("before the read")
            read = numbers.get_or_default(KEY, 0)
            await reach("during the read")
            value = await read + 1
            if writer == "a finally clause":
                try:
                    await reach("before the write")
                finally:
                    await write(value)
            else:
                await reach("before the write")
                if writer == "code that has checked the lock":
                    self.record_observation("checked", held.lost)
                await write(value)
            await reach("after the write")

        async def run_block() -> None:
            stall_point = rng.choice(STALL_POINTS) if rng.random() < STALL_PROBABILITY else None
            writer = rng.choice(self.writers)
            task = None
            session_id = 0
            try:
                async with lock.hold(timeout=15) as held:
                    session_id = lock.session.session_id
                    work = increment(held, writer, stall_point)
                    if writer == "a task":
                        task = asyncio.gather(work)
                        await asyncio.wait([task])  # a loss cancels only this wait, so the task outlives the block
                    elif writer == "a finally clause" or rng.random() < 0.3:
                        await work
                    else:
                        await _finish_like_a_thread(work)
            finally:
                if session_id not in (0, lock.session.session_id):
                    self.record_observation("expired", stall_point)
                if task is not None:
                    await task

        await self.repeat(rng, lambda _: self.call_and_count_outcome(run_block))

    async def read_final_state(self, client: Copycat) -> None:
        numbers = await client.create(self.path, DistributedMap[str, int])
        self.record_observation("final", await numbers.get_or_default(KEY, 0))

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        writes, finals, refusals, expiries = (
            [event.value for event in find_observations(history, cls.path, name)]
            for name in ("wrote", "final", "refused", "expired")
        )
        yield make_check_result(f"{cls.path}: no update is lost", len(writes), _lost_updates(writes, finals))
        yield make_check_result(f"{cls.path}: refused", len(refusals), ())
        for writer in WRITERS:
            yield make_check_result(f"{cls.path}: refused from {writer}", refusals.count(writer), ())
        for point in STALL_POINTS:
            yield make_check_result(f"{cls.path}: expired {point}", expiries.count(point), ())


async def _finish_like_a_thread(work: CoroutineOf[None]) -> None:
    """Run `work` to its end, although the loss of the lock cancels the caller. A simulation has no real threads."""
    running = asyncio.gather(work)  # its task inherits the fence, and `wait` passes no cancellation on
    with suppress(asyncio.CancelledError):
        await asyncio.wait([running])
    await running


def _lost_updates(writes: list[tuple[int, int]], finals: list[int]) -> Iterator[str]:
    """Yield the violations among the acknowledged writes, each a pair of the previous value and the new value."""
    for previous, value in writes:
        if previous != value - 1:
            yield f"39: an update is lost: {value} has overwritten {previous}"
    # A stale write that was never acknowledged shows only in the values after it.
    for value, count in Counter(value for _, value in writes).items():
        if count > 1:
            yield f"39: an update is lost: {value} was acknowledged {count} times"
        if finals and finals[-1] < value:
            yield f"39: an update is lost: {value} was acknowledged, and the final value is {finals[-1]}"
