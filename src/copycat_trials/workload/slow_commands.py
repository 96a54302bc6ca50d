"""Commands that take time: while a member applies one, it does nothing else. Each is counted once.

The clients send one at a time. Several in a row would take as long as all of them together, and no time limit would
hold.
"""

from asyncio import Future
from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.handle import Copycat
from copycat.resource import Commit, Executor, Resource, StateMachine, Timeout
from copycat.testing.history import OK, History
from copycat.testing.simulator.loop import Host
from copycat_trials.workload.work import CALL_SECONDS, Check, Site, Work, checked

WORK = 1
COUNT = 2
MILLISECONDS = (200, 1500)
SHARE = 0.1  # of the calls that others make: each keeps all members busy
BREATH_SECONDS = 2.0  # between two: a member that stands still again too soon may take itself for alone


class SlowMachine(StateMachine, name="copycat.testing.slow", version=1):
    """Counts what it has done."""

    count: int = 0

    def configure(self, executor: Executor) -> None:
        executor.register_command(WORK, self._work)
        executor.register_query(COUNT, lambda commit: self.count)

    def _work(self, commit: Commit, milliseconds: int) -> int:
        if (host := Host.current()) is not None:  # else it is not a member that applies this
            host.block(milliseconds / 1000)
        self.count += 1
        return self.count


class SlowCommands(Resource, machine=SlowMachine):
    """A resource that costs every member as long as one says."""

    def work(self, milliseconds: int, *, timeout: Timeout = ...) -> Future[int]:
        """Keep every member busy for so long; the result is how often that was done by now."""
        return self.command(WORK, milliseconds, timeout=timeout, what="work")

    def count(self) -> Future[int]:
        """Count how often it was done."""
        return self.query(COUNT, what="count")


class SlowCommandsWork(Work):
    """Every client has something done that takes time, now and then."""

    path = "slow-commands"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._free_at = 0.0  # when the next may be called

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        slow: SlowCommands = await self.create(client, self.path, SlowCommands)
        record = self.recorder.caller(self.path).record

        async def act(_: int) -> None:
            milliseconds = chooser.randint(*MILLISECONDS)
            if self.ground.now < self._free_at:
                return
            self._free_at = self.ground.now + CALL_SECONDS  # unless it is answered before
            await self.counted(lambda: record("work", partial(slow.work, milliseconds, timeout=CALL_SECONDS)))
            self._free_at = self.ground.now + BREATH_SECONDS

        await self.repeat(chooser, act, share=SHARE)

    async def conclude(self, client: Copycat) -> None:
        slow: SlowCommands = await client.create(self.path, SlowCommands)
        await self.recorder.caller(self.path).record("count", slow.count)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        called = [each for each in history.only(cls.path).operations() if each.f == "work"]
        done = sum(each.ended is not None for each in called)
        for event in history.only(cls.path).events:
            if event.f == "count" and event.type == OK:
                breach = f"15: of {len(called)} commands that take time {done} were acknowledged; {event.value} counted"
                is_right = done <= event.value <= len(called)
                yield checked(f"{cls.path}: each counted once", len(called), [] if is_right else [breach])
