"""Tests of upgrading a state machine to a later version in `StateMachineHarness`."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from copycat.errors import ApplicationError, ConfigurationError, NotYetSupportedError, Outcome
from copycat.raft.machine.snapshot import capture
from copycat.resource import Command, Commit, Executor, Query, StateMachine
from copycat.testing import StateMachineHarness


@dataclass
class Deposit(Command[int], id=1):
    amount: int


@dataclass
class SetLimit(Command[None], id=2):
    limit: int


@dataclass
class Balance(Query[int], id=3):
    pass


class OldBank(StateMachine, name="acme.bank"):
    balance: int = 0

    def configure(self, executor: Executor) -> None:
        executor.register(Deposit, self.deposit)
        executor.register(Balance, lambda commit, query: self.balance)

    def deposit(self, commit: Commit, command: Deposit) -> int:
        self.balance += command.amount
        return self.balance


class Bank(StateMachine, name="acme.bank", version=3, upgrades=1):
    """Version 2 has a limit, and version 3 takes a fee every minute. It says to everybody what it has become."""

    balance: int = 0
    limit: int
    told: list[int]

    def configure(self, executor: Executor) -> None:
        self.executor = executor
        executor.register(Deposit, self.deposit_any, until=2)
        executor.register(Deposit, self.deposit, since=2)
        executor.register(SetLimit, self.set_limit, since=2)
        executor.register(Balance, lambda commit, query: self.balance)

    def upgrade(self, version: int) -> None:
        if version == 2:
            self.limit, self.told = 100, []
        else:
            self.executor.schedule(60_000, self.take_fee, interval_ms=60_000)
        self.told.append(version)
        for session in self.executor.sessions:
            self.executor.publish(session, 0, 7, version)

    def deposit_any(self, commit: Commit, command: Deposit) -> int:
        self.balance += command.amount
        return self.balance

    def deposit(self, commit: Commit, command: Deposit) -> int:
        if command.amount > self.limit:
            raise ValueError(f"at most {self.limit} at a time")
        return self.deposit_any(commit, command)

    def set_limit(self, commit: Commit, command: SetLimit) -> None:
        self.limit = command.limit

    def take_fee(self) -> None:
        self.balance -= 1


def test_state_machine_upgrades_through_each_version_and_gains_its_operations() -> None:
    bank = StateMachineHarness(Bank, version=1)
    session = bank.session()
    assert bank.apply(Deposit(500)) == 500
    with pytest.raises(
        NotYetSupportedError, match=r"^acme\.bank has no command 2 in the version [^:]*: start every [^:]*$"
    ) as caught:
        bank.apply(SetLimit(1000))
    assert (caught.value.kind, caught.value.outcome) == ("UnknownOperation", Outcome.NOT_APPLIED)

    bank.upgrade()

    with pytest.raises(ApplicationError, match="at most 100 at a time"):
        bank.apply(Deposit(500))
    bank.apply(SetLimit(1000))
    assert bank.apply(Deposit(500)) == 1000
    assert [event.arguments for event in bank.events(session)] == [(2,), (3,)]
    bank.advance(61)
    assert bank.query(Balance()) == 999
    bank.check_replay()


def test_harness_starts_at_the_latest_version_and_cannot_upgrade_further() -> None:
    bank = StateMachineHarness(Bank)

    assert bank.machine.told == [2, 3]
    with pytest.raises(ConfigurationError, match="Bank is at version 3, and has versions up to 3"):
        bank.upgrade()
    with pytest.raises(ConfigurationError, match="it cannot become version 4"):
        StateMachineHarness(Bank, version=4)


def test_snapshot_before_the_upgrade_matches_the_old_class() -> None:
    banks = [StateMachineHarness(OldBank), StateMachineHarness(Bank, version=1)]
    for bank in banks:
        bank.apply(Deposit(3))

    old, new = (list(capture(bank._replica.executor)) for bank in banks)

    assert old == new


def machine(configure: Callable[[Executor], object], **options: Any) -> type[StateMachine]:
    class Made(StateMachine, name="test.made", **options):
        def configure(self, executor: Executor) -> None:
            configure(executor)

    return Made


def nothing(commit: Commit) -> None: ...


@pytest.mark.parametrize(
    ("configure", "message"),
    [
        (lambda executor: executor.register_command(1, nothing, since=4), "since version 4 until inf, and has .* to 3"),
        (lambda executor: executor.register_command(1, nothing, since=2, until=2), "since version 2 until 2"),
        (lambda executor: executor.register_query(1, nothing, since=0), "since version 0"),
        (
            lambda executor: (
                executor.register_command(1, nothing, until=3),
                executor.register_query(1, nothing, since=2),
            ),
            "registers operation 1 twice",
        ),
        (
            lambda executor: (executor.register_command(1, nothing), executor.register_command(1, nothing, since=2)),
            "registers operation 1 twice",
        ),
        (
            lambda executor: (executor.register_command(1, nothing, since=3), executor.register_command(1, nothing)),
            "registers operation 1 twice",
        ),
    ],
)
def test_invalid_operations_of_any_version_are_rejected_at_startup(
    configure: Callable[[Executor], object], message: str
) -> None:
    with pytest.raises(ConfigurationError, match=message):
        StateMachineHarness(machine(configure, version=3, upgrades=1), version=1)


@pytest.mark.parametrize("options", [{"version": 2, "upgrades": 2}, {"upgrades": 1}, {"version": 2, "upgrades": 0}])
def test_upgrades_option_must_name_an_earlier_version(options: dict[str, int]) -> None:
    with pytest.raises(ConfigurationError, match="upgrades= must be a version below"):
        machine(lambda executor: None, **options)
