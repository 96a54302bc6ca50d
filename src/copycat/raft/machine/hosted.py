"""The facts about a hosted state machine that its handlers and its snapshots read."""

from collections.abc import Iterator
from typing import Any

from copycat.errors import (
    UNKNOWN_OPERATION_ERROR_NAME,
    Outcome,
)
from copycat.raft.machine.context import MachineContext
from copycat.raft.machine.tables import (
    OperationTable,
    state_part_attribute_names,
)
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.methods import operation_methods
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.state_machine import (
    StateMachine,
    is_builtin_type,
)
from copycat.raft.protocol.value_codec import ValueCodec


class HostedMachine:
    """A state machine with its place in a replica. This is the part of `MachineHost` that runs none of its code.

    Attributes:
        target: The id by which operations address the state machine.
        path: The path at which rights to the state machine are granted.
        description: Names the state machine in stored results. Other messages use `current_description`.
        version: The state machine's active version.
    """

    __slots__ = (
        "_codec",
        "_context",
        "_reuses_existing_table",
        "description",
        "machine",
        "path",
        "table",
        "target",
        "version",
    )

    def __init__(
        self, target: int, machine: StateMachine, context: MachineContext[Any], codec: ValueCodec, where: str, path: str
    ) -> None:
        self.target = target
        self.path = path
        self.description = where
        self.machine = machine
        self._context = context
        self._codec = codec
        self.version = machine.type_version
        common = context.operation_tables.find_reusable_table(
            type(machine), max(self.version, context.levels.get(machine.type_name, 0))
        )
        self.table = common or OperationTable()
        self._reuses_existing_table = common is not None  # if so, registrations are skipped during `configure`

    @property
    def index(self) -> int:
        return self._context.index

    @property
    def runs_plain_python(self) -> bool:
        """Whether the rules of `Level.PLAIN_MACHINES` apply to users' code."""
        return self._context.level >= Level.PLAIN_MACHINES or self._context.is_trial

    @property
    def can_pickle(self) -> bool:
        """Whether `pickle=True` would take effect. The single state machine of a server, with the id 0, lacks it."""
        return self.target != 0 or self._context.is_trial

    @property
    def recorded_schema(self) -> str:
        """The latest schema of this type that all members had, or "". See `copycat.resource.checks.edits`."""
        return self._context.schemas.get((self.machine.type_name, self.machine.type_version), "")

    @property
    def shown_version(self) -> int:
        """The active version of a user's class. The later versions of built-in types are shown as feature levels."""
        return self.machine.type_version if is_builtin_type(self.machine.type_name) else self.version

    @property
    def current_description(self) -> str:
        """`description` with the active version. `description` cannot change, because stored results contain it."""
        head, word, _ = self.description.rpartition(" version ")
        return f"{head}{word}{self.shown_version}" if word else self.description

    def operation_name(self, operation_id: int) -> str | int:
        """Return an operation's method name for use in messages, or its id if the operation is not a method."""
        names = {method.operation_id: method.name for method in operation_methods(type(self.machine))}
        return names.get(operation_id, operation_id)

    def unsupported_failure(self, operation: str) -> OperationFailure:
        """Return the failure that a client raises as `NotYetSupportedError`."""
        message = f"{self.machine.type_name or 'the machine'} has no {operation}"
        return OperationFailure(UNKNOWN_OPERATION_ERROR_NAME, message, Outcome.NOT_APPLIED)

    def existing_state_part_names(self) -> Iterator[str]:
        """Return the names of the `StatePart` attributes, except those that a later `upgrade` creates."""
        kind: Any = type(self.machine)
        return (name for name in state_part_attribute_names(kind) if getattr(self.machine, name, None) is not None)
