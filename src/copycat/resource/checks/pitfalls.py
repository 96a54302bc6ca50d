"""Finds common mistakes in a user's state machine class when the class is registered.

The findings are logged as one report. If the class is refused for another reason, they are added to that error.
A finding never stops a member, which may already have data of the class. Certain findings refuse `create` and `get`.
"""

import dataclasses
import inspect
import linecache
import logging
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from types import FunctionType
from typing import Any, Final

from copycat.errors import ConfigurationError, CopycatError
from copycat.io.exact.shapes import classes_in, shape_of
from copycat.io.records import is_record
from copycat.raft.machine.class_values import CONTAINERS, is_mutable_object, own_value_advice, shared_values
from copycat.raft.machine.host import MachineHost
from copycat.raft.machine.tables import run_to_completion, state_annotations
from copycat.raft.protocol.defaults import annotated_defaults, can_change
from copycat.raft.protocol.exact import StateCodec, annotations_and_modules
from copycat.raft.protocol.methods import Method, operation_methods
from copycat.raft.protocol.state_machine import Derived, StateMachine, StatePart
from copycat.raft.protocol.value_codec import ValueCodec
from copycat.resource.checks.determinism import (
    IGNORE_COMMENT,
    find_certain_mistakes,
    find_suspects,
    is_ignored,
    logging_search_errors,
)
from copycat.resource.methods import changed_decimal_settings
from copycat.util.loss_rules import is_logger, may_hold_data, with_pickle_advice

_log = logging.getLogger("copycat.resource.pitfalls")

_SAMPLE_SIZE: Final = 100
_SESSION: Final = r"(?i:.*(sess|client|conn).*)|s"
_HOOKS: Final = {
    "register": ("whenever a session starts", "session", _SESSION),
    "expire": ("whenever a session expires", "session", _SESSION),
    "close": ("whenever a session ends", "session", _SESSION),
    "configure": ("when it creates the resource", "executor", r"(?i:.*exec.*)|ex?"),
    "upgrade": ("for each new version", "version", r".*ver.*|int|v|to"),
    "restore": ("to load a snapshot", "parts", ".*"),
    "snapshot": ("to store the state", "", ""),
    "delete": ("when the resource is deleted", "", ""),
}
"""For each hook: when it is called, its parameter, and a pattern for the names and annotations that fit."""


def find_pitfalls(machine: StateMachine, codec: ValueCodec) -> list[str]:
    """Return a message for each mistake in the class of a new state machine, with the line to write instead."""
    cls = type(machine)
    found: list[str] = []
    # Each search is a generator, so it runs inside the `with` block, and its failure does not end the other searches.
    for search in (
        _in_class_body(machine),
        _in_copied_constants(machine),
        _in_attributes(machine, codec),
        _in_signatures(cls, codec),
        _in_hooks(cls),
        _in_source(machine, codec),
        _in_decimal_context(cls),
    ):
        with logging_search_errors(cls):
            found.extend(search)
    return [each for each in dict.fromkeys(found) if not _is_silenced(cls, each)]


def warn_of_pitfalls(machine: StateMachine, codec: ValueCodec, others: Iterable[str] = ()) -> None:
    """Log a class's pitfalls and the messages `others` as one warning, at most once per process."""
    others = [each for each in others if not _is_silenced(type(machine), each)]
    if problems := tuple(dict.fromkeys([*others, *find_pitfalls(machine, codec)])):
        _warn_once(type(machine), problems)  # type: ignore[arg-type]  # a class is hashable


def refuse_certain_mistakes(cls: type[StateMachine]) -> None:
    """Raise ConfigurationError if a restart would certainly change the results of a class, or lose its data."""
    mistakes = find_certain_mistakes(cls)  # type: ignore[arg-type]  # a class is hashable
    if found := [each for each in map(str, mistakes) if not _is_silenced(cls, each)]:
        lines = "".join(f"\n- {each}" for each in found)
        raise ConfigurationError(
            f"{cls.__name__} would lose data in a restart, or differ between members:{lines}\nAnnotate a cache or a "
            f"metric in the body of a class with ClassVar. End any other harmless line with `{IGNORE_COMMENT}`"
        )


def refusal(reason: str, machine: StateMachine, codec: ValueCodec) -> ConfigurationError:
    """Return the error that refuses a class, and lists its other mistakes, so that one edit can correct them all."""
    return ConfigurationError(
        "\n".join([reason, *(each for each in find_pitfalls(machine, codec) if each not in reason)])
    )


@lru_cache(maxsize=1024)
def _warn_once(cls: type, problems: tuple[str, ...]) -> None:
    _log.warning(
        "%s may fail, lose data in a restart, or differ between members:\n- %s", cls.__name__, "\n- ".join(problems)
    )


def _is_silenced(cls: type[StateMachine], finding: str) -> bool:
    """Return whether IGNORE_COMMENT is on the `class` statement, or on the declaration of what a finding names."""
    named = re.findall(r"\b(\w+)\.(\w+)", finding)  # such as "Shop.close" or "Order.paid_on"
    named += [(owner, name) for name, owner in re.findall(r"attribute '(\w+)' of (\w+)", finding)]
    named.append((cls.__name__, ""))
    with suppress(Exception):  # the finding then stays in the report
        in_module = getattr(sys.modules.get(cls.__module__), "__dict__", {}).values()
        known = [*in_module, *classes_in(annotations_and_modules(cls)[0]), *reversed(cls.__mro__)]
        classes = {each.__name__: each for each in known if issubclass(type(each), type)}
        return any(is_ignored(classes[owner], member) for owner, member in named if owner in classes)
    return False


def _in_class_body(machine: StateMachine) -> Iterator[str]:
    """Find values in the body of the class that do not work there, such as `items = []`."""
    cls: Any = type(machine)
    for name, value in shared_values(machine).items():
        where = f"{cls.__name__}.{name}"
        kind: Any = type(value)
        wrapped = value.fget if kind is property else _wrapped_by(value)
        if isinstance(wrapped, Method):  # `@property` above `@query`
            yield f"{where} is not an operation: write @command or @query above its other decorators, without @property"
        elif kind.__module__ in ("pydantic.fields", "attr._make"):
            yield f"{where} stays a {kind.__name__}: write `= dataclasses.field(default_factory=...)`, or a value"
        elif _may_be_state(name, value, is_annotated=name in annotated_defaults(cls)) or (
            cls._pickles and not name.isupper() and can_change(value)
        ):
            yield (
                f"{where} is shared by all resources of the class, and changes to it may be lost in a restart: "
                + own_value_advice(cls, name, value, f", or `{name}: ClassVar = ...` if it is a constant")
            )


def _in_copied_constants(machine: StateMachine) -> Iterator[str]:
    """Find a default such as `tier: Tier = GOLD`, after which `self.tier == GOLD` is false."""
    cls: Any = type(machine)
    constants = {id(each): name for name, each in vars(sys.modules[cls.__module__]).items()} if cls._pickles else {}
    for name, value in annotated_defaults(cls).items():
        kind: Any = type(value)
        if id(value) in constants and kind.__eq__ is object.__eq__ and can_change(value):
            yield (
                f"{cls.__name__}.{name} starts as a copy of {constants[id(value)]} that does not equal it: make "
                f"{kind.__name__} an Enum, or give it an __eq__ and compare with =="
            )


def _wrapped_by(value: Any) -> Any:
    is_wrapper = type(value) in (FunctionType, staticmethod, classmethod) or type(value).__module__ == "functools"
    return getattr(value, "__wrapped__", None) if is_wrapper else None


def _may_be_state(name: str, value: Any, *, is_annotated: bool) -> bool:
    """Return whether a value in the class body is mutable, and not evidently a constant.

    A non-empty container without an annotation is assumed to be a constant table. If a command changes that table, the
    search in `determinism` reports the change.
    """
    kind: Any = type(value)
    if issubclass(kind, CONTAINERS) and kind.__hash__ is None:
        return not value or (is_annotated and not name.isupper())
    looks_like_data = is_annotated or may_hold_data(kind, is_users=False)  # a constant helper deserves no warning
    if looks_like_data and is_mutable_object(value) and not is_record(kind):  # such as `graph = DiGraph()`
        return not name.isupper()
    # Only records and annotated tuples remain. They count as constants if they are hashed by value.
    if name.isupper() or not (is_record(kind) or (is_annotated and issubclass(kind, tuple))):
        return False
    try:
        hash(value)
    except Exception:  # it is mutable, or has a mutable part
        return True
    return kind.__hash__ is object.__hash__


def _in_attributes(machine: StateMachine, codec: ValueCodec) -> Iterator[str]:
    """Find attributes that a snapshot cannot store.

    Each attribute is captured separately, because a capture ends at its first error.
    """
    cls: Any = type(machine)
    if cls._overrides_hook("snapshot") or cls._pickles:
        return
    exact: StateCodec = codec._exact(*annotations_and_modules(cls))
    loggers = {name for name, each in vars(machine).items() if is_logger(each)}
    hints = {name: each for name, each in state_annotations(cls).items() if name not in loggers}
    plain = {name: each for name, each in hints.items() if not (isinstance(each, type) and issubclass(each, StatePart))}
    yield from (with_pickle_advice(cls.__name__, each) for each in exact.unstorable_annotations(cls.__name__, plain))
    factories = {name: each.default_factory for name, each in vars(machine).items() if type(each) is defaultdict}
    if not cls._infers_state:
        return
    for name, value in vars(machine).items():
        if name not in loggers and not isinstance(value, Derived | StatePart | MachineHost):
            try:
                run_to_completion(
                    exact.capture(cls.__name__, [(name, value, hints.get(name, Any))], factories, _SAMPLE_SIZE)
                )
            except CopycatError as error:
                yield with_pickle_advice(cls.__name__, error)


def _in_signatures(cls: type[StateMachine], codec: ValueCodec) -> Iterator[str]:
    """Find parameters and results that cannot be sent, such as a dataclass with the field `note: str = None`."""
    for method in operation_methods(cls):
        try:
            hints = method._hints
        except ConfigurationError as error:
            if "type_name" in vars(cls):  # otherwise the class is being defined, and the name may follow
                yield str(error)
            continue
        for name, hint in hints.items():
            where = "the result" if name == "return" else f"the parameter {name!r}"
            yield from (f"in {where} of {method}, {each}" for each in codec._exact((hint,)).unstorable_classes())
        for record in classes_in(hints.values()):
            for each in dataclasses.fields(record) if dataclasses.is_dataclass(record) else ():
                if each.default is None and not shape_of(record).fields(record)[each.name].allows(type(None)):
                    yield f"a call fails if {record.__name__}.{each.name} is None: add `| None` to its annotation"


def _in_hooks(cls: type[StateMachine]) -> Iterator[str]:
    """Find a helper that has the name of a hook, such as `close(self, ticket)`."""
    for name, (occasion, parameter, pattern) in _HOOKS.items():
        function = inspect.getattr_static(cls, name)
        is_called = cls._overrides_hook(name) and (name != "upgrade" or cls.latest_version > cls.type_version)
        if is_called and type(function) is FunctionType and _is_helper(cls, name, inspect.unwrap(function), pattern):
            signature = ", ".join(filter(None, ["self", parameter]))
            yield (
                f"{cls.__name__}.{name} has the name of a hook, so Copycat calls it {occasion}: write `def _{name}(` "
                f"for a helper, or `def {name}({signature})` for the hook"
                + (", with both snapshot and restore" if name in ("snapshot", "restore") else "")
            )


def _is_helper(cls: type[StateMachine], name: str, function: FunctionType, pattern: str) -> bool:
    """Return whether a method with the name of a hook is evidently not written as that hook."""
    signature = inspect.signature(function)
    try:
        signature.bind(*[None] * (2 if pattern else 1))  # `self`, and the hook's argument if it has one
    except TypeError:
        return True
    # As hooks, `snapshot` and `restore` come as a pair, unless one of them extends the inherited method.
    calls_super = name in function.__code__.co_names
    if name in ("snapshot", "restore") and not calls_super:
        return _calls_own_restore(cls) or not cls._overrides_hook("restore" if name == "snapshot" else "snapshot")
    # Judge the first parameter by its annotation if that is specific, and otherwise by its name.
    parameters = [*signature.parameters.values()][1:]
    if not pattern or not parameters or parameters[0].kind is inspect.Parameter.VAR_POSITIONAL:
        return False
    hint = parameters[0].annotation
    text = hint.__name__ if isinstance(hint, type) else str(hint)
    if hint is not signature.empty and text not in ("Any", "object"):
        return not re.fullmatch(pattern, text)
    return not (parameters[0].name.startswith("_") or re.fullmatch(pattern, parameters[0].name))


def _calls_own_restore(cls: type[StateMachine]) -> bool:
    """Return whether the other methods of a class call both `snapshot` and `restore`, as they do for an undo."""
    names = set[str]()
    for base in set(cls.__mro__).difference(StateMachine.__mro__):
        for name, member in vars(base).items():
            function = member.function if issubclass(type(member), Method) else member
            if type(function) is FunctionType and name not in ("snapshot", "restore"):
                names.update(inspect.unwrap(function).__code__.co_names)
    return {"snapshot", "restore"} <= names


def _in_source(machine: StateMachine, codec: ValueCodec) -> Iterator[str]:
    """Report the lines that `determinism` suspects, except those that only store an object of a storable class."""
    for suspect in find_suspects(machine):
        if suspect.stored_class is None:
            yield str(suspect)
        elif not machine._pickles and codec._exact((suspect.stored_class,)).unstorable_classes():
            yield with_pickle_advice(type(machine).__name__, suspect)


def _in_decimal_context(cls: type[StateMachine]) -> Iterator[str]:
    """Find `decimal.getcontext().prec = 6` in a program whose state machine uses Decimal."""
    # Prefer the settings at the definition of the class, because this thread may have another decimal context.
    at_definition = (getattr(each, "_decimal_settings", "") for each in operation_methods(cls))
    settings = next(filter(None, at_definition), changed_decimal_settings())
    modules = [getattr(sys.modules.get(base.__module__), "__dict__", {}) for base in cls.__mro__]
    if not settings or not any("Decimal" in each or "decimal" in each for each in modules):
        return
    files = [*(each.get("__file__") for each in modules), getattr(sys.modules.get("__main__"), "__file__", None)]
    lines = (line for file in files if file for line in linecache.getlines(file))
    if not any(IGNORE_COMMENT in line and re.search(r"[gs]etcontext|\.(prec|rounding)\b", line) for line in lines):
        yield (
            f"{cls.__name__} may compute other results on each member and in tests, because a change of "
            f"decimal.getcontext() is not stored: write `with decimal.localcontext({settings}):` in its "
            "methods instead"
        )
