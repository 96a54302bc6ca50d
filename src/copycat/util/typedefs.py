"""Type aliases that several packages share, and functions that resolve the type variables of generic classes."""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, TypeVar, get_args, get_origin

T = TypeVar("T")

if TYPE_CHECKING:
    from typing import TypeForm

    TypeHint: TypeAlias = TypeForm[Any]
    """A type expression that is passed as a value, such as `int`, `list[User]` or `str | None` (PEP 747)."""
else:
    TypeHint = Any  # the tests of threads also run on Python 3.14t, which has no TypeForm

Encoder: TypeAlias = Callable[[Any], bytes]
"""A function that encodes a key or value whose type is known only at run time."""

Decoder: TypeAlias = Callable[[bytes], Any]
"""A function that decodes a key or value whose type is known only at run time."""

CoroutineOf: TypeAlias = Coroutine[Any, Any, T]
"""The coroutine object that an `async def` function with the return type `T` creates."""

JsonValue: TypeAlias = Mapping[str, "JsonValue"] | Sequence["JsonValue"] | str | int | float | bool | None
"""A value that can be written as JSON."""

JsonObject: TypeAlias = dict[str, Any]
"""A JSON object whose fields vary or have not been validated. Use a TypedDict if the fields are fixed."""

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
