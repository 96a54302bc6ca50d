"""The default behaviour of state machines, their calls and their results, with and without resources."""

import pytest

from copycat.collections import DistributedMap, map_machine
from copycat.coordination import DistributedSemaphore
from copycat.coordination.items import DeadItem
from copycat.errors import Outcome
from copycat.raft.machine.snapshot import is_snapshot_exact
from copycat.raft.machine.tables import run_to_completion
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.operations import OperationFailure, SharedEvent
from copycat.raft.protocol.state_machine import StateMachine, StatePart
from copycat.resource import command
from tests.machines.members import Members
from tests.raft.machine.replica import Replica, commands, internal
from tests.resource.manager.logs import Log


class Tally(StateMachine, name="test.tally", version=2, upgrades=1):
    total: int

    def __init__(self):
        self.total = 0

    def configure(self, executor):
        executor.register_command(1, self.add)

    def add(self, _commit, amount):
        self.total += amount

    def upgrade(self, version):
        self.total = 100 // self.total


@pytest.mark.parametrize(("before", "after"), [(4, 26), (0, 1)], ids=["returns", "raises"])
def test_single_machine_is_upgraded_and_continues_even_if_its_hook_raises(before, after):
    replica = Replica(Tally)
    session = replica.session().id
    replica.apply(commands(session, 1, [1, before]))
    replica.apply(internal(ItemKind.LEVEL, blob=pack_types([("test.tally", 2)])))
    replica.apply(commands(session, 2, [1, 1]))

    assert (replica.executor.machines.hosts[0].version, replica.machine.total) == (2, after)


def test_single_machine_counts_only_towards_the_quota_of_the_root_path():
    machines = Replica(Tally).executor.machines

    assert machines.paths_written_by([[0, 0, 1, 5]]) == {""}
    assert [*machines.hosts_under_path("")] == [machines.hosts[0]]
    assert [*machines.hosts_under_path("shop")] == []


def test_built_in_machine_without_a_snapshot_method_stores_its_annotated_attributes():
    class BuiltIn(Tally, name="copycat.tally"): ...

    source, target = Replica(BuiltIn), Replica(BuiltIn)
    source.machine.total = 7
    target.machine.restore(source.machine.snapshot())
    captured = run_to_completion(source.machine._attributes.capture_to_measure(source.machine))

    assert target.machine.total == 7
    assert [[name, b"".join(pieces)] for name, pieces in captured] == source.machine.snapshot()


class Shelf(StatePart):
    count = 0

    def snapshot(self):
        return [self.count]

    def restore(self, executor, part):
        self.count = part


class Store(StateMachine):
    shelf: Shelf

    def __init__(self):
        self.shelf = Shelf()

    @command
    def stock(self, count: int) -> None:
        self.shelf.count = count


def test_comparison_of_two_releases_covers_a_state_part_without_events():
    cluster = Members(Store)
    host = cluster.members[0].host
    digests = []
    for count in (1, 2, 1):
        cluster.call(Store.stock(count))
        captured = run_to_completion(host.user_state.capture_comparable(host.machine, omits_defaults=True))
        digests.append([b"".join(pieces) for _, pieces in captured])

    assert digests[0] == digests[2] != digests[1]


def test_call_of_a_method_has_its_arguments_like_any_operation():
    assert [*Store.stock(3).arguments()] == [3]


def test_overdue_timer_of_a_map_does_not_postpone_snapshots():
    log = Log(DistributedMap)
    log.apply([log.target, 0, map_machine.PUT, b"sa", b"\x01", 1000, 0])
    executor = log.replicas.replicas[0].executor
    executor.context.time += 2000

    assert executor.context.timers.has_due_timer(log.target, executor.context.time)
    assert is_snapshot_exact(executor)


def test_semaphore_refuses_a_snapshot_with_an_unknown_section():
    log = Log(DistributedSemaphore)
    machine = log.replicas.replicas[0].executor.machines.hosts[log.target].machine
    with pytest.raises(ValueError, match="'items'"):
        machine.restore([("items", [])])


@pytest.mark.parametrize(
    "pair",
    [
        (DeadItem(1, ["unhashable"], 3, "timeout"), DeadItem(1, ["unhashable"], 3)),
        (OperationFailure("KeyError", "a", Outcome.APPLIED), OperationFailure("KeyError", "a")),
        (SharedEvent(b"a", memoryview(b"bc")), b"abc"),
    ],
)
def test_equal_results_and_events_have_equal_hashes(pair):
    assert len(set(pair)) == 1
