"""Tests of blocking handles for state machines whose operations are methods."""

from collections.abc import Iterator

import pytest

from copycat import blocking
from copycat.errors import ApplicationError, ClosedError, SerializationError
from copycat.resource import ConsistencyLevel, StateMachine, command, query


class Bank(StateMachine, name="test.waiting"):
    accounts: dict[str, int]

    def __init__(self) -> None:
        self.accounts = {}

    @command
    def deposit(self, name: str, amount: int = 1) -> int:
        if amount < 0:
            raise ValueError("a deposit is positive")
        self.accounts[name] = self.accounts.get(name, 0) + amount
        return self.accounts[name]

    @query
    def balance(self, name: str) -> int | None:
        return self.accounts.get(name)


@pytest.fixture
def cc() -> Iterator[blocking.Copycat]:
    with blocking.open(resources=[Bank]) as cc:
        yield cc


def test_state_machine_handle_is_called_with_operation_and_arguments(cc: blocking.Copycat) -> None:
    bank = cc.create("bank", Bank)

    assert [bank(Bank.deposit, "ann", 5), bank(Bank.deposit, name="ann")] == [5, 6]
    assert [each.get() for each in [bank.start(Bank.deposit, "ann") for _ in range(3)]] == [7, 8, 9]
    assert cc.get("bank", Bank).with_consistency(ConsistencyLevel.SERIALIZABLE)(Bank.balance, "ann") == 9
    assert cc.paths(resource=Bank) == ["bank"]


def test_invalid_state_machine_calls_raise_descriptive_errors(cc: blocking.Copycat) -> None:
    bank = cc.create("bank", Bank)

    with pytest.raises(ApplicationError, match="a deposit is positive"):
        bank(Bank.deposit, "ann", -5)
    with pytest.raises(TypeError, match=r"Bank\.deposit\(name: str, amount: int = 1\)"):
        bank(Bank.deposit)  # type: ignore[call-arg]  # wrong on purpose
    with pytest.raises(SerializationError):
        bank(Bank.deposit, "ann", "5")  # type: ignore[arg-type]  # wrong on purpose
    with pytest.raises(AttributeError, match="'accounts' is not one: the state is on the servers"):
        _ = bank.accounts  # type: ignore[attr-defined]  # wrong on purpose
    bank.close()
    with pytest.raises(ClosedError):
        bank(Bank.balance, "ann")
