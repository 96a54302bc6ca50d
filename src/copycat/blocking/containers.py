"""The base classes that give blocking maps, caches and sets Python's own syntax.

They are deliberately no `Mapping` or `Set`. Those compare and test by content, and tools that recognize them would read
the whole resource just to show a handle.
"""

import threading
from collections.abc import Iterator
from typing import Any, Final, Generic, TypeVar, overload

from copycat.blocking.resource import Resource
from copycat.errors import DecodeError, Outcome, TooLargeError
from copycat.util.options import NotGiven

D = TypeVar("D")
K = TypeVar("K")
V = TypeVar("V")

_NOT_GIVEN: Final[Any] = NotGiven()
_PYDEVD_SUSPENDED: Final = 2


class ContainerSyntax(Resource):
    """Provides `len`. In this module, `self: Any` stands for the generated subclass, which has the named methods."""

    def __len__(self: Any) -> int:
        # PyCharm asks for the length of every variable, while the event loop's thread may be paused, too.
        debugger = getattr(threading.current_thread(), "additional_info", None)
        if getattr(debugger, "pydev_state", None) == _PYDEVD_SUSPENDED:
            raise TypeError("len() does not ask the cluster at a breakpoint: write handle.size()")
        size: int = self.size()
        return size

    def __bool__(self) -> bool:
        return True  # programs write `if handle:` to ask whether they have one


class KeyValueSyntax(ContainerSyntax, Generic[K, V]):
    """The syntax that maps and caches share. They cannot store None, so None means that a key is absent."""

    __reversed__ = None  # otherwise Python would treat the handle as a sequence

    def __getitem__(self: Any, key: K) -> V:
        value: V | None = self.get(key)
        if value is None:
            raise KeyError(key)
        return value

    def __setitem__(self: Any, key: K, value: V) -> None:
        try:
            self.put(key, value)
        except (DecodeError, TooLargeError) as error:
            if error.outcome is not Outcome.APPLIED:  # otherwise only the previous value could not be returned
                raise

    def __iter__(self: Any) -> Iterator[K]:
        return iter(self.keys())


class MapSyntax(KeyValueSyntax[K, V]):
    """The base class of the blocking map."""

    def __delitem__(self: Any, key: K) -> None:
        if not self.discard(key):
            raise KeyError(key)

    def __contains__(self: Any, key: K) -> bool:
        return bool(self.contains_key(key))

    @overload
    def pop(self, key: K, /) -> V: ...
    @overload
    def pop(self, key: K, default: D, /) -> V | D: ...
    def pop(self: Any, key: K, default: Any = _NOT_GIVEN, /) -> Any:
        """Remove `key` atomically, and return its value. If it is absent, return `default`, or raise KeyError."""
        value = self.remove(key)
        if value is None and default is _NOT_GIVEN:
            raise KeyError(key)
        return default if value is None else value

    def setdefault(self: Any, key: K, default: V, /) -> V:
        """Store `default` atomically if `key` is absent, and return the key's value. Changing it stores nothing."""
        value: V | None = self.put_if_absent(key, default)
        return default if value is None else value


class CacheSyntax(KeyValueSyntax[K, V]):
    """The base class of the blocking cache. It has no `pop`, because no command returns the removed value."""

    def __delitem__(self: Any, key: K) -> None:
        if not self.remove(key):
            raise KeyError(key)

    def __contains__(self: Any, key: K) -> bool:
        return self.get(key) is not None

    def setdefault(self: Any, key: K, default: V, /) -> V:
        """Store `default` atomically if `key` is absent, and return the key's value. Changing it stores nothing."""
        # If the key vanishes between the calls, the result is as if `default` had been stored and evicted.
        value: V = default if self.insert(key, default) else self.get(key, default)
        return value


class SetSyntax(ContainerSyntax, Generic[V]):
    """The base class of the blocking set."""

    def __contains__(self: Any, value: V) -> bool:
        return bool(self.contains(value))

    def __iter__(self: Any) -> Iterator[V]:
        return iter(self.members())

    def discard(self: Any, value: V, /) -> None:
        """Remove an element if it is present."""
        self.remove(value)
