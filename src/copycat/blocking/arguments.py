"""Reads the arguments of a blocking call on the caller's thread, if the call itself must run on the event loop.

The event loop's thread must not read what belongs to the caller. A database cursor refuses other threads, a slow
generator would stall the session, and the caller may change a dict as soon as `start` returns.

Most calls need nothing from this module, because the caller's thread encodes them: see `Bridge.encode`. But a method of
a user's `Resource` class may do anything, so it runs on the event loop. Such a method gets the items of its iterables,
read in advance, unless that could use up a stream. It gets copies of other arguments only if its caller does not
wait, because a waiting caller may expect the method to change an argument, or to return the same object.
"""

import inspect
import itertools
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, MappingView, Set, Sized
from copy import copy
from datetime import timedelta
from enum import Enum
from functools import lru_cache
from types import EllipsisType, NoneType
from typing import Any, Final

import msgspec

from copycat.io.records import field_names, is_record
from copycat.io.serializer import Serializer
from copycat.raft.protocol.operations import ConsistencyLevel, PersistenceMode
from copycat.resource.guard import Guard
from copycat.util.interruptions import is_interruption
from copycat.util.options import NotGiven

Arguments = tuple[Any, ...]
Options = dict[str, Any]

READ_AHEAD_ITEMS_MAX: Final = 100_000
"""How many items of an iterator are read in advance. A method may need only the first items of an endless iterator."""

_IMMUTABLE_TYPES: Final = frozenset(
    {str, bytes, int, float, bool, NoneType, EllipsisType, NotGiven, timedelta, ConsistencyLevel, PersistenceMode}
)
"""The most common classes of arguments that any thread can read at any time. Omitting a class only costs time."""

_IN_MEMORY_ITERABLES: Final = (str, bytes, bytearray, memoryview, list, tuple, dict, set, frozenset, deque, range)
_EPHEMERAL: Final = PersistenceMode.EPHEMERAL
_LIST_ITERATOR: Final[type[Any]] = type(iter([]))


def are_immutable(arguments: Arguments, options: Options) -> bool:
    """Return whether it is certain that the event loop's thread would read the same as the caller's thread."""
    # Encoding an ephemeral write also records whether the entry may be restored. These records must be made in the
    # order of the calls, so all of them are made on the callers' threads.
    return (
        _IMMUTABLE_TYPES.issuperset(map(type, arguments))
        and _IMMUTABLE_TYPES.issuperset(map(type, options.values()))
        and options.get("mode") is not _EPHEMERAL
    )


class Parameters:
    """The parameters of a method that runs on the event loop, without `self`."""

    def __init__(self, method: Callable[..., object]) -> None:
        named = dict([*inspect.signature(method).parameters.items()][1:])
        self._positional = [name for name, each in named.items() if each.kind <= each.POSITIONAL_OR_KEYWORD]
        declared = {name: each for name, each in named.items() if each.annotation not in (each.empty, Any, "Any")}
        self._annotated = declared.keys()
        self._is_builtin = (getattr(method, "__module__", None) or "").startswith("copycat.")
        self._iterables = {name for name, each in declared.items() if _is_iterable_annotation(each.annotation)}

    def read_iterables(
        self, serializer: Serializer, arguments: Arguments, options: Options
    ) -> tuple[Arguments, Options]:
        """Return the arguments of a call, with `read_ahead` applied to those over which the method will iterate."""

        def read_if_iterated(name: str, value: Any) -> Any:
            return read_ahead(serializer, value) if self._is_iterated(name, value) else value

        return self._convert(read_if_iterated, arguments, options)

    def copy_values(self, serializer: Serializer, arguments: Arguments, options: Options) -> tuple[Arguments, Options]:
        """Return the arguments of a call, with a copy of each value that the caller could change."""

        def copy_unless_default(name: str, value: Any) -> Any:
            # `get` returns its default, which callers recognize by its identity.
            return value if name == "default" else _copy_if_possible(serializer, value)

        return self._convert(copy_unless_default, arguments, options)

    def _convert(
        self, convert: Callable[[str, Any], Any], arguments: Arguments, options: Options
    ) -> tuple[Arguments, Options]:
        names = itertools.chain(self._positional, itertools.repeat(""))
        return tuple(map(convert, names, arguments)), {name: convert(name, each) for name, each in options.items()}

    def _is_iterated(self, name: str, value: object) -> bool:
        if name in self._annotated and name not in self._iterables:
            return False
        # A user's method may take only some items of a stream, and its caller would lose the others. A listing can
        # never be read on the event loop.
        if not (self._is_builtin or _is_collection(value)):
            return _is_listing(value)
        return name in self._iterables


def inherited_parameters(handle: object, method: Callable[..., object]) -> Parameters:
    """Return the parameters that a method of `handle` has in the built-in class, which an override accepts too."""
    cls: type = type(handle)
    return _first_declared_parameters(cls, getattr(method, "__name__", ""))


@lru_cache(maxsize=1024)
def _first_declared_parameters(cls: type, name: str) -> Parameters:
    declared = (vars(base)[name] for base in reversed(cls.__mro__) if inspect.isfunction(vars(base).get(name)))
    return Parameters(next(declared, lambda: None))  # a decorator may have hidden the method's name


def _is_iterable_annotation(annotation: object) -> bool:
    """Return whether an annotation, which may be text, is `Iterable[...]` or its union with None."""
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    text = re.sub(r"^Optional\[(.*)\]$", r"\1", text)
    while (shorter := re.sub(r"\[[^][]*\]", "", text)) != text:
        text = shorter
    return re.fullmatch(r"([\w.]+\.)?Iterable( \| None)?", text) is not None


def _is_collection(value: object) -> bool:
    """Return whether `value` holds its items, as a QuerySet does. A length alone may be that of a wrapped stream."""
    is_indexed = isinstance(value, Sized) and hasattr(type(value), "__getitem__")
    return (is_indexed or isinstance(value, Set | MappingView)) and not isinstance(value, Iterator)


def _is_listing(value: object) -> bool:
    from copycat.blocking.iteration import BlockingIterator  # which imports this module through the bridge

    return isinstance(value, BlockingIterator)


def read_ahead(serializer: Serializer, items: Any) -> Any:
    """Iterate over `items` now, and return an iterable that yields the same items, and then raises the same error.

    A string, a built-in container, and an object that is not iterable are returned unchanged.
    """
    if isinstance(items, _IN_MEMORY_ITERABLES) or not isinstance(items, Iterable):
        return items
    read: list[tuple[Any, Any]] = []  # each item and its copy, because a generator may refill one object
    is_collection = _is_collection(items)
    try:
        rest = iter(items)
        for item in rest:
            read.append((item, item if is_collection else _copy_if_possible(serializer, item)))
            may_be_endless = len(read) == READ_AHEAD_ITEMS_MAX and not isinstance(items, Sized)
            if may_be_endless or _has_iterator(item):
                return itertools.chain(_as_they_were(read), rest)
    except Exception as error:
        if is_interruption(error):
            raise
        return _yield_then_raise(_as_they_were(read), error)
    return iter(_as_they_were(read)) if rest is items else _as_they_were(read)


def _has_iterator(item: object) -> bool:
    """Return whether `item` may be valid only until the next item is read, as with `itertools.groupby`."""
    parts = item if type(item) is tuple else (item,)
    return any(type(each) not in _IMMUTABLE_TYPES and isinstance(each, Iterator) for each in parts)


def _as_they_were(read: list[tuple[Any, Any]]) -> list[Any]:
    """Return each item itself, or its copy if the item has changed since it was read."""
    try:
        return [item if item is duplicate or item == duplicate else duplicate for item, duplicate in read]
    except TypeError, ValueError:  # for example, a record has an array, whose comparison has no truth value
        return [duplicate for _, duplicate in read]


def _yield_then_raise(items: list[Any], error: Exception) -> Iterator[Any]:
    yield from items
    raise error


def _copy_if_possible(serializer: Serializer, value: Any) -> Any:
    try:
        return _copy(serializer, value)
    except Exception as error:  # for example, the value contains itself, which the method then reports
        if is_interruption(error):
            raise
        return value


def _copy(serializer: Serializer, value: Any) -> Any:
    """Copy the parts of `value` that can be stored. Unlike `deepcopy`, keep callbacks, handles and other objects."""
    cls: type = type(value)
    if cls in _IMMUTABLE_TYPES or isinstance(value, Enum | Guard):
        return value
    if cls is tuple or cls is list:
        return cls([_copy(serializer, each) for each in value])
    if cls is _LIST_ITERATOR:  # from `read_ahead`
        return iter(_copy(serializer, list(copy(value))))
    if isinstance(value, dict):
        duplicate = copy(value)
        for key, each in value.items():
            if (copied := _copy(serializer, each)) is not each:
                duplicate[key] = copied
        return duplicate
    if cls is deque:
        return deque(_copy(serializer, list(value)), value.maxlen)
    if cls is set or cls is bytearray:
        return cls(value)
    if is_record(cls):
        duplicate = copy(value)
        set_field = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
        for name in field_names(cls):
            set_field(duplicate, name, _copy(serializer, getattr(value, name)))
        if extra_fields := getattr(value, "__pydantic_extra__", None):
            set_field(duplicate, "__pydantic_extra__", _copy(serializer, extra_fields))
        return duplicate
    # Only its serializer knows which parts of a registered object matter.
    return value if serializer._registry.find_for_encoding(cls) is None else serializer.copy(value)
