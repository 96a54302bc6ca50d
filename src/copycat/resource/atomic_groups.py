"""Applies a group of operations on several resources atomically.

Source: protocol §5.11.
"""

from collections.abc import Callable, Container, Mapping
from typing import Any, NamedTuple

from copycat.errors import (
    ConfigurationError,
    CopycatError,
    Outcome,
    SerializationError,
)
from copycat.raft.machine.failures import exception_to_failure
from copycat.raft.machine.host import MachineHost, ReplicaContext
from copycat.raft.machine.user_rights import UNKNOWN_RESOURCE_ERROR_NAME
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import (
    BatchResults,
    OperationFailure,
    OperationHandler,
    OversizedValue,
    WireOperation,
)
from copycat.raft.protocol.state_machine import (
    Commit,
)
from copycat.raft.protocol.wire import decode_operations
from copycat.resource.operations import (
    CATALOG,
)
from copycat.resource.session_hooks import SessionHooks

RefusalsByPosition = dict[int, Any]
"""The reasons why an atomic group of operations was refused.

It maps an operation's position in the group to the result of that operation's failed precondition check.
"""


class AtomicStep(NamedTuple):
    """One operation in a group that is applied atomically, with its resource and its precondition check.

    Attributes:
        position: The operation's position in the group.
        operation: The list [resource id, handle instance, operation id, *arguments].
        is_command: True for a command. False for a step that only checks a precondition, such as that a lock is held.
    """

    position: int
    host: MachineHost
    commit: Commit
    operation: WireOperation
    check: OperationHandler | None
    is_command: bool


class AtomicRunner:
    """Applies operations on several resources atomically, at a single log index.

    An operation cannot be rolled back, because it may have scheduled timers and published events. All possible failures
    are therefore detected first: each operation has a *check*, which does not change the state, and all checks must
    pass. At most one operation may lack a check. That operation runs first, and if it raises, the others do not run.

    Args:
        announced: Returns the ids of the commands that this member announces for a user's type. The log never lists a
            command that a machine registers only while it runs.
    """

    def __init__(
        self,
        hosts: Mapping[int, MachineHost],
        session_hooks: SessionHooks,
        context: ReplicaContext,
        announced: Callable[[str], Container[int]],
    ) -> None:
        self._announced = announced
        self._hosts = hosts
        self._session_hooks = session_hooks
        self._context = context

    def run(self, commit: Commit, blob: bytes) -> BatchResults | RefusalsByPosition | OperationFailure | OversizedValue:
        """Decode the operations in `blob`, run their precondition checks, and apply the operations if all checks pass.

        Returns:
            If the operations were applied, a list of their results. If a check refused an operation, a dict `{position
            of the operation: result of the check}`. A missing resource is reported as `{position: None}`. After any
            other error, an OperationFailure.
        """
        try:
            steps = self._parse_steps(commit, blob)
        except CopycatError as error:
            return exception_to_failure(error, Outcome.NOT_APPLIED)
        if not isinstance(steps, list):
            return steps
        refused: RefusalsByPosition = {}
        # An exception is reported only if no check refused, because it may be a consequence of the refusal.
        failure: OperationFailure | None = None
        for position, host, own, operation, check, _ in steps:
            if check is None:
                continue
            try:
                reason = check(host.machine, own, *operation[3:])
            except BaseException as error:
                failure = failure or host.failure_from_exception(operation[2], error, Outcome.NOT_APPLIED)
            else:
                if reason is not None:
                    refused[position] = reason
        if rejection := refused or failure:
            self._note_outcome(steps, is_aborted=True)
            return rejection
        return self._apply_steps(steps)

    def _note_outcome(self, steps: list[AtomicStep], *, is_aborted: bool) -> None:
        """Record whether a transaction was aborted, because a user's code may abort it on only some members."""
        users_hosts = self._context.user_defined_hosts
        if not users_hosts or not self._context.has_level(Level.STATE_REPAIRS):
            return
        if targets := [step.host.target for step in steps if step.is_command and step.host.target not in users_hosts]:
            is_mixed = any(step.host.target in users_hosts for step in steps)
            self._context.transactions.add(steps[0].commit.index, targets, is_mixed=is_mixed, is_aborted=is_aborted)

    def _parse_steps(self, commit: Commit, blob: bytes) -> list[AtomicStep] | dict[int, None] | OperationFailure:
        """Decode and validate the operations of an atomic group.

        Returns:
            One step per operation, if all are valid. `{position: None}` if the operation at that position refers to a
            missing resource. An OperationFailure if an operation is unknown or not permitted.

        Raises:
            CopycatError: If the operations are malformed, or cannot be combined atomically.
        """
        if blob.__class__ is not bytes:
            raise SerializationError("operations to be done together come encoded, as bytes")
        rights = self._context.rights
        steps = list[AtomicStep]()
        used = set[int]()
        for position, operation in enumerate(decode_operations(blob)):
            target, instance, operation_id = operation[:3] if len(operation) > 2 else (None,) * 3
            if not target.__class__ is instance.__class__ is operation_id.__class__ is int:
                raise SerializationError("an operation begins with the numbers of its resource, its handle and itself")
            if target == CATALOG:
                raise ConfigurationError("resources are not created or deleted together with other operations")
            host = self._hosts.get(target)
            if host is None:
                return {position: None}
            if rights is not None and (refusal := rights.refusal_for(operation)) is not None:
                return {position: None} if refusal.kind == UNKNOWN_RESOURCE_ERROR_NAME else refusal
            if self._is_lacked_by_a_member(host, operation_id):
                return host.unsupported_failure(f"command {operation_id}")
            check = host.table.checks.get(operation_id)
            is_command = operation_id in host.table.commands and not host.is_own_check(operation_id)
            if is_command:
                if target in used:
                    raise ConfigurationError(f"two operations of {host.description} cannot be done together")
                used.add(target)
            elif check is None:
                return host.unknown_operation_failure("command", operation_id)
            own = Commit(commit.index, commit.time, commit.session, instance)
            steps.append(AtomicStep(position, host, own, operation, check, is_command))
        if len(unchecked := [step.host.description for step in steps if step.check is None]) > 1:
            raise ConfigurationError(f"of operations that are done together, one may lack a check; not {unchecked}")
        return steps

    def _is_lacked_by_a_member(self, host: MachineHost, operation_id: int) -> bool:
        """Return whether a user's command is missing from the log's list of the commands that all members have.

        A member that lacks the command stops at this step, and notes no outcome. The other members must do the same.
        """
        if host.user_state is None or not self._context.has_level(Level.RELEASE_1_0):
            return False
        name = host.machine.type_name
        listed = self._context.argument_counts.get(name)
        return listed is not None and operation_id not in listed and operation_id in self._announced(name)

    def _apply_steps(self, steps: list[AtomicStep]) -> BatchResults | OperationFailure | OversizedValue:
        """Apply the commands of an atomic group whose precondition checks have passed, and return their results.

        One command in the group may have no precondition check, so it can still fail. That command runs first, and if
        it fails, the others are not applied.
        """
        results: BatchResults = [None] * len(steps)
        failure: OperationFailure | None = None
        for step in sorted(steps, key=lambda step: step.check is not None):
            if not step.is_command:
                continue
            host = step.host
            session = self._context.sessions.get(step.commit.session.id)
            if session is not None and host.target not in session.used_machine_ids:
                self._session_hooks.record_resource_use(session, host.target)
            self._context.capture_before_change(host.target)
            host.changed_index = step.commit.index
            self._context.lineages.note_call(host.machine, step.operation[2], step.commit.index, step.operation)
            result = results[step.position] = host.execute(host.table.commands, step.commit, step.operation)
            if result.__class__ is OperationFailure:
                if step.check is None:
                    self._note_outcome(steps, is_aborted=True)
                    return result
                # The check passed although the command failed. Apply the rest anyway, because some commands may already
                # have been applied.
                failure = failure or OperationFailure(result.kind, result.message, Outcome.APPLIED, result.attributes)
        self._note_outcome(steps, is_aborted=False)
        if failure is not None or OversizedValue not in map(type, results):
            return failure or results
        # One result was too large to build, so report the size of the whole list instead. Each None placeholder takes
        # one byte.
        rest = self._hosts[CATALOG].encode([None if each.__class__ is OversizedValue else each for each in results])
        return OversizedValue(len(rest) + sum(len(each) - 1 for each in results if each.__class__ is OversizedValue))
