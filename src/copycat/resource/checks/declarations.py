"""Reads the attributes, operations and timer methods that a user's state machine class declares."""

from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from inspect import CO_VARARGS, signature, unwrap
from types import FunctionType
from typing import Any, Final, get_args

from msgspec.structs import replace

from copycat.errors import SnapshotError
from copycat.io.records import is_record
from copycat.raft.machine.tables import PLAIN_TYPES, state_annotations, state_part_attribute_names
from copycat.raft.machine.user_state import NEW_PART_ADVICE, UserState, _parameter_hints
from copycat.raft.protocol.methods import Method, operation_methods
from copycat.raft.protocol.operations import Command
from copycat.raft.protocol.state_machine import StateMachine, StatePart
from copycat.resource.event_stream import EventStream
from copycat.util.class_edits import Declarations, InitialValue
from copycat.util.renames import declared_renames
from copycat.util.typedefs import TypeHint

_TEXT_CHARACTERS_MAX: Final = 40


def unrestorable_parts(machine: StateMachine) -> Iterator[str]:
    """Yield a report for each `StatePart` that a machine lacks before `upgrade`, and that a restore cannot create."""
    cls: Any = type(machine)
    for name in state_part_attribute_names(cls):
        if not hasattr(machine, name):
            part: Any = state_annotations(cls)[name]
            try:
                signature(part.__init__).bind(None)
            except TypeError as error:
                yield f"attribute {name!r} of {cls.__name__} could not be restored: {error}; {NEW_PART_ADVICE}"


def find_declarations(machine: StateMachine, state: UserState, *, has_defaults: bool = True) -> Declarations:
    """Return the declarations of a new state machine's class.

    This takes an instance, because the class does not show the attributes that `__init__` assigns.

    Args:
        has_defaults: Whether to describe the initial values.
    """
    from copycat.resource.checks.determinism import has_varying_default  # most programs have no classes of their own

    cls: Any = type(machine)
    interface = find_interface(cls)
    attributes = {}
    defaults = {}
    hints = {}
    with suppress(SnapshotError):  # the registration of the class reports it
        if not cls._overrides_hook("snapshot"):
            hints = state_annotations(cls) | {name: Any for name, _ in state.unannotated_classes(machine)}
    for name, hint in hints.items():
        attributes[state.stored_name(name)] = _content_hint(_class_attribute(cls, name), hint)
        with suppress(Exception):  # it has no value yet, or a value that the registration reports
            if has_defaults and not isinstance(value := getattr(machine, name), StatePart):
                defaults[state.stored_name(name)] = _describe_value(value, state)
    methods = [(state.stored_name(name), *rest) for name, *rest in _timer_methods(cls)]
    return replace(
        interface,
        attributes=attributes | interface.attributes,
        defaults=defaults,
        methods={name: parameters for name, parameters, _ in methods},
        required={name: count for name, _, count in methods},
        pickles=cls._pickles,
        has_varying_default=lambda record, field: has_varying_default(cls, record, field),
    )


def find_interface(cls: type[StateMachine]) -> Declarations:
    """Return the operations and event streams of a class. This creates no object, because a client never does."""
    first_names = {new: old for old, new in declared_renames(cls).items()}
    streams = {
        first_names.get(name, name): _content_hint(member, EventStream)
        for name in dir(cls)
        if isinstance(member := _class_attribute(cls, name), EventStream)
    }
    commands: dict[str, dict[str, TypeHint]] = {}
    queries: dict[str, dict[str, TypeHint]] = {}
    results = {}
    arguments_min = {}
    for each in operation_methods(cls):
        key = each.log_name
        if each.since > 1:
            key += f" since {each.since}"
        # `def tag(self, item, *labels, **options)` has the parameters "item", "*labels" and "**options".
        stars = dict(zip(each._variadic_names, ("*", "**"), strict=True))
        names = [stars.get(name, "") + name for name in each.parameters]
        parameters = dict(zip(names, each.kinds, strict=True))
        if issubclass(each.operation, Command):
            commands[key] = parameters
        else:
            queries[key] = parameters
        results[key] = each._hints.get("return", Any)
        if key in commands:
            arguments_min[key] = each.count_min
    return Declarations(
        cls=cls,
        version=cls.latest_version,
        streams=[*streams],
        attributes=streams,
        defaults={},
        commands=commands,
        arguments_min=arguments_min,
        queries=queries,
        results=results,
        methods={},
        required={},
    )


def _class_attribute(cls: type, name: str) -> object:
    with suppress(Exception):  # a user's descriptor may need an object
        return getattr(cls, name)
    return None


def _content_hint(default: object, hint: TypeHint) -> TypeHint:
    """Return the type argument of a part such as `EventStream[Payment]()`, or else `hint`."""
    if isinstance(default, StatePart) and (arguments := get_args(getattr(default, "__orig_class__", None))):
        hint = arguments[0]
    return hint


def _describe_value(value: object, state: UserState) -> InitialValue:
    cls: type = type(value)
    kind = cls.__name__
    if isinstance(value, Enum):
        kind = "member of an Enum"
    elif is_record(cls) or hasattr(cls, "_fields"):
        kind = "record"
    text = ascii(value)[:_TEXT_CHARACTERS_MAX] if cls in PLAIN_TYPES else ""
    return InitialValue(kind=kind, text=text, digest=state.digest(value))


def _timer_methods(cls: type) -> Iterator[tuple[str, dict[str, TypeHint], int]]:
    """Yield the name of each method, its positional parameters, and the number of its required parameters."""
    for name in dir(cls):
        member = _class_attribute(cls, name)
        function = member.function if isinstance(member, Method) else member
        # A hook such as `close` is no timer method, but a command with that name is.
        is_hook = function is member and hasattr(StateMachine, name)
        if type(function) is not FunctionType or is_hook:
            continue
        # A decorator's wrapper usually has only `*args` and `**kwargs`.
        if isinstance(inner := unwrap(function), FunctionType):
            function = inner
        code = function.__code__
        optional = len(function.__defaults__ or ()) + len(function.__kwdefaults__ or ())
        required = code.co_argcount - 1 + code.co_kwonlyargcount - optional
        names = code.co_varnames[1 : code.co_argcount]
        if code.co_flags & CO_VARARGS:
            names += (f"*{code.co_varnames[code.co_argcount + code.co_kwonlyargcount]}",)
        yield name, dict(zip(names, _parameter_hints(cls, name, len(names)), strict=True)), required
