"""State checks, arguments, timers and errors of state machines whose classes differ between members and over time."""

import enum
import threading
import time
import uuid
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field, make_dataclass
from itertools import count
from typing import Annotated, Literal, TypedDict

import attrs
import msgspec
import pydantic
import pytest

import copycat
from copycat.errors import ApplicationError, CopycatError, SerializationError
from copycat.io.serializer import encode_value
from copycat.raft.machine.failures import MissingCommandError
from copycat.raft.protocol.levels import NEWEST_LEVEL, Level
from copycat.raft.protocol.operations import ACCEPTED
from copycat.raft.protocol.wire import encode_operations
from copycat.raft.server.requests.verdicts import ForgedVerdictError
from copycat.resource import Command, EventStream, StateMachine, command, query
from copycat.testing import StateMachineHarness, simulate
from copycat.testing.simulator.releases import Release
from tests.machines.edits.hall import Seat, hall
from tests.machines.members import DivergedError, Members

OLD_LEVEL = Level.MODELS_IN_MACHINES


# -- state checks ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("adds_field", [False, True])
def test_defaults_that_depend_on_the_process_cause_no_alarm(adds_field):
    ids = count()

    def release(day, *more):
        fields = [("started", int, day), ("today", int, field(default_factory=lambda: day))]
        return hall(
            make_dataclass("Booking", [*fields, ("id", int, field(default_factory=ids.__next__)), *more], bases=(Seat,))
        )

    more = [("note", str, "none")] * adds_field
    first = release(1)
    cluster = Members(first, release(2, *more))
    cluster.call(first.book(first.kind("4A")))
    cluster.check()
    cluster.restart(0, release(3, *more), snapshots=True)
    cluster.check()
    cluster.check()

    (event,) = cluster.machines[0].booked._decoded_events(cluster.serializer)
    assert (event.started, event.today, next(ids)) == (1, 1, 1)


def test_query_that_reads_missing_keys_of_defaultdicts_causes_no_divergence():
    class Votes(StateMachine):
        votes: dict[str, dict[str, int]]

        def __init__(self):
            self.votes = defaultdict(lambda: defaultdict(int))

        @command
        def vote(self, poll: str, option: str) -> int:
            self.votes[poll][option] += 1
            return len(self.votes)

        @query
        def read(self, poll: str, option: str) -> int:
            return self.votes[poll][option]

    cluster = Members(Votes, Votes)
    cluster.call(Votes.vote("lunch", "pizza"))
    for arguments in (("dinner", "soup"), ("lunch", "soup"), ("lunch", "rice")):
        operation = [cluster.target, 0, Votes.read.operation_id, encode_value(arguments)]
        cluster.members[0].executor.query(None, encode_operations([operation]), 1)

    assert [cluster.call(Votes.vote("lunch", each)) for each in ("salad", "soup")] == [1, 1]
    cluster.check()
    cluster.machines[0].votes["lunch"]["rice"] = 1
    with pytest.raises(DivergedError):
        cluster.check()


class Name(str):
    """A string whose hash differs between members, as it does between processes."""

    def __hash__(self):
        return self.salted


def iterate_a_set(salts=count()):  # noqa: B008  # one salt for each member
    names = [Name("a"), Name("b")]
    salt = next(salts)
    for number, name in enumerate(names):
        name.salted = (number + salt) % 2
    return "".join(set(names))


@pytest.mark.parametrize("place", ["state", "result", "event", "timer"])
@pytest.mark.parametrize("source", [lambda: str(time.perf_counter_ns()), lambda: str(uuid.uuid4()), iterate_a_set])
def test_real_divergence_is_found(source, place):
    @dataclass
    class Ticket:
        code: str = field(default_factory=source)

    class Office(StateMachine):
        last: Ticket | None = None
        issued = EventStream[Ticket]()

        @command
        def issue(self) -> Ticket | None:
            ticket = Ticket()
            self.last = ticket if place == "state" else None
            if place == "event":
                self.issued.publish(ticket)
            if place == "timer":
                self.executor.schedule(1000, self.remind, ticket)
            return ticket if place == "result" else None

        def remind(self, ticket: Ticket) -> None:
            pass

    cluster = Members(Office, Office)
    cluster.restart(1, snapshots=True)
    cluster.check()
    for _ in range(3):  # until the results in the snapshot are acknowledged
        cluster.call(Office.issue())

    with pytest.raises(DivergedError):
        cluster.check()


def test_field_that_was_set_too_early_is_found_once_all_members_have_it():
    old, new = hall(Seat), hall(make_dataclass("Seat", [("name", str), ("note", str, "")]))
    cluster = Members(new, old)
    cluster.call(new.book(new.kind("4A", "set")))
    cluster.restart(1, new, snapshots=True)

    with pytest.raises(DivergedError):
        cluster.check()


# -- arguments ---------------------------------------------------------------------------------------------------------


def model(limit):
    return pydantic.create_model("Booking", name=(str, pydantic.Field(max_length=limit)), price=(float, 1.5))


def attrs_class(limit):
    return attrs.make_class("Booking", {"name": attrs.field(type=str, validator=attrs.validators.max_len(limit))})


def checked_dataclass(limit, *bases, **options):
    @dataclass
    class Booking(*bases, **options):
        name: str

        def __post_init__(self):
            if len(self.name) > limit:
                raise ValueError("too long")

    return Booking


def with_a_deque(limit):
    return make_dataclass(
        "Booking", [("seen", deque[int], field(default_factory=deque))], bases=(checked_dataclass(limit),)
    )


def literal(limit):
    return Literal["a"] if limit == 1 else str


@pytest.mark.slow
@pytest.mark.parametrize("is_in_transaction", [False, True])
@pytest.mark.parametrize("make", [model, attrs_class, checked_dataclass, with_a_deque, literal])
def test_replay_repeats_the_first_verdict_on_arguments(make, is_in_transaction):
    lax, strict = hall(make(9)), hall(make(1))
    cluster = Members(lax, strict)
    if is_in_transaction:
        submit = cluster.submit
        cluster.submit = lambda operation: submit([0, 0, 3, encode_operations([operation])])[0]
    booking = "long" if make is literal else lax.kind(name="long")

    assert cluster.call(lax.book(booking)) == booking
    cluster.check()
    cluster.restart(0, strict)
    with pytest.raises(ApplicationError) as refusal:
        cluster.call(lax.book(booking))
    assert (refusal.value.kind, refusal.value.outcome.name) == ("DecodeError", "NOT_APPLIED")
    cluster.restart(1, lax)

    assert [repr(each.bookings) for each in cluster.machines] == [repr([booking])] * 2
    cluster.check()


def test_replay_repeats_the_verdict_on_an_operation_class():
    def release(limit):
        class Hall(StateMachine, name="hall"):
            last: str = ""

            def configure(self, executor):
                executor.register(checked_dataclass(limit, Command[None], id=1), self.book)

            def book(self, commit, booking):
                self.last = booking.name

        return Hall

    cluster = Members(release(9))
    cluster.submit([cluster.target, 0, 1, encode_value(("accepted",))])
    cluster.restart(0, release(1))
    with pytest.raises(ApplicationError, match="too long"):
        cluster.submit([cluster.target, 0, 1, encode_value(("refused",))])
    assert cluster.machines[0].last == "accepted"
    cluster.restart(0, release(9))
    assert cluster.machines[0].last == "accepted"


def test_member_halts_if_it_cannot_build_accepted_arguments():
    old = hall(Seat)
    cluster = Members(old)
    cluster.call(old.book(Seat("4A")))

    with pytest.raises(MissingCommandError, match=r"calls 'book' at index 5 .* 'row': give that field a default"):
        cluster.restart(0, hall(make_dataclass("Seat", [("name", str), ("row", int)])))


class Row(TypedDict):
    size: int


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int, "text"),
        (Seat, ["4A"]),
        (Row, {}),
        (Literal["a"], "b"),
        (Annotated[int, msgspec.Meta(ge=0)], -1),
        (Annotated[list[int], msgspec.Meta(min_length=1)], []),
    ],
)
def test_invalid_argument_is_refused_next_to_a_type_that_needs_the_exact_encoding(hint, value):
    cls = hall(make_dataclass("Booking", [("counts", Counter[str]), ("value", hint)]))

    with pytest.raises(SerializationError):
        Members(cls).call(cls.book(cls.kind(Counter(), value)))


def test_client_cannot_supply_a_verdict():
    cls = hall(Seat)
    cluster = Members(cls)
    for target in (cluster.target, cluster.target + 1):
        with pytest.raises(ForgedVerdictError):
            cluster.submit([target, 0, cls.book.operation_id, encode_value((1,)), ACCEPTED])

    with pytest.raises(ApplicationError) as refusal:
        Members(cls, level=OLD_LEVEL).submit([cluster.target, 0, cls.book.operation_id, encode_value((1,)), ACCEPTED])
    assert refusal.value.kind == "TypeError"  # as on a member of an earlier release


@pytest.mark.slow
def test_servers_keep_accepted_commands_when_killed_and_given_a_stricter_model():
    lax, strict = hall(model(9)), hall(model(1))

    async def scenario(cluster):
        handle = await (await cluster.client()).create("hall", lax)
        await handle.book(lax.kind(name="long"))
        await cluster.level()
        for name in "abc":
            cluster.releases.upgrade(name, Release.of(strict, observer=None))
        await cluster.elected()
        with pytest.raises(CopycatError, match="at most 1 character"):
            await handle.book(lax.kind(name="long"))
        assert await handle.size() == 1

    simulate(scenario, resources=[lax])


@pytest.mark.slow
async def test_orderly_stop_takes_a_snapshot_only_after_commands_of_a_users_machine(tmp_path):
    cls = hall(Seat)
    snapshots = []
    for books in (True, False):
        async with copycat.open(tmp_path, resources=[cls]) as cc:
            handle = await cc.create("hall", cls)
            await (handle.book(Seat("4A")) if books else handle.size())
        snapshots.append([*tmp_path.glob("*.snapshot")])

    assert len(snapshots[0]) == 1
    assert snapshots[1] == snapshots[0]


# -- timers and errors -------------------------------------------------------------------------------------------------

Color = enum.Enum("Color", {"RED": "red"})


class TakenError(Exception):
    def __init__(self, seat):
        super().__init__(f"{seat.name} is taken", 409)
        self.seat = seat
        self.lock = threading.Lock()
        self.trace = uuid.uuid4()


class Bell(StateMachine, errors=[TakenError, KeyError]):
    rung: str = ""

    @command
    def start(self) -> None:
        self.executor.schedule(1000, self.ring, Seat("a"), "red", Seat("b"), 0, [Seat("c")])

    def ring(self, seat: Seat, color: Color, untyped: dict, price: float, *more: list[Seat]) -> None:
        self.rung = repr([seat, color, untyped, price, *more])

    @command
    def take(self) -> None:
        raise TakenError(Seat("4A"))

    @query
    def find(self) -> None:
        raise KeyError(99)


def test_timer_receives_annotated_classes_unless_it_was_pending_when_the_level_rose():
    cluster = Members(Bell, Bell, level=OLD_LEVEL)
    for expected in (
        [{"name": "a"}, "red", {"name": "b"}, 0, [{"name": "c"}]],
        [Seat("a"), Color.RED, Seat("b"), 0, [Seat("c")]],
    ):
        cluster.call(Bell.start())
        cluster.raise_level(NEWEST_LEVEL)
        cluster.restart(1, snapshots=True)
        cluster.check()
        cluster.advance(1000)
        assert [each.rung for each in cluster.machines] == [repr(expected)] * 2


async def test_declared_error_keeps_the_attributes_that_can_be_stored():
    async def submit(transaction):
        transaction.submit(bell, Bell.take())

    async def in_harness():
        StateMachineHarness(Bell).apply(Bell.take())

    async with copycat.open(resources=[Bell]) as cc:
        bell = await cc.create("bell", Bell)
        for call in (bell.take, lambda: cc.transaction(submit), in_harness):
            with pytest.raises(TakenError) as raised:
                await call()
            assert (raised.value.seat, raised.value.args) == (Seat("4A"), ("4A is taken", 409))
            assert sorted(vars(raised.value)) == ["seat", "trace"]
        with pytest.raises(KeyError) as missing:
            await bell.find()
        assert missing.value.args == (99,)


@pytest.mark.parametrize("client_level", [OLD_LEVEL, NEWEST_LEVEL])
def test_attributes_of_an_error_are_not_hashed_and_not_sent_to_old_clients(client_level):
    cluster = Members(Bell, Bell, level=client_level)
    cluster.raise_level(NEWEST_LEVEL)

    with pytest.raises(TakenError) as raised:
        cluster.call(Bell.take())

    assert hasattr(raised.value, "trace") is (client_level == NEWEST_LEVEL)
    cluster.check()


def basket_shop(*, size_max, has_index=True):
    @dataclass
    class Basket:
        seats: list[Seat]

        def __post_init__(self):
            if len(self.seats) > size_max:
                raise ValueError("too many")
            self.by_name = {each.name: each for each in self.seats}
            for each in self.seats:
                each.basket = self

    if not has_index:
        Basket.__post_init__ = lambda self: None

    class Shop(StateMachine):
        kind = Basket
        intact: int = 0

        @command
        def buy(self, basket: Basket) -> None:
            self.count(basket)
            self.executor.schedule(1, self.count, basket)

        def count(self, basket: Basket) -> None:
            self.intact += not has_index or (
                basket.by_name["a"] is basket.seats[0] and basket.seats[2].basket is basket
            )

    return Shop


def test_derived_attributes_of_accepted_arguments_and_timers_survive_a_stricter_hook():
    old, new = basket_shop(size_max=3), basket_shop(size_max=2)
    cluster = Members(old, new)
    cluster.call(old.buy(old.kind([*map(Seat, "abc")])))
    cluster.restart(0, new)
    cluster.advance(2)

    assert [each.intact for each in cluster.machines] == [2, 2]
    cluster.check()


def test_member_halts_instead_of_running_a_command_without_a_new_derived_attribute():
    old = basket_shop(size_max=3, has_index=False)
    cluster = Members(old)
    cluster.call(old.buy(old.kind([*map(Seat, "abc")])))

    with pytest.raises(MissingCommandError, match="before it sets 'by_name': set that attribute before the check"):
        cluster.restart(0, basket_shop(size_max=2))


def test_records_can_be_the_keys_of_an_argument():
    key = make_dataclass("Key", [("row", int)], frozen=True)
    cls = hall(dict[key, int])

    assert Members(cls).call(cls.book({key(1): 2})) == {key(1): 2}
