"""A ledger on SQLite, first release: money moves from one account to another, or stays where it is."""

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


class Ledger(StateMachine, errors=[OverdrawnError]):
    books: Books

    def __init__(self) -> None:
        self.books = Books()

    @command
    def transfer(self, source: str, target: str, cents: int) -> int:
        """What is left at the source."""
        left = self.cents(source) - cents
        if cents <= 0:
            raise ValueError(f"{cents} cents")
        if left < 0 and source != BANK:
            raise OverdrawnError(f"{source} has only {left + cents}")
        self.books.db.executemany(ADD, [(source, -cents), (target, cents)])
        return self.cents(source)

    @query
    def balance(self, name: str) -> int:
        return self.cents(name)

    def cents(self, name: str) -> int:
        found = self.books.db.execute("select cents from account where name = ?", (name,)).fetchone()
        return found[0] if found else 0
