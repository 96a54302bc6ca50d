"""Tests of state that is not plain data, for which an annotated attribute or the machine provides the snapshot."""

import sqlite3
import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.errors import ApplicationError
from copycat.raft.machine.snapshot import capture, restore
from copycat.resource import Audience, Executor, Session, StateMachine, StatePart, command, iter_parts, query, rows
from copycat.testing import Replicas, StateMachineHarness, connect, local_client
from copycat.testing.local import ResourceReplica

CHANGED = 1


class Accounts(StatePart):
    """A table."""

    def __init__(self) -> None:
        self.db = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self.db.close)  # or Python warns
        self.db.execute("create table account (name text primary key, cents integer)")

    def snapshot(self) -> Iterable[Any]:
        return iter_parts(self.db.execute("select name, cents from account order by name").fetchall())

    def restore(self, executor: Executor, part: Any) -> None:
        self.db.executemany("insert into account values (?, ?)", rows(part, 2))


class Ledger(StateMachine, name="test.ledger"):
    accounts: Accounts
    listeners: Audience
    opened: int = 0

    def __init__(self) -> None:
        self.accounts = Accounts()
        self.listeners = Audience()

    @command
    def open_account(self, name: str, cents: int) -> None:
        self.accounts.db.execute("insert into account values (?, ?)", (name, cents))
        self.opened += 1
        self.listeners.publish(self.executor, CHANGED, CHANGED, name)

    @command
    def open_two(self, first: str, second: str) -> None:
        for name in (first, second):
            self.accounts.db.execute("insert into account values (?, 0)", (name,))

    @command
    def listen(self) -> None:
        self.listeners.add(self.commit, CHANGED)

    @query
    def cents(self, name: str) -> int | None:
        found = self.accounts.db.execute("select cents from account where name = ?", (name,)).fetchone()
        return None if found is None else int(found[0])


def test_attribute_with_custom_snapshot_survives_replay_and_restore() -> None:
    harness = StateMachineHarness(Ledger)
    harness.apply(Ledger.open_account("ann", 100))
    harness.apply(Ledger.open_account("bob", 5))

    harness.check_replay()
    assert harness.query(Ledger.cents("ann")) == 100


def test_check_replay_detects_custom_state_changed_by_failed_command() -> None:
    harness = StateMachineHarness(Ledger)
    with pytest.raises(ApplicationError, match="UNIQUE"):
        harness.apply(Ledger.open_two("ann", "ann"))

    with pytest.raises(AssertionError, match="left behind"):
        harness.check_replay()


def test_audience_attribute_drops_ended_sessions_and_survives_snapshot() -> None:
    harness = StateMachineHarness(Ledger)
    ann, bob = harness.session(), harness.session()
    for session in (ann, bob):
        harness.apply(Ledger.listen(), session=session)
    harness.apply(Ledger.open_account("first", 1))
    harness.expire(bob)
    harness.apply(Ledger.open_account("second", 1))

    assert [event.arguments for event in harness.events(ann)] == [("first",), ("second",)]
    assert list(harness.machine.listeners.by_topic[CHANGED]) == [(ann.id, 0)]
    harness.check_replay()


@pytest.mark.long
async def test_member_restores_custom_state_from_snapshot_on_restart(tmp_path: Path) -> None:
    for round in range(2):
        async with copycat.open(tmp_path, resources=[Ledger]) as cc:
            ledger: Any = await cc.create("ledger", Ledger)
            assert await ledger.cents("ann") == (100 if round else None)
            if not round:
                await ledger.open_account("ann", 100)
                await cc.backup(tmp_path / "taken.backup")


class Forgetful(Accounts):
    """Hands over less than it has."""

    def snapshot(self) -> Iterable[Any]:
        return iter_parts(self.db.execute("select name, cents from account where cents > 0 order by name").fetchall())


def test_check_replay_detects_incomplete_custom_snapshot() -> None:
    class Lossy(Ledger, name="test.lossy"):
        def __init__(self) -> None:
            super().__init__()
            self.accounts = Forgetful()

        @command
        def count(self) -> int:
            return int(self.accounts.db.execute("select count(*) from account").fetchone()[0])

    harness = StateMachineHarness(Lossy)
    harness.apply(Lossy.open_account("ann", 0))
    harness.apply(Lossy.count())

    with pytest.raises(AssertionError, match=r"in the replay it returned|in a full replay"):
        harness.check_replay()


class Leavers(StatePart):
    """Counts who leaves, and asks for no session when it is restored."""

    count = 0

    def snapshot(self) -> Iterable[Any]:
        return [self.count]

    def restore(self, executor: Executor, part: Any) -> None:
        self.count = part

    def leave(self, session: Session) -> None:
        self.count += 1


class Door(StateMachine, name="test.door"):
    leavers: Leavers

    def __init__(self) -> None:
        self.leavers = Leavers()

    @command
    def enter(self) -> None: ...


async def test_state_attribute_gets_session_close_hook_after_restore() -> None:
    replicas = Replicas(Door)
    cc = await connect(replicas)
    door: Any = await cc.create("door", Door)
    await door.enter()
    again = ResourceReplica([Door])
    restore(again.executor, capture(replicas.replicas[0].executor))
    replicas.replicas.append(again)

    local_client(cc).expire()

    assert [replica.machine(3).leavers.count for replica in replicas.replicas] == [1, 1]


class Visitors(StatePart):
    def __init__(self) -> None:
        self.departures = 0

    def snapshot(self) -> Iterable[Any]:
        return [self.departures]

    def restore(self, executor: Executor, part: Any) -> None:
        self.departures = part

    def leave(self, session: Session) -> None:
        self.departures += 1


class OldMuseum(StateMachine, name="test.museum"):
    @command
    def visit(self) -> None: ...


class Museum(OldMuseum, name="test.museum", version=2, upgrades=1):
    visitors: Visitors

    def upgrade(self, version: int) -> None:
        self.visitors = Visitors()

    @query(since=2)
    def departures(self) -> int:
        return self.visitors.departures


@pytest.mark.slow
async def test_state_part_of_a_later_version_logs_no_error_before_the_upgrade(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for release in (OldMuseum, Museum, Museum):
        async with copycat.open(tmp_path, resources=[release]) as cc:
            await (await cc.create("museum", release)).visit()

    assert "AttributeError" not in caplog.text


def test_state_part_of_a_later_version_gets_hooks_after_the_upgrade() -> None:
    harness = StateMachineHarness(Museum, version=1)
    harness.close(harness.session())
    harness.expire(harness.session())

    harness.upgrade()
    harness.close(harness.session())

    assert harness.query(Museum.departures()) == 1
    harness.check_replay()


async def test_state_part_from_upgrade_gets_session_close_hook_after_restore() -> None:
    replicas = Replicas(Museum)
    cc = await connect(replicas)
    museum: Any = await cc.create("museum", Museum)
    await museum.visit()
    again = ResourceReplica([Museum])
    restore(again.executor, capture(replicas.replicas[0].executor))
    replicas.replicas.append(again)

    local_client(cc).expire()

    assert [replica.machine(3).visitors.departures for replica in replicas.replicas] == [1, 1]
