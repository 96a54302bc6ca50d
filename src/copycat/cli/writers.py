"""Writers that remember what was acknowledged, and the reader that compares it with the data.

Each writer has a map and a session of its own, and writes two kinds of keys, which show both loss and duplication:

- unique keys, each written once. A put returns the previous value, which must be None. Anything else means that the
  same put took effect before.
- one chained key. Its n-th put writes n and must return n−1: n means that this put took effect twice, less that an
  acknowledged one is gone.

Besides, the same clients do each `ClientJob` at once: they count together, take turns with a lock, and elect a
publisher. A job, too, remembers what was acknowledged, and compares it with the data in the end.

A call with an unknown outcome counts as neither acknowledged nor lost: it may have happened or not.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from copycat.atomic import DistributedAtomicValue
from copycat.client import CopycatClient
from copycat.collections.map import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedTopic, Term
from copycat.errors import CopycatError, IndeterminateError, Outcome, RetryableError, SessionError

CHAIN = "chain"
SESSION_TIMEOUT_S = 15.0
READ_CHUNK = 2_000

Map = DistributedMap[str, str]


@dataclass(slots=True)
class Tally:
    """The tally of what all writers together had acknowledged, and when. Times are the event loop's, in seconds."""

    acknowledged: int = 0
    last: float = 0.0
    longest_gap: float = 0.0

    def add(self, count: int, now: float) -> None:
        """`count` more acknowledgements arrived."""
        if self.acknowledged:
            self.longest_gap = max(self.longest_gap, now - self.last)
        self.last = now
        self.acknowledged += count


@dataclass(slots=True, kw_only=True)
class Pace:
    """The pace at which the writers write now: each has `batch` puts in flight, then rests for `rest` seconds."""

    batch: int
    rest: float = 0.0
    is_over: bool = False


@dataclass(slots=True)
class Row:
    """One line of the result."""

    acknowledged: int = 0
    found: int = 0
    lost: int = 0
    duplicated: int = 0

    def __add__(self, other: "Row") -> "Row":
        return Row(
            self.acknowledged + other.acknowledged,
            self.found + other.found,
            self.lost + other.lost,
            self.duplicated + other.duplicated,
        )


@dataclass(slots=True)
class Writer:
    """One client. `run` writes until the pace is over."""

    name: str
    client: CopycatClient
    map: Map
    next_key: int = 0
    acknowledged: list[int] = field(default_factory=list)
    keys_duplicated: int = 0
    chain_next: int = 1
    chain_acknowledged: list[int] = field(default_factory=list)
    chain_unsure: set[int] = field(default_factory=set)
    chain_lost: int = 0
    chain_duplicated: int = 0

    async def run(self, pace: Pace, tally: Tally) -> None:
        """Write. Raises what says that a put can never succeed."""
        loop = asyncio.get_running_loop()
        while not pace.is_over:
            first = self.next_key
            link = self.chain_next
            self.next_key += pace.batch
            puts = [self.map.put(key_of(number), self.value_of(number)) for number in range(first, self.next_key)]
            chained = self.map.put(CHAIN, str(link))
            *results, previous = await asyncio.gather(*puts, chained, return_exceptions=True)
            outcomes = map(self._take, range(first, self.next_key), results)
            done = sum(outcomes, start=int(self._take_chained(link, previous)))
            if done:
                tally.add(done, loop.time())
            if pace.rest or not done:
                await asyncio.sleep(pace.rest or 0.01)

    @property
    def unacknowledged(self) -> int:
        """The number of puts that failed, or ended unknown."""
        return self.next_key - len(self.acknowledged) + self.chain_next - 1 - len(self.chain_acknowledged)

    def value_of(self, number: int) -> str:
        """The value of a unique key: about 100 bytes that no other key has."""
        return f"{self.name}/{number}".ljust(100, ".")

    def _take(self, number: int, result: Any) -> bool:
        """Note the outcome of one unique key's put; returns whether it was acknowledged."""
        if isinstance(result, BaseException):
            _raise_unless_expected(result)
            return False
        self.acknowledged.append(number)
        if result is not None:
            self.keys_duplicated += 1
        return True

    def _take_chained(self, link: int, previous: Any) -> bool:
        if isinstance(previous, BaseException):
            _raise_unless_expected(previous)
            if isinstance(previous, CopycatError) and previous.outcome is Outcome.NOT_APPLIED:
                return False
            self.chain_unsure.add(link)
            self.chain_next = link + 1
            return False
        self.chain_next = link + 1
        self.chain_acknowledged.append(link)
        before = int(previous or 0)
        if before >= link:
            self.chain_duplicated += 1
        else:
            # Between the value found and this link there may be only links whose outcome is unknown.
            self.chain_lost += sum(missing not in self.chain_unsure for missing in range(before + 1, link))
        return True


def key_of(number: int) -> str:
    """A unique key."""
    return f"key-{number}"


async def read_back(client: CopycatClient, writer: Writer) -> tuple[Row, Row]:
    """Compare what `writer` had acknowledged with what `client` reads: its unique keys, and its chained key."""
    values = await client.create(writer.map.path, DistributedMap[str, str])
    keys = Row(acknowledged=len(writer.acknowledged), duplicated=writer.keys_duplicated)
    for start in range(0, len(writer.acknowledged), READ_CHUNK):
        chunk = writer.acknowledged[start : start + READ_CHUNK]
        found = await asyncio.gather(*(values.get(key_of(number)) for number in chunk))
        keys.found += sum(value == writer.value_of(number) for number, value in zip(chunk, found, strict=True))
    keys.lost = keys.acknowledged - keys.found
    end = int(await values.get(CHAIN) or 0)
    return keys, _chain_row(writer, end)


def _chain_row(writer: Writer, end: int) -> Row:
    links = len(writer.chain_acknowledged)
    missing = sum(link > end for link in writer.chain_acknowledged)
    # What is there must be the last link acknowledged, or a later one whose outcome is unknown.
    last = max(writer.chain_acknowledged, default=0)
    is_foreign = end > last and end not in writer.chain_unsure
    lost = min(links, writer.chain_lost + missing)
    return Row(links, links - lost, lost, writer.chain_duplicated + is_foreign)


def _raise_unless_expected(error: BaseException) -> None:
    """A put may fail while servers are down; anything else is a mistake, to be seen."""
    if not isinstance(error, RetryableError | IndeterminateError | SessionError):
        raise error


async def open_writers(addresses: str, count: int) -> list[Writer]:
    """Open so many clients, each with a map of its own."""

    async def make(number: int) -> Writer:
        name = f"demo-{number}"
        client = CopycatClient(addresses, session_timeout=SESSION_TIMEOUT_S, timeout=None)
        await client.open()
        return Writer(name, client, await client.create(name, DistributedMap[str, str]))

    return list(await asyncio.gather(*(make(number) for number in range(1, count + 1))))


REST_S = 0.02
TERM_S = 1.0  # a leader makes room for the next one after so long
HEAR_S = 10.0  # how long to wait for messages under way, in the end

TURN = "turn"


class ClientJob(Protocol):
    """Something all clients do until the pace is over."""

    name: str

    async def run(self, pace: Pace) -> None: ...

    async def read_back(self, reader: CopycatClient) -> Row:
        """Compare what was acknowledged with what `reader` finds."""


@dataclass(slots=True)
class Counting:
    """A counter by compare-and-set: each success is one more, and there must be as many as it says in the end."""

    values: list[DistributedAtomicValue[int]]
    name: str = "counter"
    acknowledged: int = 0
    unsure: int = 0

    async def run(self, pace: Pace) -> None:
        async with asyncio.TaskGroup() as tasks:
            for value in self.values:
                tasks.create_task(self._count(value, pace))

    async def _count(self, value: DistributedAtomicValue[int], pace: Pace) -> None:
        while not pace.is_over:
            try:
                now = await value.get()
                done = await value.compare_and_set(now, (now or 0) + 1)
                self.acknowledged += done  # apart from the await: the others count meanwhile
            except IndeterminateError:
                self.unsure += 1
            except (RetryableError, SessionError):
                pass
            await asyncio.sleep(REST_S)

    async def read_back(self, reader: CopycatClient) -> Row:
        value = await reader.create(self.values[0].path, DistributedAtomicValue[int])
        return compare(self.acknowledged, self.unsure, await value.get() or 0)


@dataclass(slots=True)
class TakingTurns:
    """A lock, and something only its holder may touch: reading it and writing it back would lose turns of two at once.

    A token that is not larger than the last holder's counts as a turn taken twice.
    """

    locks: list[tuple[DistributedLock, DistributedMap[str, list[int]]]]
    name: str = "lock"
    acknowledged: int = 0
    unsure: int = 0
    out_of_order: int = 0

    async def run(self, pace: Pace) -> None:
        async with asyncio.TaskGroup() as tasks:
            for lock, notes in self.locks:
                tasks.create_task(self._take_turns(lock, notes, pace))

    async def _take_turns(self, lock: DistributedLock, notes: DistributedMap[str, list[int]], pace: Pace) -> None:
        while not pace.is_over:
            try:
                async with lock.hold() as held:
                    token, turns = await notes.get(TURN) or [0, 0]
                    self.out_of_order += held.token <= token
                    await notes.put(TURN, [held.token, turns + 1])
                self.acknowledged += 1
            except (IndeterminateError, RetryableError, SessionError):
                self.unsure += 1
            await asyncio.sleep(REST_S)

    async def read_back(self, reader: CopycatClient) -> Row:
        notes = await reader.create(self.locks[0][1].path, DistributedMap[str, list[int]])
        _, turns = await notes.get(TURN) or [0, 0]
        row = compare(self.acknowledged, self.unsure, turns)
        row.duplicated += self.out_of_order
        return row


@dataclass(slots=True)
class Publishing:
    """An election whose leader publishes its epoch and a number. All must hear every message once, in one order."""

    elections: list[tuple[DistributedLeaderElection, DistributedTopic[list[int]]]]
    name: str = "topic"
    acknowledged: list[tuple[int, int]] = field(default_factory=list)
    unsure: set[tuple[int, int]] = field(default_factory=set)
    heard: list[list[tuple[int, int]]] = field(default_factory=list)  # by listener
    gaps: int = 0
    patience: float = HEAR_S

    async def listen(self) -> None:
        """Hear what is published from now on."""
        for _, topic in self.elections:
            heard: list[tuple[int, int]] = []
            self.heard.append(heard)
            await topic.on_message(partial(_note, heard), on_gap=self._gap)

    def _gap(self) -> None:
        self.gaps += 1

    async def run(self, pace: Pace) -> None:
        async with asyncio.TaskGroup() as tasks:
            for election, topic in self.elections:
                tasks.create_task(self._stand(election, topic, pace))

    async def _stand(self, election: DistributedLeaderElection, topic: DistributedTopic[list[int]], pace: Pace) -> None:
        async def lead(term: Term) -> None:
            loop = asyncio.get_running_loop()
            end = loop.time() + TERM_S
            number = 0
            while loop.time() < end and not pace.is_over:
                number += 1
                message = term.epoch, number
                self.unsure.add(message)
                await topic.publish(list(message))
                self.unsure.discard(message)
                self.acknowledged.append(message)
                await asyncio.sleep(REST_S)

        while not pace.is_over:
            try:
                await election.run(lead)
            except (IndeterminateError, RetryableError, SessionError):
                await asyncio.sleep(REST_S)

    async def read_back(self, reader: CopycatClient) -> Row:
        """Return who heard what; `reader` is not needed."""
        expected = set(self.acknowledged)
        try:
            async with asyncio.timeout(self.patience):
                while not all(expected <= set(heard) for heard in self.heard):  # noqa: ASYNC110  # messages ring no bell here
                    await asyncio.sleep(REST_S)
        except TimeoutError:
            pass  # they are counted as lost
        everywhere = expected.intersection(*map(set, self.heard))
        repeated = sum(sum(Counter(heard).values()) - len(set(heard)) for heard in self.heard)
        strange = sum(len(set(heard) - expected - self.unsure) for heard in self.heard)
        disordered = sum(heard != self.heard[0] for heard in self.heard) if not self.gaps else 0
        lost = len(expected) - len(everywhere) + disordered
        return Row(len(expected), len(everywhere), lost, repeated + strange)


def _note(heard: list[tuple[int, int]], message: list[int]) -> None:
    epoch, number = message
    heard.append((epoch, number))


def compare(acknowledged: int, unsure: int, found: int) -> Row:
    """The row of something that is counted: as many as were acknowledged, and perhaps those of unknown outcome."""
    missing = max(0, acknowledged - found)
    extra = max(0, found - acknowledged - unsure)
    return Row(acknowledged, acknowledged - missing, missing, extra)


async def open_jobs(clients: Sequence[CopycatClient]) -> list[ClientJob]:
    """The three jobs, shared by these clients."""
    counting = Counting([])
    turns = TakingTurns([])
    publishing = Publishing([])
    for client in clients:
        counting.values.append(await client.create("demo-counter", DistributedAtomicValue[int]))
        lock = await client.create("demo-lock", DistributedLock)
        turns.locks.append((lock, await client.create("demo-turns", DistributedMap[str, list[int]])))
        election = await client.create("demo-election", DistributedLeaderElection)
        publishing.elections.append((election, await client.create("demo-topic", DistributedTopic[list[int]])))
    await publishing.listen()
    return [counting, turns, publishing]
