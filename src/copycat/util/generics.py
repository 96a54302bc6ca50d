"""Resolves the type variables of generic classes."""

from collections.abc import Mapping
from typing import Any, Generic, TypeVar, get_args, get_origin

from copycat.util.typedefs import TypeHint

TypeArguments = Mapping[TypeVar, TypeHint]
"""A mapping from the type variables of a generic class to the types that they are bound to."""


def type_arguments(cls: type) -> dict[type, TypeArguments]:
    """Return how `cls` binds the type variables of each generic ancestor.

    For a subclass of `Store[User]`, the result is `{Store: {T: User}}`.
    """
    found: dict[type, TypeArguments] = {}
    left: list[tuple[type, TypeArguments]] = [(cls, {})]
    while left:
        kind, own = left.pop()
        for base in vars(kind).get("__orig_bases__", kind.__bases__):
            ancestor = get_origin(base) or base
            if variables := getattr(ancestor, "__parameters__", ()):
                filled = [substitute_type_variables(each, own) for each in get_args(base)]
                found[ancestor] = dict(zip(variables, filled, strict=False))
            if ancestor is not Generic:
                left.append((ancestor, found.get(ancestor, {})))
    return found


def substitute_type_variables(annotation: Any, arguments: TypeArguments) -> Any:
    """Return `annotation` with its type variables replaced from `arguments`. Unbound variables become Any."""
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, Any)
    variables = getattr(annotation, "__parameters__", ()) if get_origin(annotation) is not None else ()
    return annotation[tuple(arguments.get(each, Any) for each in variables)] if variables else annotation
