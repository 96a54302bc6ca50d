"""The rules by which the loss guard tells data from what a snapshot may omit.

A snapshot that provably loses data fails, so that the log is kept. But a needless failure stops all compaction and
backups of a program that works, so a loss that these rules exempt causes only a warning. `copycat.io.exact.trial`
applies the rules to the attributes of records, and `copycat.raft.machine.class_values` to the values in a class body.

Add no rule. Each rule can hide a real loss, and users can say what they mean with `cached_property`, `ClassVar`,
`pickle=True` or COPYCAT_LOSSY_SNAPSHOTS.

Source: docs/decisions/0025-the-exact-encoding.md.
"""

import re
from collections.abc import Callable, Container
from decimal import Context, Rounded
from enum import IntEnum
from typing import Any, Final

from copycat.errors import SnapshotError

LOSSY_SNAPSHOTS_ENV_VAR: Final = "COPYCAT_LOSSY_SNAPSHOTS"
FORMER_LOSSY_SNAPSHOTS_ENV_VAR: Final = "COPYCAT_ACCEPT_LOSS"  # `copycat repair` reads it as --accept-loss

_MODULES_WITHOUT_DATA: Final = ("thread", "threading", "asyncio.locks", "logging")


class LossySnapshotError(SnapshotError):
    """A snapshot could be written, but would lose data. Release 0.18 runs such a class, so it is not refused."""


class HookEffect(IntEnum):
    """A side effect of a record class's hooks outside their record, which a trial restore would repeat."""

    NONE = 0
    CHANGES_GLOBAL = 1  # `self.number = next(NUMBERS)`
    REGISTERS_RECORD = 2  # `BY_NAME[self.name] = self`


FindHookEffect = Callable[[type], HookEffect]


def proven_loss(problem: str) -> LossySnapshotError:
    """Return the error that fails a snapshot. `problem` names the loss, and says what to write."""
    return LossySnapshotError(
        f"{problem}. The log is kept, so nothing is lost yet. To take snapshots without that data, start the members "
        f"with {LOSSY_SNAPSHOTS_ENV_VAR}=1"
    )


def with_pickle_advice(owner: str, problem: object) -> str:
    """Add the general remedy to a report on state that the exact encoding cannot store."""
    return f"{problem}. To store whatever Python can pickle, write `class {owner}(StateMachine, pickle=True)`"


# -- all state ---------------------------------------------------------------------------------------------------------


def restores_itself(machine: Any) -> bool:
    """Return whether a state machine's own hooks may store or rebuild what the encoding omits.

    Example: a `restore` that calls `super().restore(parts)`, and then fills the index of each record.
    """
    return bool(machine._overrides_hook("snapshot") or machine._overrides_hook("restore"))


def is_cache_name(name: str) -> bool:
    """Return whether an attribute is named like a cache. Only its name distinguishes a cache from data.

    Example: `self._price_cache = LRUCache(100)`.
    """
    return re.search(r"cache|memoi[sz]|(\b|_)(memo|lru)(\b|_)", name.lower()) is not None


def is_decimal_bookkeeping(value: object) -> bool:
    """Return whether a value is a decimal context, or the list in which it notes that it has rounded a result.

    Example: `self.money = decimal.Context(prec=4)`, after a division.
    """
    return type(value) is Context or (type(value) is list and any(each is Rounded for each in value))


# -- the attributes of a record that are not fields --------------------------------------------------------------------


def is_stateless(value: Any) -> bool:
    """Return whether an object that a hook assigns has no state, so that a snapshot omits it without a warning.

    Example: `self.lock = threading.Lock()` in `__post_init__`.
    """
    cls = type(value)
    if cls in (dict, list, tuple):  # such as a table of methods
        return all(map(callable, value.values() if cls is dict else value))
    return (
        isinstance(value, type)
        or (callable(value) and cls.__module__ in ("builtins", "functools", "operator"))
        or cls.__module__.lstrip("_") in (*_MODULES_WITHOUT_DATA, "struct", "zoneinfo")
        or cls is range
    )


def is_lock_or_logger(cls: type) -> bool:
    """Return whether objects of a class are never stored if a hook assigns them, even with `pickle=True`.

    Example: `self.lock = threading.Lock()` in `__post_init__`, which would otherwise make all such records pickled.
    """
    return cls.__module__ in ("_thread", "logging") and cls.__name__ in ("lock", "RLock", "Logger", "RootLogger")


def is_disposable(name: str, cls: type) -> bool:
    """Return whether an attribute with this name and class is a lock, a logger or a cache, whoever has assigned it.

    Example: `order.log = logging.getLogger("orders")` in a command.
    """
    return (
        is_cache_name(name)
        or cls.__name__ == "_lru_cache_wrapper"
        or any(each.__module__.lstrip("_") in _MODULES_WITHOUT_DATA for each in cls.__mro__)
    )


def may_be_computed_on_first_use(name: str, *, is_of_library: bool) -> bool:
    """Return whether an attribute that a restore leaves None or unset may be a lazily computed value.

    Example: `self._parsed = self._parsed or parse(self.text)`.
    """
    return name.startswith("_") or is_of_library


def equals_its_copy(original: object, copy: object) -> bool:
    """Return whether an object that comes back with another class still compares equal.

    Example: a member of a `StrEnum` that no annotation names, which comes back as its string.
    """
    return (original == copy) is True


def differs_in_each_restore(place: tuple[object, ...], places_that_differ: Container[object]) -> bool:
    """Return whether even two restores differ in an attribute, so that a command need not be the cause.

    Example: `self.jitter = random.Random()` in `__post_init__`.
    """
    return bool(place) and place in places_that_differ


# -- the values in the body of a state machine's class -----------------------------------------------------------------


def is_declared_as_data(name: str, cls: type, *, is_annotated: bool, pickles: bool) -> bool:
    """Return whether a mutable object is declared as data, so that any change of the object counts as a loss.

    The declaration must decide, because a search of the source cannot tell which of the object's methods change it.

    Example: `graph: DiGraph = DiGraph()`. An unannotated object counts only if it is a record, or with `pickle=True`.
    """
    is_record = hasattr(cls, "__match_args__")
    return not is_cache_name(name) and (is_annotated or pickles or (is_record and not name.isupper()))


def may_hold_data(cls: type, *, is_users: bool) -> bool:
    """Return whether the changes of an unannotated object count as data, as those of a container do.

    Example: `graph = DiGraph()`, but not `matcher = SequenceMatcher()`, which changes with mere use.
    """
    return is_users or hasattr(cls, "__len__") or hasattr(cls, "__next__")


def is_read_as_data(name: str, *, is_changed_by_reader: bool) -> bool:
    """Return whether a method that reads a value uses it as data, so that its result depends on earlier changes.

    Example: `return len(self.votes)` does. `return self._squares.setdefault(n, n * n)` only uses a private cache.
    """
    return not is_cache_name(name) and not (name.startswith("_") and is_changed_by_reader)
