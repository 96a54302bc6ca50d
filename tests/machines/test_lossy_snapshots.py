"""A snapshot that would lose data fails, so that the log is kept. One that loses only a lock or a logger succeeds."""

import decimal
import difflib
import hmac
import json
import logging
import random
import threading
from copy import copy
from dataclasses import dataclass, make_dataclass
from enum import Enum, StrEnum
from functools import cached_property, lru_cache
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

from copycat.errors import SnapshotError
from copycat.raft.machine.user_state import UserState
from copycat.resource import StateMachine, command, query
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


class Aloof:
    def __eq__(self, other):
        raise TypeError

    __reduce__ = __hash__ = None


class Step(Tally):
    def __call__(self):
        self.marks.append(1)


HELPERS = {
    "signer": lambda: hmac.new(b"key", digestmod="sha256"),
    "decoder": json.JSONDecoder,
    "matcher": lambda: difflib.SequenceMatcher(None, "a", "b"),
    "context": decimal.Context,
    "jitter": random.Random,
    "steps": lambda: [Step()],
    "aloof": Aloof,
    "namespace": lambda: SimpleNamespace(winner=None),
    "tally": lambda: after(Tally(), lambda each: vars(each).update(_sum=None, winner=None)),
}


@dataclass
class Desk:
    kind: str

    def __post_init__(self):
        self.helper = HELPERS[self.kind]()


def used(kind, use):
    return after(Desk(kind), lambda desk: use(desk.helper))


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
    "helper that hides its contents": lambda: Desk("signer"),
    "helper with a part that hides its contents": lambda: Desk("decoder"),
    "helper that refuses a comparison": lambda: Desk("aloof"),
    "helper that differs in each restore": lambda: used("jitter", lambda each: each.random()),
    "result that a library remembers": lambda: used("matcher", lambda each: each.ratio()),
    "private attribute that was None": lambda: used("tally", lambda each: setattr(each, "_sum", 0)),
    "object with the name of a cache": lambda: noted(_price_cache=Tally(1)),
    "data beside a harmless helper": lambda: [Desk("context"), used("tally", lambda each: each.marks.append(1))],
    "public attribute that was None": lambda: used("tally", lambda each: setattr(each, "winner", "ann")),
    "namespace": lambda: used("namespace", lambda each: setattr(each, "winner", "ann")),
    "callable object in a table": lambda: used("steps", lambda steps: steps[0]()),
    "added object": lambda: noted(dice=random.Random(1)),
    "added object after a lock": lambda: [noted(lock=threading.Lock()), noted(memory=Tally())],
    "added private object": lambda: noted(_dice=random.Random(1)),
    "added function": lambda: noted(choose=max),
    "generator as a base": lambda: after(Shuffler(), lambda each: each.seed(3)),
    "list as a base": lambda: after(Stack(), lambda stack: stack.append(1)),
    "unknown record": lambda: [unknown_class()(1)],
    "unknown record as a key": lambda: {unknown_class()(1): 1},
    "unknown enum": lambda: Enum("Mood", "CALM").CALM,
}
HARMLESS = {
    "object that a hook rebuilds": lambda: [Sheet(1), Sheet(2)],
    "helper of two records": lambda: [desk := Desk("tally"), copy(desk)],
    "flags of a decimal context": lambda: used("context", lambda each: each.divide(1, 3)),
    "lock and logger": lambda: noted(guard=threading.RLock(), log=logging.getLogger("notes")),
    "cached function": lambda: noted(lookup=lru_cache(abs)),
    "all of them": lambda: [Sheet(), noted(guard=threading.Lock())],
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
    cluster.members[0].snapshot()
    assert cluster.members[0].host.user_state.problems

    cluster.restart(1, snapshots=True)
    cluster.check()


@pytest.mark.parametrize("name", LOSSY)
def test_snapshot_only_warns_if_the_loss_is_accepted(name, monkeypatch):
    with pytest.raises(SnapshotError, match=r"pickle=True.*COPYCAT_LOSSY_SNAPSHOTS=1"):
        filled(LOSSY[name]).members[0].snapshot()
    monkeypatch.setenv("COPYCAT_LOSSY_SNAPSHOTS", "1")
    member = filled(LOSSY[name]).members[0]

    member.snapshot()

    is_shown_only_by_a_trial = name in ("generator as a base", "callable object in a table")
    assert bool(member.host.user_state.problems) != is_shown_only_by_a_trial


def test_error_names_the_lost_attribute_and_not_a_harmless_helper():
    with pytest.raises(SnapshotError, match=r"Sheet\.tally is reset.*`Sheet\.tally\.marks` would come back with other"):
        filled(lambda: [Desk("matcher"), LOSSY["changed object of a hook"]()]).members[0].snapshot()


@dataclass
class Signed:
    key: bytes = b"key"

    @cached_property
    def signer(self):
        return hmac.new(self.key, digestmod="sha256")


def test_helper_that_follows_the_advice_keeps_its_snapshots():
    with pytest.raises(SnapshotError, match=r"make it a cached_property.*`Desk\.helper.*hides its contents"):
        filled(lambda: Desk("signer")).members[0].snapshot()
    cluster = filled(lambda: after(Signed(), lambda each: each.signer))

    cluster.restart(1, snapshots=True)

    assert len({each.content.signer.digest() for each in cluster.machines}) == 1


def test_class_whose_restore_rebuilds_the_rest_takes_snapshots():
    class Careful(box(LOSSY["changed object of a hook"], Sheet)):
        def restore(self, parts):
            super().restore(parts)
            self.content.tally.marks.append(2)

    cluster = Members(Careful)
    cluster.call(Careful.fill())
    cluster.restart(0, snapshots=True)

    assert cluster.machines[0].content.tally.marks == [1, 2]


def test_class_whose_first_state_is_lossy_is_accepted_as_before(caplog):
    class Deck(box(list)):
        def __init__(self):
            self.content = LOSSY["generator as a base"]()

    Members(Deck)

    assert "no snapshot can be taken while there is a 'Deck'" in caplog.text


@pytest.mark.parametrize("name", ["_takings", "seen", "tickets", "rate_cache", "_squares"])
def test_container_of_the_class_stops_snapshots_only_if_it_is_read(name):
    class Tills(StateMachine):
        _takings, seen, tickets = [], set(), [1]
        rate_cache, _squares, stats, recent = {}, {}, {}, []
        declared: ClassVar = {}

        @command
        def browse(self, amount: int) -> int:
            self.stats["calls"] = self.stats.get("calls", 0) + 1
            Tills.recent.append(amount)
            if len(self.recent) > 9:
                del self.recent[0]
            return self.declared.setdefault(amount, amount**2)

        @command
        def change(self, name: str) -> int:
            if name == "_takings":
                self._takings.append(5)
            if name == "rate_cache":
                return self.rate_cache.setdefault(3, 1)
            if name == "_squares":
                return self._squares.setdefault(3, 9)
            if name == "seen" and name not in self.seen:
                self.seen.add(name)
                return 1
            return self.tickets.pop() if name == "tickets" else 0

        @query
        def total(self) -> int:
            return self._total

        @property
        def _total(self):
            return sum(self._takings)

    cluster = Members(Tills)
    cluster.call(Tills.browse(3))
    cluster.members[0].snapshot()
    cluster.call(Tills.change(name))
    with pytest.raises(SnapshotError, match=f"write `{name}: "):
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
