"""Django's cache, on a DistributedCache: when it is full, what was used longest ago makes room.

Numbers are kept as such, so that all processes count together. Everything else is pickled, which is Django's way: who
may write there can run code in the workers.

Each operation is written once, as something to await. Django's two methods for it wait, or await. Those that are used
most are one command, whose future is all that there is to wait for: a task would cost a tenth more.

A cache may forget anything at any time, but must not serve what was deleted or replaced. While the cluster is
unreachable, reads miss and deletions raise. A write that fails does not raise. It marks its key in `StaleKeys`, and so
does `delete`.

A large value is several entries, its `Parts`, and its key holds a reference to them. From level 5, the state
machine removes the parts with the reference. A client cannot see the level, so deletions and large writes do it too.
"""

import pickle
import re
import time
from asyncio import gather
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from numbers import Number
from typing import Any, Final, TypeVar

from django.contrib.sessions.backends.cache import KEY_PREFIX as SESSION_PREFIX
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, get_key_func

from copycat.django.apps import cache_location
from copycat.django.live_copy import Entries, LiveCopy, Stored
from copycat.django.lock import CacheLock
from copycat.django.patterns import Pattern
from copycat.django.stale import BATCH_SIZE, StaleKeys
from copycat.errors import (
    ApplicationError,
    CommandTimeoutError,
    ConfigurationError,
    CopycatError,
    IndeterminateError,
    NotYetSupportedError,
    TooLargeError,
)
from copycat.plugins import (
    FOR_EVER,
    TROUBLE,
    Location,
    Parts,
    get_all,
    original_key,
    stored_key,
    stored_ttl,
)
from copycat.util.loop_thread import to_thread

T = TypeVar("T")

Operation = Callable[..., Awaitable[Any]]

PATH: Final = "django/cache"
NONE: Final[Any] = None
"""A miss, where the type of a hit is another."""
WHOLE_BYTES: Final = (1 << 20) - (8 << 10)
"""The largest value that is one entry: a command has room for its key, too."""
IN_PARTS: Final = pickle.dumps(None, 5) + b"!"
"""The beginning of a reference to parts, by which the state machine recognises it. Release 0.8 reads None."""
BATCH_BYTES: Final = 2 << 20
"""The values that `set_many` has in flight, so that no command waits long for the others."""
READ_ATTEMPTS: Final = 5
"""How often a large value is read before it counts as a miss, if other processes keep replacing it meanwhile."""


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
        self._stale = StaleKeys.of(self._location, self._path)
        reverse = params.get("REVERSE_KEY_FUNCTION")
        self._reverse_key: Callable[[str], Any] | None = reverse and get_key_func(reverse)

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
        if key in self._stale:
            return None
        found = self._look([key])
        value = self._wait(NONE, self._get, key, is_plain=True) if found is None else found.get(key)
        return self._wait(NONE, self._joined, key, value) if _name_in(value) else value

    async def _afound(self, key: str) -> Stored | None:
        if key in self._stale:
            return None
        found = self._look([key])
        value = await self._reach(NONE, self._get, key) if found is None else found.get(key)
        return await self._reach(NONE, self._joined, key, value) if _name_in(value) else value

    def _call(self, operation: Operation, *arguments: Any, keys: Sequence[str] = (), is_plain: bool = False) -> Any:
        """Run an operation, and return its result.

        Args: operation: Takes the handle on the entries, and then `arguments`.

        Args:
            arguments: The other arguments of the operation.
            keys: The keys that it writes or depends on. Their stale entries are removed first.
            is_plain: Whether it makes one call at a time, which this thread can do without the event loop.
        """
        entries = self._entries()
        loop = self._location.loop
        if self._stale.has_any(keys):
            loop.wait(self._stale.remove, entries, keys)
        return (loop.call if is_plain and not self._has_copy else loop.wait)(operation, entries, *arguments)

    async def _acall(self, operation: Operation, *arguments: Any, keys: Sequence[str] = ()) -> Any:
        entries = self._entries() if self._location.is_open else await to_thread(self._entries)
        loop = self._location.loop
        if self._stale.has_any(keys):
            await loop.reach(self._stale.remove, entries, keys)
        return await loop.reach(operation, entries, *arguments)

    def _wait(
        self, missed: T, operation: Operation, *arguments: Any, keys: Sequence[str] = (), is_plain: bool = False
    ) -> T:
        """Run an operation as `_call` does, but return `missed` in an outage."""
        try:
            result: T = self._call(operation, *arguments, keys=keys, is_plain=is_plain)
        except self._forgiven as error:
            return self._miss(missed, error)
        return result

    async def _reach(self, missed: T, operation: Operation, *arguments: Any, keys: Sequence[str] = ()) -> T:
        try:
            result: T = await self._acall(operation, *arguments, keys=keys)
        except self._forgiven as error:
            return self._miss(missed, error)
        return result

    def _write(self, operation: Operation, key: str, *arguments: Any, is_plain: bool = False) -> bool:
        """Run an operation that outdates the entry of `key`. If it fails, remove that entry, and return False."""
        try:
            return bool(self._call(operation, key, *arguments, keys=(key,), is_plain=is_plain))
        except self._unkept as error:
            self._discard(self._left_out([key], error))
            return False

    async def _awrite(self, operation: Operation, key: str, *arguments: Any) -> bool:
        try:
            return bool(await self._acall(operation, key, *arguments, keys=(key,)))
        except self._unkept as error:
            await self._adiscard(self._left_out([key], error))
            return False

    def _discard(self, keys: list[str]) -> None:
        """Remove the entries that a write could not replace: now if possible, as with a full disk, or else later."""
        self._stale.add(keys, self._entries)
        self._wait(None, self._stale.remove, keys)

    async def _adiscard(self, keys: list[str]) -> None:
        self._stale.add(keys, self._entries)
        await self._reach(None, self._stale.remove, keys)

    def _miss(self, missed: T, error: Exception) -> T:
        self._location.tell("the cache has no entries, or takes none", error)
        return missed

    def _key(self, key: Any, version: int | None) -> str:
        return stored_key(self.make_and_validate_key(key, version=version))

    def _lifetime(self, timeout: Any) -> float | None:
        """Seconds; None: no limit. What has none left is not written."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else stored_ttl(seconds)

    # -- operations ----------------------------------------------------------------------------------------------------

    async def _add(self, entries: Any, key: str, value: Stored, lifetime: float | None) -> bool:
        if lifetime == 0:
            return await entries.get(key) is None
        try:
            if self._is_large(value):
                return await self._split(entries, entries.insert, key, value, lifetime)
            added: bool = await entries.insert(key, value, ttl=lifetime)
        except TooLargeError:
            if TooLargeError not in self._unkept:
                raise
            return False
        return added

    def _set(self, entries: Any, key: str, value: Stored, lifetime: float | None) -> Awaitable[object]:
        if lifetime == 0:
            return self._delete(entries, key)
        if self._is_large(value):
            return self._with_old_parts(entries, key, partial(self._split, entries, entries.put, key, value, lifetime))
        writing: Awaitable[object] = entries.put(key, value, ttl=lifetime)
        return writing

    async def _set_if_present(self, entries: Any, key: str, value: Stored, lifetime: float | None) -> object:
        if lifetime == 0:
            return await self._delete(entries, key)
        try:
            if self._is_large(value):
                return await self._split(entries, entries.replace, key, value, lifetime)
            return await entries.replace(key, value, ttl=lifetime)
        except NotYetSupportedError:  # another process may delete the entry between these two calls
            return await entries.touch(key) and await self._set(entries, key, value, lifetime)

    async def _set_many(self, entries: Any, values: dict[str, Stored], lifetime: float | None) -> list[str]:
        """Return the keys of those that could not be written."""
        failed: list[str] = []
        is_outage = False

        async def write(key: str) -> None:
            nonlocal is_outage
            try:
                await self._set(entries, key, values[key], lifetime)
            except self._unkept as error:
                failed.extend(self._left_out([key], error))
                is_outage = is_outage or not isinstance(error, TooLargeError)

        for batch in _batches(values):
            if is_outage:  # a request waits only once
                failed.extend(batch)
            else:
                await gather(*map(write, batch))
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

    async def _incr(self, entries: Any, key: str, delta: int, may_create: bool) -> int | None:
        number: int | None
        if may_create:
            number = await entries.add(key, delta)
            return number
        try:
            number = await entries.add_if_present(key, delta)
        except NotYetSupportedError:  # one may go between these two
            number = None if await entries.get(key) is None else await entries.add(key, delta)
        return number

    def _get(self, entries: Any, key: str) -> Awaitable[Stored | None]:
        found: Awaitable[Stored | None] = entries.get(key)
        return found

    def _delete(self, entries: Any, key: str) -> Awaitable[object]:
        remove: Callable[[], Awaitable[object]] = partial(entries.remove, key)
        return self._with_old_parts(entries, key, remove) if self._has_parts else remove()

    async def _delete_many(self, entries: Any, keys: list[str]) -> None:
        for first in range(0, len(keys), BATCH_SIZE):
            await gather(*(self._delete(entries, key) for key in keys[first : first + BATCH_SIZE]))

    async def _keys(self, entries: Any, prefix: str, matches: Callable[[str], bool]) -> list[str]:
        return [key async for key in entries.keys(prefix) if matches(key) and not Parts.name_of(key)]

    async def _delete_matching(self, entries: Any, pattern: Pattern) -> int:
        keys = await self._keys(entries, pattern.prefix, pattern.may_match)
        await self._delete_many(entries, keys)
        return len(keys)

    async def _ttl(self, entries: Any, key: str) -> float | None:
        seconds: float | None = await entries.ttl(key)
        # `touch` cannot remove an expiry, and sets FOR_EVER instead. This range recognises that for almost five years.
        return None if seconds is None or 0.9 * FOR_EVER < seconds <= FOR_EVER else seconds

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

        async def refer(name: str) -> Any:
            try:
                return await put(key, IN_PARTS + name.encode(), ttl=lifetime)
            except IndeterminateError:  # if the reference was not written, nothing else removes the parts
                self._stale.add(Parts.keys_of(name), self._entries)
                raise

        kept: bool = await self._parts(entries).write(value, refer, ttl=lifetime)
        return kept

    async def _with_old_parts(self, entries: Any, key: str, write: Callable[[], Awaitable[T]]) -> T:
        """Replace or remove an entry, and then its parts. Below level 5, the state machine leaves them."""
        old, result = await gather(entries.get(key), write())
        if name := _name_in(old):
            await self._parts(entries).remove(name)
        return result

    async def _joined(self, entries: Any, key: str, value: Stored | None) -> Any:
        """Return a value that was found, or the large one for which it stands; None if that lacks a part."""
        for _ in range(READ_ATTEMPTS):
            if (name := _name_in(value)) is None:
                return value
            if data := self._copied(name) or await self._parts(entries).read(name):
                return data
            latest = await entries.get(key)
            if latest == value:  # a part was evicted: `add` must find no entry either
                await self._delete(entries, key)
                break
            value = latest
        return None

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
        name = self._key(key, version)
        data = stored(value)
        lifetime = self._lifetime(timeout)
        call = self._call if _is_session(key) else partial(self._wait, False)
        return bool(call(self._add, name, data, lifetime, keys=(name,), is_plain=not self._is_large(data)))

    async def aadd(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name = self._key(key, version)
        call = self._acall if _is_session(key) else partial(self._reach, False)
        return bool(await call(self._add, name, stored(value), self._lifetime(timeout), keys=(name,)))

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return _loaded(self._found(self._key(key, version)), default)

    async def aget(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return _loaded(await self._afound(self._key(key, version)), default)

    def set(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> bool | None:
        """Write an entry: with `nx` only if there is none, with `xx` only if there is one, as in django-redis.

        Returns:
            With `nx` or `xx`, whether it was written. Otherwise None, as Django's own backends do.
        """
        if nx and xx:
            raise ConfigurationError("cache.set takes nx=True or xx=True, but not both")
        if nx:
            return self.add(key, value, timeout, version)
        name = self._key(key, version)
        data = stored(value)
        operation = self._set_if_present if xx else self._set
        lifetime = self._lifetime(timeout)
        is_written = self._write(operation, name, data, lifetime, is_plain=lifetime != 0 and not self._is_large(data))
        return is_written if xx else None

    async def aset(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        await self._awrite(self._set, self._key(key, version), stored(value), self._lifetime(timeout))

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name = self._key(key, version)
        lifetime = self._lifetime(timeout)
        if lifetime is None:  # if this fails, the entry lives no longer than was asked for
            return bool(self._wait(False, self._touch, name, None, keys=(name,)))
        return self._write(self._touch, name, lifetime)

    async def atouch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name = self._key(key, version)
        lifetime = self._lifetime(timeout)
        if lifetime is None:
            return bool(await self._reach(False, self._touch, name, None, keys=(name,)))
        return await self._awrite(self._touch, name, lifetime)

    def incr(self, key: Any, delta: int = 1, version: int | None = None, *, ignore_key_check: bool = False) -> int:
        """Add to a number. With `ignore_key_check`, a missing entry counts as 0, as in django-redis."""
        name = self._key(key, version)
        if _is_counter(delta):
            with suppress(ApplicationError):  # the value or the sum is not an integer of 64 bits
                number = self._wait(None, self._incr, name, int(delta), ignore_key_check, keys=(name,), is_plain=True)
                return _counted(key, number)
        return self._add_in_process(key, name, delta)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        name = self._key(key, version)
        if _is_counter(delta):
            with suppress(ApplicationError):
                return _counted(key, await self._reach(None, self._incr, name, int(delta), False, keys=(name,)))
        return await to_thread(self._add_in_process, key, name, delta)

    def _add_in_process(self, key: Any, name: str, delta: Any) -> int:
        """Add numbers that the cluster cannot add, such as floats. As in django-redis, this is not atomic."""
        found = self._found(name)
        if found is None:
            return _counted(key, None)
        value: Any = _loaded(found)
        if not isinstance(value, Number):
            raise ValueError(f"Key {key!r} has no whole number, nor any other: its type is {type(value).__name__}")
        total = value + delta
        lifetime = self._wait(0, self._ttl, name, is_plain=True)
        is_written = lifetime != 0 and self._write(self._set_if_present, name, stored(total), lifetime)
        return _counted(key, total if is_written else None)

    def delete(self, key: Any, version: int | None = None, prefix: str | None = None) -> bool:
        """Delete an entry. As in django-redis, `prefix` takes the place of `KEY_PREFIX`.

        In an outage this raises, and the entry is still removed later. The session engine `cached_db` needs that: it
        has deleted its row by then, so a second logout finds no session and deletes nothing.
        """
        if prefix is None:
            name = self._key(key, version)
        else:
            name = stored_key(self.key_func(key, prefix, self.version if version is None else version))
        try:
            return bool(self._call(self._delete, name, keys=(name,), is_plain=not self._has_parts))
        except self._forgiven:
            self._stale.add([name], self._entries)
            raise

    async def adelete(self, key: Any, version: int | None = None) -> bool:
        name = self._key(key, version)
        try:
            return bool(await self._acall(self._delete, name, keys=(name,)))
        except self._forgiven:
            self._stale.add([name], self._entries)
            raise

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._found(self._key(key, version)) is not None

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await self._afound(self._key(key, version)) is not None

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {name: key for key in keys if (name := self._key(key, version)) not in self._stale}
        found: Any = self._look(list(names))
        if found is None:
            found = self._wait({}, get_all, list(names), is_plain=True)
        return _named(names, self._wait({}, self._join, found) if any(map(_name_in, found.values())) else found)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {name: key for key in keys if (name := self._key(key, version)) not in self._stale}
        found: Any = self._look(list(names))
        if found is None:
            found = await self._reach({}, get_all, list(names))
        return _named(names, await self._reach({}, self._join, found) if any(map(_name_in, found.values())) else found)

    def set_many(self, data: dict[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> list[Any]:
        names = {self._key(key, version): key for key in data}
        values = {name: stored(data[key]) for name, key in names.items()}
        if failed := self._wait(list(names), self._set_many, values, self._lifetime(timeout), keys=list(names)):
            self._discard(failed)
        return [names[name] for name in failed]

    async def aset_many(
        self, data: dict[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        names = {self._key(key, version): key for key in data}
        values = {name: stored(data[key]) for name, key in names.items()}
        if failed := await self._reach(list(names), self._set_many, values, self._lifetime(timeout), keys=list(names)):
            await self._adiscard(failed)
        return [names[name] for name in failed]

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        if names := [self._key(key, version) for key in keys]:
            self._call(self._delete_many, names)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        if names := [self._key(key, version) for key in keys]:
            await self._acall(self._delete_many, names)

    def clear(self) -> None:
        self._call(self._clear)

    async def aclear(self) -> None:
        await self._acall(self._clear)

    # -- what django-redis adds ----------------------------------------------------------------------------------------

    def keys(self, search: str, version: int | None = None) -> list[str]:
        """The keys that match a pattern with `*`, `?` and `[a-c]`, in which a backslash takes away their meaning."""
        pattern = self._pattern(search, version, None)
        beginning = self.make_key("", version)
        reverse = self._reverse_key or (lambda key: key.removeprefix(beginning))
        found: list[str] = self._wait([], self._keys, pattern.prefix, pattern.matches, keys=self._stale.snapshot())
        return [reverse(_listed(key)) for key in found]

    def iter_keys(self, search: str, itersize: int | None = None, version: int | None = None) -> Iterator[str]:
        """Iterate over `keys`. The servers choose how many travel at once, whatever `itersize` says."""
        return iter(self.keys(search, version))

    def delete_pattern(
        self, pattern: str, version: int | None = None, prefix: str | None = None, itersize: int | None = None
    ) -> int:
        """Delete the keys that match, as for `iter_keys`, and return how many.

        Args:
            prefix: in the place of `KEY_PREFIX`.
        """
        count: int = self._call(self._delete_matching, self._pattern(pattern, version, prefix))
        return count

    def _pattern(self, pattern: str, version: int | None, prefix: str | None) -> Pattern:
        escaped = re.sub(r"[*?[\\]", r"\\\g<0>", self.key_prefix if prefix is None else prefix)
        return Pattern(self.key_func(pattern, escaped, self.version if version is None else version))

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """The seconds until an entry expires; 0 if there is none; None if it never does."""
        milliseconds = self.pttl(key, version)
        return None if milliseconds is None else (milliseconds + 500) // 1000

    def pttl(self, key: Any, version: int | None = None) -> int | None:
        """The same as `ttl`, in milliseconds."""
        name = self._key(key, version)
        seconds: float | None = self._wait(0, self._ttl, name, keys=(name,), is_plain=True)
        return None if seconds is None else round(seconds * 1000)

    def expire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """The same as `touch`."""
        return self.touch(key, timeout, version)

    def pexpire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """The same as `expire`, in milliseconds."""
        is_number = not (timeout is None or timeout is DEFAULT_TIMEOUT or isinstance(timeout, timedelta))
        return self.touch(key, float(timeout) / 1000 if is_number else timeout, version)

    def expire_at(self, key: Any, when: datetime | float, version: int | None = None) -> bool:
        """Have an entry expire at a `datetime` or a Unix time, by the clock of this process."""
        seconds = when.timestamp() if isinstance(when, datetime) else float(when)
        return self.touch(key, seconds - time.time(), version)

    def pexpire_at(self, key: Any, when: datetime | float, version: int | None = None) -> bool:
        """The same as `expire_at`, with a Unix time in milliseconds."""
        return self.expire_at(key, when if isinstance(when, datetime) else float(when) / 1000, version)

    def persist(self, key: Any, version: int | None = None) -> bool:
        """Have an entry never expire. The result is whether it was to."""
        name = self._key(key, version)
        return bool(self._wait(False, self._persist, name, keys=(name,)))

    def lock(
        self,
        key: Any,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        *,
        thread_local: bool = True,
    ) -> CacheLock:
        """A lock among all processes, which takes the options of `CacheLock`. It is no entry: a cache that is full or
        cleared does not free it."""
        return CacheLock(
            self._location,
            f"{self._path}/locks",
            self._key(key, version),
            timeout=timeout,
            sleep=sleep,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
        )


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
    if value.__class__ is int and _is_counter(value):
        return int(value)
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _is_session(key: object) -> bool:
    """Whether a key belongs to Django's session engine `cache`. For these keys, `add` raises in an outage: the engine
    takes False for a collision and tries 10,000 other keys, which would block the request for minutes."""
    return isinstance(key, str) and key.startswith(SESSION_PREFIX)


def _is_counter(number: object) -> bool:
    """Whether the cluster can count with this number."""
    return isinstance(number, int) and -1 << 63 <= number < 1 << 63


def _batches(values: dict[str, Stored]) -> Iterator[list[str]]:
    """Split the keys of `set_many` into batches of at most BATCH_SIZE values and about BATCH_BYTES."""
    batch: list[str] = []
    size_bytes = 0
    for key, value in values.items():
        batch.append(key)
        size_bytes += len(value) if isinstance(value, bytes) else 0
        if len(batch) == BATCH_SIZE or size_bytes >= BATCH_BYTES:
            yield batch
            batch = []
            size_bytes = 0
    yield batch


def _name_in(value: Stored | None) -> str | None:
    """The name of the parts for which this value stands, if it does."""
    return value[len(IN_PARTS) :].decode() if isinstance(value, bytes) and value.startswith(IN_PARTS) else None


def _listed(key: str) -> str:
    """Return a stored key as `keys` lists it. A long key stays shortened, and finds the same entry in that form."""
    original = original_key(key)
    return original.text if original.is_complete else key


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
