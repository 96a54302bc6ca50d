"""A class with renamed members behaves like the plain Python class that was released."""

from unittest.mock import patch

import pytest

from copycat.util.internal_names import now_internal


class Released:
    __slots__ = ("__dict__", "slot")

    def __init__(self):
        self.slot = 1
        self.field = 2

    def method(self):
        return 3

    @property
    def derived(self):
        return self.field * 2

    def use(self):
        return self.slot, self.field, self.method(), self.derived


@now_internal("slot", "field", "method", "derived")
class Renamed:
    __slots__ = ("__dict__", "_slot_")

    def __init__(self):
        self._slot_ = 1
        self._field_ = 2

    def _method_(self):
        return 3

    @property
    def _derived_(self):
        return self._field_ * 2

    def use(self):
        return self._slot_, self._field_, self._method_(), self._derived_


both = pytest.mark.parametrize("base", [Released, Renamed])


@both
def test_members_can_be_read_assigned_patched_and_deleted(base):
    thing = base()
    thing.slot += 10
    thing.field += 10
    with patch.object(thing, "method", lambda: 13):
        assert thing.use() == (11, 12, 13, 24)
    assert (thing.method(), base.method(thing), thing.derived) == (3, 3, 24)
    with pytest.raises(AttributeError):
        thing.derived = 0

    for name in ("slot", "field"):
        delattr(thing, name)
        assert not hasattr(thing, name)
        with pytest.raises(AttributeError):
            delattr(thing, name)


@both
def test_overrides_in_subclasses_and_mixins_are_used_and_reach_super(base):
    class Mixin:
        def method(self):
            return ["mixin", super().method()]

    class Left(base):
        field = "a default that the constructor replaces"

        def method(self):
            return ["left", super().method()]

    class Right(base):
        def method(self):
            return ["right", base.method(self)]

        @property
        def derived(self):
            return -super().derived

    assert type("Diamond", (Mixin, Left, Right), {})().use() == (1, 2, ["mixin", ["left", ["right", 3]]], -4)
    assert type("First", (Mixin, base), {})().use() == (1, 2, ["mixin", 3], 4)
    assert type("Last", (base, Mixin), {})().use() == (1, 2, 3, 4)


@both
def test_private_names_of_a_subclass_do_not_collide(base):
    class Own(base):
        def __init__(self):
            self._field = "mine"
            super().__init__()
            self._slot = "mine"

        def _method(self):
            return self._field, self._slot

    assert (Own().use(), Own()._method()) == ((1, 2, 3, 4), ("mine", "mine"))


def test_subclass_hooks_still_receive_their_options():
    @now_internal("field")
    class Base:
        def __init_subclass__(cls, label):
            cls.label = label

    assert type("Own", (Base,), {}, label="own").label == "own"


def test_aliases_are_hidden_and_add_no_attribute_hooks():
    assert [name for name in dir(Renamed()) if name[0] != "_"] == ["use"]
    assert not vars(Renamed).keys() & {"__getattr__", "__getattribute__", "__setattr__"}
