"""Replaces the objects in a result that merely stand for plain values, after both encodings have refused it."""

import enum
from collections.abc import MappingView
from decimal import Decimal
from itertools import cycle
from typing import Any

from copycat.io.exact.objects import has_fields, record_class
from copycat.io.exact.shapes import ANY, Shape


def to_plain_result(value: Any, shape: Shape, copies: dict[int, Any]) -> Any:
    """Return a copy with Python's scalars for numpy's, lists for dict views, and a Decimal for an empty `sum`.

    A member of an Enum that extends `str` or `int` becomes its value where the annotation asks for that.

    Args:
        copies: The containers and records that were visited, with their copies, by id.
    """
    cls: Any = type(value)
    if cls is int and value == 0 and Decimal in shape.members and not shape.allows(int):
        return Decimal(0)
    if cls.__module__ == "numpy" and getattr(value, "shape", None) == () and value.dtype.kind in "biufU":
        return value.item()
    if isinstance(value, enum.Enum):
        return value.value if value == value.value and cls not in shape.members else value
    if id(value) not in copies:
        copies[id(value)] = value, value  # a cycle stays as it is, and is refused again
        copies[id(value)] = value, _copy_contents(value, shape, copies)
    return copies[id(value)][1]


def _copy_contents(value: Any, shape: Shape, copies: dict[int, Any]) -> Any:
    cls: Any = list if isinstance(value, MappingView) else type(value)
    if cls is dict:
        keys, values = shape.items(dict)
        fields = shape.fields(dict)
        return {
            to_plain_result(key, keys, copies): to_plain_result(each, fields.get(key, values), copies)
            for key, each in value.items()
        }
    if cls in (list, tuple, set, frozenset):
        return cls(to_plain_result(each, inner, copies) for each, inner in zip(value, cycle(shape.items(cls))))
    if not has_fields(cls) or (kind := record_class(cls)).is_model:
        return value
    shapes = shape.fields(cls)
    plain = {name: to_plain_result(getattr(value, name), shapes.get(name, ANY), copies) for name in kind.stored_names}
    if kind.is_tuple:
        return tuple.__new__(cls, plain.values())
    kind.assign(record := kind.allocate(), kind.other_attributes(value) | plain)
    return record
