"""Tests that exceptions in timers and session hooks, which have no caller, are logged with context and rate-limited."""

import logging
from typing import Any

import pytest

from copycat.io.serializer import Serializer
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.machine.snapshot import capture
from copycat.raft.server.machines import resolve_machine_factory
from copycat.resource import Commit, Executor, Resource, Session, StateMachine
from copycat.testing.replicas import Replica, ReplicatedLog
from tests.support.replicas import Replicas, connect

START = 1


class Clumsy(StateMachine, name="test.clumsy"):
    """Fails in all that has no caller, once it was started. `ticks` shows that the timer goes on."""

    starts: int = 0
    ticks: int = 0

    def configure(self, executor: Executor) -> None:
        self.executor = executor
        executor.register_command(START, self.start)

    def start(self, commit: Commit) -> None:
        self.starts += 1
        self.executor.schedule(1_000, self.tick, interval_ms=1_000)

    def fail(self) -> None:
        if self.starts:
            raise KeyError(f"look at me, {id(self)}")  # other words on every member

    def tick(self) -> None:
        self.ticks += 1
        self.fail()

    def register(self, session: Session) -> None:
        self.fail()

    def expire(self, session: Session) -> None:
        self.fail()

    def close(self, session: Session) -> None:
        self.fail()


class Handle(Resource, machine=Clumsy):
    """A handle on one."""


def said(caplog: pytest.LogCaptureFixture) -> list[str]:
    assert all(record.levelno == logging.ERROR and record.exc_info for record in caplog.records)
    return [record.getMessage().partition(" raised ")[0] for record in caplog.records]


async def test_timer_and_hook_exceptions_are_logged_with_resource_and_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    replicas = Replicas(Handle)
    await (await (await connect(replicas)).create("one", Handle)).command(START)

    replicas.advance(1)
    replicas.end(replicas.register(), expired=True)

    where = "resource 'one' of type 'test.clumsy' version 1"
    assert said(caplog) == [f"{where}: Clumsy.{method}" for method in ("tick", "register", "expire", "close")]
    assert "raised KeyError('look at me, " in caplog.text
    assert "in tick\n    self.fail()" in caplog.text


async def test_single_machine_server_logs_hook_exceptions(caplog: pytest.LogCaptureFixture) -> None:
    def make() -> Replica:
        context = ReplicaContext()
        return Replica(context, resolve_machine_factory(Clumsy, None)(context, Serializer()))

    log: ReplicatedLog[Any] = ReplicatedLog(make)
    log.replicas[0].executor.machines.hosts[0].machine.starts = 1

    log.register()

    assert said(caplog) == ["state machine 'test.clumsy' version 1: Clumsy.register"]


async def test_repeated_exception_is_logged_on_1st_10th_and_100th_occurrence(
    caplog: pytest.LogCaptureFixture,
) -> None:
    replicas = Replicas(Handle)
    cc = await connect(replicas)
    for path in ("one", "two"):
        await (await cc.create(path, Handle)).command(START)

    replicas.advance(60)

    assert len(said(caplog)) == 3
    assert "; the 10th KeyError there" in caplog.text
    assert "; the 100th KeyError there" in caplog.text


async def test_exception_logging_does_not_affect_replicated_state(caplog: pytest.LogCaptureFixture) -> None:
    replicas = Replicas(Handle, count=2)
    await (await (await connect(replicas)).create("one", Handle)).command(START)

    replicas.advance(60)
    replicas.replicas.append(replicas.replay())
    replicas.advance(5)

    first, *others = [list(capture(replica.executor)) for replica in replicas.replicas]
    assert others == [first, first]
    assert replicas.replicas[0].machine(3).ticks == 65
