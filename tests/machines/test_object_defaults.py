"""A hashable object in the body of a class is stored, or keeps the log."""

import decimal
import io
import itertools
import logging
import queue
import re
from array import array
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from random import Random
from typing import Any, ClassVar

import msgspec
import pytest
from dateutil.rrule import rruleset

from copycat.errors import ConfigurationError, SnapshotError
from copycat.resource import StateMachine, command, query
from tests.machines.members import Members


@dataclass(eq=False)
class Route:
    stops: list = field(default_factory=list)

    @cached_property
    def label(self):
        return "route"


@dataclass(unsafe_hash=True)
class Meter:
    reading: int = 0


class Gauge(msgspec.Struct, eq=False):
    reading: int = 0


def ring():
    route = Route()
    route.stops.append(route)
    return route


each_object = pytest.mark.parametrize(
    ("make", "change"),
    [
        (Route, lambda it: it.stops.append(1) or len(it.stops)),
        (ring, lambda it: it.stops.append(1) or len(it.stops)),
        (Meter, lambda it: setattr(it, "reading", it.reading + 1) or it.reading),
        (Gauge, lambda it: setattr(it, "reading", it.reading + 1) or it.reading),
        (lambda: Random(1), Random.random),
        (rruleset, lambda it: it.rdate(datetime(2030, 1, 1 + len([*it]))) or [*it]),
        (lambda: (Random(1),), lambda it: it[0].random()),
    ],
)


def holding(default, change=repr, *, name="held", is_annotated=True, pickle=True):
    def use(self) -> str:
        return repr(change(getattr(self, name)))

    body = {name: default, "use": command(use), "__annotations__": {name: Any} if is_annotated else {}}
    return type("Holder", (StateMachine,), body | {"__module__": __name__}, pickle=pickle)


@each_object
def test_default_is_copied_and_stored_with_pickle(make, change):
    cls, plain = holding(make(), change), make()
    cluster = Members(cls)
    assert cluster.call(cls.use()) == repr(change(plain))
    cluster.restart(0, snapshots=True)
    assert cluster.call(cls.use()) == repr(change(plain))
    assert change(cls.held) == change(make())


@each_object
def test_changed_default_keeps_the_log_without_pickle(make, change):
    cls = holding(make(), change, pickle=False)
    cluster = Members(cls)
    getattr(cls.held, "label", None)
    cluster.members[0].snapshot()
    cluster.call(cls.use())
    assert cluster.machines[0].held is cls.held
    with pytest.raises(SnapshotError, match=r"write `self\.held = .*COPYCAT_LOSSY_SNAPSHOTS"):
        cluster.members[0].snapshot()


@pytest.mark.parametrize("name", ["dice", "DICE"])
def test_unannotated_object_is_reported_and_keeps_the_log(name, caplog):
    cls = holding(Random(1), Random.random, name=name, is_annotated=False)
    cluster = Members(cls)
    assert ("write `dice: Random = ...`" in caplog.text) == name.islower()
    cluster.call(cls.use())
    with pytest.raises(SnapshotError, match="belongs to the class"):
        cluster.members[0].snapshot()


@pytest.mark.parametrize(
    ("name", "default", "advice"), [("A", {}, "capitals"), ("G", Route(), "capitals"), ("q", queue.Queue(), "__init__")]
)
def test_default_that_gets_no_copy_is_refused(name, default, advice):
    with pytest.raises(ConfigurationError, match=advice) as raised:
        Members(holding(default, name=name))
    assert f"write `{name}: {type(default).__name__}" not in str(raised.value)


def test_constants_are_neither_copied_nor_reported(caplog):
    class Quiet(holding(object())):
        log = logging.getLogger("quiet")
        audit: logging.Logger = logging.getLogger("audit")
        word = re.compile("a")
        home: ClassVar = Route()
        DEPOT = Route()

    assert not vars(Quiet())
    Members(Quiet).members[0].snapshot()
    assert "Quiet" not in caplog.text


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (itertools.count, next),
        (io.StringIO, lambda it: it.write("a")),
        (lambda: iter(range(9)), next),
        (lambda: Route(array("i")), lambda it: it.stops.append(1)),
    ],
)
def test_changed_object_of_a_class_in_c_keeps_the_log_unless_that_is_accepted(make, change, monkeypatch):
    cluster = Members(cls := holding(make(), change, pickle=False))
    cluster.members[0].snapshot()
    cluster.call(cls.use())
    with pytest.raises(SnapshotError, match="pickle=True"):
        cluster.members[0].snapshot()

    monkeypatch.setenv("COPYCAT_LOSSY_SNAPSHOTS", "1")
    cluster.restart(0)
    cluster.members[0].snapshot()


def test_decimal_context_that_has_rounded_is_no_data():
    cluster = Members(cls := holding(decimal.Context(), lambda it: it.divide(1, 3), pickle=False))
    cluster.call(cls.use())
    cluster.restart(0, snapshots=True)

    assert cluster.call(cls.use()).startswith("Decimal('0.33")


class Ranking:
    size = 0

    def add(self, score):
        self.size += 1

    def __len__(self):
        return self.size


def test_unannotated_object_is_reported_and_keeps_the_log_if_it_is_like_a_container():
    class Casino(StateMachine):
        dice = Random(1)
        wins = Ranking()

        @command
        def roll(self) -> float:
            return self.dice.random()

        @command
        def win(self) -> None:
            self.wins.add(1)

        @query
        def best(self) -> int:
            return len(self.wins)

    cluster = Members(Casino)
    member = cluster.members[0]
    cluster.call(Casino.roll())
    member.host.user_state.inspect(member.host.machine, 10)
    member.snapshot()
    (problem,) = member.host.user_state.problems
    assert re.match(r"Casino\.dice has changed.*pickle=True", problem)

    cluster.call(Casino.win())
    with pytest.raises(SnapshotError, match=r"write `self\.wins = .*pickle=True"):
        member.snapshot()


HOME = Route()


def test_default_that_is_a_copy_of_a_constant_is_reported(caplog):
    Members(holding(HOME))

    assert "Holder.held starts as a copy of HOME that does not equal it" in caplog.text


@pytest.mark.parametrize("is_annotated", [False, True])
def test_generator_whose_changes_cannot_be_seen_is_reported_at_the_start(is_annotated, caplog):
    Members(holding((each for each in "ab"), is_annotated=is_annotated, pickle=False))

    assert re.search(r"Holder\.held is shared by all resources.*pickle=True", caplog.text)


def test_changed_object_in_a_container_of_the_class_keeps_the_log():
    class League(StateMachine):
        rankings = (Ranking(), Ranking())

        @command
        def win(self) -> int:
            self.rankings[1].size += 1  # copycat: ignore
            return self.rankings[1].size

    cluster = Members(League)
    cluster.members[0].snapshot()
    cluster.call(League.win())
    with pytest.raises(SnapshotError, match=r"League\.rankings has changed"):
        cluster.members[0].snapshot()
