"""A snapshot that would lose data fails, so that the log is kept. One that loses only a lock or a cache succeeds."""

import hashlib
import logging
import random
import threading
from dataclasses import dataclass, make_dataclass
from enum import Enum, StrEnum
from functools import lru_cache
from typing import Any

import pytest

from copycat.errors import SnapshotError
from copycat.raft.machine.user_state import UserState
from copycat.resource import StateMachine, command
from tests.machines.members import Members


class Tally:
    def __init__(self, *marks):
        self.marks = [*marks]
        self.lock = threading.Lock()


@dataclass
class Sheet:
    first: int = 1

    def __post_init__(self):
        self.tally = Tally(self.first)


@dataclass
class Receipt:
    def __post_init__(self):
        self.checksum = hashlib.sha256()


@dataclass
class Note:
    text: str = ""


@dataclass(eq=False)
class Shuffler(random.Random):
    rounds: int = 0


@dataclass
class Stack(list):
    name: str = ""


def after(value, change):
    change(value)
    return value


def noted(**attributes):
    return after(Note(), lambda note: vars(note).update(attributes))


def unknown_class():
    return make_dataclass("Cell", ["row"], frozen=True)


def box(make, hint=Any):
    class Box(StateMachine):
        content: hint

        @command
        def fill(self) -> None:
            self.content = make()

    return Box


def filled(make):
    cluster = Members(cls := box(make), cls)
    cluster.call(cls.fill())
    return cluster


LOSSY = {
    "changed object of a hook": lambda: after(Sheet(), lambda sheet: sheet.tally.marks.append(2)),
    "last of many": lambda: after([Sheet() for _ in range(1100)], lambda sheets: sheets[-1].tally.marks.clear()),
    "opaque object of a hook": lambda: after(Receipt(), lambda receipt: receipt.checksum.update(b"paid")),
    "added object": lambda: noted(dice=random.Random(1)),
    "added object after a lock": lambda: [noted(lock=threading.Lock()), noted(memory=Tally())],
    "added function": lambda: noted(choose=max),
    "generator as a base": lambda: after(Shuffler(), lambda each: each.seed(3)),
    "list as a base": lambda: after(Stack(), lambda stack: stack.append(1)),
    "unknown record": lambda: [unknown_class()(1)],
    "unknown record as a key": lambda: {unknown_class()(1): 1},
    "unknown enum": lambda: Enum("Mood", "CALM").CALM,
}
HARMLESS = {
    "object that a hook rebuilds": lambda: [Sheet(1), Sheet(2)],
    "lock and logger": lambda: noted(guard=threading.RLock(), log=logging.getLogger("notes")),
    "caches": lambda: noted(_price_cache=Tally(1), lookup=lru_cache(abs)),
    "all of them": lambda: [Sheet(), noted(guard=threading.Lock(), memo=Tally(1))],
    "enum that equals its value": lambda: StrEnum("Mood", "CALM").CALM,
}


@pytest.mark.parametrize("name", LOSSY)
def test_snapshot_that_would_lose_data_fails_but_can_be_measured(name):
    member = filled(LOSSY[name]).members[0]

    with pytest.raises(SnapshotError, match=r"'content' of Box .* is not restored exactly"):
        member.snapshot()
    assert [*member.host.snapshot(to_measure=True)]


@pytest.mark.parametrize("name", HARMLESS)
def test_snapshot_that_loses_no_data_succeeds(name):
    cluster = filled(HARMLESS[name])
    cluster.restart(1, snapshots=True)
    cluster.check()


def test_class_whose_first_state_is_lossy_is_accepted_as_before(caplog):
    class Deck(box(list)):
        def __init__(self):
            self.content = LOSSY["generator as a base"]()

    Members(Deck)

    assert "no snapshot can be taken while there is a 'Deck'" in caplog.text


def test_container_of_the_class_stops_snapshots_unless_it_is_a_cache():
    class Tills(StateMachine):
        takings = []  # noqa: RUF012
        rate_cache = {}  # noqa: RUF012

        @command
        def ring(self, amount: int) -> None:
            self.rate_cache[amount] = 1
            if amount:
                self.takings.append(amount)

    cluster = Members(Tills)
    cluster.call(Tills.ring(0))
    cluster.members[0].snapshot()
    cluster.call(Tills.ring(5))
    with pytest.raises(SnapshotError, match="write `takings: list"):
        cluster.members[0].snapshot()


@pytest.mark.parametrize(
    ("make", "hint"),
    [
        (lambda cell: {cell: 1}, lambda cls: dict[cls, int]),
        (lambda cell: {(cell, 2): 1}, lambda cls: dict[tuple[cls, int], int]),
        (lambda cell: {cell}, lambda cls: set[cls]),
        (lambda cell: frozenset([cell]), lambda cls: frozenset[cls]),
    ],
)
def test_key_that_release_0_12_stored_as_a_dict_is_read_with_an_annotation(monkeypatch, make, hint):
    cls = unknown_class()
    cluster = filled(lambda: make(cls(1)))
    monkeypatch.setattr(UserState, "capture", UserState.capture_to_measure)
    with pytest.raises(SnapshotError, match="name its class in the annotation"):
        cluster.restart(1, snapshots=True)

    cluster.restart(1, box(list, hint(cls)))

    assert cluster.machines[1].content == make(cls(1))
