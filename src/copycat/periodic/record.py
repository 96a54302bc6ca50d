"""The stored state of a periodic job, and the changes that workers make to it.

Each change is a pure method, which a worker applies with a compare-and-set. A former leader may report late, so the
methods that end an attempt leave the record unchanged if it has moved past that run.

Times are in UTC, and the names of fields never change. A record that release 0.10 has stored lacks the fields after
`schedule`, so no run may be skipped or repeated for lack of those fields.
"""

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final, Self

RECORD_PATH_SUFFIX: Final = "/last-run"

HEALTHY_ATTEMPTS_MAX: Final = 5
"""A run that is started more often counts as failing, even if only shutdowns or outages have interrupted it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CurrentRun:
    """A run that has started, and is not finished.

    Attributes:
        following_run: The time at which the run after this run is due.
        started_at: The start of the latest attempt.
        epoch: The leadership in which the latest attempt started, or 0 if that attempt has raised an exception.
        attempts: The number of attempts that have started.
        failures: The number of attempts that count towards `Retry.attempts`.
        error: The latest exception of this run, or None.
        unreported_epochs: The epochs of the attempts whose workers have reported neither an outcome, nor a shutdown or
            an outage. Once its leadership is over, such an attempt counts as a crash.
    """

    scheduled_at: datetime
    following_run: datetime
    started_at: datetime
    epoch: int
    attempts: int = 1
    failures: int = 0
    error: str | None = None
    unreported_epochs: tuple[int, ...] = ()

    def other_unreported_epochs(self, epoch: int) -> tuple[int, ...]:
        """Return `unreported_epochs` without `epoch`. For the leader's epoch, these are the crashed attempts."""
        return tuple(each for each in self.unreported_epochs if each != epoch)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobRecord:
    """The stored state of a periodic job.

    Attributes:
        last_run: The time at which the last finished run was due.
        error: The exception that the last finished run raised, or None.
        next_run: The time at which the first unfinished run is due.
        schedule: A description of the schedule from which `next_run` was computed.
        last_success: The time at which a run last finished without an error.
        last_error: The latest error of any attempt. Unlike `error`, it remains after a success.
        refused_function: Identifies the function of the last run, if that function returned no awaitable.
    """

    last_run: datetime | None = None
    finished_at: datetime | None = None
    error: str | None = None
    next_run: datetime
    schedule: str
    current: CurrentRun | None = None
    last_success: datetime | None = None
    last_error: str | None = None
    last_error_at: datetime | None = None
    refused_function: str | None = None

    def with_history(self) -> Self:
        """Derive the last success or error from the last finished run, because a stored record may lack both."""
        if self.error is None:
            return replace(self, last_success=self.finished_at)
        return self if self.last_error else replace(self, last_error=self.error, last_error_at=self.finished_at)

    def with_extra_run(self, now: datetime) -> Self:
        """Make a run due at `now`, unless a run is already due or unfinished.

        The scheduled run is not lost, because it is the first scheduled time after the extra run.
        """
        # Even if the caller's clock is slow, `next_run` must stay after every finished run.
        due = now if self.last_run is None else max(now, self.last_run + timedelta(milliseconds=1))
        return replace(self, next_run=due) if self.current is None and due < self.next_run else self

    def with_start(self, run: CurrentRun) -> Self:
        """Record the start of an attempt."""
        if self.next_run > run.scheduled_at:
            return self
        crashes = self.current.other_unreported_epochs(run.epoch) if self.current else ()
        return replace(self, current=replace(run, unreported_epochs=(*crashes, run.epoch)))

    def without_crash(self, epoch: int) -> Self:
        """Record that the attempt in `epoch` does not count as a crash."""
        if (current := self.current) is None:
            return self
        return replace(self, current=replace(current, unreported_epochs=current.other_unreported_epochs(epoch)))

    def with_failed_attempt(self, run: CurrentRun, now: datetime) -> Self:
        """Record that an attempt has raised `run.error`, and will be retried."""
        if self.next_run > run.scheduled_at:
            return self
        current = self.current or run
        if current.epoch != run.epoch or current.attempts <= run.attempts:  # otherwise its retry is already running
            epoch = 0 if current.epoch == run.epoch else current.epoch
            current = replace(current, epoch=epoch, unreported_epochs=current.other_unreported_epochs(run.epoch))
        current = replace(current, failures=max(current.failures, run.failures), error=run.error)
        return replace(self, current=current, last_error=run.error, last_error_at=now)

    def with_finish(self, run: CurrentRun, now: datetime, schedule: str, refused_function: str | None = None) -> Self:
        """Record that a run is finished: as failed with `run.error`, or as successful if that is None."""
        if self.next_run > run.scheduled_at:
            return self
        # With `coalesce`, the successor of a late worker may have started a later run, which begins its own counts.
        current = None
        if (later := self.current) is not None and later.scheduled_at >= run.following_run:
            own = tuple(each for each in later.unreported_epochs if each == later.epoch)
            current = replace(later, attempts=1, unreported_epochs=own)
        earlier = self.with_history()
        return replace(
            earlier,
            last_run=run.scheduled_at,
            finished_at=now,
            error=run.error,
            next_run=run.following_run,
            schedule=schedule,
            current=current,
            last_error=earlier.last_error if run.error is None else None,
            refused_function=refused_function,
        ).with_history()
