"""Hooks such as `__post_init__` run when a value is read, but do not change its stored fields."""

import enum
import uuid
from dataclasses import dataclass, field
from typing import Any, TypedDict

import attrs
import msgspec
import pytest

from copycat.errors import DecodeError
from copycat.io.comparison import first_difference
from copycat.io.serializer import Serializer


def initialize(self):
    if not self.lines:
        raise ValueError("an empty order")
    self.id = uuid.uuid4().hex
    self.lines[0].append("created")
    self.first = self.lines[0]


@dataclass
class DataclassOrder:
    lines: list[list[str]]
    id: str = ""
    __post_init__ = initialize


@attrs.define(slots=False)
class AttrsOrder:
    lines: list[list[str]]
    id: str = ""
    __attrs_post_init__ = initialize


# Older versions of msgspec abort the process if the hook of an array-like Struct assigns a container.
class StructOrder(msgspec.Struct, dict=True, array_like=msgspec.__version__ >= "0.23"):
    lines: list[list[str]]
    id: str = ""
    __post_init__ = initialize


@pytest.mark.parametrize("is_registered", [False, True])
@pytest.mark.parametrize("cls", [DataclassOrder, AttrsOrder, StructOrder])
def test_stored_fields_win_and_derived_attributes_refer_to_them(cls, is_registered):
    class Page(TypedDict):
        orders: tuple[cls | None, ...]

    serializer = Serializer().register(cls, id=2000) if is_registered else Serializer()
    order = cls([["apples"]])

    for value, hint in ((order, cls), ({"orders": (order, None)}, Any if is_registered else Page)):
        assert first_difference(value, serializer.decode_value(serializer.encode_value(value), hint)) is None
        assert first_difference(value, serializer.read_object(serializer.write_object(value), hint)) is None


def test_hook_fills_a_field_that_was_not_stored_and_may_refuse_a_value():
    serializer = Serializer()

    assert serializer.decode_value(serializer.encode_value({"lines": [[]]}), DataclassOrder).id
    with pytest.raises(DecodeError, match="an empty order"):
        serializer.decode_value(serializer.encode_value({"lines": []}), DataclassOrder)


Status = enum.StrEnum("Status", "open paid")


@dataclass
class Item:
    name: str
    id: uuid.UUID = field(default_factory=uuid.uuid4, compare=False)


@dataclass
class Invoice:
    items: list
    status: str
    note: str = ""

    def __post_init__(self):
        self.items = [Item(**each) if isinstance(each, dict) else each for each in self.items]
        self.status = Status(self.status)
        self.note = self.note.strip()


@pytest.mark.parametrize("others", [{}, {"note": ""}, {"note": " x"}, {"note": "", "removed": 1}])
def test_hook_still_restores_classes_after_fields_were_added_or_removed(others):
    data = Serializer().encode_value({"a": ({"items": [{"name": "tea"}], "status": "paid", **others},)})
    (invoice,) = Serializer().decode_value(data, dict[str, tuple[Invoice]])["a"]

    assert (invoice.items, invoice.note) == ([Item("tea")], others.get("note", ""))
    assert invoice.status is Status.paid
