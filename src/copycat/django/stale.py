"""Tracks the cache keys whose entries are stale because a write from this process failed.

If `cache.set` fails during an outage, the old value would be served again when the cluster is back. The
process therefore remembers the key, treats reads of it as misses, and removes the entry as soon as it can.

A removal must never delete a later write of this process. Two rules ensure that. First, a write waits until its key is
no longer stale. Second, `remove` chooses its keys and submits their commands in one event-loop step, so the session
orders each removal before any write that sees the key as no longer stale.

Nor may a removal free a lock that another process has taken since, with `cache.add`. A deletion that timed out is still
in its session, so `remove` waits for its outcome, and does nothing if it took effect. Every other removal names the
moment of the failed call, and the state machine spares an entry that was added later. That moment is the cluster's
time minus the time that has passed here, so no two wall clocks are compared. Delays make it too early, never too late.
"""

import atexit
import logging
import threading
from asyncio import Future, gather
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from django.contrib.sessions.backends.cache import KEY_PREFIX as SESSION_PREFIX

from copycat.blocking import Pending
from copycat.django.live_copy import ALL_KEYS_SENTINEL, CacheHandle, LiveCopy
from copycat.errors import (
    ClosedError,
    CommandTimeoutError,
    CopycatError,
    IndeterminateError,
    Outcome,
)
from copycat.plugins import TROUBLE, Invalidator, Location, get_floor, get_generation
from copycat.util import system
from copycat.util.clock import SystemClock
from copycat.util.gate import new_lock
from copycat.util.interruptions import is_interruption
from copycat.util.threads import start_application_thread
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)
_clock = SystemClock()

BATCH_SIZE: Final = 500
"""The maximum number of commands that a bulk call has in flight: a few milliseconds of work for a server."""
MEMORY_BYTES_MAX: Final = 4 << 20
"""The memory limit for one cache's stale keys, about 25,000 short keys. Beyond it, all keys count as stale."""
KEY_OVERHEAD_BYTES: Final = 128
"""The memory that each key needs in addition to its characters."""
CLOCK_DRIFT_MAX: Final = 0.001
"""The largest relative difference between the rates of two hosts' clocks. NTP changes each rate by half of this."""
CLOCK_ROUNDING_MS: Final = 2
"""The error of comparing two intervals that were both measured in whole milliseconds."""
ANY_TIME: Final = -1
"""A time before all entries, so that only the log index decides whether an added entry is spared."""


class Moment(NamedTuple):
    """A reading of this host's boot clock, and the highest log index that this process had seen by then.

    Attributes:
        generation: Identifies the cluster to which the index belongs. See `get_generation`.
    """

    generation: int
    boottime_ms: int
    floor: int


@dataclass(slots=True, kw_only=True, eq=False)
class _Mark:
    """The failed call that made a key stale.

    Attributes:
        was_refused: Whether the call certainly had no effect.
        command: The command of a call that timed out, which may still take effect.
        is_removal: Whether that command removes the entry.
    """

    began: Moment
    failed: Moment
    was_refused: bool = False
    command: Future[Any] | Pending[Any] | None = None
    is_removal: bool = False

    @property
    def outcome(self) -> Outcome:
        if self.command is None or not self.command.done():
            return Outcome.NOT_APPLIED if self.was_refused else Outcome.UNKNOWN
        if (error := self.command.exception()) is not None:
            return getattr(error, "outcome", Outcome.UNKNOWN)
        # None is the result of a removal that spared the entry.
        return Outcome.NOT_APPLIED if self.command.result() is None else Outcome.APPLIED

    @property
    def moment(self) -> Moment:
        """The moment after which added entries are spared. A call can free a lock long before it fails."""
        return self.failed if self.outcome is Outcome.NOT_APPLIED else self.began


class StaleKeys:
    """The keys of one cache whose old values must not be served, because this process failed to overwrite them.

    It is thread-safe, but `remove` must be awaited on the event loop.
    """

    def __init__(self, location: Location, path: str) -> None:
        self._location = location
        self._path = path
        self.reset()

    def reset(self) -> None:
        """Clear the stale keys, and reset the lock and the state of the retry thread, as is needed after a fork."""
        self._lock = new_lock()
        # A removal compares these marks to notice that another write has failed while it was in flight.
        self._marks_by_key: dict[str, _Mark] = {}
        self._overflow_mark: _Mark | None = None
        self._size_bytes = 0
        self._is_retrying = False

    @staticmethod
    def for_cache(location: Location, path: str) -> "StaleKeys":
        """Return the process-wide instance for a cache. Unlike `Location.once`, this does not open the location."""
        key = location.identity, path
        return _stale_keys_by_cache.get(key) or _stale_keys_by_cache.setdefault(key, StaleKeys(location, path))

    def __contains__(self, key: str) -> bool:
        # This needs no lock, because `add` sets the overflow mark before it drops the keys.
        return key in self._marks_by_key or self._overflow_mark is not None

    def has_any(self, keys: Iterable[str]) -> bool:
        """Whether any of `keys` is stale."""
        return not self._is_empty and any(key in self for key in keys)

    def snapshot(self) -> list[str]:
        """Return all stale keys, as an argument for `remove`.

        If there were too many stale keys to track, the result is a single dummy key. `remove` then clears
        the whole cache.
        """
        with self._lock:
            return list(self._marks_by_key) if self._overflow_mark is None else [""]

    @property
    def _is_empty(self) -> bool:
        return not self._marks_by_key and self._overflow_mark is None

    def now(self) -> Moment:
        """Return the current moment, which a write notes before it begins."""
        return Moment(get_generation(self._location), _clock.boottime_ms(), get_floor(self._location))

    def add(
        self,
        keys: Iterable[str],
        entries: Callable[[], CacheHandle],
        began: Moment,
        error: CopycatError,
        *,
        is_removal: bool = False,
    ) -> None:
        """Mark keys as stale, and remove their entries in the background.

        Args:
            keys: The keys in their stored form.
            entries: Returns the handle of the cache, and opens the location if necessary.
            began: When the failed call began.
            error: Why it failed. A CommandTimeoutError must be that of the write itself: see `auxiliary_commands`.
            is_removal: Whether the call was to remove the entries.
        """
        mark = _Mark(
            began=began,
            failed=self.now(),
            was_refused=error.outcome is Outcome.NOT_APPLIED,
            command=error.operation if isinstance(error, CommandTimeoutError) else None,
            is_removal=is_removal,
        )
        with self._lock:
            for key in keys:
                if self._overflow_mark is not None or self._size_bytes > MEMORY_BYTES_MAX:
                    marks = mark, self._overflow_mark or mark, *self._marks_by_key.values()
                    generation = max(each.began.generation for each in marks)
                    first = min(each.moment for each in marks if each.began.generation == generation)
                    self._overflow_mark = _Mark(began=first, failed=first)
                    self._marks_by_key = {}
                    self._size_bytes = 0
                    break
                earlier = self._marks_by_key.get(key)
                own = self._marks_by_key[key] = copy(mark)
                if earlier is None:
                    self._size_bytes += _key_memory_bytes(key)
                else:
                    own.began = max(began, earlier.moment)
                    if not is_removal:  # a `touch` that takes effect does not make up for the earlier call
                        own.command = None
            is_first = not self._is_retrying
            self._is_retrying = True
        if is_first:
            try:
                start_application_thread(partial(self._retry_removals, entries), "copycat-stale-keys")
            except RuntimeError:  # the interpreter is shutting down, or has no more threads
                self._is_retrying = False

    async def delete(self, entries: CacheHandle, key: str) -> bool:
        """Delete an entry, and return whether it was present.

        The session resends a command even after its call has failed. By then the caller's lock may have expired, so the
        command spares an added entry that is newer than everything this process has seen.
        """
        if SESSION_PREFIX in key:
            return await entries.remove(key)
        invalidator = Invalidator(entries.handle if isinstance(entries, LiveCopy) else entries)
        try:
            was_present = await invalidator.invalidate(key, get_floor(self._location), ANY_TIME)
            if was_present is None:  # if an even newer entry is spared now, the key was absent in between
                was_present = await invalidator.invalidate(key, get_floor(self._location), ANY_TIME)
            return bool(was_present)
        finally:
            if isinstance(entries, LiveCopy):
                entries.record_write(key)

    @contextmanager
    def deleting(self, key: str) -> Iterator[bool]:
        """Yield whether a key is stale, and drop its mark if the block, which deletes the entry, succeeds."""
        mark = self._marks_by_key.get(key)
        yield key in self
        if mark is not None:
            self._drop_marks({key: mark})

    async def remove(self, entries: CacheHandle, keys: Collection[str], is_deferred: bool = True) -> None:
        """Remove the stale entries among `keys`. If there were too many stale keys to track, clear the whole cache.

        Args:
            is_deferred: False if the failed call has not returned yet.

        Raises:
            CopycatError: If the cluster is unreachable or refuses. The keys that were not removed stay stale.
        """
        with auxiliary_commands():
            if (overflow_mark := self._overflow_mark) is not None:
                await self._remove_batch(entries, {ALL_KEYS_SENTINEL: overflow_mark}, is_deferred)
                _log.warning("%s: the cache was cleared, because too many writes had failed", self._location.setting)
            rest = iter(keys)
            while batch := list(islice(rest, BATCH_SIZE)):
                if marks := {key: mark for key in batch if (mark := self._marks_by_key.get(key)) is not None}:
                    await self._remove_batch(entries, marks, is_deferred)

    async def _remove_batch(self, entries: CacheHandle, marks: dict[str, _Mark], is_deferred: bool) -> None:
        invalidator = Invalidator(entries.handle if isinstance(entries, LiveCopy) else entries)
        # The failed calls' commands get their results before this command does.
        cluster_time_ms = await invalidator.read_time_ms()
        now = self.now()

        def invalidate(key: str, mark: _Mark) -> Future[bool | None]:
            # Django's `cache` engine creates sessions with `add`, but they are not locks.
            if SESSION_PREFIX in key or (mark.was_refused and not is_deferred):
                return invalidator.invalidate(key, now.floor, ANY_TIME)
            # A late write may have overwritten a newer value, or undone a logout. An added entry is current.
            if mark.outcome is Outcome.APPLIED:
                return invalidator.invalidate(key, 0, ANY_TIME)
            elapsed_ms = round((now.boottime_ms - mark.moment.boottime_ms) * (1 + CLOCK_DRIFT_MAX))
            time_ms = cluster_time_ms - elapsed_ms - CLOCK_ROUNDING_MS
            return invalidator.invalidate(None if key == ALL_KEYS_SENTINEL else key, mark.moment.floor, time_ms)

        await gather(*(invalidate(key, mark) for key, mark in self._still_to_remove(marks)))
        if isinstance(entries, LiveCopy):
            for key in marks:
                entries.record_write(key)
        self._drop_marks(marks)

    def _still_to_remove(self, marks: dict[str, _Mark]) -> list[tuple[str, _Mark]]:
        """Return the marks that are still current, and whose entries no command has removed."""
        generation = get_generation(self._location)  # a write that failed on a former cluster left nothing stale here
        return [
            (key, mark)
            for key, mark in marks.items()
            if mark in (self._overflow_mark, self._marks_by_key.get(key))
            and mark.began.generation == generation
            and not (mark.is_removal and mark.outcome is Outcome.APPLIED)
        ]

    def _drop_marks(self, marks: dict[str, _Mark]) -> None:
        with self._lock:
            for key, mark in marks.items():
                if self._overflow_mark is mark:
                    self._overflow_mark = None
                elif self._marks_by_key.get(key) is mark:
                    del self._marks_by_key[key]
                    self._size_bytes -= _key_memory_bytes(key)

    def _retry_removals(self, entries: Callable[[], CacheHandle]) -> None:
        """Remove stale entries until none is left. This runs on a thread, because the location may not be open yet."""
        is_exiting = threading.Event()

        def try_before_exit() -> None:
            is_exiting.set()
            if self._location.is_open:
                self._try_to_remove_all(entries)
            if not self._is_empty:
                _log.warning("%s: the cache still holds stale values from before failed writes", self._location.setting)

        atexit.register(try_before_exit)
        backoff = Backoff(0.05, 0.25)
        while True:
            backoff.sleep_blocking()
            with self._lock:
                if self._is_empty or is_exiting.is_set():
                    self._is_retrying = False
                    break
            self._try_to_remove_all(entries)
        atexit.unregister(try_before_exit)

    def _try_to_remove_all(self, entries: Callable[[], CacheHandle]) -> None:
        count = 1  # one command finds out whether the cluster is back
        try:
            while not self._is_empty:
                with self._lock:
                    keys = list(islice(self._marks_by_key, count))
                self._location.loop.wait(self.remove, entries(), keys)
                count = BATCH_SIZE
        except (*TROUBLE, ClosedError) as error:
            _log.debug("%s: cannot remove the stale entries of %r yet: %s", self._location.setting, self._path, error)
        except (CopycatError, OSError) as error:  # such as a missing permission, which an operator may still grant
            if is_interruption(error):  # at exit, this runs on the main thread
                raise
            self._location.tell("the cache still holds stale values from before failed writes", error)


@contextmanager
def auxiliary_commands() -> Iterator[None]:
    """Convert a `CommandTimeoutError` in the block to an `IndeterminateError`.

    The first error refers to its command, and a caller could mistake that auxiliary command for the write.
    """
    try:
        yield
    except CommandTimeoutError as error:
        raise IndeterminateError(str(error)) from error


def _key_memory_bytes(key: str) -> int:
    return KEY_OVERHEAD_BYTES + len(key) * (1 if key.isascii() else 4)


_stale_keys_by_cache: Final[dict[tuple[object, str], StaleKeys]] = {}


def _reset_after_fork() -> None:
    """Reset all instances in a forked child: the parent removes its own stale entries, and may have held a lock."""
    for instance in _stale_keys_by_cache.values():
        instance.reset()


system.at_fork(after_in_child=_reset_after_fork)
