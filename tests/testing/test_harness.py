"""StateMachineHarness runs a machine as a server does, and finds what makes replicas differ."""

import random
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from copycat.errors import ApplicationError, ConfigurationError, DecodeError, SnapshotError
from copycat.io.serializer import Serializer
from copycat.resource import Audience, Command, Commit, Derived, Executor, Query, Session, StateMachine
from copycat.testing import Event, StateMachineHarness
from copycat.testing.state_dump import differences, dump
from tests.support.machines import ADD, TELL, Balance, Bank, Broken, CounterMachine, Deposit, Receipt


@dataclass
class Enter(Command[int], id=1):
    who: str


@dataclass
class Count(Query[int], id=2):
    pass


class Room(StateMachine, name="test.room"):
    """Those inside are told of everybody who enters; whoever says nothing for ten seconds is shown out."""

    inside: dict[int, int]  # session -> instance
    shown_out: list[tuple[int, int]]
    hooks: list[tuple[str, int]]

    def __init__(self) -> None:
        self.inside = {}
        self.shown_out = []
        self.hooks = []

    def configure(self, executor: Executor) -> None:
        self.executor = executor
        executor.register(Enter, self.enter)
        executor.register(Count, lambda commit, query: len(self.inside))

    def register(self, session: Session) -> None:
        self.hooks.append(("register", session.id))

    def expire(self, session: Session) -> None:
        self.hooks.append(("expire", session.id))

    def close(self, session: Session) -> None:
        self.hooks.append(("close", session.id))
        self.inside.pop(session.id, None)

    def enter(self, commit: Commit, command: Enter) -> int:
        for session_id, instance in self.inside.items():
            session = self.executor.session(session_id)
            assert session is not None
            self.executor.publish(session, instance, 7, command.who)
        self.inside[commit.session.id] = commit.instance
        self.executor.schedule(10_000, self.show_out, commit.session.id)
        return len(self.inside)

    def show_out(self, session_id: int) -> None:
        if self.inside.pop(session_id, None) is not None:
            self.shown_out.append((session_id, self.executor.time))


@pytest.fixture
def room() -> StateMachineHarness:
    return StateMachineHarness(Room)


# -- operations --------------------------------------------------------------------------------------------------------


def test_harness_applies_operation_objects_and_returns_typed_results() -> None:
    bank = StateMachineHarness(Bank)

    assert bank.apply(Deposit(5)) == Receipt(5, index=2)
    assert bank.apply(Deposit(6)).balance == 11
    assert bank.query(Balance()) == 11
    assert bank.machine.balance == 11


def test_harness_applies_operations_given_as_id_and_arguments() -> None:
    counter = StateMachineHarness(CounterMachine)

    assert counter.apply(ADD, 5, instance=3) == [5, counter.index, 3]
    assert counter.query(TELL) == [["register", 1]]


def test_state_machine_exception_is_raised_as_application_error() -> None:
    with pytest.raises(ApplicationError, match="must be positive") as caught:
        StateMachineHarness(Bank).apply(Deposit(-1))
    assert caught.value.kind == "ValueError"


def test_result_of_the_wrong_type_raises_decode_error() -> None:
    with pytest.raises(DecodeError, match="the result of Broken"):
        StateMachineHarness(Bank).query(Broken())


@pytest.mark.parametrize(
    ("method", "operation", "message"),
    [
        ("apply", Balance(), r"is a query: pass it to the harness's query\(\)"),
        ("query", Deposit(5), r"is a command: pass it to the harness's apply\(\)"),
        ("apply", "deposit", "an operation must be a"),
        ("apply", True, "an operation must be a"),
    ],
)
def test_harness_rejects_an_operation_of_the_wrong_kind(method: str, operation: Any, message: str) -> None:
    bank = StateMachineHarness(Bank)
    with pytest.raises(ConfigurationError, match=message):
        getattr(bank, method)(operation)


def test_harness_rejects_extra_arguments_with_an_operation_object() -> None:
    bank: Any = StateMachineHarness(Bank)
    with pytest.raises(ConfigurationError):
        bank.apply(Deposit(5), 6)


def test_query_does_not_append_to_the_log(room: StateMachineHarness) -> None:
    assert room.query(Count()) == 0
    assert room.index == 0


def test_harness_detects_a_query_that_mutates_state() -> None:
    class Careless(StateMachine):
        asked = 0

        def configure(self, executor: Executor) -> None:
            executor.register_query(1, self.ask)

        def ask(self, commit: Commit) -> int:
            self.asked += 1
            return self.asked

    with pytest.raises(AssertionError, match="a query must not change the state"):
        StateMachineHarness(Careless).query(1)


# -- sessions, time, events --------------------------------------------------------------------------------------------


def test_harness_calls_the_session_hooks_of_the_state_machine(room: StateMachineHarness) -> None:
    ann, bob = room.session(), room.session()
    room.close(ann)
    room.expire(bob)

    begins = [("register", ann.id), ("register", bob.id)]
    assert room.machine.hooks == [*begins, ("close", ann.id), ("expire", bob.id), ("close", bob.id)]
    assert (ann.is_open, bob.is_open) == (False, False)


def test_using_a_closed_session_raises_configuration_error(room: StateMachineHarness) -> None:
    ann = room.session()
    room.close(ann)

    for use in (room.close, room.expire, lambda session: room.apply(Enter("ann"), session=session)):
        with pytest.raises(ConfigurationError, match=r"has (already )?ended"):
            use(ann)


def test_timers_fire_exactly_when_log_time_reaches_their_deadline(room: StateMachineHarness) -> None:
    ann = room.session()
    room.apply(Enter("ann"), session=ann)
    due = room.time + 10_000
    room.advance(9.999)
    assert room.machine.shown_out == []
    room.advance(0.001)

    assert room.machine.shown_out == [(ann.id, due)]
    with pytest.raises(ConfigurationError, match="seconds must be positive"):
        room.advance(0)


def test_events_returns_the_published_events_of_a_session_in_order(room: StateMachineHarness) -> None:
    ann, bob = room.session(), room.session()
    room.apply(Enter("ann"), session=ann, instance=2)
    room.apply(Enter("bob"), session=bob)
    first = Event(room.index, 2, 7, ("bob",))
    room.apply(Enter("bob again"), session=bob)

    assert room.events(ann) == [first, Event(room.index, 2, 7, ("bob again",))]
    assert [event.arguments for event in room.events(bob)] == [("bob again",)]
    room.close(ann)
    assert len(room.events(ann)) == 2


def test_exceptions_from_hooks_and_timers_propagate() -> None:
    class Clumsy(StateMachine):
        def configure(self, executor: Executor) -> None:
            self.executor = executor
            executor.register_command(1, self.start)

        def start(self, commit: Commit) -> None:
            self.executor.schedule(1000, self.fire)

        def fire(self) -> None:
            raise RuntimeError("of the timer")

        def close(self, session: Session) -> None:
            raise RuntimeError("of the hook")

    harness = StateMachineHarness(Clumsy)
    harness.apply(1)
    with pytest.raises(RuntimeError, match="of the timer"):
        harness.advance(1)
    harness = StateMachineHarness(Clumsy)
    session = harness.session()
    with pytest.raises(RuntimeError, match="of the hook"):
        harness.close(session)


def test_exception_from_the_leave_hook_of_a_state_part_propagates() -> None:
    class Visitors(Audience):
        def leave(self, session: Session) -> None:
            raise RuntimeError("of the part")

    class Museum(StateMachine):
        visitors: Visitors

        def __init__(self) -> None:
            self.visitors = Visitors()

    harness = StateMachineHarness(Museum)
    with pytest.raises(RuntimeError, match="of the part"):
        harness.close(harness.session())


# -- replays -----------------------------------------------------------------------------------------------------------


def test_deterministic_state_machine_passes_check_replay(room: StateMachineHarness) -> None:
    ann, bob = room.session(), room.session()
    for session in (ann, bob, ann):
        room.apply(Enter("somebody"), session=session)
        room.advance(4)
    room.expire(bob)

    room.check_replay()


class Whim(StateMachine):
    """Does what it is told on command."""

    seen: list[Any]

    def __init__(self) -> None:
        self.seen = []

    def configure(self, executor: Executor) -> None:
        self.executor = executor
        for number, does in enumerate(WHIMS):
            executor.register_command(number, getattr(self, does))

    def answers_the_time(self, commit: Commit) -> int:
        return time.monotonic_ns()

    def keeps_a_random_number(self, commit: Commit) -> None:
        self.seen.append(random.SystemRandom().random())

    def publishes_an_address(self, commit: Commit) -> None:
        self.executor.publish(commit.session, 0, 1, id(self))

    def sets_a_timer_at_random(self, commit: Commit) -> None:
        self.executor.schedule(1 + random.SystemRandom().randrange(1 << 40), self.fired)

    def counts_in_its_class(self, commit: Commit) -> None:
        Whim.counted += 1
        self.seen.append({"counted": Whim.counted})

    def fired(self) -> None:
        pass

    counted = 0


WHIMS = {
    "answers_the_time": "command 1 returned",
    "keeps_a_random_number": "different state: seen",
    "publishes_an_address": "different events in the replay",
    "sets_a_timer_at_random": "different timers",
    "counts_in_its_class": "different state: seen",
}


@pytest.mark.parametrize("whim", WHIMS)
def test_check_replay_detects_a_nondeterministic_state_machine(whim: str) -> None:
    harness = StateMachineHarness(Whim)
    harness.apply(list(WHIMS).index(whim))

    with pytest.raises(AssertionError, match=WHIMS[whim]):
        harness.check_replay()


class Fragile(StateMachine):
    """Does what it is told to its state; its snapshots are not always good."""

    state: Any
    counted: int = 0

    def __init__(self) -> None:
        self.state = []

    def configure(self, executor: Executor) -> None:
        self.executor = executor
        executor.register_command(0, self.set)
        executor.register_command(1, lambda commit: self.state)

    def set(self, commit: Commit) -> None:
        self.counted += 1
        self.state.append(self.counted)


class Forgets(Fragile):
    def snapshot(self) -> Iterable[Any]:
        return [self.counted]

    def restore(self, parts: Iterable[Any]) -> None:
        (self.counted,) = parts


class Changes(Fragile):
    def snapshot(self) -> Iterable[Any]:
        return iter([self.counted, self.state])

    def restore(self, parts: Iterable[Any]) -> None:
        self.counted, self.state = parts


class Alters(Fragile):
    def restore(self, parts: Iterable[Any]) -> None:
        super().restore(parts)
        self.state = tuple(self.state)


class Diverges(Fragile):
    """What a restore loses is only seen later: by what the next command does."""

    def __init__(self) -> None:
        super().__init__()
        self.order = Order(0)

    def set(self, commit: Commit) -> None:
        self.order.value += 1
        self.state.append(self.order.value)


class Hides(Fragile):
    def __init__(self) -> None:
        super().__init__()
        self.hidden: list[int] = []


@pytest.mark.parametrize(
    ("make", "error", "message"),
    [
        (
            Forgets,
            AssertionError,
            r"index 2 was restored to a different state: .* .Forgets. version 1\.state: \[1\] and \[\]",
        ),
        (Changes, AssertionError, "index 1 changed while commands continued: the state machine"),
        (Alters, AssertionError, "restored to a different state"),
        (Diverges, AssertionError, "index 4 produced .* after restoring the snapshot at index 2"),
        (Hides, SnapshotError, "attribute 'hidden' of Hides is not annotated"),
    ],
)
@pytest.mark.filterwarnings("ignore:attribute 'hidden' of Hides")
def test_check_replay_detects_a_snapshot_that_does_not_match_the_state(
    make: type[StateMachine], error: type[Exception], message: str
) -> None:
    harness = StateMachineHarness(make)
    for operation in (0, 0, 1):
        harness.apply(operation)

    with pytest.raises(error, match=message):
        harness.check_replay()


def test_check_replay_supports_state_with_registered_custom_types() -> None:
    @dataclass
    class Account:
        owner: str

    class Register(Fragile):
        accounts: dict[str, Account]

        def __init__(self) -> None:
            super().__init__()
            self.accounts = {}

        def set(self, commit: Commit) -> None:
            self.accounts["a"] = Account("ann")

    harness = StateMachineHarness(Register, serializer=Serializer().register(Account, id=7))
    harness.apply(0)
    harness.check_replay()


# -- dumps -------------------------------------------------------------------------------------------------------------


class Plain:
    def __init__(self, value: Any) -> None:
        self.value = value


class Order(Derived):
    def __init__(self, value: Any) -> None:
        self.value = value


class Slotted:
    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value


def cyclic(value: Any) -> list[Any]:
    made: list[Any] = [value]
    made.append(made)
    return made


MAKERS: list[Callable[[Any], Any]] = [
    lambda value: value,
    lambda value: [value],
    lambda value: (value,),
    lambda value: {value: 1},
    lambda value: {"key": value},
    lambda value: {value},
    lambda value: deque([value]),
    Plain,
    Slotted,
    lambda value: Plain([Slotted({"deep": value})]),
    cyclic,
]
DIFFERENT: list[Any] = [None, 0, 1, True, 1.0, "1", b"1", -0.0, 0.0, Decimal(1), UUID(int=1), (), frozenset()]


def test_state_dump_excludes_derived_data() -> None:
    assert dump(Plain(Order(1))) == dump(Plain(Order(2)))
    assert dump(Order(1)) != dump(Plain(1))


@pytest.mark.parametrize("make", MAKERS)
def test_state_dumps_are_equal_only_for_identically_built_values(make: Callable[[Any], Any]) -> None:
    dumps = [dump(make(value)) for value in DIFFERENT]

    assert dumps == [dump(make(value)) for value in DIFFERENT]
    for number, first in enumerate(dumps):
        assert all(first != second for second in dumps[number + 1 :])


def test_state_dump_depends_on_dict_order_but_not_set_order() -> None:
    assert dump({"a": 1, "b": 2}) != dump({"b": 2, "a": 1})
    assert dump({"a", "b", "c"}) == dump({"c", "b", "a"})


def test_state_dump_distinguishes_collection_types_and_treats_nans_as_equal() -> None:
    kinds = [dump(kind([1])) for kind in (list, tuple, deque, set, frozenset)]
    assert len(set(kinds)) == 5
    assert dump(float("nan")) == dump(float("nan"))


def test_differences_reports_the_path_of_the_differing_value() -> None:
    first, second = Plain(Slotted([1, {"a": b"x"}])), Plain(Slotted([1, {"a": b"y"}]))

    assert differences(dump(first), dump(second)) == "value.value: [1, {'a': b'x'}] and [1, {'a': b'y'}]"
    assert differences(dump(first), dump(first)) == ""
    assert differences(dump({1}), dump({2, (3,)})).startswith("the object: {1} and ")
