"""A decorator that caches a function's results for all workers.

Each function has its own DistributedCache and DistributedLocks, and a digest of the arguments is the key of both. A hit
is one `get`. After a miss, the caller acquires the key's lock, stores the marker COMPUTING, calls the function, and
then replaces the marker with the result.

A result that was computed before an invalidation is never stored after it. Only the holder of a key's lock writes that
key, and an invalidation removes the marker, so the holder's `replace` then finds nothing to replace.

The function always runs in its caller's own task or thread, and losing the lock does not interrupt it. All other steps
run on the Copycat's event loop.
"""

import asyncio
import dataclasses
import inspect
import logging
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Collection, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime
from enum import Enum
from functools import cached_property, partial, wraps
from hashlib import sha256
from math import inf
from pathlib import Path
from types import GenericAlias, SimpleNamespace
from typing import Any, Concatenate, Final, ParamSpec, Protocol, Self, TypeVar, cast, get_type_hints, overload

from copycat import blocking, handle
from copycat.blocking.bridge import Bridge
from copycat.collections import DistributedCache
from copycat.coordination import DistributedLocks
from copycat.coordination.claims import log_failed_release
from copycat.errors import (
    ClosedError,
    ConfigurationError,
    ConnectError,
    CopycatError,
    DecodeError,
    InvariantError,
    LockTimeoutError,
    NoAnswerError,
    SerializationError,
    UnknownResourceError,
    UsageError,
)
from copycat.io.msgpack import SCALAR_OR_NONE_TYPES, is_from_signal_handler
from copycat.io.serializer import Serializer
from copycat.io.values import encode_plain
from copycat.opening import open as open_copycat
from copycat.plugins import PATIENCE_SECONDS, Location
from copycat.resource import PersistenceMode, encode_lifetime
from copycat.resource.local_reads import MISS
from copycat.resource.operations import check_path
from copycat.util.clock import loop_or_monotonic_seconds, monotonic, running_loop
from copycat.util.fail_fast import FailFast
from copycat.util.place import DataDirectory, parse_location
from copycat.util.tasks import is_cancelled
from copycat.util.waiting import TIMEOUT_SECONDS, check_timeout

__all__ = ["CachedFunction", "FunctionCache"]

_log = logging.getLogger(__name__)

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
I_co = TypeVar("I_co", covariant=True)
T = TypeVar("T")

_Step = Callable[[DistributedCache[str, Any], DistributedLocks[str]], Awaitable[T]]

# A cache entry is one of two markers, or a list that contains the result, which may be None.
COMPUTING: Final = "computing"
COMPUTING_TTL_SECONDS: Final = 86_400.0
"""The time after which the marker of a killed caller expires. The result of a longer computation is not stored."""

UNSTORABLE: Final = "unstorable"
"""The marker for a result that cannot be stored. Callers then skip the lock, which would make them run one by one."""
UNSTORABLE_TTL_SECONDS_MAX: Final = 60.0

OPEN_WAIT_SECONDS: Final = 5.0
"""How long calls wait for a directory to open. Workers that start together on a busy host can need a few seconds."""

_FAIL_FAST: Final = FailFast.create(PATIENCE_SECONDS, TIMEOUT_SECONDS)

# Python 3.14 evaluates annotations on demand, and would fail on a class that is defined later. 3 is Format.FORWARDREF.
_SIGNATURE_OPTIONS: Final[dict[str, Any]] = {"annotation_format": 3} if sys.version_info >= (3, 14) else {}

_enclosing_calls: Final[ContextVar[tuple[tuple[str, str], ...]]] = ContextVar("copycat_cached_calls", default=())
"""The path and key of each computation that the current code is part of. Waiting for these would deadlock."""


class FunctionCache:
    """Caches the results of functions for all workers. Create it at import time: it opens nothing yet.

        cache = copycat.FunctionCache("data/")

        @cache.memoize(ttl=60)
        async def price(item: int) -> Price: ...

    Args:
        target: A shared directory or a URL, which each process opens on first use, also after a fork. It can also be a
            Copycat, which your program opens and closes. While that Copycat is not open, nothing is cached.
        options: Further arguments for `copycat.open`, such as `serializer`, `tls` or `namespace`.

    Raises:
        ConfigurationError: If `target` is invalid, or is a Copycat and `options` are given.
        TypeError: If `copycat.open` has no such option.
    """

    def __init__(self, target: str | os.PathLike[str] | handle.Copycat | blocking.Copycat, **options: Any) -> None:
        self._target: Location | handle.Copycat | blocking.Copycat
        if isinstance(target, handle.Copycat | blocking.Copycat):
            if options:
                raise ConfigurationError(f"{', '.join(options)}= is for a directory or URL: pass it to copycat.open")
            self._target = target
            self._serializer = target.serializer
        else:
            inspect.signature(open_copycat).bind(target, **options)
            place = parse_location(target)
            where = os.path.abspath(place.path) if isinstance(place, DataDirectory) else target
            self._target = Location(where, options, setting="FunctionCache", patience=PATIENCE_SECONDS)
            self._serializer = options.get("serializer") or Serializer()
        self._module_spec_by_name: dict[str, object] = {}
        # The latest attempt to open the location: its process id, when calls stop waiting for it, and its outcome.
        self._opening: tuple[int, float, Future[object]] | None = None

    def memoize(
        self,
        *,
        ttl: float | None,
        ignore: Collection[str] = (),
        key: Callable[..., object] | None = None,
        name: str | None = None,
        lock_timeout: float | None = 60.0,
    ) -> "_Decorator":
        """Return a decorator that caches the results of a `def` or an `async def`.

        If several calls miss together, one computes the result, and the others wait for it. If that call raises, is
        cancelled or dies, another takes over. During an outage, or if the result cannot be stored, a call logs a
        warning and just calls the function. A call raises SerializationError if an argument has no stable key.

        Args:
            ttl: Seconds for which a result is kept. None keeps it until it is invalidated or evicted.
            ignore: The names of parameters that do not affect the result, such as a database session.
            key: Takes the function's arguments, and returns the value that identifies the call.
            name: Identifies the function in all processes. None uses its module and qualified name.
            lock_timeout: Seconds to wait for another call's computation, before calling the function anyway. None means
                no limit.

        Raises:
            ConfigurationError: If an argument is invalid, the function is a generator, or another function of this
                FunctionCache has the same qualified name.
        """
        encode_lifetime(ttl, PersistenceMode.PERSISTENT)
        wait_seconds = check_timeout(lock_timeout) or inf
        ignored = {ignore} if isinstance(ignore, str) else set(ignore)
        if ignored and key is not None:
            raise ConfigurationError("key= replaces all arguments, so ignore= would have no effect: give one of them")

        def decorate(function: Any) -> Any:
            inner = inspect.unwrap(function)
            if not inspect.isroutine(inner) or isinstance(function, staticmethod | classmethod | partial):
                raise ConfigurationError(f"memoize cannot decorate {function!r}: put it directly above a def")
            if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
                raise ConfigurationError(f"{inner.__qualname__} is a generator, which cannot be cached: return a list")
            path = check_path(f"functions/{name or self._reserve_name(inner)}")
            signature = inspect.signature(function, **_SIGNATURE_OPTIONS)
            if unknown := ignored - signature.parameters.keys():
                raise ConfigurationError(f"ignore= names {sorted(unknown)}, which are no parameters of {path}")
            return _Memoizer(self, function, signature, path, ttl, ignored, key, wait_seconds).wrap()

        return decorate

    def _reserve_name(self, function: Any) -> str:
        name = _qualified_name(function)
        # Reloading a module gives it a new spec, so its functions may be defined again.
        spec = getattr(function, "__globals__", {}).get("__spec__")
        if self._module_spec_by_name.get(name, self) is spec:
            raise ConfigurationError(
                f"two cached functions are named {name}, and would share results: give each a name="
            )
        self._module_spec_by_name[name] = spec
        return name

    def _find_open_copycat(self) -> tuple[handle.Copycat | None, Bridge | None]:
        """Return the Copycat, or None if the location is not open; and its bridge, if it has its own thread."""
        target = self._target
        if isinstance(target, Location):
            return ((loop := target.loop).copycat, cast(Bridge, loop)) if target.is_open else (None, None)
        return (target._awaited, target._bridge) if isinstance(target, blocking.Copycat) else (target, None)

    def _start_opening(self) -> tuple[Future[object], float]:
        """Open the location on a background thread. Return that attempt, and how many seconds a call may wait for it.

        After a failed attempt, the wait does not start again, so an outage delays only the first calls.
        """
        process_id, deadline, attempt = self._opening or (0, 0.0, Future())
        if process_id != os.getpid() or attempt.done():
            if process_id != os.getpid() or attempt.exception() is None:
                deadline = monotonic() + OPEN_WAIT_SECONDS
            attempt = Future()
            attempt.set_running_or_notify_cancel()  # so that a cancelled caller cannot cancel it
            threading.Thread(target=self._open, args=(attempt,), name="copycat-opening", daemon=True).start()
            self._opening = os.getpid(), deadline, attempt
        return attempt, max(0.0, deadline - monotonic())

    def _open(self, attempt: Future[object]) -> None:
        try:
            attempt.set_result(cast(Location, self._target).loop)
        except Exception as error:
            attempt.set_exception(
                error if isinstance(error, CopycatError) else ConnectError(f"{self._target}: {error}")
            )


class CachedFunction(Protocol[P, R_co, I_co]):
    """The type of a function that `FunctionCache.memoize` has decorated. It has the signature of that function.

    If the function is an `async def`, await its two methods. Unlike a call, they raise an error during an outage.
    """

    __name__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Return the cached result, or call the function."""

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> I_co:
        """Remove the result for these arguments, and keep a computation in flight from storing its result.

        For a method, pass the instance too: `Shop.price.invalidate(shop, 7)`.
        """

    def invalidate_all(self) -> I_co:
        """Remove all results of the function, and keep the computations in flight from storing their results."""

    @overload
    def __get__(self, instance: None, owner: type, /) -> Self: ...
    @overload
    def __get__(self: "CachedFunction[Concatenate[T, Q], R, Any]", instance: T, owner: type, /) -> Callable[Q, R]: ...
    @overload
    def __get__(self, instance: object, owner: type, /) -> Self: ...


class _Decorator(Protocol):
    @overload
    def __call__(  # type: ignore[overload-overlap]  # a coroutine function also matches the second overload
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> CachedFunction[P, Coroutine[Any, Any, R], Coroutine[Any, Any, None]]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> CachedFunction[P, R, None]: ...


@dataclasses.dataclass(eq=False)
class _Memoizer:
    """The settings and handles of one cached function."""

    owner: FunctionCache
    function: Any
    signature: inspect.Signature
    path: str
    ttl: float | None
    ignored: set[str]
    key_function: Callable[..., object] | None
    lock_timeout: float
    handles: tuple[handle.Copycat, DistributedCache[str, Any], DistributedLocks[str]] | None = None
    last_warning: tuple[str, type] | None = None

    def wrap(self) -> Any:
        """Return the decorated function. It is a plain function of the same kind, so that frameworks recognize it."""
        is_async = inspect.iscoroutinefunction(self.function)

        def call(*args: Any, **kwargs: Any) -> Any:
            with _CachedCall(self, self.make_key(args, kwargs), is_async) as cached:
                found = _run_to_end(cached.look_up())
                return found[0] if found else _run_to_end(cached.store(self.function(*args, **kwargs)))

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            with _CachedCall(self, self.make_key(args, kwargs), is_async) as cached:
                found = await cached.look_up()
                return found[0] if found else await cached.store(await self.function(*args, **kwargs))

        def remove(key: str) -> Any:
            removing = _CachedCall(self, key, is_async).invalidate()
            return removing if is_async else _run_to_end(removing)

        def invalidate(*args: Any, **kwargs: Any) -> Any:
            # `shop.price.invalidate(7)` would take 7 for `self`, and might silently invalidate another call.
            method = self.function.__name__
            if args and [*self.signature.parameters][:1] == ["self"] and not hasattr(type(args[0]), method):
                raise UsageError(f"invalidate() of a method needs the instance: write {method}.invalidate(self, ...)")
            return remove(self.make_key(args, kwargs))

        wrapper: Any = wraps(self.function)(call_async if is_async else call)
        wrapper.invalidate = invalidate
        wrapper.invalidate_all = partial(remove, "")
        return wrapper

    def make_key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return the digest of a call's arguments, which is the same in every process."""
        bound = self.signature.bind(*args, **kwargs)
        bound.apply_defaults()
        key = self.key_function
        digest = sha256()
        for name, value in (bound.arguments if key is None else {"key": key(*bound.args, **bound.kwargs)}).items():
            try:
                if name not in self.ignored:
                    digest.update(encode_plain([name, _canonical_bytes(value, self.owner._serializer)]))
            except (SerializationError, RecursionError) as error:
                advice = f"Write ignore=[{name!r}] if it does not affect the result. Otherwise, " if key is None else ""
                raise SerializationError(
                    f"{self.path}: {name}, of type {type(value).__qualname__}, has no stable key. {advice}"
                    "key= must be a function of the arguments that returns plain data, such as a tuple of ids"
                ) from error
        return digest.hexdigest()

    @cached_property
    def entry_type(self) -> Any:
        """The type of the cache's values. It is resolved at the first call, when all classes have been defined."""
        # Without a usable annotation, plain data can still be cached.
        with suppress(Exception):
            # The parameters are left out, because their types may be imported only for type checkers.
            returns = SimpleNamespace(__annotations__={"return": self.signature.return_annotation})
            (hint,) = get_type_hints(returns, inspect.unwrap(self.function).__globals__, include_extras=True).values()
            kind: Any = GenericAlias(list, Any if hint is inspect.Signature.empty else hint) | str
            self.owner._serializer.value_encoder(kind)(COMPUTING)
            return kind
        return Any

    def warn(self, cause: str, error: Exception) -> None:
        """Log that a call is not cached. The warning is not repeated until a result has been stored again."""
        if self.last_warning != (cause, type(error)):
            self.last_warning = cause, type(error)
            _log.warning("%s runs uncached, because %s: %s", self.path, cause, error, extra={"path": self.path})


class _CachedCall:
    """One call or invalidation of a cached function. Leaving its `with` block releases the lock, if it is held.

    The public coroutines run in the caller's task or thread. Unless `is_async` is set, they block instead of
    suspending, so that `_run_to_end` can run them without an event loop.
    """

    def __init__(self, memoizer: _Memoizer, key: str, is_async: bool) -> None:
        self._memoizer = memoizer
        self._key = key
        self._is_async = is_async
        self._outer_calls = _enclosing_calls.get()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._locked_results: DistributedCache[str, Any] | None = None  # guarded by the lock, while the marker is there
        self._unlock: Callable[[], asyncio.Future[None]] | None = None

    def __enter__(self) -> Self:
        _enclosing_calls.set((*self._outer_calls, (self._memoizer.path, self._key)))
        return self

    def __exit__(self, *_: object) -> None:
        _enclosing_calls.set(self._outer_calls)
        if self._loop is running_loop():
            self._release()
        elif self._loop is not None:
            # An interrupted call may be acquiring the lock right now, so only the event loop can tell if it is held.
            with suppress(RuntimeError):  # the loop is closed, so the session has ended too
                self._loop.call_soon_threadsafe(self._release)

    async def look_up(self) -> list[Any] | None:
        """Return a list that contains the result, or None if the caller must call the function."""
        copycat, bridge = self._memoizer.owner._find_open_copycat()
        handles = self._memoizer.handles
        if bridge is not None and handles is not None and handles[0] is copycat:
            # A hit needs no switch to the event loop's thread. The general path meets any error again, and handles it.
            with suppress(CopycatError):
                entry = handles[1]._get_locally(self._key, None)
                if entry is MISS and not self._is_async:
                    entry = bridge.call(handles[1].get, self._key)
                if isinstance(entry, list):
                    return entry
        try:
            return await self._run(self._get_or_lock)
        except CopycatError as error:
            self._memoizer.warn("the cache is unavailable", error)
            return None

    async def store(self, result: Any) -> Any:
        """Store `result` if this call holds the lock, and return it as a hit would, unless that would lose data."""
        memoizer = self._memoizer
        entry: list[Any] | str = [result]
        ttl = memoizer.ttl
        try:
            result = _round_trip([result], memoizer.entry_type, memoizer.owner._serializer)[0]
        except Exception as error:  # users' validators, serializers and `__eq__` may raise anything
            if not isinstance(error, CopycatError) and is_from_signal_handler(error):
                raise
            memoizer.warn("its result cannot be stored", error)
            entry = UNSTORABLE
            ttl = min(ttl or inf, UNSTORABLE_TTL_SECONDS_MAX)
        if (results := self._locked_results) is not None:
            self._locked_results = None
            try:
                await self._run(lambda *_: results.replace(self._key, entry, ttl=ttl))
                memoizer.last_warning = memoizer.last_warning if entry is UNSTORABLE else None
            except CopycatError as error:
                memoizer.warn("the cache is unavailable", error)
        return result

    async def invalidate(self) -> None:
        """Remove the key's entry, or all entries if the key is empty."""
        await self._run(lambda results, _: results.remove(self._key) if self._key else results.clear(), TIMEOUT_SECONDS)

    async def _run(self, step: _Step[T], open_seconds: float = 0.0) -> T:
        """Run `step` on the Copycat's event loop. Wait at least `open_seconds` for the location to open."""
        owner = self._memoizer.owner
        if owner._find_open_copycat()[0] is None:
            attempt, seconds = owner._start_opening()
            with suppress(TimeoutError):
                await self._wait_for(attempt, max(seconds, open_seconds))
        if (copycat := owner._find_open_copycat()[0]) is None:
            raise ConnectError(f"{owner._target} is still being opened")
        # The fake client of `copycat.testing` works on any event loop.
        loop = getattr(copycat._client, "loop", running_loop())
        if loop is None or not loop.is_running():
            raise ClosedError("the Copycat is not open")
        if context := getattr(copycat._client, "_opening_context", None):
            context.check_process()
        self._loop = loop
        if loop is not running_loop():
            running = asyncio.run_coroutine_threadsafe(self._run_on_loop(step, copycat), loop)
            try:
                return await self._wait_for(running, None)
            finally:
                running.cancel()  # after Ctrl-C
        if not self._is_async:
            raise UsageError("a def cannot wait on its Copycat's event loop: call it with asyncio.to_thread")
        return await self._run_on_loop(step, copycat)

    async def _wait_for(self, future: Future[T], seconds: float | None) -> T:
        try:
            if not self._is_async:
                return future.result(seconds)
            async with asyncio.timeout(seconds):
                return await asyncio.wrap_future(future)
        except (CancelledError, asyncio.CancelledError):
            if self._is_async and is_cancelled():
                raise
            raise ClosedError("the Copycat was closed while the call was in progress") from None

    # -- on the Copycat's event loop -----------------------------------------------------------------------------------

    async def _run_on_loop(self, step: _Step[T], copycat: handle.Copycat) -> T:
        memoizer = self._memoizer
        if memoizer.handles is not None and memoizer.handles[0] is copycat:
            with suppress(UnknownResourceError):  # an operator has deleted a resource, so create it again
                return await step(*memoizer.handles[1:])
        cache_class: Any = DistributedCache
        results = await _find_or_create(copycat, memoizer.path, cache_class[str, memoizer.entry_type])
        locks = await _find_or_create(copycat, f"{memoizer.path}/locks", DistributedLocks[str])
        memoizer.handles = copycat, results, locks
        return await step(results, locks)

    async def _get_or_lock(self, results: DistributedCache[str, Any], locks: DistributedLocks[str]) -> list[Any] | None:
        """Return the entry of a result as soon as there is one, or None if the caller must call the function."""
        key = self._key
        deadline = loop_or_monotonic_seconds() + self._memoizer.lock_timeout
        token = None
        try:
            while True:
                entry = None
                with suppress(DecodeError):  # another release of the program stored it, so compute it again
                    entry = await results.get(key)
                if entry not in (None, COMPUTING) or (self._memoizer.path, key) in self._outer_calls:
                    self._release()
                    return entry if isinstance(entry, list) else None
                if token is not None:
                    break
                if (seconds_left := deadline - loop_or_monotonic_seconds()) <= 0:
                    raise LockTimeoutError(f"another call is still computing after {self._memoizer.lock_timeout:g} s")
                # A lock request waits through an outage, so wait in short rounds, between calls that fail fast.
                try:
                    token = await locks.try_lock(key, timeout=min(seconds_left, PATIENCE_SECONDS))
                    self._unlock = None if token is None else partial(locks.unlock, key, token)
                except NoAnswerError:
                    await results.touch(key)  # fails if writes are refused, but waits for a cluster that is only busy
            results = self._locked_results = results.with_guard(locks.guard(token))
            # The `replace` fails while an older member lacks it. Other calls then need not wait for this one.
            writes = results.put, results.replace
            await asyncio.gather(*(write(key, COMPUTING, ttl=COMPUTING_TTL_SECONDS) for write in writes))
        except BaseException:
            self._release()
            raise
        return None

    def _release(self) -> None:
        """Remove the marker if it is still there, and release the lock, without waiting for either."""
        with suppress(CopycatError):  # the lock is already lost
            if self._locked_results is not None:
                self._locked_results.remove(self._key).add_done_callback(log_failed_release)
        with suppress(CopycatError):
            if self._unlock is not None:
                self._unlock().add_done_callback(log_failed_release)
        self._locked_results = None
        self._unlock = None


def _run_to_end(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise InvariantError("a blocking call of a cached function was suspended")


async def _find_or_create(copycat: handle.Copycat, path: str, kind: Any) -> Any:
    """Return a handle that fails fast. If the resource exists, this needs neither a write nor the right to create."""
    try:
        found = await copycat.get(path, kind, timeout=_FAIL_FAST)
    except UnknownResourceError:
        found = await copycat.create(path, kind, timeout=_FAIL_FAST)
    return found.with_timeout(_FAIL_FAST)


def _round_trip(entry: list[Any], kind: Any, serializer: Serializer) -> Any:
    """Return `entry` as a reader would decode it, or raise an error if it cannot be stored without loss."""
    data = serializer.value_encoder(kind)(entry)
    decoded = serializer.decode_value(data, kind)
    if (
        decoded == entry
        or serializer.decode_value(data) == entry  # plain data, which the annotation has converted
        # NaN, or a class without `==`
        or _canonical_bytes(decoded, serializer, is_key=False) == _canonical_bytes(entry, serializer, is_key=False)
    ):
        return decoded
    raise SerializationError("it would come back changed: annotate its exact type, defined or imported at module level")


def _qualified_name(definition: Any) -> str:
    """Return the name of a function or class, which is the same whether its module is imported or run as a script."""
    module = definition.__module__
    if module in ("__main__", "__mp_main__"):
        main = sys.modules.get(module)
        spec = getattr(main, "__spec__", None)
        module = spec.name if spec is not None else Path(getattr(main, "__file__", "__main__")).stem
    return f"{module}.{definition.__qualname__}"


def _canonical_bytes(value: Any, serializer: Serializer, is_key: bool = True) -> bytes:
    """Encode a value so that it can be compared. Unlike the stored encoding, this names each class and sorts each dict.

    Args:
        is_key: Whether to include what a function can observe, but no stored value keeps: the name of a time zone, and
            which fields of a pydantic model were set.

    Raises:
        SerializationError: If the value has no stable encoding.
    """
    cls = type(value)
    is_model = hasattr(cls, "__pydantic_fields_set__")
    members: Any
    if cls in SCALAR_OR_NONE_TYPES or serializer.is_registered(cls):
        return serializer.encode_state(value)
    if cls in (list, tuple, set, frozenset, dict):
        members = value.items() if cls is dict else value
    elif isinstance(value, Enum):
        members = [value.name or value.value]  # a Flag may have no name
    elif cls is datetime and is_key:
        members = [value.isoformat(), getattr(value.tzinfo, "key", None)]
    elif (names := _field_names(cls)) is not None:
        # `__post_init__` or a subclass may add attributes. The value of a cached property follows from the others.
        added = {name for name in getattr(value, "__dict__", ()) if not hasattr(getattr(cls, name, None), "__get__")}
        members = [(name, getattr(value, name, None)) for name in sorted({*names, *added} - {"__orig_class__"})]
        members += [("set", value.model_fields_set)] if is_model and is_key else []
    else:
        return serializer.encode_state(value)
    parts = []
    for member in members:
        try:
            parts.append(_canonical_bytes(member, serializer, is_key))
        except SerializationError:
            if not is_model or member[0] == "__pydantic_private__":
                raise
            parts.append(serializer.encode_state(value))  # only the model can encode a field such as a URL or a secret
    return encode_plain([_qualified_name(cls), sorted(parts) if cls in (set, frozenset, dict) else parts])


def _field_names(cls: Any) -> Collection[str] | None:
    """Return the fields of a dataclass, attrs class, pydantic model, Struct or named tuple, or None for other types."""
    if fields := (dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else getattr(cls, "__attrs_attrs__", None)):
        return [field.name for field in fields]
    if hasattr(cls, "__pydantic_fields_set__"):
        return [*cls.model_fields, "__pydantic_extra__", "__pydantic_private__"]
    return getattr(cls, "_fields" if issubclass(cls, tuple) else "__struct_fields__", None)
