"""Names in the source: names that are stored or sent stay.

Members and clients of several releases work together, and a log outlives the release that wrote it. So what is encoded
by name keeps its name: to call it something else, add a new one beside it.
"""

import pkgutil
from importlib import import_module

import msgspec
import pytest

import copycat
from copycat import errors
from copycat.backups import BackupStatus
from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.io.exact.pickles import _Part
from copycat.io.exact.schema import Alternative, Schema
from copycat.io.storage.metadata import ClockReading, Levels, Metadata
from copycat.io.storage.snapshot_file import SnapshotHeader
from copycat.meter import DurationHistogram, Metric
from copycat.portable import lines
from copycat.raft.protocol.members import ChangeOutcome, ChangeRequest, Configuration, Hello
from copycat.raft.protocol.operations import RESULT_TOO_LARGE
from copycat.raft.protocol.status import AccessOutcome, AccessRequest, StaleAnswer, StatusDetailsRequest
from copycat.raft.protocol.wire import LeaderNotice
from copycat.resource.catalog import Catalog
from copycat.resource.checks.edited_code import _Digests
from copycat.resource.loading import state_machine_classes
from copycat.util.class_edits import InitialValue
from copycat.web import actions
from tests.support.stored_names import MACHINES, PICKLE_LOADERS

FIELDS: dict[type[msgspec.Struct], str] = {
    BackupStatus: "every_s last problem",
    StatusDetailsRequest: "history sessions quotas queries metrics",
    Metric: "name kind help_text labels samples",
    DurationHistogram: "name help_text buckets count total_seconds",
    StaleAnswer: "index written_ms age_ms results",
    Hello: "role versions cluster_id member_id incarnation incarnations would_form removed list_index members learners "
    "types begins_with lives vouched places credentials levels level_max parts reads_held wall_ms log_end "
    "earlier_starts downtime room level_wait defaults",
    LeaderNotice: "term leader members level refusal",
    ChangeRequest: "change member incarnation levels",
    ChangeOutcome: "index error is_final configuration",
    AccessRequest: "act arguments",
    AccessOutcome: "index error is_final found",
    Configuration: "cluster_id members passive removed incarnations former removed_at refused_until",
    Metadata: "term vote member_id incarnation cluster_id members incarnations sequence begins_with passive "
    "diverged_at lives outdated awaits_vote levels lease_ms acknowledged earlier_starts clock level_max count_downtime "
    "diverged_advice level_wait data_bytes_at_shortage",
    ClockReading: "term time boot_id boot_ms wall_ms",
    Levels: "in_force tried tried_since_ms",
    SnapshotHeader: "index term chain time cluster_id configuration configuration_index",
    Schema: (
        "attributes defaults commands queries results methods required annotations anything version streams dropped "
        "pickles"
    ),
    _Part: "module attributes classes fields optional private defaulted enums schema defaults exact data",
    Alternative: "name untagged items fields dropped values derived is_scalar is_converted",
    InitialValue: "kind text digest",
    _Digests: "version commands hooks configure methods implicit",
    lines.ExportHeader: "copycat format release time cluster index levels left_out schemas deep_values cache_limits",
    lines.ExportLine: "resource type version durable key member value item part ttl_ms delay_ms id keep_id_ms "
    "set_aside attempts",
    lines.ExportTrailer: "end resources entries",
    actions.HandOver: "of",
    actions.Snapshot: "of",
    actions.EndSession: "of holds grant",
}
"""What is stored or sent as a map from names."""


UNNAMED = {
    *(
        "Batch",
        "Block",
        "ClientMessage",
        "EtcdMessage",
        "Header",
        "LogBase",
        "MapRecord",
        "ResultsReady",
        "SegmentHeader",
    ),
    "StateReport",
    "StateVerdict",
    "_OperationHead",
}
"""Structs that are stored and sent without the names of their fields, or not at all."""

LOCAL = {
    *(
        "CliArguments",
        "Declarations",
        "Expiry",
        "_Authority",
        "Finding",
        "_Edits",
        "TrafficCounters",
        "CommandsRefused",
        "Commit",
        "TlsContexts",
        "EventsReceived",
        "KeepAliveConfirmed",
        "OrphanedLastWill",
        "DirectSessionState",
        "Limits",
        "MirrorSource",
        "QueueItem",
    ),
    *(
        "Principal",
        "QueriesRefused",
        "Registration",
        "RegistrationRefused",
        "SessionStarted",
        "SessionEndReport",
        "Setting",
    ),
    *(
        "Channel",
        "QueryGroup",
        "Subcommand",
        "HostEnvironment",
        "LastWillRegistry",
        "_BackupFetcher",
        "_RecordLayout",
        "_ClientTlsSettings",
    ),
}
"""Structs that no other process sees."""

CORE = (
    *("copycat.raft.core.", "copycat.raft.machine.", "copycat.raft.server.", "copycat.raft.protocol.messages"),
    *("copycat.io.storage.recovery", "copycat.io.storage.log", "copycat.util.data_struct"),
)
"""Modules whose Structs no other process sees, or which are sent without the names of their fields."""


FAILURES = {"UnknownOperation": errors.UNKNOWN_OPERATION_ERROR_NAME, "ResultTooLargeError": RESULT_TOO_LARGE}
"""What a server calls failures that are no exceptions of a state machine. Clients know them by these names."""


@pytest.mark.slow
@pytest.mark.posix  # imports every module, including the plugin for mypy
def test_serialized_struct_field_names_are_stable() -> None:
    pytest.importorskip("mypy")
    for name in (each.name for each in pkgutil.walk_packages(copycat.__path__, "copycat.")):
        if not name.endswith("__main__") and not name.startswith("copycat.util.system.windows"):
            import_module(name)
    structs = {each for each in msgspec.Struct.__subclasses__() if each.__module__.startswith("copycat.")}
    # The serializer defines further Structs at run time, for the types that earlier tests have stored.
    structs = {each for each in structs if getattr(import_module(each.__module__), each.__name__, None) is each}

    found = {each for each in structs if not each.__module__.startswith(CORE)}
    assert {each for each in found if each.__name__ not in UNNAMED | LOCAL} == FIELDS.keys()
    assert {kind: " ".join(kind.__struct_fields__) for kind in FIELDS} == FIELDS


def test_state_machine_type_names_and_timer_method_names_are_stable() -> None:
    machines = {kind.type_name: kind for kind in (Catalog, *state_machine_classes(BUILTIN_RESOURCES))}

    assert machines.keys() == MACHINES.keys()
    for name, methods in MACHINES.items():
        assert all(callable(getattr(machines[name], method)) for method in methods.split()), name


def test_serialized_failure_names_are_stable() -> None:
    assert all(name == value for name, value in FAILURES.items())


@pytest.mark.parametrize("name", PICKLE_LOADERS)
def test_functions_that_pickles_call_keep_their_module_and_name(name: str) -> None:
    function = getattr(import_module("copycat.io.exact.pickles"), name)
    assert (function.__module__, function.__qualname__) == ("copycat.io.exact.pickles", name)
