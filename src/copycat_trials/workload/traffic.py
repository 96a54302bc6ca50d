"""An open-loop workload: calls start at random times, whether or not earlier calls have been answered.

Other workloads wait for their answers, so their load falls when Copycat slows down. A web server's load does not, and a
backlog can then cause the work that sustains it. Each client therefore reads and increments a number at a steady rate,
beside a listener and a mirror or a watch of that number.

No read may be older than an event that came before it (invariant 13), and every backlog must drain (invariant 48).
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from itertools import cycle
from math import inf
from random import Random

from copycat.collections import DistributedMap, MapChange
from copycat.errors import CopycatError
from copycat.handle import Copycat
from copycat.resource import ConsistencyLevel
from copycat.testing.history import History
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    RETRY_SECONDS,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    find_observations,
    make_check_result,
    reported_violations,
)

NUMBER_KEY = "number"
READ_COUNT_EVENT_NAME = "reads"
CALLS_PER_SECOND = 8.0  # of each client; low, because the workload runs for the whole simulation
WRITE_FRACTION = 0.25
DRAINED_SECONDS = 3.0  # a growing backlog is still short at first, so it must stay short for this long
DRAIN_POLL_SECONDS = 0.1

Call = Callable[[], Awaitable[object]]


class TrafficWorkload(ResourceWorkload):
    """A workload in which every client reads and increments a number at a steady rate, and mirrors or watches it.

    Attributes:
        clients: The clients by name, including those that have been killed.
    """

    path = "traffic"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self.clients: dict[str, SteadyClient] = {}
        self._uses_watch = cycle((False, True))

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        numbers: DistributedMap[str, int] = await self.create(client, self.path, DistributedMap[str, int])
        steady = self.clients[name] = SteadyClient(name, numbers, lambda: self.environment.now, self.report_violation)

        async def call() -> None:
            if self.context.is_stopped:
                steady.stop()
            elif rng.random() < WRITE_FRACTION:
                await self.call_and_count_outcome(steady.increment)
            else:
                await self.call_and_count_outcome(lambda: steady.read(rng.choice(list(ConsistencyLevel))))

        await steady.run(call, rng, CALLS_PER_SECOND, uses_watch=next(self._uses_watch))

    async def read_final_state(self, client: Copycat) -> None:
        self.record_observation(READ_COUNT_EVENT_NAME, sum(each.read_count for each in self.clients.values()))

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        count = sum(each.value for each in find_observations(history, cls.path, READ_COUNT_EVENT_NAME))
        name = f"{cls.path}: no read is older than an earlier event"
        yield make_check_result(name, count, reported_violations(history, cls.path))


class SteadyClient:
    """A client that starts calls at random (Poisson) times, and follows a number that only increases.

    Args:
        now: Returns the time in seconds.
        report_violation: Called with a message if a read is older than an earlier event.

    Attributes:
        failed_at: When a call last failed.
    """

    def __init__(
        self,
        name: str,
        numbers: DistributedMap[str, int],
        now: Callable[[], float],
        report_violation: Callable[[str], object],
    ) -> None:
        self.name = name
        self.read_count = 0
        self.failed_at = -inf
        self._numbers = numbers
        self._now = now
        self._report_violation = report_violation
        self._is_stopped = False
        self._number_of_listener = 0
        self._number_of_follower = 0  # of the mirror or the watch
        self._arrivals: dict[asyncio.Task[None], float] = {}  # of the unanswered calls, oldest first
        self._unfollowed: deque[tuple[int, float]] = deque()  # each number that the follower lacks, and since when

    @property
    def lag_seconds(self) -> float:
        """The age of the oldest unanswered call, or of the oldest result that the mirror or the watch still lacks."""
        now = self._now()
        return now - min(next(iter(self._arrivals.values()), now), self._unfollowed[0][1] if self._unfollowed else now)

    def describe(self) -> str:
        """Return a summary of the backlog."""
        return f"{self.name} is {self.lag_seconds:.1f} s behind, with {len(self._arrivals)} unanswered calls"

    async def run(self, call: Call, rng: Random, rate: float, *, uses_watch: bool = False) -> None:
        """Follow the number, and start `call` about `rate` times a second, until `stop` is called."""
        async with asyncio.TaskGroup() as tasks:
            follower = tasks.create_task(self._follow(uses_watch))
            await self.offer_calls(call, rng, rate)
            follower.cancel()

    async def offer_calls(self, call: Call, rng: Random, rate: float, seconds: float = inf) -> None:
        """Start `call` about `rate` times a second for `seconds`, and then wait for the unanswered calls."""
        # The times are absolute, so a client that was paused starts all the calls that it has missed.
        arrival = self._now()
        end = arrival + seconds
        async with asyncio.TaskGroup() as tasks:
            while arrival < end and not self._is_stopped:
                task = tasks.create_task(self._attempt(call))
                self._arrivals[task] = arrival
                task.add_done_callback(self._arrivals.pop)
                arrival += rng.expovariate(rate)
                if arrival > self._now():
                    await asyncio.sleep(arrival - self._now())

    def stop(self) -> None:
        """Start no more calls."""
        self._is_stopped = True

    async def increment(self) -> None:
        """Add one to the number."""
        self._expect(await self._numbers.add(NUMBER_KEY, timeout=CALL_TIMEOUT_SECONDS))

    async def read(self, consistency: ConsistencyLevel = ConsistencyLevel.LINEARIZABLE) -> None:
        """Read the number, and compare it with the latest event."""
        number = await self._numbers.get(NUMBER_KEY, consistency=consistency, timeout=CALL_TIMEOUT_SECONDS) or 0
        self.read_count += 1
        if number < self._number_of_listener:
            self._report_violation(f"13: {self.name} read {number} after an event with {self._number_of_listener}")
        self._expect(number)

    async def _attempt(self, call: Call) -> None:
        try:
            await call()
        except CopycatError:
            self.failed_at = self._now()

    def _expect(self, number: int) -> None:
        if number > (self._unfollowed[-1][0] if self._unfollowed else self._number_of_follower):
            self._unfollowed.append((number, self._now()))

    async def _follow(self, uses_watch: bool) -> None:
        while True:
            with suppress(CopycatError), await self._numbers.on_update(self._on_event):
                await (self._watch() if uses_watch else self._mirror())
            await asyncio.sleep(RETRY_SECONDS)

    async def _mirror(self) -> None:
        async with self._numbers.mirror() as local:
            while True:
                self._on_followed(local.get(NUMBER_KEY))
                await local.wait_for(lambda numbers: numbers.get(NUMBER_KEY, 0) > self._number_of_follower)

    async def _watch(self) -> None:
        async with self._numbers.watch() as watch:
            self._on_followed(await self._numbers.get(NUMBER_KEY))
            async for changes in watch:
                self._on_followed(changes[-1].new)

    def _on_event(self, change: MapChange[str, int]) -> None:
        self._number_of_listener = change.new or 0

    def _on_followed(self, number: int | None) -> None:
        self._number_of_follower = max(self._number_of_follower, number or 0)
        while self._unfollowed and self._unfollowed[0][0] <= self._number_of_follower:
            self._unfollowed.popleft()


async def find_lasting_backlog(
    clients: Collection[SteadyClient], now: Callable[[], float], *, lag_seconds_max: float, timeout: float
) -> str:
    """Wait until all `clients` have kept up for `DRAINED_SECONDS`, while their calls keep arriving.

    A client keeps up while no call fails, and its lag is at most `lag_seconds_max`.

    Returns:
        "" once they have, or a description of the backlog if a client is still behind after `timeout` seconds.
    """
    began = drained_at = now()
    while now() < drained_at + DRAINED_SECONDS:
        await asyncio.sleep(DRAIN_POLL_SECONDS)
        if behind := [each for each in clients if each.lag_seconds > lag_seconds_max or each.failed_at > drained_at]:
            drained_at = now()
            if drained_at > began + timeout:
                return f"after {timeout:g} s, " + ", and ".join(each.describe() for each in behind)
    return ""
