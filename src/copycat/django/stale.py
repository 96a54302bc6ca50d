"""Tracks the cache keys whose entries are stale because a write from this process failed.

`cache.set` does not raise during an outage, so the old value would be served again when the cluster is back. The
process therefore remembers the key, treats reads of it as misses, and removes the entry as soon as it can.

A removal must never delete a later write. Two rules ensure that. First, a write waits until its key is no longer stale.
Second, `remove` chooses its keys and submits their commands in one event-loop step, so the session orders each removal
before any write that sees the key as no longer stale.
"""

import atexit
import logging
import threading
from asyncio import gather
from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Final

from copycat.django.live_copy import CacheHandle
from copycat.errors import ClosedError, CopycatError
from copycat.plugins import TROUBLE, Location
from copycat.util import system
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

BATCH_SIZE: Final = 500
"""The maximum number of commands that a bulk call has in flight: a few milliseconds of work for a server."""
MEMORY_BYTES_MAX: Final = 4 << 20
"""The memory limit for one cache's stale keys, about 25,000 short keys. Beyond it, all keys count as stale."""
KEY_OVERHEAD_BYTES: Final = 128
"""The memory that each key needs in addition to its characters."""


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
        self._lock = threading.Lock()
        # A removal compares these marks to notice that another write has failed while it was in flight.
        self._marks_by_key: dict[str, object] = {}
        self._overflow_mark: object | None = None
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

    def add(self, keys: Iterable[str], entries: Callable[[], CacheHandle]) -> None:
        """Mark keys as stale, and remove their entries in the background.

        Args:
            keys: The keys in their stored form.
            entries: Returns the handle of the cache, and opens the location if necessary.
        """
        mark = object()
        with self._lock:
            for key in keys:
                if self._overflow_mark is not None or self._size_bytes > MEMORY_BYTES_MAX:
                    self._overflow_mark = mark
                    self._marks_by_key = {}
                    self._size_bytes = 0
                    break
                if key not in self._marks_by_key:
                    self._size_bytes += _key_memory_bytes(key)
                self._marks_by_key[key] = mark
            is_first = not self._is_retrying
            self._is_retrying = True
        if is_first:
            try:
                threading.Thread(
                    target=self._retry_removals, args=(entries,), name="copycat-stale-keys", daemon=True
                ).start()
            except RuntimeError:  # the interpreter is shutting down, or has no more threads
                self._is_retrying = False

    async def remove(self, entries: CacheHandle, keys: Collection[str]) -> None:
        """Remove the stale entries among `keys`. If there were too many stale keys to track, clear the whole cache.

        Raises:
            CopycatError: If the cluster is unreachable or refuses. The keys that were not removed stay stale.
        """
        if (overflow_mark := self._overflow_mark) is not None:
            await entries.clear()
            _log.warning("%s: the cache was cleared, because too many writes had failed", self._location.setting)
            with self._lock:
                if self._overflow_mark is overflow_mark:
                    self._overflow_mark = None
        rest = iter(keys)
        while batch := list(islice(rest, BATCH_SIZE)):
            with self._lock:
                marks = {key: self._marks_by_key[key] for key in batch if key in self._marks_by_key}
            await gather(*map(entries.remove, marks))
            with self._lock:
                for key, mark in marks.items():
                    if self._marks_by_key.get(key) is mark:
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
            self._location.tell("the cache still holds stale values from before failed writes", error)


def _key_memory_bytes(key: str) -> int:
    return KEY_OVERHEAD_BYTES + len(key) * (1 if key.isascii() else 4)


_stale_keys_by_cache: Final[dict[tuple[object, str], StaleKeys]] = {}


def _reset_after_fork() -> None:
    """Reset all instances in a forked child: the parent removes its own stale entries, and may have held a lock."""
    for instance in _stale_keys_by_cache.values():
        instance.reset()


system.at_fork(after_in_child=_reset_after_fork)
