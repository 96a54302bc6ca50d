"""Tests that members decide alike on a transaction with a command that only some of them have."""

from dataclasses import dataclass

import pytest

from copycat.collections import map_machine
from copycat.errors import NotYetSupportedError
from copycat.raft.protocol.levels import NEWEST_LEVEL, Level
from copycat.raft.protocol.operations import TypedOperations
from copycat.raft.protocol.wire import encode_operations
from copycat.resource import Command, StateMachine, command
from copycat.resource.manager import ResourceManager
from copycat.resource.operations import CATALOG, CREATE, TOGETHER
from tests.machines import members
from tests.machines.members import Members

RAW_ID = 70
LATE_ID = 71


@dataclass
class Void(Command[None], id=72):
    pass


class Till(StateMachine, name="tests.till"):
    cents: int = 0

    @command
    def pay(self) -> None:
        self.cents += 1


class NewTill(StateMachine, name="tests.till"):
    cents: int = 0

    def configure(self, executor):
        self._executor = executor
        executor.register(Void, self._void)
        executor.register_command(RAW_ID, self._void)

    @command
    def pay(self) -> None:
        self.cents += 1

    @command
    def refund(self) -> None:
        self.cents -= 1

    def can_tip(self) -> None:
        pass

    @command(check=can_tip)
    def tip(self) -> None:
        self.cents += 2

    def _void(self, commit, *_):
        self.cents = -100


@pytest.fixture(autouse=True)
def _members_have_maps(monkeypatch):
    def make_manager(context, codec, classes):
        return ResourceManager(context, codec, [*classes, map_machine.MapMachine])

    monkeypatch.setattr(members, "ResourceManager", make_manager)


def transact(cluster, operation):
    """Send a transaction that clears a map and runs `operation`, a Command or the id of a raw command."""
    kind = map_machine.MapMachine
    stock = cluster.submit([CATALOG, 0, CREATE, "stock", kind.type_name, kind.type_version, 1])[0]
    step = [operation]
    if not isinstance(operation, int):
        step = [operation.operation_id, TypedOperations(cluster.serializer, "shop", None).encode(operation)]
    steps = [[stock, 0, map_machine.WRITE, [], [b"\x01", b"\x01", 0, 0]], [cluster.target, 0, *step]]
    return cluster.submit([CATALOG, 0, TOGETHER, encode_operations(steps)])


def start(*classes, level=NEWEST_LEVEL):
    cluster = Members(*classes, level=level)
    levels = [(members.CORE_LEVEL_NAME, int(level)), (map_machine.MapMachine.type_name, 2)]
    cluster.append(members.ItemKind.LEVEL, members.pack_types(levels))
    return cluster


def outcomes(cluster):
    return [each.executor.context.transactions.snapshot() for each in cluster.members]


@pytest.mark.parametrize("operation", [NewTill.refund(), NewTill.tip(), Void(), RAW_ID], ids=repr)
@pytest.mark.parametrize("classes", [(NewTill, Till), (Till, NewTill)], ids=["new leader", "old leader"])
def test_all_members_refuse_a_command_that_one_member_lacks(classes, operation):
    cluster = start(*classes)

    with pytest.raises(NotYetSupportedError):
        transact(cluster, operation)

    assert outcomes(cluster) == [[], []]
    assert [each.cents for each in cluster.machines] == [0, 0]


@pytest.mark.parametrize("operation", [NewTill.refund(), NewTill.tip(), Void(), RAW_ID, LATE_ID], ids=repr)
def test_command_that_all_members_have_is_applied_even_if_it_was_registered_too_late_to_be_announced(operation):
    cluster = start(NewTill, NewTill)
    for machine in cluster.machines:
        machine._executor.register_command(LATE_ID, machine._void)

    transact(cluster, operation)

    assert all(each.cents for each in cluster.machines)


def test_entry_below_level_35_keeps_its_outcome():
    cluster = start(NewTill, Till, level=Level.RELEASE_1_0 - 1)

    with pytest.raises(NotYetSupportedError):
        transact(cluster, NewTill.refund())

    assert [bool(each) for each in outcomes(cluster)] == [True, False]
