"""Notices changes to a container such as `votes = {}` in the body of a state machine's class.

Without an annotation, the container belongs to the class, and no snapshot holds it. Storing it would halt the members
of programs that keep a cache there, so a change is only reported. The report is not part of the replicated state. If a
command makes the change and an operation reads it, snapshots fail, too, because only the log can rebuild the container.
The same goes for a hashable object such as `graph: Graph = Graph()`, in a class without `pickle=True`.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import chain, islice
from typing import Any, Final

from copycat.raft.protocol.defaults import annotated_defaults, can_change
from copycat.raft.protocol.state_machine import Derived, StateMachine, StatePart
from copycat.util.class_edits import is_cache_name

CONTAINERS: Final = (dict, list, set, deque, bytearray, tuple)

_DIGESTED_ITEMS_MAX: Final = 1000  # a member inspects its classes with each check of its health
_OUTLINED_OBJECTS_MAX: Final = 5000


class ClassValues:
    """Compares the mutable values of a class with what they were when this process created its first state machine.

    Args:
        digest: Returns the form of a value that state checks hash.
    """

    def __init__(self, machine: StateMachine, digest: Callable[[Any], bytes]) -> None:
        cls: Any = type(machine)
        self._class = cls
        self._digest = digest
        self._initial = _initial_forms(cls)
        self._objects = _data_objects(cls)
        for name, value in shared_values(machine).items():
            is_watched = issubclass(type(value), CONTAINERS) or type(value).__hash__ is None or name in self._objects
            if is_watched and name not in self._initial:
                self._initial[name] = self._form(name, value)

    def changes(self, containers: Container[str] | None = None) -> Iterator[str]:
        """Yield a report for each value that has changed, or only for `containers` and the objects that hold data."""
        for name, form in [*self._initial.items()]:
            is_wanted = containers is None or name in containers or name in self._objects
            with suppress(Exception):  # users' `__eq__` may raise anything
                if is_wanted and self._form(name, value := getattr(self._class, name)) != form:
                    yield (
                        f"{self._class.__name__}.{name} has changed, but belongs to the class, so a restart may lose "
                        f"the change: {own_value_advice(self._class, name, value)}"
                    )

    def _form(self, name: str, value: Any) -> tuple[list[Any], bytes]:
        """Return all items of a container, and a digest that also covers the contents of the first items."""
        items = [value]
        with suppress(Exception):  # the value need not be storable
            if name in self._objects:
                return [*_outline(value)], b""
            # Merely reading a defaultdict adds items. A function is not called, because it may count its calls.
            if isinstance(value, defaultdict) and isinstance(value.default_factory, type):
                default = value.default_factory()
                items = [each for each in value.items() if each[1] != default]
            elif isinstance(value, CONTAINERS):
                items = [*value.values(), *value] if isinstance(value, dict) else [*value]
            return items, self._digest(items[:_DIGESTED_ITEMS_MAX])
        return items, b""


def shared_values(machine: StateMachine) -> dict[str, Any]:
    """Return the values that a state machine shares with its class, except for those that are declared constant."""
    cls: Any = type(machine)
    return {name: each for name, each in _values_in_bodies(cls).items() if name not in vars(machine)}


def own_value_advice(cls: Any, name: str, value: Any) -> str:
    """Say what to write so that each resource has its own value of a class attribute, and stores it."""
    if cls._infers_state and (type(value).__hash__ is None or cls._pickles) and not name.isupper():
        return f"write `{name}: {type(value).__name__} = ...`"
    return f"write `self.{name} = ...` in __init__"


@lru_cache(maxsize=1024)
def _data_objects(cls: Any) -> set[str]:
    """Return the names of the objects that look like state. Their own methods change them, which no scan can see."""

    def is_data(name: str, kind: type) -> bool:
        if name in annotated_defaults(cls) or issubclass(kind, CONTAINERS):
            return name in annotated_defaults(cls)
        return cls._pickles or (hasattr(kind, "__match_args__") and not name.isupper())  # as records have

    values = _values_in_bodies(cls).items() if cls._infers_state else ()
    return {name for name, each in values if is_data(name, type(each)) and can_change(each) and not is_cache_name(name)}


def _outline(value: Any) -> Iterator[object]:
    """Yield the immutable values and the sizes in an object, except for caches. Unlike a digest, it allows cycles."""
    found = [value]
    places: dict[int, int] = {}
    for place, each in enumerate(islice(found, _OUTLINED_OBJECTS_MAX)):  # the list grows during the iteration
        if not can_change(each):
            yield each
        elif (first := places.setdefault(id(each), place)) != place:
            yield first
        elif isinstance(each, CONTAINERS):
            yield len(each)
            items = chain.from_iterable(each.items()) if isinstance(each, dict) else each
            found += islice(items, max(0, _OUTLINED_OBJECTS_MAX - len(found)))
        else:
            with suppress(Exception):  # the object need not be picklable
                state = each.__getstate__()
                is_dict = type(state) is dict
                found.append({k: v for k, v in state.items() if not _is_cache(each, str(k))} if is_dict else state)


def _is_cache(owner: object, name: str) -> bool:
    return is_cache_name(name) or isinstance(getattr(type(owner), name, None), cached_property)


@lru_cache(maxsize=1024)
def _values_in_bodies(cls: Any) -> dict[str, Any]:
    annotated = {name for base in cls.__mro__ for name in getattr(base, "__annotations__", ())}
    values = {name: each for base in reversed(cls.__mro__) for name, each in vars(base).items()}
    return {
        name: each
        for name, each in values.items()
        if (name not in annotated or name in annotated_defaults(cls))
        and not (name.startswith("__") or issubclass(type(each), Derived | StatePart))
    }


@lru_cache(maxsize=1024)
def _initial_forms(_cls: Any) -> dict[str, object]:
    return {}
