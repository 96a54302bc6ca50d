"""Objects that stand for plain values can be results, wherever members of release 0.12 cannot disagree."""

from dataclasses import dataclass
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Any

import pytest

from copycat.errors import SerializationError
from copycat.resource import StateMachine, command, query
from copycat.testing import StateMachineHarness
from tests.machines.members import Members

Side = Enum("Side", "BUY")


@dataclass(frozen=True)
class Label:
    text: str


def returning(value, hint=Any, **keywords):
    class Source(StateMachine, **keywords):
        @query
        def ask(self) -> hint:
            return value

        @command
        def tell(self) -> hint:
            return value

    return Source


@pytest.mark.parametrize(
    ("value", "hint", "expected"),
    [
        ({1: 2, 3: 4}.items(), Any, [(1, 2), (3, 4)]),
        ({"a": {1: 2}.values()}, dict[str, list[int]], {"a": [2]}),
        ({Side.BUY: 0}, dict[Side, Decimal], {Side.BUY: Decimal(0)}),
        (Label(StrEnum("Size", "BIG").BIG), Label, Label("big")),
    ],
)
def test_query_returns_the_plain_value(value, hint, expected):
    cls = returning(value, hint)

    assert repr(StateMachineHarness(cls).query(cls.ask())) == repr(expected)


def test_query_returns_scalars_of_numpy():
    numpy = pytest.importorskip("numpy")
    cls = returning([numpy.float32(0.5), numpy.int64(2) > 1])

    assert repr(StateMachineHarness(cls).query(cls.ask())) == "[0.5, True]"


def test_result_of_a_command_changes_only_if_all_members_have_pickle():
    old = returning({1: 2}.keys())
    new = returning({1: 2}.keys(), pickle=True)

    assert Members(new, new).call(new.tell()) == [1]
    with pytest.raises(SerializationError, match=r"dict_keys .* convert it\. Arguments"):
        Members(new, old).call(new.tell())


Stage = Enum("Stage", {"DRAFT": "DR"}, type=str)


@dataclass
class Article:
    stage: str = Stage.DRAFT
    price: Decimal = None


def test_enum_is_not_blamed_for_another_field():
    class Articles(StateMachine):
        @command
        def draft(self):
            return Article(), True

    with pytest.raises(SerializationError, match="the value is not Decimal"):
        Members(Articles).call(Articles.draft())
