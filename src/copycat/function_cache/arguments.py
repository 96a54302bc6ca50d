"""Encodes the arguments of a cached function, so that two arguments have one encoding only if they are the same.

An encoding has two parts. The first goes into the key, and must never change, because stored results are found by it.
The second, the variant, has whatever the first part misses, such as the classes inside a registered type. It is empty
for most arguments.
"""

import dataclasses
from collections import defaultdict, deque
from collections.abc import Collection
from datetime import datetime, time, timezone
from enum import Enum, Flag
from typing import Any

from copycat.errors import SerializationError
from copycat.function_cache.names import find_definition, qualified_name
from copycat.io.comparison import attributes_of
from copycat.io.msgpack import NATIVELY_ENCODED_TYPES, SCALAR_OR_NONE_TYPES, unwrap_freezegun_class
from copycat.io.records import is_pydantic_class, is_record
from copycat.io.serializer import Serializer
from copycat.io.values import encode_plain

KnownClasses = dict[tuple[str, ...], tuple[type, bool]]
"""By name and fields: the class that a function's arguments have had, and whether its module has defined it."""


class ArgumentEncoder:
    """Encodes the arguments of one call.

    Attributes:
        doubt: Why the encodings may not identify the arguments, or "".
        needs_label: Whether other arguments have the same key and no variant, so that an unlabeled result is theirs.
    """

    def __init__(self, serializer: Serializer, known_classes: KnownClasses) -> None:
        self._serializer = serializer
        self._known_classes = known_classes
        self.doubt = ""
        self.needs_label = False

    def encode(self, value: Any) -> tuple[bytes, bytes]:
        """Return both parts of the encoding. Unlike a stored value, they name each class and sort each dict.

        Raises:
            SerializationError: If the value has no stable encoding.
        """
        cls = type(value)
        members: Any
        missed: object = None
        if cls in SCALAR_OR_NONE_TYPES or self._serializer.is_registered(cls):
            return self._encode_as_stored(value)
        if cls in (list, tuple, set, frozenset, dict):
            members = value.items() if cls is dict else value
        elif isinstance(value, type):
            members = [self.name_class(value)]
        elif isinstance(value, Enum):
            members = [value.name or value.value]  # a Flag may have no name
            is_listed = isinstance(value, Flag) or cls.__members__.get(value.name) is value
            missed = None if is_listed else [value.value]  # `_missing_` has created it
        elif cls is datetime:
            members = [value.isoformat(), zone := getattr(value.tzinfo, "key", None)]
            missed = value if value.fold or not (zone or _has_plain_offset(value)) else None
        elif (names := _field_names(cls)) is not None:
            members, missed = _split_record(value, names)
        else:
            return self._encode_as_stored(value)
        parts = []
        for member in members:
            try:
                parts.append(self.encode(member))
            except SerializationError:
                if not is_pydantic_class(cls) or member[0] == "__pydantic_private__":
                    raise
                # Only the model can encode a field such as a URL or a secret.
                is_stored = member[0] == "__pydantic_extra__" or member[0] in cls.model_fields
                parts.append((self._serializer.encode_state(value), self._describe(member, is_stored)))
        if cls in (set, frozenset, dict):
            parts.sort()
        variants = [variant for _, variant in parts]
        if missed:
            self.needs_label = True
            variants.append(self._describe(missed, False))
        key = encode_plain([self.name_class(cls), [key for key, _ in parts]])
        return key, encode_plain(variants) if any(variants) else b""

    def _encode_as_stored(self, value: Any) -> tuple[bytes, bytes]:
        key = self._serializer.encode_state(value)
        cls = type(value)
        if cls in SCALAR_OR_NONE_TYPES:
            return key, b""
        if isinstance(value, datetime | time) and (value.fold or not _has_plain_offset(value)):
            self.needs_label = True
        elif unwrap_freezegun_class(cls) in NATIVELY_ENCODED_TYPES:
            return key, b""
        return key, self._describe(value, False)

    def _describe(self, value: Any, is_model_field: bool) -> bytes:
        """Encode all that a function can observe of a value.

        Args:
            is_model_field: Whether the key contains the value as a model stores it, so that only classes are missing.
        """
        cls = type(value)
        if cls in SCALAR_OR_NONE_TYPES:
            return self._serializer.encode_state(value)
        members: list[Any] = []
        if isinstance(value, datetime | time):
            zone = value.tzinfo
            has_text = type(zone).__repr__ is not object.__repr__
            members = [value.isoformat(), value.fold, type(zone), repr(zone) if has_text else attributes_of(zone)]
        elif isinstance(value, type):
            members = [self.name_class(value)]
        elif isinstance(value, Enum):
            members = [value.name, value.value if type(value.value) in SCALAR_OR_NONE_TYPES else None]
        elif (items := _items_of(value)) is not None or is_record(cls):
            members = items or []
            if isinstance(value, deque | defaultdict):
                members.append(value.maxlen if isinstance(value, deque) else value.default_factory)
            if cls not in NATIVELY_ENCODED_TYPES:
                members += [attributes_of(value), getattr(value, "__pydantic_fields_set__", None)]
            if is_pydantic_class(cls):
                members.append(self._describe(value.__pydantic_private__, False))
                members.append(self._try_to_store(value, is_model_field))
                is_model_field = True
        else:
            members = [self._try_to_store(value, is_model_field)]
        parts = [self._describe(each, is_model_field) for each in members]
        return encode_plain([self.name_class(cls), sorted(parts) if cls in (set, frozenset, dict) else parts])

    def _try_to_store(self, value: object, is_model_field: bool) -> bytes:
        try:
            return self._serializer.encode_state(value)
        except SerializationError:
            if not is_model_field:
                self.doubt = f"an argument contains a {type(value).__qualname__}, which has no stable key"
            return b""

    def name_class(self, cls: type) -> str:
        """Return the name of a class, and note a doubt if another class has had that name."""
        name = qualified_name(cls)
        if cls not in NATIVELY_ENCODED_TYPES:
            signature = (name, *(_field_names(cls) or ()))
            known = self._known_classes.get(signature)
            if known is None or known[0] is not cls:
                is_defined = find_definition(cls.__module__, cls.__qualname__) is cls
                if known is None or (is_defined and known[1]):  # reloading a module defines its classes again
                    self._known_classes[signature] = cls, is_defined
                else:
                    self.doubt = f"two classes of its arguments are named {name}"
        return name


def _split_record(value: Any, names: Collection[str]) -> tuple[list[tuple[str, Any]], dict[str, Any]]:
    """Return the attributes of a record that belong to the key, and the remaining ones, such as those in slots."""
    cls = type(value)
    # `__post_init__` or a subclass may add attributes.
    added = {name for name in getattr(value, "__dict__", ()) if not hasattr(getattr(cls, name, None), "__get__")}
    keyed = {*names, *added} - {"__orig_class__"}
    members = [(name, getattr(value, name, None)) for name in sorted(keyed)]
    if is_pydantic_class(cls):
        return [*members, ("set", value.model_fields_set)], {}
    missed = {name: each for name, each in attributes_of(value).items() if name not in keyed}
    if not isinstance(value, tuple) and (items := _items_of(value)):
        missed[""] = items
    return members, missed


def _items_of(value: object) -> list[Any] | None:
    if isinstance(value, dict):
        return [*value.items()]
    return [*value] if isinstance(value, list | tuple | set | frozenset | deque) else None


def _has_plain_offset(moment: datetime | time) -> bool:
    """Return whether the ISO text of a time says all about its zone."""
    zone = moment.tzinfo
    if isinstance(zone, timezone):
        return zone.tzname(None) == timezone(zone.utcoffset(None)).tzname(None)
    return zone is None or type(zone).__name__ == "TzInfo"  # pydantic's fixed offset


def _field_names(cls: Any) -> Collection[str] | None:
    """Return the fields of a dataclass, attrs class, pydantic model, Struct or named tuple, or None for other types."""
    if fields := (dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else getattr(cls, "__attrs_attrs__", None)):
        return [field.name for field in fields]
    if hasattr(cls, "__pydantic_fields_set__"):
        return [*cls.model_fields, "__pydantic_extra__", "__pydantic_private__"]
    return getattr(cls, "_fields" if issubclass(cls, tuple) else "__struct_fields__", None)
