"""The copy of a cache that each process keeps with `LIVE_COPY`."""

import logging
from collections import Counter
from collections.abc import Awaitable, Collection, Iterable
from typing import Any, Final, TypeVar

from copycat.collections import DistributedCache, MapMirror
from copycat.errors import ClosedError, CopycatError
from copycat.plugins import Location
from copycat.util.tasks import TaskOwner
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

T = TypeVar("T")

Stored = int | bytes
Entries = DistributedCache[str, Stored]

NEWER_KEYS_MAX: Final = 1000
"""The maximum number of written keys that a live copy tracks. With more, it answers no read until it has caught up."""
EVERYTHING: Final = ""
"""Stands for all keys, after `clear`. No key of Django is empty."""


class LiveCopy:
    """A local copy of a cache, which answers reads without a server. Its methods match those of the cache's handle.

    It is some milliseconds behind. So what this process has written is read from the servers until the copy has it: a
    view finds what it has just stored. So is everything until there is a copy: a large one takes seconds, and the first
    request does not wait for it.

    Any thread may `look`; everything else is awaited on the loop of the Copycat.
    """

    def __init__(self, location: Location, path: str) -> None:
        self._location = location
        self._path = path
        self._tasks = TaskOwner("live copy")
        self._copy: MapMirror[str, Any] | None = None  # once it is there, until the process ends
        self._newer: Counter[str] = Counter()  # keys by how many writes the copy may lack
        self._written: Counter[str] = Counter()  # those of them that are over, and that `_catch_up` has not taken
        self._is_catching_up = False
        entries = self._entries.with_timeout(None)  # a large copy takes long
        location.loop.tell(lambda: self._tasks.start(self._follow(entries)))

    @property
    def _entries(self) -> Any:
        """The handle as it is to be used now."""
        return self._location.handle(self._path, Entries)

    async def _follow(self, entries: Entries) -> None:
        """Begin the copy, as soon as every member runs a release that allows for one."""
        pauses = Backoff(60.0)  # a member may be too old for a copy, and is being upgraded
        while True:
            copy = entries.mirror()
            try:
                await copy.__aenter__()
                break
            except ClosedError:
                return
            except CopycatError as error:
                _log.info("a live copy of the cache is tried again in a minute: %s", error)
                await pauses.pause()
        self._newer[EVERYTHING] += 1  # until it has what was written before
        self._copy = copy
        self._settle(EVERYTHING)

    def look(self, keys: Collection[str]) -> dict[str, Any] | None:
        """The values of those keys that have one; None: ask for them."""
        copy = self._copy
        newer = self._newer
        if copy is None:
            return None
        # Before the copy is read, which only gets newer. EVERYTHING comes last, because it may replace the keys.
        if newer and (any(key in newer for key in keys) or EVERYTHING in newer):
            return None
        try:
            return {key: value for key in keys if (value := copy.get(key)) is not None}
        except CopycatError:  # the servers say why
            return None

    def get(self, key: str) -> Awaitable[Any]:
        found: Awaitable[Any] = self._entries.get(key)
        return found

    def get_many(self, keys: Iterable[str]) -> Awaitable[Any]:
        found: Awaitable[Any] = self._entries.get_many(keys)
        return found

    def keys(self, prefix: str) -> Any:
        return self._entries.keys(prefix)

    def ttl(self, key: str) -> Any:
        return self._entries.ttl(key)

    def figures(self) -> Any:
        return self._entries.figures()

    async def put(self, key: str, *arguments: Any, **options: Any) -> Any:
        return await self._write(key, self._entries.put(key, *arguments, **options))

    async def insert(self, key: str, *arguments: Any, **options: Any) -> Any:
        return await self._write(key, self._entries.insert(key, *arguments, **options))

    async def replace(self, key: str, *arguments: Any, **options: Any) -> Any:
        return await self._write(key, self._entries.replace(key, *arguments, **options))

    async def add(self, key: str, *arguments: Any) -> Any:
        return await self._write(key, self._entries.add(key, *arguments))

    async def add_if_present(self, key: str, *arguments: Any) -> Any:
        return await self._write(key, self._entries.add_if_present(key, *arguments))

    async def touch(self, key: str, **options: Any) -> Any:
        return await self._entries.touch(key, **options)

    async def remove(self, key: str) -> Any:
        return await self._write(key, self._entries.remove(key))

    async def clear(self) -> None:
        await self._write(EVERYTHING, self._entries.clear())

    async def _write(self, key: str, writing: Awaitable[T]) -> T:
        self._newer[key] += 1
        try:
            return await writing
        finally:
            self._settle(key)

    def _settle(self, key: str) -> None:
        """A write is over: read it from the copy, once that has it."""
        self._written[key] += 1
        if len(self._written) > NEWER_KEYS_MAX:  # in an outage the copy does not catch up, and keys would pile up
            self._newer[EVERYTHING] += 1
            self._newer -= self._written
            self._written = Counter([EVERYTHING])
        if not self._is_catching_up:
            self._is_catching_up = True
            self._tasks.start(self._catch_up())

    async def _catch_up(self) -> None:
        """Wait until the copy has what was written. If it cannot, the next write tries again."""
        written: Counter[str] = Counter()
        try:
            while written := self._written:
                self._written = Counter()
                if self._copy is not None:
                    await self._copy.reached()
                self._newer -= written
        except CopycatError as error:
            self._written += written
            _log.info("what this process has written is read from the servers: %s", error)
        finally:
            self._is_catching_up = False
