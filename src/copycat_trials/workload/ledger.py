"""A workload on an append-only ledger, to which clients concurrently append unique tokens.

Each acknowledged token must be at the position that its response named. No token may appear twice, and no refused token
may appear at all. Each client's tokens must be in call order. A listener must receive each entry once, in order and
without gaps.
"""

import asyncio
from asyncio import Future
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random

from copycat.errors import CopycatError
from copycat.handle import Copycat
from copycat.resource import Commit, ConsistencyLevel, Executor, Resource, Session, StateMachine, Timeout
from copycat.testing.delivery import ListenerRecorder
from copycat.testing.history import FAIL, INFO, INVOKE, OK, UNSTATED, Event, History
from copycat_trials.workload.work import (
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    filter_by_path,
    make_check_result,
    reported_violations,
)

APPEND_COMMAND_ID = 1
READ_QUERY_ID = 2
LISTEN_COMMAND_ID = 3
SUMMARY_QUERY_ID = 4
LOG_INDICES_QUERY_ID = 5
NEW_ENTRY_EVENT_ID = 1
FINAL_ENTRY = "last"


class LedgerMachine(StateMachine, name="copycat.testing.ledger", version=1):
    """The state machine of a ledger, which is an append-only list of strings."""

    entries: list[str]
    indices: list[int]  # the log index of each entry
    _listeners: dict[int, int]  # session -> instance

    def __init__(self) -> None:
        self.entries = []
        self.indices = []
        self._listeners = {}

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register_command(APPEND_COMMAND_ID, self._append)
        executor.register_command(LISTEN_COMMAND_ID, self._listen)
        executor.register_query(READ_QUERY_ID, lambda commit: list(self.entries))
        executor.register_query(SUMMARY_QUERY_ID, self._look)
        executor.register_query(LOG_INDICES_QUERY_ID, lambda commit: list(self.indices))

    def close(self, session: Session) -> None:
        self._listeners.pop(session.id, None)

    def _append(self, commit: Commit, token: str) -> int:
        self.entries.append(token)
        self.indices.append(commit.index)
        for session_id, instance in self._listeners.items():
            session = self._executor.session(session_id)
            if session is not None:
                self._executor.publish(session, instance, NEW_ENTRY_EVENT_ID, len(self.entries) - 1, token)
        return len(self.entries) - 1

    def _listen(self, commit: Commit) -> int:
        self._listeners[commit.session.id] = commit.instance
        return len(self.entries)

    def _look(self, commit: Commit) -> list[int | str]:
        return [commit.index, len(self.entries), self.entries[-1] if self.entries else ""]


@dataclass(frozen=True, slots=True)
class LedgerSummary:
    """The number of entries and the last entry of a ledger at one log index."""

    index: int = 0
    count: int = 0
    last: str = ""


class Ledger(Resource, machine=LedgerMachine):
    """The client handle of a ledger. See `LedgerListener` for its events."""

    def append(self, token: str, *, timeout: Timeout = ...) -> Future[int]:
        """Append a token, and return its position."""
        return self.command(APPEND_COMMAND_ID, token, timeout=timeout, what="append")

    def read(self) -> Future[list[str]]:
        """Return all entries."""
        return self.query(READ_QUERY_ID, what="read")

    def summary(self, *, consistency: ConsistencyLevel, timeout: Timeout = ...) -> Future[LedgerSummary]:
        """Return the ledger's length and last entry, with the log index at which they were read."""
        return self.query(
            SUMMARY_QUERY_ID,
            consistency=consistency,
            timeout=timeout,
            decode=lambda answer: LedgerSummary(*answer),
            what="look",
        )

    def indices(self) -> Future[list[int]]:
        """Return the log index at which each entry was appended."""
        return self.query(LOG_INDICES_QUERY_ID, what="indices")


class LedgerListener:
    """Records the ledger events that one client receives. Each session is a separate process in the history."""

    def __init__(self, work: ResourceWorkload, name: str, ledger: Ledger) -> None:
        self._workload = work
        self._name = name
        self._ledger = ledger
        self._last_position: int | None = None  # of the last entry received in this session
        self.is_listening = False
        self.has_received_final_entry = False
        ledger.on_event(NEW_ENTRY_EVENT_ID, self._on_entry)
        ledger.session.on_recovery(self._on_new_session)

    async def listen(self) -> None:
        """Subscribe to new entries in the current session, unless already subscribed.

        If the subscription fails, no error is raised, and `is_listening` stays false.
        """
        if self.is_listening:
            return
        self.is_listening = True
        self._last_position = None
        self._close_recorder()
        listener_recorder = self._workload.listener_recorders[self._name] = ListenerRecorder(
            self._workload.recorder, self._workload.path
        )
        try:
            await listener_recorder.try_open(lambda: self._ledger.command(LISTEN_COMMAND_ID, what="listen"))
        except CopycatError:
            self.is_listening = False

    def _on_entry(self, _index: int, position: int, token: str) -> None:
        self._last_position = position
        self._workload.listener_recorders[self._name].on_value([position, token])
        self.has_received_final_entry |= token == FINAL_ENTRY

    def _on_new_session(self, _session: int) -> None:
        self.is_listening = False
        self._close_recorder()

    def _close_recorder(self) -> None:
        if self._name in self._workload.listener_recorders:
            self._workload.listener_recorders[self._name].close()

    def check_events_preceded_response(self, count: int, what: str) -> None:
        """Report a violation if a response shows a ledger entry whose event this listener has not received yet.

        Args:
            count: The number of ledger entries that the response shows to exist.
            what: A description of the response, for the message.
        """
        latest = self._last_position if self.is_listening and not self._ledger.session.is_lost else None
        if latest is not None and latest + 1 < count:
            self._workload.report_violation(
                f"14: {self._name} {what} before it received the event for position {latest + 1}"
            )


class Appender:
    """Appends one client's unique tokens to a ledger, and records the operations."""

    def __init__(self, work: ResourceWorkload, name: str, ledger: Ledger) -> None:
        self._workload = work
        self._name = name
        self._ledger = ledger
        self._token_count = 0
        self.listener = LedgerListener(work, name, ledger)

    async def append(self) -> None:
        """Append the next token, and record the outcome instead of raising an error."""
        token = f"{self._name}-{self._token_count}"
        self._token_count += 1
        append = partial(self._ledger.append, token)
        record = self._workload.recorder.caller(self._workload.path).record
        try:
            position = await self._workload.call_and_count_outcome(lambda: record("append", append, value=token))
        except CopycatError:
            return
        self.listener.check_events_preceded_response(position + 1, f"was answered {position}")


class LedgerWorkload(ResourceWorkload):
    """A workload in which every client appends to a shared ledger, and listens for its new entries."""

    path = "ledger"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._appenders: dict[str, Appender] = {}

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        appender = await self.open(name, client)

        async def run_step(calls: int) -> None:
            await appender.listener.listen()
            await asyncio.gather(*(appender.append() for _ in range(calls)))

        await self.repeat(rng, run_step, bursts=(1, 1, 2, 5, 20))

    async def open(self, name: str, client: Copycat) -> Appender:
        """Open the ledger for the named client, and return the client's Appender."""
        appender = self._appenders[name] = Appender(self, name, await self.create(client, self.path, Ledger))
        return appender

    async def send_final_messages(self, client: Copycat) -> None:
        ledger: Ledger = await client.create(self.path, Ledger)
        await self.recorder.caller(self.path).record("append", partial(ledger.append, FINAL_ENTRY), value=FINAL_ENTRY)

    async def read_final_state(self, client: Copycat) -> None:
        ledger: Ledger = await client.create(self.path, Ledger)
        await self.recorder.caller(self.path).record("read", ledger.read)

    def have_all_events_arrived(self) -> bool:
        """Return whether every live, listening client has received the final entry."""
        return all(
            appender.listener.has_received_final_entry
            or not appender.listener.is_listening
            or self.environment.is_dead(name)
            for name, appender in self._appenders.items()
        )

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        yield check_entries(history, cls.path)
        yield check_events(history, cls.path)


# -- the checkers ------------------------------------------------------------------------------------------------------

AppendEventPair = tuple[Event, Event | None]
"""The invocation event of an append, and its completion event if there is one."""


def client_of_token(token: Hashable) -> str:
    """Return the name of the client that appended `token`."""
    return str(token).rpartition("-")[0]


def check_entries(history: History, path: str, client_of: Callable[[Hashable], str] = client_of_token) -> CheckResult:
    """Check that the ledger has each acknowledged entry once, at its reported position, and no refused entry.

    Each client's entries must also be in call order.
    """
    ledger = filter_by_path(history, path)
    entries = final_entries(ledger)
    appends = list(pair_append_events(ledger))
    name = f"{path}: exactly once, nothing lost, in order"
    if entries is None:
        return make_check_result(name, 0, [f"25: no client read the final state of {path}"] if appends else [])
    return make_check_result(name, len(appends), _entry_violations(entries, appends, client_of))


def final_entries(history: History) -> Sequence[Hashable] | None:
    """Return the entries from the last full read of the ledger, or None if the history has no such read."""
    found = [event.value for event in history.events if event.f == "read" and event.type == OK]
    return found[-1] if found else None


def pair_append_events(history: History) -> Iterator[AppendEventPair]:
    """Return the (invocation, completion) of each append, in order of invocation."""
    found: list[list[Event]] = []
    begun: dict[int | str, list[Event]] = {}
    for event in history.events:
        if event.f == "append" and event.type == INVOKE:
            begun[event.process] = [event]
            found.append(begun[event.process])
        elif event.f == "append":
            begun[event.process].append(event)
    return ((each[0], each[1] if len(each) > 1 else None) for each in found)


def _entry_violations(
    entries: Sequence[Hashable], appends: Sequence[AppendEventPair], client_of: Callable[[Hashable], str]
) -> Iterator[str]:
    for token, count in Counter(entries).items():
        if count > 1:
            yield f"15: {token} is in the ledger {count} times"
    known = {begin.value for begin, _ in appends}
    yield from (f"10: {token} is in the ledger, but was never appended" for token in entries if token not in known)
    place = {token: position for position, token in enumerate(entries)}
    last: dict[str, int] = {}  # by client: the position of its latest entry
    answered = -1  # the highest position acknowledged before the current append was invoked
    ends = sorted((end for _, end in appends if end is not None and end.type == OK), key=lambda end: end.time)
    waiting = iter(ends)
    following = next(waiting, None)
    for begin, end in appends:
        while following is not None and following.time < begin.time:
            if isinstance(following.value, int):
                answered = max(answered, following.value)
            following = next(waiting, None)
        at = place.get(begin.value)
        if end is not None and end.type == OK and end.value is not UNSTATED and end.value != at:
            yield f"25: {begin.value} was acknowledged at {end.value} and is {'gone' if at is None else f'at {at}'}"
        if at is None:
            continue
        if end is not None and end.type == FAIL:
            yield f"33: {begin.value} was reported as not applied, but is at position {at}"
        if at <= answered:
            yield f"10: {begin.value} is at {at}, but was submitted after position {answered} was acknowledged"
        client = client_of(begin.value)
        if at < last.get(client, -1):
            yield f"14: {begin.value} is at {at}, before its client's earlier entry at {last[client]}"
        last[client] = max(at, last.get(client, -1))


def check_events(history: History, path: str) -> CheckResult:
    """Check that each listener received every ledger entry in order, for as long as it was subscribed."""
    ledger = filter_by_path(history, path)
    heard = sum(event.f == "receive" and event.type == OK for event in ledger.events)
    violations = [*reported_violations(history, path), *_event_violations(final_entries(ledger) or (), ledger)]
    return make_check_result(f"{path}: events once, in order, no gap", heard, violations)


def _event_violations(entries: Sequence[Hashable], history: History) -> Iterator[str]:
    first: dict[int | str, int] = {}  # the position at which each process started listening
    heard: dict[int | str, list[tuple[int, Hashable]]] = {}
    excused: set[int | str] = set()
    for event in history.events:
        if event.f == "listen" and event.type == OK and isinstance(event.value, int):
            first[event.process] = event.value
        elif event.f == "receive" and event.type == OK and isinstance(event.value, tuple):
            position, token = event.value
            heard.setdefault(event.process, []).append((position, token))
        elif event.f == "close" or event.type == INFO:
            excused.add(event.process)
    for process, begins in first.items():
        run = heard.get(process, [])
        expected = min(begins, run[0][0]) if run else begins
        for position, token in run:
            if position != expected:
                yield f"16: process {process} received the event for position {position} instead of {expected}"
            if entries[position : position + 1] != (token,):
                yield f"16: process {process} received {token} for position {position}, which has a different entry"
            expected = position + 1
        if process not in excused and expected < len(entries):
            yield f"16: process {process} received no events from position {expected} on, of {len(entries)} entries"


# -- bursts ------------------------------------------------------------------------------------------------------------

BURST_TASKS_PER_CLIENT = 3
BURST_CALLS_PER_TASK = 12
BURST_PAUSE_SECONDS = 0.01  # between calls, so that the burst lasts a while


class BurstWorkload(LedgerWorkload):
    """A workload in which every client sends a rapid burst of appends whenever `environment.rush` is set.

    Fault injectors set that event just before a fault, so that commands are in flight when the fault occurs.
    """

    path = "rush"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        appender = None
        while not self.context.is_stopped:
            await self.environment.rush.wait()
            if appender is None:
                appender = await self.open(name, client)
            await asyncio.gather(*(self._append_burst(appender) for _ in range(BURST_TASKS_PER_CLIENT)))

    async def _append_burst(self, appender: Appender) -> None:
        for _ in range(BURST_CALLS_PER_TASK):
            if not self.context.is_stopped:
                await appender.append()
                await asyncio.sleep(BURST_PAUSE_SECONDS)

    async def send_final_messages(self, client: Copycat) -> None:
        """Do nothing, because this workload has no listeners."""

    async def read_final_state(self, client: Copycat) -> None:
        if self._appenders:
            await super().read_final_state(client)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        yield check_entries(history, cls.path)
