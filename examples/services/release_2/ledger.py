"""A ledger on SQLite, second release: some accounts have credit."""

import sqlite3
import weakref
from collections.abc import Iterable
from typing import Any

from copycat.resource import Executor, StateMachine, StatePart, command, iter_parts, query, rows

ADD = "insert into account values (?, ?) on conflict do update set cents = cents + excluded.cents"
BANK = "bank"  # whose account may be below zero: what it owes is what all others have


class OverdrawnError(Exception):
    pass


class Books(StatePart):
    def __init__(self) -> None:
        self.db = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self.db.close)
        self.db.execute("create table account (name text primary key, cents integer not null)")

    def snapshot(self) -> Iterable[Any]:
        return iter_parts(self.db.execute("select name, cents from account order by name").fetchall())

    def restore(self, executor: Executor, part: Any) -> None:
        self.db.executemany(ADD, rows(part, 2))


class Ledger(StateMachine, version=2, upgrades=1, errors=[OverdrawnError]):
    books: Books
    credits: dict[str, int]  # new, and not a column: the parts of `books` are as they were

    def __init__(self) -> None:
        self.books = Books()

    def upgrade(self, version: int) -> None:
        if version == 2:
            self.credits = {}

    @command(since=2)
    def give_credit(self, name: str, cents: int) -> None:
        self.credits[name] = cents

    @command
    def transfer(self, source: str, target: str, cents: int) -> int:
        """What is left at the source."""
        left = self.cents(source) - cents
        if cents <= 0:
            raise ValueError(f"{cents} cents")
        credit = self.credits.get(source, 0) if self.executor.version >= 2 else 0
        if left < -credit and source != BANK:
            raise OverdrawnError(f"{source} has only {left + cents}")
        self.books.db.executemany(ADD, [(source, -cents), (target, cents)])
        return self.cents(source)

    @query
    def balance(self, name: str) -> int:
        return self.cents(name)

    def cents(self, name: str) -> int:
        found = self.books.db.execute("select cents from account where name = ?", (name,)).fetchone()
        return found[0] if found else 0
