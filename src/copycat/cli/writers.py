"""The workloads of `copycat demo`, which record acknowledged writes and later compare them with the stored data.

Each writer has its own map and session, and writes two kinds of keys, which reveal both loss and duplication:

- Unique keys are written once each. A put returns the previous value, which must be None. Any other value means that
  the same put was applied twice.
- One chained key is written repeatedly. The n-th put writes n and must return n−1. A result of n means that this put
  was applied twice, and a smaller result means that an acknowledged put was lost.

The same clients also run each `ClientJob` concurrently: they increment a counter, take turns holding a lock, and elect
a publisher. Each job likewise records the acknowledged operations, and compares them with the data at the end.

A call with an unknown outcome counts as neither acknowledged nor lost, because it may or may not have been applied.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from copycat.atomic import DistributedAtomicValue
from copycat.client import CopycatClient
from copycat.collections.map import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedTopic, Term
from copycat.errors import CopycatError, IndeterminateError, Outcome, RetryableError, SessionError

CHAINED_PUTS_KEY = "chain"
SESSION_TIMEOUT_SECONDS = 15.0
READ_BATCH_SIZE = 2_000

Map = DistributedMap[str, str]


@dataclass(slots=True)
class AckTracker:
    """Counts the acknowledged writes of all writers, and tracks the longest gap between acknowledgements.

    Times are in seconds, on the event loop's clock.
    """

    acknowledged: int = 0
    last_ack_time: float = 0.0
    longest_gap_seconds: float = 0.0

    def add(self, count: int, now: float) -> None:
        """Record that `count` more writes were acknowledged at time `now`."""
        if self.acknowledged:
            self.longest_gap_seconds = max(self.longest_gap_seconds, now - self.last_ack_time)
        self.last_ack_time = now
        self.acknowledged += count


@dataclass(slots=True, kw_only=True)
class WriteRate:
    """Controls how fast the demo's writers write.

    Attributes:
        batch: The number of concurrent puts that each writer sends.
        rest: Seconds to sleep between batches.
        is_over: Set to True to make the writers stop.
    """

    batch: int
    rest: float = 0.0
    is_over: bool = False


@dataclass(slots=True)
class ResultRow:
    """One row of the demo's result table: how many operations were acknowledged, found, lost and duplicated."""

    acknowledged: int = 0
    found: int = 0
    lost: int = 0
    duplicated: int = 0

    def __add__(self, other: "ResultRow") -> "ResultRow":
        return ResultRow(
            self.acknowledged + other.acknowledged,
            self.found + other.found,
            self.lost + other.lost,
            self.duplicated + other.duplicated,
        )


@dataclass(slots=True)
class Writer:
    """A demo client that writes to its own map, and records which puts were acknowledged."""

    name: str
    client: CopycatClient
    map: Map
    next_key_number: int = 0
    acknowledged: list[int] = field(default_factory=list)
    duplicated_key_count: int = 0
    next_chain_value: int = 1
    acknowledged_chain_values: list[int] = field(default_factory=list)
    indeterminate_chain_values: set[int] = field(default_factory=set)
    lost_chained_put_count: int = 0
    duplicated_chained_put_count: int = 0

    async def run(self, pace: WriteRate, tally: AckTracker) -> None:
        """Write batches of puts until `pace.is_over` is set. Raise any error that an outage does not explain."""
        loop = asyncio.get_running_loop()
        while not pace.is_over:
            first = self.next_key_number
            link = self.next_chain_value
            self.next_key_number += pace.batch
            puts = [
                self.map.put(key_for_number(number), self.value_for_key_number(number))
                for number in range(first, self.next_key_number)
            ]
            chained = self.map.put(CHAINED_PUTS_KEY, str(link))
            *results, previous = await asyncio.gather(*puts, chained, return_exceptions=True)
            outcomes = map(self._record_unique_put, range(first, self.next_key_number), results)
            done = sum(outcomes, start=int(self._record_chain_put(link, previous)))
            if done:
                tally.add(done, loop.time())
            if pace.rest or not done:
                await asyncio.sleep(pace.rest or 0.01)

    @property
    def unacknowledged(self) -> int:
        """The number of puts that failed or whose outcome is unknown."""
        return (
            self.next_key_number
            - len(self.acknowledged)
            + self.next_chain_value
            - 1
            - len(self.acknowledged_chain_values)
        )

    def value_for_key_number(self, number: int) -> str:
        """Return the 100-character value for the key with this number. Every key has a different value."""
        return f"{self.name}/{number}".ljust(100, ".")

    def _record_unique_put(self, number: int, result: str | BaseException | None) -> bool:
        """Record the outcome of a put to a unique key, and return whether it was acknowledged."""
        if isinstance(result, BaseException):
            _raise_unless_expected(result)
            return False
        self.acknowledged.append(number)
        if result is not None:
            self.duplicated_key_count += 1
        return True

    def _record_chain_put(self, link: int, previous: str | BaseException | None) -> bool:
        if isinstance(previous, BaseException):
            _raise_unless_expected(previous)
            if isinstance(previous, CopycatError) and previous.outcome is Outcome.NOT_APPLIED:
                return False
            self.indeterminate_chain_values.add(link)
            self.next_chain_value = link + 1
            return False
        self.next_chain_value = link + 1
        self.acknowledged_chain_values.append(link)
        before = int(previous or 0)
        if before >= link:
            self.duplicated_chained_put_count += 1
        else:
            # Any value between the previous value and this one was lost, unless its put had an unknown outcome.
            self.lost_chained_put_count += sum(
                missing not in self.indeterminate_chain_values for missing in range(before + 1, link)
            )
        return True


def key_for_number(number: int) -> str:
    """Return the map key with the given number."""
    return f"key-{number}"


async def read_back(client: CopycatClient, writer: Writer) -> tuple[ResultRow, ResultRow]:
    """Compare the writer's acknowledged puts with the values that `client` reads.

    Returns:
        One result row for the unique keys, and one for the chained key.
    """
    values = await client.create(writer.map.path, DistributedMap[str, str])
    keys = ResultRow(acknowledged=len(writer.acknowledged), duplicated=writer.duplicated_key_count)
    for start in range(0, len(writer.acknowledged), READ_BATCH_SIZE):
        chunk = writer.acknowledged[start : start + READ_BATCH_SIZE]
        found = await asyncio.gather(*(values.get(key_for_number(number)) for number in chunk))
        keys.found += sum(
            value == writer.value_for_key_number(number) for number, value in zip(chunk, found, strict=True)
        )
    keys.lost = keys.acknowledged - keys.found
    end = int(await values.get(CHAINED_PUTS_KEY) or 0)
    return keys, _verify_chained_puts(writer, end)


def _verify_chained_puts(writer: Writer, end: int) -> ResultRow:
    links = len(writer.acknowledged_chain_values)
    missing = sum(link > end for link in writer.acknowledged_chain_values)
    # The stored value must come from the last acknowledged put, or from a later put whose outcome is unknown.
    last = max(writer.acknowledged_chain_values, default=0)
    is_foreign = end > last and end not in writer.indeterminate_chain_values
    lost = min(links, writer.lost_chained_put_count + missing)
    return ResultRow(links, links - lost, lost, writer.duplicated_chained_put_count + is_foreign)


def _raise_unless_expected(error: BaseException) -> None:
    """Raise `error` unless it is a failure that is expected while servers are down."""
    if not isinstance(error, RetryableError | IndeterminateError | SessionError):
        raise error


async def open_writers(addresses: str, count: int) -> list[Writer]:
    """Open `count` clients, each with its own map."""

    async def open_writer(number: int) -> Writer:
        name = f"demo-{number}"
        client = CopycatClient(addresses, session_timeout=SESSION_TIMEOUT_SECONDS, timeout=None)
        await client.open()
        return Writer(name, client, await client.create(name, DistributedMap[str, str]))

    return list(await asyncio.gather(*(open_writer(number) for number in range(1, count + 1))))


JOB_DELAY_SECONDS = 0.02
LEADERSHIP_SECONDS = 1.0  # how long an elected publisher leads before it resigns
DELIVERY_TIMEOUT_SECONDS = 10.0  # how long to wait at the end for messages in flight

LOCK_COUNTER_KEY = "turn"


class ClientJob(Protocol):
    """A workload that all demo clients run together until they are told to stop."""

    name: str

    async def run(self, pace: WriteRate) -> None: ...

    async def read_back(self, reader: CopycatClient) -> ResultRow:
        """Compare the acknowledged operations with the data that `reader` reads."""


@dataclass(slots=True)
class CounterJob:
    """Increments a shared counter with compare-and-set. The final value must match the number of successes."""

    values: list[DistributedAtomicValue[int]]
    name: str = "counter"
    acknowledged: int = 0
    indeterminate_count: int = 0

    async def run(self, pace: WriteRate) -> None:
        async with asyncio.TaskGroup() as tasks:
            for value in self.values:
                tasks.create_task(self._increment_repeatedly(value, pace))

    async def _increment_repeatedly(self, value: DistributedAtomicValue[int], pace: WriteRate) -> None:
        while not pace.is_over:
            try:
                now = await value.get()
                done = await value.compare_and_set(now, (now or 0) + 1)
                # A separate statement, because other tasks change the count during the await.
                self.acknowledged += done
            except IndeterminateError:
                self.indeterminate_count += 1
            except RetryableError, SessionError:
                pass
            await asyncio.sleep(JOB_DELAY_SECONDS)

    async def read_back(self, reader: CopycatClient) -> ResultRow:
        value = await reader.create(self.values[0].path, DistributedAtomicValue[int])
        return verify_counter(self.acknowledged, self.indeterminate_count, await value.get() or 0)


@dataclass(slots=True)
class LockJob:
    """Increments a counter by read-modify-write under a lock, so that two simultaneous holders would lose an update.

    A fencing token that is not greater than the previous holder's token counts as a duplicate.
    """

    locks: list[tuple[DistributedLock, DistributedMap[str, list[int]]]]
    name: str = "lock"
    acknowledged: int = 0
    indeterminate_count: int = 0
    out_of_order_tokens: int = 0

    async def run(self, pace: WriteRate) -> None:
        async with asyncio.TaskGroup() as tasks:
            for lock, notes in self.locks:
                tasks.create_task(self._increment_under_lock(lock, notes, pace))

    async def _increment_under_lock(
        self, lock: DistributedLock, notes: DistributedMap[str, list[int]], pace: WriteRate
    ) -> None:
        while not pace.is_over:
            try:
                async with lock.hold() as held:
                    token, turns = await notes.get(LOCK_COUNTER_KEY) or [0, 0]
                    self.out_of_order_tokens += held.token <= token
                    await notes.put(LOCK_COUNTER_KEY, [held.token, turns + 1])
                self.acknowledged += 1
            except IndeterminateError, RetryableError, SessionError:
                self.indeterminate_count += 1
            await asyncio.sleep(JOB_DELAY_SECONDS)

    async def read_back(self, reader: CopycatClient) -> ResultRow:
        notes = await reader.create(self.locks[0][1].path, DistributedMap[str, list[int]])
        _, turns = await notes.get(LOCK_COUNTER_KEY) or [0, 0]
        row = verify_counter(self.acknowledged, self.indeterminate_count, turns)
        row.duplicated += self.out_of_order_tokens
        return row


@dataclass(slots=True)
class TopicJob:
    """Elects a leader that publishes numbered messages, tagged with its epoch, on a topic.

    Every subscriber must receive each message exactly once, and all in the same order.
    """

    elections: list[tuple[DistributedLeaderElection, DistributedTopic[list[int]]]]
    name: str = "topic"
    acknowledged: list[tuple[int, int]] = field(default_factory=list)
    indeterminate_count: set[tuple[int, int]] = field(default_factory=set)
    received: list[list[tuple[int, int]]] = field(default_factory=list)  # one list per subscriber
    event_gap_count: int = 0
    delivery_timeout: float = DELIVERY_TIMEOUT_SECONDS

    async def subscribe(self) -> None:
        """Subscribe every client to the topic, and record the messages that each receives."""
        for _, topic in self.elections:
            received: list[tuple[int, int]] = []
            self.received.append(received)
            await topic.on_message(partial(_record_message, received), on_gap=self._on_gap)

    def _on_gap(self) -> None:
        self.event_gap_count += 1

    async def run(self, pace: WriteRate) -> None:
        async with asyncio.TaskGroup() as tasks:
            for election, topic in self.elections:
                tasks.create_task(self._campaign_and_publish(election, topic, pace))

    async def _campaign_and_publish(
        self, election: DistributedLeaderElection, topic: DistributedTopic[list[int]], pace: WriteRate
    ) -> None:
        async def lead(term: Term) -> None:
            loop = asyncio.get_running_loop()
            end = loop.time() + LEADERSHIP_SECONDS
            number = 0
            while loop.time() < end and not pace.is_over:
                number += 1
                message = term.epoch, number
                self.indeterminate_count.add(message)
                await topic.publish(list(message))
                self.indeterminate_count.discard(message)
                self.acknowledged.append(message)
                await asyncio.sleep(JOB_DELAY_SECONDS)

        while not pace.is_over:
            try:
                await election.run(lead)
            except IndeterminateError, RetryableError, SessionError:
                await asyncio.sleep(JOB_DELAY_SECONDS)

    async def read_back(self, reader: CopycatClient) -> ResultRow:
        """Compare the messages that each subscriber received with the acknowledged messages. `reader` is unused."""
        expected = set(self.acknowledged)
        try:
            async with asyncio.timeout(self.delivery_timeout):
                while not all(expected <= set(heard) for heard in self.received):  # noqa: ASYNC110  # no event to wait for
                    await asyncio.sleep(JOB_DELAY_SECONDS)
        except TimeoutError:
            pass  # missing messages count as lost
        everywhere = expected.intersection(*map(set, self.received))
        repeated = sum(sum(Counter(heard).values()) - len(set(heard)) for heard in self.received)
        unexpected = sum(len(set(heard) - expected - self.indeterminate_count) for heard in self.received)
        disordered = sum(heard != self.received[0] for heard in self.received) if not self.event_gap_count else 0
        lost = len(expected) - len(everywhere) + disordered
        return ResultRow(len(expected), len(everywhere), lost, repeated + unexpected)


def _record_message(received: list[tuple[int, int]], message: list[int]) -> None:
    epoch, number = message
    received.append((epoch, number))


def verify_counter(acknowledged: int, indeterminate: int, found: int) -> ResultRow:
    """Return the result row for a counter whose final value is `found`.

    The value must be at least `acknowledged`, and may exceed it by the number of operations with an unknown outcome.
    """
    missing = max(0, acknowledged - found)
    extra = max(0, found - acknowledged - indeterminate)
    return ResultRow(acknowledged, acknowledged - missing, missing, extra)


async def open_jobs(clients: Sequence[CopycatClient]) -> list[ClientJob]:
    """Create the counter, lock and topic jobs, each shared by all the given clients."""
    counting = CounterJob([])
    turns = LockJob([])
    publishing = TopicJob([])
    for client in clients:
        counting.values.append(await client.create("demo-counter", DistributedAtomicValue[int]))
        lock = await client.create("demo-lock", DistributedLock)
        turns.locks.append((lock, await client.create("demo-turns", DistributedMap[str, list[int]])))
        election = await client.create("demo-election", DistributedLeaderElection)
        publishing.elections.append((election, await client.create("demo-topic", DistributedTopic[list[int]])))
    await publishing.subscribe()
    return [counting, turns, publishing]
