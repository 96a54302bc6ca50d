"""Tests of feature levels in the replicated state.

A level is raised at one log index, is stored in snapshots, and never exceeds the level that the member supports.
"""

from dataclasses import dataclass
from typing import Any

import pytest

from copycat.errors import ConfigurationError, InvariantError, Outcome
from copycat.io.msgpack import READABLE_DEPTH_MAX
from copycat.raft.machine.executor import LevelsRaised, Results, SessionRegistered
from copycat.raft.machine.sessions import EVENTS_COUNT_MAX
from copycat.raft.machine.snapshot import SnapshotRecordKind, capture, restore
from copycat.raft.protocol import levels
from copycat.raft.protocol.entries import CLIENT_LEVEL, REGISTER, SESSION_NAME_BYTES_MAX, ItemKind, pack_types
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import Command, OperationFailure
from copycat.raft.protocol.state_machine import Commit, Executor, StateMachine
from copycat.raft.protocol.wire import decode_results, encode_operations, encode_results
from tests.raft.machine.replica import Replica, commands, internal, register
from tests.raft.machine.tree import Tree
from tests.support.loop_cluster import Notebook


@pytest.fixture(autouse=True)
def sixth_level(monkeypatch: pytest.MonkeyPatch) -> None:
    """This release knows six levels."""
    monkeypatch.setattr(levels, "NEWEST_LEVEL", 6)


def level(number: int, name: str = levels.CORE_LEVEL_NAME) -> tuple[int, bytes]:
    return internal(ItemKind.LEVEL, blob=pack_types([(name, number)]))


def test_feature_level_only_increases() -> None:
    replica = Replica(Notebook)

    outcomes = replica.apply(level(2), level(2), level(3), level(1))

    assert outcomes == [LevelsRaised({levels.CORE_LEVEL_NAME: 2}), LevelsRaised({levels.CORE_LEVEL_NAME: 3})]
    assert replica.context.levels == {levels.CORE_LEVEL_NAME: 3}


def test_member_halts_on_an_unsupported_feature_level() -> None:
    replica = Replica(Notebook)

    with pytest.raises(InvariantError, match=r"from index 2 on: .* level 7 of 'copycat', but this member"):
        replica.apply(register("one"), level(7))

    assert replica.context.levels == {}


@pytest.mark.parametrize(
    ("levels_known", "types", "is_fit"),
    [
        ({"acme.bank": 2}, [("acme.bank", 1)], True),
        ({}, [("acme.bank", 1)], False),
        ({}, [("acme.shop", 1)], True),  # it is stopped when it meets a bank
        ({}, [("acme.bank", 1), ("acme.bank", 3)], True),
        ({}, [], False),  # one that does not say its types may have a bank
    ],
)
def test_resource_type_level_is_required_only_of_members_with_that_type(
    levels_known: dict[str, int], types: list[tuple[str, int]], is_fit: bool
) -> None:
    why = levels.unsupported_level_reason("c", {"acme.bank": 2}, levels_known, types)

    assert why == "" if is_fit else "but c supports 1: start it with the version of that state machine" in why


def test_snapshot_records_feature_levels_only_after_a_raise() -> None:
    replica = Replica(Notebook)
    replica.apply(register("one"))
    assert [record[:2] for record in capture(replica.executor)][:2] == [
        [SnapshotRecordKind.HEAD, 1],
        [SnapshotRecordKind.SESSION, 1],
    ]

    replica.apply(level(2))
    records = list(capture(replica.executor))
    assert [records[0][:2], records[1]] == [
        [SnapshotRecordKind.HEAD, 2],
        [SnapshotRecordKind.LEVELS, [(levels.CORE_LEVEL_NAME, 2)]],
    ]

    restored = Replica(Notebook)
    restore(restored.executor, records)
    assert restored.context.levels == {levels.CORE_LEVEL_NAME: 2}
    assert list(capture(restored.executor)) == records


def test_snapshot_with_an_unsupported_feature_level_is_not_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica(Notebook)
    replica.apply(level(3))
    records = list(capture(replica.executor))
    monkeypatch.setattr(levels, "NEWEST_LEVEL", 2)

    with pytest.raises(InvariantError, match="level 3 of 'copycat', but this member supports 2: start it"):
        restore(Replica(Notebook).executor, records)


@pytest.mark.parametrize("name", ["", "billing", "größe", "n" * SESSION_NAME_BYTES_MAX])
@pytest.mark.parametrize("has_missed", [False, True])
def test_a_session_keeps_its_name_in_snapshots(name: str, has_missed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(levels, "NEWEST_LEVEL", Level.SESSION_NAMES)
    replica = Replica(Notebook)
    replica.apply(level(Level.SESSION_NAMES))
    said = CLIENT_LEVEL.pack(Level.SESSION_NAMES) + name.encode()
    (outcome,) = replica.apply(internal(ItemKind.REGISTER, blob=REGISTER.pack(b"n" * 16, b"s" * 16, 5000) + said))
    assert isinstance(outcome, SessionRegistered)
    if has_missed:
        outcome.session.create_event_queue().record_dropped_event(replica.executor.applied_index, b"gap")
    records = list(capture(replica.executor))
    restored = Replica(Notebook)
    restore(restored.executor, records)

    (session,) = restored.executor.sessions
    assert (session.name, session.level) == (name, Level.SESSION_NAMES)
    assert list(capture(restored.executor)) == records


@pytest.mark.parametrize("in_force", [Level.NO_EVENTS_AFTER_EVICTION, Level.SESSION_LEVEL_UPGRADES])
def test_session_adopts_its_clients_feature_level_on_registering_again(
    in_force: Level, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The session's event queue is upgraded too, and must equal the queue of a member that loads a snapshot."""
    monkeypatch.setattr(levels, "NEWEST_LEVEL", Level.SESSION_LEVEL_UPGRADES)
    replica = Replica(Notebook)
    (outcome,) = replica.apply(register("one"))
    assert isinstance(outcome, SessionRegistered)
    session = outcome.session
    events = session.create_event_queue()
    for index in range(1, 4):
        for _ in range(EVENTS_COUNT_MAX // 4):
            events.add(index, b"event")
    known = CLIENT_LEVEL.pack(Level.SESSION_LEVEL_UPGRADES)
    again = internal(ItemKind.REGISTER, blob=REGISTER.pack(session.nonce, session.secret, 5000) + known)

    replica.apply(level(in_force), again)

    has_learnt = in_force >= Level.SESSION_LEVEL_UPGRADES
    assert session.level == (Level.SESSION_LEVEL_UPGRADES if has_learnt else Level.FIRST)
    assert (events.supports_split_batches, events.supports_gaps) == (has_learnt, has_learnt)
    restored = Replica(Notebook)
    restore(restored.executor, list(capture(replica.executor)))
    (copy,) = restored.executor.sessions
    assert copy.events is not None
    for each in (events, copy.events):
        each.acknowledge(1)
    assert (events.count, events.size) == (copy.events.count, copy.events.size)
    events.acknowledge(3)
    assert (events.count, events.size) == (0, 0)


@dataclass
class Pay(Command[None], id=2):
    amount: int


class Till(StateMachine, name="test.till"):
    """Takes the money, and then raises an error that has the name of one of Copycat's."""

    taken = 0

    def configure(self, executor: Executor) -> None:
        executor.register_command(1, self.take)
        executor.register(Pay, self.take)

    def take(self, commit: Commit, *_: object) -> None:
        self.taken += 1
        raise ConfigurationError("no receipt printer")


PAID = repr((41,)).encode()

CASES = (
    ([1], "ConfigurationError", Outcome.APPLIED),
    ([2, PAID], "ConfigurationError", Outcome.APPLIED),
    ([2, repr((41, 42)).encode()], "TypeError", Outcome.NOT_APPLIED),  # no Pay has two fields
    ([7], "UnknownOperation", Outcome.NOT_APPLIED),
)


@pytest.mark.parametrize("is_raised", [False, True])
def test_cached_results_distinguish_refusals_from_exceptions_at_the_required_level(is_raised: bool) -> None:
    replica = Replica(Till)
    session = replica.session()
    if is_raised:
        replica.apply(level(Level.FAILURE_OUTCOMES))

    (outcome,) = replica.apply(commands(session.id, 1, *(operation for operation, _, _ in CASES)))

    assert isinstance(outcome, Results)
    found = decode_results(outcome.data)
    assert [each.kind for each in found] == [kind for _, kind, _ in CASES]
    assert [each.outcome for each in found] == [told if is_raised else Outcome.UNKNOWN for _, _, told in CASES]
    assert outcome.data == encode_results(found, is_raised)
    assert (replica.machine.taken, session.stored_results[-1][-1]) == (2, outcome.data)  # type: ignore[attr-defined]  # a Till


class Journal(StateMachine, name="test.journal"):
    """Answers with a list that it goes on writing to."""

    def __init__(self) -> None:
        self.lines: list[Any] = []

    def configure(self, executor: Executor) -> None:
        executor.register_command(1, self.write)

    def write(self, commit: Commit, line: Any) -> list[Any]:
        self.lines.append(line if line != "odd" else object())
        return self.lines


def test_results_are_encoded_before_later_mutation_at_the_required_level() -> None:
    for number, first in ((1, ["one", "two"]), (Level.RESULTS_AS_RETURNED, ["one"])):
        replica = Replica(Journal)
        replica.apply(level(number))
        session = replica.session()

        (outcome,) = replica.apply(commands(session.id, 1, [1, "one"], [1, "two"]))
        (odd,) = replica.apply(commands(session.id, 3, [1, "odd"], [2]))

        assert isinstance(outcome, Results)
        assert decode_results(outcome.data) == [first, ["one", "two"]]
        assert isinstance(odd, Results)
        assert [each.kind for each in decode_results(odd.data)] == ["SerializationError", "UnknownOperation"]


class Crowd(StateMachine, name="test.crowd"):
    """Tells whoever asks so much at once."""

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register_command(1, self.tell)

    def tell(self, commit: Commit, times: int) -> None:
        for _ in range(times):
            self._executor.publish(commit.session, 0, 9, bytes(1 << 20))


@pytest.mark.long
@pytest.mark.parametrize("client", [None, Level.RESULTS_AS_RETURNED, Level.EVENTS_IN_PARTS])
def test_event_burst_ends_only_sessions_that_cannot_receive_split_batches(client: int | None) -> None:
    replica = Replica(Crowd)
    replica.apply(level(Level.EVENTS_IN_PARTS))
    said = b"" if client is None else CLIENT_LEVEL.pack(client)
    registered = internal(ItemKind.REGISTER, blob=REGISTER.pack(b"n" * 16, b"s" * 16, 5000) + said)
    (outcome,) = replica.apply(registered)
    assert isinstance(outcome, SessionRegistered)
    session = outcome.session

    replica.apply(commands(session.id, 1, [1, 1]))
    records = list(capture(replica.executor))
    restored = Replica(Crowd)
    restore(restored.executor, records)
    assert list(capture(restored.executor)) == records
    for each in (replica, restored):
        each.apply(commands(session.id, 2, [1, 40]))
        is_open = each.executor.sessions.get(session.id) is not None
        assert is_open == (client == Level.EVENTS_IN_PARTS)
    assert list(capture(restored.executor)) == list(capture(replica.executor))


@pytest.mark.long
@pytest.mark.parametrize("others", [[], [[7]]], ids=["alone", "with others"])
@pytest.mark.parametrize("operation_id", [1, 2, 3])
def test_too_deeply_nested_values_fail_without_halting_the_member(operation_id: int, others: list[list[Any]]) -> None:
    replica = Replica(Tree)
    replica.apply(level(Level.DEPTH_LIMITED))
    session = replica.session()
    found = []
    for number, depth in enumerate((READABLE_DEPTH_MAX, READABLE_DEPTH_MAX + 1, 5_000, -2)):
        operations = [[operation_id, depth], *others]
        if operation_id == 3:
            data = replica.executor.query(
                session, encode_operations([[0, 0, *each] for each in operations]), len(operations)
            )
        else:
            (outcome,) = replica.apply(commands(session.id, 1 + number * len(operations), *operations))
            assert isinstance(outcome, Results)
            data = outcome.data
        assert data is not None
        found.append(decode_results(data)[0])

    assert not isinstance(found[0], OperationFailure)
    assert [each.kind for each in found[1:]] == ["SerializationError"] * 3
    assert all("deeper than 256" in each.message for each in found[1:])
    assert replica.executor.take_published() == ([session.id] if operation_id == 2 else [])
