"""Tests of the results and events that a server session retains until its client acknowledges them."""

import sys
from collections import deque
from itertools import pairwise
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from copycat.errors import InvariantError
from copycat.raft.machine import sessions as event_queues
from copycat.raft.machine.executor import SessionOverflowed, SessionRegistered, SessionTerminated
from copycat.raft.machine.sessions import EventQueue, Results, ServerSession, Sessions
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol import levels
from copycat.raft.protocol.entries import CLIENT_LEVEL, KEEP_ALIVE, REGISTER, ItemKind, SessionEndReason, pack_types
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.state_machine import GAP, Commit, Executor, StateMachine
from copycat.raft.protocol.wire import decode_events, encode_events
from tests.raft.machine.replica import Replica, commands, internal

batches = st.tuples(st.just("execute"), st.integers(1, 4))
acks = st.tuples(st.just("acknowledge"), st.integers(0, 30))
events = st.tuples(st.just("publish"), st.just(0))


@pytest.mark.long
@given(st.lists(batches | acks | events, max_size=30))
def test_results_are_cached_until_their_whole_batch_is_acknowledged(steps: list[tuple[str, int]]) -> None:
    session = ServerSession(1, b"nonce", b"secret", 5000)
    sequence = ack = index = event_index = 0
    kept: list[Results] = []
    for step, number in steps:
        index += number
        if step == "execute":
            run = Results(1, sequence + 1, number, index, event_index, b"%d" % index)
            assert session.store_results(sequence + 1, number, index, run.data) == run
            kept.append(run)
            sequence += number
            assert session.last_activity_index == index
        elif step == "acknowledge":
            session.acknowledge(number)
            ack = max(ack, min(number, sequence))
            kept = [run for run in kept if run.first_sequence + run.count - 1 > ack]
        else:
            (session.events or session.create_event_queue()).add(index, b"event")
            event_index = index
        assert (session.sequence, session.ack, session.event_index) == (sequence, ack, event_index)
        assert [*session.stored_results] == kept
        assert [session.stored_results_for(run.first_sequence, run.count) for run in kept] == [[run] for run in kept]


@pytest.mark.parametrize("first", [1, 3])
def test_out_of_order_batch_raises_invariant_error(first: int) -> None:
    session = ServerSession(1, b"nonce", b"secret", 5000)
    session.store_results(1, 1, 5, b"")
    with pytest.raises(InvariantError, match="sequences are executed in order"):
        session.store_results(first, 1, 6, b"")
    assert session.sequence == 1


def test_a_session_is_found_by_its_id_while_it_is_open() -> None:
    sessions = Sessions()
    session = ServerSession(7, b"nonce", b"secret", 5000)
    sessions.add(session)
    assert sessions.get(7) is session
    sessions.remove(session, expired=False)
    assert sessions.get(7) is None


# -- events ------------------------------------------------------------------------------------------------------------
#
# The events of one session, kept until they are acknowledged: as a list that grows behind and shrinks in front.


ALL = 1 << 60


def queue(*indices: int) -> EventQueue:
    """One event per index, or more where an index is repeated; each event says its index."""
    made = EventQueue()
    for index in indices:
        made.add(index, str(index).encode())
    return made


def seen(events: EventQueue, after: int = 0, size_max: int = ALL) -> list[tuple[int, int, list[bytes]]]:
    """(index, the one before, events) of each batch."""
    return [(batch.index, batch.previous_index, batch.events) for batch in events.batches_after(after, size_max)]


def test_events_are_batched_by_index_and_linked_to_the_previous_batch() -> None:
    assert seen(queue(3, 3, 7)) == [(3, 0, [b"3", b"3"]), (7, 3, [b"7"])]
    assert seen(queue(3, 3, 7), after=3) == [(7, 3, [b"7"])]
    assert seen(queue(3, 3, 7), after=5) == [(7, 3, [b"7"])]
    assert seen(queue(3, 3, 7), after=7) == []
    assert seen(EventQueue()) == []


def test_acknowledged_events_are_dropped_and_the_link_to_them_is_kept() -> None:
    events = queue(3, 5, 5, 9)
    events.acknowledge(5)

    assert seen(events) == [(9, 5, [b"9"])]
    assert (events.count, events.size, events.ack, events.index) == (1, 1, 5, 9)


def test_acknowledged_events_are_freed_while_other_events_are_pending() -> None:
    events, event = EventQueue(), bytes(100)
    references = sys.getrefcount(event)
    for index in range(1, 100):
        events.add(index, event)
    events.acknowledge(98)

    assert sys.getrefcount(event) == references + 1


def test_repeated_or_lower_event_acknowledgement_has_no_effect() -> None:
    events = queue(3, 5, 9)
    for ack in (5, 5, 3, 0):
        events.acknowledge(ack)

    assert seen(events) == [(9, 5, [b"9"])]
    assert events.ack == 5


def test_event_acknowledgement_is_capped_at_the_last_published_index() -> None:
    events = queue(3)
    events.acknowledge(1 << 60)
    assert events.ack == 3
    events.add(4, b"4")

    assert seen(events) == [(4, 3, [b"4"])]


def test_event_queue_accepts_new_events_after_being_fully_acknowledged() -> None:
    events = queue(3)
    events.acknowledge(3)
    events.add(8, b"8")

    assert seen(events, after=events.ack) == [(8, 3, [b"8"])]


def test_event_read_respects_the_size_limit_but_returns_at_least_one_batch() -> None:
    events = queue(10, 11, 12)

    assert [len(seen(events, size_max=size)) for size in (0, 1, 2, 3, 4, 5, 6)] == [1, 1, 1, 1, 2, 2, 3]


@pytest.mark.parametrize(
    ("limit", "value", "fit"), [("EVENTS_COUNT_MAX", 3, 3), ("EVENTS_BYTES_MAX", 3, 3), ("BATCH_BYTES_MAX", 1, 9)]
)
def test_event_queue_overflows_beyond_its_count_or_byte_limit(
    monkeypatch: pytest.MonkeyPatch, limit: str, value: int, fit: int
) -> None:
    monkeypatch.setattr(event_queues, limit, value)
    events = queue()
    overflows = [events.exceeds_limits]
    for index in [*range(1, fit + 1), fit]:
        events.add(index, b"1")
        overflows.append(events.exceeds_limits)
    events.clear()

    assert overflows == [False] * (fit + 1) + [True]
    assert (events.exceeds_limits, seen(events)) == (False, [])


def test_one_large_event_batch_does_not_overflow_a_queue_that_supports_splitting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", 16)
    monkeypatch.setattr(event_queues, "EVENTS_BYTES_MAX", 160)
    for size in (1, 100):  # too many, and too large
        events = EventQueue(Level.EVENTS_IN_PARTS)
        for index in range(1, event_queues.EVENT_BATCHES_THAT_ALWAYS_FIT + 1):
            for _ in range(50):
                events.add(index, bytes(size))
                assert not events.exceeds_limits
        events.add(index + 1, bytes(size))
        assert events.exceeds_limits

        events.acknowledge(1)
        assert not events.exceeds_limits


def test_small_event_batches_overflow_the_queue_even_with_splitting_enabled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", 16)
    events = EventQueue(Level.EVENTS_IN_PARTS)
    overflows = []
    for index in range(1, 18):
        events.add(index, b"1")
        overflows.append(events.exceeds_limits)

    assert overflows == [False] * 16 + [True]


def test_event_larger_than_a_frame_overflows_the_queue_even_with_splitting_enabled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_queues, "BATCH_BYTES_MAX", 10)
    events = EventQueue(Level.EVENTS_IN_PARTS)
    overflows = []
    for size in (10, 10, 11):
        events.add(1, bytes(size))
        overflows.append(events.exceeds_limits)

    assert overflows == [False, False, True]


@pytest.mark.long
@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("add"), st.integers(0, 2)),
            st.tuples(st.just("ack"), st.integers(0, 30)),
        ),
        max_size=60,
    ),
    st.booleans(),
)
def test_event_queue_matches_a_list_model(steps: list[tuple[str, int]], in_parts: bool) -> None:
    level = Level.EVENTS_IN_PARTS if in_parts else Level.FIRST
    model: list[tuple[int, bytes]] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(event_queues, "EVENTS_COUNT_MAX", 2 * event_queues.EVENT_BATCHES_THAT_ALWAYS_FIT)
        patch.setattr(event_queues, "EVENTS_BYTES_MAX", 3 * event_queues.EVENT_BATCHES_THAT_ALWAYS_FIT)
        events, index, ack = EventQueue(level), 0, 0
        for number, (verb, argument) in enumerate(steps):
            if verb == "add":
                index = (
                    max(1, index + argument) if index > ack else index + 1 + argument
                )  # an ack comes in a later entry
                event = str(number).encode()
                model.append((index, event))
                events.add(index, event)
            else:
                ack = max(ack, min(argument, index))
                model = [(at, each) for at, each in model if at > ack]
                events.acknowledge(argument)
            found = events.batches_after(0, ALL)
            assert [(batch.index, event) for batch in found for event in batch.events] == model
            counts = [len(batch.events) for batch in found]
            sizes = [sum(map(len, batch.events)) for batch in found]
            if in_parts:  # a share of each counts
                counts, sizes = [min(2, count) for count in counts], [min(3, size) for size in sizes]
            assert (events.count, events.size) == (sum(counts), sum(sizes))
            again = EventQueue(level)
            for batch in events.unacknowledged_batches():
                again.restore_batch(batch.index, batch.previous_index, batch.events)
            assert (again.count, again.size) == (events.count, events.size)
            assert events.ack == ack
            assert all(after.previous_index == before.index for before, after in pairwise(found))
            assert not found or found[0].previous_index <= ack or found[0].previous_index == 0
            for after in range(index + 2):
                behind = [batch.index for batch in events.batches_after(after, ALL)]
                assert behind == [batch.index for batch in found if batch.index > after]


# -- missed events -----------------------------------------------------------------------------------------------------
#
# A client that does not keep up misses what may be missed, and nothing else; and is told so where it is missing.


TELL, OF = 1, 9
COUNT_MAX = 16


class Crier(StateMachine, name="test.crier"):
    """Tells a handle of the first session something, which it may miss or not."""

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register_command(TELL, self._tell)

    def _tell(self, commit: Commit, instance: int, words: list[Any], may_miss: bool) -> None:
        listener = next(self._executor.sessions)
        for word in words:
            self._executor.publish(listener, instance, OF, word, may_miss=may_miss)


class Log:
    """What the first session's client is told of: `tell` and `keep_alive` are entries, `read` looks at its queue."""

    def __init__(self, client: int = Level.GAP_EVENTS, in_force: int = Level.GAP_EVENTS) -> None:
        self.replica = Replica(Crier)
        self.replica.apply(internal(ItemKind.LEVEL, blob=pack_types([(levels.CORE_LEVEL_NAME, in_force)])))
        self.listener, self.crier = self._register(b"l", min(client, in_force)), self._register(b"c", in_force)
        self._sequence = 0
        self.index = 0  # up to which the client has read
        self.heard: list[tuple[int, int, Any]] = []  # index, instance, and the word or GAP

    def _register(self, name: bytes, level: int) -> ServerSession:
        blob = REGISTER.pack(name * 16, bytes(16), 5000) + CLIENT_LEVEL.pack(level)
        (outcome,) = self.replica.apply(internal(ItemKind.REGISTER, blob=blob))
        assert isinstance(outcome, SessionRegistered)
        return outcome.session

    def tell(self, *words: Any, instance: int = 0, may_miss: bool = True) -> list[Any]:
        self._sequence += 1
        told = commands(self.crier.id, self._sequence, [TELL, instance, list(words), may_miss], ack=self._sequence - 1)
        return self.replica.apply(told)

    def keep_alive(self, event_ack: int | None = None) -> None:
        """The client acknowledges what it has read."""
        ack = self.index if event_ack is None else event_ack
        self.replica.apply(internal(ItemKind.KEEP_ALIVE, blob=KEEP_ALIVE.pack(self.listener.id, 0, ack)))

    def read(self, size_max: int = 1 << 60) -> list[tuple[int, Any]]:
        """What the client hears now."""
        session = self.replica.executor.sessions.get(self.listener.id)
        assert session is not None
        batches = [] if session.events is None else session.events.batches_after(self.index, size_max)
        known = len(self.heard)
        for self.index, *events in decode_events(encode_events(1, 0, batches)):
            for _, instance, event, *words in events:
                self.heard.append((self.index, instance, GAP if event == GAP else words[0]))
        return [heard[1:] for heard in self.heard[known:]]

    def go_on_from_a_snapshot(self) -> None:
        records = list(capture(self.replica.executor))
        replica = Replica(Crier)
        restore(replica.executor, records)
        assert list(capture(replica.executor)) == records
        self.replica = replica


@pytest.fixture(autouse=True)
def few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", COUNT_MAX)


def test_full_queue_drops_events_and_reports_one_gap_when_half_empty() -> None:
    log = Log()
    for word in range(30):
        log.tell(word)
    log.tell("other", instance=1)
    assert log.read() == [(0, word) for word in range(COUNT_MAX)]

    log.keep_alive(log.index - 9)  # nine are left, more than half
    log.tell("missed, too")
    assert log.read() == []

    log.keep_alive()
    log.tell("heard")
    assert log.read() == [(0, GAP), (1, GAP), (0, "heard")]
    log.keep_alive()
    assert log.read() == []


def test_gap_notice_has_a_later_index_than_all_dropped_events() -> None:
    """A read after the notice then reflects the dropped events, and responses wait for the notice as for any event."""
    log = Log()
    for word in range(20):
        log.tell(word)
    missed_at = log.replica.executor.applied_index
    assert log.listener.event_index == missed_at
    log.read()
    assert log.index < missed_at

    log.keep_alive()
    log.read()
    assert log.index > missed_at
    assert log.listener.event_index == log.index


def test_mandatory_event_is_queued_after_the_gap_notice_in_a_full_queue() -> None:
    log = Log()
    for word in range(20):
        log.tell(word)
    log.tell("granted", instance=1, may_miss=False)
    log.tell("released", may_miss=True)

    assert log.read()[COUNT_MAX:] == [(0, GAP), (1, "granted")]
    log.keep_alive()
    assert log.read() == [(0, GAP)]


def test_too_many_mandatory_events_end_the_session() -> None:
    log = Log()
    for word in range(COUNT_MAX * 2):
        assert [type(each) for each in log.tell(word, may_miss=False)] == [Results]

    assert SessionTerminated(log.listener.id, SessionEndReason.OVERFLOWED) in log.tell("one more", may_miss=False)


@pytest.mark.parametrize("client", [Level.EVENTS_IN_PARTS, Level.EARLY_KEEP_ALIVES])
def test_overflowed_session_stays_open_without_events_also_after_a_snapshot(client: int) -> None:
    log = Log(client, Level.EARLY_KEEP_ALIVES)
    outcomes = [each for word in range(COUNT_MAX * 5) for each in log.tell(word, may_miss=False)]
    assert [each for each in outcomes if type(each) is not Results] == [SessionOverflowed(log.listener.id)]

    log.go_on_from_a_snapshot()
    log.keep_alive()
    log.tell("later", may_miss=False)
    assert (log.listener.is_open, log.listener.has_overflowed, log.listener.events) == (True, True, None)
    assert not log.replica.executor.access.is_used


def test_event_larger_than_a_frame_is_replaced_by_a_gap_notice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_queues, "BATCH_BYTES_MAX", 100)
    log = Log()
    log.tell("a", "b" * 100, "c")

    assert log.read() == [(0, "a"), (0, GAP), (0, "c")]
    assert SessionTerminated(log.listener.id, SessionEndReason.OVERFLOWED) in log.tell("d" * 100, may_miss=False)


@pytest.mark.parametrize(
    ("client", "in_force"), [(Level.EVENTS_IN_PARTS, Level.GAP_EVENTS), (Level.GAP_EVENTS, Level.EVENTS_IN_PARTS)]
)
def test_event_overflow_ends_a_session_of_an_older_feature_level(client: int, in_force: int) -> None:
    log = Log(client, in_force)
    for word in range(COUNT_MAX):
        log.tell(word)

    assert SessionTerminated(log.listener.id, SessionEndReason.OVERFLOWED) in log.tell("one more")


@pytest.mark.nightly_after(3)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_each_handle_receives_all_events_in_order_except_for_reported_gaps(seed: int) -> None:
    random = Random(seed)
    log, word = Log(), 0
    told: dict[int, deque[tuple[int, int, bool]]] = {0: deque(), 1: deque()}  # index, word, whether it may be missed
    for _ in range(400):
        match random.choices(["tell", "read", "keep alive", "snapshot"], [20, 3, 3, 1])[0]:
            case "tell":
                instance, may_miss = random.choice((0, 0, 1)), random.random() < 0.97
                words = range(word, word := word + random.choice((1, 1, 1, 5)))
                log.tell(*words, instance=instance, may_miss=may_miss)
                told[instance] += [(log.replica.executor.applied_index, each, may_miss) for each in words]
            case "read":
                log.read(random.choice((0, 20, 1000)))
            case "keep alive":
                log.keep_alive()
            case "snapshot":
                log.go_on_from_a_snapshot()
    log.read()
    log.keep_alive()
    log.read()

    gaps = 0
    for index, instance, heard in log.heard:
        left = told[instance]
        if heard != GAP:
            assert left.popleft()[:2] == (index, heard)
            continue
        gaps += 1
        assert left[0][0] < index, "nothing was missed"
        while left and left[0][0] < index:
            assert left.popleft()[2], "what must be told was missed"
    assert gaps
    assert not any(told.values()), "something was missed, and nobody told"
