"""Tells the members which fields of a call's pydantic models were set, so that `exclude_unset` works in the method.

`UserUpdate(name="Ada")` is sent as {"name": "Ada"}, and not as {"name": "Ada", "email": None}. The leader then
supplies the defaults, which costs time. Other arguments than such partial updates are therefore sent in that way only
to a method that uses `exclude_unset` or `model_fields_set`.
"""

from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from copycat.io.comparison import Mismatch, differences, first_difference
from copycat.io.exact.objects import has_fields, record_class
from copycat.io.records import is_pydantic_class, pydantic_fields
from copycat.util.users_code import is_users_module, with_lazy_imports_resolved

_NAMES_OF_FIELDS_SET: Final = frozenset(
    {"exclude_unset", "model_fields_set", "__fields_set__", "__pydantic_fields_set__"}
)
_MODULES_OF_WRAPPERS: Final = ("functools", "copycat.resource.methods")  # a command may call another one


def is_partial_update(cls: Any) -> bool:
    """Return whether `cls` is a pydantic model that has no required field."""
    return is_pydantic_class(cls) and not any(each.is_required() for each in cls.model_fields.values())


def has_same_fields_set(value: Any, copy: Any) -> bool:
    """Return whether the models in `copy` have the same fields set as those in `value`."""
    return all(each.change is not Mismatch.FIELDS_SET for each in differences(value, copy))


def reads_fields_set(function: object, machine: type, models: Iterable[type]) -> bool:
    """Return whether `function`, a method of `machine`, or its helpers use `exclude_unset` or `model_fields_set`.

    Args:
        models: The classes of the method's arguments, whose own methods it may call.
    """

    def is_searched(namespace: Mapping[str, Any], key: str) -> bool:
        return type(module := namespace.get(key)) is str and is_users_module(module, machine)

    def bodies_of(cls: type) -> list[Mapping[str, Any]]:
        return [vars(base) for base in cls.__mro__ if is_searched(vars(base), "__module__")]

    members = [body for cls in (machine, *models) for body in bodies_of(cls)]
    seen = set[int]()
    left: list[Any] = [function]
    for each in left:  # the list grows during the iteration, and keeps the ids in use
        if id(each) in seen:
            continue
        seen.add(id(each))
        kind = type(each)  # `isinstance` would run the code of a proxy
        if kind is FunctionType:
            if is_searched(each.__globals__, "__name__"):
                names = {*_names_in(each.__code__)}
                if names & _NAMES_OF_FIELDS_SET:
                    return True
                left += _values_named([each.__globals__, *members], names)
            left.append(vars(each).get("__wrapped__"))
        elif issubclass(kind, type):
            left += [member for body in bodies_of(each) for member in body.values()]
        elif kind is property:
            left.append(each.fget)
        elif kind in (classmethod, staticmethod):
            left.append(each.__func__)
        elif vars(kind).get("__module__") in _MODULES_OF_WRAPPERS:
            left += [getattr(each, name, None) for name in ("function", "func", "__wrapped__")]
    return False


def _names_in(code: CodeType) -> Iterator[object]:
    """Yield the globals, attributes, keywords and string constants of a function, and of the functions in it."""
    yield from code.co_names
    for each in code.co_consts:
        if type(each) is CodeType:
            yield from _names_in(each)
        else:  # the compiler stores the keywords of each call as a constant tuple
            yield from each if type(each) is tuple else [each]


def _values_named(namespaces: Iterable[Mapping[Any, Any]], names: set[Any]) -> list[Any]:
    """Return the values that `names` can refer to, directly or as attributes of modules."""
    found: list[Any] = []
    left = [*namespaces]
    for namespace in left:  # the list grows during the iteration
        values = with_lazy_imports_resolved({name: namespace[name] for name in names if name in namespace}).values()
        found += values
        modules = [vars(each) for each in values if type(each) is ModuleType]
        left += [each for each in modules if not any(each is known for known in left)]
    return found


def remove_constant_defaults(model: Any, form: dict[str, Any]) -> None:
    """Remove a model's unset fields from `form`, its encoded dict, if the members can restore them from defaults."""
    for name, field in type(model).model_fields.items():
        if name not in model.model_fields_set and _has_constant_default(field) and not _is_changed(model, name, field):
            form.pop(record_class(type(model)).stored_names[name], None)


def _is_changed(model: Any, name: str, field: Any) -> bool:
    """Return whether an unset field differs from its default, as it does after `user.tags.append("new")`."""
    if field.validate_default or model.model_config.get("validate_default"):
        return False  # the default is not the value; the caller of `remove_constant_defaults` compares the models
    default = field.get_default(call_default_factory=True)
    return first_difference(getattr(model, name), default, ignore=[Mismatch.SHARING]) is not None


def _has_constant_default(field: Any) -> bool:
    # Any other factory may read the clock, the name of the host, or the current user.
    factory = field.default_factory
    if isinstance(factory, type) and is_pydantic_class(factory):
        return all(map(_has_constant_default, pydantic_fields(factory).values()))
    return factory in (None, list, dict, set, tuple, frozenset) and not field.is_required()


def remove_unset_fields(value: Any, form: Any, depth_max: float) -> bool:
    """Remove the fields that pydantic models left unset from an encoded value, and return whether any was removed.

    Only models without required fields are affected, and only their fields that default to None.

    Args:
        form: The dicts and lists as which `value` is encoded. The caller must check that they still decode to `value`.
        depth_max: How many containers or records may enclose a partial update.
    """
    if depth_max < 0 or not isinstance(form, dict | list | tuple):
        return False
    cls = type(value)
    if getattr(cls, "__pydantic_root_model__", False):
        return remove_unset_fields(value.root, form, depth_max - 1)
    has_removed = False
    if isinstance(form, dict) and is_partial_update(cls):
        for name, field in cls.model_fields.items():
            # Another default may differ between the releases of a class, or between processes.
            if field.default is None and name not in value.model_fields_set:
                form.pop(record_class(cls).stored_names[name], None)
                has_removed = True
    for part, part_form in _parts_with_forms(value, form):
        has_removed |= remove_unset_fields(part, part_form, depth_max - 1)
    return has_removed


def _parts_with_forms(value: Any, form: Any) -> list[tuple[Any, Any]]:
    if not isinstance(form, dict):
        return [*zip(value, form, strict=False)] if isinstance(value, list | tuple) else []
    if isinstance(value, dict):
        return [*zip(value.values(), form.values(), strict=False)]
    if not has_fields(type(value)):
        return []
    names = record_class(type(value)).stored_names
    return [(getattr(value, name, None), form[stored]) for name, stored in names.items() if stored in form]
