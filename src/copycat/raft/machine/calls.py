"""Builds and counts the arguments of calls to users' operations, and handles what operations and checks return."""

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import fields
from functools import partial
from typing import Any, TypeVar

from copycat.errors import (
    UNKNOWN_OPERATION_ERROR_NAME,
    ConfigurationError,
    DecodeError,
    Outcome,
    SerializationError,
    TooLargeError,
)
from copycat.raft.machine.failures import HaltingEntryError, MissingCommandError, describe_failure
from copycat.raft.machine.hosted import HostedMachine
from copycat.raft.protocol.exact import ResultCodec
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.methods import Method
from copycat.raft.protocol.operations import ACCEPTED, DEFAULTED, CallArguments, OperationFailure
from copycat.raft.protocol.state_machine import is_builtin_type
from copycat.raft.protocol.value_codec import ValueCodec
from copycat.util.class_edits import ROLLBACK_ADVICE

V = TypeVar("V")


def read_at_level(
    host: HostedMachine, method: Method, read: Callable[[bytes], CallArguments], data: bytes
) -> CallArguments:
    """Decode the arguments of a call as the cluster's feature level requires.

    Earlier releases refuse None for a parameter such as `parent: int = None`. All members must agree, so this function
    also raises DecodeError for that argument until `host.runs_plain_python` is true.
    """
    arguments = read(data)
    for name, each in () if host.runs_plain_python else zip(method.parameters, arguments, strict=False):
        if each is None and name in method._implicitly_optional:
            raise DecodeError(f"{method}: {name} is not as annotated: add `| None`, or finish the upgrade")
    return arguments


def argument_count_failure(
    host: HostedMachine, method: Method, count: int, counts: Collection[int]
) -> OperationFailure:
    """Return the failure for a call with `count` arguments, a number that some member's method does not accept.

    Members may run different versions of the method, but all members return the same failure.

    Args:
        counts: The numbers of arguments that every member accepts, according to the log.

    Raises:
        MissingCommandError: If `count` is in `counts`. This member's method has then lost a parameter, or
            gained one without a default.
    """
    if count in counts:
        is_new = count < method.count_min
        remedy = f"give {method.parameters[method.count_min - 1]!r} a default" if is_new else "put the parameter back"
        raise MissingCommandError(
            f"{host.current_description}: the log calls {method.log_name!r} with {count} arguments, which every "
            f"member accepted, but {method} on this member takes {len(method.parameters)}: {remedy}, or start the "
            f"release that accepts them. {ROLLBACK_ADVICE}"
        )
    # Use the message of a member that lacks the method, so that all members return the same result.
    which = f"{method.log_name} with {count} arguments" if counts else method.operation_id
    message = f"{host.machine.type_name} has no command {which}"
    return OperationFailure(UNKNOWN_OPERATION_ERROR_NAME, message, Outcome.NOT_APPLIED)


def read_accepted(host: HostedMachine, name: str, read: Callable[[], V]) -> V:
    """Return the arguments that `read` builds without validators, or halt the member if that is impossible."""
    try:
        return read()
    except DecodeError as error:
        raise MissingCommandError(
            f"{host.current_description}: the log calls {name!r} at index {host.index} with arguments that were "
            f"accepted, but this member's class cannot take them: {error}. Start the release that accepts them. "
            f"{ROLLBACK_ADVICE}"
        ) from error


def read_accepted_call(host: HostedMachine, method: Method, data: bytes, verdict: bytes) -> CallArguments:
    """Like `read_accepted`, for the logged call of a method."""
    return read_accepted(host, method.log_name, lambda: method.read_exactly(host._codec, data, verdict))


def split_defaulted_call(
    host: HostedMachine, method: Method, data: bytes, verdict: bytes
) -> tuple[bytes, bytes, CallArguments]:
    """Split a call whose verdict starts with `DEFAULTED`.

    Returns:
        The arguments that all members had, the verdict on those, and the further arguments that this method takes.
    """
    digits, acceptance, built = verdict.removeprefix(DEFAULTED).partition(ACCEPTED)
    exact = method._exact(host._codec)
    listed_count = int(digits)
    count = min(exact.count_arguments(data), len(method.parameters))
    new_arguments: CallArguments = ()
    if count > listed_count:
        known, hint = exact.keep_first_arguments(data, count), method._tuple_kinds[count]
        read = partial(exact.decode_arguments, known, hint, is_accepted=True)
        new_arguments = read_accepted(host, method.log_name, read)[listed_count:]
    return exact.keep_first_arguments(data, listed_count), acceptance + built, new_arguments


def encode_refused_result(
    host: HostedMachine, method: Method | None, result: Any, refusal: SerializationError | TooLargeError
) -> bytes:
    """Encode a result with plain values in place of numpy's scalars and dict views, or say why that is impossible.

    Args:
        method: None for an operation class.
        refusal: The error of the first attempt. Members of release 0.12 store it as the result of a command.
    """
    context = host._context
    codec = host._codec
    has_level = context.level >= Level.PLAIN_RESULTS or context.is_trial
    if is_builtin_type(host.machine.type_name) or (context.is_applying and not has_level):
        raise refusal
    effect = "The command was applied" if context.is_applying else "The query has changed nothing"
    hint: Any = Any if method is None else method._hints["return"]
    exact: ResultCodec = codec._exact((hint,), () if method is None else method._result_modules)
    # The failure of a command is replicated. Its text therefore needs a level, and has the names in the log.
    is_level_30 = context.is_applying and not context.has_level(Level.STATE_REPAIRS)
    where = "" if method is None or is_level_30 else f"{host.machine.type_name}.{method.log_name}: "
    try:
        if isinstance(refusal, TooLargeError):
            raise refusal
        result = exact.to_plain_result(result, hint)
        if method is None:
            return codec._encode_result(result)
        tags_unions = exact.has_union_of_records and host.runs_plain_python
        data = method.encode_result(codec, result, context.records_commands, tags_unions)
    except TooLargeError as error:
        raise TooLargeError(f"{where}the result is too large: {error}. {effect}") from error
    except SerializationError as error:
        # This attempt comes last, so that each result that release 0.14 delivers keeps its form.
        if method is not None and _names_result_classes(host):
            try:
                return method._encode_unnamed_result(codec, result, error)
            except TooLargeError as excess:
                return encode_refused_result(host, method, result, excess)
            except SerializationError:  # the explanation must not blame an Enum member or a Timestamp
                exact = method._exact_of_unnamed_result(codec)
                result = exact.to_ordinary_result(result, hint)
        reason = exact.explain_refused_result(result, hint, error, is_level_30=is_level_30)
        raise SerializationError(f"{where}the result cannot be encoded: {reason}. {effect}") from None
    return with_zones(host, method, result, data) if codec._may_have_lost_zone() else data


def with_zones(host: HostedMachine, method: Method, result: Any, data: bytes) -> bytes:
    """Return `data`, unless it lacks the name of a ZoneInfo in the result. Another varying zone is refused."""
    codec = host._codec
    hint = method._hints["return"]
    exact: ResultCodec = codec._exact((hint,), method._result_modules)
    if host._context.level < Level.RELEASE_1_0:
        exact.warn_of_zones(result, f"the result of {method}")
        return data
    try:
        return exact.encode_zones(result, hint, data, method._exact_of_owner(codec)) or data
    except SerializationError as error:
        effect = "The command was applied" if host._context.is_applying else "The query has changed nothing"
        where = f"{host.machine.type_name}.{method.log_name}"
        raise SerializationError(f"{where}: the result cannot be encoded: {error}. {effect}") from None


def with_record_classes(host: HostedMachine, method: Method, result: Any, data: bytes) -> bytes:
    """Return `data`, unless the caller can decode the result only with the classes of its records."""
    codec = host._codec
    hint = method._hints["return"]
    if _names_result_classes(host):
        try:
            codec._exact((hint,)).decode_as_caller(data, hint)
        except DecodeError as refusal:
            with suppress(SerializationError, TooLargeError):  # the caller's own error explains the mismatch
                return method._encode_unnamed_result(codec, result, refusal)
    return data


def _names_result_classes(host: HostedMachine) -> bool:
    return host._context.level >= Level.RESULT_CLASSES or host._context.is_trial


def halting_entry_error(host: HostedMachine, error: BaseException, method: str | int) -> HaltingEntryError:
    """Return the error that halts a member. It names the entry, its caller, and the exception of `method`."""
    name = host.operation_name(method) if isinstance(method, int) else method
    session = host._context.caller
    caller = "as a timer or hook"
    if session is not None:
        names = ", ".join(map(repr, filter(None, (session.name, session.user))))
        caller = f"by session {session.id}" + (f" ({names})" if names else "")
    return HaltingEntryError(
        f"the entry at index {host.index} cannot be applied: {type(host.machine).__name__}.{name} of "
        f"{host.current_description}, called {caller}, raised {type(error).__name__}: "
        f"{describe_failure(error).message}. "
        'Do not change what earlier entries do: follow the runbook "A command halts members"'
    )


def build_operation(operation: Any, codec: ValueCodec, data: bytes) -> Any:
    """Create an object of an operation class whose `__post_init__` refuses the logged arguments."""
    arguments = codec._exact(()).decode_arguments(data, tuple, is_accepted=True)
    names = [each.name for each in fields(operation)] if hasattr(operation, "__dataclass_fields__") else []
    if len(arguments) > len(names):
        raise DecodeError(f"{operation.__name__} has {len(names)} fields; there are {len(arguments)} arguments")
    return codec._exact(()).build_record(operation, dict(zip(names, arguments, strict=False)))


def require_check_returned_none(name: str, answer: object) -> None:
    """Raise ConfigurationError if a check function returned a value other than None.

    A check function refuses a command by raising an exception. If a check returned False to refuse, and that value were
    ignored, the command would be accepted by mistake.
    """
    if answer is not None:
        raise ConfigurationError(f"the check of {name} returned {answer!r}: it raises to refuse, and returns None")
