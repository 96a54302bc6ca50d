"""Reads at every consistency level, checked against the log: each sees the state at one index.

All clients append to a ledger, and read its length together with the index. A read may be old, but never wrong: at that
index the ledger had exactly this length. For each client the index only grows, whichever servers it asks, and a read
includes the client's own earlier calls and the events that it got. What one member says alone may be older, and then it
says so. A linearizable read also includes everything that
any client had learnt before it began, from reads, too. So does a lease read, because clocks here drift no more than
leases allow. A serializable read includes what any client had seen `staleness_seconds` before it began.
"""

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from random import Random
from typing import Final

from copycat.handle import Copycat
from copycat.raft.core.config import RaftConfig
from copycat.resource import ConsistencyLevel
from copycat.testing.history import INVOKE, OK, Event, History
from copycat_trials.workload.ledger import Ledger, LedgerListener, Look, client_of, entries_of
from copycat_trials.workload.work import CALL_SECONDS, Check, Work, breaches_seen, checked, notes

LEVELS = {
    ConsistencyLevel.LINEARIZABLE: "11",
    ConsistencyLevel.LINEARIZABLE_LEASE: "12",
    ConsistencyLevel.SERIALIZABLE: "13",
}
BURSTS = (1, 2, 4)
LOOKS = 0.6  # of all calls
LOOK_SECONDS = 5.0
UNKNOWN = -1  # the position of what was not acknowledged
INDICES: Final = "indices"
STALENESS: Final = "staleness_seconds"
"""The fact of a history that says how old a SERIALIZABLE answer may be; without it, that of the default times holds."""


def staleness_seconds(config: RaftConfig) -> float:
    """Return how old a SERIALIZABLE answer may be when its query is called: a leader without a majority steps down
    after an election timeout, and what its followers know then is fresh for two heartbeats.

    Source: protocol §3.6.
    """
    return (config.election_timeout_ms + config.freshness_ms) / 1000


class ReadsWork(Work):
    """Every client appends and looks, several times in a turn. Who waits for an append looks nevertheless."""

    path = "reads"

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        ledger: Ledger = await self.create(client, self.path, Ledger)
        listener = LedgerListener(self, name, ledger)
        number = 0

        async def append() -> None:
            nonlocal number
            token = f"{name}-{number}"
            number += 1
            record = self.recorder.caller(self.path).record
            await record("append", partial(ledger.append, token, timeout=CALL_SECONDS), value=token)

        async def look() -> None:
            found = await look_at(self, name, ledger, chooser.choice(list(LEVELS)))
            listener.expect(found.count, f"saw {found.count} entries at {found.index}")

        async def act(call: Callable[[], Awaitable[object]], calls: int) -> None:
            await listener.listen()
            await self.together([partial(self.counted, call)] * calls)

        await asyncio.gather(
            self.repeat(chooser, partial(act, append), bursts=BURSTS, share=1 - LOOKS),
            self.repeat(chooser, partial(act, look), bursts=BURSTS, share=LOOKS),
        )

    async def conclude(self, client: Copycat) -> None:
        ledger: Ledger = await client.create(self.path, Ledger)
        self.note(INDICES, await ledger.indices())
        await self.recorder.caller(self.path).record("read", ledger.read)

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        knowledge = Knowledge(history.only(cls.path))
        staleness = history.facts.get(STALENESS, staleness_seconds(RaftConfig()))
        indices = [index for event in notes(history, cls.path, INDICES) for index in event.value]
        entries = entries_of(history.only(cls.path))
        breaches = [*breaches_seen(history, cls.path), *knowledge.breaches(staleness)]
        if entries is not None:
            breaches += knowledge.differences(indices, [str(entry) for entry in entries])
        yield checked(
            f"{cls.path}: the state at one index, new enough", len(knowledge.answers) + len(knowledge.alone), breaches
        )


async def look_at(work: Work, name: str, ledger: Ledger, level: ConsistencyLevel) -> Look:
    """Look at the ledger as the client of this name, and record that."""
    return await work.recorder.caller(work.path).record(
        "look",
        partial(ledger.look, consistency=level, timeout=LOOK_SECONDS),
        value=[name, level.name],
        result=lambda found: [found.index, found.count, found.last],
    )


async def look_alone(work: Work, ledger: Ledger, age: Callable[[], float | None]) -> Look:
    """Look at the ledger as one member has it, and record that with how many seconds the answer says may be missing."""
    return await work.recorder.caller(work.path).record(
        "look alone",
        partial(ledger.look, consistency=ConsistencyLevel.SERIALIZABLE),
        result=lambda found: [found.index, found.count, found.last, age()],
    )


# -- the judge ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """The answer to a look.

    Attributes:
        told: the most that any client had seen before it was asked for, and that this one had before it came.
        shown: the most that any client had seen before it was asked for, and that this one had before it came.
        before: how many appends its client had called when it asked.
        asked: when that was, in ns.
    """

    name: str
    level: ConsistencyLevel
    look: Look
    told: Look
    shown: Look
    before: int
    asked: int

    def __str__(self) -> str:
        return f"{self.name} saw {self.look.count} entries at {self.look.index} by {self.level.name}"


class Knowledge:
    """The knowledge that clients had of a ledger, in the order of its history."""

    def __init__(self, history: History) -> None:
        self.answers: list[Answer] = []
        self._told = Look()
        self._since = [(0, self._told)]  # when that became more, in ns, and what it was then
        self._shown: dict[str, Look] = defaultdict(Look)  # by client
        self._appended: dict[str, list[int]] = defaultdict(list)  # by client, the positions in the order of the calls
        self._places: dict[int | str, tuple[str, int]] = {}  # by process: whose append it is at, and its number
        self._asked: dict[int | str, tuple[Event, Look, int]] = {}  # by process: the look it is at, `told` and `before`
        self.alone: list[tuple[Answer, float | None]] = []  # of one member, and how old they are by its own word
        for event in history.events:
            if event.f == "append":
                self._take_append(event)
            elif event.f == "look":
                self._take_look(event)
            elif event.f == "look alone":
                self._take_look_alone(event)

    def _take_append(self, event: Event) -> None:
        if event.type == INVOKE:
            client = client_of(event.value)
            self._places[event.process] = client, len(self._appended[client])
            self._appended[client].append(UNKNOWN)
        elif event.type == OK and isinstance(event.value, int):
            client, number = self._places[event.process]
            self._appended[client][number] = event.value
            self._learn(client, Look(count=event.value + 1), event.time)

    def _take_look(self, event: Event) -> None:
        if event.type == INVOKE:
            self._asked[event.process] = event, self._told, len(self._appended[event.value[0]])
        elif event.type == OK:
            question, told, before = self._asked[event.process]
            name, level = question.value
            answer = Answer(
                name=name,
                level=ConsistencyLevel[level],
                look=Look(*event.value),
                told=told,
                shown=self._shown[name],
                before=before,
                asked=question.time,
            )
            self.answers.append(answer)
            self._learn(name, answer.look, event.time)

    def _take_look_alone(self, event: Event) -> None:
        if event.type == INVOKE:
            self._asked[event.process] = event, self._told, 0
        elif event.type == OK:
            question, told, _ = self._asked[event.process]
            *look, age = event.value
            answer = Answer(
                name="one member",
                level=ConsistencyLevel.SERIALIZABLE,
                look=Look(*look),
                told=told,
                shown=Look(),
                before=0,
                asked=question.time,
            )
            self.alone.append((answer, age))

    def _learn(self, client: str, look: Look, time: int) -> None:
        self._shown[client], told = _latest(self._shown[client], look), _latest(self._told, look)
        if told != self._told:
            self._told = told
            self._since.append((time, told))

    def age(self, answer: Answer) -> float:
        """Return for how many seconds more had been known when it was asked for."""
        at = bisect_right(self._since, False, key=lambda known: _is_older(answer.look, known[1]))
        return max(0, answer.asked - self._since[at][0]) / 1e9 if at < len(self._since) else 0.0

    def breaches(self, staleness: float) -> Iterator[str]:
        """Yield what was older than its level allows, or than what the client had seen."""
        for answer in self.answers:
            told = answer.told
            shown = answer.shown
            if answer.level is ConsistencyLevel.SERIALIZABLE:
                if (age := self.age(answer)) > staleness:
                    yield f"13: {answer}, when more had been known for {age:.3f} s"
            elif _is_older(answer.look, told):
                yield f"{LEVELS[answer.level]}: {answer}, when {told.count} at {told.index} were known"
            if _is_older(answer.look, shown):
                yield f"13: {answer}, after {shown.count} at {shown.index}"
        for answer, known_age in self.alone:
            if known_age is not None and (age := self.age(answer)) > known_age + staleness:
                yield f"46: {answer}, and said that {known_age:.3f} s were missing, not {age:.3f} s"

    def differences(self, indices: list[int], entries: list[str]) -> Iterator[str]:
        """Yield what was not the state at its index, or lacks what the client had appended before.

        Args:
            indices: of the log, at which each of these entries was appended.
        """
        # By number of calls, how many entries there are at least once all of these were executed.
        own = {name: [0, *accumulate((at + 1 for at in mine), max)] for name, mine in self._appended.items()}
        for answer in [*self.answers, *(alone for alone, _ in self.alone)]:
            look = answer.look
            count = bisect_right(indices, look.index)
            if look.count != count or look.last != (entries[count - 1] if count else ""):
                yield f"13: {answer}, the last {look.last!r}; but the log has {count} up to there"
            if answer.before and look.count < own[answer.name][answer.before]:
                yield f"13: {answer}, and had appended number {own[answer.name][answer.before]} before"


def _is_older(look: Look, other: Look) -> bool:
    return look.index < other.index or look.count < other.count


def _latest(look: Look, other: Look) -> Look:
    """The most of both."""
    return Look(max(look.index, other.index), max(look.count, other.count))
