"""Handles a result or an argument that both encodings have refused.

`to_plain_result` converts values such as numpy's scalars, so that a second attempt may succeed. `find_obstacle` names
the part of a value that cannot be encoded.

The failure of a command is replicated state. Its message therefore depends on neither the order of a set nor the name
of a module, and changes only with a new feature level.
"""

import enum
from collections import ChainMap, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MappingView, Sequence, Set
from contextlib import suppress
from copy import copy
from datetime import datetime
from decimal import Decimal
from itertools import cycle
from typing import Any, Final

import msgspec

from copycat.errors import SerializationError
from copycat.io.exact.objects import MAPPINGS, SEQUENCES, has_fields, record_class
from copycat.io.exact.shapes import ANY, Shape, _is_users_class
from copycat.io.msgpack import SCALAR_OR_NONE_TYPES
from copycat.io.records import is_record
from copycat.io.values import ValueEncoding

_DEPTH_MAX: Final = 64  # both encodings refuse a deeper value


class Wording(enum.Enum):
    """Selects the wording of a message about a value that cannot be encoded."""

    ARGUMENT = enum.auto()
    RESULT = enum.auto()
    RESULT_AT_LEVEL_30 = enum.auto()  # the text of release 0.13


def to_plain_result(value: Any, shape: Shape, copies: dict[int, Any], depth: int = 0) -> Any:
    """Return a copy of a result in which plain values replace their equivalents.

    A numpy scalar becomes a Python scalar, a dict view becomes a list, and the `sum` of no Decimals becomes a Decimal.
    A member of an Enum that extends `str` or `int` becomes its value where the annotation asks for that.

    Args:
        copies: The containers and records that were visited, with their copies, by id.
    """
    cls: Any = type(value)
    is_sum_of_no_decimals = cls is int and value == 0 and Decimal in shape.members and not shape.allows(int)
    if is_sum_of_no_decimals:
        return Decimal(0)
    is_numpy_scalar = cls.__module__ == "numpy" and getattr(value, "shape", None) == ()  # such as `prices.mean()`
    if is_numpy_scalar:
        is_in_nanoseconds = value.dtype.kind in "mM" and type(value.item()) is int  # which a datetime cannot hold
        return value if is_in_nanoseconds else value.item()
    if isinstance(value, enum.Enum):
        stands_for_value = value == value.value and cls not in shape.members  # a StrEnum's member under `-> str`
        return value.value if stands_for_value else value
    if cls in SCALAR_OR_NONE_TYPES or depth > _DEPTH_MAX:
        return value
    if id(value) not in copies:
        copies[id(value)] = value, value  # a cycle stays as it is, and is refused again
        contents = [to_plain_result(each, inner, copies, depth + 1) for _, each, inner in _contents(value, shape)]
        copies[id(value)] = value, _with_contents(value, contents)
    return copies[id(value)][1]


def to_ordinary_result(value: Any, shape: Shape, encoding: ValueEncoding | None, copies: dict[object, Any]) -> Any:
    """Return a copy of a result with a datetime for each Timestamp of pandas, and a dict for each record under `Any`.

    The ordinary encoding delivers such a record as a dict, and its form must not depend on the rest of the result.

    Args:
        encoding: The ordinary encoding, or None to keep all records.
        copies: The containers and records that were visited, with their copies, by id and shape.
    """
    cls = type(value)
    if _is_timestamp(value) and not value.nanosecond and shape.allows(datetime):
        return value.to_pydatetime()
    if cls in SCALAR_OR_NONE_TYPES:
        return value
    if (key := (id(value), shape, encoding)) not in copies:
        copies[key] = value, value  # a cycle stays as it is, and is refused again
        is_unnamed = is_record(cls) and shape.allows(dict) and not any(map(has_fields, shape.members))
        form = _to_ordinary_record(value, encoding) if encoding and is_unnamed else value
        contents = []
        for step, each, inner in _contents(form, shape):
            is_hashed = step == ".keys()" or cls in (set, frozenset)
            contents.append(to_ordinary_result(each, inner, None if is_hashed else encoding, copies))
        copies[key] = value, _with_contents(form, contents)
    return copies[key][1]


def allows_records_but_no_dicts(shape: Shape) -> bool:
    """Return whether a shape is a set of anything, pydantic's BaseModel, or a plain class that records may extend."""
    for cls in shape.members:
        is_open_set = cls in (set, frozenset, Set) and shape.items(cls)[0].allows(object)
        is_plain = _is_users_class(cls) and not has_fields(cls) and not issubclass(cls, enum.Enum)
        if is_open_set or is_plain or (cls.__module__, cls.__name__) == ("pydantic.main", "BaseModel"):
            return True
    return False


def _to_ordinary_record(record: Any, encoding: ValueEncoding) -> Any:
    """Return a record as the ordinary encoding delivers it, even if that encoding refuses one of its fields."""
    if encoding._registry.find_for_encoding(type(record)) is not None:
        return record
    layout = encoding._record_layout(type(record))
    if layout.is_model:  # it may have serializers and extra fields
        with suppress(SerializationError):
            return encoding.decode(encoding.encode(record))
    fields = (*layout.tag, *((key, getattr(record, name)) for name, key in layout.fields))
    form = {key: each for key, each in fields if each is not msgspec.UNSET}
    return [*form.values()] if layout.is_array else form


def _is_timestamp(value: object) -> bool:
    return isinstance(value, datetime) and hasattr(value, "to_pydatetime")


def find_obstacle(value: Any, shape: Shape, is_encodable: Callable[[Any, Shape], bool], wording: Wording) -> str:
    """Describe the innermost part of a value that cannot be encoded, and suggest a fix if one is known."""
    # Descend into the first part that is refused on its own. A value without such a part is itself the obstacle.
    path = "$"
    visited = set[int]()
    while id(value) not in visited and len(visited) < _DEPTH_MAX:
        visited.add(id(value))
        refused = (part for part in _contents(value, shape) if not is_encodable(*part[1:]))
        if type(value) in (set, frozenset):
            # The order of a set differs between members, so all of them choose the smallest message.
            found = (find_obstacle(each, inner, is_encodable, wording) for _, each, inner in refused)
            if (message := min(found, default=None)) is None:
                return _describe_obstacle(value, shape, path, wording)
            step = "{...}" if wording is Wording.ARGUMENT else ""
            return message.replace("`$", f"`{path}{step}", 1)
        if (part := next(refused, None)) is None:
            return _describe_obstacle(value, shape, path, wording)
        step, value, shape = part
        path += step
    return ""


def _describe_obstacle(value: Any, shape: Shape, path: str, wording: Wording) -> str:
    is_level_30 = wording is Wording.RESULT_AT_LEVEL_30
    is_argument = wording is Wording.ARGUMENT
    cls = type(value)
    name = cls.__name__
    if value is None:
        return f"`{path}` is None: add `| None` to its annotation"
    if has_fields(cls) or isinstance(value, enum.Enum):
        if cls in shape.members:
            return ""
        annotation = "parameter's annotation" if is_argument else "return annotation"
        alternative = "" if is_level_30 else f", or remove the {annotation} and import that class in the module"
        return f"`{path}` is a {name}: write {name} in its annotation{alternative}"
    if cls in MAPPINGS or cls in SEQUENCES or cls in SCALAR_OR_NONE_TYPES:
        if shape.allows(cls):
            return ""
        return f"`{path}` is a {name}, which its annotation does not allow: correct either"
    # `list` would lose data of other iterables: of a DataFrame, it gives only the names of the columns.
    is_listable = isinstance(value, Iterable if is_level_30 else Sequence | Set | Iterator | MappingView)
    if hasattr(cls, "to_dict") and not is_level_30:  # `tolist` would lose the index of a Series
        remedy = "its `.to_dict()`"
    elif hasattr(cls, "tolist") and isinstance(value, Iterable):
        remedy = "its `.tolist()`"
    elif is_argument and cls.__module__ == "numpy" and hasattr(cls, "item"):
        remedy = "its `.item()`"
    elif is_argument and _is_timestamp(value):
        remedy = "its `.to_pydatetime()`"
    elif isinstance(value, Mapping) and not isinstance(value, Set):  # the edges of a graph are both
        remedy = "`dict(...)` of it"
    elif is_listable and not isinstance(value, str | bytes):
        remedy = "`list(...)` of it"
    else:
        remedy = "its data as plain values or in a dataclass"
    verb, values = ("pass", "Arguments") if is_argument else ("return", "Results")
    return (
        f"`{path}` is a {name}: {verb} {remedy}, and annotate it as such. {values} are never pickled, even with "
        "pickle=True"
    )


def _contents(value: Any, shape: Shape) -> Iterator[tuple[str, Any, Shape]]:
    """Yield each part of a container or record, with its step in a path and its shape. Keys and values alternate."""
    cls: Any = list if isinstance(value, MappingView) else type(value)
    if cls in MAPPINGS:
        keys, values = shape.items(cls)
        fields = shape.fields(dict)
        for key, each in value.items():
            yield ".keys()", key, keys
            yield f"[{key[:60]!a}]" if type(key) is str else "[...]", each, fields.get(key, values)
    elif cls in SEQUENCES:
        items = value.maps if cls is ChainMap else value
        for index, (each, inner) in enumerate(zip(items, cycle(shape.items(cls)))):
            yield f"[{index}]", each, inner
    elif has_fields(cls):
        shapes = shape.fields(cls)
        for name, stored_name in record_class(cls).stored_names.items():  # members may differ in a renamed field
            yield f".{stored_name}", getattr(value, name), shapes.get(name, ANY)


def _with_contents(value: Any, contents: list[Any]) -> Any:
    """Return a copy of a container or record that holds `contents` in place of what `_contents` yields."""
    cls: Any = list if isinstance(value, MappingView) else type(value)
    if cls in MAPPINGS:
        entries = dict(zip(contents[::2], contents[1::2], strict=True))
        if cls is defaultdict:
            return defaultdict(value.default_factory, entries)
        return cls(entries)
    if cls is ChainMap:
        return ChainMap(*contents)
    if cls is deque:
        return deque(contents, value.maxlen)
    if cls in SEQUENCES:
        return cls(contents)
    if not has_fields(cls):
        return value
    kind = record_class(cls)
    if kind.is_tuple:
        return tuple.__new__(cls, contents)
    record = copy(value) if kind.is_model else kind.allocate()
    kind.assign(record, kind.other_attributes(value) | dict(zip(kind.stored_names, contents, strict=True)))
    return record
