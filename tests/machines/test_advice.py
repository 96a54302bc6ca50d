"""A message names the cause of a mistake, and correct code causes none."""

from collections.abc import Sequence
from dataclasses import dataclass

import pytest

from copycat.errors import SerializationError
from copycat.resource import StateMachine, command
from tests.machines.members import Members


@dataclass
class Chore:
    due: int


class Sparse(dict):
    def __bool__(self):
        raise ValueError


class Chores(StateMachine, errors=[KeyError], pickle=True):
    def __init__(self):
        self.ratings = Sparse()

    @command
    def add(self, chore): ...

    @command
    def rate(self, names: Sequence[str]) -> int:
        return self.ratings[names[0]]


def test_listed_error_and_tuple_for_a_sequence_cause_no_warning(caplog):
    with pytest.raises(KeyError):
        Members(Chores).call(Chores.rate(("dust",)))

    assert not caplog.text


def test_field_that_costs_a_record_its_class_is_named(caplog):
    Members(Chores).call(Chores.add(Chore(1.5)))

    assert "`$[0].due` is a float" in caplog.text


def test_refused_argument_lists_the_types_that_arguments_may_have():
    with pytest.raises(SerializationError, match="Enums and paths"):
        Members(Chores).call(Chores.add(iter([])))


def test_helper_named_snapshot_is_reported_before_it_fails(caplog):
    class Board(Chores):
        def snapshot(self): ...

    with pytest.raises(TypeError):
        Members(Board)

    assert "Board.snapshot has the name of a hook" in caplog.text


def test_pair_of_helpers_for_undo_is_reported(caplog):
    class Seats(Chores):
        def snapshot(self):
            return []

        def restore(self, saved): ...

        @command
        def undo(self) -> None:
            self.restore(self.snapshot())

    Members(Seats)

    assert "Seats.restore has the name of a hook" in caplog.text
