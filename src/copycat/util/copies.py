"""Gives each receiver of an event its own object, so that one receiver's edit does not reach another.

A copy is made by decoding the event again, which is faster than `deepcopy` and works for every type that can be sent.
It is made only when its receiver is called, so the backlogs of many slow receivers share the encoded event. Receivers
that are called at once need no backlog, so many of them get copies of plain dicts and lists, which is faster still.
"""

from collections.abc import Callable, Iterable, Iterator, Sized
from dataclasses import fields
from enum import Enum
from functools import lru_cache, partial
from types import FunctionType
from typing import Any, Final, Generic, TypeVar

T = TypeVar("T")

DECODINGS_BEFORE_COPIER: Final = 16
"""How many listeners each decode an event. Further listeners get copies, which are faster after a costly set-up."""

_SCALAR_TYPES: Final = frozenset({str, bytes, int, bool, float, type(None)})
_IMMUTABLE_TYPE_NAMES: Final = frozenset(  # by name, so that no program has to import these modules
    {
        ("datetime", "date"),
        ("datetime", "datetime"),
        ("datetime", "time"),
        ("datetime", "timedelta"),
        ("decimal", "Decimal"),
        ("uuid", "UUID"),
    }
)


class Copies(Generic[T]):
    """An event that `OrderedListeners` delivers as a new object to each listener.

    It stands for the arguments of a listener's call: unpacking it yields a new object. Any thread may do that.
    """

    def __init__(self, first: T, decode: Callable[[], T]) -> None:
        self._unused = [first]
        self._decode = decode

    def take(self) -> T:
        """Return an object that no other receiver gets."""
        try:
            return self._unused.pop() if self._unused else self._decode()
        except IndexError:  # another thread has just taken the first object
            return self._decode()

    def __iter__(self) -> Iterator[T]:
        return iter((self.take(),))

    def create_copier(self) -> Callable[[], T]:
        """Return a function like `take`, but faster if possible. It holds a decoded object, so keep it only briefly."""
        return _build_copier(self.take()) or self.take


def _build_copier(value: Any) -> Callable[[], Any] | None:
    """Return a function that copies nested dicts and lists of scalars, or None if `value` is anything else."""
    parts: Iterable[tuple[Any, Any]]
    if type(value) is list:
        parts = enumerate(value)
    elif type(value) is dict and _SCALAR_TYPES.issuperset(map(type, value)):
        parts = value.items()
    else:
        return None
    nested = []
    for key, part in parts:
        if type(part) not in _SCALAR_TYPES:
            if (copy_part := _build_copier(part)) is None:
                return None
            nested.append((key, copy_part))
    copy_shallowly: Callable[[], Any] = value.copy

    def copy() -> Any:
        result = copy_shallowly()
        for key, copy_part in nested:
            result[key] = copy_part()
        return result

    return copy if nested else copy_shallowly


def takes_copies(callback: Callable[[Any], object]) -> Callable[[Any], object]:
    """Mark a function that only buffers events, so that it gets a `Copies` itself, and takes its object later."""
    vars(callback)["_takes_copies"] = True
    return callback


def is_taking_copies(callback: object) -> bool:
    """Return whether `takes_copies` has marked the callback."""
    return type(callback) is FunctionType and hasattr(callback, "_takes_copies")


def for_each(receivers: Sized, value: T, decode: Callable[..., T], *arguments: object) -> Any:
    """Return `value` if the receivers can share it, or else `Copies` that repeat `decode(*arguments)`."""
    if len(receivers) <= 1 or is_immutable(value):
        return value
    return Copies(value, partial(decode, *arguments))


class Encoded(Generic[T]):
    """A mutable value that a mirror keeps in its encoded form. Any thread may call `decode` to get a new object."""

    __slots__ = ("decode",)

    def __init__(self, decode: Callable[[], T]) -> None:
        self.decode = decode


def shared_or_encoded(value: T, decode: Callable[..., T], *arguments: object) -> T | Encoded[T]:
    """Return `value` if all readers can share it, or else an `Encoded` that repeats `decode(*arguments)`."""
    return value if is_immutable(value) else Encoded(partial(decode, *arguments))


def is_immutable(value: Any) -> bool:
    """Return whether neither `value` nor any of its parts can be changed. In doubt, the result is False."""
    cls: Any = type(value)
    if cls in _SCALAR_TYPES:
        return True
    if isinstance(value, tuple | frozenset):
        return not hasattr(value, "__dict__") and all(map(is_immutable, value))
    if hasattr(cls, "__struct_config__"):
        if not cls.__struct_config__.frozen or cls.__struct_config__.dict:
            return False
        return all(is_immutable(getattr(value, name)) for name in cls.__struct_fields__)
    if (names := _frozen_fields(cls)) is not None:
        parts = [getattr(value, name, None) for name in names]
        return all(map(is_immutable, [*parts, *getattr(value, "__dict__", {}).values()]))
    return isinstance(value, Enum) or (cls.__module__, cls.__qualname__) in _IMMUTABLE_TYPE_NAMES


@lru_cache(maxsize=1024)
def _frozen_fields(cls: Any) -> tuple[str, ...] | None:
    """Return the names of the fields of a frozen dataclass, attrs class or pydantic model, or else None."""
    if hasattr(cls, "__pydantic_root_model__"):
        # A frozen model still lets programs assign its private attributes, and change the dict of its extra fields.
        config = cls.model_config
        is_frozen = config.get("frozen") and config.get("extra") != "allow" and not cls.__private_attributes__
        return tuple(cls.model_fields) if is_frozen else None
    # A base class that is not a record of the same kind may have mutable state.
    classes = [vars(each) for each in cls.__mro__ if each not in (Generic, object)]
    if classes and all(getattr(each.get("__dataclass_params__"), "frozen", False) for each in classes):
        return tuple(each.name for each in fields(cls))
    is_attrs = all("__attrs_attrs__" in each for each in classes)
    if is_attrs and getattr(cls.__setattr__, "__name__", "") == "_frozen_setattrs":
        return tuple(each.name for each in cls.__attrs_attrs__)
    return None
