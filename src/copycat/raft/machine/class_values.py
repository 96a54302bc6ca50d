"""Notices changes to a container such as `votes = {}` in the body of a state machine's class.

Without an annotation, the container belongs to the class, and no snapshot holds it. Storing it would halt the members
of programs that keep a cache there, so a change is only reported. The report is not part of the replicated state. If a
command makes the change, snapshots fail, too, because only the log can then rebuild the container.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from copycat.raft.protocol.defaults import annotated_defaults
from copycat.raft.protocol.state_machine import Derived, StateMachine, StatePart

CONTAINERS: Final = (dict, list, set, deque, bytearray, tuple)

_DIGESTED_ITEMS_MAX: Final = 1000  # a member inspects its classes with each check of its health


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
        for name, value in shared_values(machine).items():
            if name not in self._initial and (issubclass(type(value), CONTAINERS) or type(value).__hash__ is None):
                self._initial[name] = self._form(value)

    def changes(self, names: Container[str] | None = None) -> Iterator[str]:
        """Yield a report for each value that has changed, among `names` or among all values."""
        for name, form in [each for each in [*self._initial.items()] if names is None or each[0] in names]:
            with suppress(Exception):  # users' `__eq__` may raise anything
                if self._form(value := getattr(self._class, name)) != form:
                    yield (
                        f"{self._class.__name__}.{name} has changed, but belongs to the class, so a restart may lose "
                        f"the change: {own_value_advice(self._class, name, value)}"
                    )

    def _form(self, value: Any) -> tuple[list[Any], bytes]:
        """Return all items of a container, and a digest that also covers the contents of the first items."""
        items = [value]
        with suppress(Exception):  # the value need not be storable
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
    if cls._infers_state and type(value).__hash__ is None and not name.isupper():
        return f"write `{name}: {type(value).__name__} = ...`"
    return f"write `self.{name} = ...` in __init__"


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
