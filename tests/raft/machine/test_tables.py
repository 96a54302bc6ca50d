"""Tests of the operation tables that state machines of one class share, and of attributes in snapshots."""

from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

from copycat.errors import SnapshotError
from copycat.io.serializer import Serializer
from copycat.raft.machine.host import MachineHost, ReplicaContext
from copycat.raft.machine.sessions import NO_SESSION, ServerSession
from copycat.raft.machine.snapshot import SnapshotRecordKind, capture, restore
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.raft.protocol.state_machine import Commit, Derived, Executor, Session, StateMachine
from copycat.testing.state_dump import dump_replica, replica_differences
from tests.raft.machine.replica import ReprCodec
from tests.raft.machine.restoring import log_of, machine_of, refusal

ADD, TAKE, SHOW = 1, 2, 32


class Stock(StateMachine, name="test.stock", version=2, upgrades=1):
    def __init__(self) -> None:
        self.count = 0

    def configure(self, executor: Executor) -> None:
        executor.register_command(ADD, self.add)
        executor.register_command(TAKE, self.take, since=2)
        executor.register_query(SHOW, self.show)

    def add(self, commit: Commit, count: int) -> None:
        self.count += count

    def take(self, commit: Commit) -> None:
        self.count -= 1

    def show(self, commit: Commit) -> int:
        return self.count


class Named(Stock, name="test.named", version=1):
    """Registers what no other machine has: a function that knows this one's name."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name

    def configure(self, executor: Executor) -> None:
        executor.register_query(SHOW, lambda commit: self.name)


@pytest.fixture
def context() -> ReplicaContext:
    return ReplicaContext()


def host(context: ReplicaContext, target: int, machine: StateMachine) -> MachineHost:
    return MachineHost(target, machine, context, ReprCodec(), "")


def run(host: MachineHost, operation_id: int, *arguments: int) -> object:
    table = host.table.queries if operation_id == SHOW else host.table.commands
    return host.execute(table, Commit(1, 0, NO_SESSION, 0), [host.target, 0, operation_id, *arguments])


def test_machines_of_a_class_share_an_operation_table_but_not_state(context: ReplicaContext) -> None:
    one, other = host(context, 1, Stock()), host(context, 2, Stock())

    run(one, ADD, 3)

    assert one.table is other.table
    assert (run(one, SHOW), run(other, SHOW)) == (3, 0)


def test_upgrade_switches_a_machine_to_the_operation_table_of_its_version(context: ReplicaContext) -> None:
    one, other = host(context, 1, Stock()), host(context, 2, Stock())

    context.levels = {"test.stock": 2}
    one.upgrade()

    assert TAKE in one.table.commands
    assert TAKE not in other.table.commands
    other.upgrade()
    assert one.table is other.table


def test_per_instance_handlers_are_not_shared_between_machines(context: ReplicaContext) -> None:
    one, other = host(context, 1, Named("a")), host(context, 2, Named("b"))

    assert (run(one, SHOW), run(other, SHOW)) == ("a", "b")


def test_handler_registered_later_affects_only_its_own_machine(context: ReplicaContext) -> None:
    one, other = host(context, 1, Stock()), host(context, 2, Stock())

    one.register_query(33, one.machine.show)

    assert 33 in one.table.queries
    assert 33 not in other.table.queries


# -- attributes --------------------------------------------------------------------------------------------------------
#
# Machines whose state is annotated attributes: what is in a snapshot of them, and what is an error.


class Order(Derived):
    """What follows from the rest."""


class Kept(StateMachine, name="test.kept"):
    """One attribute of each sort."""

    limit: ClassVar[int] = 5
    accounts: dict[tuple[str, int], list[int]]
    names: set[str]
    best: str | None
    count: int = 3
    never_set: int
    order: Order
    executor: Executor

    def __init__(self) -> None:
        self.accounts, self.names, self.best = {}, set(), None
        self.order = Order()
        self.also_derived = Order()

    def configure(self, executor: Executor) -> None:
        self.executor = executor
        self.also = executor


def test_annotated_attributes_round_trip_through_a_snapshot() -> None:
    log = log_of(Kept)
    one, other = log.make(), log.make()
    machine = machine_of(one)
    machine.accounts = {("a", 1): [1, 2], ("b", 2): []}
    machine.names = {"x", "y"}
    machine.count = 4
    restore(other.executor, capture(one.executor))

    assert replica_differences(dump_replica(one.executor), dump_replica(other.executor)) == ""
    assert machine_of(other).accounts == machine.accounts
    assert type(next(iter(machine_of(other).accounts))) is tuple
    assert vars(machine_of(other)).keys() == vars(machine).keys()


def test_attributes_are_encoded_at_capture_time() -> None:
    replica = log_of(Kept).make()
    expected, later = list(capture(replica.executor)), capture(replica.executor)
    machine_of(replica).names.add("z")

    assert list(later) == expected


class Forgetful(Kept):
    """Some state is not annotated."""

    def __init__(self) -> None:
        super().__init__()
        self.more = 1


class Shared(Kept):
    notes: dict[str, int] = {}  # noqa: RUF012  # the mistake


class Holding(Kept):
    owner: Session

    def __init__(self) -> None:
        super().__init__()
        self.owner = ServerSession(1, b"", b"", 0)


class Slotted(Kept):
    __slots__ = "hidden"

    def __init__(self) -> None:
        super().__init__()
        self.hidden = 1


class Unreadable(Kept):
    what: "Nowhere"  # type: ignore[name-defined]  # noqa: F821  # the mistake


class Odd(Kept):
    what: Any

    def __init__(self) -> None:
        super().__init__()
        self.what = SimpleNamespace(text="x" * 500)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (Forgetful, "attribute 'more' of Forgetful is not annotated in the body of the class: annotate it there if"),
        (
            Shared,
            "attribute 'notes' of Shared is a single dict that all instances of the class share: create it in __init__",
        ),
        (Holding, "attribute 'owner' of Holding is a Session: keep its id instead"),
        (Slotted, "attribute 'hidden' of Slotted is not annotated"),
        (Unreadable, "the annotations of Unreadable cannot be read: name 'Nowhere' is not defined"),
        (Odd, "attribute 'what' of Odd cannot be encoded: a SimpleNamespace cannot be a value"),
        (Odd, "; it is namespace(text='xxx"),
    ],
)
def test_snapshot_fails_if_it_would_omit_machine_state(make: Callable[[], StateMachine], message: str) -> None:
    assert message in refusal(make)
    assert len(refusal(make)) < 700


@pytest.mark.parametrize(
    ("part", "message"),
    [
        (["gone", b"\x01"], "Kept has no attribute 'gone', which another version of the class"),
        (["count", b"\xa1x"], r"attribute 'count' of Kept \(int\): the value is not int"),
    ],
)
def test_restore_rejects_an_attribute_that_does_not_match_the_class(part: list[Any], message: str) -> None:
    log = log_of(Kept)
    source = log.make()
    source.context.levels = {CORE_LEVEL_NAME: Level.EXACT_STATE}
    records = list(capture(source.executor))
    records.insert(-1, [SnapshotRecordKind.PART, Serializer().encode_state(part)])

    with pytest.raises(SnapshotError, match=message):
        restore(log.make().executor, records)


def test_restore_override_can_extend_the_default_restore() -> None:
    class Indexed(Kept):
        by_name: ClassVar[dict[str, int]]

        def restore(self, parts: Iterable[Any]) -> None:
            super().restore(parts)
            self.also_derived = Order()
            self.count += 1

    log = log_of(Indexed)
    other = log.make()
    restore(other.executor, capture(log.make().executor))
    assert machine_of(other).count == 4
