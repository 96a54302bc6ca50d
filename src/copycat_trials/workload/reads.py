"""A workload that checks reads at every consistency level against the log.

All clients append to a ledger (a replicated list), and read its length together with the log index. The rules are:

- Every read is correct: the ledger had exactly that length at that index.
- A client's reads never go back to a lower index, whichever server responds. They reflect the client's own earlier
  writes and the events that it has received.
- A linearizable read reflects everything that any client had observed before the read started, including through other
  reads.
- A lease read does the same, because the clock drift in these tests stays within the lease's bound.
- A serializable read reflects everything that any client had observed `staleness_seconds` earlier.
- A stale read from a single member may be older, but must report its age.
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
from copycat_trials.workload.ledger import Ledger, LedgerListener, LedgerSummary, client_of_token, final_entries
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    CheckResult,
    ResourceWorkload,
    find_observations,
    make_check_result,
    reported_violations,
)

INVARIANT_NUMBER_BY_CONSISTENCY = {
    ConsistencyLevel.LINEARIZABLE: "11",
    ConsistencyLevel.LINEARIZABLE_LEASE: "12",
    ConsistencyLevel.SERIALIZABLE: "13",
}
BURST_SIZES = (1, 2, 4)
READ_FRACTION = 0.6
READ_TIMEOUT_SECONDS = 5.0
UNKNOWN_POSITION = -1  # for an append that was not acknowledged
LOG_INDICES_EVENT_NAME: Final = "indices"
ALLOWED_STALENESS_HEADER_KEY: Final = "staleness_seconds"
"""The key in a history's header that gives the allowed staleness of SERIALIZABLE reads, in seconds.

If a history lacks this key, the allowed staleness is computed from the default Raft timeouts.
"""


def staleness_seconds(config: RaftConfig) -> float:
    """Return the maximum age of the state that a SERIALIZABLE read may return, as of the start of the read.

    A leader that has lost its quorum steps down after one election timeout. Its followers may serve reads for two more
    heartbeat intervals after that.

    Source: protocol §3.6.
    """
    return (config.election_timeout_ms + config.freshness_ms) / 1000


class ReadsWorkload(ResourceWorkload):
    """A workload in which every client sends bursts of appends and, independently, bursts of reads."""

    path = "reads"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        ledger: Ledger = await self.create(client, self.path, Ledger)
        listener = LedgerListener(self, name, ledger)
        number = 0

        async def append() -> None:
            nonlocal number
            token = f"{name}-{number}"
            number += 1
            record = self.recorder.caller(self.path).record
            await record("append", partial(ledger.append, token, timeout=CALL_TIMEOUT_SECONDS), value=token)

        async def read_summary() -> None:
            found = await record_read(self, name, ledger, rng.choice(list(INVARIANT_NUMBER_BY_CONSISTENCY)))
            listener.check_events_preceded_response(found.count, f"saw {found.count} entries at {found.index}")

        async def run_step(call: Callable[[], Awaitable[object]], calls: int) -> None:
            await listener.listen()
            await self.run_concurrently([partial(self.call_and_count_outcome, call)] * calls)

        await asyncio.gather(
            self.repeat(rng, partial(run_step, append), bursts=BURST_SIZES, share=1 - READ_FRACTION),
            self.repeat(rng, partial(run_step, read_summary), bursts=BURST_SIZES, share=READ_FRACTION),
        )

    async def read_final_state(self, client: Copycat) -> None:
        ledger: Ledger = await client.create(self.path, Ledger)
        self.record_observation(LOG_INDICES_EVENT_NAME, await ledger.indices())
        await self.recorder.caller(self.path).record("read", ledger.read)

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        knowledge = ReadAnalysis(history.only(cls.path))
        staleness = history.facts.get(ALLOWED_STALENESS_HEADER_KEY, staleness_seconds(RaftConfig()))
        indices = [
            index for event in find_observations(history, cls.path, LOG_INDICES_EVENT_NAME) for index in event.value
        ]
        entries = final_entries(history.only(cls.path))
        violations = [*reported_violations(history, cls.path), *knowledge.find_stale_reads(staleness)]
        if entries is not None:
            violations += knowledge.find_incorrect_reads(indices, [str(entry) for entry in entries])
        yield make_check_result(
            f"{cls.path}: reads are consistent and recent enough",
            len(knowledge.reads) + len(knowledge.single_member_reads),
            violations,
        )


async def record_read(work: ResourceWorkload, name: str, ledger: Ledger, level: ConsistencyLevel) -> LedgerSummary:
    """Read the ledger's summary at the consistency `level`, and record the read for the client `name`."""
    return await work.recorder.caller(work.path).record(
        "look",
        partial(ledger.summary, consistency=level, timeout=READ_TIMEOUT_SECONDS),
        value=[name, level.name],
        result=lambda found: [found.index, found.count, found.last],
    )


async def record_stale_read(work: ResourceWorkload, ledger: Ledger, age: Callable[[], float | None]) -> LedgerSummary:
    """Read the ledger's summary from a single member, and record it with the staleness that the member reports."""
    return await work.recorder.caller(work.path).record(
        "look alone",
        partial(ledger.summary, consistency=ConsistencyLevel.SERIALIZABLE),
        result=lambda found: [found.index, found.count, found.last, age()],
    )


# -- the checker -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadResult:
    """A completed read of the ledger, with the lower bounds that its result must satisfy.

    Attributes:
        seen_by_any_client: The newest state that any client had observed when the read was invoked.
        seen_by_this_client: The newest state that this client had observed when the read completed.
        earlier_append_count: The number of appends that this client had invoked before the read.
        invoked_at: The time of the invocation, in nanoseconds.
    """

    client: str
    level: ConsistencyLevel
    summary: LedgerSummary
    seen_by_any_client: LedgerSummary
    seen_by_this_client: LedgerSummary
    earlier_append_count: int
    invoked_at: int

    def __str__(self) -> str:
        return f"{self.client} saw {self.summary.count} entries at {self.summary.index} by {self.level.name}"


class ReadAnalysis:
    """Finds the stale and incorrect ledger reads in a history.

    Each read is compared with the ledger states that clients had already observed before it.
    """

    def __init__(self, history: History) -> None:
        self.reads: list[ReadResult] = []
        self._newest_observed_summary = LedgerSummary()
        # (time in ns, state) for each increase of the newest observed state.
        self._newest_summary_over_time = [(0, self._newest_observed_summary)]
        self._newest_summary_by_client: dict[str, LedgerSummary] = defaultdict(LedgerSummary)  # by client
        self._append_positions: dict[str, list[int]] = defaultdict(list)  # by client, in call order
        # By process: the client, and the number of its append.
        self._open_appends: dict[int | str, tuple[str, int]] = {}
        # By process: the invocation, the newest state seen by then, and the client's number of earlier appends.
        self._open_reads: dict[int | str, tuple[Event, LedgerSummary, int]] = {}
        # With the staleness that the member reported.
        self.single_member_reads: list[tuple[ReadResult, float | None]] = []
        for event in history.events:
            if event.f == "append":
                self._add_append_event(event)
            elif event.f == "look":
                self._add_read_event(event)
            elif event.f == "look alone":
                self._add_stale_read_event(event)

    def _add_append_event(self, event: Event) -> None:
        if event.type == INVOKE:
            client = client_of_token(event.value)
            self._open_appends[event.process] = client, len(self._append_positions[client])
            self._append_positions[client].append(UNKNOWN_POSITION)
        elif event.type == OK and isinstance(event.value, int):
            client, number = self._open_appends[event.process]
            self._append_positions[client][number] = event.value
            self._record_observation(client, LedgerSummary(count=event.value + 1), event.time)

    def _add_read_event(self, event: Event) -> None:
        if event.type == INVOKE:
            self._open_reads[event.process] = (
                event,
                self._newest_observed_summary,
                len(self._append_positions[event.value[0]]),
            )
        elif event.type == OK:
            question, told, before = self._open_reads[event.process]
            name, level = question.value
            answer = ReadResult(
                client=name,
                level=ConsistencyLevel[level],
                summary=LedgerSummary(*event.value),
                seen_by_any_client=told,
                seen_by_this_client=self._newest_summary_by_client[name],
                earlier_append_count=before,
                invoked_at=question.time,
            )
            self.reads.append(answer)
            self._record_observation(name, answer.summary, event.time)

    def _add_stale_read_event(self, event: Event) -> None:
        if event.type == INVOKE:
            self._open_reads[event.process] = event, self._newest_observed_summary, 0
        elif event.type == OK:
            question, told, _ = self._open_reads[event.process]
            *look, age = event.value
            answer = ReadResult(
                client="one member",
                level=ConsistencyLevel.SERIALIZABLE,
                summary=LedgerSummary(*look),
                seen_by_any_client=told,
                seen_by_this_client=LedgerSummary(),
                earlier_append_count=0,
                invoked_at=question.time,
            )
            self.single_member_reads.append((answer, age))

    def _record_observation(self, client: str, look: LedgerSummary, time: int) -> None:
        self._newest_summary_by_client[client], told = (
            _newest_of(self._newest_summary_by_client[client], look),
            _newest_of(self._newest_observed_summary, look),
        )
        if told != self._newest_observed_summary:
            self._newest_observed_summary = told
            self._newest_summary_over_time.append((time, told))

    def staleness_of(self, answer: ReadResult) -> float:
        """Return how stale a read was, in seconds.

        This is the time from the first observation of a newer state, by any client, to the invocation of the read. It
        is 0 if no newer state had been observed by then.
        """
        at = bisect_right(self._newest_summary_over_time, False, key=lambda known: _is_older(answer.summary, known[1]))
        return (
            max(0, answer.invoked_at - self._newest_summary_over_time[at][0]) / 1e9
            if at < len(self._newest_summary_over_time)
            else 0.0
        )

    def find_stale_reads(self, staleness: float) -> Iterator[str]:
        """Yield a violation for each read that is staler than its consistency level allows.

        A read is also a violation if it returns an older state than the same client had already seen.

        Args:
            staleness: The allowed staleness of a SERIALIZABLE read, in seconds.
        """
        for answer in self.reads:
            told = answer.seen_by_any_client
            shown = answer.seen_by_this_client
            if answer.level is ConsistencyLevel.SERIALIZABLE:
                if (age := self.staleness_of(answer)) > staleness:
                    yield f"13: {answer}, which was {age:.3f} s stale"
            elif _is_older(answer.summary, told):
                yield (
                    f"{INVARIANT_NUMBER_BY_CONSISTENCY[answer.level]}: {answer}, "
                    f"but {told.count} entries at {told.index} had already been reported"
                )
            if _is_older(answer.summary, shown):
                yield f"13: {answer}, after it had already seen {shown.count} entries at {shown.index}"
        for answer, known_age in self.single_member_reads:
            if known_age is not None and (age := self.staleness_of(answer)) > known_age + staleness:
                yield f"46: {answer}, with a reported age of {known_age:.3f} s, but a true age of {age:.3f} s"

    def find_incorrect_reads(self, indices: list[int], entries: list[str]) -> Iterator[str]:
        """Yield a violation for each read that differs from the log at its index, or misses its client's own appends.

        Args:
            indices: The log index at which each of `entries` was appended.
        """
        # For each client and each n: the minimum length of the ledger after the client's first n appends.
        own = {name: [0, *accumulate((at + 1 for at in mine), max)] for name, mine in self._append_positions.items()}
        for answer in [*self.reads, *(alone for alone, _ in self.single_member_reads)]:
            look = answer.summary
            count = bisect_right(indices, look.index)
            if look.count != count or look.last != (entries[count - 1] if count else ""):
                yield f"13: {answer}, ending with {look.last!r}, but the log has {count} entries up to that index"
            if answer.earlier_append_count and look.count < own[answer.client][answer.earlier_append_count]:
                yield (
                    f"13: {answer}, but it had already appended entry {own[answer.client][answer.earlier_append_count]}"
                )


def _is_older(look: LedgerSummary, other: LedgerSummary) -> bool:
    return look.index < other.index or look.count < other.count


def _newest_of(look: LedgerSummary, other: LedgerSummary) -> LedgerSummary:
    """Return a summary with the larger index and the larger count of two summaries."""
    return LedgerSummary(max(look.index, other.index), max(look.count, other.count))
