"""Recording of client operations as a history, while they run.

    with Recorder("run.jsonl", seed=7) as recorder:
        caller = recorder.caller("users")
        await caller.record("put", lambda: users.put("ann", 41), key="ann", value=41)

The invocation is written before the call, and the completion after the result has arrived, so each operation takes
effect between its two lines. See `Caller.record` for how failed operations are recorded.
"""

import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TextIO, TypeVar

from copycat.errors import Outcome
from copycat.testing.history import (
    FAIL,
    INFO,
    INVOKE,
    NEMESIS,
    OK,
    UNSTATED,
    Event,
    EventOrderValidator,
    History,
    HistoryError,
    header_line,
    to_hashable,
)
from copycat.util.clock import Clock, SystemClock

if TYPE_CHECKING:
    from copycat.util.typedefs import JsonObject, JsonValue

R = TypeVar("R")


class Recorder:
    """A thread-safe recorder of client operations, which writes a history to memory or to a file.

    Args:
        path: The file to create or replace. Each line is flushed to the operating system immediately, so it survives a
            crash of the process. With None, events are stored in memory, for `history`.
        clock: The source of timestamps. Timestamps from processes on one machine are comparable; see `join`.
        first: The first process number to assign.
        step: The increment between process numbers. Use `first` and `step` to give concurrent recorders disjoint
            numbers.
        **facts: Metadata for the header line, such as `seed=7`.
    """

    def __init__(
        self,
        path: str | Path | None = None,
        *,
        clock: Clock | None = None,
        first: int = 0,
        step: int = 1,
        **facts: Any,
    ) -> None:
        self._clock = clock if clock is not None else SystemClock()
        self._next_process_number = first
        self._process_number_step = step
        self._header_metadata = facts
        self._validator = EventOrderValidator()
        self._events: list[Event] = []
        self._lock = threading.Lock()  # keeps the lines in timestamp order
        first_line = header_line(facts)
        self._file: TextIO | None = None
        if path is not None:
            self._file = open(path, "w", encoding="utf-8", newline="\n", buffering=1)  # noqa: SIM115 – closed on exit
            self._file.write(first_line + "\n")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the file, if any, after which nothing more can be written to it. It is safe to call this twice."""
        if self._file is not None:
            self._file.close()

    @property
    def history(self) -> History:
        """The history that has been recorded in memory so far.

        Raises:
            HistoryError: If the recorder writes to a file. Use `read` instead.
        """
        if self._file is not None:
            raise HistoryError(f"this history is in the file {self._file.name}; read that")
        return History(tuple(self._events), self._header_metadata)

    def caller(self, resource: str = "") -> "Caller":
        """Create a Caller, whose operations address the resource path `resource` by default."""
        return Caller(self, resource)

    def fault(self, f: str, value: Any = None) -> None:
        """Record the start or end of a fault, for example `fault("stop", "a")`."""
        self.take(process=NEMESIS, type=INFO, f=f, value=value)

    def take(self, *, value: Any = None, key: Any = None, **facts: Any) -> None:
        """Record an event with the current time.

        Raises:
            HistoryError: If the event is inconsistent with the earlier events.
        """
        with self._lock:
            time = round(self._clock.monotonic() * 1e9)
            event = Event(time=time, key=to_hashable(key), value=to_hashable(value), **facts)
            self._validator.add_event(event)
            if self._file is None:
                self._events.append(event)
            else:
                self._file.write(event.to_json() + "\n")

    def new_process(self) -> int:
        """Return an unused process number."""
        with self._lock:
            process = self._next_process_number
            self._next_process_number += self._process_number_step
            return process


class Caller:
    """Records the operations of one client that makes one call at a time.

    Create a Caller with `Recorder.caller`. Its operations share a process number in the history. After an operation
    with an unknown outcome, the Caller switches to a new process number, because that operation may still take effect.
    """

    def __init__(self, recorder: Recorder, resource: str) -> None:
        self._recorder = recorder
        self._resource = resource
        self._process_number: int | None = None
        self._open_operation: JsonObject | None = None

    async def record(
        self,
        f: str,
        start: Callable[[], Awaitable[R]],
        *,
        key: Any = None,
        value: Any = None,
        resource: str | None = None,
        result: Callable[[R], Any] | None = None,
    ) -> R:
        """Record an invocation, await `start()`, record the completion, and return the result.

        An exception from `start()` is recorded according to its `outcome`, and then re-raised. It becomes `fail` if the
        operation was not applied, `ok` without a result if it was applied, and otherwise `info`. Cancellations and
        errors without an `outcome` also become `info`.

        Args:
            value: The operation's argument, or a list of several arguments.
            result: A function that converts the result before it is recorded. With None, it is recorded unchanged.

        Raises:
            HistoryError: If this caller already has an open operation.
        """
        self.invoke(f, key=key, value=value, resource=resource)
        try:
            answer = await start()
            shown = answer if result is None else result(answer)
        except BaseException as error:
            self.failed(error)
            raise
        self.ok(shown)
        return answer

    def invoke(self, f: str, *, key: Any = None, value: Any = None, resource: str | None = None) -> None:
        """Record the start of an operation.

        Raises:
            HistoryError: If this caller already has an open operation.
        """
        if self._process_number is None:
            self._process_number = self._recorder.new_process()
        path = self._resource if resource is None else resource
        about: JsonObject = {"process": self._process_number, "f": f, "resource": path, "key": key}
        self._recorder.take(type=INVOKE, value=value, **about)
        self._open_operation = about

    def ok(self, value: Any = UNSTATED, *, index: int | None = None, error: str | None = None) -> None:
        """Record that the open operation took effect, with the result `value`, or UNSTATED if that is unknown."""
        self._record_completion(OK, value=value, index=index, error=error)

    def fail(self, error: str | None = None) -> None:
        """Record that the open operation did not take effect, and never will."""
        self._record_completion(FAIL, error=error)

    def info(self, error: str | None = None) -> None:
        """Record that the outcome of the open operation is unknown."""
        self._record_completion(INFO, error=error)
        self._process_number = None

    def failed(self, error: BaseException) -> None:
        """Complete the open operation as `fail`, `ok` or `info`, according to the `outcome` of `error`."""
        outcome = getattr(error, "outcome", Outcome.UNKNOWN)
        words = f"{type(error).__name__}: {error}".removesuffix(": ")
        if outcome is Outcome.NOT_APPLIED:
            self.fail(words)
        elif outcome is Outcome.APPLIED:
            self.ok(error=words)
        else:
            self.info(words)

    def _record_completion(self, kind: str, **facts: "JsonValue") -> None:
        about, self._open_operation = self._open_operation, None
        if about is None:
            raise HistoryError(f"cannot record {kind}: this caller has no open operation")
        self._recorder.take(type=kind, **about, **facts)
