"""Tests of resource version upgrades: existing resources, resources created later, and failed upgrades."""

import logging
from typing import Any

import pytest

from copycat.errors import ConfigurationError
from copycat.io.serializer import Serializer
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.state_machine import Commit, Executor, StateMachine
from copycat.raft.protocol.wire import encode_operations
from copycat.resource.manager import ResourceManager
from copycat.resource.operations import CREATE
from copycat.testing.replicas import Replica, ReplicatedLog

LOOK, FAIL = 1, 2


class Diary(StateMachine, name="test.diary", version=2, upgrades=1):
    """Notes what happens to it."""

    notes: list[str]
    fails: bool = False

    def __init__(self) -> None:
        self.notes = []

    def configure(self, executor: Executor) -> None:
        self.executor = executor
        self.notes.append(f"configured as {executor.version}")
        executor.register_command(LOOK, lambda commit: self.notes)
        executor.register_command(FAIL, self.fail)

    def fail(self, commit: Commit) -> None:
        self.fails = True

    def upgrade(self, version: int) -> None:
        if self.fails:
            raise ValueError("no")
        self.notes.append(f"became {version} at {self.executor.index}")


class Log:
    """A log of resources, with a session."""

    def __init__(self) -> None:
        def make() -> Replica:
            context = ReplicaContext()
            return Replica(context, ResourceManager(context, Serializer(), [Diary]))

        self.log = ReplicatedLog(make, count=2)
        self.log.append(ItemKind.TYPES, 0, 0, 0, 1, pack_types([("test.diary", 1)]))
        self.session = self.log.register()
        self.sequence = 0

    def call(self, *operation: Any) -> int:
        """The index of a command."""
        self.sequence += 1
        blob = encode_operations([list(operation)])
        self.log.append(ItemKind.COMMANDS, self.session, self.sequence, self.sequence - 1, 1, blob)
        return self.log.index

    def create(self, path: str) -> int:
        return self.call(0, 0, CREATE, path, "test.diary", 1, 1)

    def rise(self) -> int:
        self.log.append(ItemKind.LEVEL, 0, 0, 0, 1, pack_types([("test.diary", 2)]))
        return self.log.index

    def notes(self, resource: int, replica: Replica | None = None) -> list[str]:
        chosen = replica if replica is not None else self.log.replicas[0]
        notes: list[str] = chosen.executor.machines.hosts[resource].machine.notes  # type: ignore[attr-defined]  # the machine is of the class above
        return notes


def test_existing_and_new_resources_are_upgraded_exactly_once() -> None:
    log = Log()
    first = log.create("first")
    step = log.rise()
    log.rise()
    second = log.create("second")

    assert log.notes(first) == ["configured as 1", f"became 2 at {step}"]
    assert log.notes(second) == ["configured as 1", f"became 2 at {second}"]


def test_restored_resource_keeps_its_version_and_is_not_upgraded_again() -> None:
    log = Log()
    first = log.create("first")
    log.rise()
    records = list(capture(log.log.replicas[0].executor))

    restored = log.log.make()
    restore(restored.executor, records)

    assert log.notes(first, restored) == log.notes(first)
    assert restored.executor.machines.hosts[first].version == 2
    assert list(capture(restored.executor)) == records


def test_failed_upgrade_of_one_resource_does_not_affect_others(caplog: pytest.LogCaptureFixture) -> None:
    log = Log()
    first, second = log.create("first"), log.create("second")
    log.call(first, 0, FAIL)

    with caplog.at_level(logging.ERROR):
        step = log.rise()

    assert log.notes(first) == ["configured as 1"]
    assert log.notes(second) == ["configured as 1", f"became 2 at {step}"]
    assert "resource 'first' of type 'test.diary' version 1 failed to become version 2: ValueError('no')" in caplog.text


def test_upgradable_type_rejects_second_class_with_same_name() -> None:
    class Another(StateMachine, name="test.diary", version=3):
        pass

    with pytest.raises(ConfigurationError, match=r"'test.diary' is upgraded, and there is another class of that name"):
        ResourceManager(ReplicaContext(), Serializer(), [Diary, Another])
