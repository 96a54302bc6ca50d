"""Operations: commands change state, queries do not. Also how fresh the answer to a query must be.

An operation is an object of a class, or a call of a `Method` of a state machine. A class has an explicit id, unique
within its state machine and never reused. Its dataclass fields, in order, are its arguments on the wire.
`TypedOperations` encodes both, and makes of each result, or error, what the caller gets.

Source: protocol §3.4 to §3.7, §7.2.
"""

import enum
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields
from functools import cached_property, partial
from itertools import combinations
from math import inf
from operator import contains
from types import FunctionType, UnionType, new_class
from typing import Any, ClassVar, Final, Generic, Protocol, Self, TypeVar, Union, get_args, get_origin, get_type_hints
from zlib import crc32

from copycat.errors import ApplicationError, ConfigurationError, CopycatError, DecodeError, Outcome, SerializationError
from copycat.raft.protocol.rights import Right

R = TypeVar("R")


class ConsistencyLevel(enum.IntEnum):
    """The minimum freshness of the answer to a query.

    Attributes:
        LINEARIZABLE: sees every write acknowledged before the query was called. Costs a round to a majority.
        LINEARIZABLE_LEASE: sees these writes, too, unless a clock drifts by a fifth during a lease. The leader answers
            alone.
        SERIALIZABLE: sees the client's own writes, and never older data than before. Any server with recent data
            answers. If the leader is cut off from its majority, the data may be as old as the election timeout plus two
            heartbeats.
    """

    SERIALIZABLE = 1
    LINEARIZABLE_LEASE = 2
    LINEARIZABLE = 3
    # The same levels by the names later versions of the original used.
    SEQUENTIAL = 1
    BOUNDED_LINEARIZABLE = 2


class PersistenceMode(enum.IntEnum):
    """The life of a value: until removed (PERSISTENT), or until the session that wrote it ends (EPHEMERAL)."""

    PERSISTENT = 0
    EPHEMERAL = 1


class Operation(Generic[R]):
    """A command or a query whose result is an R. Subclass `Command` or `Query`, not this."""

    operation_id: ClassVar[int] = -1

    def __init_subclass__(cls, id: int | None = None, **options: Any) -> None:  # reads as it is meant
        super().__init_subclass__(**options)
        if id is not None:
            if not 0 <= id < 1 << 16:
                raise ConfigurationError(f"the id of operation {cls.__name__} must be 0 to 65535, not {id}")
            cls.operation_id = id

    def arguments(self) -> tuple[Any, ...]:
        """The values of the fields, in order."""
        return tuple(getattr(self, field.name) for field in fields(self))  # type: ignore[arg-type]  # a dataclass


class Command(Operation[R]):
    """An operation that changes data. It takes effect exactly once, in the order of the calls of its session."""


class Query(Operation[R]):
    """An operation that only reads. `consistency` is its default consistency level."""

    consistency: ClassVar[ConsistencyLevel] = ConsistencyLevel.LINEARIZABLE


RESULT_TOO_LARGE = "ResultTooLargeError"
"""The kind of a Failure that stands for a result too large to be sent; of a command, which was applied."""

RESULTS_TOO_LARGE = "ResultsTooLargeError"
"""The kind of Failures that stand for several results whose frame was too large: some may have been refusals. Not the
name of a refusal, for earlier clients would believe that nothing was done."""


class OperationFailure:
    """A result that is an exception: its class name and its message. The message stays outside state hashes.

    Args:
        outcome: NOT_APPLIED of an operation that was refused before it began, APPLIED of one that was under way;
            UNKNOWN where a release answers, or a level is in force, that does not say.
    """

    __slots__ = ("kind", "message", "outcome")

    def __init__(self, kind: str, message: str, outcome: Outcome = Outcome.UNKNOWN) -> None:
        self.kind = kind
        self.message = message
        self.outcome = outcome

    def __repr__(self) -> str:
        return f"Failure({self.kind!r}, {self.message!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, OperationFailure) and (self.kind, self.message) == (other.kind, other.message)

    def __hash__(self) -> int:
        return hash((self.kind, self.message))


class Encoded:
    """A result as it was when it was returned: its bytes."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __len__(self) -> int:
        return len(self.data)


class Oversized:
    """Stands for a result or an event that is too large to be sent. Its length is that of the encoding."""

    __slots__ = ("_size",)

    def __init__(self, size: int) -> None:
        self._size = size

    def __len__(self) -> int:
        return self._size


SHARED_EVENT_BYTES_MIN = 1 << 10
"""A larger event is kept once for all handles."""


class SharedEvent:
    """An encoded event that is kept as its own header and the end of another event. `bytes(event)` joins them.

    Events for different handles differ only in the number of the handle, so a large one is kept once for all.
    """

    __slots__ = ("_header", "_rest")

    def __init__(self, header: bytes, rest: memoryview) -> None:
        self._header = header
        self._rest = rest

    def __len__(self) -> int:
        return len(self._header) + len(self._rest)

    def __bytes__(self) -> bytes:
        return self._header + self._rest

    def __eq__(self, other: object) -> bool:
        return isinstance(other, bytes | SharedEvent) and bytes(self) == bytes(other)

    def __hash__(self) -> int:
        return hash(bytes(self))


ErrorClasses = Mapping[str, type[Exception]]
"""By name, those exceptions of a state machine that callers get as themselves, because both know the class; instead of
others they get an ApplicationError. See `StateMachine`, `errors`."""


class ResultDecoder:
    """Makes the result of an operation from what the state machine returned, and the error from what it raised."""

    __slots__ = ("_decode", "_errors")

    def __init__(self, decode: Callable[[Any], Any], errors: ErrorClasses) -> None:
        self._decode = decode
        self._errors = errors

    def __call__(self, result: Any) -> Any:
        return self._decode(result)

    def within(self, decode: Callable[[Any], Any]) -> "ResultDecoder":
        """One that decodes in another way, with the same errors."""
        return ResultDecoder(decode, self._errors)

    def error(self, known: CopycatError) -> Exception:
        """An exception of the class that the state machine raised, with its text, if callers get it; else `known`."""
        return raised_again(known, [self._errors])


def raised_again(known: CopycatError, errors: Iterable[ErrorClasses]) -> Exception:
    """Make the error that the state machine raised; `known` if callers do not get it as itself.

    Args:
        errors: of each machine that may have raised it. Where two have different classes of that name, none is right.
    """
    if not isinstance(known, ApplicationError):
        return known
    kinds = {found for each in errors if (found := _class_of(known.kind, each)) is not None}
    if len(kinds) != 1:
        return known
    (kind,), text = kinds, str(known)
    other: Exception = known
    # Its `__init__` may have arguments of its own.
    ways: tuple[Callable[[str], Exception], ...] = kind, partial(kind.__new__, kind)
    for make in ways:
        try:
            raised = make(text)
            is_same = str(raised) == text
        except Exception:
            continue
        raised.__cause__ = known  # which has the outcome
        if is_same:
            return raised
        other = raised if other is known else other  # a KeyError shows the text of its text
    return other


def _class_of(name: str, errors: ErrorClasses) -> type[Exception] | None:
    """Find the class of that name: one of these, or a subclass, as far as this process has it."""
    left = list(errors.values())
    if name in errors:
        return errors[name]
    for each in left:
        for subclass in each.__subclasses__():
            if subclass.__name__ == name:
                return subclass
            left.append(subclass)
    return None


def error_for_caller(known: CopycatError, decode: object) -> Exception:
    """Make the error that a call raises whose result would be made by `decode`."""
    return decode.error(known) if isinstance(decode, ResultDecoder) else known


class ValueCodec(Protocol):
    """The part of a Serializer for user-defined operations, and for what machines keep in snapshots.

    Injected, because `raft` does not import the serializer.
    """

    def encode_value(self, value: Any) -> bytes: ...

    def decode_value(self, data: bytes, kind: Any, /) -> Any: ...

    def value_encoder(self, kind: Any, /) -> Callable[[Any], bytes]:
        """`encode_value` for values that are to be read as `kind`."""

    def value_decoder(self, kind: Any, /) -> Callable[[bytes], Any]:
        """`decode_value` for values that are to be read as `kind`."""

    def encode_row(self, row: tuple[Any, ...], /) -> bytes:
        """`encode_value` of a tuple of None, bools, ints, texts and bytes."""

    def row_decoder(self, kind: Any, otherwise: Callable[[bytes], Any], /) -> Callable[[bytes], Any]:
        """Reads what `encode_row` wrote as `kind`, a tuple; `otherwise` does what does not fit."""

    def decode_key(self, data: bytes, kind: Any, /) -> Any: ...

    def _encode_result(self, value: Any, /) -> bytes:
        """`encode_value`, which does not build a value that is far too large."""

    def _encode_plain_within(self, value: Any, size_max: int, is_depth_limited: bool, /) -> bytes | int:
        """Encode what MessagePack knows, as such; of a value above `size_max`, return only the size.

        Raises SerializationError for what not every Python could read, if `is_depth_limited`.
        """

    def encode_by_type(self, value: Any, kind: Any, /) -> bytes | None:
        """Encode what `encode_value` refuses for Enums that are not registered, if `kind` names them; else None."""

    def encode_state(self, value: Any) -> bytes:
        """Encode a value of any size, None too. Raises SerializationError."""

    def encode_attribute(self, value: Any, *, to_compare: bool = False) -> Generator[None, None, bytes]:
        """Encode as `encode_state` does, or `encode_comparable`, to be read with a type; in steps, before whose end it
        must not change."""

    def copy_attribute(self, value: Any, /) -> Generator[None, None, Iterator[bytes]]:
        """Copy an attribute as `encode_attribute` encodes it, in pieces, of which most are encoded when they are asked
        for."""

    def encode_comparable(self, value: Any) -> bytes:
        """Encode as `encode_state` does, without the fields of objects that have their default: to compare, not to
        decode."""

    def encode_lasting(self, value: Any, kind: Any, /) -> bytes:
        """Encode a value to be kept, and read as `kind`, without the fields that have their default."""

    def decode_state(self, data: bytes, kind: Any = Any, /) -> Any:
        """Decode what `encode_state` encoded, as `kind`. Raises DecodeError."""


RESERVED: Final = frozenset({
    *("check_open", "close", "command", "commit", "configure", "decode", "decode_key", "default_timeout", "delete"),
    *("executor", "expire", "is_closed", "latest_version", "machine", "machine_class", "on_event", "path", "query"),
    *("register", "restore", "serializer", "session", "snapshot", "submit", "subscription", "type_arguments"),
    *("type_name", "type_version", "upgrade", "with_consistency", "with_guard", "with_timeout"),
})  # fmt: skip
"""Names that an operation cannot have, because StateMachine or Resource has them. Nothing is ever added here: a name
that Copycat needs later yields to classes that have a method of that name already."""

# In the flags of code, see the module inspect.
_VARIABLE_ARGUMENTS = 0x04
_VARIABLE_KEYWORDS = 0x08
_GENERATOR = 0x20
_COROUTINE = 0x80
_ASYNC_GENERATOR = 0x200

OF_ANNOTATIONS: Final = ("operation", "kinds", "_classes", "_hints")
"""What a Method works out from its annotations when it is first asked."""

_FLAT: Final = frozenset({str, bytes, int, bool, type(None)})


class Method:
    """A method of a state machine that is an operation, as the servers know it. `copycat.resource.methods` makes it.

    A log outlives the program that wrote it. So editing the class must not change what the log says of a method. Its
    number comes from its name, not from its place, and all arguments are logged in order, also those that the caller
    left out.

    Args:
        kind: Command or Query.
        id: its number in the log, or the name that this comes from; None: its own name.
        since: the first version of the state machine that has it, and the first that does not any more.
        until: the first version of the state machine that has it, and the first that does not any more.
        needs: the rights that a user must have at the resource's path.
        precheck: a function of the class with the same parameters, see `Executor.register`, `check`.
        frees: whether it does nothing but remove, see there.
        options: what else there is to say in the body of the operation's class.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        kind: Any,
        *,
        id: int | str | None,
        since: int,
        until: int | None,
        needs: Right,
        precheck: Callable[..., None] | None = None,
        frees: bool = False,
        **options: Any,
    ) -> None:
        self.function = function
        self.kind = kind
        self.needs = needs
        self.precheck = precheck
        self.frees = frees
        self.since = since
        self.until = inf if until is None else until
        self.name = self._where = getattr(function, "__name__", repr(function))
        self._owner: type[Any] = object  # the class whose body it stands in
        self._id = id
        self._options = options
        self._type_arguments: TypeArguments = {}

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self.name = name
        self._where = f"{owner.__name__}.{name}"
        self._owner = owner

    def __repr__(self) -> str:
        return self._where

    def within(self, machine: type[Any]) -> Self:
        """The method as a class that fills in type variables has it, such as `Users(Store[User])`."""
        own = object.__new__(type(self))
        vars(own).update((name, each) for name, each in vars(self).items() if name not in OF_ANNOTATIONS)
        own._type_arguments = type_arguments(machine).get(self._owner, {})
        own._where = f"{machine.__name__}.{self.name}"
        return own

    @property
    def operation_id(self) -> int:
        """Its number in the log."""
        if isinstance(self._id, int):
            return self._id
        return crc32(self.log_name.encode()) & 0xFFFF

    @property
    def log_name(self) -> str:
        """The name that the log knows it by, whatever it is called now."""
        return self.name if self._id is None else str(self._id)

    @cached_property
    def operation(self) -> Any:
        """The class of its calls: a Command or a Query. Raises ConfigurationError for annotations without a meaning."""
        bases = (MethodCall, self.kind[self._hints["return"]])
        return new_class(self.name, bases, {"id": self.operation_id}, lambda body: body.update(self._options))

    # -- arguments -----------------------------------------------------------------------------------------------------

    @cached_property
    def parameters(self) -> tuple[str, ...]:
        """Their names, without `self`."""
        code = self.function.__code__
        return code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount]

    @cached_property
    def defaults(self) -> dict[str, Any]:
        """The defaults of the parameters that have one."""
        values = self.function.__defaults__ or ()
        last = self.parameters[: self.function.__code__.co_argcount - 1][-len(values) :]
        return {**dict(zip(last, values, strict=False)), **(self.function.__kwdefaults__ or {})}

    @cached_property
    def count_min(self) -> int:
        """The least number of arguments, when none after the last is there."""
        return max((place for place, name in enumerate(self.parameters, 1) if name not in self.defaults), default=0)

    @cached_property
    def kinds(self) -> tuple[Any, ...]:
        """The annotations of the parameters."""
        return tuple(map(self._hints.get, self.parameters))

    @cached_property
    def _classes(self) -> tuple[frozenset[Any], ...]:
        """The classes for each parameter whose objects fit it whatever they hold."""
        unions = (Union, UnionType)
        return tuple(frozenset(get_args(kind) if get_origin(kind) in unions else [kind]) for kind in self.kinds)

    @cached_property
    def _is_flat(self) -> bool:
        """Whether whatever fits the parameters is written as it stands."""
        return all(classes <= _FLAT for classes in self._classes)

    def _are_plain(self, arguments: tuple[Any, ...]) -> bool:
        """Whether they are as annotated, which need not be so when this says no."""
        classes = (*map(type, arguments),)
        return classes == self.kinds or (len(classes) == len(self.kinds) and all(map(contains, self._classes, classes)))

    @cached_property
    def _hints(self) -> dict[str, Any]:
        try:
            hints = get_type_hints(self.function)
            return {name: resolved(kind, self._type_arguments) for name, kind in hints.items()}
        except Exception as error:
            raise ConfigurationError(
                f"the annotations of {self} cannot be read: {error}; they name what can be found from the module, also "
                "while the program runs"
            ) from error

    def count(self, codec: ValueCodec, data: bytes) -> int:
        """Count the arguments of a call; 0 for what is none."""
        try:
            arguments = codec.decode_value(data, Any)
        except DecodeError:
            return 0
        return len(arguments) if arguments.__class__ is tuple else 0

    def reader(self, codec: ValueCodec) -> Callable[[bytes], Any]:
        """`read` for this codec, quicker where all parameters are flat."""
        kinds: Any = self.kinds
        read = partial(self.read, codec)
        return codec.row_decoder(tuple[kinds], read) if kinds and self._is_flat else read

    def read(self, codec: ValueCodec, data: bytes) -> Any:
        """The arguments of a call, as they are annotated; fewer when parameters were added since, which have defaults.

        Raises DecodeError for what cannot be the arguments.
        """
        arguments = codec.decode_value(data, Any)
        if arguments.__class__ is tuple and self._are_plain(arguments):
            return arguments
        if arguments.__class__ is not tuple or not self.count_min <= len(arguments) <= len(self.kinds):
            count = len(arguments) if arguments.__class__ is tuple else "no"
            raise DecodeError(f"{self} takes {', '.join(self.parameters) or 'nothing'}; there are {count} arguments")
        try:
            return codec.decode_value(data, tuple[self.kinds[: len(arguments)]])  # type: ignore[misc]  # made here
        except DecodeError as error:
            place = str(error).partition("$[")[2].partition("]")[0]  # where it stands in the tuple
            name = self.parameters[int(place)] if place.isdigit() else "an argument"
            raise DecodeError(f"{self}: {name} is not as annotated: {error.__cause__ or error}") from error

    def encode_result(self, codec: ValueCodec, result: Any, *, by_type: bool) -> Any:
        """Encode what it returned, as it travels.

        Args:
            by_type: whether all members take Enums that the annotation names.
        """
        try:
            return codec._encode_result(result)
        except SerializationError:
            data = codec.encode_by_type(result, self._hints["return"]) if by_type else None
            if data is None:
                raise
            return data

    def encode(self, codec: ValueCodec, encode: Callable[[Any], bytes], arguments: tuple[Any, ...]) -> bytes:
        """The arguments, by `encode` or as they are annotated. Raises SerializationError for what no member could
        read."""
        if self._is_flat and self._are_plain(arguments):
            return codec.encode_row(arguments)
        try:
            data = encode(arguments)
        except SerializationError:
            kinds: Any = self.kinds
            by_type = codec.encode_by_type(arguments, tuple[kinds])
            if by_type is None:
                raise
            return by_type
        if not self._are_plain(arguments):
            try:
                self.read(codec, data)
            except DecodeError as error:
                raise SerializationError(str(error)) from error
        return data

    def caller(self, machine: Any, function: Any = None) -> Callable[..., Any]:
        """Return a function that calls it within `machine`, or a function that takes the same, with arguments that
        `read` has read."""
        function = function or self.function
        positional = self.function.__code__.co_argcount - 1
        names = self.parameters[positional:]
        if not names:
            return function.__get__(machine)  # type: ignore[no-any-return]  # a bound method

        def call(*arguments: Any) -> Any:
            return function(machine, *arguments[:positional], **dict(zip(names, arguments[positional:], strict=False)))

        return call

    # -- mistakes ------------------------------------------------------------------------------------------------------

    def mistake(self, latest_version: int) -> str:
        """Explain what is wrong with how it is written, and what to write instead; "" when nothing is."""
        if self.name in RESERVED or self.name.startswith("_"):
            return "has a name that Copycat uses itself: give it another"
        if not isinstance(self.function, FunctionType):
            return f"is made of {self.function!r}: decorate a plain method, without staticmethod or the like"
        code = self.function.__code__
        if code.co_flags & (_COROUTINE | _ASYNC_GENERATOR):
            return "is async, and a state machine cannot wait: write def, and have the caller pass what it needs"
        if code.co_flags & _GENERATOR:
            return "is a generator, and the result of an operation is one value: return a list"
        if code.co_flags & (_VARIABLE_ARGUMENTS | _VARIABLE_KEYWORDS):
            return "takes any number of arguments, and the log needs to know them: take a list or a dict"
        if not code.co_argcount:
            return "has no self: write it as a method"
        if bare := [name for name in self.parameters if name not in self.function.__annotations__]:
            return f"does not say what {', '.join(bare)} {'is' if len(bare) == 1 else 'are'}: write {bare[0]}: int, say"
        if "return" not in self.function.__annotations__:
            return "does not say what it returns: write -> int, say, or -> None"
        if changing := [name for name, each in self.defaults.items() if each.__class__.__hash__ is None]:
            place = f"{code.co_filename.rpartition('/')[2]}:{code.co_firstlineno}"
            name = changing[0]
            return f"has one default of {name} for all calls, which may change it: write {name}=None, at {place}"
        if self.precheck is not None and _parameters(self.precheck) != _parameters(self.function):
            return "has a check that takes something else: write a method above it, with the same parameters"
        if not 0 <= self.operation_id < 1 << 16:
            return f"has the id {self.operation_id}: take one from 0 to 65535, or none"
        if not 1 <= self.since <= latest_version or not (
            self.since < self.until <= latest_version or self.until == inf
        ):
            return (
                f"has since= or until= of no version: the class has versions up to {latest_version}; its head says so, "
                "as version=2, upgrades=1"
            )
        return ""


TypeArguments = Mapping[Any, Any]
"""What the type variables of one class stand for."""


def type_arguments(machine: type[Any]) -> dict[type[Any], TypeArguments]:
    """By generic ancestor, what its type variables stand for in this class: `{Store: {T: User}}` of `Store[User]`."""
    found: dict[type[Any], TypeArguments] = {}
    left: list[tuple[type[Any], TypeArguments]] = [(machine, {})]
    while left:
        kind, own = left.pop()
        for base in vars(kind).get("__orig_bases__", kind.__bases__):
            ancestor = get_origin(base) or base
            if variables := getattr(ancestor, "__parameters__", ()):
                filled = [resolved(each, own) for each in get_args(base)]
                found[ancestor] = dict(zip(variables, filled, strict=False))
            if ancestor is not Generic:
                left.append((ancestor, found.get(ancestor, {})))
    return found


def resolved(kind: Any, arguments: TypeArguments) -> Any:
    """An annotation with these in the places of its type variables; Any for those that stand for nothing."""
    if isinstance(kind, TypeVar):
        return arguments.get(kind, Any)
    variables = getattr(kind, "__parameters__", ()) if get_origin(kind) is not None else ()
    return kind[tuple(arguments.get(each, Any) for each in variables)] if variables else kind


class MethodCall(Operation[Any]):
    """A call of a method, not made yet: `Bank.deposit("ann", 5)`."""

    def __init__(self, method: Method, arguments: tuple[Any, ...]) -> None:
        self.method = method
        self._arguments = arguments

    def arguments(self) -> tuple[Any, ...]:
        return self._arguments

    def __repr__(self) -> str:
        return f"{self.method}({', '.join(map(repr, self._arguments))})"


def _parameters(function: Any) -> tuple[int, tuple[str, ...]]:
    """Return how many can be given by place, and the names of all; no names of what is no function."""
    code = getattr(function, "__code__", None)
    return (
        (0, ()) if code is None else (code.co_argcount, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
    )


def methods_of(machine: type[Any]) -> list[Method]:
    """The methods of a class that are operations, those of its ancestors among them.

    Raises ConfigurationError for one that hides an operation, and is none itself.
    """
    found: dict[str, Method] = {}
    for base in reversed(machine.__mro__):
        for name, each in vars(base).items():
            if isinstance(each, Method):
                found[name] = each
            elif name in found:
                raise ConfigurationError(
                    f"{base.__name__}.{name} hides the operation {found[name]}: decorate it, too, or give it another "
                    "name"
                )
    return [*found.values()]


def check_methods(methods: Sequence[Method], latest_version: int) -> None:
    """Raise ConfigurationError, saying what to write instead, unless these can be the operations of one class.

    Called when the class is defined: otherwise some mistakes would show only with an old log.
    """
    for method in methods:
        if mistake := method.mistake(latest_version):
            raise ConfigurationError(f"{method} {mistake}")
    for one, other in combinations(methods, 2):
        if one.operation_id == other.operation_id and one.since < other.until and other.since < one.until:
            raise ConfigurationError(
                f"{one} and {other} have the same id, {one.operation_id}: give the one that was never called yet "
                "another, as in @command(id=1)"
            )


class TypedOperations:
    """Encodes the fields of operations, and decodes results as the types that their classes name.

    What decodes them is prepared once per class.

    Args:
        where: names the target in errors.
        errors: see `ErrorClasses`.
    """

    def __init__(self, codec: ValueCodec, where: str, errors: ErrorClasses | None = None) -> None:
        self.errors = errors or {}
        self._codec = codec
        self._encode = codec.value_encoder(Any)
        self._where = where
        self._decoders: dict[type, Callable[[Any], Any]] = {}

    def encode(self, operation: Operation[Any]) -> bytes:
        """The fields. Raises SerializationError, TooLargeError; ConfigurationError for what is no operation."""
        if type(operation) not in self._decoders:
            self._decoders[type(operation)] = self._make_decoder(operation)
        arguments = operation.arguments()
        if isinstance(operation, MethodCall):
            return operation.method.encode(self._codec, self._encode, arguments)
        return self._encode(arguments)

    def decoder(self, operation: Operation[Any]) -> Callable[[Any], Any]:
        """Return a function that turns the result of an encoded operation into the R of its `Command[R]` or
        `Query[R]`."""
        return self._decoders[type(operation)]

    def decode(self, data: bytes, kind: Any, what: str, outcome: Outcome = Outcome.NOT_APPLIED) -> Any:
        """`data` as `kind`. Raises DecodeError that names what it is, where it is from, and whether it was applied."""
        try:
            return self._codec.decode_value(data, kind)
        except DecodeError as error:
            raise self._mismatch(kind, what, outcome, error) from error

    def decode_key(self, data: bytes, kind: Any, outcome: Outcome = Outcome.NOT_APPLIED) -> Any:
        """The key that `data` is. Raises DecodeError as `decode`."""
        try:
            return self._codec.decode_key(data, kind)
        except DecodeError as error:
            raise self._mismatch(kind, "a key", outcome, error) from error

    def _mismatch(self, kind: Any, what: str, outcome: Outcome, error: DecodeError) -> DecodeError:
        applied = "; the command was applied" if outcome is Outcome.APPLIED else ""
        problem = "cannot be read" if kind is Any else f"is no {getattr(kind, '__name__', str(kind))}"
        return DecodeError(f"{self._where}: {what} {problem}: {error}{applied}", outcome=outcome)

    def _make_decoder(self, operation: Any) -> Callable[[Any], Any]:
        kind = type(operation)
        if not isinstance(operation, Command | Query):
            raise ConfigurationError(f"only a Command or a Query can be submitted, not {operation!r}")
        if kind.operation_id < 0:
            raise ConfigurationError(f"operation {kind.__name__} has no id: declare it with `id=`")
        outcome = Outcome.APPLIED if isinstance(operation, Command) else Outcome.NOT_APPLIED
        result = _result_type(kind)
        read = self._codec.value_decoder(result)
        decode = partial(self._decode_result, read, result, f"the result of {kind.__name__}", outcome)
        return ResultDecoder(decode, self.errors) if self.errors else decode

    def _decode_result(
        self, read: Callable[[bytes], Any], kind: Any, what: str, outcome: Outcome, data: bytes | None
    ) -> Any:
        try:
            return None if data is None else read(data)
        except DecodeError as error:
            raise self._mismatch(kind, what, outcome, error) from error


def _result_type(kind: Any) -> Any:
    """The R of an operation class that derives from `Command[R]` or `Query[R]`; Any when it does not say."""
    for ancestor in kind.__mro__:
        for base in ancestor.__dict__.get("__orig_bases__", ()):
            if get_origin(base) in (Command, Query, Operation):
                (result,) = get_args(base)
                return Any if isinstance(result, TypeVar) else result
    return Any
