"""Fast paths for pickling and unpickling a record that has all of its fields, and no other attributes.

Pickle calls Python code for each record, and that code dominates the pause of a snapshot and the time of a start. This
module therefore examines each class once. A fast path either has exactly the result of `reduce_record` or
`_load_fields` in the module `pickles`, or leaves the record to them.
"""

from collections.abc import Callable
from inspect import getattr_static, isdatadescriptor
from typing import Any, Final, TypeAlias

import msgspec

from copycat.io.comparison import layout_of
from copycat.io.exact.objects import RecordClass

FIELDS_SET: Final = "__pydantic_fields_set__"

RecordState: TypeAlias = tuple[dict[str, Any], dict[str, Any] | None]
"""What a pickle holds of a record: its fields by their stored names, and its other attributes."""

StateReader: TypeAlias = Callable[[Any], RecordState | None]


class RecordLoader:
    """Creates and fills the unpickled records of one class."""

    def __init__(self, kind: RecordClass) -> None:
        self.allocate = kind.allocate
        self._is_model = kind.is_model
        self._names_and_keys = tuple(kind.stored_names.items())
        needs_reader = kind.cached_hash_names or kind.needs_hooks_for_hash or issubclass(kind.cls, msgspec.Struct)
        self._keys = None if needs_reader else tuple(kind.stored_names.values())
        # `setattr` is faster, but a class may be frozen, or validate assignments.
        self._set = setattr if kind.cls.__setattr__ is object.__setattr__ else object.__setattr__

    def fill(self, record: Any, fields: dict[str, Any], others: dict[str, Any] | None) -> bool:
        """Set a record's attributes and return True, or return False if it needs the general path."""
        if tuple(fields) != self._keys:
            return False
        set_attribute = self._set
        if not self._is_model:
            if others:
                return False
            for name, key in self._names_and_keys:
                set_attribute(record, name, fields[key])
            return True
        if others is None or tuple(others) != (FIELDS_SET,):
            return False
        set_attribute(record, FIELDS_SET, others[FIELDS_SET])
        attributes = record.__dict__
        for name, key in self._names_and_keys:
            attributes[name] = fields[key]
        return True


def make_state_reader(kind: RecordClass) -> StateReader | None:
    """Return a function that returns the state of a record, or None for a record that needs the general path.

    The result is None if all records of the class need that path.
    """
    cls = kind.cls
    has_other_slots = not kind.stored_names.keys() >= {*layout_of(cls)[0]}
    if kind.is_tuple or issubclass(cls, BaseException) or has_other_slots:
        return None
    if cls.__getattribute__ is not object.__getattribute__:
        return None
    names_and_keys = tuple(kind.stored_names.items())
    # A record's own keys may only be equal to the names, and pickle would store each of them again.
    blank_fields = dict.fromkeys(kind.stored_names.values())
    field_count = len(blank_fields)

    def read_slots(record: Any) -> RecordState | None:
        fields = {}
        try:
            for name, key in names_and_keys:
                fields[key] = getattr(record, name)
        except AttributeError:
            return None
        return fields, None

    def read_dict(record: Any) -> RecordState | None:
        attributes = record.__dict__
        fields = {**blank_fields, **attributes}
        return (fields, None) if len(attributes) == len(fields) == field_count else None

    def read_model(model: Any) -> RecordState | None:
        state = read_dict(model)
        if state is None or model.__pydantic_private__ or model.__pydantic_extra__ is not None:
            return None
        return state[0], {FIELDS_SET: model.__pydantic_fields_set__}

    if not cls.__dictoffset__:
        return None if hasattr(cls, "__getattr__") else read_slots  # which may supply a `__dict__`
    # The value of a field may differ from the entry of `__dict__` that has its stored name.
    if any(name != key or isdatadescriptor(getattr_static(cls, name, None)) for name, key in names_and_keys):
        return None
    return read_model if kind.is_model else read_dict
