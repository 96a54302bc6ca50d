"""The program's half of a cell: its callbacks and jobs, the calls that stop it, and what they record.

Everything is written as coroutines. In the blocking API they never suspend, because `apis.py` blocks instead.
"""

import logging
import re
from asyncio import CancelledError, timeout
from contextlib import nullcontext

from copycat.errors import ClosedError, UnknownResourceError
from tests.callbacks.inventory import ASYNCIO
from tests.stops.cases import By, State, Stop
from tests.stops.resources import QUEUE, ProgramError
from tests.stops.rows import BACKGROUND_KINDS, Kind
from tests.stops.rules import RETURNS, Breach, Result, name_of

STEP_SECONDS = 0.02
JOB_SECONDS = 0.3  # for which the first job continues after the stop has begun; less than the grace of a close
CLEANUP_SECONDS = 0.2  # which a cancelled job needs
SLOW_SECONDS = 3.5  # in place of both; longer than that grace and `shutdown_timeout` together
WARNING_ABOUT_LOAD = re.compile("slow|stood still|no server|contact|unreachable")
ERROR_ABOUT_DELETION = re.compile("deleted|no longer|no resource")


def first_grant(held):
    """Return `held`, or the first of the grants that `take_many` and `hold_all` give."""
    return held if hasattr(held, "lost") else held[0]


class Program:
    """A row's program. A subclass supplies the API: `call`, `sleep`, `wait`, `entered`, `adapt` and `new_event`."""

    def __init__(self, case, name, place):
        self.case = case
        self.row = case.row
        self.name = name
        self.path = f"{name}/it"
        self.place = place
        self.result = Result()
        self.is_asyncio = case.api == ASYNCIO
        self.resource_class = self.row.resource.cls if self.is_asyncio else self.row.resource.blocking_cls
        self.thread_option = {"thread": True} if self.row.is_plain and self.row.needs_threads else {}
        self.cc = self.handle = self.thing = self.ending = None
        self.observed = None  # a second client's handle
        self.has_started = self.has_stop_begun = self.has_stopped = self.was_cancelled = False
        self.begun_count = 0
        self.running_jobs, self.running_stops, self.finished_items = [], [], []  # lists, because threads share them
        self.first_job, self.go_on, self.leave = (self.new_event() for _ in range(3))

    def report(self, breach, details=""):
        self.result.breaches.setdefault(breach, details)

    def record_log(self, record):
        text = record.getMessage()
        if record.levelno >= logging.WARNING and not WARNING_ABOUT_LOAD.search(text):
            self.result.logs.append(text)
            is_expected = self.case.stop is Stop.DELETE and ERROR_ABOUT_DELETION.search(text)
            if record.levelno >= logging.ERROR and not is_expected:
                self.report(Breach.LEFT, text)

    async def main(self):
        self.has_started = True
        try:
            await self.row.program(self)
            ending = RETURNS
        except BaseException as error:
            ending = name_of(error)
        self.has_stopped |= self.row.kind is not Kind.BACKGROUND_JOB  # which lasts until its Copycat closes
        self.ending = ending

    async def stay(self):
        await self.wait(self.leave)
        if self.case.stop is Stop.ERROR:
            raise ProgramError

    # -- callbacks, steps and jobs -------------------------------------------------------------------------------------

    def function(self):
        """Return the callback or job that the row passes to Copycat."""
        return self.adapt(self.work)

    @property
    def fails_in_job(self):
        return self.case.stop is Stop.ERROR and self.row.kind not in BACKGROUND_KINDS

    def begin(self):
        """Count a callback, step or job. Return whether it is among those that the stop has to meet."""
        self.begun_count += 1
        if self.has_stopped:
            self.report(Breach.LATE)
        return self.begun_count <= self.row.jobs

    def finish(self, held):
        if self.row.resource is QUEUE and not (job := first_grant(held)).lost:
            self.finished_items.append(job.item)

    async def work(self, held):
        is_first = self.begin()
        self.running_jobs.append(None)
        self.first_job.set()
        try:
            if not is_first or (self.flows_freely and not self.case.is_inside and not self.fails_in_job):
                await self.sleep(STEP_SECONDS)
            elif self.case.is_inside or self.fails_in_job:
                await self._stop_from_inside()
            else:
                await self._outlast_stop(held)
            self.finish(held)
        finally:
            self.running_jobs.pop()

    @property
    def flows_freely(self):
        """Whether the stop meets a flow of short jobs. Threads would race there, so their first job waits instead."""
        return self.is_asyncio and self.case.state is State.BURST

    async def _stop_from_inside(self):
        if not self.flows_freely:
            await self.wait(self.go_on)
        if self.fails_in_job:
            self.has_stop_begun = True
            raise ProgramError
        try:
            if self.case.by is By.BOTH:
                await self.sleep(CLEANUP_SECONDS)
        finally:  # as in `finally: await cc.close()`
            await self.stop(is_inside=True)

    def seconds(self, usual):
        return SLOW_SECONDS if self.case.state is State.SLOW else usual

    async def _outlast_stop(self, held):
        try:
            await self.wait(self.go_on)
            if not self.is_asyncio and self.row.kind in (Kind.BLOCK, Kind.LEADER):
                first_grant(held).wait(self.place.hang_seconds)  # or a slow stop might find the block already over
            await self.sleep(self.seconds(JOB_SECONDS))
            await self.check_still_held()
        except CancelledError:
            try:
                await self.sleep(self.seconds(CLEANUP_SECONDS))
                await self.check_still_held()
            except CancelledError:
                if self.case.by not in (By.THEN_CANCEL, By.GIVEN_UP):
                    self.report(Breach.CLEANUP_CUT)
            raise

    async def check_still_held(self):
        is_exclusive = self.row.resource.is_held and self.row.kind not in (Kind.CANDIDATE, Kind.TEAM)
        # In a takeover, the answer can take longer than the grace of a close. `tools.endurance.stops` covers that case.
        can_ask = not self.case.state.is_outage and self.case.state is not State.TAKEOVER
        must_hold = is_exclusive and can_ask and self.case.stop is not Stop.DELETE
        if must_hold and not await self.is_held():
            self.report(Breach.OVERLAP)

    async def is_held(self):
        return bool(await self.call(self.row.resource.is_held, self.observed))

    # -- stopping ------------------------------------------------------------------------------------------------------

    def stop_function(self):
        match self.case.stop:
            case Stop.CLOSE:
                return getattr(self.thing, "close", None) or self.thing.aclose
            case Stop.HANDLE:
                return self.handle.close
            case Stop.COPYCAT:
                return self.cc.close
            case Stop.DELETE:
                return self.handle.delete
            case Stop.CANCEL:
                return self.cancel
            case Stop.ERROR:
                return self.leave.set

    async def stop(self, *, is_inside=False):
        by = self.case.by
        self.running_stops.append(None)
        self.has_stop_begun = True
        try:
            for _ in range(2 if by is By.TWICE else 1):
                async with timeout(CLEANUP_SECONDS / 2) if by is By.GIVEN_UP else nullcontext():
                    await self.call(self.stop_function())
                self.has_stopped |= self.case.stop in (Stop.CLOSE, Stop.HANDLE, Stop.COPYCAT)
            if by is By.THEN_CANCEL:
                self.cancel()
        except BaseException as error:
            if is_inside and isinstance(error, CancelledError):
                raise  # a close cancels the bodies and callbacks that it ends, even one that is itself closing
            is_given_up = by is By.GIVEN_UP and isinstance(error, TimeoutError)
            is_deleted = self.case.stop is Stop.DELETE and isinstance(error, UnknownResourceError | ClosedError)
            if not (is_given_up or is_deleted):
                self.report(Breach.STOP_RAISES, repr(error))
        finally:
            self.running_stops.pop()
