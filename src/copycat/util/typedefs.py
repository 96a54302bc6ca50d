"""Type aliases that several packages share."""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

T = TypeVar("T")

if TYPE_CHECKING:
    from typing_extensions import TypeForm

    TypeHint: TypeAlias = TypeForm[Any]
    """A type expression that is passed as a value, such as `int`, `list[User]` or `str | None` (PEP 747)."""
else:
    TypeHint = Any  # Python 3.11 has no TypeForm, and Copycat does not depend on typing_extensions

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
