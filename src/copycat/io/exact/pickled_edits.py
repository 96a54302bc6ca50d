"""Finds the edits of pickled classes that have no schema, because pickle stores their attributes as they are.

A snapshot lists the attributes that each class gave a new object. If the class now gives it others, the loaded objects
show whether a `__setstate__` has made up for that. It also lists the optional attributes, which an object has only once
a command assigns them. Their absence proves nothing, unless the object holds an attribute that the class has lost.
"""

import dis
import enum
import inspect
import re
from collections.abc import Collection, Hashable, Iterable, Iterator
from functools import lru_cache
from types import FunctionType, MemberDescriptorType
from typing import Any

from copycat.io.comparison import attributes_of
from copycat.io.exact.edit_finder import describe_loss
from copycat.io.exact.objects import ABSENT, _assigned_names, has_fields, has_identity, record_class
from copycat.util.class_edits import Effect, Finding
from copycat.util.renames import declared_renames
from copycat.util.users_code import is_in_site_packages, is_users_module


@lru_cache(maxsize=1024)
def initialized_names(cls: type, machine: type | None = None) -> set[str]:
    """Return the attributes that the constructor of `cls` assigns, apart from its declared fields.

    If the state machine class `machine` is given, only classes from the user's own modules are inspected.
    """
    bases = [each for each in cls.__mro__ if machine is None or is_users_module(each.__module__, machine)]
    if cls not in bases or issubclass(cls, enum.Enum):
        return set()
    if has_fields(cls):
        return record_class(cls).derived_names
    constructors = (vars(each).get("__init__") for each in bases)
    return _assigned_names([each for each in constructors if type(each) is FunctionType])


@lru_cache(maxsize=1024)
def optional_names(cls: type, machine: type) -> set[str]:
    """Return the attributes that have a default in the body of a user's plain class, or that its methods assign."""
    if has_fields(cls) or issubclass(cls, enum.Enum):
        return set()
    values = {name for name, each in _members_of(cls, machine) if not hasattr(type(each), "__get__")}
    defaults = {name for name in values if not (name.isupper() or name.startswith("__"))}
    return defaults | _assigned_names(_methods_of(cls, machine))


def _members_of(cls: type, machine: type) -> list[tuple[str, Any]]:
    return [each for base in cls.__mro__ if is_users_module(base.__module__, machine) for each in vars(base).items()]


def _methods_of(cls: type, machine: type) -> list[FunctionType]:
    members = [each for _, each in _members_of(cls, machine)]
    members += [accessor for each in members if type(each) is property for accessor in (each.fget, each.fset)]
    members += [inspect.getattr_static(each, "function", None) for each in members]  # of commands and queries
    members += [inspect.unwrap(each) for each in members if type(each) is FunctionType]
    return [each for each in members if type(each) is FunctionType]


def find_unused_attributes(machine: Any, undeclared: set[str], recorded: list[str] | None) -> Iterator[Finding]:
    """Yield a finding for each stored attribute that commands have added, and that the state machine no longer uses.

    Args:
        recorded: The `optional_names` of the stored class. A snapshot of release 0.13 lacks them, and proves no edit.
    """
    cls: Any = type(machine)
    known = set(vars(machine) if recorded is None else recorded)
    methods = _methods_of(cls, cls)
    globals_read = [each.__globals__.get(name) for each in methods for name in each.__code__.co_names]
    codes = [each.__code__ for each in (*methods, *globals_read) if type(each) is FunctionType]
    used = {name for code in codes for name in (*code.co_names, *code.co_consts) if type(name) is str}
    # A new value in the body of the class is a constant, unless some code assigns it, as in `self.amount += 1`.
    assigned = {step.argval for code in codes for step in dis.get_instructions(code) if step.opname == "STORE_ATTR"}
    gained = sorted((optional_names(cls, cls) & assigned) - known - undeclared)
    lost = sorted((undeclared & known).difference(used, dir(cls), declared_renames(cls)))
    for name in lost if gained or recorded else ():
        text = describe_loss(cls.__name__, "attribute", name, lost, gained)
        if not gained:
            text += ". For a rename, write the new name instead of None"
        elif not all(hasattr(machine, each) for each in gained):
            text += ". The new name needs a default in the body of the class"
        yield Finding(effect=Effect.MISREAD if gained and recorded else Effect.INTENDED, text=text)


def find_missing_attributes(
    cls: Any, gained: set[str], optional: set[str], lost: set[str], objects: Collection[object], *, sets_state: bool
) -> Iterator[Finding]:
    """Yield a finding for each new attribute of a class that its loaded objects lack, unless a default suffices.

    UNREADABLE fails the restore, MISREAD refuses only a start, and INTENDED is only logged.

    Args:
        gained: The attributes that only the present class gives its objects.
        optional: The `optional_names` that only the present class has.
        lost: The attributes that only the stored class gave them.
        sets_state: Whether the class has a `__setstate__` of its own.
    """
    renames = declared_renames(cls)
    fields = record_class(cls).stored_names if has_fields(cls) else {}
    for name in sorted(gained | optional):
        default = getattr(cls, name, ABSENT)
        # `attributes_of` would return the default of a field.
        is_field_in_dict = name in fields and cls.__dictoffset__ and not isinstance(default, MemberDescriptorType)
        tables = (vars(each) if is_field_in_dict else attributes_of(each) for each in objects)
        held = max((each for each in tables if name not in each), key=lambda e: len(lost & e.keys()), default=None)
        if held is None:
            continue
        class_of_default: Any = type(default)
        lacks_default = default is ABSENT or isinstance(default, MemberDescriptorType)
        if hasattr(default, "__get__") and not lacks_default:  # a property computes it
            continue
        former_names = sorted(each for each in lost & held.keys() if renames.get(each, name) == name)
        # A default would hide the values of a renamed attribute. But one release may also remove an attribute and add
        # another, so a refusal needs a further sign.
        is_renamed = bool(former_names) and (name in renames.values() or name in fields or _is_required(cls, name))
        if name not in gained and not is_renamed:
            if not former_names:
                continue
            effect = Effect.INTENDED
        elif (
            lacks_default
            and name in gained
            and not (sets_state or name in fields or is_in_site_packages(cls.__module__))
        ):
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
    if has_fields(cls) and name not in record_class(cls).stored_names:  # records are loaded without `__setstate__`
        advice = "make it a field with a default, or a cached_property if it never changes"
        if former_names:
            return f"if it was called {' or '.join(map(repr, former_names))}, keep that name. If it is new, {advice}"
        return advice
    advice = _advise_setstate(cls, f"{{{name!r}: ...}} | state")
    if not former_names:
        return advice if _has_slots(cls) else f"{advice}, or `{name} = ...` in the class if that value is immutable"
    former = repr(former_names[0]) if len(former_names) == 1 else "its former name"
    rename = _advise_rename(cls, former, name)
    if name in declared_renames(cls).values():
        return f"__renamed__ does not apply to them, so {rename}"
    return f"if it was called {' or '.join(map(repr, former_names))}, {rename}. If it is new, {advice}"


def advise_on_failed_load(error: Exception, classes: Iterable[type]) -> str:
    """Say what to do about an error of the unpickler, which has found `classes` so far."""
    for cls in filter(_has_slots, classes):
        if match := re.search(rf"\b{re.escape(cls.__name__)}' object has no attribute '(\w+)'", str(error)):
            if match[1] == "__dict__":
                return f"{cls.__name__} was stored without slots: remove them, or {_advise_setstate(cls, 'state')}"
            rename = _advise_rename(cls, repr(match[1]), "its new name")
            return f"put {match[1]!r} back into the slots of {cls.__name__}. To rename it, {rename}"
    return "use the versions of its classes that have stored it, or correct their __reduce__"


def _advise_rename(cls: type, former: str, name: str) -> str:
    return _advise_setstate(cls, f"{{{name!r} if k == {former} else k: v for k, v in state.items()}}")


def _advise_setstate(cls: Any, attributes: str) -> str:
    """Advise a method that assigns `attributes`: the source of a dict, in which `state` has the stored attributes."""
    # The code is spelled out, because a `__setstate__` that only assigns the attribute would lose the stored data.
    if not _has_slots(cls):
        return f"write `def __setstate__(self, state): vars(self).update({attributes})`"
    if cls.__getstate__ is not object.__getstate__:  # the form of its state is unknown
        return "keep the former class, and convert its objects to another class in the upgrade to a new version"
    # Pickle stores an object with slots as a pair: its `__dict__` or None, and its slots.
    merge = "state = (state[0] or {}) | state[1] if isinstance(state, tuple) else state"
    assign = f"[object.__setattr__(self, *item) for item in ({attributes}).items()]"
    return f"write `def __setstate__(self, state): {merge}; {assign}`"


def _has_slots(cls: type) -> bool:
    members = (each for base in cls.__mro__ if "__slots__" in vars(base) for each in vars(base).values())
    return any(isinstance(each, MemberDescriptorType) for each in members)
