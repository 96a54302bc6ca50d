"""Django's cache, on a DistributedCache: when it is full, what was used longest ago makes room.

Numbers are kept as such, so that all processes count together. Everything else is pickled, which is Django's way: who
may write there can run code in the workers.

Each operation is written once, as something to await. Django's two methods for it wait, or await. Those that are used
most are one command, whose future is all that there is to wait for: a task would cost a tenth more.

A cache may forget anything at any time. So while the cluster is away, or has no room,
it has no entries, and takes none.
"""

import asyncio
import logging
import pickle
from asyncio import gather
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from typing import Any, Final, TypeVar

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from copycat.collections import DistributedCache, MapMirror
from copycat.django.apps import cache_location
from copycat.errors import (
    ApplicationError,
    ClosedError,
    CommandTimeoutError,
    CopycatError,
    NotYetSupportedError,
    TooLargeError,
)
from copycat.plugins import TROUBLE, Location
from copycat.util.tasks import TaskOwner
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

T = TypeVar("T")

Stored = int | bytes

PATH: Final = "django/cache"
FOR_EVER: Final = 1_500_000_000.0
"""Seconds, for an entry that had an end and shall have none: some fifty years."""
EVERYTHING: Final = ""
"""Stands for all keys, after `clear`. No key of Django is empty."""


class Cache(BaseCache):
    """A cache backend. OPTIONS are `OPEN`, arguments of `copycat.open`; `SOCKET_TIMEOUT`, the seconds that a request
    waits for a cluster which is away; `LIMIT`, the bytes that it may have on each member; `PATH`, for several caches in
    one place; and `LIVE_COPY`, whether each process reads from a copy of its own.
    """

    _forgiven: tuple[type[CopycatError], ...] = TROUBLE
    """The errors that are a miss."""
    _unkept: tuple[type[CopycatError], ...] = (TooLargeError, *TROUBLE)
    """The errors of a write that leave an entry out."""

    def __init__(self, location: Any, params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS") or {}
        self._location = cache_location("…", {**params, "LOCATION": location})
        self._path: str = options.get("PATH", PATH)
        self._limit: int | None = options.get("LIMIT")
        self._has_copy = bool(options.get("LIVE_COPY"))

    # -- how a process reaches it --------------------------------------------------------------------------------------

    def _entries(self) -> Any:
        """The handle, whose calls are awaited where it lives."""
        if self._limit is not None:
            self._location.once(_limit, self._path, self._limit)
        if self._has_copy:
            return self._location.once(LiveCopy, self._path)
        return self._location.handle(self._path, DistributedCache[str, Stored])

    def _look(self, keys: list[str]) -> dict[str, Stored] | None:
        """The values that this process has at hand; None: ask for them."""
        if self._has_copy:
            with suppress(*self._forgiven):
                found: dict[str, Stored] | None = self._entries().look(keys)
                return found
        return None

    def _found(self, key: str) -> Stored | None:
        found = self._look([key])
        return self._wait(None, self._get, key) if found is None else found.get(key)

    async def _afound(self, key: str) -> Stored | None:
        found = self._look([key])
        return await self._reach(None, self._get, key) if found is None else found.get(key)

    def _wait(self, missed: T, operation: Callable[..., Awaitable[Any]], *arguments: Any) -> T:
        """Return what comes of an operation; or `missed`, in trouble."""
        try:
            result: T = self._location.loop.wait(operation, self._entries(), *arguments)
        except self._forgiven as error:
            return self._miss(missed, error)
        return result

    async def _reach(self, missed: T, operation: Callable[..., Awaitable[Any]], *arguments: Any) -> T:
        try:
            entries = self._entries() if self._location.is_open else await asyncio.to_thread(self._entries)
            result: T = await self._location.loop.reach(operation, entries, *arguments)
        except self._forgiven as error:
            return self._miss(missed, error)
        return result

    def _miss(self, missed: T, error: Exception) -> T:
        self._location.tell("the cache has no entries, or takes none", error)
        return missed

    def _key(self, key: Any, version: int | None) -> str:
        made: str = self.make_and_validate_key(key, version=version)
        return made

    def _lifetime(self, timeout: Any) -> float | None:
        """Seconds; None: no limit. What has none left is not written."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else max(0.0, float(seconds))

    # -- operations ----------------------------------------------------------------------------------------------------

    async def _add(self, entries: Any, key: str, value: Stored, lifetime: float | None) -> bool:
        if lifetime == 0:
            return await entries.get(key) is None
        try:
            added: bool = await entries.put_if_absent(key, value, ttl=lifetime)
        except TooLargeError:
            return False
        return added

    def _set(self, entries: Any, key: str, value: Stored, lifetime: float | None) -> Awaitable[object]:
        writing: Awaitable[object] = entries.remove(key) if lifetime == 0 else entries.put(key, value, ttl=lifetime)
        return writing

    async def _set_many(self, entries: Any, values: dict[str, Stored], lifetime: float | None) -> list[str]:
        """Return the keys of those that could not be written."""

        failed: list[str] = []

        async def write(key: str, value: Stored) -> None:
            try:
                await self._set(entries, key, value, lifetime)
            except self._unkept as error:
                failed.extend(self._left_out([key], error))

        await gather(*(write(key, value) for key, value in values.items()))
        return failed

    def _left_out(self, keys: list[str], error: Exception) -> list[str]:
        """These could not be written. They are to be removed, as memcached does: the old values are gone, too."""
        return keys if isinstance(error, TooLargeError) else self._miss(keys, error)

    def _touch(self, entries: Any, key: str, lifetime: float | None) -> Awaitable[object]:
        if lifetime == 0:
            return self._delete(entries, key)
        touched: Awaitable[object] = entries.touch(key, ttl=FOR_EVER if lifetime is None else lifetime)
        return touched

    async def _incr(self, entries: Any, key: str, delta: int) -> int | None:
        try:
            number: int | None = await entries.add_if_present(key, delta)
        except NotYetSupportedError:  # one may go between these two
            number = None if await entries.get(key) is None else await entries.add(key, delta)
        except ApplicationError:
            raise ValueError(f"Key {key!r} has no whole number of 64 bits") from None
        return number

    def _get(self, entries: Any, key: str) -> Awaitable[Stored | None]:
        found: Awaitable[Stored | None] = entries.get(key)
        return found

    def _get_many(self, entries: Any, keys: list[str]) -> Awaitable[dict[str, Stored]]:
        found: Awaitable[dict[str, Stored]] = entries.get_many(keys)
        return found

    def _delete(self, entries: Any, key: str) -> Awaitable[object]:
        removed: Awaitable[object] = entries.remove(key)
        return removed

    async def _delete_many(self, entries: Any, keys: list[str]) -> None:
        await gather(*(entries.remove(key) for key in keys))

    async def _clear(self, entries: Any) -> None:
        await entries.clear()

    # -- Django's names for them, for those who wait, and for those who await ------------------------------------------

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return self._wait(False, self._add, self._key(key, version), stored(value), self._lifetime(timeout))

    async def aadd(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return await self._reach(False, self._add, self._key(key, version), stored(value), self._lifetime(timeout))

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return _loaded(self._found(self._key(key, version)), default)

    async def aget(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return _loaded(await self._afound(self._key(key, version)), default)

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        name = self._key(key, version)
        try:
            self._location.loop.wait(self._set, self._entries(), name, stored(value), self._lifetime(timeout))
        except self._unkept as error:
            self._wait(None, self._delete_many, self._left_out([name], error))

    async def aset(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        await self.aset_many({key: value}, timeout, version)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return bool(self._wait(False, self._touch, self._key(key, version), self._lifetime(timeout)))

    async def atouch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return bool(await self._reach(False, self._touch, self._key(key, version), self._lifetime(timeout)))

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return _counted(key, self._wait(None, self._incr, self._key(key, version), delta))

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return _counted(key, await self._reach(None, self._incr, self._key(key, version), delta))

    def delete(self, key: Any, version: int | None = None) -> bool:
        return bool(self._wait(False, self._delete, self._key(key, version)))

    async def adelete(self, key: Any, version: int | None = None) -> bool:
        return bool(await self._reach(False, self._delete, self._key(key, version)))

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._found(self._key(key, version)) is not None

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await self._afound(self._key(key, version)) is not None

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        found = self._look(list(names))
        return _named(names, self._wait({}, self._get_many, list(names)) if found is None else found)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        found = self._look(list(names))
        return _named(names, await self._reach({}, self._get_many, list(names)) if found is None else found)

    def set_many(self, data: dict[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> list[Any]:
        names = {self._key(key, version): key for key in data}
        values = {name: stored(data[key]) for name, key in names.items()}
        if failed := self._wait(list(names), self._set_many, values, self._lifetime(timeout)):
            self._wait(None, self._delete_many, failed)
        return [names[name] for name in failed]

    async def aset_many(
        self, data: dict[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        names = {self._key(key, version): key for key in data}
        values = {name: stored(data[key]) for name, key in names.items()}
        if failed := await self._reach(list(names), self._set_many, values, self._lifetime(timeout)):
            await self._reach(None, self._delete_many, failed)
        return [names[name] for name in failed]

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._wait(None, self._delete_many, [self._key(key, version) for key in keys])

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await self._reach(None, self._delete_many, [self._key(key, version) for key in keys])

    def clear(self) -> None:
        self._wait(None, self._clear)

    async def aclear(self) -> None:
        await self._reach(None, self._clear)


def _limit(location: Location, path: str, limit: int) -> bool:
    """Have a cache keep to its limit: once a process, because Django makes a cache for each thread. Without room on the
    disk, it has that limit later."""

    async def keep(entries: DistributedCache[str, Stored]) -> None:
        if (await entries.figures()).limit_bytes != limit:
            await entries.set_limit(limit)

    entries = location.handle(path, DistributedCache[str, Stored])
    with suppress(CommandTimeoutError):
        location.loop.start(keep, entries.with_timeout(None)).get(entries.default_timeout)
    return True


def stored(value: Any) -> Stored:
    """Encode a value as it is kept. Made by the thread that calls, for to pickle may ask a database."""
    if value.__class__ is int and -1 << 63 <= value < 1 << 63:  # with which a cluster counts
        return int(value)
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _counted(key: Any, number: int | None) -> int:
    if number is None:
        raise ValueError(f"Key {key!r} not found")
    return number


def _loaded(found: Stored | None, default: Any = None) -> Any:
    if found is None:
        return default
    return found if isinstance(found, int) else pickle.loads(found)


def _named(names: dict[str, Any], found: dict[str, Stored]) -> dict[Any, Any]:
    return {names[key]: _loaded(value) for key, value in found.items()}


# -- live copy ---------------------------------------------------------------------------------------------------------


class LiveCopy:
    """A copy of a cache in this process, for reads that ask no server. It has the calls of the handle on that cache.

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
        self._written: Counter[str] = Counter()  # those of them that are over
        self._is_catching_up = False
        entries = self._entries.with_timeout(None)  # a large copy takes long
        location.loop.tell(lambda: self._tasks.start(self._follow(entries)))

    @property
    def _entries(self) -> Any:
        """The handle as it is to be used now."""
        return self._location.handle(self._path, DistributedCache[str, Stored])

    async def _follow(self, entries: DistributedCache[str, Stored]) -> None:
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
        copy, newer = self._copy, self._newer
        if copy is None:
            return None
        if newer and (EVERYTHING in newer or any(key in newer for key in keys)):  # first: the copy only gets newer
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

    async def put(self, key: str, *arguments: Any, **options: Any) -> Any:
        return await self._write(key, self._entries.put(key, *arguments, **options))

    async def put_if_absent(self, key: str, *arguments: Any, **options: Any) -> Any:
        return await self._write(key, self._entries.put_if_absent(key, *arguments, **options))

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
        if not self._is_catching_up:
            self._is_catching_up = True
            self._tasks.start(self._catch_up())

    async def _catch_up(self) -> None:
        """Wait until the copy has what was written. If it cannot, the next write tries again."""
        try:
            while written := self._written.copy():
                if self._copy is not None:
                    await self._copy.reached()
                self._newer -= written
                self._written -= written
        except CopycatError as error:
            _log.info("what this process has written is read from the servers: %s", error)
        finally:
            self._is_catching_up = False
