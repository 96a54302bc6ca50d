"""Finds the values in the body of a state machine's class of which each resource needs its own copy."""

from contextlib import suppress
from copy import deepcopy
from dataclasses import MISSING, Field, fields
from enum import Enum
from functools import lru_cache
from numbers import Number
from types import BuiltinFunctionType, EllipsisType, ModuleType, NoneType
from typing import Any, ClassVar, Final, get_origin, get_type_hints

from msgspec import Struct

from copycat.util.typedefs import TypeHint

_CLASSES_WITHOUT_STATE: Final = (
    *(NoneType, EllipsisType, str, bytes, Number, range, Enum),
    *(type, ModuleType, BuiltinFunctionType),
)
_PACKAGES_WITHOUT_STATE: Final = {
    *("datetime", "zoneinfo", "pytz", "dateutil", "uuid", "pathlib", "ipaddress", "re", "struct"),
    *("abc", "typing", "types", "functools", "operator", "dataclasses", "attr", "pydantic", "copycat"),
    *("thread", "structlog", "loguru"),
}


def is_constant(hint: TypeHint) -> bool:
    """Return whether an annotation in the body of a class declares a constant."""
    return (get_origin(hint) or hint) is ClassVar


@lru_cache(maxsize=1024)
def annotated_defaults(cls: Any) -> dict[str, Any]:
    """Return the values of the annotated attributes in the bodies of a class and its bases, except for constants."""
    values = {name: each for base in reversed(cls.__mro__) for name, each in vars(base).items()}
    values.pop("__renamed__", None)
    with suppress(NameError, TypeError, AttributeError, SyntaxError):  # the registration of the class reports it
        return {
            name: values[name] for name, hint in get_type_hints(cls).items() if name in values and not is_constant(hint)
        }
    return {}


def can_change(value: Any) -> bool:
    """Return whether a value may hold mutable state.

    A hashable value may be mutable too, because objects of plain classes are hashed by identity.
    """
    cls: Any = type(value)
    if cls.__hash__ is None or cls.__name__ == "rruleset":  # the other objects of dateutil are constants
        return True
    if cls is object or issubclass(cls, _CLASSES_WITHOUT_STATE) or hasattr(cls, "__get__"):
        return False
    if any(each.__module__ == "logging" for each in cls.__mro__):
        return False
    if issubclass(cls, tuple | frozenset):
        return any(map(can_change, value))
    if getattr(getattr(cls, "__dataclass_params__", None), "frozen", False):
        with suppress(RecursionError):
            return any(can_change(getattr(value, each.name, None)) for each in fields(cls))
    return str(cls.__module__).partition(".")[0].lstrip("_") not in _PACKAGES_WITHOUT_STATE


def needs_copy(machine: Any, default: Any, ignored: tuple[type, ...]) -> bool:
    """Return whether each resource needs its own copy of a default.

    Without `pickle=True`, only unhashable defaults are copied, as in release 0.12.
    """
    if default.__class__.__hash__ is None:
        return True
    return machine._pickles and not isinstance(default, ignored) and can_change(default)


def copy_mutable_defaults(machine: Any, ignored: tuple[type, ...]) -> None:
    """Give a new state machine its own copy of each default such as `items: dict[str, int] = {}`."""
    copies: dict[int, Any] = {}
    for name, value in annotated_defaults(machine.__class__).items():
        # A name in capitals may be meant as a constant, whose edits a stored copy would hide. It is refused instead.
        if needs_copy(machine, value, ignored) and not name.isupper() and not isinstance(value, ignored):
            with suppress(TypeError):  # the registration refuses the shared value, unless `__init__` replaces it
                vars(machine)[name] = _copy_default(value, copies)


def fill_fields(machine: Any) -> None:
    """Assign each attribute that is still a `dataclasses.field`, because the class is not a dataclass."""
    for name, value in annotated_defaults(machine.__class__).items():
        if isinstance(value, Field) and name not in vars(machine):
            if value.default_factory is not MISSING:
                vars(machine)[name] = value.default_factory()
            elif value.default is not MISSING:
                vars(machine)[name] = _copy_default(value.default, {})


def _copy_default(value: Any, copies: dict[int, Any]) -> Any:
    """Return a deep copy. `deepcopy` alone would apply the `__post_init__` of each Struct a second time."""
    trial: dict[int, Any] = {}
    deepcopy(value, trial)
    for each in trial.get(id(trial), ()):  # `deepcopy` lists the originals there, innermost first
        if isinstance(each, Struct) and id(each) not in copies:
            own = copies[id(each)] = each.__copy__()  # type: ignore[attr-defined]  # not in the stubs
            for name in each.__struct_fields__:
                getattr(type(each), name).__set__(own, deepcopy(getattr(each, name), copies))
            if hasattr(each, "__dict__"):
                vars(own).update(deepcopy(vars(each), copies))
    return deepcopy(value, copies)
