"""A workload that checks reads at every consistency level against the log.

All clients append to a ledger, and read its length together with the log index. A read may be stale, but must be
correct: the ledger had exactly that length at that index. For each client, the index never decreases, whichever server
responds, and a read reflects the client's own earlier writes and the events that it has received. A stale read from a
single member may be older, but must report its age.

A linearizable read also reflects everything that any client had observed before the read started, including through
other reads. So does a lease read, because clock drift in these tests stays within the lease's bound. A serializable
read reflects everything that any client had observed `staleness_seconds` earlier.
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
LOOKS = 0.6
LOOK_SECONDS = 5.0
UNKNOWN = -1  # for an append that was not acknowledged
INDICES: Final = "indices"
STALENESS: Final = "staleness_seconds"
"""The history metadata key for the allowed staleness of SERIALIZABLE reads.

If a history lacks this key, the staleness follows from the default timeouts.
"""


def staleness_seconds(config: RaftConfig) -> float:
    """Return the maximum staleness of a SERIALIZABLE read at the moment of its invocation.

    A leader without a quorum steps down after one election timeout, and its followers consider their state fresh for
    two more heartbeats.

    Source: protocol §3.6.
    """
    return (config.election_timeout_ms + config.freshness_ms) / 1000


class ReadsWork(Work):
    """A workload in which every client sends bursts of appends and, independently, bursts of reads."""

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
    """Read the ledger's summary at the consistency `level`, and record the read for the client `name`."""
    return await work.recorder.caller(work.path).record(
        "look",
        partial(ledger.look, consistency=level, timeout=LOOK_SECONDS),
        value=[name, level.name],
        result=lambda found: [found.index, found.count, found.last],
    )


async def look_alone(work: Work, ledger: Ledger, age: Callable[[], float | None]) -> Look:
    """Read the ledger's summary from a single member, and record it with the staleness that the member reports."""
    return await work.recorder.caller(work.path).record(
        "look alone",
        partial(ledger.look, consistency=ConsistencyLevel.SERIALIZABLE),
        result=lambda found: [found.index, found.count, found.last, age()],
    )


# -- the checker -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """A completed read of the ledger, with the lower bounds that its result must satisfy.

    Attributes:
        seen_by_any_client: The newest state that any client had observed when the read was invoked.
        seen_by_this_client: The newest state that this client had observed when the read completed.
        earlier_appends: The number of appends that this client had invoked before the read.
        invoked_at: The time of the invocation, in nanoseconds.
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
    """Reconstructs from a history which ledger state the clients had observed at each read, to check the reads."""

    def __init__(self, history: History) -> None:
        self.answers: list[Answer] = []
        self._told = Look()
        self._since = [(0, self._told)]  # (time in ns, state) for each increase of the newest observed state
        self._shown: dict[str, Look] = defaultdict(Look)  # by client
        self._appended: dict[str, list[int]] = defaultdict(list)  # by client, in call order
        self._places: dict[int | str, tuple[str, int]] = {}  # by process: the client, and the number of its append
        # By process: the invocation, the newest state seen by then, and the client's number of earlier appends.
        self._asked: dict[int | str, tuple[Event, Look, int]] = {}
        self.alone: list[tuple[Answer, float | None]] = []  # with the staleness that the member reported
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
        """Return for how many seconds a newer state had been observed when the read was invoked."""
        at = bisect_right(self._since, False, key=lambda known: _is_older(answer.look, known[1]))
        return max(0, answer.asked - self._since[at][0]) / 1e9 if at < len(self._since) else 0.0

    def breaches(self, staleness: float) -> Iterator[str]:
        """Yield a violation for each read that is too stale for its level, or older than its client has seen."""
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
        """Yield a violation for each read that differs from the log at its index, or misses its client's own appends.

        Args:
            indices: The log index at which each of `entries` was appended.
        """
        # For each client and each n: the minimum length of the ledger after the client's first n appends.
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
    """Return a summary with the larger index and the larger count of two summaries."""
    return Look(max(look.index, other.index), max(look.count, other.count))
