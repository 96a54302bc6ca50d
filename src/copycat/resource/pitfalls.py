"""Finds mistakes in a state machine's class that earlier releases accept, and that can therefore only be reported."""

import logging
import sys
from collections import deque
from collections.abc import Iterator
from functools import lru_cache
from types import FunctionType
from typing import Any

from copycat.io.records import is_record
from copycat.raft.protocol.defaults import annotated_defaults
from copycat.raft.protocol.operations import Method, operation_methods
from copycat.raft.protocol.state_machine import Derived, StateMachine
from copycat.resource.methods import changed_decimal_settings

_log = logging.getLogger(__name__)


def warn_of_pitfalls(machine: StateMachine) -> None:
    """Log, once for each class, what a new state machine will not do as its author expects."""
    for problem in (*_in_class_body(machine), *_in_decimal_context(type(machine))):
        _warn_once(type(machine), problem)  # type: ignore[arg-type]  # a class is hashable


@lru_cache(maxsize=1024)
def _warn_once(_machine: Any, problem: str) -> None:
    _log.warning("%s", problem)


def _in_class_body(machine: StateMachine) -> Iterator[str]:
    cls: Any = type(machine)
    annotated = {name for base in cls.__mro__ for name in getattr(base, "__annotations__", ())}
    for name, value in {name: each for base in reversed(cls.__mro__) for name, each in vars(base).items()}.items():
        where = f"{cls.__name__}.{name}"
        kind: Any = type(value)
        if name.startswith("__") or name in vars(machine) or issubclass(kind, Derived):
            continue
        if kind is FunctionType and isinstance(getattr(value, "__wrapped__", None), Method):
            yield f"{where} is not an operation: write @command or @query above its other decorators"
        elif kind.__module__ in ("pydantic.fields", "attr._make"):
            yield f"{where} stays a {kind.__name__}: write `= dataclasses.field(default_factory=...)`, or a value"
        elif (name not in annotated or name in annotated_defaults(cls)) and _may_be_state(name, value):
            is_copied = cls._infers_state and kind.__hash__ is None
            fix = f"write `{name}: {kind.__name__} = ...`" if is_copied else f"write `self.{name} = ...` in __init__"
            yield (
                f"{where} is shared by all resources of the class, and changes to it may be lost in a restart: {fix}, "
                f"or `{name}: ClassVar = ...` if it is a constant"
            )


def _may_be_state(name: str, value: Any) -> bool:
    """Return whether a value is mutable, and not a constant by convention: filled, and with a name in capitals."""
    kind: Any = type(value)
    if issubclass(kind, dict | list | set | deque | bytearray):
        return not (name.isupper() and value)
    if name.isupper() or not (is_record(kind) or issubclass(kind, tuple)):
        return False
    try:
        hash(value)
    except Exception:  # it is mutable, or has a mutable part
        return True
    return kind.__hash__ is object.__hash__


def _in_decimal_context(cls: type[StateMachine]) -> Iterator[str]:
    at_definition = (getattr(each, "_decimal_settings", "") for each in operation_methods(cls))
    settings = next(filter(None, at_definition), changed_decimal_settings())
    modules = (getattr(sys.modules.get(base.__module__), "__dict__", {}) for base in cls.__mro__)
    if settings and any("Decimal" in each or "decimal" in each for each in modules):
        yield (
            f"{cls.__name__} may compute other results on each member and in tests, because a change of "
            f"decimal.getcontext() applies to one thread: write `with decimal.localcontext({settings}):` in its "
            "methods instead"
        )
