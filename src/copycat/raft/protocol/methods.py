"""Describes the methods of a state machine that are commands or queries, and encodes their arguments and results.

Source: protocol §3.4 to §3.7, §7.2.
"""

from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import suppress
from enum import EnumType
from functools import cached_property, partial
from itertools import combinations
from math import inf
from operator import contains
from types import FunctionType, GenericAlias, UnionType, new_class
from typing import (
    Any,
    Final,
    Optional,
    Self,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)
from zlib import crc32

from copycat.errors import (
    ConfigurationError,
    CopycatError,
    DecodeError,
    SerializationError,
)
from copycat.raft.protocol.exact import (
    ArgumentCodec,
    ResultCodec,
    annotations_and_modules,
    sampled_calls,
)
from copycat.raft.protocol.operations import (
    ACCEPTED,
    BUILT,
    RECORDS_IN_SET_ADVICE,
    CallArguments,
    MethodCall,
    Query,
    UnboundHandler,
)
from copycat.raft.protocol.rights import Right
from copycat.raft.protocol.value_codec import ValueCodec
from copycat.util.typedefs import Encoder, TypeArguments, TypeHint, substitute_type_variables, type_arguments

RESERVED_OPERATION_NAMES: Final = frozenset({
    *("check_open", "close", "command", "commit", "configure", "decode", "decode_key", "default_timeout", "delete"),
    *("executor", "expire", "is_closed", "latest_version", "machine", "machine_class", "on_event", "path", "query"),
    *("register", "restore", "serializer", "session", "snapshot", "submit", "subscription", "type_arguments"),
    *("type_name", "type_version", "upgrade", "with_consistency", "with_guard", "with_timeout"),
})  # fmt: skip
"""Names that an operation must not have, because `StateMachine` or `Resource` uses them.

Never add to this set, because users may already have an operation with the new name. If Copycat later needs another
name, a user's method of that name takes precedence.
"""

HOOK_NAMES: Final = frozenset({"close", "configure", "delete", "expire", "register", "restore", "snapshot", "upgrade"})
"""Reserved names that an operation may have all the same. The state machine then has the default hook."""

# Bits of `co_flags`, as documented in the `inspect` module.
_CO_VARARGS = 0x04
_CO_VARKEYWORDS = 0x08
_CO_GENERATOR = 0x20
_CO_COROUTINE = 0x80
_CO_ASYNC_GENERATOR = 0x200

ANNOTATION_CACHE_ATTRIBUTES: Final = (
    "operation",
    "kinds",
    "_places",
    "_implicitly_optional",
    "_tuple_kinds",
    "_parameter_classes",
    "_may_take_records",
    "_hints",
)
"""The cached properties of `Method` that are derived from the method's type annotations."""

_MAY_ALLOW_NONE: Final = (Any, UnionType, Hashable, object, type(None))
_SAMPLE_BYTES_MAX: Final = 64 << 10

_SCALAR_TYPES: Final = frozenset({str, bytes, int, bool, type(None)})


class Method:
    """The server-side description of a state machine method that is a command or a query.

    The decorators in `copycat.resource.methods` create instances of this class.

    Editing the state machine's class must not change the meaning of calls that are already in the log. Two rules ensure
    this. The operation id is derived from the method's name, and not from the method's position in the class. Also,
    every argument is logged, including the default values of arguments that the caller omitted.

    Args:
        kind: `Command` or `Query`.
        id: The operation id in the log, or a name from which to derive the id. With None, the id is derived from the
            method's own name.
        since: The first version of the state machine that has the method.
        until: The first version that no longer has the method, or None.
        needs: The rights that a user must have at the resource's path.
        precheck: A method with the same parameters that checks the command's precondition in a transaction. See `check`
            in `Executor.register`.
        frees: Whether the method only removes data. See `Executor.register`.
        options: Additional attributes for the generated operation class.
    """

    def __init__(
        self,
        function: UnboundHandler,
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
        self.name = self._qualified_name = getattr(function, "__name__", repr(function))
        self._owner: type = object  # the class that defines the method
        self._id = id
        self._options = options
        self._sampled_calls = sampled_calls()
        self._expects_enums = False  # whether the latest call had members of unregistered Enums
        self._returns_enums = False  # the same, for the latest result of a query
        self._reads_unset_fields: bool | None = None  # decided at the first call, when the class's helpers exist
        self._sampled_reads = sampled_calls()
        self._sampled_results = sampled_calls()
        self._type_arguments: TypeArguments = {}

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name
        self._qualified_name = f"{owner.__name__}.{name}"
        self._owner = owner

    def __repr__(self) -> str:
        return self._qualified_name

    def within(self, machine: type) -> Self:
        """Return a copy of this method whose annotations use the type arguments of the subclass `machine`.

        For example, in `class Users(Store[User])`, the type variable of `Store` becomes `User`.
        """
        own = object.__new__(type(self))
        vars(own).update((name, each) for name, each in vars(self).items() if name not in ANNOTATION_CACHE_ATTRIBUTES)
        own._reads_unset_fields = None
        own._type_arguments = type_arguments(machine).get(self._owner, {})
        own._qualified_name = f"{machine.__name__}.{self.name}"
        return own

    @property
    def operation_id(self) -> int:
        """The 16-bit id that identifies this method in the log."""
        if isinstance(self._id, int):
            return self._id
        return crc32(self.log_name.encode()) & 0xFFFF

    @property
    def log_name(self) -> str:
        """The name that identifies this method in the log.

        It is the explicit `id=` if the decorator was given one, and otherwise the method's name.
        """
        return self.name if self._id is None else str(self._id)

    @cached_property
    def operation(self) -> Any:
        """The generated `Command` or `Query` subclass whose instances are calls to this method.

        Raises:
            ConfigurationError: If the method's annotations cannot be resolved.
        """
        bases = (MethodCall, self.kind[self._hints["return"]])
        return new_class(self.name, bases, {"id": self.operation_id}, lambda body: body.update(self._options))

    # -- arguments -----------------------------------------------------------------------------------------------------

    @cached_property
    def _declaration(self) -> UnboundHandler:
        """The function that declares the parameters: the method, or what its `functools.wraps` decorators wrap."""
        return _declaration_of(self.function)

    @cached_property
    def _variadic_names(self) -> tuple[str, str]:
        """The names of the parameters `*args` and `**kwargs`. Each is "" if the method has no such parameter."""
        code = self._declaration.__code__
        names = iter(code.co_varnames[code.co_argcount + code.co_kwonlyargcount :])
        rest = next(names) if code.co_flags & _CO_VARARGS else ""
        options = next(names) if code.co_flags & _CO_VARKEYWORDS else ""
        return rest, options

    @cached_property
    def parameters(self) -> tuple[str, ...]:
        """The names of the method's parameters, excluding `self`.

        `*args` is logged as one tuple, and `**kwargs` as one dict. Neither has a default, so a class that inserts a
        parameter before them cannot misread an old call, which has too few arguments.
        """
        code = self._declaration.__code__
        rest, options = self._variadic_names
        keyword_only = code.co_varnames[code.co_argcount :][: code.co_kwonlyargcount]
        return tuple(filter(None, (*code.co_varnames[1 : code.co_argcount], rest, *keyword_only, options)))

    @cached_property
    def defaults(self) -> dict[str, Any]:
        """The default values of the method's parameters, by name."""
        values = self._declaration.__defaults__ or ()
        last = self.parameters[: self._declaration.__code__.co_argcount - 1][-len(values) :]
        return {**dict(zip(last, values, strict=False)), **(self._declaration.__kwdefaults__ or {})}

    @cached_property
    def count_min(self) -> int:
        """The minimum number of arguments in a call: the position of the last parameter that has no default."""
        return max((place for place, name in enumerate(self.parameters, 1) if name not in self.defaults), default=0)

    @cached_property
    def kinds(self) -> tuple[Any, ...]:
        """The type annotations of the method's parameters, in order."""
        hints: dict[str, Any] = {name: self._hints.get(name, Any) for name in self.parameters}
        hints |= {name: Optional[hints[name]] for name in self._implicitly_optional}  # noqa: UP045  # any annotation
        rest, options = self._variadic_names
        if rest:
            hints[rest] = GenericAlias(tuple, (hints[rest], ...))
        if options:
            hints[options] = GenericAlias(dict, (str, hints[options]))
        return tuple(hints.values())

    @cached_property
    def _implicitly_optional(self) -> tuple[str, ...]:
        """The parameters such as `parent: int = None`, whose annotation does not allow their own default."""
        hints = {name: self._hints.get(name, Any) for name, each in self.defaults.items() if each is None}
        classes = {name: get_origin(each) or each for name, each in hints.items()}
        return tuple(
            name
            for name, each in classes.items()
            if isinstance(each, type) and each not in _MAY_ALLOW_NONE and not getattr(each, "_is_protocol", False)
        )

    @cached_property
    def _tuple_kinds(self) -> list[Any]:
        """The annotation of the tuple of arguments, for each number of arguments."""
        return [GenericAlias(tuple, self.kinds[:count]) for count in range(len(self.kinds) + 1)]

    @cached_property
    def _parameter_classes(self) -> tuple[frozenset[TypeHint], ...]:
        """For each parameter, the set of classes that its annotation names, such as `{int, str}` for `int | str`.

        An argument whose exact class is in the set is valid, and its contents need no check.
        """
        unions = (Union, UnionType)
        return tuple(frozenset(get_args(kind) if get_origin(kind) in unions else [kind]) for kind in self.kinds)

    @cached_property
    def _has_only_scalar_parameters(self) -> bool:
        """Whether all parameters are annotated with simple scalar types, which are encoded without conversion."""
        return all(classes <= _SCALAR_TYPES for classes in self._parameter_classes)

    @cached_property
    def _may_take_records(self) -> bool:
        return not all(classes - {float} <= _SCALAR_TYPES for classes in self._parameter_classes)

    def _classes_match_annotations(self, arguments: CallArguments) -> bool:
        """Return whether the arguments' classes alone show that they match the annotations.

        This is a fast check: False does not mean that the arguments are invalid.
        """
        classes = (*map(type, arguments),)
        return classes == self.kinds or (
            len(classes) == len(self.kinds) and all(map(contains, self._parameter_classes, classes))
        )

    @cached_property
    def _hints(self) -> dict[str, TypeHint]:
        try:
            hints = {"return": Any} | get_type_hints(self._declaration)
            return {name: substitute_type_variables(kind, self._type_arguments) for name, kind in hints.items()}
        # Other classes propagate, because a time limit may have raised them.
        except (NameError, AttributeError, TypeError, SyntaxError, ValueError, LookupError, ImportError) as error:
            raise ConfigurationError(
                f"the annotations of {self} cannot be read: {error}; they name what can be found from the module, also "
                "while the program runs"
            ) from error

    @cached_property
    def _unannotated(self) -> frozenset[str]:
        """The parameters without an annotation, and "return" if the result has none."""
        return frozenset({*self.parameters, "return"} - self._declaration.__annotations__.keys())

    @cached_property
    def _argument_modules(self) -> tuple[str, ...]:
        """The modules in which to find the classes of arguments, if annotations do not name them."""
        return annotations_and_modules(self._owner)[1] if self._unannotated - {"return"} else ()

    @cached_property
    def _result_modules(self) -> tuple[str, ...]:
        """The modules in which to find the classes of a result, if no annotation names them."""
        return annotations_and_modules(self._owner)[1] if "return" in self._unannotated else ()

    @cached_property
    def _places(self) -> tuple[str, ...]:
        """The names that error messages use for each parameter, and then for the result."""
        return *(f"the parameter {name!r} of {self}" for name in self.parameters), f"the result of {self}"

    def _exact(self, codec: ValueCodec) -> ArgumentCodec:
        """Return the exact encoding of the arguments."""
        return codec._exact(self.kinds, self._argument_modules)

    def _exact_of_unnamed_result(self, codec: ValueCodec) -> ResultCodec:
        """Return an exact encoding that knows each class that the state machine names, contains or imports."""
        # After `import models`, only an annotation such as `dict[int, models.Order]` leads to the Enum of an order.
        hints, modules = annotations_and_modules(self._owner)
        nested = [each for base in self._owner.__mro__ for each in vars(base).values() if isinstance(each, EnumType)]
        kind = self._hints["return"]
        return codec._exact((kind, *hints, *nested), modules)

    def _exact_of_owner(self, codec: ValueCodec) -> ArgumentCodec:
        return codec._exact(*annotations_and_modules(self._owner))

    def count(self, codec: ValueCodec, data: bytes) -> int:
        """Return the number of arguments in an encoded call, or 0 if `data` is not an encoded call."""
        try:
            if codec._is_exact():
                return self._exact(codec).count_arguments(data)
            arguments = codec.decode_value(data, Any)
        except DecodeError:
            return 0
        return len(arguments) if arguments.__class__ is tuple else 0

    def reader(self, codec: ValueCodec) -> Callable[[bytes], CallArguments]:
        """Return a function that decodes the arguments of a call with `codec`, with a fast path for simple scalars."""
        kinds: Any = self.kinds
        read = partial(self.read, codec)
        return codec.row_decoder(tuple[kinds], read) if kinds and self._has_only_scalar_parameters else read

    def read(self, codec: ValueCodec, data: bytes) -> Any:
        """Decode the arguments of a call into the types that the method's annotations specify.

        An old call in the log may have too few arguments, because the method has since gained parameters with defaults.
        Such a call is valid.

        Raises:
            DecodeError: If the number or the types of the arguments do not match.
        """
        try:
            return self._read_ordinarily(codec, data)
        except DecodeError as error:
            if not (codec._is_exact() and self._exact(codec).blames_type(error)):
                raise
        try:
            return self.read_exactly(codec, data)
        except DecodeError as error:
            explanation = self._explain_unreadable_call(codec, data, error)
            if self.kind is Query:
                raise DecodeError(explanation) from error
            # For a command without a verdict, members of all releases must store the same message.
            vars(error)["_explanation"] = explanation
            raise

    def _explain_unreadable_call(self, codec: ValueCodec, data: bytes, error: DecodeError) -> str:
        if str(error).startswith(f"{self} "):  # the number of arguments is wrong
            return str(error)
        place = self._exact(codec).find_unreadable_argument(data, self.kinds) if self.count(codec, data) else None
        name = "an argument" if place is None else self.parameters[place]
        return f"{self}: {name} is not as annotated: {RECORDS_IN_SET_ADVICE if 'unhashable' in str(error) else error}"

    def _read_ordinarily(self, codec: ValueCodec, data: bytes, is_sent: bool = True) -> Any:
        arguments = codec.decode_value(data, Any)
        if arguments.__class__ is tuple and self._classes_match_annotations(arguments):
            return arguments
        if arguments.__class__ is not tuple or not self.count_min <= len(arguments) <= len(self.kinds):
            count = len(arguments) if arguments.__class__ is tuple else "no"
            raise DecodeError(f"{self} takes {', '.join(self.parameters) or 'nothing'}; there are {count} arguments")
        if is_sent and next(self._sampled_reads) and len(data) < _SAMPLE_BYTES_MAX:
            codec._exact(self.kinds).warn_of_unknown_fields(arguments, self._tuple_kinds[len(arguments)])
        try:
            return codec._convert(arguments, self._tuple_kinds[len(arguments)], data)
        except DecodeError as error:
            place = str(error).partition("$[")[2].partition("]")[0]  # the position of the invalid argument
            name = self.parameters[int(place)] if place.isdigit() else "an argument"
            raise DecodeError(f"{self}: {name} is not as annotated: {error.__cause__ or error}") from error

    def read_exactly(self, codec: ValueCodec, data: bytes, verdict: bytes = b"") -> CallArguments:
        """Decode arguments of types that the ordinary decoding lacks, or that `verdict` has accepted.

        Raises:
            DecodeError: If the arguments do not match the parameters.
        """
        count = self.count(codec, data)
        if not self.count_min <= count <= len(self.kinds):
            raise DecodeError(f"{self} takes {', '.join(self.parameters) or 'nothing'}; there are {count} arguments")
        data = verdict.removeprefix(BUILT).removeprefix(ACCEPTED) or data
        try:
            arguments = self._exact(codec).decode_arguments(data, self._tuple_kinds[count], is_accepted=bool(verdict))
        except DecodeError:
            if not verdict:
                raise
            # The call may be older than an annotation such as `list`, and hold any class of the machine's modules.
            arguments = self._exact_of_owner(codec).decode_arguments(data, self._tuple_kinds[count], is_accepted=True)
        for name in filter(None, self._variadic_names):  # an accepted scalar is kept, but cannot be unpacked
            if not isinstance(arguments[self.parameters.index(name)], tuple | dict):
                raise DecodeError(f"{self} gets a single value for {name}: give the new method another id")
        return arguments

    def encode_result(self, codec: ValueCodec, result: Any, by_type: bool, tags_unions: bool = False) -> bytes:
        """Encode the method's return value for sending to the client.

        Args:
            by_type: Whether to fall back on the method's return annotation to encode Enums that are not registered with
                the serializer. Pass True only if all members support this fallback.
            tags_unions: Whether to name the class of each record that the caller could not tell from its fields.
        """
        if result.__class__ in _SCALAR_TYPES:
            return codec._encode_result(result)
        kind = self._hints["return"]
        try:
            data = self._encode_result_by_type(codec, result, kind) if by_type else codec._encode_result(result)
        except SerializationError as error:
            if not codec._is_exact():
                raise
            return codec._exact((kind,), self._result_modules).encode_value(result, kind, error)
        if self._result_modules and codec._is_exact():
            exact: ResultCodec = codec._exact((kind,), self._result_modules)
            if whole := exact.encode_lost_classes(result, kind, data, self._exact_of_owner(codec), self._places[-1:]):
                return whole
        if tags_unions and (whole := codec._exact((kind,)).encode_ambiguous_result(result, kind, data)):
            return whole
        # The caller encodes a result again if it has lost a zone.
        if next(self._sampled_results) and len(data) < _SAMPLE_BYTES_MAX and not codec._may_have_lost_zone():
            _warn_of_losses(codec, [result], [kind], self._places[-1:])
        return data

    def _encode_unnamed_result(self, codec: ValueCodec, result: Any, refusal: SerializationError) -> bytes:
        """Encode a result that `encode_result` has refused, with the classes of the state machine's modules."""
        kind = self._hints["return"]
        exact: ResultCodec = codec._exact((kind,), self._result_modules)
        ordinary = exact.to_ordinary_result(result, kind)
        data = self._exact_of_unnamed_result(codec).encode_unnamed_classes(ordinary, kind, refusal)
        if next(self._sampled_results) and len(data) < _SAMPLE_BYTES_MAX:
            exact.warn_of_losses(result, kind, self._places[-1], ordinary)
        return data

    def _encode_result_by_type(self, codec: ValueCodec, result: Any, kind: TypeHint) -> bytes:
        # As in `_encode_ordinarily`, starting with this encoding only saves a failed attempt.
        if self._returns_enums and (data := codec.encode_by_type(result, kind)) is not None:
            return data
        self._returns_enums = False
        try:
            return codec._encode_result(result)
        except SerializationError:
            if (data := codec.encode_by_type(result, kind)) is None:
                raise
        # The result of a command is replicated, so its path must not depend on what this process has run before.
        self._returns_enums = self.kind is Query and codec._exact((kind,)).names_only_plain_classes
        return data

    def encode(self, codec: ValueCodec, encode: Encoder, arguments: CallArguments) -> bytes:
        """Encode the arguments of a call with the function `encode`.

        If that fails, the arguments are encoded with the help of the method's type annotations.

        Raises:
            SerializationError: If the members could not decode the arguments.
        """
        if self._has_only_scalar_parameters and (
            (*map(type, arguments),) == self.kinds or self._classes_match_annotations(arguments)
        ):
            return codec.encode_row(arguments)
        try:
            data = self._encode_ordinarily(codec, encode, arguments)
        except SerializationError as error:
            return self._exact(codec).encode_value(arguments, self._tuple_kinds[-1], error, validates=True)
        if codec._may_have_lost_zone() and (whole := self._encode_zones(codec, arguments, data)):
            return whole
        if self._may_take_records:
            exact = self._exact(codec)
            if exact.may_lose_classes and (
                whole := exact.encode_lost_classes(
                    arguments, self._tuple_kinds[-1], data, self._exact_of_owner(codec), self._places[:-1]
                )
            ):
                return whole
            if self._reads_unset_fields is None:
                self._reads_unset_fields = self._find_reader_of_unset_fields(codec)
            shorter = b""
            if self._reads_unset_fields:
                shorter = exact.omit_all_unset_fields(arguments, self._tuple_kinds[-1], data)
            if not shorter and exact.names_partial_update:
                shorter = exact.omit_unset_fields(arguments, data)
            if shorter:
                if next(self._sampled_calls) and len(shorter) < _SAMPLE_BYTES_MAX:
                    copies = codec.decode_value(shorter, self._tuple_kinds[-1])
                    _warn_of_losses(codec, arguments, self.kinds, self._places[:-1], copies)
                return shorter
        if next(self._sampled_calls) and len(data) < _SAMPLE_BYTES_MAX:
            _warn_of_losses(codec, arguments, self.kinds, self._places[:-1])
        return data

    def _find_reader_of_unset_fields(self, codec: ValueCodec) -> bool:
        """Return whether the state machine may use `exclude_unset` or `model_fields_set` on this method's arguments."""
        exact = self._exact(codec)
        if not exact.models:
            return False
        machines = [self._owner]
        for machine in machines:  # the list grows during the iteration, because subclasses inherit this method
            machines += machine.__subclasses__() if machine is not object else ()
            for each in (each for base in machine.__mro__ for each in vars(base).values() if isinstance(each, Method)):
                with suppress(ConfigurationError):  # an overridden method may have annotations that cannot be read
                    # A method that takes no model can only ask about one that another method has stored.
                    may_ask = each.function is self.function or not each._exact(codec).models
                    if may_ask and any(exact.reads_fields_set(f, machine) for f in (each.function, each.precheck)):
                        return True
        return False

    def _encode_zones(self, codec: ValueCodec, arguments: CallArguments, data: bytes) -> bytes:
        try:
            return self._exact(codec).encode_zones(arguments, self._tuple_kinds[-1], data, self._exact_of_owner(codec))
        except SerializationError as error:
            raise SerializationError(f"{self}: the arguments cannot be sent: {error}") from None

    def _explain_refused_call(self, codec: ValueCodec, arguments: CallArguments, error: CopycatError) -> str:
        """Return the message for an error of `encode`, with the method and the parameter that is refused."""
        if str(error).startswith(f"{self}:"):
            return str(error)
        place, reason = self._exact(codec).explain_refused_call(arguments, error)
        subject = f"the arguments of {self}" if place is None else self._places[place]
        return f"{subject} cannot be sent: {reason}"

    def _encode_ordinarily(self, codec: ValueCodec, encode: Encoder, arguments: CallArguments) -> bytes:
        # Both encodings give the same bytes where both succeed, so starting with this one only saves a failed attempt.
        if self._expects_enums and (by_type := codec.encode_by_type(arguments, self._tuple_kinds[-1])) is not None:
            return by_type
        self._expects_enums = False
        try:
            data = encode(arguments)
        except SerializationError:
            by_type = codec.encode_by_type(arguments, self._tuple_kinds[-1])
            if by_type is None:
                raise
            self._expects_enums = self._exact(codec).names_only_plain_classes
            return by_type
        if not self._classes_match_annotations(arguments):
            try:
                self._read_ordinarily(codec, data, False)
            except DecodeError as error:
                raise SerializationError(str(error)) from error
        return data

    def caller(self, machine: object, function: UnboundHandler | None = None) -> Callable[..., Any]:
        """Return a callable that takes the decoded arguments by position, and invokes the method on `machine`.

        Args:
            function: Another function to invoke instead of the method, such as the method's precondition check. It must
                have the same parameters as the method.
        """
        function = function or self.function
        positional = self._declaration.__code__.co_argcount - 1
        names = self.parameters[positional:]
        if not names:
            return function.__get__(machine)  # type: ignore[no-any-return]  # a bound method

        rest, options = self._variadic_names

        def call(*arguments: Any) -> Any:
            return function(machine, *arguments[:positional], **dict(zip(names, arguments[positional:], strict=False)))

        def call_unpacking(*arguments: Any) -> Any:
            named = dict(zip(names, arguments[positional:], strict=False))
            more = named.pop(rest, ())
            more_named = named.pop(options, {})
            return function(machine, *arguments[:positional], *more, **named, **more_named)

        return call_unpacking if rest or options else call

    # -- validation ----------------------------------------------------------------------------------------------------

    def mistake(self, latest_version: int) -> str:
        """Return a message that explains why the method's definition is invalid and how to fix it, or "" if valid."""
        return "; it also ".join(self._mistakes(latest_version))

    def _mistakes(self, latest_version: int) -> Iterator[str]:
        if self.name in RESERVED_OPERATION_NAMES - HOOK_NAMES - {"submit"} or self.name.startswith("_"):
            yield f"has a name that Copycat reserves: rename it, as in `def {self.name.strip('_')}_(`"
        if not isinstance(self.function, FunctionType):
            yield f"is {self.function!r}, not a function: decorate a plain method, without staticmethod or the like"
            return
        code = self._declaration.__code__
        flags = code.co_flags | self.function.__code__.co_flags
        if flags & (_CO_COROUTINE | _CO_ASYNC_GENERATOR):
            yield "is async, and a state machine cannot wait: write def, and have the caller pass what it needs"
        if flags & _CO_GENERATOR:
            yield "is a generator, and the result of an operation is one value: return a list"
        if not code.co_argcount:
            yield "has no self: write it as a method, and give the wrapper of any decorator @functools.wraps(method)"
            return
        file = code.co_filename.replace("\\", "/").rpartition("/")[2]
        place = f"{file}:{code.co_firstlineno}"
        for name, default in self.defaults.items():
            if default.__class__.__hash__ is None:
                yield f"has a mutable default for {name}, which all calls would share: write {name}=None, at {place}"
        if self.precheck is not None and _parameter_signature(self.precheck) != _parameter_signature(self.function):
            yield "has a check with different parameters: define the check above it, with the same parameters"
        if not 0 <= self.operation_id < 1 << 16:
            yield f"has the id {self.operation_id}: use one from 0 to 65535, or omit it"
        if not 1 <= self.since <= latest_version or not (
            self.since < self.until <= latest_version or self.until == inf
        ):
            yield (
                f"has since= or until= out of range: the class has versions up to {latest_version}; declare a new "
                "version in the class statement, as in version=2, upgrades=1"
            )

    def _find_pitfalls(self, _machine: Any) -> list[str]:
        """Return what the registration would report of a class whose definition is refused."""
        raise NotImplementedError  # `copycat.resource.methods` implements this, because the checks are in its layer


def _warn_of_losses(
    codec: ValueCodec,
    values: Sequence[Any],
    kinds: Sequence[TypeHint],
    places: Sequence[str],
    copies: Sequence[Any] = (),
) -> None:
    for value, kind, place, copy in zip(values, kinds, places, copies or [None] * len(values), strict=True):
        if value.__class__ not in _SCALAR_TYPES and codec._is_exact():
            codec._exact((kind,)).warn_of_losses(value, kind, place, copy)


def _declaration_of(function: UnboundHandler) -> UnboundHandler:
    """Look through the wrappers that pass on `*args` or `**kwargs`. Any other wrapper has its own parameters."""
    while isinstance(function, FunctionType) and function.__code__.co_flags & (_CO_VARARGS | _CO_VARKEYWORDS):
        if not isinstance(wrapped := getattr(function, "__wrapped__", None), FunctionType):
            break
        function = wrapped
    return function


def _parameter_signature(function: UnboundHandler) -> tuple[int, tuple[str, ...]]:
    """Return a function's number of positional parameters and all its parameter names.

    For an object that is not a function, return `(0, ())`.
    """
    code = getattr(_declaration_of(function), "__code__", None)
    return (
        (0, ()) if code is None else (code.co_argcount, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
    )


def operation_methods(machine: type) -> list[Method]:
    """Return the command and query methods of a state machine class, including inherited ones.

    Raises:
        ConfigurationError: If a subclass overrides an operation with an attribute that is not an operation.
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


def mistakes_in_methods(methods: Sequence[Method], latest_version: int) -> Iterator[str]:
    """Explain how to fix each invalid command or query method of a state machine class.

    This runs when the class is defined, because some mistakes would otherwise appear only when an old log is replayed.
    """
    yield from (f"{each} {mistake}" for each in methods if (mistake := each.mistake(latest_version)))
    for one, other in combinations(methods, 2):
        if one.operation_id == other.operation_id and one.since < other.until and other.since < one.until:
            yield (
                f"{one} and {other} have the same id, {one.operation_id}: change the id of the one that has never been "
                "called, as in @command(id=1)"
            )
