"""Builds and counts the arguments of calls to users' operations, and verifies what their checks return."""

from collections.abc import Callable, Collection
from dataclasses import fields
from typing import TYPE_CHECKING, Any

from copycat.errors import UNKNOWN_OPERATION_ERROR_NAME, ConfigurationError, DecodeError, Outcome
from copycat.raft.machine.failures import MissingCommandError
from copycat.raft.protocol.operations import CallArguments, Method, OperationFailure, ValueCodec

if TYPE_CHECKING:
    from copycat.raft.machine.host import MachineHost


def read_at_level(
    host: "MachineHost", method: Method, read: Callable[[bytes], CallArguments], data: bytes
) -> CallArguments:
    """Read arguments, and refuse None for `parent: int = None` while members of earlier releases may do so."""
    arguments = read(data)
    for name, each in () if host.runs_plain_python else zip(method.parameters, arguments, strict=False):
        if each is None and name in method._implicitly_optional:
            raise DecodeError(f"{method}: {name} is not as annotated: add `| None`, or finish the upgrade")
    return arguments


def argument_count_failure(
    host: "MachineHost", method: Method, count: int, counts: Collection[int]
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
            "release that accepts them"
        )
    # Use the message of a member that lacks the method, so that all members return the same result.
    which = f"{method.log_name} with {count} arguments" if counts else method.operation_id
    message = f"{host.machine.type_name} has no command {which}"
    return OperationFailure(UNKNOWN_OPERATION_ERROR_NAME, message, Outcome.NOT_APPLIED)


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
