"""Django's cache, on a DistributedCache: when it is full, what was used longest ago makes room.

Numbers are kept as such, so that all processes count together. Everything else is pickled, which is Django's way: who
may write there can run code in the workers.

Each operation is written once, as something to await. Django's two methods for it wait, or await. Those that are used
most are one command, whose future is all that there is to wait for: a task would cost a tenth more.

A cache may forget anything at any time. So while the cluster is away, or has no room,
it has no entries, and takes none.

A large value is several entries, its `Parts`, and under its key stands their name. Parts that a small value has
replaced stay until they expire or make room, because a write does not tell what was there.
"""

import asyncio
import logging
import pickle
import re
import threading
import time
from asyncio import gather
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any, Final, Self, TypeVar
from uuid import uuid4

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from copycat import PersistenceMode
from copycat.blocking import DistributedMap
from copycat.collections import DistributedCache, MapMirror
from copycat.django.apps import cache_location
from copycat.errors import (
    ApplicationError,
    ClosedError,
    CommandTimeoutError,
    ConfigurationError,
    CopycatError,
    IndeterminateError,
    LockLostError,
    LockTimeoutError,
    NotYetSupportedError,
    TooLargeError,
)
from copycat.plugins import FOR_EVER, TROUBLE, Location, Parts, get_all
from copycat.util.tasks import TaskOwner
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

T = TypeVar("T")

Stored = int | bytes
Entries = DistributedCache[str, Stored]

PATH: Final = "django/cache"
NONE: Final[Any] = None
"""A miss, where the type of a hit is another."""
WHOLE_BYTES: Final = (1 << 20) - (8 << 10)
"""The largest value that is one entry: a command has room for its key, too."""
IN_PARTS: Final = pickle.dumps(None, 5) + b"!"
"""What stands before the name of a value in parts. Workers of earlier releases read None."""
REMOVED_AT_ONCE: Final = 500
"""Keys that match a pattern: a few milliseconds of work for a server."""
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
    _has_parts = True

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
        return self._location.handle(self._path, Entries)

    def _look(self, keys: list[str]) -> dict[str, Stored] | None:
        """The values that this process has at hand; None: ask for them."""
        if self._has_copy:
            with suppress(*self._forgiven):
                found: dict[str, Stored] | None = self._entries().look(keys)
                return found
        return None

    def _found(self, key: str) -> Stored | None:
        found = self._look([key])
        value = self._wait(NONE, self._get, key, is_plain=True) if found is None else found.get(key)
        return self._wait(NONE, self._joined, key, value) if _name_in(value) else value

    async def _afound(self, key: str) -> Stored | None:
        found = self._look([key])
        value = await self._reach(NONE, self._get, key) if found is None else found.get(key)
        return await self._reach(NONE, self._joined, key, value) if _name_in(value) else value

    def _wait(self, missed: T, operation: Callable[..., Awaitable[Any]], *arguments: Any, is_plain: bool = False) -> T:
        """Return what comes of an operation; or `missed`, in trouble."""
        try:
            result: T = self._way(is_plain)(operation, self._entries(), *arguments)
        except self._forgiven as error:
            return self._miss(missed, error)
        return result

    def _way(self, is_plain: bool) -> Callable[..., Any]:
        """Choose how to wait for an operation. is_plain: it makes one call at a time, as this thread can by itself."""
        loop = self._location.loop
        return loop.call if is_plain and not self._has_copy else loop.wait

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
            if self._is_large(value):
                return await self._split(entries, entries.put_if_absent, key, value, lifetime)
            added: bool = await entries.put_if_absent(key, value, ttl=lifetime)
        except TooLargeError:
            return False
        return added

    def _set(self, entries: Any, key: str, value: Stored, lifetime: float | None) -> Awaitable[object]:
        if lifetime == 0:
            return self._delete(entries, key)
        if self._is_large(value):
            return self._replace(entries, key, partial(self._split, entries, entries.put, key, value, lifetime))
        writing: Awaitable[object] = entries.put(key, value, ttl=lifetime)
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

    async def _touch(self, entries: Any, key: str, lifetime: float | None) -> object:
        if lifetime == 0:
            return await self._delete(entries, key)
        value, touched = await gather(entries.get(key), entries.touch(key, ttl=lifetime or FOR_EVER))
        if name := _name_in(value):
            await self._parts(entries).keep(name, lifetime)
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

    def _delete(self, entries: Any, key: str) -> Awaitable[object]:
        remove: Callable[[], Awaitable[object]] = partial(entries.remove, key)
        return self._replace(entries, key, remove) if self._has_parts else remove()

    async def _delete_many(self, entries: Any, keys: list[str]) -> None:
        await gather(*(self._delete(entries, key) for key in keys))

    async def _keys(self, entries: Any, pattern: str) -> list[str]:
        beginning, matches = _glob(pattern)
        return [key async for key in entries.keys(beginning) if matches(key) and not Parts.name_of(key)]

    async def _delete_matching(self, entries: Any, pattern: str) -> int:
        keys = await self._keys(entries, pattern)
        for first in range(0, len(keys), REMOVED_AT_ONCE):
            await self._delete_many(entries, keys[first : first + REMOVED_AT_ONCE])
        return len(keys)

    async def _ttl(self, entries: Any, key: str) -> float | None:
        seconds: float | None = await entries.ttl(key)
        return None if seconds is None or seconds > FOR_EVER / 2 else seconds

    async def _persist(self, entries: Any, key: str) -> object:
        return await self._ttl(entries, key) and await self._touch(entries, key, None)

    async def _clear(self, entries: Any) -> None:
        await entries.clear()

    # -- large values --------------------------------------------------------------------------------------------------

    def _is_large(self, value: Stored) -> bool:
        return isinstance(value, bytes) and len(value) > WHOLE_BYTES and self._has_parts

    def _parts(self, entries: Any) -> Parts:
        return Parts(self._location.loop, entries)

    async def _split(self, entries: Any, put: Any, key: str, value: Any, lifetime: float | None) -> bool:
        """Write the parts of a value, and have `put` write their name."""
        if len(value) > (await entries.figures()).limit_bytes * 0.99:  # parts cost a little more than their bytes
            raise TooLargeError("it would push out all other entries, and then itself")
        kept: bool = await self._parts(entries).write(
            value, lambda name: put(key, IN_PARTS + name.encode(), ttl=lifetime), ttl=lifetime
        )
        return kept

    async def _replace(self, entries: Any, key: str, write: Callable[[], Awaitable[T]]) -> T:
        """Write or remove an entry, and remove the parts of what it was."""
        old, result = await gather(entries.get(key), write())
        if name := _name_in(old):
            await self._parts(entries).remove(name)
        return result

    async def _joined(self, entries: Any, key: str, value: Stored) -> Any:
        """Return a value that was found, or the large one for which it stands; None if that lacks a part."""
        if (name := _name_in(value)) is None:
            return value
        data = self._copied(name) or await self._parts(entries).read(name)
        if data is None and await entries.get(key) == value:  # a part has made room: `add` must find no entry either
            await self._delete(entries, key)
        return data

    async def _join(self, entries: Any, found: dict[str, Stored]) -> dict[str, Stored]:
        joined = {key: await self._joined(entries, key, value) for key, value in found.items()}
        return {key: value for key, value in joined.items() if value is not None}

    def _copied(self, name: str) -> bytes | None:
        """A large value, if this process has all its parts at hand."""
        keys = Parts.keys_of(name)
        parts: Any = self._look(keys) or {}
        return b"".join(parts.values()) if len(parts) == len(keys) else None

    # -- Django's names for them, for those who wait, and for those who await ------------------------------------------

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name, data = self._key(key, version), stored(value)
        return self._wait(False, self._add, name, data, self._lifetime(timeout), is_plain=not self._is_large(data))

    async def aadd(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return await self._reach(False, self._add, self._key(key, version), stored(value), self._lifetime(timeout))

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return _loaded(self._found(self._key(key, version)), default)

    async def aget(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return _loaded(await self._afound(self._key(key, version)), default)

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        name, data, lifetime = self._key(key, version), stored(value), self._lifetime(timeout)
        try:
            self._way(lifetime != 0 and not self._is_large(data))(self._set, self._entries(), name, data, lifetime)
        except self._unkept as error:
            self._wait(None, self._delete_many, self._left_out([name], error))

    async def aset(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        await self.aset_many({key: value}, timeout, version)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return bool(self._wait(False, self._touch, self._key(key, version), self._lifetime(timeout)))

    async def atouch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return bool(await self._reach(False, self._touch, self._key(key, version), self._lifetime(timeout)))

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return _counted(key, self._wait(None, self._incr, self._key(key, version), delta, is_plain=True))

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
        found: Any = self._look(list(names))
        if found is None:
            found = self._wait({}, get_all, list(names), is_plain=True)
        return _named(names, self._wait({}, self._join, found) if any(map(_name_in, found.values())) else found)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        found: Any = self._look(list(names))
        if found is None:
            found = await self._reach({}, get_all, list(names))
        return _named(names, await self._reach({}, self._join, found) if any(map(_name_in, found.values())) else found)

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

    # -- what django-redis adds ----------------------------------------------------------------------------------------

    def keys(self, search: str, version: int | None = None) -> list[str]:
        """The keys that match a pattern with `*`, `?` and `[a-c]`, in which a backslash takes away their meaning."""
        beginning = self.make_key("", version)
        found: list[str] = self._wait([], self._keys, self._pattern(search, version, None))
        return [key.removeprefix(beginning) for key in found]

    def iter_keys(self, search: str, itersize: int | None = None, version: int | None = None) -> Iterator[str]:
        """Iterate over `keys`. The servers choose how many travel at once, whatever `itersize` says."""
        return iter(self.keys(search, version))

    def delete_pattern(
        self, pattern: str, version: int | None = None, prefix: str | None = None, itersize: int | None = None
    ) -> int:
        """Delete the keys that match, as for `iter_keys`, and return how many. prefix: in the place of `KEY_PREFIX`."""
        return self._wait(0, self._delete_matching, self._pattern(pattern, version, prefix))

    def _pattern(self, pattern: str, version: int | None, prefix: str | None) -> str:
        escaped = re.sub(r"[*?[\\]", r"\\\g<0>", self.key_prefix if prefix is None else prefix)
        made: str = self.key_func(pattern, escaped, self.version if version is None else version)
        return made

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """The seconds until an entry expires; 0 if there is none; None if it never does."""
        seconds: float | None = self._wait(0, self._ttl, self._key(key, version), is_plain=True)
        return None if seconds is None else round(seconds)

    def expire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """The same as `touch`."""
        return self.touch(key, timeout, version)

    def persist(self, key: Any, version: int | None = None) -> bool:
        """Have an entry never expire. The result is whether it was to."""
        return bool(self._wait(False, self._persist, self._key(key, version)))

    def lock(self, key: Any, version: int | None = None, **options: Any) -> "CacheLock":
        """A lock among all processes, which takes the options of `CacheLock`. It is no entry: a cache that is full or
        cleared does not free it."""
        return CacheLock(self._location, f"{self._path}/locks", self._key(key, version), **options)


def _limit(location: Location, path: str, limit: int) -> bool:
    """Have a cache keep to its limit: once a process, because Django makes a cache for each thread. Without room on the
    disk, it has that limit later."""

    async def keep(entries: Entries) -> None:
        if (await entries.figures()).limit_bytes != limit:
            await entries.set_limit(limit)

    entries = location.handle(path, Entries)
    with suppress(CommandTimeoutError):
        location.loop.start(keep, entries.with_timeout(None)).get(entries.default_timeout)
    return True


def stored(value: Any) -> Stored:
    """Encode a value as it is kept. Made by the thread that calls, for to pickle may ask a database."""
    if value.__class__ is int and -1 << 63 <= value < 1 << 63:  # with which a cluster counts
        return int(value)
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _name_in(value: Stored | None) -> str | None:
    """The name of the parts for which this value stands, if it does."""
    return value[len(IN_PARTS) :].decode() if isinstance(value, bytes) and value.startswith(IN_PARTS) else None


def _glob(pattern: str) -> tuple[str, Callable[[str], object]]:
    """Read a pattern as Redis does. Returns what each key that matches begins with, and a test of keys."""
    beginning, expression, is_plain = "", "", True
    for sign in re.findall(r"\\.|\[(?:\\.|[^]])+]|.", pattern, re.DOTALL):
        if sign in "*?":
            expression, is_plain = expression + (".*" if sign == "*" else "."), False
        elif sign[0] == "[" and sign[-1] == "]":
            ranges = re.findall(r"\\?(.)(?:-(.))?", sign[1:-1].removeprefix("^"), re.DOTALL)
            among = "".join("-".join(map(re.escape, sorted(low + high))) for low, high in ranges)
            expression, is_plain = expression + (f"[{'^' * (sign[1] == '^')}{among}]" if among else "."), False
        else:
            expression += re.escape(sign[-1])
            beginning += sign[-1] * is_plain
    return beginning, re.compile(expression, re.DOTALL).fullmatch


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


# -- locks -------------------------------------------------------------------------------------------------------------


class CacheLock:
    """The lock that `cache.lock` gives, with the calls of redis-py's: an entry of a map that has its holder's token.

    timeout: seconds after which it is free again; None: when it is released, or its process ends. blocking: whether to
    wait for it; blocking_timeout: for how many seconds, None: no limit; sleep: seconds between two tries. thread_local:
    whether only the thread that acquired it can release it.

    Calls raise CopycatError while the cluster is away, and `acquire` does while it has no room.
    """

    def __init__(
        self,
        location: Location,
        path: str,
        name: str,
        *,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
    ) -> None:
        self._location = location
        self._path = path
        self.name = name
        self.timeout = _checked("timeout", timeout) or None
        self.sleep = _checked("sleep", sleep)
        self.blocking = blocking
        self.blocking_timeout = _checked("blocking_timeout", blocking_timeout)
        self.local: Any = threading.local() if thread_local else SimpleNamespace()  # has `token` and `until` when held

    @property
    def _locks(self) -> DistributedMap[str, str]:
        return self._location.handle(self._path, DistributedMap[str, str])

    def __enter__(self) -> Self:
        """Acquire it. Raises LockTimeoutError."""
        if not self.acquire():
            raise LockTimeoutError(f"the lock {self.name!r} has another holder")
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: str | None = None,
    ) -> bool:
        """Take the lock, and return whether that succeeded in time. token: for `do_release` in another process."""
        pause = self.sleep if sleep is None else _checked("sleep", sleep)
        seconds = self.blocking_timeout if blocking_timeout is None else _checked("blocking_timeout", blocking_timeout)
        if not (self.blocking if blocking is None else blocking):
            seconds = 0
        until, token = inf if seconds is None else time.monotonic() + seconds, token or uuid4().hex
        while not self._take(token):
            while True:  # to look costs no write
                if (rest := until - time.monotonic()) <= 0:
                    return False
                time.sleep(min(pause, rest))
                if not self.locked():
                    break
        return True

    def _take(self, token: str) -> bool:
        locks, began = self._locks, time.monotonic()
        mode = PersistenceMode.EPHEMERAL if self.timeout is None else PersistenceMode.PERSISTENT
        try:
            if not locks.insert(self.name, token, ttl=self.timeout, mode=mode):
                return False
        except IndeterminateError:
            locks.start.remove(self.name, token, timeout=None)  # or it would be held by no one
            raise
        self.local.token, self.local.until = token, began + (self.timeout or inf)
        return True

    def release(self) -> None:
        """Free the lock. Raises LockLostError if this does not hold it, as when its `timeout` is over."""
        token, self.local.token = self._token(), None
        self.do_release(token)

    def do_release(self, token: str) -> None:
        """Free the lock if it was acquired with this token, as `release` does. After an outage it is freed, too."""
        if not self._locks.start.remove(self.name, token, timeout=None).get(self._location.seconds):
            raise self._lost()

    def locked(self) -> bool:
        """Whether it has a holder."""
        return self._locks.contains_key(self.name)

    def owned(self) -> bool:
        """Whether this is its holder."""
        token = getattr(self.local, "token", None)
        return token is not None and self._locks.get(self.name) == token

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Hold it for so many seconds longer; replace_ttl: from now on. Raises LockLostError."""
        if self.timeout is None:
            raise ConfigurationError(f"the lock {self.name!r} has no timeout that could be extended")
        token, now = self._token(), time.monotonic()
        rest = 0 if replace_ttl else max(0, getattr(self.local, "until", now) - now)
        seconds = rest + _checked("additional_time", additional_time)
        if not self._locks.replace(self.name, token, token, ttl=seconds):
            raise self._lost()
        self.local.until = now + seconds
        return True

    def reacquire(self) -> bool:
        """Have its `timeout` begin again, as `extend` does."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    def _token(self) -> str:
        token: str | None = getattr(self.local, "token", None)
        if token is None:
            raise self._lost()
        return token

    def _lost(self) -> LockLostError:
        return LockLostError(f"the lock {self.name!r} is not held here: it was not acquired, or its time is over")


def _checked(name: str, seconds: T) -> T:
    if seconds is not None and not (isinstance(seconds, int | float) and 0 <= seconds <= FOR_EVER):
        raise ConfigurationError(f"{name} of a lock is a number of seconds from 0 on, not {seconds!r}")
    return seconds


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

    def keys(self, prefix: str) -> Any:
        return self._entries.keys(prefix)

    def ttl(self, key: str) -> Any:
        return self._entries.ttl(key)

    def figures(self) -> Any:
        return self._entries.figures()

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
