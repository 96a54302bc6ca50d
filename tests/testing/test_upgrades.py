"""Tests of upgrading a state machine to a later version in `StateMachineHarness`."""

from collections.abc import Callable
from typing import Any

import pytest

from copycat.errors import ApplicationError, ConfigurationError, NotYetSupportedError, Outcome
from copycat.raft.machine.snapshot import capture
from copycat.resource import Commit, Executor, StateMachine
from copycat.testing import StateMachineHarness
from tests.testing.banks import Balance, Bank, Deposit, OldBank, SetLimit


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
