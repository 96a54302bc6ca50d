"""Notices changes to a container such as `votes = {}` in the body of a state machine's class.

Without an annotation, the container belongs to the class, and no snapshot holds it. Storing it would halt the members
of programs that keep a cache there, so a change is only reported. The report is not part of the replicated state. If a
command makes the change and an operation reads it, snapshots fail, too, because only the log can rebuild the container.
The same goes for a hashable object such as `graph: Graph = Graph()`, in a class without `pickle=True`.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import chain, count, islice
from typing import Any, Final

from copycat.raft.protocol.defaults import annotated_defaults, can_change
from copycat.raft.protocol.state_machine import Derived, StateMachine, StatePart
from copycat.util.loss_rules import is_cache_name, is_decimal_bookkeeping, is_declared_as_data, with_pickle_advice

CONTAINERS: Final = (dict, list, set, deque, bytearray, tuple)

_DIGESTED_ITEMS_MAX: Final = 1000  # a member inspects its classes with each check of its health
_SAMPLED_ITEMS: Final = 8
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
        self._data = _data_objects(cls)  # the values whose change keeps the log
        for name, value in shared_values(machine).items():
            if issubclass(type(value), CONTAINERS) or type(value).__hash__ is None or name in self._data:
                self._remember(name, is_outline=name in self._data)

    def watch(self, used: Collection[str], changed: Collection[str]) -> None:
        """Watch further values that operations read, according to the source. Call this before any command.

        Args:
            used: The objects that commands use, and may change through their methods. A change is reported.
            changed: The values in which commands keep data. A change also keeps the log.
        """
        if changed:
            self._data = self._data | {*changed}
        for name in used:
            self._remember(name, is_outline=True)

    def _remember(self, name: str, *, is_outline: bool) -> None:
        if (name, is_outline) not in self._initial:
            self._initial[name, is_outline] = self._form(_values_in_bodies(self._class)[name], is_outline)

    def changes(self, *, only_data: bool = False) -> Iterator[str]:
        """Yield a report for each value that has changed, or only for those whose change keeps the log."""
        changed = {}
        for (name, is_outline), form in [*self._initial.items()]:
            is_wanted = name in self._data or not only_data
            with suppress(Exception):  # users' `__eq__` may raise anything
                if is_wanted and self._form(value := getattr(self._class, name), is_outline) != form:
                    changed[name] = value
        for name, value in changed.items():
            yield (
                f"{self._class.__name__}.{name} has changed, but belongs to the class, so a restart may lose the "
                f"change: {own_value_advice(self._class, name, value)}"
            )

    def _form(self, value: Any, is_outline: bool) -> tuple[list[Any], bytes]:
        """Return all items of a container, and a digest that also covers the contents of the first items."""
        items = [value]
        with suppress(Exception):  # the value need not be storable
            if is_outline:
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


def own_value_advice(cls: Any, name: str, value: Any, alternative: str = "") -> str:
    """Say what to write so that each resource has its own value of a class attribute, and stores it."""
    kind: Any = type(value)
    gets_copy_if_annotated = cls._infers_state and (kind.__hash__ is None or cls._pickles) and not name.isupper()
    is_annotation_enough = gets_copy_if_annotated and name not in annotated_defaults(cls)  # or it cannot be copied
    line = f"`{name}: {kind.__name__} = ...`" if is_annotation_enough else f"`self.{name} = ...` in __init__"
    advice = f"write {line}{alternative}"
    is_standard_container = kind.__hash__ is None and kind.__module__ in ("builtins", "collections")
    return advice if cls._pickles or is_standard_container else with_pickle_advice(cls.__name__, advice)


def is_mutable_object(value: Any) -> bool:
    """Return whether a value may hold state, but is no standard container."""
    return can_change(value) and not issubclass(type(value), CONTAINERS)


def has_mutable_object(value: Any) -> bool:
    """Return whether a value satisfies `is_mutable_object`, or is a container in which an early item does."""
    if not issubclass(type(value), CONTAINERS):
        return can_change(value)
    if isinstance(value, defaultdict):  # merely reading it would change its outline
        return False
    items = value.values() if isinstance(value, dict) else value
    return any(map(is_mutable_object, islice(items, _SAMPLED_ITEMS)))


@lru_cache(maxsize=1024)
def _data_objects(cls: Any) -> frozenset[str]:
    """Return the names of the objects whose every change keeps the log."""
    found = set()
    for name, value in _values_in_bodies(cls).items() if cls._infers_state else ():
        is_annotated = name in annotated_defaults(cls)
        is_mutable = can_change(value) if is_annotated else is_mutable_object(value)
        if is_mutable and is_declared_as_data(name, type(value), is_annotated=is_annotated, pickles=cls._pickles):
            found.add(name)
    return frozenset(found)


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
                found += _state_of(each)


def _state_of(value: Any) -> Iterator[object]:
    """Yield what pickle would store of an object, which is the only way to see into a class that is written in C."""
    if type(value) is count:  # Python 3.14 cannot pickle it
        yield repr(value)
        return
    has_dict = hasattr(value, "__dict__")  # this creates the dict of a class in C, whose state would show that later
    state = value.__getstate__()
    if state is None and has_dict:  # a cached property may be its first attribute
        state = {}
    if type(state) is dict:
        state = {name: each for name, each in state.items() if not _is_cache(value, str(name))}
    yield state
    if state is None and not is_decimal_bookkeeping(value):
        yield value.__reduce_ex__(4)[1:3]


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
def _initial_forms(_cls: Any) -> dict[tuple[str, bool], object]:
    """Return the cache of the initial fingerprints of a class's attributes, keyed by `(name, is_outline)`."""
    return {}
