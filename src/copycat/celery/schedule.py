"""Any number of `celery beat`: one sends what is due, and the next continues where it ended.

celery --app shop worker --beat --scheduler copycat
"""

import logging
import os
import re
from datetime import UTC, datetime
from typing import Any, Final

from billiard.process import current_process
from celery import beat

from copycat.blocking import DistributedLock, DistributedMap
from copycat.errors import ConfigurationError, CopycatError, LockTimeoutError, NoAnswerError
from copycat.plugins import Location, key_text, stored_key

_log = logging.getLogger(__name__)

# Earlier releases use the same lock and the same map of times, so that an old and a new beat never both send.
LOCK: Final = "celery/beat"
SENT: Final = "celery/sent"
OWNERS: Final = "celery/owners"

ASK_SECONDS: Final = 1.0
"""How often the others ask whether they are to send."""

CHECK_TICKS: Final = 5
"""A waiting beat checks its entries once in this many ticks. The sending beat has the time in between to send them."""

FORGOTTEN_SECONDS: Final = 90 * 86400.0
"""How long the time of a removed entry is kept for beats that still run with the previous schedule."""


class Scheduler(beat.Scheduler):
    """Sends what is due while it holds a lock.

    The schedule is stored at `beat_place`, or else with the broker. Beats with different values of
    `beat_schedule_name` have separate schedules, and send independently.
    """

    def __init__(self, app: Any, **options: Any) -> None:
        where = app.conf.get("beat_place")
        setting = "beat_place"
        if where is None:
            where = app.conf.broker_write_url
            setting = "broker_url"
        self._place = Location(where, app.conf.broker_transport_options.get("open"), setting=setting)
        self._suffix = _path_suffix(app.conf.get("beat_schedule_name"))
        self._owner = f"{app.main}:{key_text(app.conf.task_default_queue)}"  # many applications share one of the two
        self._scope: Any = None  # of the lock, while this is the one that sends
        self._held: Any = None
        self._loaded: set[Any] | None = None  # the names whose times were loaded since the lock was acquired
        self._waiting_ticks = 0
        self._unsent: dict[Any, datetime | None] = {}  # the entries that the last check found unsent, with their times
        self._warned: set[Any] = set()
        self._worker = os.getppid() if current_process()._parent_pid else None  # that has started this with --beat
        super().__init__(app, **options)

    @property
    def info(self) -> str:
        """The words that `celery beat` prints."""
        return f"    . place -> {self._place}\n    . lock -> {LOCK}{self._suffix}"

    def tick(self, *arguments: Any, **options: Any) -> float:
        """Send what is due, if this is the one that sends. The result is for how many seconds to sleep."""
        if self._worker not in (None, os.getppid()):
            raise SystemExit("the worker of this beat was killed")
        try:
            if self._held is None or self._held.lost:
                self._leave()
                if not self._enter():
                    self._check_that_entries_are_sent()
                    return ASK_SECONDS
            elif self._loaded != self.schedule.keys():
                self._load()
            seconds: float = super().tick(*arguments, **options)
            return seconds
        except CopycatError as error:
            _log.warning("nothing is sent by schedule just now: %s", error)
            self._heap = None  # Celery removes an entry from the heap before it calls `reserve`
            self._unsent = {}  # the sending beat had the same outage
            return ASK_SECONDS

    def _enter(self) -> bool:
        """Become the one that sends, unless another is, and go on where the last one ended."""
        scope = self._place.handle(LOCK + self._suffix, DistributedLock).hold(timeout=0)
        try:
            self._held = scope.__enter__()
        except NoAnswerError:
            raise
        except LockTimeoutError:
            return False
        self._scope = scope
        self._load()
        return True

    def _leave(self) -> None:
        scope, self._scope, self._held = self._scope, None, None
        self._loaded = None
        if scope is not None:
            try:
                scope.__exit__(None, None, None)
            except CopycatError as error:
                _log.info("another beat sends now: %s", error)

    @property
    def _sent(self) -> DistributedMap[str, datetime]:
        """The map of when each entry was sent last, or seen first."""
        return self._place.handle(SENT + self._suffix, DistributedMap[str, datetime])

    @property
    def _owners(self) -> DistributedMap[str, list[str]]:
        """The map of the applications that have each entry. An entry with an empty list is forgotten."""
        return self._place.handle(OWNERS + self._suffix, DistributedMap[str, list[str]])

    def _load(self) -> None:
        """Read when each entry was sent last, and record the entries that are new or have left the schedule."""
        entries = {stored_key(name): entry for name, entry in self.schedule.items()}
        sent = self._sent.get_many(entries)
        owners = dict(self._owners.items())
        for key, entry in entries.items():
            when = sent.get(key)
            if when is None or owners.get(key) == []:
                # The time of a new entry counts from the start of this beat, unless another has sent it since then.
                start = entry.last_run_at.astimezone(UTC)
                when = max(start, when or start)
                self._sent.put(key, when, guard=self._held)
            if self._owner not in owners.get(key, ()):
                self._owners.put(key, [*owners.get(key, ()), self._owner], guard=self._held)
            entry.last_run_at = when.astimezone(self.app.timezone)  # where summer time ends, too
        for key in owners.keys() - entries.keys():
            if self._owner in owners[key]:
                self._disown(key, [owner for owner in owners[key] if owner != self._owner])
        self._heap = None  # to be made of these
        self._loaded = set(self.schedule)

    def _disown(self, key: str, others: list[str]) -> None:
        """Leave an entry to the other applications that have it, or forget it if there are none."""
        # The time stays for a while. Without it, a waiting beat of 0.9 would send the entry again when it takes over.
        if not others and (when := self._sent.get(key)) is not None:
            self._sent.put(key, when, ttl=FORGOTTEN_SECONDS, guard=self._held)
        self._owners.put(key, others, ttl=None if others else FORGOTTEN_SECONDS, guard=self._held)

    def _check_that_entries_are_sent(self) -> None:
        """Warn of entries that the sending beat does not know, or that were due at two checks in a row."""
        self._waiting_ticks += 1
        if self._waiting_ticks % CHECK_TICKS != 1:
            return
        sent = self._sent.get_many(map(stored_key, self.schedule))
        times = {name: sent.get(stored_key(name)) for name in self.schedule}
        unsent = {name: when for name, when in times.items() if when is None or self._is_due_after(name, when)}
        stuck = {name for name, _ in unsent.items() & self._unsent.items()}
        if stuck - self._warned:
            _log.warning(
                "another beat holds the lock %r at %s, and does not send these entries: %s. If it belongs to another "
                "application, give this one its own beat_schedule_name. If it has an older schedule, restart it",
                LOCK + self._suffix,
                self._place,
                ", ".join(sorted(map(repr, stuck))),
            )
        self._unsent = unsent
        self._warned = stuck

    def _is_due_after(self, name: Any, when: datetime) -> bool:
        entry = self.schedule[name]
        entry.last_run_at = when.astimezone(self.app.timezone)
        try:
            return bool(self.is_due(entry)[0])
        except Exception:  # the sending beat reports a broken schedule, and this one must stay ready to take over
            return False

    def reserve(self, entry: Any) -> Any:
        """The entry is sent next: no beat sends it once more for the same time. Raises LockLostError."""
        self._sent.put(stored_key(entry.name), entry.default_now().astimezone(UTC), guard=self._held)
        return super().reserve(entry)

    def close(self) -> None:
        """Let another beat send."""
        try:
            super().close()
        finally:
            self._leave()


def _path_suffix(name: object) -> str:
    """Return what `beat_schedule_name` adds to the paths of the lock and the maps."""
    if name is None or name == "":
        return ""
    if not isinstance(name, str) or not re.fullmatch(r"\w[\w.-]{0,99}", name, re.ASCII):
        raise ConfigurationError(
            f"beat_schedule_name is {name!r}: use up to 100 ASCII letters, digits, '_', '.' and '-', such as 'billing'"
        )
    return f"/{key_text(name)}"
