"""Celery's results, in a map whose entries expire after `result_expires`.

The entry of a large result is a list that holds the name of its `Parts`.

Chords are completed by Celery's task `chord_unlock`, which polls the results of the header. A counter, as Redis has it,
would never be complete while a worker of an earlier release runs one of these tasks.
"""

from asyncio import Future, gather
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from math import inf
from threading import Event
from time import sleep
from typing import Any, Final, TypeVar

from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import TimeoutError
from celery.result import AsyncResult, ResultSet
from celery.states import EXCEPTION_STATES, FAILURE, PENDING, READY_STATES, SUCCESS
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str

from copycat import collections
from copycat.blocking import DistributedMap
from copycat.celery.broker import PartMap, TooLargeToStoreError, parts_path, refusing
from copycat.celery.role import is_worker_or_beat
from copycat.errors import (
    CommandTimeoutError,
    IndeterminateError,
    RetryableError,
    SerializationError,
    SessionError,
    TooLargeError,
)
from copycat.plugins import (
    PATIENCE_SECONDS,
    TROUBLE,
    Location,
    Loop,
    Parts,
    get_all,
    in_time,
    key_text,
    plain_value,
    stored_key,
    stored_ttl,
)
from copycat.util.clock import monotonic

RESULTS: Final = "celery/results"
SETTING: Final = "result_backend"

LOOK_SECONDS: Final = 5.0
"""The longest time between two reads of a caller that waits: its listener may miss an event with a lost session."""

OUTAGE_SECONDS: Final = 30.0
"""How long an outage may last before a caller that waits without a timeout gets the error."""

RETRY_SECONDS: Final = 0.1
"""The time between two reads during an outage."""

FIRST_LOOK_SECONDS: Final = 0.1
"""The time after which `chord_unlock` first checks a chord."""

INTERVAL_SECONDS: Final = 0.5
"""Celery's default for the time between two reads."""

ResultMap = collections.DistributedMap[str, Any]
T = TypeVar("T")

_deadline: Final[ContextVar[float | None]] = ContextVar("deadline", default=None)
"""When the current wait for a result ends, or None outside of one. Celery passes no timeout to the reads of a wait."""


class Backend(KeyValueStoreBackend):
    """Celery's result backend. A caller that waits for a result gets it as soon as it is stored."""

    key_t = bytes_to_str
    supports_native_join = True
    supports_autoexpire = True
    supports_result_compression = True
    supports_failure_expires = True
    persistent = True
    is_async = True  # or Celery does not call the callbacks of `GroupResult.then`

    def __init__(
        self, app: Any, url: str | None = None, transport_options: dict[str, Any] | None = None, **options: Any
    ) -> None:
        super().__init__(app, url=url, **options)
        if transport_options is None:
            transport_options = dict(app.conf.result_backend_transport_options)
        self._transport_options = transport_options
        socket_timeout = transport_options.get("socket_timeout")
        place = partial(Location, url or "", transport_options.get("open"), setting=SETTING)
        self._patient = place()
        self._outside_workers = place(patience=socket_timeout)
        self._polling = place(patience=min(PATIENCE_SECONDS, socket_timeout or inf))  # so that waits end on time
        self._lifetime = self._ttl(self.expires)
        self._failure_lifetime = self._ttl(app.conf.get("result_failure_expires"))
        self._chord_lifetime = self._ttl(app.conf.get("result_chord_expires"))
        app.AsyncResult._maybe_reraise_parent_error = _check_parents  # each application has its own subclass

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        # The copy belongs to the current application of the thread that unpickles it, which may have no settings.
        own = {"url": self.url, "expires": self.expires, "transport_options": self._transport_options}
        return super().__reduce__(args, (kwargs or {}) | own)

    def as_uri(self, include_password: bool = False) -> str:
        """The URL as it was given, for logs: there is no password in it."""
        return self.url or ""

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Whether another try may succeed: writing a result twice does no harm."""
        return isinstance(exc, RetryableError | IndeterminateError | SessionError)

    def _ttl(self, expires: Any) -> float | None:
        """Convert one of Celery's times to a `ttl`. None means `result_expires`, and 0 means no limit."""
        seconds = self.expires if expires is None else expires
        return (stored_ttl(seconds) or None) if seconds else None

    @property
    def _place(self) -> Location:
        """The location for a call that stores nothing. It waits through an outage unless `socket_timeout` is set."""
        if _deadline.get() is not None:
            return self._polling  # `_read` retries until the deadline
        return self._patient if is_worker_or_beat() else self._outside_workers

    # -- keys and values -----------------------------------------------------------------------------------------------

    def _get_key_for(self, prefix: str, id: Any, key: Any = "") -> str:
        # Celery would replace all invalid bytes by the same character, so that different ids would share a key.
        found: str = super()._get_key_for(prefix, key_text(id) if isinstance(id, bytes) else id, key)
        return found

    def get(self, key: str | bytes) -> Any:
        """Return the value stored for a key, or None."""
        stored = stored_key(key)
        return _read(lambda: _whole(self._place, stored, _results(self._place).get(stored)))

    def mget(self, keys: Iterable[str | bytes]) -> list[Any]:
        """Return the values stored for several keys."""
        place, wanted = self._place, [stored_key(key) for key in keys]

        def read() -> list[Any]:
            found = place.loop.call(get_all, place.handle(RESULTS, ResultMap), wanted)
            return [_whole(place, key, found.get(key)) for key in wanted]

        return _read(read)

    def set(self, key: str | bytes, value: Any, expires: float | None = None) -> None:
        """Store a value for a key.

        Args:
            expires: The seconds after which the value is removed. None means `result_expires`, and 0 means never.

        Raises:
            SerializationError: The value is a list, which Redis refuses too.
            TooLargeError: The value exceeds 16 MiB.
        """
        if isinstance(value, list):  # it would be taken for the name of a large value
            raise SerializationError(f"{SETTING} cannot store a list under {key!r}: convert it to str or bytes")
        self._put(stored_key(key), plain_value(value), self._ttl(expires))

    def _put(self, key: str, value: Any, ttl: float | None) -> None:
        results = self._patient.handle(RESULTS, ResultMap)
        loop = self._patient.loop

        def put(value: Any) -> Awaitable[None]:
            return _replace(loop, partial(results.put, key, value, ttl=ttl))

        try:
            loop.start(put, value).get()  # unlike `wait`, this continues if a time limit interrupts the caller
        except TooLargeError:
            with refusing("the result"):
                loop.start(_parts(self._patient).write, value, lambda name: put([name]), ttl=ttl).get()

    def delete(self, key: str | bytes) -> None:
        """Forget what is stored for a key."""
        place = self._place
        remove = partial(place.handle(RESULTS, ResultMap).remove, stored_key(key))
        place.loop.start(_replace, place.loop, remove).get()

    def incr(self, key: str | bytes) -> int:
        """Add 1 to the number that is stored for a key, or to 0, and return the sum."""
        return _results(self._place).add(stored_key(key))

    def expire(self, key: str | bytes, value: Any) -> bool:
        """Forget what is stored for a key after `value` seconds. 0 changes nothing. Returns whether the key exists."""
        place = self._place
        stored = stored_key(key)
        found = _results(place).get(stored)
        if found is None or not value:
            return found is not None
        ttl = stored_ttl(value)
        if not ttl:
            self.delete(stored)
            return True
        if isinstance(found, list):
            place.loop.wait(_parts(place).keep, found[0], ttl)
        return _results(place).touch(stored, ttl=ttl)

    # -- results -------------------------------------------------------------------------------------------------------

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **options: Any
    ) -> Any:
        """Store a result as Celery does, but that a first result is one command: a success is never replaced."""
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = bytes_to_str(task_id)
        key = stored_key(self.get_key_for_task(task_id))
        ttl = self._failure_lifetime if state == FAILURE else self._lifetime
        if getattr(request, "chord", None):  # the chord reads this result when its last task is done
            ttl = ttl and self._chord_lifetime and max(ttl, self._chord_lifetime)
        results = _results(self._patient)
        try:
            data = self.encode(meta)
        except EncodeError:
            if self._is_success(key, results.get(key)):
                return result
            raise
        try:
            if (there := results.put_if_absent(key, data, ttl=ttl)) is None:
                return result
        except TooLargeError:
            there = results.get(key)
        if not self._is_success(key, there):
            try:
                self._put(key, data, ttl)
            except TooLargeToStoreError as error:
                if state not in EXCEPTION_STATES:
                    raise  # Celery stores that as the end of the task
                self._store_result(task_id, self.prepare_exception(error), state)  # of an error, it would store nothing
        return result

    def _is_success(self, key: str, found: Any) -> bool:
        data = _whole(self._patient, key, found)
        return data is not None and self.decode_result(data)["status"] == SUCCESS

    def apply_chord(self, header_result_args: Any, body: Any, countdown: float = 1, **options: Any) -> None:
        """Have a task of Celery's look whether a chord is complete, and begin its body then.

        That looks again after `result_chord_retry_interval`. Celery has it begin after a second, when short ones are
        long complete.
        """
        first = FIRST_LOOK_SECONDS if countdown == 1 else countdown
        super().apply_chord(header_result_args, body, countdown=first, **options)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **options: Any) -> None:
        """Store the result of a task in the header of a chord even with `ignore_result`: the chord waits for it."""
        if request.id and self.get_state(request.id) not in READY_STATES:
            self.store_result(request.id, result, state, request=request)

    def is_cached(self, task_id: str) -> bool:
        """Whether a result can be looked at without waiting. So the error of a chord names the task that failed."""
        return True

    # -- waiting -------------------------------------------------------------------------------------------------------

    def wait_for_pending(self, result: Any, callback: Any = None, propagate: bool = True, **options: Any) -> Any:
        """Wait as `AsyncResult.get` does, with the options of `wait_for`."""
        result._maybe_set_cache(self.wait_for(result.id, **options))
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float | None = INTERVAL_SECONDS,
        no_ack: bool = True,
        on_interval: Any = None,
        on_message: Any = None,
    ) -> Any:
        """Wait until a task is done, also through an outage, and return what is stored for it.

        Args: on_interval: Called after each pause. Celery raises from it when an earlier task of a chain has failed.

        Raises:
            celery.exceptions.TimeoutError: The time is up. If there is an outage, the message names its cause.

        Args:
            on_message: Called with each state of the task, such as its progress.
        """
        deadline = _deadline_after(timeout)
        ((_, meta),) = self._watch([task_id], self._read_one, deadline, interval, on_interval, on_message)
        if on_interval:
            with _waiting_until(deadline):
                on_interval()  # an earlier task may have failed since the last call
        return meta

    def iter_native(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float | None = None,
        no_ack: bool = True,
        on_message: Any = None,
        on_interval: Any = None,
    ) -> Iterator[tuple[str, Any]]:
        """Yield the id and the result of each member of a group, which keeps its result from then on."""
        self._ensure_not_eager()
        waiting: dict[str, list[Any]] = {}
        for member in result.results:
            if isinstance(member, ResultSet):
                yield member.id, member.results
            elif member._cache:
                yield member.id, member._cache
            else:
                waiting.setdefault(member.id, []).append(member)
        read = partial(self._read_many, READY_STATES)
        for task_id, meta in self._watch(waiting, read, _deadline_after(timeout), interval, on_interval, on_message):
            for member in waiting[task_id]:
                yield task_id, member._maybe_set_cache(meta)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = None,
        no_ack: bool = True,
        on_message: Any = None,
        on_interval: Any = None,
        max_iterations: int | None = None,
        READY_STATES: Any = READY_STATES,  # noqa: N803  # Celery's name
    ) -> Iterator[tuple[str, Any]]:
        """Yield the ids and results of several tasks as they arrive, and pass each result to `on_message`.

        Raises:
            celery.exceptions.TimeoutError: The time is up. If there is an outage, the message names its cause.
        """
        read = partial(self._read_many, READY_STATES)
        deadline = _deadline_after(timeout)
        watch = self._watch(task_ids, read, deadline, interval, on_interval, None, max_iterations, READY_STATES)
        for task_id, meta in watch:
            if on_message is not None:
                on_message(meta)
            yield bytes_to_str(task_id), meta

    def _read_one(self, task_ids: list[str]) -> dict[str, Any]:
        return {task_id: self.get_task_meta(task_id) for task_id in task_ids}

    def _read_many(self, final_states: Any, task_ids: list[str]) -> dict[str, Any]:
        cached = {task_id: self._cache[task_id] for task_id in task_ids if task_id in self._cache}
        found = {task_id: meta for task_id, meta in cached.items() if meta["status"] in final_states}
        others = [task_id for task_id in task_ids if task_id not in found]
        for task_id, data in zip(others, self.mget(map(self.get_key_for_task, others)), strict=True):
            if data is not None:
                found[task_id] = meta = self.decode_result(data)
                if meta["status"] in final_states:
                    self._cache[task_id] = meta
        return found

    def _watch(
        self,
        task_ids: Iterable[str],
        read: Callable[[list[str]], dict[str, Any]],
        deadline: float,
        interval: float | None,
        on_interval: Any,
        on_message: Any,
        max_iterations: int | None = None,
        final_states: Any = READY_STATES,
    ) -> Iterator[tuple[str, Any]]:
        """Yield each task when it reaches one of `final_states`. `read` returns the current states of tasks."""
        missing = dict.fromkeys(task_ids)
        pause = min(INTERVAL_SECONDS if interval is None else interval, LOOK_SECONDS)
        iterations = 0
        with closing(TaskProgress(self, on_message)) as progress:
            while missing:
                with _waiting_until(deadline):
                    found = read(list(missing))
                progress.report(found, final_states)
                for task_id, meta in found.items():
                    if meta["status"] in final_states:
                        del missing[task_id]
                        yield task_id, meta
                iterations += 1
                if not missing or iterations == max_iterations:
                    return
                if monotonic() >= deadline:
                    raise TimeoutError("The operation timed out.")
                if not max_iterations and progress.listen(self._polling, list(missing)):
                    continue  # a result may have arrived before the listener was registered
                progress.wait(min(pause, deadline - monotonic()))
                if on_interval:
                    with _waiting_until(deadline):
                        on_interval()


class TaskProgress:
    """Listens to the tasks for which a caller waits, and passes their states to `on_message` on the caller's thread."""

    def __init__(self, backend: Backend, on_message: Any) -> None:
        self._backend = backend
        self._on_message = on_message
        self._task_ids: list[str] = []
        self._listeners = ExitStack()
        self._changed = Event()
        self._events: deque[tuple[str, Any]] = deque()
        self._reported: dict[str, str] = {}

    def listen(self, place: Location, missing: list[str]) -> bool:
        """Listen to the missing tasks if no listener is left for them. Returns whether listeners were registered.

        Each listener costs commands, and tasks that began together often end together. Without `on_message`, this
        therefore listens only to the first task. If the cluster refuses, the caller relies on polling.
        """
        if not set(self._task_ids).isdisjoint(missing):
            return False
        self.close()
        self._task_ids = missing[:1] if self._on_message is None else missing
        keys = {task_id: stored_key(self._backend.get_key_for_task(task_id)) for task_id in self._task_ids}
        with suppress(*TROUBLE):
            results = place.handle(RESULTS, ResultMap)
            loop = place.loop

            async def register(method: Any, task_id: str) -> None:
                hear = partial(self._hear, task_id)
                listener = await in_time(results, method, hear, key=keys[task_id], on_gap=self._changed.set)
                self._listeners.callback(loop.tell, listener.close)

            async def register_all() -> None:
                calls = [
                    register(method, task_id) for task_id in keys for method in (results.on_add, results.on_update)
                ]
                for outcome in await gather(*calls, return_exceptions=True):
                    if outcome is not None:
                        raise outcome

            loop.wait(register_all)
        return True

    def _hear(self, task_id: str, change: collections.MapChange[str, Any]) -> None:
        """Note that a state was stored. Called on the loop."""
        if self._on_message is not None and not isinstance(change.new, list):  # the next read finds a large one
            self._events.append((task_id, change.new))
        self._changed.set()

    def wait(self, seconds: float) -> None:
        """Wait until a state is stored, but at most for `seconds`."""
        self._changed.wait(seconds)
        self._changed.clear()

    def report(self, current: dict[str, Any], final_states: Any) -> None:
        """Call `on_message` with the states that the tasks had since the last call, and with their current states."""
        if self._on_message is None:
            return
        events = [self._events.popleft() for _ in range(len(self._events))]
        states = [(task_id, self._backend.decode_result(data)) for task_id, data in events if task_id in current]
        heard = {task_id for task_id, _ in events}  # an event may be newer than the state that was read
        states += [(id, meta) for id, meta in current.items() if meta["status"] in final_states or id not in heard]
        for task_id, meta in states:
            if meta["status"] != PENDING and repr(meta) != self._reported.get(task_id):
                self._reported[task_id] = repr(meta)
                self._on_message(meta)

    def close(self) -> None:
        """Stop listening."""
        self._listeners.close()


def _deadline_after(timeout: float | None) -> float:
    return inf if timeout is None else monotonic() + timeout


@contextmanager
def _waiting_until(deadline: float) -> Iterator[None]:
    token = _deadline.set(deadline)
    try:
        yield
    finally:
        _deadline.reset(token)


def _read(read: Callable[[], T]) -> T:
    """Call `read`. During a wait for a result, repeat it through an outage until the deadline."""
    deadline = _deadline.get()
    if deadline is None:
        return read()
    limit = monotonic() + OUTAGE_SECONDS if deadline == inf else deadline
    while True:
        try:
            return read()
        except TROUBLE as error:
            rest = limit - monotonic()
            if rest <= 0 and deadline == inf:
                raise
            if rest <= 0:
                raise TimeoutError(f"The operation timed out: {error}") from error
        sleep(min(rest, RETRY_SECONDS))


def _check_parents(result: Any) -> None:
    """Raise the error of an earlier task of a chain, as Celery does, but leave an outage to the wait that follows.

    `AsyncResult.get` calls this once before it passes its timeout to the backend, and then repeatedly during the wait.
    """
    if _deadline.get() is not None:
        AsyncResult._maybe_reraise_parent_error(result)
        return
    try:
        with _waiting_until(monotonic()):
            AsyncResult._maybe_reraise_parent_error(result)
    except TimeoutError as error:
        if not isinstance(error.__cause__, TROUBLE):  # a task has raised it
            raise


def _results(place: Location) -> DistributedMap[str, Any]:
    return place.handle(RESULTS, DistributedMap[str, Any])


def _parts(place: Location) -> Parts:
    return Parts(place.loop, place.handle(parts_path(RESULTS), PartMap))


def _whole(place: Location, key: str, found: Any) -> Any:
    """Return the value of which `found` was read from the entry of `key`."""
    while isinstance(found, list):
        if (value := place.loop.wait(_parts(place).read, found[0])) is not None:
            return value
        before, found = found, _results(place).get(key)  # it may have been replaced meanwhile
        if found == before:
            return None
    return found


async def _replace(loop: Loop, command: Callable[[], Future[Any]]) -> None:
    """Run a command that returns the previous value of an entry, and remove the parts of that value.

    Exactly one command gets each value as its result, so concurrent writers leave no parts behind.
    """
    try:
        await _remove_parts_of(loop, command())
    except CommandTimeoutError as error:
        if error.operation is not None:  # the command takes effect when the cluster is back
            loop.start(_remove_parts_of, loop, error.operation)
        raise


async def _remove_parts_of(loop: Loop, previous: Awaitable[Any]) -> None:
    old = await previous
    if isinstance(old, list):
        await _remove_parts(loop, old[0])


async def _remove_parts(loop: Loop, name: str) -> None:
    """Remove a large value. After an outage this continues in the background, because the command has succeeded."""
    try:
        entries = await loop.copycat.get(parts_path(RESULTS), PartMap)
    except TROUBLE:
        loop.start(_remove_parts, loop, name)
    else:
        await Parts(loop, entries).remove(name)
