"""Read docs/reference/public-names.txt, the list from which the reference is generated and releases are compared.

This module does not import Copycat, because it also runs beside earlier releases.
"""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

LIST: Final = Path(__file__).parents[2] / "docs" / "reference" / "public-names.txt"

MARKS: Final = frozenset({"stable", "provisional", "partial", "plug-in"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Listed:
    """A module with its names, a name with its members, or a member."""

    is_provisional: bool = False
    marks: frozenset[str] = frozenset()
    children: dict[str, "Listed"] = field(default_factory=dict)


def parse(text: str) -> dict[str, Listed]:
    """Return the modules of a list by name, or raise ValueError for a malformed line."""
    parents = [Listed()]
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        name, *marks = line.split()
        depth, odd = divmod(line.index(name), 2)
        if odd or depth >= min(len(parents), 3):
            raise ValueError(f"{LIST.name}:{number}: indent {name} by two spaces more than its module or class")
        if not MARKS.issuperset(marks):
            raise ValueError(f"{LIST.name}:{number}: only {', '.join(sorted(MARKS))} may follow {name}")
        parent = parents[depth]
        if name in parent.children:
            raise ValueError(f"{LIST.name}:{number}: {name} is listed twice")
        is_provisional = "provisional" in marks or (parent.is_provisional and "stable" not in marks)
        parent.children[name] = Listed(is_provisional=is_provisional, marks=frozenset(marks))
        parents[depth + 1 :] = [parent.children[name]]
    return parents[0].children


PUBLIC: Final = parse(LIST.read_text(encoding="utf-8"))

MODULES: Final = {
    name: tuple(module.children) if "partial" in module.marks else ()
    for name, module in PUBLIC.items()
    if "plug-in" not in module.marks
}
"""The listed modules other than plug-ins, each with its names. An empty tuple means all that the module exports."""

PRIVATE_MEMBERS: Final = {
    "CopycatFuture": (
        "deadline decode fail_fast fails_if_blocking has_blocked_caller is_late is_overdue set_exception "
        "was_reordered what"
    ),
    "FaultyDisk": ("require_epoch step sync write"),
    "GroupedTransport": ("add_server check_open dialling_group remove_server"),
    "HandoverFuture": ("is_taken"),
    "LocalClient": ("deliver handlers holders is_closing result_index returning"),
    "LocalRegistry": ("dials find register unregister"),
    "Method": (
        "caller count count_min defaults encode encode_result kinds log_name mistake parameters precheck read "
        "read_exactly reader within"
    ),
    "RaftClient": (
        "away_since certain_for farewell floor give_up has_left holders is_certain_by_time is_closing is_outlived "
        "is_owed notice obstacle result_index returning why_no_contact"
    ),
    "RaftServer": (
        "authorizer driver identity links memory on_cluster_formed on_rejected_by_cluster preload_snapshot "
        "preloaded_snapshot session_publisher status_frame"
    ),
    "Recorder": ("new_process take"),
    "Serializer": (
        "copy_attribute encode_attribute encode_by_type encode_comparable encode_lasting encode_plain encode_row "
        "key_encoder register_built_in row_decoder stored_encoder value_decoder value_encoder"
    ),
    "SimulatedCluster": ("forsaken healings hindrances knows living_clients rush stranded there"),
    "Storage": (
        "check_place confirm_reserved free_space_wanted lock lock_threads log_until_snapshot may_move note "
        "open_log open_metadata open_snapshots reserve spare_bytes update_gitignore write_gitignore"
    ),
    "Subscription": ("ask_again"),
    "VirtualLoop": ("call_at_true has_failed take_timers"),
}
"""Private members that were released without an underscore, by class. The reference omits them. Add none."""
