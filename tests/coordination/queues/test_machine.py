"""Tests of the queue state machine against its documented behaviour, for any history and after log replay."""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, precondition, rule

from copycat.coordination import queue_machine
from copycat.coordination.queue_machine import (
    CLEAR,
    COUNT_UNFINISHED,
    DEAD_LETTERED,
    DISCARD,
    DONE,
    DONE_ALL,
    DONE_ALL_AND_PUT,
    DONE_AND_PUT,
    LENGTHS,
    LIST_DEAD,
    LIST_DEAD_WITH_REASONS,
    LIST_TAKEN,
    LIST_WAITING,
    LISTEN,
    PUT,
    PUT_BACK,
    PUT_WITH_OPTIONS,
    QUEUE_FULL,
    REVIVE,
    SIZE,
    START_LEASE,
    WRITE,
    QueueMachine,
)
from copycat.coordination.wait_queue import ACQUIRE, GRANTED, REFUSED, RELEASE, TIMED_OUT, WAITING, WITHDRAW
from copycat.errors import ApplicationError
from copycat.resource import rows
from copycat.testing import StateMachineHarness

ATTEMPTS = 2


class QueueModel(RuleBasedStateMachine):
    """Items that wait, are held, or are dead; and who waits for one. Every item has a number as its value."""

    sessions = Bundle("sessions")

    def __init__(self) -> None:
        super().__init__()
        self.queue = StateMachineHarness(QueueMachine)
        self.now = self.queue.time
        self.requests = self.items = 0
        self.attempts: dict[int, int] = {}  # by item that is not done
        self.timers: dict[int, int] = {}  # by item that is put with a delay, or held with a lease: until when
        self.held: dict[int, tuple[Any, int, int]] = {}  # by item: session, request, token
        self.dead: list[int] = []
        self.ids: dict[bytes, tuple[int, int]] = {}  # the item that has it, and for how long it counts after that
        self.done: dict[bytes, int] = {}  # ids that count though their items are done: until when
        self.lives: dict[int, int] = {}  # by item: until when nobody has to have taken it
        self.waiting: list[tuple[Any, int, int]] = []  # session, request, lease
        self.told: dict[int, list[tuple[int, int, int]]] = {}  # by session: event, request, item or 0
        self.last = 0  # token
        self.since: dict[int, int] = {}  # by item: when it was put, taken or returned
        self.buried: list[int] = []  # every item that was set aside, each time
        self.listener = self.queue.session()
        self.queue.apply(LISTEN, DEAD_LETTERED, session=self.listener)

    @rule(target=sessions)
    def begin(self) -> Any:
        session = self.queue.session()
        self.told[session.id] = []
        return session

    @rule(delay=st.sampled_from([0, 0, 0, 3]), limit=st.sampled_from([0, 0, 2]))
    def put(self, delay: int, limit: int) -> None:
        has_room = not limit or len(self.attempts) - len(self.held) < limit
        assert self.queue.apply(PUT, b"%d" % (self.items + 1), delay, limit) is has_room
        if has_room:
            self.items += 1
            self.attempts[self.items] = 0
            if delay:
                self.timers[self.items] = self.now + delay
            self.serve()

    @rule(
        key=st.sampled_from([None, b"a", b"b"]),
        keep=st.sampled_from([0, 4]),
        ttl=st.sampled_from([0, 0, 6]),
        delay=st.sampled_from([0, 0, 3]),
        limit=st.sampled_from([0, 0, 2]),
        by_transaction=st.booleans(),
    )
    def add(self, key: bytes | None, keep: int, ttl: int, delay: int, limit: int, by_transaction: bool) -> None:
        item = [b"%d" % (self.items + 1), delay, ttl, key, keep]
        is_taken = key in self.done or (key in self.ids and self.ids[key][0] not in self.dead)
        has_room = by_transaction or not limit or len(self.attempts) - len(self.held) < limit
        if by_transaction:
            assert self.queue.apply(DONE_AND_PUT, 0, item) is None
        else:
            assert self.queue.apply(PUT_WITH_OPTIONS, limit, *item) == (False if is_taken else has_room or QUEUE_FULL)
        if is_taken or not has_room:
            return
        self.items += 1
        if key is not None:
            if key in self.ids:
                self.dead.remove(self.ids[key][0])
            self.ids[key] = self.items, keep
        self.attempts[self.items] = 0
        if ttl:
            self.lives[self.items] = self.now + ttl
        if delay:
            self.timers[self.items] = self.now + delay
        self.serve()

    @rule(session=sessions, waits=st.booleans(), lease=st.sampled_from([0, 5]))
    def take(self, session: Any, waits: bool, lease: int) -> None:
        if not session.is_open:
            return
        self.requests += 1
        answer = self.queue.apply(ACQUIRE, self.requests, -1 if waits else 0, lease, ATTEMPTS, session=session)
        if isinstance(answer, list):
            token, attempt, lease_ms, value = answer
            assert not self.waiting
            item = self.grant(session, self.requests, lease, token)
            assert (attempt, lease_ms, value) == (self.attempts[item], lease, b"%d" % item)
        elif waits:
            assert answer == WAITING
            assert not self.ready()
            self.waiting.append((session, self.requests, lease))
        else:
            assert answer == REFUSED
            assert not self.ready()

    @precondition(lambda self: self.held)
    @rule(session=sessions, place=st.integers(0, 5), operation=st.sampled_from([DONE, DONE, RELEASE, WITHDRAW]))
    def end_one(self, session: Any, place: int, operation: int) -> None:
        if not session.is_open:
            return
        item, (holder, request, token) = list(self.held.items())[place % len(self.held)]
        answer = self.queue.apply(operation, request if operation == WITHDRAW else token, session=session)
        assert operation == WITHDRAW or answer is (holder is session)
        if holder is session:
            self.attempts[item] -= operation == WITHDRAW  # by who never learnt of it
            self.back(item, is_done=operation == DONE)
            self.serve()

    @precondition(lambda self: self.held)
    @rule(session=sessions, place=st.integers(0, 5), delay=st.sampled_from([0, 3]), counts=st.booleans())
    def put_back(self, session: Any, place: int, delay: int, counts: bool) -> None:
        if not session.is_open:
            return
        item, (holder, _, token) = list(self.held.items())[place % len(self.held)]
        assert self.queue.apply(PUT_BACK, token, delay, counts, "why", session=session) is (holder is session)
        if holder is session:
            self.attempts[item] -= not counts
            self.back(item)
            if delay and item in self.attempts:
                self.timers[item] = self.now + delay
            self.serve()

    @rule()
    def clear(self) -> None:
        waiting = self.attempts.keys() - self.held.keys()
        assert self.queue.apply(CLEAR) == len(waiting)
        for item in waiting:
            self.remove(item)

    @rule(session=sessions, place=st.integers(0, 5), count=st.integers(0, 3), delay=st.sampled_from([0, 0, 3]))
    def write(self, session: Any, place: int, count: int, delay: int) -> None:
        """What a transaction does: one item is done, and others are put."""
        if not session.is_open:
            return
        held = list(self.held.items())[place:][:1]
        token = held[0][1][2] if held else 0
        new = range(self.items + 1, self.items + 1 + count)
        items = [each for item in new for each in (b"%d" % item, delay)]
        if held and held[0][1][0] is not session:
            assert self.queue.apply(WRITE, token, items, session=session) == 0
            return
        assert self.queue.apply(WRITE, token, items, session=session) is None
        if held:
            self.back(held[0][0], is_done=True)
        self.items += count
        self.attempts.update(dict.fromkeys(new, 0))
        if delay:
            self.timers.update(dict.fromkeys(new, self.now + delay))
        self.serve()

    @precondition(lambda self: self.held)
    @rule(session=sessions, first=st.integers(0, 2), puts=st.booleans())
    def finish_several(self, session: Any, first: int, puts: bool) -> None:
        """All of them are done, or none."""
        if not session.is_open:
            return
        held = list(self.held.items())[first:][:3]
        tokens = [token for _, (_, _, token) in held]
        call = (DONE_ALL_AND_PUT, tokens, [b"%d" % (self.items + 1), 0, 0, None, 0]) if puts else (DONE_ALL, tokens)
        lost = next((place for place, (_, (holder, _, _)) in enumerate(held) if holder is not session), None)
        assert self.queue.apply(*call, session=session) == lost
        if lost is None:
            for item, _ in held:
                self.back(item, is_done=True)
            if puts:
                self.items += 1
                self.attempts[self.items] = 0
            self.serve()

    @rule(session=sessions, expired=st.booleans())
    def end(self, session: Any, expired: bool) -> None:
        if session.is_open:
            (self.queue.expire if expired else self.queue.close)(session)
            self.waiting = [each for each in self.waiting if each[0] is not session]
            for item in [item for item, (holder, _, _) in self.held.items() if holder is session]:
                self.back(item)
            self.serve()

    @rule()
    def pass_a_millisecond(self) -> None:
        """One, so that what is due then is due in the order in which it began."""
        self.queue.advance(0.001)
        self.now += 1
        self.done = {key: until for key, until in self.done.items() if until > self.now}
        for item in [item for item, until in self.lives.items() if until <= self.now and item not in self.held]:
            self.remove(item)
        for item in [item for item, due in self.timers.items() if due <= self.now]:
            if item in self.held:
                self.back(item)
            else:
                del self.timers[item]
            self.serve()

    @rule(place=st.integers(0, 5), operation=st.sampled_from([REVIVE, DISCARD]))
    def look_at_the_dead(self, place: int, operation: int) -> None:
        page = self.queue.query(LIST_DEAD, 0)
        known = self.queue.query(LIST_DEAD_WITH_REASONS, 0)
        assert [*zip(known[::4], known[1::4], known[2::4], strict=True)] == [*zip(*[iter(page)] * 3, strict=True)]
        assert set(known[3::4]) <= {"", "why"}
        assert [int(value) for value in page[1::3]] == sorted(self.dead)
        assert page[2::3] == [ATTEMPTS] * len(self.dead)
        if place < len(self.dead):
            item, id_ = sorted(self.dead)[place], page[::3][place]
            assert self.queue.apply(operation, id_) == 1
            chosen = [item]
        else:
            assert self.queue.apply(operation, 0) == len(self.dead)
            chosen = list(self.dead)
        self.dead = [item for item in self.dead if item not in chosen]
        if operation == DISCARD:
            self.ids = {key: each for key, each in self.ids.items() if each[0] not in chosen}
        if operation == REVIVE:
            self.attempts.update(dict.fromkeys(chosen, 0))
            self.serve()

    # -- what is to be -------------------------------------------------------------------------------------------------

    def ready(self) -> list[int]:
        return sorted(self.attempts.keys() - self.held.keys() - self.timers.keys())

    def grant(self, session: Any, request: int, lease: int, token: int) -> int:
        assert token > self.last
        item, self.last = self.ready()[0], token
        self.attempts[item] += 1
        self.since[item] = self.now
        self.lives.pop(item, None)  # it was taken in time
        self.held[item] = session, request, token
        if lease:
            assert self.queue.apply(START_LEASE, token, session=session) is True
            self.timers[item] = self.now + lease
        return item

    def back(self, item: int, *, is_done: bool = False) -> None:
        del self.held[item]
        self.timers.pop(item, None)
        self.since[item] = self.now
        if is_done:
            self.done |= {key: self.now + keep for key, (each, keep) in self.ids.items() if each == item and keep}
            self.remove(item)
        elif self.attempts[item] == ATTEMPTS:
            del self.attempts[item], self.since[item]
            self.dead.append(item)
            self.buried.append(item)

    def remove(self, item: int) -> None:
        del self.attempts[item]
        self.timers.pop(item, None)
        self.lives.pop(item, None)
        self.ids = {key: each for key, each in self.ids.items() if each[0] != item}

    def serve(self) -> None:
        while self.waiting and self.ready():
            session, request, lease = self.waiting.pop(0)
            (event,) = [each for each in self.queue.events(session) if each.arguments[0] == request]
            item = self.grant(session, request, lease, event.arguments[1])
            assert (event.id, event.arguments[4]) == (GRANTED, b"%d" % item)

    @invariant()
    def it_is_the_same(self) -> None:
        machine = self.queue.machine
        assert self.queue.query(SIZE) == len(self.attempts) - len(self.held)
        assert {each.token for each in machine._grants_by_token.values()} == {
            token for _, _, token in self.held.values()
        }
        assert [each.request_id for each in machine._wait_queue.values()] == [request for _, request, _ in self.waiting]

    @invariant()
    def it_shows_what_there_is(self) -> None:
        def age(item: int) -> int:
            return self.now - self.since.setdefault(item, self.now)

        def shown(query: int) -> list[tuple[int, ...]]:
            return [(int(value), *rest) for _, value, *rest in rows(self.queue.query(query, 1000), 5)]

        ready = [(item, self.attempts[item], age(item), 0) for item in self.ready()]
        due = {item: until - self.now for item, until in self.timers.items() if item not in self.held}
        later = {(item, self.attempts[item], age(item), left) for item, left in due.items()}
        assert (shown(LIST_WAITING)[: len(ready)], set(shown(LIST_WAITING)[len(ready) :])) == (ready, later)
        assert shown(LIST_TAKEN) == [
            (item, self.attempts[item], age(item), by.id) for item, (by, _, _) in self.held.items()
        ]
        assert self.queue.query(LENGTHS) == [len(ready) + len(later), len(self.dead)]
        assert self.queue.query(COUNT_UNFINISHED) == len(self.attempts)
        assert [int(event.arguments[1]) for event in self.queue.events(self.listener)] == self.buried

    def teardown(self) -> None:
        self.queue.check_replay()


QueueModel.TestCase.settings = settings(max_examples=25, stateful_step_count=40, deadline=None)
TestQueueModel = pytest.mark.slow(QueueModel.TestCase)


@pytest.fixture
def queue() -> StateMachineHarness:
    return StateMachineHarness(QueueMachine)


def test_waiting_worker_gets_timed_out_event_if_no_item_arrives(queue: StateMachineHarness) -> None:
    session = queue.session()
    assert queue.apply(ACQUIRE, 1, 500, 0, 1, session=session) == WAITING
    queue.advance(1)

    assert [(event.id, event.arguments) for event in queue.events(session)] == [(TIMED_OUT, (1,))]


def test_lease_starts_only_when_holder_acknowledges_item(queue: StateMachineHarness) -> None:
    ann, bob = queue.session(), queue.session()
    queue.apply(PUT, b"a", 0, 0)
    token = queue.apply(ACQUIRE, 1, -1, 500, 2, session=ann)[0]
    assert queue.apply(ACQUIRE, 1, -1, 0, 2, session=bob) == WAITING
    queue.advance(3600)
    assert queue.events(bob) == []

    assert queue.apply(START_LEASE, token, session=bob) is False
    assert queue.apply(START_LEASE, token, session=ann) is True
    queue.advance(1)

    assert [event.id for event in queue.events(bob)] == [GRANTED]


def test_dead_lettered_items_are_returned_in_pages(queue: StateMachineHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_machine, "PAGE_BYTES_MAX", 6)
    session = queue.session()
    for number in range(5):
        queue.apply(PUT, b"%03d" % number, 0, 0)
        token = queue.apply(ACQUIRE, number, -1, 0, 1, session=session)[0]
        queue.apply(RELEASE, token, session=session)

    pages, behind = [], 0
    while page := queue.query(LIST_DEAD, behind):
        pages.append(page[1::3])
        behind = page[-3]
    assert pages == [[b"000", b"001"], [b"002", b"003"], [b"004"]]


@pytest.mark.parametrize(
    ("operation", "arguments"),
    [
        *(
            (PUT, wrong)
            for wrong in [("a", 0, 0), (b"a", 0.5, 0), (b"a", 0, None), (b"a", -1, 0), (b"a", 0, -1), (b"a",)]
        ),
        *((WRITE, (0, wrong)) for wrong in ([b"a"], [b"b", 0, "a", 0], [b"b", 0, b"a", -1], None)),
        *((ACQUIRE, wrong) for wrong in [(1, 0, -1, 1), (1, 0, 0, 0), (1, 0, 0, True), (1, 0, None, 1), (1, 0)]),
        *((DONE_ALL, (wrong,)) for wrong in (1, [1, 1], ["1"], [[1]], None)),
        *((DONE_ALL_AND_PUT, wrong) for wrong in [([], [b"b", 0]), ([1, 1], [b"b", 0, 0, None, 0])]),
        *((LISTEN, (wrong,)) for wrong in (0, None, [DEAD_LETTERED])),
        *((each, (wrong,)) for each in (REVIVE, DISCARD) for wrong in (None, "1", 1.0)),
    ],
)
def test_malformed_command_is_refused_and_changes_nothing(
    queue: StateMachineHarness, operation: int, arguments: Any
) -> None:
    queue.apply(PUT, b"a", 0, 0)

    with pytest.raises(ApplicationError):
        queue.apply(operation, *arguments)
    assert queue.query(SIZE) == 1
