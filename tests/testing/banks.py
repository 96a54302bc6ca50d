"""Two releases of a bank, of which the newer one has another command."""

from dataclasses import dataclass

from copycat.resource import Command, Commit, Executor, Query, StateMachine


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
