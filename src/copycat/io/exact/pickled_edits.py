"""Finds the edits of pickled classes that have no schema, because pickle stores their attributes as they are.

A snapshot lists the attributes that each class gave a new object. If the class now gives it others, the loaded objects
show whether a `__setstate__` has made up for that.
"""

import enum
import inspect
from collections.abc import Collection, Hashable, Iterator
from functools import lru_cache
from types import FunctionType, MemberDescriptorType
from typing import Any

from copycat.io.comparison import attributes_of
from copycat.io.exact.objects import ABSENT, _assigned_names, has_fields, has_identity, record_class
from copycat.util.class_edits import Effect, Finding
from copycat.util.renames import declared_renames
from copycat.util.users_code import is_in_site_packages, is_users_module


@lru_cache(maxsize=1024)
def initialized_names(cls: type, machine: type | None = None) -> set[str]:
    """Return the attributes, other than fields, that each new object gets. With `machine`, omit libraries."""
    bases = [each for each in cls.__mro__ if machine is None or is_users_module(each.__module__, machine)]
    if cls not in bases or issubclass(cls, enum.Enum):
        return set()
    if has_fields(cls):
        return record_class(cls).derived_names
    constructors = (vars(each).get("__init__") for each in bases)
    return _assigned_names([each for each in constructors if type(each) is FunctionType])


def find_missing_attributes(
    cls: Any, gained: set[str], lost: set[str], objects: Collection[object], *, sets_state: bool
) -> Iterator[Finding]:
    """Yield a finding for each new attribute of a class that its loaded objects lack, unless a default suffices.

    UNREADABLE fails the restore, MISREAD refuses only a start, and INTENDED is only logged.

    Args:
        gained: The attributes that only the present class gives its objects.
        lost: The attributes that only the stored class gave them.
        sets_state: Whether the class has a `__setstate__` of its own.
    """
    renames = declared_renames(cls)
    fields = record_class(cls).stored_names if has_fields(cls) else {}
    for name in sorted(gained):
        held = next((each for each in map(attributes_of, objects) if name not in each), None)
        if name in fields:  # `attributes_of` would return the default of a field
            held = next((vars(each) for each in objects if name not in getattr(each, "__dict__", [name])), held)
        if held is None:
            continue
        default = getattr(cls, name, ABSENT)
        class_of_default: Any = type(default)
        lacks_default = default is ABSENT or isinstance(default, MemberDescriptorType)
        if hasattr(default, "__get__") and not lacks_default:  # a property computes it
            continue
        former_names = sorted(each for each in lost & held.keys() if renames.get(each, name) == name)
        # A default would hide the values of a renamed attribute. But one release may also remove an attribute and add
        # another, so a refusal needs a further sign.
        is_renamed = bool(former_names) and (name in renames.values() or name in fields or _is_required(cls, name))
        if lacks_default and not (sets_state or name in fields or is_in_site_packages(cls.__module__)):
            effect = Effect.UNREADABLE  # this also halts a follower, so it applies only where it did in release 0.13
        elif is_renamed or (not sets_state and (lacks_default or not isinstance(default, Hashable))):
            effect = Effect.MISREAD
        elif former_names or lacks_default or has_identity(class_of_default):
            effect = Effect.INTENDED
        else:
            continue
        text = f"the stored objects of {cls.__qualname__} lack the attribute {name!r}"
        yield Finding(effect=effect, text=f"{text}: {_advise(cls, name, former_names)}")


def _is_required(cls: type, name: str) -> bool:
    """Return whether each caller of the constructor must give an attribute a value, so that no default fits."""
    parameter = inspect.signature(cls.__init__).parameters.get(name.lstrip("_"))  # type: ignore[misc]  # of a class
    return parameter is not None and parameter.default is parameter.empty


def _advise(cls: type, name: str, former_names: list[str]) -> str:
    # The code is spelled out, because a `__setstate__` that only assigns the attribute would lose the stored data.
    method = "`def __setstate__(self, state): vars(self).update({})`"
    if has_fields(cls) and name not in record_class(cls).stored_names:  # records are loaded without `__setstate__`
        advice = "make it a field with a default, or a cached_property if it never changes"
        if former_names:
            return f"if it was called {' or '.join(map(repr, former_names))}, keep that name. If it is new, {advice}"
        return advice
    advice = "write " + method.format(f"{{{name!r}: ...}} | state")
    if not former_names:
        return f"{advice}, or `{name} = ...` in the class if that value is immutable"
    former = repr(former_names[0]) if len(former_names) == 1 else "its former name"
    rename = method.format(f"{{{name!r} if k == {former} else k: v for k, v in state.items()}}")
    return f"if it was called {' or '.join(map(repr, former_names))}, write {rename}. If it is new, {advice}"
