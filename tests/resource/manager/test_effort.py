"""Tests that the cost of an operation on one resource or session does not depend on how many others exist.

Cost is measured in executed lines of Python, not in time.
"""

import gc
import weakref
from collections.abc import Callable
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.collections import set as set_
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    DistributedTopic,
    queue_machine,
    wait_queue,
)
from copycat.etcd.store import EtcdStore
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.wire import decode_results, encode_operations
from copycat.resource import Audience, Derived, EventStream, Executor, Resource, StateMachine, command
from copycat.resource.operations import CATALOG, CREATE, DELETE
from tests.resource.manager.effort import effort
from tests.support.replicas import Replicas

FEW, MANY = 20, 400
ADD = 1


class Idle(StateMachine, name="test.idle"):
    """Has no hooks."""

    def configure(self, executor: Executor) -> None:
        pass


class IdleResource(Resource, machine=Idle):
    """A handle on one."""


class Diary(StateMachine, name="test.diary"):
    """Is heard by sessions, as parts of it know."""

    listeners: Audience
    written = EventStream[str]()

    def __init__(self) -> None:
        self.listeners = Audience()


class DiaryResource(Resource, machine=Diary):
    """A handle on one."""


SHIPPED = (
    *(DistributedMap, DistributedSet, DistributedAtomicValue, DistributedTopic, DistributedLock),
    *(DistributedLeaderElection, DistributedCounter, DistributedSemaphore, DistributedReadWriteLock),
    *(DistributedQueue, DistributedLocks, DistributedCache, EtcdStore),
)


class Log(Replicas):
    """One replica, and sessions that write to it."""

    def __init__(self, kind: Any, resources: int) -> None:
        super().__init__(kind)
        self._sequences: dict[int, int] = {}
        machine = kind.machine_class()
        self._creator = self.register()
        self.targets = [self.index + 1 + number for number in range(resources)]
        for number in range(resources):
            self.write(self._creator, CATALOG, CREATE, f"r{number}", machine.type_name, machine.type_version, 1)

    def write(self, session: int, target: int, *command: Any) -> None:
        sequence = self._sequences[session] = self._sequences.get(session, 0) + 1
        self.append(ItemKind.COMMANDS, session, sequence, sequence - 1, 1, encode_operations([[target, 0, *command]]))

    def delete_one(self, number: int = 7) -> None:
        self.write(self._creator, CATALOG, DELETE, f"r{number}", 0)


def a_session_begins_and_ends(kind: Any, others: int) -> int:
    log = Log(kind, others)
    return effort(lambda: log.end(log.register(), expired=True))


def a_session_of_before_a_snapshot_ends(kind: Any, others: int) -> int:
    log = Log(kind, others)
    session = log.register()
    restored = log.make()
    restore(restored.executor, capture(log.replicas[0].executor))
    log.replicas = [restored]
    return effort(lambda: log.end(session, expired=True))


def a_resource_with_a_timer_is_deleted(others: int) -> int:
    log = Log(DistributedSet, others)
    for target in log.targets:
        log.write(log.register(), target, set_.ADD, b"a", 60_000, 0)
    return effort(log.delete_one)


def a_session_leaves_a_line(others: int) -> int:
    log = Log(DistributedLock, 1)
    sessions = [log.register() for _ in range(others)]
    for session in sessions:
        log.write(session, log.targets[0], wait_queue.ACQUIRE, 1, -1)
    return effort(lambda: log.end(sessions[7]))


def a_session_leaves_the_line_for_permits(others: int) -> int:
    log = Log(DistributedSemaphore, 1)
    sessions = [log.register() for _ in range(others)]
    for session in sessions:
        log.write(session, log.targets[0], wait_queue.ACQUIRE, 1, -1, 1, 3)
    return effort(lambda: log.end(sessions[7]))


def permits_come_back_and_are_granted(others: int) -> int:
    log = Log(DistributedSemaphore, 1)
    sessions = [log.register() for _ in range(others)]
    for session in sessions:
        log.write(session, log.targets[0], wait_queue.ACQUIRE, 1, -1, 1, others // 2)
    return effort(lambda: log.write(sessions[0], log.targets[0], wait_queue.WITHDRAW, 1))


def a_snapshot_is_begun(kind: Any, others: int) -> int:
    log = Log(kind, others)
    return effort(lambda: capture(log.replicas[0].executor))


def an_item_of_many_is_done(others: int) -> int:
    log = Log(DistributedQueue, 1)
    worker = log.register()
    for number in range(others):
        log.write(worker, log.targets[0], queue_machine.PUT, b"%d" % number, 0, 0)
    log.write(worker, log.targets[0], wait_queue.ACQUIRE, 1, -1, 0, 5)
    token = log.index
    return effort(lambda: log.write(worker, log.targets[0], queue_machine.DONE, token))


@pytest.mark.long
@pytest.mark.parametrize("way", [a_session_begins_and_ends, a_session_of_before_a_snapshot_ends])
@pytest.mark.parametrize("kind", [*SHIPPED, IdleResource, DiaryResource])
def test_session_cost_is_independent_of_number_of_unused_resources(kind: Any, way: Callable[[Any, int], int]) -> None:
    assert way(kind, MANY) == way(kind, FEW)


WORK = [
    a_resource_with_a_timer_is_deleted,
    a_session_leaves_a_line,
    a_session_leaves_the_line_for_permits,
    permits_come_back_and_are_granted,
    an_item_of_many_is_done,
]


@pytest.mark.long
@pytest.mark.parametrize("work", WORK)
def test_removing_a_waiter_or_holder_takes_constant_work(work: Callable[[int], int]) -> None:
    assert work(MANY) <= work(FEW) + 10


@pytest.mark.long
@pytest.mark.parametrize("kind", SHIPPED)
def test_starting_a_snapshot_takes_constant_work_regardless_of_resource_count(kind: Any) -> None:
    a_snapshot_is_begun(kind, 1)  # the first capture in a process fills caches

    assert a_snapshot_is_begun(kind, MANY) == a_snapshot_is_begun(kind, FEW)


class Orders(StateMachine, name="test.orders"):
    """Refers to itself, as classes do."""

    lines: dict[str, bytes]

    def __init__(self) -> None:
        self.lines = {}
        self.routes = Routes(add=self._add)

    def configure(self, executor: Executor) -> None:
        executor.register_command(ADD, lambda commit, line: self._add("last", line))

    @command
    def add(self, name: str, text: bytes) -> int:
        return self._add(name, text)

    def _add(self, name: str, text: bytes) -> int:
        self.lines[name] = text
        return len(self.lines)


class Routes(dict[str, Any], Derived):
    """What to call."""


class OrdersResource(Resource, machine=Orders):
    """A handle on them."""


@pytest.mark.parametrize("kind", [*SHIPPED, IdleResource, DiaryResource, OrdersResource])
def test_deleted_resource_is_freed_without_garbage_collector(kind: Any) -> None:
    log = Log(kind, 10)
    machines = [weakref.ref(log.replicas[0].machine(target)) for target in log.targets]
    if kind is OrdersResource:
        log.write(log.register(), log.targets[7], ADD, b"a line")
    gc.disable()
    try:
        for number in (0, 7):  # the first one of its class, too
            log.delete_one(number)
            assert [machine() is None for machine in machines].index(True) == 0
        assert [machine() for machine in machines].count(None) == 2
    finally:
        gc.enable()


@pytest.mark.long
def test_effort_helper_grows_with_executed_lines() -> None:
    def look(count: int) -> int:
        return len([number for number in range(count) if number % 2])

    assert effort(lambda: look(MANY)) > effort(lambda: look(FEW)) + MANY // 2


@pytest.mark.long
@pytest.mark.parametrize("kind", [each for each in SHIPPED if each is not EtcdStore])  # of which a cluster has one
def test_built_in_resources_of_one_class_share_an_operation_table(kind: Any) -> None:
    log, machine = Log(kind, 0), kind.machine_class()
    session = log.register()

    def make(path: str) -> int:
        return effort(lambda: log.write(session, CATALOG, CREATE, path, machine.type_name, machine.type_version, 1))

    _, second, third = map(make, "abc")

    assert third < 0.6 * second
    _, *hosts = log.replicas[0].executor.machines.hosts.values()
    assert {(host.version, id(host.table)) for host in hosts} == {(machine.latest_version, id(hosts[0].table))}


@pytest.mark.parametrize("odd", [(b"\x01", 5, 0), (b"\x01", 0, 2), (b"\x01", False, 0), ("text", 0, 0), (b"\x01",)])
@pytest.mark.parametrize("is_awaited", [False, True])
def test_batched_queue_puts_match_individual_puts(odd: tuple[Any, ...], is_awaited: bool) -> None:
    puts = [(b"\x02", 0, 0)] * 3 + [odd, (b"\x03", 0, 0)]
    states = []
    for batches in ([puts], [[each] for each in puts]):
        log = Log(DistributedQueue, 1)
        (target,), session, sequence, results = log.targets, log.register(), 1, []
        if is_awaited:
            log.write(log.register(), target, wait_queue.ACQUIRE, 1, -1, 0, 1)
        for batch in batches:
            blob = encode_operations([[target, 0, queue_machine.PUT, *each] for each in batch])
            outcome: Any = log.append(ItemKind.COMMANDS, session, sequence, 0, len(batch), blob)
            results += decode_results(outcome.data)
            sequence += len(batch)
        states.append((results, list(log.replicas[0].machine(target).snapshot())))

    assert states[0] == states[1]
