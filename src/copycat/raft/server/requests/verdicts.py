"""Records in the log whether the arguments of each command of a user's state machine are valid.

Validation depends on the code that is deployed, and sometimes on the clock. If each member validated a command whenever
it applied it, a replay with a stricter model would drop acknowledged commands. So the leader validates the arguments
once, before it appends them, and adds its verdict to the operation. All members follow the verdict, in every replay.

A stricter `__post_init__` may raise before it derives an attribute that the method needs. If an argument's class
derives attributes, the verdict therefore also holds the arguments as the leader has built them.

Reading an argument may convert it in a way that depends on the process: a set becomes a list in some order, and a
dict becomes a record whose omitted fields come from factories. The leader then logs the arguments as it has built them.
A client could have sent the same bytes, so this needs no feature level. If even those bytes would be read differently,
as with a `uuid4()` in `__post_init__`, the verdict holds the built arguments and tells all members to use them.

A command without a verdict is validated when it is applied.

Source: protocol §5.14.
"""

from collections.abc import Callable, Collection
from math import inf
from typing import Any, Final

from copycat.errors import ProtocolError, SerializationError
from copycat.raft.machine.announcements import without_new_defaults
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.failures import is_process_specific_error
from copycat.raft.machine.host import MachineHost
from copycat.raft.protocol.exact import VerdictCodec
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.methods import Method
from copycat.raft.protocol.operations import (
    ACCEPTED,
    ATOMIC_GROUP,
    BUILT,
    DEFAULTED,
    Operation,
    WireOperation,
    is_verdict,
    refusal_verdict,
)
from copycat.raft.protocol.wire import decode_operations, encode_operations

KEPT_ARGUMENTS_BYTES_MAX: Final = 1024

_VERDICT_BYTES: Final = 12  # what a plain acceptance adds to an operation, with the growth of its headers
_NO_ROOM: Final = refusal_verdict(
    SerializationError("the batch has no room to convert an argument: pass its annotated type")
)
# Members answer a refused call that has too many arguments as they answer a new command.
_NOT_YET: Final = refusal_verdict(SerializationError("not all members have the call's last arguments"))


class ForgedVerdictError(Exception):
    """A client has sent an operation that already has a verdict."""


def add_verdicts(
    executor: LogExecutor,
    blob: bytes,
    *,
    spare_bytes: float = inf,
    upgrading: Collection[str] = (),
    defaults: Collection[int] = (),
    is_nested: bool = False,
) -> bytes:
    """Return a batch of commands with the verdicts added. It is `blob` itself if no command needs one.

    Args:
        spare_bytes: By how much the batch may grow. With a limit, built arguments are logged only where members would
            otherwise differ, and such a command is refused if they do not fit.
        upgrading: The types whose next version is proposed, but not applied. A command that the upgrade may replace
            gets no verdict.
        defaults: The default arguments that members have announced. See `raft.machine.announcements`.

    Raises:
        ForgedVerdictError: If the batch already has a verdict.
    """
    try:
        operations = decode_operations(blob)
    except ProtocolError:  # this becomes the result of its commands
        return blob
    hosts = executor.context.user_defined_hosts
    keep = executor.context.validated_arguments.append
    is_changed = False
    if is_brief := spare_bytes != inf:
        spare_bytes -= _VERDICT_BYTES * len(operations)
    for operation in operations:
        if len(operation) != 4:
            if len(operation) == 5 and is_verdict(operation[4]) and _may_take_verdict(executor, operation):
                raise ForgedVerdictError
            continue
        target, _, operation_id, data = operation
        if not (target.__class__ is operation_id.__class__ is int and data.__class__ is bytes):
            continue
        if (host := hosts.get(target)) is not None:
            if (validate := host.table.validators.get(operation_id)) is None:
                continue
            if upgrading and host.machine.type_name in upgrading and host.table.ends_in_a_later_version(operation_id):
                continue
            whole = data
            if defaults:
                data = without_new_defaults(host, operation_id, data, defaults)
            try:
                arguments = validate(data)
                logged = data
                verdict = ACCEPTED
                if (state := host.user_state) is not None and operation_id in state.converting_methods:
                    versions = state.converting_methods[operation_id]
                    logged, verdict = _as_built(host, versions, arguments, data, validate, is_brief, whole is not data)
                    if is_brief:
                        if len(logged) + len(verdict) - len(ACCEPTED) - len(data) > max(0, spare_bytes):
                            logged = b""
                            verdict = _NO_ROOM
                        spare_bytes -= len(logged) + len(verdict) - len(ACCEPTED) - len(data)
                    operation[3] = logged
                is_read = verdict is ACCEPTED or (logged and not verdict.startswith(BUILT))
                if whole is not data:
                    # Another member, or a later release, may have another default. So the log keeps the values.
                    operation[3] = whole
                    verdict = _defaulted_verdict(host, arguments, data, logged, verdict)
                elif is_read and len(logged) <= KEPT_ARGUMENTS_BYTES_MAX and arguments.__class__ is tuple:
                    keep((validate, logged, arguments))
                operation.append(verdict)
            except Exception as error:
                if is_process_specific_error(error):
                    continue
                operation[3] = data  # so that the caller gets this error, and no advice to wait for the new arguments
                operation.append(refusal_verdict(error))
            is_changed = True
        elif (target, operation_id) == ATOMIC_GROUP and not is_nested:
            operation[3] = add_verdicts(
                executor, data, spare_bytes=spare_bytes, upgrading=upgrading, defaults=defaults, is_nested=True
            )
            spare_bytes -= len(operation[3]) - len(data)
            is_changed |= operation[3] is not data
    return encode_operations(operations) if is_changed else blob


def _defaulted_verdict(host: MachineHost, arguments: Any, data: bytes, logged: bytes, verdict: bytes) -> bytes:
    """Return the verdict on a call with new default arguments, from the `verdict` on its other arguments, `data`."""
    defaulted = b"%b%d" % (DEFAULTED, host._codec._exact(()).count_arguments(data))
    if isinstance(arguments, Operation):
        return defaulted
    # Members would convert the logged arguments in different ways if they are not those that the leader has built.
    if logged == data and host._context.has_level(Level.RELEASE_1_0):
        return defaulted + verdict
    return _NOT_YET


def _as_built(
    host: MachineHost,
    versions: list[tuple[Method, VerdictCodec]],
    arguments: Any,
    data: bytes,
    read: Callable[[bytes], object],
    is_brief: bool,
    keeps_data: bool,
) -> tuple[bytes, bytes]:
    """Return the bytes and the verdict from which all members get the `arguments` that `read` has built from `data`.

    Args:
        keeps_data: Whether the log must hold the client's own bytes, so that converted arguments go into the verdict.
    """
    for method, exact in versions:
        if method.since <= host.version < method.until:
            hint = method._tuple_kinds[len(arguments)]
            logged = exact.encode_as_built(arguments, hint, data, read)
            if (is_brief or not logged) and exact.is_read_alike(arguments, data, read):
                logged = data
            needs_built = not logged or (keeps_data and logged != data)
            if needs_built and host.runs_plain_python and (built := exact.encode_built_arguments(arguments, hint)):
                exact.decode_arguments(built, hint, is_accepted=True)  # refuse the command, instead of halting later
                return data, BUILT + built
            if exact.derives_attributes and not is_brief:
                return logged or data, ACCEPTED + exact.encode_built_arguments(arguments, hint)
            return logged or data, ACCEPTED
    return data, ACCEPTED


def _may_take_verdict(executor: LogExecutor, operation: WireOperation) -> bool:
    """Return whether an operation's fifth element could be taken for a verdict, instead of for an argument."""
    target, _, operation_id, *_ = operation
    if not isinstance(target, int | float) or not isinstance(operation_id, int | float):
        return False
    host = executor.context.user_defined_hosts.get(target)  # type: ignore[arg-type]  # 1.0 finds 1, as in a batch
    if host is None:
        return target > executor.applied_index
    return operation_id in host.table.validators or operation_id not in host.table.commands
