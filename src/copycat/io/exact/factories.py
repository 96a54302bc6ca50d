"""Decides, without a call, whether a member may try out a user's default factory.

A factory may draw a number from a database, or wait for the very member that is starting. The check of an edited class
therefore calls only factories that build a value from literals, constants and classes of data.
"""

import builtins
import copy
import dataclasses
import dis
from datetime import tzinfo
from enum import Enum
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, get_origin

from copycat.io.exact.objects import MAPPINGS, SEQUENCES
from copycat.io.exact.shapes import STANDARD_CLASSES
from copycat.io.msgpack import EXTENSION_ENCODERS, SCALAR_OR_NONE_TYPES
from copycat.io.records import default_factory_of, field_names, is_record
from copycat.util.users_code import with_lazy_imports_resolved

_DATA_CLASSES: Final = frozenset(
    {*STANDARD_CLASSES.values(), *SCALAR_OR_NONE_TYPES, *EXTENSION_ENCODERS, *MAPPINGS, *SEQUENCES, bytearray, range}
)
_HARMLESS: Final = (copy.copy, copy.deepcopy, dataclasses.replace, enumerate, len, max, min, sorted, zip)
_READING_ATTRIBUTES: Final = frozenset(
    {"copy", "fromisoformat", "fromkeys", "items", "keys", "model_copy", "name", "replace", "split", "value", "values"}
)
_OUTER_CHANGES: Final = frozenset({"IMPORT_NAME", "STORE_DEREF", "STORE_GLOBAL", "STORE_SUBSCR"})
_UNKNOWN: Final = object()


def has_no_effect(factory: object) -> bool:
    """Return whether a call of `factory` changes nothing. Its results may still differ."""
    if isinstance(factory, FunctionType) and factory.__code__.co_argcount > len(factory.__defaults__ or ()):
        return True  # it needs the record, as attrs and pydantic allow, so the check cannot call it
    return _is_harmless(factory, set())


def _is_harmless(value: Any, seen: set[int]) -> bool:
    if id(value) in seen or type(value) in _DATA_CLASSES or isinstance(value, Enum | tzinfo):
        return True
    seen.add(id(value))
    parts: list[object]
    cls: Any = get_origin(value) or value
    if isinstance(value, partial):
        parts = [value.func, *value.args, *value.keywords.values()]
    elif isinstance(value, MethodType):
        parts = [value.__func__, value.__self__]
    elif isinstance(value, type) or isinstance(get_origin(value), type):
        if cls in _DATA_CLASSES or issubclass(cls, Enum | tuple | tzinfo):
            return True
        if is_record(cls):  # members run its hooks whenever they read such a record
            parts = [default_factory_of(cls, name) for name in field_names(cls)]
        elif cls.__init__ is not object.__init__:
            parts = [cls.__init__]
        else:
            return cls.__new__ is object.__new__
    elif any(value is each for each in _HARMLESS) or is_record(type(value)):
        return True
    elif isinstance(value, FunctionType):
        parts = [*(value.__defaults__ or ()), *(each.cell_contents for each in value.__closure__ or ())]
        if not _collect_globals(value.__code__, vars(builtins) | with_lazy_imports_resolved(value.__globals__), parts):
            return False
    else:
        return getattr(value, "__name__", "") == "copy" and type(getattr(value, "__self__", value)) in _DATA_CLASSES
    return all(_is_harmless(each, seen) for each in parts)


def _collect_globals(code: CodeType, scope: dict[str, Any], used: list[object]) -> bool:
    """Add what `code` refers to by name to `used`. Return False if it may change something that exists already."""
    for step in dis.get_instructions(code):
        name = step.argval
        if step.opname in _OUTER_CHANGES or (step.opname == "STORE_ATTR" and code.co_name != "__init__"):
            return False
        if step.opname == "LOAD_GLOBAL":
            used.append(scope.get(name, _UNKNOWN))
        elif step.opname == "LOAD_ATTR":
            owner = used[-1] if used else None
            if isinstance(owner, ModuleType) or (isinstance(owner, type) and name not in _READING_ATTRIBUTES):
                used[-1] = getattr(owner, name, _UNKNOWN)
            elif name not in _READING_ATTRIBUTES:
                return False
    return all(_collect_globals(each, scope, used) for each in code.co_consts if isinstance(each, CodeType))
