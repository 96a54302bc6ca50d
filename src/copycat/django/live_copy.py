"""The local copy of the cache that each process keeps if the option `LIVE_COPY` is set."""

import logging
from collections import Counter
from collections.abc import Awaitable, Collection, Iterable
from typing import Final, TypeVar

from copycat.collections import CacheFigures, DistributedCache, Listing, MapMirror
from copycat.errors import ClosedError, CopycatError
from copycat.plugins import Location
from copycat.util.tasks import TaskOwner
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

T = TypeVar("T")

StoredValue = int | bytes
CacheEntries = DistributedCache[str, StoredValue]

UNSYNCED_KEYS_MAX: Final = 1000
"""The maximum number of recently written keys that are tracked until the local copy of the cache includes them.

Beyond this number, all reads go to the cluster until the local copy has caught up.
"""
ALL_KEYS_SENTINEL: Final = ""
"""A sentinel that marks all keys as written, for example after `clear`. No Django cache key is empty."""


class LiveCopy:
    """A local copy of a cache that serves reads without contacting a server. It has the methods of the cache's handle.

    The copy lags by a few milliseconds. Keys that this process has written are therefore read from the servers until
    the copy has caught up, so that a view reads its own writes. All keys are read from the servers until the copy is
    loaded, because loading a large cache takes seconds, and the first request should not wait.

    Any thread may call `read_local`. All other methods must be awaited on Copycat's event loop.
    """

    def __init__(self, location: Location, path: str) -> None:
        self._location = location
        self._path = path
        self._tasks = TaskOwner("live copy")
        self._mirror: MapMirror[str, StoredValue] | None = None  # set once it is loaded, and never closed
        self._unsynced_writes: Counter[str] = Counter()  # for each key, the number of writes that the copy may lack
        # The unsynced writes that have finished, and that `_catch_up` is not yet waiting for.
        self._finished_writes: Counter[str] = Counter()
        self._is_catching_up = False
        entries = self.handle.with_timeout(None)  # loading a large cache takes a long time
        location.loop.tell(lambda: self._tasks.start(self._start_mirror(entries)))

    @property
    def handle(self) -> CacheEntries:
        """The current handle of the distributed cache."""
        return self._location.handle(self._path, CacheEntries)

    async def _start_mirror(self, entries: CacheEntries) -> None:
        """Load the local copy, and retry every minute until all members run a release that supports mirrors."""
        backoff = Backoff(60.0)
        while True:
            copy = entries.mirror()
            try:
                await copy.__aenter__()
                break
            except ClosedError:
                return
            except CopycatError as error:
                _log.info("cannot load the live copy of the cache, retrying in a minute: %s", error)
                await backoff.pause()
        self._unsynced_writes[ALL_KEYS_SENTINEL] += 1  # bypass the copy until it contains the writes made so far
        self._mirror = copy
        self._on_write_finished(ALL_KEYS_SENTINEL)

    def read_local(self, keys: Collection[str]) -> dict[str, StoredValue] | None:
        """Return the locally cached values of `keys`, omitting absent keys, or None if the cluster must be queried."""
        copy = self._mirror
        newer = self._unsynced_writes
        if copy is None:
            return None
        # Check for unsynced writes before reading the copy, which can only become newer. Check ALL_KEYS_SENTINEL last,
        # because another thread may replace the individual keys with it.
        if newer and (any(key in newer for key in keys) or ALL_KEYS_SENTINEL in newer):
            return None
        try:
            return {key: value for key in keys if (value := copy.get(key)) is not None}
        except CopycatError:  # fall back to the servers, which report the cause
            return None

    def get(self, key: str) -> Awaitable[StoredValue | None]:
        return self.handle.get(key)

    def get_many(self, keys: Iterable[str]) -> Awaitable[dict[str, StoredValue]]:
        return self.handle.get_many(keys)

    def keys(self, prefix: str) -> Listing[str]:
        return self.handle.keys(prefix)

    def ttl(self, key: str) -> Awaitable[float | None]:
        return self.handle.ttl(key)

    def figures(self) -> Awaitable[CacheFigures]:
        return self.handle.figures()

    async def put(self, key: str, value: StoredValue, *, ttl: float | None = None) -> bool:
        return await self._track_write(key, self.handle.put(key, value, ttl=ttl))

    async def insert(self, key: str, value: StoredValue, *, ttl: float | None = None) -> bool:
        return await self._track_write(key, self.handle.insert(key, value, ttl=ttl))

    async def replace(self, key: str, value: StoredValue, *, ttl: float | None, keep_ttl: bool) -> bool:
        return await self._track_write(key, self.handle.replace(key, value, ttl=ttl, keep_ttl=keep_ttl))

    async def add(self, key: str, number: int) -> int:
        return await self._track_write(key, self.handle.add(key, number))

    async def add_if_present(self, key: str, number: int) -> int | None:
        return await self._track_write(key, self.handle.add_if_present(key, number))

    async def touch(self, key: str, *, ttl: float | None = None) -> bool:
        return await self.handle.touch(key, ttl=ttl)

    async def remove(self, key: str) -> bool:
        return await self._track_write(key, self.handle.remove(key))

    async def clear(self) -> None:
        await self._track_write(ALL_KEYS_SENTINEL, self.handle.clear())

    def record_write(self, key: str) -> None:
        """Record a finished write that bypassed this object, so that reads of `key` do not use an older copy."""
        self._unsynced_writes[key] += 1
        self._on_write_finished(key)

    async def _track_write(self, key: str, writing: Awaitable[T]) -> T:
        self._unsynced_writes[key] += 1
        try:
            return await writing
        finally:
            self._on_write_finished(key)

    def _on_write_finished(self, key: str) -> None:
        """Record that a write to `key` has finished, and start waiting for the local copy to include it."""
        self._finished_writes[key] += 1
        # During an outage the copy does not catch up, so the keys would accumulate without this limit.
        if len(self._finished_writes) > UNSYNCED_KEYS_MAX:
            self._unsynced_writes[ALL_KEYS_SENTINEL] += 1
            self._unsynced_writes -= self._finished_writes
            self._finished_writes = Counter([ALL_KEYS_SENTINEL])
        if not self._is_catching_up:
            self._is_catching_up = True
            self._tasks.start(self._catch_up())

    async def _catch_up(self) -> None:
        """Wait until the local copy includes the finished writes. After an error, the next write tries again."""
        written: Counter[str] = Counter()
        try:
            while written := self._finished_writes:
                self._finished_writes = Counter()
                if self._mirror is not None:
                    await self._mirror.reached()
                self._unsynced_writes -= written
        except CopycatError as error:
            self._finished_writes += written
            _log.info("the live copy cannot catch up, so recently written keys are read from the servers: %s", error)
        finally:
            self._is_catching_up = False


CacheHandle = CacheEntries | LiveCopy
"""The object on which cache operations run: the asynchronous handle of the cache, or the live copy that wraps it."""
