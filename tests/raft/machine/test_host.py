"""Tests of timers in log time, and of state machine hooks that raise (protocol §4.3)."""

import pytest

from copycat.raft.machine.executor import SessionRegistered, SessionTerminated
from copycat.raft.machine.failures import HaltingEntryError
from copycat.raft.machine.timers import Timers
from copycat.raft.protocol.entries import ItemKind, SessionEndReason
from copycat.raft.protocol.state_machine import Executor, Session, StateMachine
from tests.raft.machine.replica import Replica, internal, register


def drain(timers: Timers, time: int) -> list[str]:
    fired = []
    while (timer := timers.pop_due(time)) is not None:
        fired.append(timer.method)
    return fired


def test_timers_due_at_the_same_time_fire_in_creation_order() -> None:
    timers = Timers()
    for name in ("a", "b", "c"):
        timers.add(1, name, (), due=10, interval_ms=0)
    assert timers.next_due_time() == 10
    assert drain(timers, 9) == []
    assert drain(timers, 10) == ["a", "b", "c"]
    assert timers.next_due_time() is None


def test_a_cancelled_timer_does_not_fire_and_is_not_due() -> None:
    timers = Timers()
    first = timers.add(1, "a", (), due=10, interval_ms=0)
    timers.add(1, "b", (), due=20, interval_ms=0)
    first.cancel()
    assert len(timers) == 1
    assert timers.next_due_time() == 20
    assert drain(timers, 30) == ["b"]


def test_memory_stays_bounded_when_most_timers_are_cancelled() -> None:
    timers = Timers()
    kept = timers.add(1, "kept", (), due=10, interval_ms=0)
    for target in (1, 2) * 5_000:
        timers.add(target, "x", (), due=9, interval_ms=0).cancel()
    assert len(timers) == 1
    assert len(timers._schedules[1].heap) + len(timers._schedule_heap) < 300
    assert drain(timers, 10) == [kept.method]


def test_cancelling_the_earliest_timers_of_many_does_not_rebuild_the_heap() -> None:
    timers = Timers()
    added = [timers.add(1, "a", (), due=due, interval_ms=0) for due in range(5_000)]
    heap = timers._schedules[1].heap
    for timer in added[:200]:
        timer.cancel()
    assert timers.next_due_time() == 200
    assert timers._schedules[1].heap is heap


@pytest.mark.parametrize("arguments", [(b"key", 7), (b"key", -(1 << 70)), (b"key", True), ("key", 7), (b"key",), ()])
def test_timer_keeps_the_values_and_types_of_its_arguments(arguments: tuple[object, ...]) -> None:
    timer = Timers().add(1, "a", arguments, due=10, interval_ms=0)
    assert repr(timer.arguments) == repr(arguments)


def test_dropping_a_machine_removes_its_timers() -> None:
    timers = Timers()
    timers.add(1, "a", (), due=10, interval_ms=5)
    timers.add(2, "b", (), due=10, interval_ms=0)
    timers.cancel_all(1)
    timers.cancel_all(1)
    assert len(timers) == 1
    assert drain(timers, 100) == ["b"]


# -- hooks -------------------------------------------------------------------------------------------------------------
#
# Session hooks that fail: every replica passes over what they raise, alike; what says it is unwell gets out.


class Clumsy(StateMachine):
    """Every hook fails."""

    def __init__(self) -> None:
        self.called: list[str] = []
        self.error: type[Exception] = RuntimeError

    def configure(self, executor: Executor) -> None:
        pass

    def register(self, session: Session) -> None:
        self.called.append("register")
        raise self.error("of the hook")

    def expire(self, session: Session) -> None:
        self.called.append("expire")
        raise self.error("of the hook")

    def close(self, session: Session) -> None:
        self.called.append("close")
        raise self.error("of the hook")


def test_exception_in_a_session_hook_is_ignored() -> None:
    machine = Clumsy()
    replica = Replica(lambda: machine)
    (registered,) = replica.apply(register("one"))
    assert isinstance(registered, SessionRegistered)

    outcomes = replica.apply(internal(ItemKind.EXPIRE, 1, ack=1 << 60))

    assert outcomes == [SessionTerminated(1, SessionEndReason.EXPIRED)]
    assert machine.called == ["register", "expire", "close"]
    assert replica.apply(internal(ItemKind.TICK)) == []


def test_memory_error_in_a_session_hook_halts_the_member() -> None:
    machine = Clumsy()
    machine.error = MemoryError
    with pytest.raises(HaltingEntryError, match="as a timer or hook, raised MemoryError"):
        Replica(lambda: machine).apply(register("one"))
