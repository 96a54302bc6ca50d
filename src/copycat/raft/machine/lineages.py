"""Remembers which calls a replica has applied with edited code.

State checks do not look into plain classes, the objects of libraries, or cycles, so hashes cannot show that an edit has
computed other data there. The *lineage* of a type stands in for that data. It is a digest of the calls that ran with
other code than the log had recorded at their index, and snapshots carry it along with the data.

Members with equal lineages have applied each call with the same code, as far as digests of code show. A lineage
therefore differs only after an edit, survives a kill, and is equal again after a repair.

An *edited call* is such a call whose effect a caller may have been told. A sole member refuses to start if it would
repeat one, and any other member is marked by it. See `copycat.raft.server.storage.start_check`.

Source: protocol §8.10.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Final

from msgspec import Struct

from copycat.raft.machine.leader_notes import PAUSED_NOTE
from copycat.raft.protocol.entries import Capability
from copycat.raft.protocol.state_machine import StateMachine

CREATION: Final = "__init__"  # stands for all code that runs when a resource is created
_LINEAGE_BYTES: Final = 8


class Lineages:
    """The lineages of one replica.

    Attributes:
        by_type: The lineage of each type that has had an edited call, by the type's name in a `StateReport`.
        edits: The types whose code here differs from the recorded code. It is empty except during a deployment.
        find_edits: Computes `edits` from the recorded capabilities.
        compiler: Identifies the Python whose bytecode stands in for missing source. It is 0 if no source is missing.
        edited_names: The names of the edited calls that this replica has applied, as an ordered set.
        edited_index: The index of the latest of these calls that marks the member, or 0.
        has_leaders_digests: Whether the feature level makes each leader record its own code. Marks depend on that.
        is_term_ended: Whether the restored snapshot says that nobody was told of the remaining calls of its term.
    """

    def __init__(self) -> None:
        self.by_type: dict[str, bytes] = {}
        self.edits: Mapping[Capability, EditedCalls] = {}
        self.find_edits: Callable[[Sequence[Capability]], Mapping[Capability, EditedCalls]] = lambda _recorded: {}
        self.compiler = 0
        self.edited_names: dict[str, None] = {}
        self.edited_index = 0
        self.has_leaders_digests = False
        self.is_term_ended = False
        self._is_leader_paused = False
        # The calls of a new term whose leader has not recorded its code yet, with their indices. Otherwise None.
        self._early_calls: dict[tuple[int, str], tuple[StateMachine, int]] | None = None

    def start_term(self) -> None:
        """Begin a term, in which timers may fire before the log says which code the new leader runs.

        Whether such a timer has run other code than the leader's is decided once the log says so.
        """
        if self._early_calls is None:  # otherwise no leader has recorded its code for the earlier timers yet
            self._early_calls = {}
        self.is_term_ended = False

    def use_capabilities(self, recorded: Sequence[Capability]) -> None:
        """Compare this process's code with `recorded` from now on."""
        self.edits = self.find_edits(recorded)
        self._is_leader_paused = PAUSED_NOTE in recorded
        self._count_early_calls()

    def note_creation(self, machine: StateMachine, others: Iterable[StateMachine], index: int) -> None:
        """Note a new resource. If none of the `others` has its type, the lineage of the type starts anew."""
        name = _report_name(machine)
        # No check repairs the lineages of deleted resources. They would split a quorum that has equal data.
        if name in self.by_type and type(machine) not in map(type, others):
            del self.by_type[name]
        self.note_call(machine, CREATION, index)

    def note_call(self, machine: StateMachine, method: int | str, index: int, operation: Sequence[object] = ()) -> None:
        """Add a call to the lineage of its type, if an edit may affect it. A command passes its `operation`."""
        is_command = not isinstance(method, str) or method == CREATION
        if is_command:  # a leader of release 0.18 records nothing if its code is that of the log
            self._count_early_calls()
        elif self._early_calls is not None:
            self._early_calls[id(machine), str(method)] = machine, index
        edited = self.edits.get((machine.type_name, machine.type_version))
        if edited is None:
            return
        if is_command or (self._early_calls is None and not self._is_leader_paused):
            self._count_if_edited(machine, method, index, operation)
        # The digest of `configure` covers the handlers that it registers, which have no digests of their own.
        runs_edited_code = method == CREATION or method in edited.methods or "configure" in edited.methods
        # An attribute such as `fee: int = 10` is neither stored nor hashed until a command assigns it.
        may_read_edited_default = not edited.attributes.keys() <= vars(machine).keys()
        if runs_edited_code or may_read_edited_default:
            name = _report_name(machine)
            data = b"%d %d " % (index, edited.checksum) + self.by_type.get(name, b"")
            self.by_type[name] = blake2b(data, digest_size=_LINEAGE_BYTES).digest()

    def _count_early_calls(self) -> None:
        if self._early_calls is not None:
            calls, self._early_calls = self._early_calls, None
            for (_, method), (machine, index) in () if self._is_leader_paused else calls.items():
                self._count_if_edited(machine, method, index)

    def _count_if_edited(
        self, machine: StateMachine, method: int | str, index: int, operation: Sequence[object] = ()
    ) -> None:
        edited = self.edits.get((machine.type_name, machine.type_version))
        if edited is not None and not self.is_term_ended and (name := edited.name_edit(machine, method, operation)):
            self.edited_names[name] = None
            if self.has_leaders_digests:
                self.edited_index = max(self.edited_index, index)


def _report_name(machine: StateMachine) -> str:
    return f"{machine.type_name} {machine.type_version}"


class EditedCalls(Struct, frozen=True, kw_only=True):
    """How this process's code of one type differs from the recorded code.

    Attributes:
        checksum: Identifies this process's code.
        methods: The names of the edited methods: of commands by operation id, and of hooks and timers by stored name.
        attributes: The names of the edited initial values, by attribute.
        parameter_counts: The numbers of parameters of the commands in which only defaults are edited, by operation id.
        count_arguments: Returns the number of encoded arguments.
        decorated_ids: The operation ids of the `@command` methods. The other commands have no digests of their own.
    """

    checksum: int
    methods: Mapping[int | str, str]
    attributes: Mapping[str, str]
    parameter_counts: Mapping[int, int]
    count_arguments: Callable[[bytes], int]
    decorated_ids: frozenset[int]

    def name_edit(self, machine: StateMachine, method: int | str, operation: Sequence[object]) -> str:
        """Return the name of an edit that may change a call, or "" if there is none."""
        if method == CREATION:
            return self.methods.get("configure") or next(iter(self.attributes.values()), "")
        unassigned = next((text for name, text in self.attributes.items() if name not in vars(machine)), "")
        if isinstance(method, int) and method in self.parameter_counts:
            # Only a client whose class lacks a parameter leaves its argument out.
            data = operation[3] if len(operation) > 3 else None
            if isinstance(data, bytes) and self.count_arguments(data) >= self.parameter_counts[method]:
                return unassigned
        is_registered = not isinstance(method, str) and method not in self.decorated_ids
        return self.methods.get("configure" if is_registered else method) or unassigned
