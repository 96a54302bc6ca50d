"""Histories: logs of client operations and their outcomes, in a format that any checker can read.

A history file is in JSON Lines format. The first line is `{"format": "copycat-history/1"}`, plus any metadata, such as
a seed. Each further line is one event, in chronological order:

    {"time": 1204, "process": 0, "type": "invoke", "f": "put", "resource": "users", "key": "ann", "value": 41}
    {"time": 1519, "process": "nemesis", "type": "info", "f": "stop", "value": "a"}
    {"time": 1733, "process": 0, "type": "ok", "f": "put", "resource": "users", "key": "ann", "value": null}

- `time`: Nanoseconds on a monotonic clock. It never decreases from line to line.
- `process`: The number of a client that performs one operation at a time. The process `"nemesis"` records faults, in
  lines of type `info`.
- `type`: `invoke` starts an operation. `ok` means that it took effect, `fail` that it did not and never will, and
  `info` that the outcome is unknown. After `info`, the process number is never reused, because the operation may still
  take effect. An operation without a completion counts as `info`.
- `f`: The name of the operation.
- `resource`: The resource's path, if the history covers several resources.
- `key`: The part of the resource that the operation addresses, if any.
- `value`: For `invoke`, the argument, or a list of several arguments. For `ok`, the result, which is omitted if it is
  unknown. Null is an ordinary value.
- `index`: The operation's log index, if known.
- `error`: A human-readable error message.

Other fields are ignored. So is a last line that was truncated because the writer was killed. That is safe, because the
recorder writes an invocation before the call, and a completion after it.

Source: docs/how-to/test-under-faults.md "The file".
"""

import json
from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field, replace
from heapq import merge
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from copycat.errors import UsageError

if TYPE_CHECKING:
    from copycat.util.typedefs import JsonObject, JsonValue

FORMAT: Final = "copycat-history/1"
NEMESIS: Final = "nemesis"
INVOKE: Final = "invoke"
OK: Final = "ok"
FAIL: Final = "fail"
INFO: Final = "info"
EVENT_TYPES: Final = (INVOKE, OK, FAIL, INFO)


class _UnknownResultType:
    """The type of UNSTATED."""

    def __repr__(self) -> str:
        return "?"


UNSTATED: Final[Any] = _UnknownResultType()
"""The placeholder for an operation's result when that result is unknown."""


class HistoryError(UsageError, ValueError):
    """A history is inconsistent, or a file is not a valid history.

    Attributes:
        line: The line number in the file, counted from 1, or 0 if the error concerns no particular line.
    """

    def __init__(self, message: str, *, line: int = 0) -> None:
        super().__init__(f"line {line}: {message}" if line else message)
        self.line = line


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """One line of a history: an invocation, a completion or a fault.

    Attributes:
        key: The part of the resource that is addressed, or None if the resource has no keys.
        value: The argument or result. UNSTATED means that the result is unknown.
    """

    time: int
    process: int | str
    type: str
    f: str
    resource: str = ""
    key: Hashable = None
    value: Any = None
    index: int | None = None
    error: str | None = None

    def to_json(self) -> str:
        """Return the event as a line of JSON, without a newline."""
        facts: JsonObject = {"time": self.time, "process": self.process, "type": self.type, "f": self.f}
        if self.resource:
            facts["resource"] = self.resource
        if self.key is not None:
            facts["key"] = self.key
        if self.value is not UNSTATED and (self.value is not None or self.type == OK):
            facts["value"] = self.value
        if self.index is not None:
            facts["index"] = self.index
        if self.error is not None:
            facts["error"] = self.error
        return json.dumps(facts)


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """An invocation paired with its completion.

    Attributes:
        result: The result, or UNSTATED if the result or the outcome is unknown.
        begun: The position of the invocation in the history.
        ended: The position of the completion. None means that the outcome is unknown, so the operation may take effect
            at any later time, or never.
        invoked: The time of the invocation, in nanoseconds.
        completed: The time of the completion, in nanoseconds, or None if the outcome is unknown.
    """

    process: int
    f: str
    resource: str = ""
    key: Hashable = None
    argument: Any = None
    result: Any = UNSTATED
    begun: int = 0
    ended: int | None = None
    invoked: int = 0
    completed: int | None = None
    index: int | None = None
    error: str | None = None

    def __str__(self) -> str:
        """Format the operation like `process 2: put('ann', 41) → None`."""
        arguments = [] if self.key is None else [repr(self.key)]
        if isinstance(self.argument, tuple):
            arguments += [repr(each) for each in self.argument]
        elif self.argument is not None:
            arguments.append(repr(self.argument))
        answer = "unknown" if self.ended is None else repr(self.result)
        return f"process {self.process}: {self.f}({', '.join(arguments)}) → {answer}"


@dataclass(frozen=True, slots=True)
class History:
    """A chronological sequence of events, returned by `read` or by a Recorder.

    `facts` contains the metadata from the header line of the history file.
    """

    events: tuple[Event, ...]
    facts: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        calls = EventOrderValidator()
        for line, event in enumerate(self.events, 2):
            try:
                calls.add_event(event)
            except HistoryError as error:
                raise HistoryError(str(error), line=line) from None

    def __len__(self) -> int:
        return len(self.events)

    def write(self, path: str | Path) -> None:
        """Write the history to `path`, replacing any existing file."""
        lines = [header_line(self.facts), *(event.to_json() for event in self.events)]
        Path(path).write_text("\n".join(lines) + "\n", encoding="utf-8", newline="\n")

    def only(self, *resources: str) -> "History":
        """Return a history with only the operations on the given resources, and all faults."""
        kept = tuple(each for each in self.events if each.resource in resources or each.process == NEMESIS)
        return replace(self, events=kept)

    def counts(self) -> dict[str, int]:
        """Return the number of operations of each outcome: `ok`, `fail` and `info` (unknown).

        A history with few successful operations proves little.
        """
        ends = Counter(event.type for event in self.events if event.process != NEMESIS)
        begun = ends.pop(INVOKE, 0)
        return {OK: ends[OK], FAIL: ends[FAIL], INFO: begun - ends[OK] - ends[FAIL]}

    def operations(self) -> list[Operation]:
        """Return the operations in order of invocation, omitting those that definitely failed."""
        found: dict[int, Operation] = {}  # by position of the invocation
        places: dict[int | str, int] = {}  # the position of each process's open invocation
        for place, event in enumerate(self.events):
            if event.process == NEMESIS:
                continue
            if event.type == INVOKE:
                places[event.process] = place
                found[place] = Operation(
                    process=int(event.process),
                    f=event.f,
                    resource=event.resource,
                    key=event.key,
                    argument=event.value,
                    begun=place,
                    invoked=event.time,
                )
                continue
            begun = places.pop(event.process)
            if event.type == FAIL:
                del found[begun]
            elif event.type == INFO:
                found[begun] = replace(found[begun], index=event.index, error=event.error)
            else:
                found[begun] = replace(
                    found[begun],
                    result=event.value if event.error is None else UNSTATED,
                    ended=place,
                    completed=event.time,
                    index=event.index,
                    error=event.error,
                )
        return list(found.values())


def read(path: str | Path) -> History:
    """Read a history from a file.

    Raises:
        HistoryError: If the file is not a valid history. The message names the line.
        OSError: If the file cannot be read.
    """
    return parse(Path(path).read_bytes())


def parse(data: bytes) -> History:
    """Parse the contents of a history file.

    Raises:
        HistoryError: If the data is not a valid history. The message names the line.
    """
    lines = data.split(b"\n")
    if not _is_complete_line(lines[-1]):
        lines.pop()  # a truncated line, or the empty text after the final newline
    if not lines:
        raise HistoryError(f'the file is empty; the first line of a history is {{"format": "{FORMAT}"}}', line=1)
    facts = _parse_header(lines[0])
    events = []
    for number, line in enumerate(lines[1:], 2):
        try:
            events.append(_parse_event(_parse_json_object(line)))
        except ValueError as error:
            raise HistoryError(str(error), line=number) from None
    return History(tuple(events), facts)


def join(*histories: History) -> History:
    """Merge histories that were recorded concurrently on one machine, ordered by time.

    Among events with the same timestamp, invocations are placed before completions, so that their operations count as
    concurrent.

    Raises:
        HistoryError: If a process number appears in more than one history.
    """
    seen: set[int | str] = set()
    facts: JsonObject = {}
    for each in histories:
        processes = {event.process for event in each.events} - {NEMESIS}
        if shared := seen & processes:
            raise HistoryError(f"process {min(shared, key=str)} is in two of the histories to be joined")
        seen |= processes
        facts.update(each.facts)
    streams = (each.events for each in histories)
    return History(tuple(merge(*streams, key=lambda event: (event.time, event.type != INVOKE))), facts)


def header_line(facts: "Mapping[str, JsonValue]") -> str:
    """Return the first line of a history file, without a newline.

    Raises:
        HistoryError: If `facts` has the key "format".
    """
    if "format" in facts:
        raise HistoryError(f"the format cannot be passed as metadata: it is always {FORMAT}")
    return json.dumps({"format": FORMAT, **facts})


def to_hashable(value: Any) -> Hashable:
    """Convert a value to the hashable, JSON-compatible form that checkers use.

    Lists become tuples, and dicts become sorted tuples of pairs. NaN, infinities and other values that JSON cannot
    represent become their `repr`.
    """
    if value is None or value is UNSTATED or isinstance(value, str | int):
        return value
    if isinstance(value, float):
        return value if value - value == 0 else repr(value)
    if isinstance(value, list | tuple):
        return tuple(to_hashable(each) for each in value)
    if isinstance(value, dict):
        return tuple(sorted(((str(key), to_hashable(each)) for key, each in value.items()), key=lambda pair: pair[0]))
    return repr(value)


class EventOrderValidator:
    """Tracks the open operation of each process in a history, and rejects events that are out of order."""

    def __init__(self) -> None:
        self._last_time = 0
        self._open_invocations: dict[int | str, Event] = {}
        self._processes_with_unknown_outcome: set[int | str] = set()

    def add_event(self, event: Event) -> None:
        """Validate and record the next event.

        Raises:
            HistoryError: If the event is inconsistent with the earlier events.
        """
        if event.time < self._last_time:
            raise HistoryError(f"time goes back from {self._last_time} to {event.time}")
        self._last_time = event.time
        process = event.process
        if process == NEMESIS:
            if event.type != INFO:
                raise HistoryError(f"the nemesis has lines of type {INFO} only, not {event.type}")
            return
        begun = self._open_invocations.get(process)
        if process in self._processes_with_unknown_outcome:
            raise HistoryError(f"process {process} is used again after {INFO}; use a new process number")
        if event.type == INVOKE:
            if begun is not None:
                raise HistoryError(f"process {process} invokes {event.f} while its {begun.f} is open")
            self._open_invocations[process] = event
            return
        if begun is None:
            raise HistoryError(f"process {process} ends {event.f} without having invoked it")
        if (begun.f, begun.resource, begun.key) != (event.f, event.resource, event.key):
            raise HistoryError(
                f"process {process} ends {_describe_operation(event)}, but its open operation is "
                f"{_describe_operation(begun)}"
            )
        del self._open_invocations[process]
        if event.type == INFO:
            self._processes_with_unknown_outcome.add(process)


# -- reading a line ----------------------------------------------------------------------------------------------------


def _is_complete_line(line: bytes) -> bool:
    """Return whether a final line without a newline is nevertheless a complete JSON object."""
    try:
        _parse_json_object(line)
    except ValueError:
        return False
    return True


def _parse_json_object(line: bytes) -> "JsonObject":
    try:
        value = json.loads(line.decode("utf-8"))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"not JSON: {error}") from None
    if not isinstance(value, dict):
        raise ValueError("not a JSON object")
    return value


def _parse_header(line: bytes) -> "JsonObject":
    try:
        facts = _parse_json_object(line)
    except ValueError as error:
        raise HistoryError(str(error), line=1) from None
    found = facts.pop("format", None)
    if found != FORMAT:
        raise HistoryError(f"the format is {found!r}; the supported format is {FORMAT!r}", line=1)
    return facts


def _parse_event(facts: "JsonObject") -> Event:
    process = facts.get("process")
    if process != NEMESIS and not _is_non_negative_int(process):
        raise ValueError(f'process must be a non-negative integer, or "{NEMESIS}", not {process!r}')
    kind = facts.get("type")
    if kind not in EVENT_TYPES:
        raise ValueError(f"type must be one of {', '.join(EVENT_TYPES)}, not {kind!r}")
    _validate_field("time", facts.get("time"), "a non-negative integer", _is_non_negative_int)
    _validate_field("f", facts.get("f"), "a non-empty string", lambda value: isinstance(value, str) and value)
    _validate_field("resource", facts.get("resource", ""), "text", lambda value: isinstance(value, str))
    _validate_field("error", facts.get("error"), "text", lambda value: value is None or isinstance(value, str))
    _validate_field(
        "index",
        facts.get("index"),
        "a non-negative integer",
        lambda value: value is None or _is_non_negative_int(value),
    )
    return Event(
        time=facts["time"],
        process=facts["process"],
        type=kind,
        f=facts["f"],
        resource=facts.get("resource", ""),
        key=to_hashable(facts.get("key")),
        value=to_hashable(facts.get("value", UNSTATED if kind == OK else None)),
        index=facts.get("index"),
        error=facts.get("error"),
    )


def _validate_field(name: str, value: "JsonValue", expected: str, is_valid: "Callable[[JsonValue], object]") -> None:
    if not is_valid(value):
        raise ValueError(f"{name} must be {expected}, not {value!r}")


def _is_non_negative_int(value: "JsonValue") -> bool:
    return type(value) is int and value >= 0


def _describe_operation(event: Event) -> str:
    return " ".join(str(each) for each in (event.f, event.resource, event.key) if each not in ("", None))
