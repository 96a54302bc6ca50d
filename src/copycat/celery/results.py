"""Celery's results, in a map from which each goes after `result_expires`. A large one is a list there, with the name of
its `Parts`."""

from asyncio import gather
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from threading import Event
from time import monotonic
from typing import Any, Final

from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import TimeoutError
from celery.states import EXCEPTION_STATES, FAILURE, PENDING, READY_STATES, SUCCESS
from kombu.utils.encoding import bytes_to_str

from copycat import collections
from copycat.blocking import DistributedMap
from copycat.celery.broker import PartMap, TooLargeToStoreError, parts_path, refusing
from copycat.errors import IndeterminateError, RetryableError, SessionError, TooLargeError
from copycat.plugins import PATIENCE_SECONDS, TROUBLE, Location, Parts, get_all, in_time
from copycat.util.waiting import Backoff

RESULTS: Final = "celery/results"
SETTING: Final = "result_backend"

LOOK_SECONDS: Final = 5.0
"""How often a caller looks for its result, beside listening: a message may be missed with a lost session."""

TROUBLE_SECONDS: Final = 30.0
"""So long a caller without a time limit waits for a cluster that is away."""

FIRST_LOOK_SECONDS: Final = 0.1
INTERVAL_SECONDS: Final = 0.5
"""How often Celery looks for the results of a group."""

ResultMap = collections.DistributedMap[str, Any]


class Backend(KeyValueStoreBackend):
    """Results by task. Callers that wait for one get it at once."""

    key_t = bytes_to_str
    supports_native_join = True
    supports_autoexpire = True
    supports_result_compression = True
    supports_failure_expires = True
    persistent = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url, **options)
        how = app.conf.result_backend_transport_options
        patience = how.get("socket_timeout", PATIENCE_SECONDS)
        self._place = Location(url or "", how.get("open"), setting=SETTING, patience=patience)
        self._workplace = Location(url or "", how.get("open"), setting=SETTING)  # for workers, which have time
        self._lifetime = self.prepare_expires(self.expires, type=float) or None
        self._failure_lifetime = self._lifetime
        if (of_failures := app.conf.get("result_failure_expires")) is not None:
            self._failure_lifetime = self.prepare_expires(of_failures, type=float) or None

    def as_uri(self, include_password: bool = False) -> str:
        """The URL as it was given, for logs: there is no password in it."""
        return self.url or ""

    @property
    def _results(self) -> DistributedMap[str, Any]:
        return self._place.handle(RESULTS, DistributedMap[str, Any])

    @property
    def _kept(self) -> DistributedMap[str, Any]:
        """The same map, for what must not be lost in an election."""
        return self._workplace.handle(RESULTS, DistributedMap[str, Any])

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Whether another try may succeed: writing a result twice does no harm."""
        return isinstance(exc, RetryableError | IndeterminateError | SessionError)

    def get(self, key: str) -> Any:
        """Return the value stored for a key, or None."""
        return self._whole(key, self._results.get(key))

    def mget(self, keys: Iterable[str]) -> list[Any]:
        """Return the values stored for several keys."""
        wanted = list(keys)
        found = self._place.loop.call(get_all, self._place.handle(RESULTS, ResultMap), wanted)
        return [self._whole(key, found.get(key)) for key in wanted]

    def set(self, key: str, value: Any) -> None:
        """Store something for a key. Raises TooLargeError."""
        self._put(key, value, self._lifetime)

    def _put(self, key: str, value: Any, ttl: float | None) -> None:
        try:
            old = self._kept.put(key, value, ttl=ttl)
        except TooLargeError:
            results = self._workplace.handle(RESULTS, ResultMap)
            with refusing("the result"):
                write = _parts(self._workplace).write
                old = self._workplace.loop.wait(write, value, lambda name: results.put(key, [name], ttl=ttl), ttl=ttl)
        _remove_parts(self._workplace, old)

    def _whole(self, key: str, found: Any) -> Any:
        """Return what was stored, of which this was found under its key."""
        while isinstance(found, list):
            if (value := self._place.loop.wait(_parts(self._place).read, found[0])) is not None:
                return value
            before, found = found, self._results.get(key)  # it may have been replaced meanwhile
            if found == before:
                return None
        return found

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **options: Any
    ) -> Any:
        """Store a result as Celery does, but that a first result is one command: a success is never replaced."""
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = bytes_to_str(task_id)
        key, data = self.get_key_for_task(task_id), self.encode(meta)
        ttl = self._failure_lifetime if state == FAILURE else self._lifetime
        try:
            if (there := self._kept.put_if_absent(key, data, ttl=ttl)) is None:
                return result
        except TooLargeError:
            there = self._kept.get(key)
        if (there := self._whole(key, there)) is None or self.decode_result(there)["status"] != SUCCESS:
            try:
                self._put(key, data, ttl)
            except TooLargeToStoreError as error:
                if state not in EXCEPTION_STATES:
                    raise  # Celery stores that as the end of the task
                self._store_result(task_id, self.prepare_exception(error), state)  # of an error, it would store nothing
        return result

    def apply_chord(self, header_result_args: Any, body: Any, countdown: float = 1, **options: Any) -> None:
        """Have a task of Celery's look whether a chord is complete, and begin its body then.

        That looks again after `result_chord_retry_interval`. Celery has it begin after a second, when short ones are
        long complete.
        """
        first = FIRST_LOOK_SECONDS if countdown == 1 else countdown
        super().apply_chord(header_result_args, body, countdown=first, **options)

    def is_cached(self, task_id: str) -> bool:
        """Whether a result can be looked at without waiting. So the error of a chord names the task that failed."""
        return True

    def delete(self, key: str) -> None:
        """Forget what is stored for a key."""
        _remove_parts(self._place, self._results.remove(key))

    def expire(self, key: str, value: float) -> None:
        """Forget what is stored for a key after so many seconds; 0: never."""
        if value and self._results.touch(key, ttl=value) and isinstance(found := self._results.get(key), list):
            self._place.loop.wait(_parts(self._place).keep, found[0], value)

    def wait_for_pending(self, result: Any, on_message: Any = None, **options: Any) -> Any:
        """Wait as `AsyncResult.get` does. on_message: is called with each state of the task, such as its progress."""
        if on_message is not None:
            waiting = {name: options[name] for name in ("timeout", "interval", "on_interval") if name in options}
            self.wait_for(result.id, on_message=on_message, **waiting)
        return super().wait_for_pending(result, **options)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_interval: Any = None,
        on_message: Any = None,
    ) -> Any:
        """Wait until a task is done. Raises TimeoutError, and what `on_interval` does: that a task before it failed.

        A caller that waits also waits for the cluster: until its time is up, or for half a minute.
        """
        self._ensure_not_eager()
        began, pauses, progress = monotonic(), Backoff(FIRST_LOOK_SECONDS), TaskProgress(self, task_id, on_message)
        while True:
            rest = None if timeout is None else max(0.0, began + timeout - monotonic())
            try:
                return self._wait_for(task_id, rest, interval, on_interval, progress)
            except TROUBLE as error:
                if rest == 0:
                    raise TimeoutError(f"The operation timed out: {error}") from error
                if timeout is None and monotonic() > began + TROUBLE_SECONDS:
                    raise
            pauses.block()

    def _wait_for(
        self, task_id: str, timeout: float | None, interval: float, on_interval: Any, progress: "TaskProgress"
    ) -> Any:
        meta = progress.look()
        if meta["status"] in READY_STATES:
            if on_interval:
                on_interval()  # that may have become known since the caller looked
            return meta
        until = None if timeout is None else monotonic() + timeout
        changed = progress.changed
        with self._heard(self.get_key_for_task(task_id), progress.hear):
            while (meta := progress.look())["status"] not in READY_STATES:
                rest = LOOK_SECONDS if until is None else min(until - monotonic(), LOOK_SECONDS)
                if rest <= 0:
                    raise TimeoutError("The operation timed out.")
                changed.wait(min(interval, rest) if on_interval else rest)
                changed.clear()
                if on_interval:
                    on_interval()
        return meta

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = None,
        no_ack: bool = True,
        on_message: Any = None,
        on_interval: Any = None,
        max_iterations: int | None = None,
        **options: Any,
    ) -> Iterator[tuple[str, Any]]:
        """Yield the results of several tasks as they are there, with their ids. Raises TimeoutError.

        While some are missing, it looks for all of them every `interval` seconds, and when one that it listens to is
        there: tasks that began together often end so.
        """
        missing, interval = set(task_ids), INTERVAL_SECONDS if interval is None else interval
        until = None if timeout is None else monotonic() + timeout
        while missing:
            for task_id, meta in super().get_many(set(missing), interval=0, on_message=on_message, max_iterations=1):
                missing.discard(task_id)
                yield task_id, meta
            if not missing or max_iterations:
                return
            rest = interval if until is None else min(interval, max(0.0, until - monotonic()))
            try:
                self.wait_for(next(iter(missing)), timeout=rest, on_interval=on_interval)
            except TimeoutError:
                if until is not None and monotonic() >= until:
                    raise

    @contextmanager
    def _heard(self, key: str, hear: Callable[[Any], object]) -> Iterator[None]:
        """Have `hear` called whenever something is stored for a key. Both kinds of that are asked for at once."""
        loop, results = self._place.loop, self._place.handle(RESULTS, ResultMap)

        async def listen() -> tuple[Any, ...]:
            return await gather(
                in_time(results, results.on_add, hear, key=key), in_time(results, results.on_update, hear, key=key)
            )

        listeners = loop.wait(listen)
        try:
            yield
        finally:
            for listener in listeners:
                loop.tell(listener.close)


class TaskProgress:
    """The states of a task for which a caller waits. on_message: is called with each, on the caller's thread."""

    def __init__(self, backend: Backend, task_id: str, on_message: Any) -> None:
        self._backend = backend
        self._task_id = task_id
        self._on_message = on_message
        self._heard: deque[Any] = deque()
        self._told = ""
        self.changed = Event()

    def hear(self, change: collections.MapChange[str, Any]) -> None:
        """Something was stored. Called on the loop."""
        if self._on_message is not None and not isinstance(change.new, list):  # a large one is seen by looking
            self._heard.append(change.new)
        self.changed.set()

    def look(self) -> Any:
        """Return the state of the task, and pass on those that it had since the last look."""
        meta = self._backend.get_task_meta(self._task_id)
        if self._on_message is not None:
            states = [self._backend.decode_result(self._heard.popleft()) for _ in range(len(self._heard))]
            if meta["status"] in READY_STATES or not states:  # else they may be newer
                states.append(meta)
            for state in states:
                if state["status"] != PENDING and repr(state) != self._told:
                    self._told = repr(state)
                    self._on_message(state)
        return meta


def _parts(place: Location) -> Parts:
    return Parts(place.loop, place.handle(parts_path(RESULTS), PartMap))


def _remove_parts(place: Location, old: Any) -> None:
    """Remove the parts of what was under a key, if it had any."""
    if isinstance(old, list):
        place.loop.wait(_parts(place).remove, old[0])
