"""The director's half of a cell: it brings the program into its state, has it stopped, and checks the rules."""

from contextlib import suppress

from copycat.errors import CopycatError
from tests.stops import rows
from tests.stops.cases import LOOP_KINDS, By, State, Stop
from tests.stops.program import SLOW_SECONDS, Program
from tests.stops.resources import QUEUE
from tests.stops.rows import BACKGROUND_KINDS, Kind
from tests.stops.rules import Breach, stated_endings

BURST_SIZE = 12
SETTLE_SECONDS = 0.2
LONG_OUTAGE_SECONDS = 15
EVENT_KINDS = Kind.LISTENER, Kind.MIRROR, Kind.WATCH, Kind.MESSAGES


class Cell(Program):
    """One case. A subclass also supplies `now`, `spawn`, `spawn_observer`, `for_each`, `feed_all` and `begin_stop`.

    Its place supplies `cut`, `heal`, and the `hang_seconds` after which the cell gives up a wait.
    """

    def __init__(self, case, name, place):
        super().__init__(case, name, place)
        self.fed_count = 0
        self.dismiss_rival = self.new_event()

    async def until(self, condition, seconds=None):
        """Wait until `condition()` is true, and return whether it is. The condition may be a coroutine function."""
        deadline = self.now() + (seconds or self.place.hang_seconds)
        pause = 0.01
        while not (is_met := await self.evaluate(condition)) and self.now() < deadline:
            await self.sleep(pause)
            pause = min(pause * 1.5, 0.5 if self.has_stopped or not self.case.is_real else 0.1)
        return is_met

    @staticmethod
    async def evaluate(condition):
        result = condition()
        return await result if hasattr(result, "__await__") else result

    async def feed(self, count):
        if self.row.resource.feed:
            numbers = range(self.fed_count, self.fed_count + count)
            self.fed_count += count
            await self.feed_all(numbers)

    # -- before the stop -----------------------------------------------------------------------------------------------

    async def prepare(self):
        """Do what has to precede the program's start."""
        if self.row.resource.hold and not self.case.state.has_job:
            self.spawn_observer(self._compete)
            await self.until(self.is_held)
        if self.row.kind is Kind.LISTING or self.row is rows.QUEUE_JOIN:
            await self.feed(BURST_SIZE)
        if self.case.state is State.CUT_STARTING:
            self.place.cut(self)

    async def _compete(self):
        with suppress(CopycatError):
            async with self.entered(self.row.resource.hold(self.observed)):
                await self.wait(self.dismiss_rival)

    async def direct(self):
        """Direct the program, which has just been started."""
        await self._wait_for_start()
        state = self.case.state
        if self.flows_freely:
            self.spawn(self._stop_in_flow)
        if state.has_job and not await self.start_first_jobs():
            self.report(Breach.SILENT if self.ending else Breach.BROKEN_CELL, "no job has begun")
            return
        if state is State.TAKEOVER or (state.is_outage and state is not State.CUT_STARTING):
            self.place.cut(self)
        if state.is_outage:
            await self.sleep(LONG_OUTAGE_SECONDS if state is State.CUT_LONG else SETTLE_SECONDS)
        if not self.flows_freely:
            await self._stop_from_outside()
        self.go_on.set()
        await self._check_stop()
        await self._check_ending()
        if not self.running_stops:
            await self._check_no_more_begins()
            await self.check_handed_back()

    async def _wait_for_start(self):
        await self.until(lambda: self.has_started)
        has_thing = self.row.kind in (*EVENT_KINDS, Kind.CANDIDATE, Kind.VIEW, Kind.SUPERVISOR)
        if (has_thing and self.case.state is not State.CUT_STARTING) or self.row is rows.AT_LOCATION:
            await self.until(lambda: self.thing is not None)
        await self.sleep(SETTLE_SECONDS)

    async def start_first_jobs(self):
        count = BURST_SIZE if self.case.state is State.BURST else self.row.jobs

        def have_begun():
            return self.begun_count >= self.row.jobs or self.ending

        # On a busy host, an event can precede the listener's registration.
        attempts = int(self.place.hang_seconds) if self.row.kind in EVENT_KINDS else 1
        for _ in range(attempts):
            if self.row.kind is not Kind.LISTING:
                await self.feed(count)
            if await self.until(have_begun, self.place.hang_seconds / attempts):
                break
        if self.case.state is State.BURST and not self.flows_freely:
            await self.sleep(SETTLE_SECONDS)  # so that the rest of the burst waits behind the first job
        return self.begun_count > 0

    # -- the stop ------------------------------------------------------------------------------------------------------

    async def _stop_in_flow(self):
        await self.wait(self.first_job)
        await self._stop_from_outside()

    async def _stop_from_outside(self):
        if self.case.by is By.ITSELF or self.fails_in_job:
            return
        self.begin_stop()
        if self.case.by is By.TWO:
            await self.sleep(0.1 if self.case.state.is_running else 0)  # so that it meets the job's cleanup
            self.begin_stop()
        await self.until(lambda: self.has_stop_begun)

    async def _check_stop(self):
        await self.until(lambda: self.has_stop_begun)
        if self.case.state is State.SLOW:
            await self.until(lambda: not self.running_stops or not self.running_jobs, 3 * SLOW_SECONDS)
            if not self.running_jobs and self.row.kind is not Kind.SUPERVISOR and not self.case.is_real:
                self.report(Breach.STOP_WAITS)
            await self.until(lambda: not self.running_jobs, 3 * SLOW_SECONDS)
        await self.until(lambda: not self.running_stops)
        if self.row.kind in BACKGROUND_KINDS and self.case.stop is not Stop.CANCEL:
            if self.case.stop is Stop.DELETE and not await self.until(lambda: self.result.logs):
                self.report(Breach.SILENT)
            await self._check_no_more_begins()
            self.leave.set()

    async def _check_ending(self):
        await self.until(lambda: self.ending and not self.running_jobs and not self.running_stops)
        if self.running_stops:
            self.report(Breach.STOP_HANGS)
        if self.ending is None:
            self.report(Breach.OUTLIVES)
        elif self.was_cancelled:
            if self.ending != "CancelledError":
                self.report(Breach.SWALLOWED, self.ending)
        elif self.ending not in stated_endings(self.case):
            self.report(Breach.WRONG_ENDING, self.ending)
        if self.case.state.is_outage:
            self.place.heal(self)
            if not await self.until(lambda: self.ending, 3 * self.place.hang_seconds):
                self.report(Breach.OUTLIVES_OUTAGE)

    # -- after the stop ------------------------------------------------------------------------------------------------

    @property
    def can_inspect(self):
        """Whether the stop could reach the cluster, and the resource still exists."""
        return not self.case.state.is_outage and self.case.stop is not Stop.DELETE

    async def _check_no_more_begins(self):
        """Offer more work. `begin` reports a program that takes it."""
        if self.can_inspect:
            self.dismiss_rival.set()
            if self.row.kind not in LOOP_KINDS:
                await self.feed(1)
        await self.sleep(2 * SETTLE_SECONDS)

    async def check_handed_back(self):
        async def is_free():
            return not await self.is_held()

        if not self.can_inspect or not self.row.resource.is_held:
            return
        # The hang limit is shorter than the session, so that an expiry cannot pass for a release.
        if not await self.until(is_free):
            self.report(Breach.STAYS_HELD)
        if self.row.resource is QUEUE:
            await self._check_items()

    async def _check_items(self):
        waiting = await self.call(self.observed.waiting)
        taken = await self.call(self.observed.taken)
        dead = []

        async def add_dead(each):
            dead.append(each)

        await self.for_each(self.observed.dead(), add_dead)
        if dead or any(each.attempts for each in waiting):
            self.report(Breach.ATTEMPT_USED)
        present = {each.item for each in (*waiting, *taken, *dead)}
        if set(range(self.fed_count)) - present - set(self.finished_items):
            self.report(Breach.ITEM_LOST)
        if present & set(self.finished_items):
            self.report(Breach.ITEM_REPEATED)
