"""Hooks such as `__post_init__` run when a value is read, but do not change its stored fields."""

import uuid
from dataclasses import dataclass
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


class StructOrder(msgspec.Struct, dict=True, array_like=True):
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
