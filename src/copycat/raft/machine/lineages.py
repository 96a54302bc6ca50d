"""Remembers which calls a replica has applied with edited code.

State checks do not look into plain classes, the objects of libraries, or cycles, so hashes cannot show that an edit has
computed other data there. The *lineage* of a type stands in for that data. It is a digest of the calls that ran with
other code than the log had recorded at their index, and snapshots carry it along with the data.

Members with equal lineages have applied each call with the same code, as far as digests of code show. A lineage
therefore differs only after an edit, survives a kill, and is equal again after a repair.

Source: protocol §8.10.
"""

from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b
from typing import Final

from msgspec import Struct

from copycat.raft.protocol.entries import Capability
from copycat.raft.protocol.state_machine import StateMachine

CREATION: Final = "__init__"  # stands for all code that runs when a resource is created
_LINEAGE_BYTES: Final = 8


class Lineages:
    """The lineages of one replica.

    Attributes:
        by_type: The lineage of each type that has had an edited call, by the type's name in a `StateReport`.
        edits: The types whose code here differs from the recorded code. It is empty except during a deployment.
        find_edits: Computes `edits` from the recorded schemas.
        compiler: Identifies the Python whose bytecode stands in for missing source. It is 0 if no source is missing.
    """

    def __init__(self) -> None:
        self.by_type: dict[str, bytes] = {}
        self.edits: Mapping[Capability, EditedCalls] = {}
        self.find_edits: Callable[[Mapping[Capability, str]], Mapping[Capability, EditedCalls]] = lambda _schemas: {}
        self.compiler = 0

    def note_creation(self, machine: StateMachine, others: Iterable[StateMachine], index: int) -> None:
        """Note a new resource. If none of the `others` has its type, the lineage of the type starts anew."""
        name = _report_name(machine)
        # No check repairs the lineages of deleted resources. They would split a quorum that has equal data.
        if name in self.by_type and type(machine) not in map(type, others):
            del self.by_type[name]
        self.note_call(machine, CREATION, index)

    def note_call(self, machine: StateMachine, method: int | str, index: int) -> None:
        """Add a call to the lineage of its type, if an edit may affect it."""
        edited = self.edits.get((machine.type_name, machine.type_version))
        if edited is None:
            return
        # The digest of `configure` covers the handlers that it registers, which have no digests of their own.
        runs_edited_code = method in edited.methods or "configure" in edited.methods
        # An attribute such as `fee: int = 10` is neither stored nor hashed until a command assigns it.
        may_read_edited_default = not edited.attributes <= vars(machine).keys()
        if runs_edited_code or may_read_edited_default:
            name = _report_name(machine)
            data = b"%d %d " % (index, edited.checksum) + self.by_type.get(name, b"")
            self.by_type[name] = blake2b(data, digest_size=_LINEAGE_BYTES).digest()


def _report_name(machine: StateMachine) -> str:
    return f"{machine.type_name} {machine.type_version}"


class EditedCalls(Struct, frozen=True, kw_only=True):
    """How this process's code of one type differs from the recorded code.

    Attributes:
        checksum: Identifies this process's code.
        methods: The operation ids of the edited commands, and the stored names of the edited hooks and timer methods.
        attributes: The attributes whose initial value is edited.
    """

    checksum: int
    methods: frozenset[int | str]
    attributes: frozenset[str]
