"""A hashable object in the body of a class is stored, or keeps the log."""

import logging
import queue
import re
from dataclasses import dataclass, field
from functools import cached_property
from random import Random
from typing import Any, ClassVar

import msgspec
import pytest

from copycat.errors import ConfigurationError, SnapshotError
from copycat.resource import StateMachine, command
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
    with pytest.raises(SnapshotError, match=r"write `self\.held = "):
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
    with pytest.raises(ConfigurationError, match=advice):
        Members(holding(default, name=name))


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
