"""Builds the arguments of calls to users' operations, and verifies what their checks return."""

from collections.abc import Callable
from dataclasses import fields
from typing import TYPE_CHECKING, Any

from copycat.errors import ConfigurationError, DecodeError
from copycat.raft.protocol.operations import CallArguments, Method, ValueCodec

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
