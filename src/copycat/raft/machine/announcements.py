"""What a member announces about the commands of users' state machines, so that a new command waits for all members.

Every member refuses a call whose command, or whose number of arguments, the log does not list. But a client always
sends all fields, so a new field would stop every call of its command until the deployment ends. Members therefore also
announce a digest of each default value. The leader accepts trailing arguments that not all members have, if they have
an announced default, and marks the call with `DEFAULTED`. The log keeps their values, because a default can change.

Source: protocol §7.2.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import fields
from decimal import Decimal
from hashlib import blake2b
from inspect import signature
from types import CodeType, FunctionType, GenericAlias
from typing import Any, Final, NamedTuple

from copycat.errors import DecodeError, SerializationError, TooLargeError
from copycat.raft.machine.host import MachineHost
from copycat.raft.protocol.entries import Capability, argument_count_capability, command_capability
from copycat.raft.protocol.exact import ArgumentCodec
from copycat.raft.protocol.methods import Method, operation_methods
from copycat.raft.protocol.operations import Operation, Query
from copycat.raft.protocol.value_codec import ValueCodec
from copycat.util.typedefs import TypeHint

ANNOUNCED_BYTES_MAX: Final = 40_000
"""The room for capabilities in a hello. It has at most 64 KiB, and also holds defaults and the members' starts."""

DEFAULTS_MAX: Final = 1000
"""The most defaults that a member announces. Each takes nine bytes."""

_PLAIN_CLASSES: Final = (bool, int, float, str, bytes, bytearray, tuple, list, set, frozenset, dict, deque, Decimal)


class Announcement(NamedTuple):
    """The commands of one or more classes.

    Attributes:
        commands: The commands of all versions.
        method_counts: The numbers of arguments that `@command` methods accept.
        field_counts: The numbers of fields that `Command` classes accept.
        defaults: The result of `default_digest` for each argument that some members may lack.
    """

    commands: frozenset[Capability] = frozenset()
    method_counts: frozenset[Capability] = frozenset()
    field_counts: frozenset[Capability] = frozenset()
    defaults: frozenset[int] = frozenset()

    def union(self, other: "Announcement") -> "Announcement":
        """Return all that either announcement has."""
        return Announcement(
            self.commands | other.commands,
            self.method_counts | other.method_counts,
            self.field_counts | other.field_counts,
            self.defaults | other.defaults,
        )


def fit_into_hello(*choices: Collection[Capability]) -> list[Capability]:
    """Return the first of `choices` that a hello has room for, or else the last, in sorted order."""
    fitting = (each for each in choices if sum(len(name.encode()) + 6 for name, _ in each) <= ANNOUNCED_BYTES_MAX)
    return sorted(next(fitting, choices[-1]))


def find_announcement(host: MachineHost, *, has_method_defaults: bool = False) -> Announcement:
    """Return the commands that a state machine has registered, for its current version and all later versions.

    Args:
        has_method_defaults: Whether to announce the default arguments of `@command` methods, too.
    """
    if host.user_state is None:  # built-in commands are never removed, and new ones wait for a level
        return Announcement()
    cls = type(host.machine)
    name = cls.type_name
    methods = operation_methods(cls)
    log_names = {each.operation_id: each.log_name for each in methods}
    commands = set[Capability]()
    method_counts = set[Capability]()
    table = host.table.copy()
    for version in range(host.version, cls.latest_version + 1):
        if version > host.version:
            table.upgrade(version)
        commands |= {command_capability(name, version, log_names.get(each, str(each)), each) for each in table.commands}
        method_counts |= {
            argument_count_capability(name, version, each.log_name, each.operation_id, count)
            for each in methods
            if each.operation_id in table.commands and each.since <= version < each.until
            for count in range(each.count_min, len(each.parameters) + 1)
        }
    field_counts = set[Capability]()
    defaults = set[int]()
    classes = [(each.operation_id, *_fields_of(each)) for each in host.user_state.command_classes]
    # The counts of an id apply to all versions. So they are announced for version 0, and all its classes need counts.
    uncounted = {number for number, counts, _ in classes if not counts}
    for number, counts, values in classes:
        if number in uncounted:
            continue
        field_counts |= {argument_count_capability(name, 0, str(number), number, each) for each in counts}
        defaults.update(_digests(host._codec, name, number, ((place, value, Any) for place, value in values.items())))
    for method in methods if has_method_defaults else ():
        if method.kind is not Query:
            defaults.update(_digests(host._codec, name, method.operation_id, _defaults_of(method)))
    return Announcement(frozenset(commands), frozenset(method_counts), frozenset(field_counts), frozenset(defaults))


def default_digest(type_name: str, operation_id: int, position: int, encoded: bytes) -> int:
    """Return the 64-bit digest which says that an argument of a command has the default value `encoded`."""
    subject = f"{type_name} {operation_id} {position} ".encode()
    return int.from_bytes(blake2b(subject + encoded, digest_size=8).digest())


def without_new_defaults(host: MachineHost, operation_id: int, data: bytes, defaults: Collection[int]) -> bytes:
    """Return a call's arguments without the trailing ones that some member lacks, if they all have their defaults."""
    name = host.machine.type_name
    counts = host._context.argument_counts.get(name, {}).get(operation_id)
    if not counts or (count := host._codec._tuple_length(data)) in counts or 0 <= count <= max(counts):
        return data
    kept = max(counts)
    exact: ArgumentCodec = host._codec._exact(())
    try:
        new = exact.split_arguments(data)[kept:]
    except DecodeError:
        return data
    if new and all(default_digest(name, operation_id, at, each) in defaults for at, each in enumerate(new, kept)):
        return exact.keep_first_arguments(data, kept)
    return data


def _fields_of(operation: Any) -> tuple[range, dict[int, Any]]:
    """Return how many arguments the constructor of a command class takes, and its defaults by position.

    The range is empty if the signature does not tell. Calls with any number of arguments are then applied.
    """
    if not isinstance(operation.__init__, FunctionType):
        return range(0), {}
    try:
        # A decorator may pass other arguments than it receives.
        parameters = signature(operation, follow_wrapped=False).parameters.values()
    except NameError:  # for an annotation that only type checkers can resolve
        return range(0), {}
    if any(each.kind is each.VAR_POSITIONAL for each in parameters):
        return range(0), {}
    positional = [each for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
    sent_count = len(fields(operation)) if hasattr(operation, "__dataclass_fields__") else 0
    if operation.arguments is Operation.arguments and sent_count > len(positional):
        return range(0), {}  # clients send every field, and the constructor's error then names the cause
    optional = {place: each for place, each in enumerate(positional) if each.default is not each.empty}
    defaults = {}
    for place, parameter in optional.items():
        field = getattr(operation, "__dataclass_fields__", {}).get(parameter.name)
        if not callable(factory := getattr(field, "default_factory", None)):
            defaults[place] = parameter.default
        elif _is_constant_factory(factory):  # with any other, calls that have the field wait for all members
            with suppress(Exception):  # it would fail for every caller who omits the field, too
                defaults[place] = factory()
    return range(len(positional) - len(optional), len(positional) + 1), defaults


def _is_constant_factory(factory: object) -> bool:
    """Return whether calling `factory` certainly has no effect, as with `list` or `lambda: [Decimal(1)]`."""
    if not isinstance(factory, FunctionType):
        return _is_plain_class(factory)
    code = factory.__code__
    if code.co_argcount or code.co_kwonlyargcount or code.co_freevars or CodeType in map(type, code.co_consts):
        return False
    scope = {each.__name__: each for each in _PLAIN_CLASSES} | factory.__globals__
    return all(_is_plain_class(scope.get(name)) for name in code.co_names)


def _is_plain_class(value: object) -> bool:
    return isinstance(value, type) and value in _PLAIN_CLASSES


def _defaults_of(method: Method) -> Iterator[tuple[int, Any, TypeHint]]:
    for place, (name, kind) in enumerate(zip(method.parameters, method.kinds, strict=True)):
        if name in method.defaults:
            yield place, method.defaults[name], kind


def _digests(
    codec: ValueCodec, type_name: str, operation_id: int, defaults: Iterable[tuple[int, Any, TypeHint]]
) -> Iterator[int]:
    for place, value, kind in defaults:
        with suppress(SerializationError, TooLargeError):  # no client can send such a default either
            hint: Any = GenericAlias(tuple, (kind,))
            data = codec.encode_by_type((value,), hint) or codec.encode_value((value,))
            yield default_digest(type_name, operation_id, place, codec._exact(()).split_arguments(data)[0])
