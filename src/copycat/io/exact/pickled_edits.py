"""Finds the edits of pickled classes that have no schema, because pickle stores their attributes as they are.

A snapshot lists the attributes that each class gave a new object. If the class now gives it others, the loaded objects
show whether a `__setstate__` has made up for that. It also lists the optional attributes, which an object has only once
a command assigns them. Their absence proves nothing, unless the object holds an attribute that the class has lost.

A rename looks like the removal of one attribute and the addition of another, and a program may read a new attribute
with `getattr`. Release 0.13 runs such programs, so most findings are only reported. The objects keep all stored values.
"""

import dis
import enum
import inspect
import re
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from contextlib import suppress
from copy import deepcopy
from functools import lru_cache, partial
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Any, Final

from copycat.io.comparison import attributes_of
from copycat.io.exact.edit_finder import describe_loss
from copycat.io.exact.objects import ABSENT, _assigned_names, has_default_value, has_fields, has_identity, record_class
from copycat.util.class_edits import Effect, Finding
from copycat.util.renames import declared_renames
from copycat.util.users_code import is_in_site_packages, is_users_module

CONVERSION_ADVICE: Final = (
    "keep the former class, and convert its objects to another class in the upgrade to a new version"
)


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


def defaulted_names(cls: type) -> set[str]:
    """Return the attributes that the constructor of a plain class assigns, and that also have a default in its body."""
    defaults = {name: inspect.getattr_static(cls, name, ABSENT) for name in initialized_names(cls)}
    return {name for name, each in defaults.items() if each is not ABSENT and not hasattr(type(each), "__get__")}


def private_defaults(cls: type) -> dict[str, Callable[[], object]]:
    """Return a factory for each private attribute of a pydantic model that has a default."""
    factories = {}
    for name, each in _private_attributes(cls).items():
        if each.default_factory is not None:
            factories[name] = each.default_factory
        elif has_default_value(each):
            factories[name] = partial(deepcopy, each.default)
    return factories


def _private_attributes(cls: Any) -> dict[str, Any]:
    return cls.__private_attributes__ if has_fields(cls) and record_class(cls).is_model else {}


def _members_of(cls: type, machine: type) -> list[tuple[str, Any]]:
    bases = [each for each in cls.__mro__ if is_users_module(each.__module__, machine)]
    return [member for base in bases for member in vars(base).items()]


def _methods_of(cls: type, machine: type) -> list[FunctionType]:
    # Python adds a function that computes the annotations, and so mentions each annotated name.
    members = [member for name, member in _members_of(cls, machine) if not name.startswith("__annotate")]
    # Properties, commands, queries and decorators each hide the function that the user has written.
    members += [accessor for member in members if type(member) is property for accessor in (member.fget, member.fset)]
    members += [inspect.getattr_static(member, "function", None) for member in members]
    members += [inspect.unwrap(member) for member in members if type(member) is FunctionType]
    return [member for member in members if type(member) is FunctionType]


def find_unused_attributes(machine: Any, undeclared: set[str], recorded: list[str] | None) -> Iterator[Finding]:
    """Yield a finding for each stored attribute that commands have added, and that the state machine no longer uses.

    Args:
        recorded: The `optional_names` of the stored class. A snapshot of release 0.13 lacks them, and proves no edit.
    """
    cls: Any = type(machine)
    known = set(vars(machine) if recorded is None else recorded)
    used, assigned = _names_in_methods(cls)
    # A new value in the body of the class is a constant, unless some code assigns it, as in `self.amount += 1`.
    gained = sorted((optional_names(cls, cls) & assigned) - known - undeclared)
    # An attribute is lost if no method mentions it, the class body lacks it, and no rename declares it.
    lost = sorted((undeclared & known).difference(used, dir(cls), declared_renames(cls)))
    for name in lost if gained or recorded else ():
        text = describe_loss(cls.__name__, "attribute", name, lost, gained)
        if not gained:
            text += ". For a rename, write the new name instead of None"
        elif not all(hasattr(machine, each) for each in gained):
            text += ". The new name needs a default in the body of the class"
        if gained:
            text += ". If a snapshot already holds both names, merge their values in a command instead"
        yield Finding(effect=Effect.SUSPECTED if gained and recorded else Effect.INTENDED, text=text)


def _names_in_methods(machine: type) -> tuple[set[str], set[str]]:
    """Return the names that a state machine's methods and their helpers mention, and the attributes they assign."""
    functions = _methods_of(machine, machine)
    for method in [*functions]:
        globals_read = map(method.__globals__.get, method.__code__.co_names)
        functions += [each for each in globals_read if type(each) is FunctionType]
    used = set[str]()
    assigned = set[str]()
    for code in (each.__code__ for each in functions):
        used.update(code.co_names)
        used.update(each for each in code.co_consts if type(each) is str)  # as in `getattr(self, "cents")`
        assigned.update(each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR")
    return used, assigned


def check_new_attributes(
    cls: Any,
    gained: set[str],
    optional: set[str],
    lost: set[str],
    objects: Collection[object],
    *,
    machine: type,
    sets_state: bool,
    was_record: bool,
    requires_fields: bool,
) -> Iterator[Finding]:
    """Yield a finding for each new attribute that the loaded objects lack, and give each a copy of a mutable default.

    UNREADABLE fails the restore, MISREAD refuses only a start, SUSPECTED shows in the status, and INTENDED is logged.

    Args:
        gained: The attributes that only the present class gives its objects.
        optional: The `optional_names` that only the present class has.
        lost: The attributes that only the stored class gave them.
        machine: The class of the state machine.
        sets_state: Whether the class has a `__setstate__` of its own.
        was_record: Whether the stored class had fields.
        requires_fields: Whether a missing field refuses the start. A snapshot that release 0.14 opens must still open.
    """
    renames = declared_renames(cls)
    fields = record_class(cls).stored_names if has_fields(cls) else {}
    for name in sorted(gained | optional):
        default: Any = getattr(cls, name, ABSENT)
        is_slot = isinstance(default, MemberDescriptorType)
        # `attributes_of` would return the default of a field.
        get_attributes = vars if name in fields and cls.__dictoffset__ and not is_slot else attributes_of
        lacking = [each for each in objects if name not in get_attributes(each)]
        is_property = hasattr(default, "__get__") and not is_slot
        if not lacking or is_property:
            continue
        held = set[str]().union(*(lost.intersection(get_attributes(each)) for each in lacking))
        former_names = sorted(each for each in held if renames.get(each, name) == name)
        if name not in gained and not former_names:
            continue
        is_private = name in _private_attributes(cls)  # then `default` is pydantic's declaration, and not a value
        if is_private:
            factory = private_defaults(cls).get(name)
            is_copied = factory is not None and _assign_defaults(lacking, name, factory)
            lacks_default = not is_copied
        else:
            is_mutable = name in gained and not isinstance(default, Hashable)
            is_copied = is_mutable and _assign_defaults(lacking, name, partial(deepcopy, default))
            lacks_default = name in gained and (default is ABSENT or is_slot)
        lacks_value = lacks_default and not sets_state
        breaks_rule_for_fields = was_record and name in fields and (former_names or lacks_value)
        hides_renamed_values = former_names and name in renames.values()
        is_required = requires_fields or name not in fields
        will_raise = lacks_value and is_required and not _may_expect_absence(cls, machine, name)
        advice = _advise(cls, name, former_names, is_copied=is_copied)
        if lacks_value and name not in fields and not is_private and not is_in_site_packages(cls.__module__):
            effect = Effect.UNREADABLE  # this also halts a follower, so it applies only where it did in release 0.13
        elif will_raise or breaks_rule_for_fields or hides_renamed_values:
            effect = Effect.MISREAD
        elif former_names or lacks_default:
            effect = Effect.SUSPECTED
        elif is_private:  # pydantic gives each new model its own default too, so there is nothing to report
            continue
        elif is_copied:
            effect = Effect.INTENDED
            advice = "each gets its own copy of the default in the body of the class"
        elif has_identity(default.__class__):  # it may be a marker, which a copy would not equal
            effect = Effect.SUSPECTED
        else:
            continue
        if name in fields and not (was_record or sets_state) and effect is Effect.SUSPECTED:
            advice += ". If a snapshot of this release already holds them, assign the field in a command instead"
        text = f"the stored objects of {cls.__qualname__} lack the attribute {name!r}: {advice}"
        yield Finding(effect=effect, text=text)


def _may_expect_absence(cls: type, machine: type, name: str) -> bool:
    """Return whether the code may handle objects that lack an attribute, as `getattr(self, "note", "")` does."""
    codes = [each.__code__ for each in (*_methods_of(cls, machine), *_methods_of(machine, machine))]
    for code in codes:
        if name in code.co_consts or "AttributeError" in code.co_names:
            return True
        codes += [each for each in code.co_consts if isinstance(each, CodeType)]  # lambdas and comprehensions
    return "__getattr__" in dict(_members_of(cls, machine))


def _assign_defaults(objects: list[Any], name: str, factory: Callable[[], object]) -> bool:
    """Set the attribute `name` of each object to a new result of `factory`. Return False if that fails.

    With `tags = []`, the objects would otherwise share the list in the class, which no snapshot holds.
    """
    with suppress(Exception):  # users' factories and `__deepcopy__` may raise anything
        for each in objects:
            if has_fields(each.__class__):
                record_class(each.__class__).assign(each, {name: factory()})
            else:
                object.__setattr__(each, name, factory())
        return True
    return False


def _advise(cls: type, name: str, former_names: list[str], *, is_copied: bool) -> str:
    if has_fields(cls) and name not in record_class(cls).stored_names:  # records are loaded without `__setstate__`
        advice = "make it a field with a default, or a cached_property if it never changes"
        if former_names:
            return f"if it was called {' or '.join(map(repr, former_names))}, keep that name. If it is new, {advice}"
        return advice
    advice = _advise_setstate(cls, f"{{{name!r}: ...}} | state")
    if not former_names:
        return advice if _has_slots(cls) else f"{advice}, or `{name} = ...` in the class if that value is immutable"
    former = repr(former_names[0]) if len(former_names) == 1 else "its former name"
    rename = _advise_rename(cls, former, name, is_copied=is_copied)
    if name in declared_renames(cls).values():
        return f"__renamed__ does not apply to them, so {rename}"
    return f"if it was called {' or '.join(map(repr, former_names))}, {rename}. If it is new, {advice}"


def advise_on_failed_load(error: Exception, classes: Iterable[type], former_plain_classes: Iterable[type]) -> str:
    """Say what to do about an error of the unpickler, which has found `classes` so far."""
    for cls in filter(_has_slots, classes):
        if match := re.search(rf"\b{re.escape(cls.__name__)}' object has no attribute '(\w+)'", str(error)):
            if match[1] == "__dict__":
                return f"{cls.__name__} was stored without slots: remove them, or {_advise_setstate(cls, 'state')}"
            rename = _advise_rename(cls, repr(match[1]), "its new name")
            return f"put {match[1]!r} back into the slots of {cls.__name__}. To rename it, {rename}"
    advice = "use the versions of its classes that have stored it, or correct their __reduce__"
    for cls in former_plain_classes:
        advice += f". {cls.__name__} was stored as a plain class: {advise_on_other_kind(cls)}"
    return advice


def advise_on_other_kind(cls: type) -> str:
    """Say how a plain class can become `cls`. A dataclass reads its objects, and then stores them as records."""
    if not has_fields(cls) or record_class(cls).is_tuple:
        return CONVERSION_ADVICE
    return (
        "first make it a @dataclass without options or __setstate__, and change it again once all members have taken "
        "a snapshot: call a command of the class, and then shut each member down gracefully"
    )


def _advise_rename(cls: type, former: str, name: str, *, is_copied: bool = False) -> str:
    # After a start that was only warned, an object may have a value under each name. Neither may replace the other.
    is_unused = f"{name!r} not in state"
    items = "state.items()"
    if is_copied:  # the former value comes first in `state`, and must replace an unchanged copy of the default
        is_unused = f"state.get({name!r}, self.{name}) == self.{name}"
        items = f"reversed({items})"
    return _advise_setstate(cls, f"{{{name!r} if k == {former} and {is_unused} else k: v for k, v in {items}}}")


def _advise_setstate(cls: Any, attributes: str) -> str:
    """Return the advice to write a `__setstate__`.

    Args:
        attributes: A Python expression that computes the attributes of the object from the dict `state`.
    """
    # The code is spelled out, because a `__setstate__` that only assigns the attribute would lose the stored data.
    if not _has_slots(cls):
        return f"write `def __setstate__(self, state): vars(self).update({attributes})`"
    if cls.__getstate__ is not object.__getstate__:  # the form of its state is unknown
        return CONVERSION_ADVICE
    # Pickle stores an object with slots as a pair: its `__dict__` or None, and its slots.
    merge = "state = (state[0] or {}) | state[1] if isinstance(state, tuple) else state"
    assign = f"[object.__setattr__(self, *item) for item in ({attributes}).items()]"
    return f"write `def __setstate__(self, state): {merge}; {assign}`"


def _has_slots(cls: type) -> bool:
    members = (each for base in cls.__mro__ if "__slots__" in vars(base) for each in vars(base).values())
    return any(isinstance(each, MemberDescriptorType) for each in members)
