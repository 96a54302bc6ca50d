"""A scheduler that lets several `celery beat` processes run: one sends the due tasks, and the others stand by.

celery --app shop worker --beat --scheduler copycat
"""

import logging
import os
import re
from collections.abc import Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import UTC, datetime
from threading import current_thread, main_thread
from typing import TYPE_CHECKING, Any, Final

from billiard.process import current_process
from celery import Celery, beat
from celery.schedules import crontab

from copycat.blocking import DistributedLock, DistributedMap
from copycat.celery.redis_options import check_key_prefix
from copycat.errors import (
    ConfigurationError,
    CopycatError,
    LockLostError,
    LockTimeoutError,
    NoAnswerError,
    OverloadedError,
    PermissionDeniedError,
    TooLargeError,
)
from copycat.plugins import FrameworkLocation, key_text, stored_key
from copycat.util.fences import let_pause_end
from copycat.util.interruptions import is_interruption

if TYPE_CHECKING:
    from copycat.blocking import HeldLock

_log = logging.getLogger(__name__)

# Beats of release 0.18 use the same paths, so that an old and a new beat never both send.
LOCK_PATH: Final = "celery/beat"
LAST_SENT_PATH: Final = "celery/sent"
ENTRY_OWNERS_PATH: Final = "celery/owners"
ENTRY_ZONES_PATH: Final = "celery/zones"
ACTIVE_SCHEDULE_PATH: Final = "celery/active"
ACTIVE_SCHEDULE_KEY: Final = "schedule"

ActiveSchedule = tuple[int, str, dict[str, str]]
"""What the active beat has stored: its lock's token, its application id, and the task of each entry by name."""

LOCK_POLL_SECONDS: Final = 1.0
"""The interval at which a standby beat tries to acquire the scheduler lock."""

TICKS_PER_STANDBY_CHECK: Final = 5
"""How often, in scheduler ticks, a standby beat checks that the active beat is sending the tasks that are due.

The interval gives the active beat time to send a task between two checks.
"""

CHECKS_PER_MINUTE: Final = round(60 / (TICKS_PER_STANDBY_CHECK * LOCK_POLL_SECONDS))
CHECKS_BESIDE_OTHER_APPLICATION: Final = 2
CHECKS_BESIDE_OTHER_RELEASE: Final = 60 * CHECKS_PER_MINUTE + 1
"""The check at which a standby beat gives up if it has entries that the active beat lacks.

A beat of the same application gets an hour, in which a rolling deployment stops the active beat.
"""

REMOVED_ENTRY_TTL_SECONDS: Final = 90 * 86400.0
"""How long the last-sent time of a removed entry is kept, for beats that still run the previous schedule."""


class Scheduler(beat.Scheduler):
    """A Celery beat scheduler that sends due tasks only while it holds a distributed lock.

    The lock and the last-sent times are stored at `beat_place`, or else at the broker's location. Beats with different
    values of `beat_schedule_name` have separate schedules, and send independently.
    """

    def __init__(self, app: Celery, **options: Any) -> None:
        where = app.conf.get("beat_place")
        setting = "beat_place"
        if where is None:
            where = app.conf.broker_write_url
            setting = "broker_url"
        self._location = FrameworkLocation(where, app.conf.broker_transport_options.get("open"), setting=setting)
        check_key_prefix(app.conf.broker_transport_options, self._location)
        self._path_suffix = _path_suffix_for(app.conf.get("beat_schedule_name"))
        # Use both values, because many applications have the same name or the same default queue.
        self._application_id = f"{app.main}:{key_text(app.conf.task_default_queue)}"
        self._lock_context: AbstractContextManager[HeldLock] | None = None  # set while this beat holds the lock
        self._lock_grant: HeldLock | None = None
        # The names whose times were loaded since the lock was acquired.
        self._loaded_entry_names: set[Hashable] | None = None
        self._standby_tick_count = 0
        self._conflict_count = 0  # the consecutive checks at which the active beat has lacked entries of this beat
        # The entries that the last check found unsent, with their last-sent times.
        self._unsent_entries: dict[Hashable, datetime | None] = {}
        self._warned_entries: set[Hashable] = set()
        # This is set only if a worker started this process with `--beat`.
        self._parent_worker_pid = os.getppid() if current_process()._parent_pid else None
        super().__init__(app, **options)

    @property
    def info(self) -> str:
        """The description of the scheduler that `celery beat` prints at startup."""
        return f"    . place -> {self._location}\n    . lock -> {LOCK_PATH}{self._path_suffix}"

    def tick(self, *arguments: Any, **options: Any) -> float:
        """Send the due tasks if this beat holds or can acquire the lock, and return the seconds to sleep.

        Raises:
            ConfigurationError: If the beat that holds the lock will not send some of this beat's entries.
        """
        # Ask for the parent only if it matters: in Wine 8, `getppid` stops the process in the debugger.
        if self._parent_worker_pid is not None and self._parent_worker_pid != os.getppid():
            raise SystemExit("the worker that started this beat was killed")
        try:
            if self._lock_grant is None or self._lock_grant.lost:
                self._release_lock()
                if not self._try_acquire_lock():
                    self._check_active_beat()
                    return LOCK_POLL_SECONDS
            elif self._loaded_entry_names != self.schedule.keys():
                self._load_last_sent_times()
            seconds: float = super().tick(*arguments, **options)
            return seconds
        except CopycatError as error:
            if isinstance(error, ConfigurationError) and error.option == "beat_schedule_name":
                raise  # Celery would turn a SystemExit into the status 0
            _log.warning("scheduled tasks cannot be sent at the moment: %s", error)
            self._heap = None  # Celery removes an entry from the heap before it calls `reserve`
            self._unsent_entries = {}  # the active beat was affected by the same outage
            return LOCK_POLL_SECONDS

    @property
    def _lock(self) -> DistributedLock:
        return self._location.handle(LOCK_PATH + self._path_suffix, DistributedLock)

    def _try_acquire_lock(self) -> bool:
        """Try to become the active beat, and load the last-sent times. Return False if another beat holds the lock."""
        scope = let_pause_end(self._lock).hold(timeout=0)
        try:
            self._lock_grant = scope.__enter__()
        except NoAnswerError:
            raise
        except LockTimeoutError:
            return False
        self._lock_context = scope
        self._conflict_count = 0
        self._load_last_sent_times()
        return True

    def _release_lock(self) -> None:
        scope, self._lock_context, self._lock_grant = self._lock_context, None, None
        self._loaded_entry_names = None
        if scope is not None:
            try:
                scope.__exit__(None, None, None)
            except CopycatError as error:
                _log.info("this beat has lost the scheduler lock: %s", error)

    @property
    def _last_sent_times(self) -> DistributedMap[str, datetime]:
        """The map from each schedule entry to the time when it was last sent, or first seen if it was never sent."""
        return self._location.handle(LAST_SENT_PATH + self._path_suffix, DistributedMap[str, datetime])

    @property
    def _entry_owners(self) -> DistributedMap[str, list[str]]:
        """The map from each schedule entry to the applications that define it. An empty list marks a removed entry."""
        return self._location.handle(ENTRY_OWNERS_PATH + self._path_suffix, DistributedMap[str, list[str]])

    @property
    def _entry_zones(self) -> DistributedMap[str, str]:
        """The map from each crontab entry to the time zone in which it was last scheduled."""
        return self._location.handle(ENTRY_ZONES_PATH + self._path_suffix, DistributedMap[str, str])

    @property
    def _active_schedule(self) -> DistributedMap[str, ActiveSchedule]:
        """The map whose only value describes the schedule of the latest beat that has held the lock."""
        return self._location.handle(ACTIVE_SCHEDULE_PATH + self._path_suffix, DistributedMap[str, ActiveSchedule])

    def _store_active_schedule(self, grant: "HeldLock") -> None:
        tasks = {stored_key(name): _task_of(entry) for name, entry in self.schedule.items()}
        try:
            self._active_schedule.put(ACTIVE_SCHEDULE_KEY, (grant.token, self._application_id, tasks), guard=grant)
        except (PermissionDeniedError, OverloadedError, TooLargeError) as error:  # sending does not need it
            _log.warning("beat cannot record its schedule, so a beat with other entries will only warn: %s", error)

    def _load_last_sent_times(self) -> None:
        """Read when each entry was last sent, and record which entries were added to or removed from the schedule."""
        entries = {stored_key(name): entry for name, entry in self.schedule.items()}
        self._apply_zone_changes({key: each for key, each in entries.items() if isinstance(each.schedule, crontab)})
        sent = self._last_sent_times.get_many(entries)
        owners = dict(self._entry_owners.items())
        for key, entry in entries.items():
            when = sent.get(key)
            if when is None or owners.get(key) == []:
                # A new entry is timed from the start of this beat, unless another beat has sent it since then.
                start = entry.last_run_at.astimezone(UTC)
                when = max(start, when or start)
                self._last_sent_times.put(key, when, guard=self._lock_grant)
            if self._application_id not in owners.get(key, ()):
                self._entry_owners.put(key, [*owners.get(key, ()), self._application_id], guard=self._lock_grant)
            # The application's zone, so that daylight saving time is handled.
            entry.last_run_at = when.astimezone(self.app.timezone)
        for key in owners.keys() - entries.keys():
            if self._application_id in owners[key]:
                self._remove_entry_ownership(key, [owner for owner in owners[key] if owner != self._application_id])
        if self._lock_grant is not None:
            self._store_active_schedule(self._lock_grant)
        self._heap = None  # Celery rebuilds the heap from the loaded times
        self._loaded_entry_names = set(self.schedule)

    def _apply_zone_changes(self, entries: dict[str, beat.ScheduleEntry]) -> None:
        """Store the time zones of crontab entries, and time each entry from now on if its zone has changed.

        Otherwise the same hour of the new zone would count as missed, and the entry would be sent again at once. An
        entry without a stored zone counts as unchanged.
        """
        stored_zones: dict[str, str] = {}
        with _tolerating_refused_zones():
            stored_zones = self._entry_zones.get_many(entries) if entries else {}
        for key, entry in entries.items():
            zone = str(entry.schedule.tz).partition(" at 0x")[0]  # a default `repr` differs in each process
            previous = stored_zones.get(key)
            if previous == zone:
                continue
            if previous is not None:
                _log.warning(
                    "the time zone of %r has changed from %s to %s, so its next run is calculated from now",
                    entry.name,
                    previous,
                    zone,
                )
                self._last_sent_times.put(key, entry.default_now().astimezone(UTC), guard=self._lock_grant)
            # Store the zone last, so that the next beat still sees the change if this beat is interrupted.
            with _tolerating_refused_zones():
                self._entry_zones.put(key, zone, guard=self._lock_grant)

    def _remove_entry_ownership(self, key: str, others: list[str]) -> None:
        """Remove this application from an entry's owners. If no other owners remain, let the entry's records expire."""
        if not others and (when := self._last_sent_times.get(key)) is not None:
            self._last_sent_times.put(key, when, ttl=REMOVED_ENTRY_TTL_SECONDS, guard=self._lock_grant)
        if not others:
            with _tolerating_refused_zones():
                self._entry_zones.remove(key, guard=self._lock_grant)
        self._entry_owners.put(key, others, ttl=None if others else REMOVED_ENTRY_TTL_SECONDS, guard=self._lock_grant)

    def _check_active_beat(self) -> None:
        """Check, every few ticks, that the active beat sends this beat's entries."""
        self._standby_tick_count += 1
        if self._standby_tick_count % TICKS_PER_STANDBY_CHECK != 1:
            return
        application_id, lacking = self._find_entries_that_active_beat_lacks()
        self._conflict_count = self._conflict_count + 1 if lacking else 0
        is_own = application_id == self._application_id
        overdue = self._conflict_count - (CHECKS_BESIDE_OTHER_RELEASE if is_own else CHECKS_BESIDE_OTHER_APPLICATION)
        if overdue < 0:
            self._warn_about_unsent_entries()
            return
        message = (
            f"a beat of the application {application_id!r} holds the lock {LOCK_PATH + self._path_suffix!r} at "
            f"{self._location}, and lacks these entries: {', '.join(sorted(map(repr, lacking)))}. If both schedules "
            "are needed, give this beat its own beat_schedule_name. Otherwise stop the beat with the older schedule"
        )
        if self._parent_worker_pid is None and current_thread() is main_thread():
            raise ConfigurationError(message, option="beat_schedule_name")
        if overdue % CHECKS_PER_MINUTE == 0:  # nothing would restart a beat inside a worker, or notice its exit
            _log.error("%s", message)

    def _find_entries_that_active_beat_lacks(self) -> tuple[str, list[Hashable]]:
        """Return the active beat's application id and the entries that it lacks, or none if its schedule is unknown."""
        # A beat of release 0.18 stores no schedule, so the stored one may be that of an earlier holder of the lock.
        with suppress(LockLostError, PermissionDeniedError, OverloadedError):
            if (active := self._active_schedule.get(ACTIVE_SCHEDULE_KEY)) is not None:
                token, application_id, tasks = active
                lacking = [
                    name for name, each in self.schedule.items() if tasks.get(stored_key(name)) != _task_of(each)
                ]
                if lacking:  # this removes nothing, but fails unless the token still holds the lock
                    self._active_schedule.remove("", guard=self._lock.guard(token))
                return application_id, lacking
        return "", []

    def _warn_about_unsent_entries(self) -> None:
        """Warn about entries that the active beat does not know, or that were overdue at two consecutive checks."""
        sent = self._last_sent_times.get_many(map(stored_key, self.schedule))
        times = {name: sent.get(stored_key(name)) for name in self.schedule}
        unsent = {name: when for name, when in times.items() if when is None or self._is_due_given_last_run(name, when)}
        stuck = {name for name, _ in unsent.items() & self._unsent_entries.items()}
        if stuck - self._warned_entries:
            _log.warning(
                "another beat holds the lock %r at %s, and does not send these entries: %s. If it belongs to another "
                "application, give this one its own beat_schedule_name. If it has an older schedule, restart it",
                LOCK_PATH + self._path_suffix,
                self._location,
                ", ".join(sorted(map(repr, stuck))),
            )
        self._unsent_entries = unsent
        self._warned_entries = stuck

    def _is_due_given_last_run(self, name: Hashable, when: datetime) -> bool:
        entry = self.schedule[name]
        entry.last_run_at = when.astimezone(self.app.timezone)
        try:
            return bool(self.is_due(entry)[0])
        except Exception as error:
            if is_interruption(error):
                raise
            return False  # the active beat reports a broken schedule; this beat must stay ready to take over

    def reserve(self, entry: beat.ScheduleEntry) -> beat.ScheduleEntry:
        """Record that an entry is about to be sent, so that no other beat sends it for the same due time.

        Raises:
            LockLostError: If this beat no longer holds the lock.
        """
        self._last_sent_times.put(stored_key(entry.name), entry.default_now().astimezone(UTC), guard=self._lock_grant)
        return super().reserve(entry)

    def close(self) -> None:
        """Close the scheduler, and release the lock so that another beat can take over."""
        try:
            super().close()
        finally:
            self._release_lock()


@contextmanager
def _tolerating_refused_zones() -> Iterator[None]:
    """Keep beat working if its rights or a full quota refuse the map of zones, which sending does not need."""
    try:
        yield
    except (PermissionDeniedError, OverloadedError) as error:
        _log.warning("beat cannot record time zones, so a change of `timezone` may repeat tasks: %s", error)


def _task_of(entry: beat.ScheduleEntry) -> str:
    return stored_key(str(entry.task))  # an entry without a valid task must not keep the others from being sent


def _path_suffix_for(name: object) -> str:
    """Return the suffix that `beat_schedule_name` adds to the paths of the lock and the maps."""
    if name is None or name == "":
        return ""
    if not isinstance(name, str) or not re.fullmatch(r"\w[\w.-]{0,99}", name, re.ASCII):
        raise ConfigurationError(
            f"beat_schedule_name is {name!r}: use up to 100 ASCII letters, digits, '_', '.' and '-', such as 'billing'"
        )
    return f"/{key_text(name)}"
