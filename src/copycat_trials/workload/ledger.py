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
from copycat.testing.delivery import Hearing
from copycat.testing.history import FAIL, INFO, INVOKE, OK, UNSTATED, Event, History
from copycat_trials.workload.work import Check, Site, Work, breaches_seen, checked, of_kind

APPEND = 1
READ = 2
LISTEN = 3
LOOK = 4
INDICES = 5
ENTRY = 1
LAST = "last"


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
        executor.register_command(APPEND, self._append)
        executor.register_command(LISTEN, self._listen)
        executor.register_query(READ, lambda commit: list(self.entries))
        executor.register_query(LOOK, self._look)
        executor.register_query(INDICES, lambda commit: list(self.indices))

    def close(self, session: Session) -> None:
        self._listeners.pop(session.id, None)

    def _append(self, commit: Commit, token: str) -> int:
        self.entries.append(token)
        self.indices.append(commit.index)
        for session_id, instance in self._listeners.items():
            session = self._executor.session(session_id)
            if session is not None:
                self._executor.publish(session, instance, ENTRY, len(self.entries) - 1, token)
        return len(self.entries) - 1

    def _listen(self, commit: Commit) -> int:
        self._listeners[commit.session.id] = commit.instance
        return len(self.entries)

    def _look(self, commit: Commit) -> list[int | str]:
        return [commit.index, len(self.entries), self.entries[-1] if self.entries else ""]


@dataclass(frozen=True, slots=True)
class Look:
    """The number of entries and the last entry of a ledger at one log index."""

    index: int = 0
    count: int = 0
    last: str = ""


class Ledger(Resource, machine=LedgerMachine):
    """The client handle of a ledger. See `LedgerListener` for its events."""

    def append(self, token: str, *, timeout: Timeout = ...) -> Future[int]:
        """Append a token, and return its position."""
        return self.command(APPEND, token, timeout=timeout, what="append")

    def read(self) -> Future[list[str]]:
        """Return all entries."""
        return self.query(READ, what="read")

    def look(self, *, consistency: ConsistencyLevel, timeout: Timeout = ...) -> Future[Look]:
        """Return the ledger's length and last entry, with the log index at which they were read."""
        return self.query(
            LOOK, consistency=consistency, timeout=timeout, decode=lambda answer: Look(*answer), what="look"
        )

    def indices(self) -> Future[list[int]]:
        """Return the log index at which each entry was appended."""
        return self.query(INDICES, what="indices")


class LedgerListener:
    """Records the ledger events that one client receives. Each session is a separate process in the history."""

    def __init__(self, work: Work, name: str, ledger: Ledger) -> None:
        self._work = work
        self._name = name
        self._ledger = ledger
        self._latest: int | None = None  # of the last entry received in this session
        self.hears = False
        self.has_heard_last = False
        ledger.on_event(ENTRY, self._heard)
        ledger.session.on_recovery(self._end)

    async def listen(self) -> None:
        """Subscribe to new entries in the current session, unless already subscribed.

        A failure is not raised, and leaves `is_listening` false.
        """
        if self.hears:
            return
        self.hears = True
        self._latest = None
        self._close()
        hearing = self._work.hearings[self._name] = Hearing(self._work.recorder, self._work.path)
        try:
            await hearing.begin(lambda: self._ledger.command(LISTEN, what="listen"))
        except CopycatError:
            self.hears = False

    def _heard(self, _index: int, position: int, token: str) -> None:
        self._latest = position
        self._work.hearings[self._name].take([position, token])
        self.has_heard_last |= token == LAST

    def _end(self, _session: int) -> None:
        self.hears = False
        self._close()

    def _close(self) -> None:
        if self._name in self._work.hearings:
            self._work.hearings[self._name].close()

    def expect(self, count: int, what: str) -> None:
        """Report a violation if a response reflects `count` entries whose events have not all arrived before it."""
        latest = self._latest if self.hears and not self._ledger.session.is_lost else None
        if latest is not None and latest + 1 < count:
            self._work.report(f"14: {self._name} {what} before it heard of {latest + 1}")


class Appender:
    """Appends one client's unique tokens to a ledger, and records the operations."""

    def __init__(self, work: Work, name: str, ledger: Ledger) -> None:
        self._work = work
        self._name = name
        self._ledger = ledger
        self._count = 0
        self.listener = LedgerListener(work, name, ledger)

    async def append(self) -> None:
        """Append the next token, and record the outcome instead of raising an error."""
        token = f"{self._name}-{self._count}"
        self._count += 1
        append = partial(self._ledger.append, token)
        record = self._work.recorder.caller(self._work.path).record
        try:
            position = await self._work.counted(lambda: record("append", append, value=token))
        except CopycatError:
            return
        self.listener.expect(position + 1, f"was answered {position}")


class LedgerWork(Work):
    """A workload in which every client appends to a shared ledger, and listens for its new entries."""

    path = "ledger"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._appenders: dict[str, Appender] = {}

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        appender = await self.open(name, client)

        async def act(calls: int) -> None:
            await appender.listener.listen()
            await asyncio.gather(*(appender.append() for _ in range(calls)))

        await self.repeat(chooser, act, bursts=(1, 1, 2, 5, 20))

    async def open(self, name: str, client: Copycat) -> Appender:
        """Open the ledger for the named client, and return the client's Appender."""
        appender = self._appenders[name] = Appender(self, name, await self.create(client, self.path, Ledger))
        return appender

    async def say_last(self, client: Copycat) -> None:
        ledger: Ledger = await client.create(self.path, Ledger)
        await self.recorder.caller(self.path).record("append", partial(ledger.append, LAST), value=LAST)

    async def conclude(self, client: Copycat) -> None:
        ledger: Ledger = await client.create(self.path, Ledger)
        await self.recorder.caller(self.path).record("read", ledger.read)

    def is_settled(self) -> bool:
        """Return whether every live, listening client has received the final entry."""
        return all(
            appender.listener.has_heard_last or not appender.listener.hears or self.ground.is_dead(name)
            for name, appender in self._appenders.items()
        )

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        yield judge_entries(history, cls.path)
        yield judge_events(history, cls.path)


# -- the checkers ------------------------------------------------------------------------------------------------------

Append = tuple[Event, Event | None]
"""The invocation event of an append, and its completion event if there is one."""


def client_of(token: Hashable) -> str:
    """Return the name of the client that appended `token`."""
    return str(token).rpartition("-")[0]


def judge_entries(history: History, path: str, client_of: Callable[[Hashable], str] = client_of) -> Check:
    """Check that the ledger has each acknowledged entry once, at its reported position, and no refused entry.

    Each client's entries must also be in call order.
    """
    ledger = of_kind(history, path)
    entries = entries_of(ledger)
    appends = list(appends_of(ledger))
    name = f"{path}: exactly once, nothing lost, in order"
    if entries is None:
        return checked(name, 0, [f"25: no client read {path} in the end"] if appends else [])
    return checked(name, len(appends), _entries(entries, appends, client_of))


def entries_of(history: History) -> Sequence[Hashable] | None:
    """Return the entries from the last full read of the ledger, or None if the history has no such read."""
    found = [event.value for event in history.events if event.f == "read" and event.type == OK]
    return found[-1] if found else None


def appends_of(history: History) -> Iterator[Append]:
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


def _entries(
    entries: Sequence[Hashable], appends: Sequence[Append], client_of: Callable[[Hashable], str]
) -> Iterator[str]:
    for token, count in Counter(entries).items():
        if count > 1:
            yield f"15: {token} is there {count} times"
    known = {begin.value for begin, _ in appends}
    yield from (f"10: {token} is there, and it was never appended" for token in entries if token not in known)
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
            yield f"33: {begin.value} was said not to be applied and is at {at}"
        if at <= answered:
            yield f"10: {begin.value} is at {at}, but when it was appended position {answered} had been answered"
        client = client_of(begin.value)
        if at < last.get(client, -1):
            yield f"14: {begin.value} is at {at}, before what its client appended earlier, at {last[client]}"
        last[client] = max(at, last.get(client, -1))


def judge_events(history: History, path: str) -> Check:
    """Check that each listener received every entry, in order, from its subscription until it was closed or failed."""
    ledger = of_kind(history, path)
    heard = sum(event.f == "receive" and event.type == OK for event in ledger.events)
    breaches = [*breaches_seen(history, path), *_hearing(entries_of(ledger) or (), ledger)]
    return checked(f"{path}: events once, in order, no gap", heard, breaches)


def _hearing(entries: Sequence[Hashable], history: History) -> Iterator[str]:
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
                yield f"16: process {process} heard of {position} when {expected} was next"
            if entries[position : position + 1] != (token,):
                yield f"16: process {process} heard {token} at {position}, where there is another"
            expected = position + 1
        if process not in excused and expected < len(entries):
            yield f"16: process {process} heard nothing from {expected} on, of {len(entries)} entries"


# -- bursts ------------------------------------------------------------------------------------------------------------

CALLERS = 3
CALLS = 12
BREATH_SECONDS = 0.01  # between calls, so that the burst lasts a while


class RushWork(LedgerWork):
    """A workload in which every client sends a rapid burst of appends whenever the `rush` event is set.

    A fault can set the event to make sure that commands are in flight when the fault strikes.
    """

    path = "rush"

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        appender = None
        while not self.site.is_over:
            await self.ground.rush.wait()
            if appender is None:
                appender = await self.open(name, client)
            await asyncio.gather(*(self._hurry(appender) for _ in range(CALLERS)))

    async def _hurry(self, appender: Appender) -> None:
        for _ in range(CALLS):
            if not self.site.is_over:
                await appender.append()
                await asyncio.sleep(BREATH_SECONDS)

    async def say_last(self, client: Copycat) -> None:
        """Do nothing, because this workload has no listeners."""

    async def conclude(self, client: Copycat) -> None:
        if self._appenders:
            await super().conclude(client)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        yield judge_entries(history, cls.path)
