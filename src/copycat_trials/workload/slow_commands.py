"""A workload of slow commands, which block each member while it applies them. Each must be applied exactly once.

All clients together have at most one slow command in flight. Otherwise the delays would add up, and exceed any timeout.
"""

from asyncio import Future
from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.handle import Copycat
from copycat.resource import Commit, Executor, Resource, StateMachine, Timeout
from copycat.testing.history import OK, History
from copycat.testing.simulator.loop import Host
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    make_check_result,
)

SLOW_COMMAND_ID = 1
COUNT_QUERY_ID = 2
COMMAND_DURATION_MS = (200, 1500)
RELATIVE_CALL_RATE = 0.1  # relative to other workloads, because each call blocks all members
COOLDOWN_SECONDS = 2.0  # lets the other workloads make progress


class SlowMachine(StateMachine, name="copycat.testing.slow", version=1):
    """A state machine whose only command blocks the simulated host, and increments a counter."""

    count: int = 0

    def configure(self, executor: Executor) -> None:
        executor.register_command(SLOW_COMMAND_ID, self._work)
        executor.register_query(COUNT_QUERY_ID, lambda commit: self.count)

    def _work(self, commit: Commit, milliseconds: int) -> int:
        if (host := Host.current()) is not None:  # None in a replay outside any member
            host.block(milliseconds / 1000)
        self.count += 1
        return self.count


class SlowCommands(Resource, machine=SlowMachine):
    """The client handle of a SlowMachine."""

    def work(self, milliseconds: int, *, timeout: Timeout = ...) -> Future[int]:
        """Block every member for `milliseconds`, and return the number of such commands so far."""
        return self.command(SLOW_COMMAND_ID, milliseconds, timeout=timeout, what="work")

    def count(self) -> Future[int]:
        """Return the number of slow commands that have been applied."""
        return self.query(COUNT_QUERY_ID, what="count")


class SlowCommandsWorkload(ResourceWorkload):
    """A workload in which clients occasionally send a command that takes a long time to apply."""

    path = "slow-commands"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._next_call_at = 0.0

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        slow: SlowCommands = await self.create(client, self.path, SlowCommands)
        record = self.recorder.caller(self.path).record

        async def run_step(_: int) -> None:
            milliseconds = rng.randint(*COMMAND_DURATION_MS)
            if self.environment.now < self._next_call_at:
                return
            self._next_call_at = self.environment.now + CALL_TIMEOUT_SECONDS  # shortened below if the call completes
            await self.call_and_count_outcome(
                lambda: record("work", partial(slow.work, milliseconds, timeout=CALL_TIMEOUT_SECONDS))
            )
            self._next_call_at = self.environment.now + COOLDOWN_SECONDS

        await self.repeat(rng, run_step, share=RELATIVE_CALL_RATE)

    async def read_final_state(self, client: Copycat) -> None:
        slow: SlowCommands = await client.create(self.path, SlowCommands)
        await self.recorder.caller(self.path).record("count", slow.count)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        called = [each for each in history.only(cls.path).operations() if each.f == "work"]
        done = sum(each.ended is not None for each in called)
        for event in history.only(cls.path).events:
            if event.f == "count" and event.type == OK:
                violation = (
                    f"15: {done} of {len(called)} slow commands were acknowledged, but {event.value} were applied"
                )
                is_right = done <= event.value <= len(called)
                yield make_check_result(f"{cls.path}: each counted once", len(called), [] if is_right else [violation])
