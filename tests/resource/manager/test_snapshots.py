"""Tests that a replica restored from any snapshot behaves like a replica that applied the whole log.

They cover every built-in resource, alone and in combination.
"""

from itertools import islice
from random import Random
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from copycat.collections import DistributedMap, map_machine
from copycat.collections import set as set_
from copycat.errors import SnapshotError
from copycat.io.serializer import encode_value
from copycat.raft.machine import host, timers
from copycat.raft.machine.executor import Results
from copycat.raft.machine.snapshot import SnapshotRecordKind, capture, capture_in_steps, restore
from copycat.raft.machine.tables import run_to_completion
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.wire import decode_chunks, decode_results, encode_chunks, encode_operations
from copycat.resource import Executor, StateMachine
from copycat.resource.catalog import MissingTypeError
from copycat.resource.operations import CATALOG, CREATE
from copycat.testing.harness import check_snapshots
from copycat.testing.state_dump import dump_replica, replica_differences
from tests.resource.histories import EVENTFUL, KINDS, History, long_plan, steps
from tests.support.machines import ADD, SET_TIMER
from tests.support.replicas import Replica, Replicas


def check(kinds: list[str], plan: list[tuple[Any, ...]]) -> None:
    history = History(kinds)
    for verb, *arguments in plan:
        getattr(history, verb)(*arguments)
    log = history.log
    check_snapshots(log, count=len(log.blocks))
    one, other = (list(encode_chunks(capture(replica.executor))) for replica in log.replicas)
    assert one == other


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_replica_resumes_from_any_snapshot_of_one_resource(kind: str) -> None:
    @settings(max_examples=20, deadline=None)
    @given(st.lists(steps([kind]), max_size=18))
    @example(EVENTFUL[kind])
    def go_on(plan: list[tuple[Any, ...]]) -> None:
        check([kind], plan)

    go_on()


@pytest.mark.long
@pytest.mark.slow
@settings(max_examples=10, deadline=None)
@given(st.lists(steps(list(KINDS)), max_size=25))
def test_replica_resumes_from_any_snapshot_of_many_resources(plan: list[tuple[Any, ...]]) -> None:
    check(list(KINDS), plan)


# -- one by one --------------------------------------------------------------------------------------------------------


def test_restored_map_and_set_return_sorted_pages() -> None:
    history = History(["map", "set"])
    history.commands(0, 0, "map", [[map_machine.PUT, key, b"1", 0, 0] for key in (b"b", b"a", b"c")], False)
    history.commands(0, 0, "set", [[set_.ADD, key, 0, 0] for key in (b"b", b"a", b"c")], False)
    restored = again(history)

    pages = [
        [history.target("map"), 0, map_machine.PAGE, b"", b"", map_machine.KEYS],
        [history.target("set"), 0, set_.PAGE, b"", b""],
    ]
    data = restored.executor.query(None, encode_operations(pages), 2)
    assert data is not None
    assert decode_results(data) == [[None, b"a", b"b", b"c"]] * 2


def test_large_state_is_split_into_many_snapshot_parts() -> None:
    history = History(["map", "set"])
    for number in range(40):
        key = b"%03d" % number * 300
        history.commands(0, 0, "map", [[map_machine.PUT, key, bytes(5_000), 9_000, number % 2]], True)
        history.commands(0, 0, "map", [[map_machine.LISTEN, map_machine.ADDED, key]], True)
        history.commands(0, 0, "set", [[set_.ADD, key, 0, 0]], True)
    records = list(capture(history.executor))

    assert sum(record[0] == SnapshotRecordKind.PART for record in records) > 15
    check_snapshots(history.log, count=2)


def test_retried_command_is_deduplicated_after_snapshot_restore() -> None:
    history = History(["counter"])
    history.commands(0, 0, "counter", [[ADD, 2], [ADD, 3]], False)
    restored = again(history)
    history.again(0, 0)
    (outcome,) = restored.executor.apply(history.log.blocks[-1])

    assert isinstance(outcome, Results)
    assert [result[0] for result in decode_results(outcome.data)] == [2, 5]
    assert restored.machine(history.target("counter")).total == 5


def test_snapshot_omits_deleted_resource_and_its_timers() -> None:
    history = History(["counter", "map"])
    history.commands(0, 0, "counter", [[SET_TIMER, 2_000]], False)
    assert len(again(history).context.timers) == 1
    history.delete(0, "counter")

    restored = again(history)
    assert list(restored.manager.hosts) == [CATALOG, history.target("map")]
    assert len(restored.context.timers) == 0


def test_restore_raises_missing_type_error_for_unknown_resource_type() -> None:
    history = History(["map", "counter"])
    records = list(capture(history.executor))
    other = Replicas(DistributedMap).make()

    with pytest.raises(MissingTypeError, match=r"'test\.counter' version 1 at 'counter', and this process was started"):
        restore(other.executor, records)


def test_snapshot_error_names_path_type_attribute_and_unencodable_value() -> None:
    history = History(["map", "counter"])
    history.log.replicas[0].machine(history.target("counter")).told = [7, NotImplemented]

    with pytest.raises(SnapshotError) as caught:
        capture(history.executor)
    text = str(caught.value)
    assert text.startswith(
        "resource 'counter' of type 'test.counter' version 1 cannot be put into a snapshot: attribute 'told' of "
        "CounterMachine (list[Any]) cannot be encoded: a NotImplementedType"
    )
    assert "StatePart" in text


def test_restore_error_names_the_affected_resource() -> None:
    history = History(["map"])
    records = list(capture(history.executor))
    at = records.index([SnapshotRecordKind.END]) + 2  # behind the catalog, and the head of the map
    records.insert(at, [SnapshotRecordKind.PART, encode_value(["strange", []])])

    with pytest.raises(SnapshotError, match=r"resource 'map' of type .* cannot be restored .*: a copycat.map has no"):
        restore(history.log.make().executor, records)


def test_startup_warns_about_type_that_cannot_be_snapshotted(caplog: pytest.LogCaptureFixture) -> None:
    class Forgetful(StateMachine, name="test.forgetful"):
        def __init__(self) -> None:
            self.notes: list[str] = []

        def configure(self, executor: Executor) -> None:
            pass

    Replicas(Forgetful)
    assert "no snapshot can be taken while there is a 'test.forgetful': attribute 'notes' of Forgetful" in caplog.text


class Eager(StateMachine, name="test.eager", version=1):
    """Sets a timer and publishes while it is configured."""

    ticks: int = 0
    timer: int

    def configure(self, executor: Executor) -> None:
        self.executor = executor
        self.timer = executor.schedule(300, self.tick, interval_ms=300).id
        for session in executor.sessions:
            executor.publish(session, 0, 1, "made")

    def tick(self) -> None:
        self.ticks += 1
        timer = self.executor.timer(self.timer)
        if self.ticks == 3 and timer is not None:
            timer.cancel()


def test_timers_set_in_configure_are_not_duplicated_on_restore() -> None:
    log = Replicas(Eager)
    session = log.register()
    blob = encode_operations([[CATALOG, 0, CREATE, "eager", Eager.type_name, Eager.type_version, 1]])
    log.append(ItemKind.COMMANDS, session, 1, 0, 1, blob)
    for _ in range(6):
        log.advance(0.2)

    check_snapshots(log)
    assert log.replicas[0].machine(3).ticks == 3
    assert len(log.replicas[0].context.timers) == 0


class Failing(StateMachine, name="test.failing", version=1):
    """Sets a timer, and is not made if there is a session."""

    def configure(self, executor: Executor) -> None:
        for _ in executor.sessions:
            executor.schedule(300, self.delete)
            raise ValueError("not with sessions")


def test_failed_resource_creation_leaves_no_timer() -> None:
    log = Replicas(Failing)
    session = log.register()
    blob = encode_operations([[CATALOG, 0, CREATE, "failing", Failing.type_name, Failing.type_version, 1]])
    log.append(ItemKind.COMMANDS, session, 1, 0, 1, blob)

    assert len(log.replicas[0].context.timers) == 0
    log.advance(1)
    check_snapshots(log)


def again(history: History) -> Replica:
    """A replica that begins with a snapshot of now."""
    fresh = history.log.make()
    restore(fresh.executor, decode_chunks(encode_chunks(capture(history.executor))))
    assert replica_differences(dump_replica(history.executor), dump_replica(fresh.executor)) == ""
    return fresh


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_snapshot_is_point_in_time_despite_changes_before_it_is_written(seed: int) -> None:
    """Commands, timers, session ends, deletions and level changes must each capture a state before they change it."""
    kinds, random = list(KINDS), Random(seed)
    history = History(kinds, levels={})
    executor = history.executor
    taken: list[tuple[list[Any], Any]] = []
    for number, (verb, *arguments) in enumerate(long_plan(random, kinds, 400)):
        if number % 20 == 0:
            taken.append((list(capture(executor)), capture(executor)))
        if number == 210:
            for level in executor.machines.levels.items():
                history.log.append(ItemKind.LEVEL, 0, 0, 0, 1, pack_types([level]))
        getattr(history, verb)(*arguments)
        if number % 20 == 15:
            expected, records = taken.pop(random.randrange(len(taken)))
            assert list(records) == expected

    assert all(list(records) == expected for expected, records in taken)
    assert not executor.context.running_snapshots


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_snapshot_is_point_in_time_while_copied_incrementally(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every state counts as large here. Records are written, and copies advance, between the changes."""
    kinds, random = list(KINDS), Random(seed)
    history, halves = History(kinds), 0
    executor, plan = history.executor, iter(long_plan(random, kinds, 300))
    for verb, *arguments in plan:
        with monkeypatch.context() as patch:
            expected = list(decode_chunks(encode_chunks(capture(executor))))
            for module in (timers, host):
                patch.setattr(module, "ENTRIES_COPIED_PER_STEP", 1)
            records, found = run_to_completion(capture_in_steps(executor)), []
            (looks,) = executor.context.running_snapshots
            while some := list(islice(records, 8)):
                found += some
                for target in sorted(looks.large_targets)[: random.randrange(3)]:
                    halves += len(list(islice(looks.capture_steps(target), 1)))
                getattr(history, verb)(*arguments)
                verb, *arguments = next(plan, (verb, *arguments))
        assert list(decode_chunks(filter(None, encode_chunks(found)))) == expected
    assert halves > 10


@pytest.mark.parametrize("steps_before", [0, 1, 9])
@pytest.mark.parametrize("size", [0, 3, 4, 10])
def test_incremental_copy_is_complete_if_read_early(
    size: int, steps_before: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A `snapshot` method that returns a list reads the copy before its first step."""
    monkeypatch.setattr(timers, "ENTRIES_COPIED_PER_STEP", 3)
    entries, copies = dict(enumerate("abcdefghij"[:size])), timers.IncrementalCopier()
    copy = copies.schedule_copy(entries)
    list(islice(copies.run_steps(), steps_before))

    assert list(copy) == list(entries.items())


def test_abandoned_snapshot_stops_tracking_changes() -> None:
    history = History(["map"])
    records = capture(history.executor)
    assert len(history.executor.context.running_snapshots) == 1
    del records
    assert not history.executor.context.running_snapshots
