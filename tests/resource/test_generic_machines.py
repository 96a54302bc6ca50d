"""Tests of generic state machines, which decode values as the type arguments of their subclass."""

from dataclasses import dataclass
from typing import Generic, TypeVar

import pytest

from copycat.resource import StateMachine, command, query
from copycat.testing import StateMachineHarness

T = TypeVar("T")
U = TypeVar("U")


@dataclass(frozen=True)
class User:
    name: str


@dataclass(frozen=True)
class Group:
    users: list[User]


class Store(StateMachine, Generic[T]):
    items: list[T]
    latest: T | None = None

    def __init__(self) -> None:
        self.items = []

    @command
    def add(self, item: T) -> T:
        self.items.append(item)
        self.latest = item
        return item

    @query
    def all(self) -> list[T]:
        return self.items


class Named(StateMachine, Generic[T]):
    """Has a variable of the same name."""

    title: T

    @command
    def call(self, title: T) -> T:
        self.title = title
        return title


class Pairs(Store[tuple[str, U]], Generic[U]):
    """Leaves a part open."""


class Users(Store[User], Named[Group]):
    pass


class LaterUsers(Users):
    """Fills in nothing itself."""


class UserPairs(Pairs[User]):
    pass


@pytest.mark.slow
def test_generic_machine_decodes_values_as_type_argument_of_subclass() -> None:
    ann = User("ann")
    for kind in (Users, LaterUsers):
        users = StateMachineHarness(kind)
        assert users.apply(kind.add(ann)) == ann
        assert users.apply(kind.call(Group([ann]))) == Group([ann])
        assert users.query(kind.all()) == [ann]
        assert (users.machine.latest, users.machine.title) == (ann, Group([ann]))
        users.check_replay()

    pairs = StateMachineHarness(UserPairs)
    assert pairs.apply(UserPairs.add(("a", ann))) == ("a", ann)
    pairs.check_replay()


def test_unparameterized_subclass_accepts_plain_values() -> None:
    class Anything(Store[T]):
        pass

    anything = StateMachineHarness(Anything)
    assert anything.apply(Anything.add("a")) == "a"
    anything.check_replay()


def test_type_arguments_do_not_leak_between_subclasses() -> None:
    assert Users.add.kinds == (User,)
    assert UserPairs.add.kinds == (tuple[str, User],)
    assert repr(Users.add(User("ann"))) == "Users.add(User(name='ann'))"
