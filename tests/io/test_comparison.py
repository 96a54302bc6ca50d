"""Tests of the exact comparison. `copy.deepcopy` is the oracle for a copy without differences."""

import enum
import re
import threading
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from copy import deepcopy
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from itertools import permutations
from pathlib import Path, PurePosixPath
from zoneinfo import ZoneInfo

import pytest

from copycat.io.comparison import Mismatch, differences, first_difference

NOON = datetime(2030, 1, 1, 12)


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


@dataclass(eq=False)
class Node:
    value: object

    @cached_property
    def text(self):
        return str(self.value)


class Slotted:
    __slots__ = ("__hidden",)

    def __init__(self, hidden):
        self.__hidden = hidden

    def __eq__(self, other):
        return True


class Text(str):
    pass


def node_with(**attributes):
    node = Node(1)
    vars(node).update(attributes)
    return node


def distinct_values():
    zones = None, UTC, timezone(timedelta(), "GMT"), ZoneInfo("Europe/London"), ZoneInfo("Africa/Accra")
    return [
        *(1, True, 1.0, Level.LOW, Level.HIGH, Decimal(1), Decimal("1.0"), Fraction(1), Fraction(2), 1 + 0j, 1j),
        *(
            0.0,
            -0.0,
            float("nan"),
            Decimal("sNaN"),
            None,
            "a",
            Text("a"),
            Text("b"),
            b"a",
            bytearray(b"a"),
            bytearray(),
        ),
        *([1], [True], [1, 1], (1,), {1}, {True}, {2}, frozenset({1}), {float("nan")}, {Node(n) for n in range(9)}),
        *({1: 1, 2: 2}, {2: 2, 1: 1}, {True: 1, 2: 2}, {float("nan"): 1}, OrderedDict({1: 1, 2: 2})),
        *(
            Counter(),
            Counter(a=0),
            defaultdict(int),
            defaultdict(list),
            defaultdict(lambda: 1),
            deque([1]),
            deque([1], 1),
        ),
        *(array("b", [1]), array("i", [1]), range(0), range(1, 1), Path("a"), PurePosixPath("a"), re.compile("a")),
        *(NOON.replace(tzinfo=zone) for zone in zones),
        *(time(tzinfo=zone) for zone in zones),
        *(NOON.replace(fold=1), NOON.date(), Node(1), Node(1.0), node_with(score=1), Slotted(1), Slotted(2)),
    ]


@pytest.mark.slow
def test_value_equals_its_copy_and_no_other_value():
    assert first_difference(distinct_values(), deepcopy(distinct_values())) is None
    for one, other in permutations(distinct_values(), 2):
        assert first_difference([one], [other]), (one, other)


def test_description_has_the_path_and_the_classes_but_no_value():
    found = differences({"a": [Node(Level.LOW), node_with(pin="1234")]}, {"a": [Node(1), Node(1)]})

    assert [*map(str, found)] == [
        "the Level at `$['a'][0].value` would come back as int",
        "the str at `$['a'][1].pin` would be lost, because it is not a field",
    ]


@pytest.mark.slow
def test_cycles_and_deep_values_are_compared():
    def ring(last):
        node = first = Node(last)
        for _ in range(1500):
            node = Node({node})
        first.next = node
        return node

    assert first_difference(ring(1), ring(1)) is None
    assert "another value" in first_difference(ring(1), ring(2))


def test_mutable_object_in_two_places_must_stay_one_object():
    assert first_difference([[1]] * 2, [[1]] * 2) is None
    assert "`$[1]` is in two places" in first_difference([[1]] * 2, [[1], [1]])
    assert first_difference([[1]] * 2, [[1], [1]], ignore=[Mismatch.SHARING]) is None
    assert first_difference([(1,)] * 2, [tuple(range(1, 2)) for _ in range(2)]) is None


def test_cached_properties_and_derived_locks_are_no_difference():
    assert first_difference(node_with(text="1", lock=threading.Lock()), node_with(lock=threading.Lock())) is None
    assert not [*differences(node_with(text="1"), Node(1), with_cached_properties=True)]
    assert [*differences(node_with(text="assigned"), Node(1), with_cached_properties=True)]


@pytest.mark.long
def test_models_differ_in_set_fields_extra_fields_and_private_attributes():
    pydantic = pytest.importorskip("pydantic")

    class Link(pydantic.BaseModel, extra="allow"):
        url: pydantic.HttpUrl | None = None
        secret: pydantic.SecretStr | None = None
        _user: str = ""

    def links():
        made = [Link(), Link(), Link(url=None), Link(more=1), Link(more=True), Link(secret="a"), Link(secret="b")]
        made[0]._user = "ann"
        return [*made, Link(url="http://localhost/a"), Link(url="http://localhost/b")]

    assert first_difference(links(), links()) is None
    assert all(first_difference(*pair) for pair in permutations(links(), 2))
