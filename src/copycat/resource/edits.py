"""Finds out whether a state machine class was edited in a way that would misread the stored data.

Each member announces a digest of each class's schema. Once all members announce the same digest, the leader records the
schema among the capabilities, so it is in the log and in every later snapshot. This module only warns.
`copycat.raft.server.start_check` refuses a start for the findings that remain at the end of a member's own data.

Source: protocol §7.2.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from inspect import CO_VARARGS, signature, unwrap
from numbers import Number
from sys import intern
from types import FunctionType, MethodType
from typing import Any, Final, get_args

from copycat.errors import DecodeError, SnapshotError
from copycat.io.records import is_record
from copycat.raft.machine.context import ReplicaContext
from copycat.raft.machine.host import MachineHost
from copycat.raft.machine.tables import PLAIN_TYPES, state_annotations, state_part_attribute_names
from copycat.raft.machine.timers import Timer
from copycat.raft.machine.user_state import NEW_PART_ADVICE, UserState, _parameter_hints
from copycat.raft.protocol.operations import Command, Method, operation_methods
from copycat.raft.protocol.state_machine import StateMachine, StatePart
from copycat.resource.event_stream import EventStream
from copycat.util.renames import Declarations, InitialValue
from copycat.util.typedefs import TypeHint

_log = logging.getLogger(__name__)

_TEXT_CHARACTERS_MAX: Final = 40


def check_class(
    context: ReplicaContext, host: MachineHost, classes: Mapping[type, Declarations], *, checks_timers: bool
) -> None:
    """Warn, and set `host.misreading`, if a resource's class would misread the data of the recorded schema.

    Args:
        checks_timers: False if the timers were checked before, or set by this class.
    """
    host.misreading = ""
    state = host.user_state
    recorded = host.recorded_schema
    if state is None or not recorded or recorded == state.exact.schema(declared := classes[type(host.machine)]):
        return
    timers = context.timers.pending_by_method(host.target) if checks_timers else {}
    refusals, warnings = state.exact.find_edits(recorded, declared, frozenset(timers))
    if not refusals:
        problems = (_timer_problem(host.machine, state, each) for each in timers.values())
        refusals = [each for each in problems if each]
    if refusals:
        host.misreading = intern("; also, ".join(dict.fromkeys(refusals)))
        warnings = [f"{declared.cls.__name__} may misread data of another release: {host.misreading}", *warnings]
    for each in warnings:
        _warn_once(declared.cls, each)


def _timer_problem(machine: StateMachine, state: UserState, timers: Iterable[Timer]) -> str:
    """Say why a method cannot take the arguments of its timers, which would otherwise fail on all members at once."""
    counts = set[int]()
    for timer in timers:
        name = state.present_name(timer.method)
        if name is None or (method := getattr(type(machine), name, None)) is None:
            break
        bound = MethodType(method.function, machine) if isinstance(method, Method) else getattr(machine, name)
        try:
            arguments = state.decode_timer_arguments(timer.method, timer.arguments)
            if len(arguments) not in counts:
                counts.add(len(arguments))
                signature(bound, follow_wrapped=False).bind(*arguments)
        except DecodeError as error:
            return f"a timer cannot call {name!r}: {error}"
        except TypeError as error:
            return f"a timer cannot call {name!r}: {error}: keep its parameters, and give new ones a default"
    return ""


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


def find_declarations(machine: StateMachine, state: UserState) -> Declarations:
    """Return what the class of a new state machine declares. Only an object shows what `__init__` assigns."""
    cls: Any = type(machine)
    attributes = {}
    defaults = {}
    hints = {}
    streams = []
    with suppress(SnapshotError):  # the registration of the class reports it
        if not cls._overrides_hook("snapshot"):
            hints = state_annotations(cls) | {name: Any for name, _ in state.unannotated_classes(machine)}
    for name, hint in hints.items():
        default = getattr(cls, name, ...)
        events = get_args(getattr(default, "__orig_class__", None)) if isinstance(default, StatePart) else ()
        attributes[state.stored_name(name)] = events[0] if events else hint
        if isinstance(default, EventStream):
            streams.append(state.stored_name(name))
        with suppress(Exception):  # it has no value yet, or a value that the registration reports
            if not isinstance(value := getattr(machine, name), StatePart):
                defaults[state.stored_name(name)] = _describe_value(value, state)
    commands = {}
    for each in operation_methods(cls):
        if issubclass(each.operation, Command):
            suffix = f" since {each.since}" if each.since > 1 else ""
            stars = dict(zip(each._variadic_names, ("*", "**"), strict=True))
            names = [stars.get(name, "") + name for name in each.parameters]
            commands[each.log_name + suffix] = dict(zip(names, each.kinds, strict=True))
    methods = {state.stored_name(name): each for name, each in _timer_methods(cls)}
    return Declarations(
        cls=cls,
        version=cls.latest_version,
        streams=streams,
        attributes=attributes,
        defaults=defaults,
        commands=commands,
        methods=methods,
    )


def _describe_value(value: Any, state: UserState) -> InitialValue:
    cls: Any = type(value)
    kind = "number" if isinstance(value, Number) else cls.__name__
    if isinstance(value, Enum):
        kind = "member of an Enum"
    elif is_record(cls) or hasattr(cls, "_fields"):
        kind = "record"
    text = ascii(value)[:_TEXT_CHARACTERS_MAX] if cls in PLAIN_TYPES else ""
    return InitialValue(kind=kind, text=text, digest=state.digest(value))


def _timer_methods(cls: Any) -> Iterator[tuple[str, dict[str, TypeHint]]]:
    for name in dir(cls):
        member = getattr(cls, name, None)
        function = member.function if isinstance(member, Method) else member
        if type(function) is FunctionType and (function is not member or not hasattr(StateMachine, name)):
            code = getattr(unwrap(function), "__code__", function.__code__)
            names = code.co_varnames[1 : code.co_argcount]
            if code.co_flags & CO_VARARGS:
                names += (f"*{code.co_varnames[code.co_argcount + code.co_kwonlyargcount]}",)
            yield name, dict(zip(names, _parameter_hints(cls, name, len(names)), strict=True))


@lru_cache(maxsize=1024)
def _warn_once(_machine: type, warning: str) -> None:
    _log.warning("%s", warning)
