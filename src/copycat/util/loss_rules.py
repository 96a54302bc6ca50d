"""The rules by which the loss guard tells data from what a snapshot may omit.

A snapshot that loses data fails, so that the log is kept. These rules exempt only objects that hold no data.
`copycat.io.exact.trial` applies them to the attributes of records, and `copycat.raft.machine.class_values` to the
values in a class body.

Add no rule, and guess no cache. Each guess can hide a real loss, and users can say what they mean with
`cached_property`, `ClassVar`, `pickle=True` or COPYCAT_LOSSY_SNAPSHOTS.

Source: docs/decisions/0025-the-exact-encoding.md.
"""

from collections.abc import Callable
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


def is_logger(value: object) -> bool:
    """Return whether an attribute that a state machine's `__init__` assigns is no state.

    Example: `self.log = logging.getLogger("shop")`.
    """
    # The replicated core imports this module, which therefore must not import `logging`.
    bases = type(value).__mro__
    return any(each.__module__ == "logging" and each.__name__ in ("Logger", "LoggerAdapter") for each in bases)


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


def is_disposable(cls: type) -> bool:
    """Return whether an attribute of this class is a lock, a logger or an `lru_cache`, whoever has assigned it.

    Example: `order.log = logging.getLogger("orders")` in a command.
    """
    is_without_data = any(each.__module__.lstrip("_") in _MODULES_WITHOUT_DATA for each in cls.__mro__)
    return is_without_data or cls.__name__ == "_lru_cache_wrapper"


def equals_its_copy(original: object, copy: object) -> bool:
    """Return whether an object that comes back with another class still compares equal.

    Example: a member of a `StrEnum` that no annotation names, which comes back as its string.
    """
    return (original == copy) is True


# -- the values in the body of a state machine's class -----------------------------------------------------------------


def is_declared_as_data(name: str, cls: type, *, is_annotated: bool, pickles: bool) -> bool:
    """Return whether a mutable object is declared as data, so that any change of the object counts as a loss.

    The declaration must decide, because a search of the source cannot tell which of the object's methods change it.

    Example: `graph: DiGraph = DiGraph()`. An unannotated object counts only if it is a record, or with `pickle=True`.
    """
    is_record = hasattr(cls, "__match_args__")
    return is_annotated or pickles or (is_record and not name.isupper())


def may_hold_data(cls: type, *, is_users: bool) -> bool:
    """Return whether the changes of an unannotated object count as data, as those of a container do.

    Example: `graph = DiGraph()`, but not `matcher = SequenceMatcher()`, which changes with mere use.
    """
    return is_users or hasattr(cls, "__len__") or hasattr(cls, "__next__")
