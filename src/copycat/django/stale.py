"""Keys whose entries are stale, because a write of this process could not replace them.

`cache.set` does not raise in an outage, so the old value would be served again when the cluster is back. The process
therefore remembers the key, reads it as a miss, and removes the entry as soon as it can.

A removal must never delete a later write. Two rules ensure that. A write waits until its key is no longer stale. And
`remove` chooses its keys and submits their commands in one step of the event loop, so the session orders each removal
before any write that finds the key removed.
"""

import atexit
import logging
import os
import threading
from asyncio import gather
from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Any, Final

from copycat.errors import ClosedError, CopycatError
from copycat.plugins import TROUBLE, Location
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

BATCH_SIZE: Final = 500
"""The commands that a bulk call has in flight: a few milliseconds of work for a server."""
MEMORY_BYTES_MAX: Final = 4 << 20
"""The memory for the stale keys of one cache, enough for about 25,000 short keys. Beyond it, every key is stale."""
OVERHEAD_BYTES: Final = 128
"""The memory that each key needs in addition to its characters."""


class StaleKeys:
    """The stale keys of one cache in this process. Any thread may use it; `remove` is awaited on the event loop."""

    def __init__(self, location: Location, path: str) -> None:
        self._location = location
        self._path = path
        self.reset()

    def reset(self) -> None:
        """Forget all keys, and the thread that removes their entries."""
        self._lock = threading.Lock()
        # A removal compares these marks to notice that another write has failed while it was in flight.
        self._marks: dict[str, object] = {}
        self._overflow_mark: object | None = None
        self._size_bytes = 0
        self._is_retrying = False

    @staticmethod
    def of(location: Location, path: str) -> "StaleKeys":
        """Return the instance that all threads share. Unlike `Location.once`, this needs no open location."""
        key = location.identity, path
        return _instances.get(key) or _instances.setdefault(key, StaleKeys(location, path))

    def __contains__(self, key: str) -> bool:
        return key in self._marks or self._overflow_mark is not None  # `add` sets the mark before it drops the keys

    def has_any(self, keys: Iterable[str]) -> bool:
        """Whether one of these keys is stale."""
        return not self._is_empty and any(key in self for key in keys)

    def snapshot(self) -> list[str]:
        """Return the keys for which `remove` leaves nothing stale. After an overflow, any key does that."""
        with self._lock:
            return list(self._marks) if self._overflow_mark is None else [""]

    @property
    def _is_empty(self) -> bool:
        return not self._marks and self._overflow_mark is None

    def add(self, keys: Iterable[str], entries: Callable[[], Any]) -> None:
        """Mark keys as stale, and remove their entries in the background.

        Args: keys: The keys, as they are stored.

        Args:
            entries: Returns the handle on the cache, and opens the location if necessary.
        """
        mark = object()
        with self._lock:
            for key in keys:
                if self._overflow_mark is not None or self._size_bytes > MEMORY_BYTES_MAX:
                    self._overflow_mark = mark
                    self._marks = {}
                    self._size_bytes = 0
                    break
                if key not in self._marks:
                    self._size_bytes += _size_of(key)
                self._marks[key] = mark
            is_first = not self._is_retrying
            self._is_retrying = True
        if is_first:
            try:
                threading.Thread(target=self._retry, args=(entries,), name="copycat-stale-keys", daemon=True).start()
            except RuntimeError:  # the interpreter is shutting down, or has no more threads
                self._is_retrying = False

    async def remove(self, entries: Any, keys: Collection[str]) -> None:
        """Remove the entries of those keys that are stale. After an overflow, clear the cache.

        Raises:
            CopycatError: The cluster is unreachable or refuses. The keys that were not removed stay stale.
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
                marks = {key: self._marks[key] for key in batch if key in self._marks}
            await gather(*map(entries.remove, marks))
            with self._lock:
                for key, mark in marks.items():
                    if self._marks.get(key) is mark:
                        del self._marks[key]
                        self._size_bytes -= _size_of(key)

    def _retry(self, entries: Callable[[], Any]) -> None:
        """Remove stale entries until none is left. This runs on a thread, because the location may not be open yet."""
        is_exiting = threading.Event()

        def try_before_exit() -> None:
            is_exiting.set()
            if self._location.is_open:
                self._try_to_remove_all(entries)
            if not self._is_empty:
                _log.warning("%s: the cache keeps old values that could not be replaced", self._location.setting)

        atexit.register(try_before_exit)
        pauses = Backoff(0.05, 0.25)
        while True:
            pauses.block()
            with self._lock:
                if self._is_empty or is_exiting.is_set():
                    self._is_retrying = False
                    break
            self._try_to_remove_all(entries)
        atexit.unregister(try_before_exit)

    def _try_to_remove_all(self, entries: Callable[[], Any]) -> None:
        count = 1  # one command finds out whether the cluster is back
        try:
            while not self._is_empty:
                with self._lock:
                    keys = list(islice(self._marks, count))
                self._location.loop.wait(self.remove, entries(), keys)
                count = BATCH_SIZE
        except (*TROUBLE, ClosedError) as error:
            _log.debug("%s: stale entries of %r stay: %s", self._location.setting, self._path, error)
        except (CopycatError, OSError) as error:  # such as a missing right, which an operator may still grant
            self._location.tell("the cache keeps old values that could not be replaced", error)


def _size_of(key: str) -> int:
    return OVERHEAD_BYTES + len(key) * (1 if key.isascii() else 4)


_instances: Final[dict[tuple[object, str], StaleKeys]] = {}


def _reset_after_fork() -> None:
    """The parent removes its own stale entries, and one of its threads may have held a lock."""
    for instance in _instances.values():
        instance.reset()


os.register_at_fork(after_in_child=_reset_after_fork)
