"""Periodic jobs that run in one process at a time: the implementation of `Copycat.run_periodic`.

An election chooses the process, and an atomic value stores the time of the next run. The leader waits for that time,
calls the function, and only then stores the following time, guarded by its term. A run is therefore never skipped, and
never repeated once it is stored: a former leader's write is refused, and a new leader reads the value first.

Wall clocks decide only when a run starts. The times of the runs follow from the stored time and the schedule.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import partial
from typing import Any, Final
from zoneinfo import ZoneInfo

from copycat.atomic import DistributedAtomicValue
from copycat.coordination.drain import Drain
from copycat.coordination.election import DistributedLeaderElection, Term
from copycat.coordination.items import CLUSTER_OUTAGE_ERRORS, REFUSAL_RETRY_SECONDS, OutageTracker, Retry
from copycat.coordination.queue_machine import REASON_CHARS_MAX
from copycat.errors import ClosedError, ConfigurationError, IndeterminateError, RetryableError, SessionExpiredError
from copycat.util.clock import Clock
from copycat.util.extras import missing_package_message
from copycat.util.tasks import (
    CallbackGuard,
    HolderTracker,
    NotAsyncError,
    call_in_copied_context,
    check_not_cancelled,
    describe_error,
)
from copycat.util.waiting import milliseconds

_log = logging.getLogger(__name__)

RECORD_PATH_SUFFIX: Final = "/last-run"
CLOCK_CHECK_SECONDS: Final = 1.0
"""The longest sleep before the wall clock is read again. Timers notice neither a clock step nor a system suspend."""

CLOCK_SKEW_WARNING: Final = timedelta(minutes=1)
"""How far the last run may lie in the future before a warning is logged. Synchronized clocks differ by much less."""

TRANSIENT_ERRORS: Final = (RetryableError, IndeterminateError, SessionExpiredError)
UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND: Final = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class PeriodicRun:
    """One run of a periodic job. `Copycat.run_periodic` passes it to the job's function.

    Attributes:
        scheduled_at: The time at which the run was due, in the job's time zone. It is the same if the run is repeated.
        term: The leadership under which the job runs. Pass it as `guard=`. In a thread, check `term.lost`.
    """

    scheduled_at: datetime
    term: Term


@dataclass(frozen=True, slots=True, kw_only=True)
class JobRecord:
    """The stored state of a periodic job. Its times are in UTC, and the names of its fields never change.

    Attributes:
        last_run: The time at which the last finished run was due.
        error: The exception that the last finished run raised, or None.
        schedule: A description of the schedule from which `next_run` was computed.
    """

    last_run: datetime | None = None
    finished_at: datetime | None = None
    error: str | None = None
    next_run: datetime
    schedule: str


class JobSchedule:
    """The times at which a job is due. Its methods take and return UTC, in which no time is ambiguous."""

    def __init__(self, every: float | None, cron: str | None, zone: str | tzinfo | None) -> None:
        if (every is None) == (cron is None):
            raise ConfigurationError('a periodic job needs either every=SECONDS or cron="0 3 * * *", but not both')
        self.zone = _find_time_zone(zone)
        if every is not None:
            if zone is not None:
                raise ConfigurationError("timezone= has no effect on every=: for a local time of day, use cron=")
            milliseconds(every, "every")
            if every < MILLISECOND.total_seconds():
                raise ConfigurationError(f"every is at least 0.001 seconds, not {every!r}")
            self._interval = round(every * 1000) * MILLISECOND
            self._cron = None
            self.description = f"every {self._interval.total_seconds()} s"
        else:
            self._cron = _parse_cron(cron)
            self.description = f"cron {' '.join(str(cron).upper().split())} in {self.zone}"

    def next_after(self, time: datetime) -> datetime:
        """Return the first due time that is later than `time`, or raise ConfigurationError if there is none."""
        if self._cron is None:
            return time + self._interval - (time - UNIX_EPOCH) % self._interval
        # During the hour that repeats in autumn, cronsim can begin with a time in the first of the two hours.
        times = (each.astimezone(UTC) for each in self._cron(time.astimezone(self.zone)))
        for each in times:
            if each > time:
                return each
        raise ConfigurationError(f"{self.description} matches no future time: correct the expression")

    def latest_due(self, due: datetime, now: datetime) -> datetime:
        """Return the latest due time from `due` to `now`. It uses bisection, because millions may have been missed."""
        offsets = range((now - due) // MILLISECOND)
        return due + MILLISECOND * bisect_right(offsets, now, key=lambda ms: self.next_after(due + ms * MILLISECOND))


def _find_time_zone(zone: str | tzinfo | None) -> tzinfo:
    # Other classes are refused, because all processes must derive the same description from the zone.
    if zone is None or isinstance(zone, ZoneInfo | timezone):
        return zone or UTC
    try:
        return ZoneInfo(zone)  # type: ignore[arg-type]  # the TypeError is handled
    except (LookupError, OSError, TypeError, ValueError) as error:
        raise ConfigurationError(
            f'timezone is a ZoneInfo or a name such as "Europe/Rome", not {zone!r}. If this system knows no time '
            "zones, install the package tzdata"
        ) from error


def _parse_cron(expression: object) -> Callable[[datetime], Iterator[datetime]]:
    """Validate a cron expression. Return a function that iterates over its times after a given local time."""
    # Libraries disagree on whether a sixth field, for seconds, comes first or last.
    if not isinstance(expression, str) or len(expression.split()) != 5:
        raise ConfigurationError(
            f"cron has five fields (minute, hour, day, month, weekday), not {expression!r}; for seconds, use every="
        )
    try:
        from cronsim import CronSim, CronSimError
    except ImportError as error:
        raise ConfigurationError(missing_package_message("cron=", "cronsim", "cron")) from error
    try:
        CronSim(expression, UNIX_EPOCH)
    except CronSimError as error:
        raise ConfigurationError(f"cron={expression!r} is invalid: {error}") from None
    return partial(CronSim, expression)


class PeriodicWorker:
    """One process's part in a periodic job. See `Copycat.run_periodic` for the arguments."""

    def __init__(
        self,
        path: str,
        function: Callable[[PeriodicRun], Awaitable[object]],
        schedule: JobSchedule,
        clock: Clock,
        *,
        coalesce: bool,
        retry: Retry | None,
        shutdown_timeout: float,
    ) -> None:
        if not callable(function):
            raise TypeError(f"run_periodic takes a path and then a function, not {function!r}")
        if not isinstance(retry, Retry | None):
            raise ConfigurationError(f"retry is a Retry or None, not {retry!r}")
        self._path = path
        self._function = function
        self._schedule = schedule
        self._clock = clock
        self._coalesces = coalesce
        self._retry = retry or Retry(attempts=1, blameless=CLUSTER_OUTAGE_ERRORS)
        self._drain = Drain(f"periodic job {path!r}", shutdown_timeout)

    async def run(self, create: Callable[[str, Any], Awaitable[Any]], holders: HolderTracker) -> None:
        """Take part in the job until the Copycat is closed. `create` is `Copycat.create`."""
        self._schedule.next_after(self._now())  # refuse a schedule that is never due, before anything is created
        for error in await self._drain.run(holders, [partial(self._campaign, create)]):
            if error is not None:
                raise error

    async def _campaign(self, create: Callable[[str, Any], Awaitable[Any]]) -> Exception | None:
        """Campaign and lead until the shutdown, or until a permanent error occurs, and return that error."""
        while not self._drain.is_started:
            try:
                election = await create(self._path, DistributedLeaderElection)
                store = await create(self._path + RECORD_PATH_SUFFIX, DistributedAtomicValue[JobRecord])
                await election.run(partial(self._lead, store))
            except TRANSIENT_ERRORS as error:
                _log.info("%r: trying again in %g s: %s", self._path, REFUSAL_RETRY_SECONDS, error)
                await asyncio.sleep(REFUSAL_RETRY_SECONDS)
            except ClosedError:
                break
            except Exception as error:
                return error
        return None

    async def _lead(self, store: DistributedAtomicValue[JobRecord], term: Term) -> None:
        schedule = self._schedule
        record = await self._load(store, term)
        outage = OutageTracker()
        attempt = 1
        while not self._drain.is_started:
            due = record.next_run
            now = self._now()
            if now < due:
                await asyncio.sleep(min((due - now).total_seconds(), CLOCK_CHECK_SECONDS))
                continue
            is_current = record.schedule == schedule.description
            if is_current and self._coalesces:
                due = schedule.latest_due(due, now)
            # A changed schedule applies from now on, so it has missed no runs.
            following = schedule.next_after(due if is_current else now)
            term.check()  # this process may have been paused
            self._drain.begin_job(term)
            try:
                error = await self._call(PeriodicRun(scheduled_at=due.astimezone(schedule.zone), term=term))
                pause, counts = (0.0, True) if error is None else outage.retry_delay(self._retry, attempt, error)
                is_finished = error is None or (counts and attempt >= self._retry.attempts)
                if is_finished:
                    record = JobRecord(
                        last_run=due,
                        finished_at=self._now(),
                        error=None if error is None else describe_error(error)[:REASON_CHARS_MAX],
                        next_run=following,
                        schedule=schedule.description,
                    )
                    await self._store(store, record, term)
            finally:
                self._drain.end_job()
            check_not_cancelled()
            if is_finished:
                outage.record_success()
                attempt = 1
                if self._now() - now > following - due:
                    _log.warning("%r: the run of %s took longer than the time until the next run", self._path, due)
            elif not self._drain.is_started:
                attempt += counts
                await asyncio.sleep(pause)

    async def _load(self, store: DistributedAtomicValue[JobRecord], term: Term) -> JobRecord:
        """Read the job's record. If the job is new or its schedule has changed, store the time of the next run."""
        schedule = self._schedule
        record = await store.get()
        now = self._now()
        if record is None:
            record = JobRecord(next_run=schedule.next_after(now), schedule=schedule.description)
            await self._store(store, record, term)
        elif record.schedule != schedule.description and record.next_run > now:  # a run that is due still happens
            next_run = schedule.next_after(max(now, record.last_run or now))
            record = replace(record, next_run=next_run, schedule=schedule.description)
            await self._store(store, record, term)
        if record.last_run is not None and record.last_run > now + CLOCK_SKEW_WARNING:
            _log.warning("%r: the last run, of %s, lies in the future: check the clocks", self._path, record.last_run)
        return record

    async def _call(self, run: PeriodicRun) -> Exception | None:
        """Call the job's function, and return its exception, or None. Raise instead if the run was interrupted."""
        try:
            with CallbackGuard():
                await call_in_copied_context(self._function, run)
        except NotAsyncError:
            raise
        except Exception as error:
            if run.term.lost:
                raise  # the election logs it, and campaigns again
            _log.exception("%r: the run of %s failed", self._path, run.scheduled_at)
            check_not_cancelled()
            return error
        return None

    async def _store(self, store: DistributedAtomicValue[JobRecord], record: JobRecord, term: Term) -> None:
        """Write the record for as long as the term lasts, because giving up would repeat a finished run."""
        while True:
            try:
                return await store.set(record, guard=term, timeout=None)
            except TRANSIENT_ERRORS as error:
                _log.warning("%r: storing the run again in %g s: %s", self._path, REFUSAL_RETRY_SECONDS, error)
                await asyncio.sleep(REFUSAL_RETRY_SECONDS)

    def _now(self) -> datetime:
        return UNIX_EPOCH + self._clock.wall_ms() * MILLISECOND
