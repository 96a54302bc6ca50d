"""Refuses to start a member whose state machine class would misread its own data. See `copycat.resource.checks.edits`.

The check ends before the member votes, answers or writes a snapshot. Nothing else refuses an edit, because a member
that others rely on must not halt for one.
"""

import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Protocol

from copycat.errors import SnapshotError
from copycat.io.storage.log import Log
from copycat.io.storage.memory import MemoryLog
from copycat.io.storage.record import Block
from copycat.raft.machine.executor import LogExecutor, Machines
from copycat.raft.machine.failures import EditedClassError
from copycat.raft.protocol.entries import (
    SCHEMA_PREFIX,
    BlockKind,
    Capability,
    ItemKind,
    iterate_items,
    recorded_schemas,
    unpack_types,
)
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.util.class_edits import ACCEPT_EDITS_ENV_VAR
from copycat.util.interruptions import is_interruption

_log = logging.getLogger(__name__)

_READ_BYTES: Final = 1 << 20


class CodeCheck(Protocol):
    """What a server uses of `copycat.resource.checks.edited_code.CodeCheck`."""

    replayed_edits: list[str]
    replays_unrecorded_code: bool

    def edited_methods(self) -> list[str]: ...

    def note_replay(self, blocks: Iterable[Block]) -> None: ...


class EditCheck(Protocol):
    """What a server uses of `copycat.resource.checks.edits.EditCheck`."""

    code: CodeCheck
    has_warned: bool
    past_misreadings: list[str]

    def may_affect_data(self, recorded: Mapping[Capability, str]) -> bool: ...

    def note_commands(self, blob: bytes) -> None: ...

    def misreadings(self, *, has_peers: bool, is_thorough: bool = False) -> list[str]: ...

    def suspected_misreadings(self) -> list[str]: ...

    def pickled_misreadings(self) -> list[str]: ...


def edit_check_of(machines: Machines) -> EditCheck | None:
    """Return the check of users' classes. There is none without such classes, or for a single state machine."""
    return getattr(machines, "edit_check", None) if machines.schemas else None


def has_edited_class(executor: LogExecutor, log: Log | MemoryLog) -> bool:
    """Return whether some class may affect the data of the last schema in the restored snapshot and the log."""
    if (check := edit_check_of(executor.machines)) is None:
        return False
    recorded = executor.context.schemas
    for block in _blocks_after(executor.applied_index, log):
        if block.kind == BlockKind.ITEMS and SCHEMA_PREFIX.encode() in block.body:
            for kind, *_, blob in iterate_items(block.body):
                if kind == ItemKind.TYPES:
                    recorded = recorded_schemas(unpack_types(blob))
    return check.may_affect_data(recorded)


def warn_of_edited_replay(executor: LogExecutor, log: Log | MemoryLog, *, has_peers: bool) -> None:
    """Find out whose calls the start is about to replay, and warn if their code was edited."""
    if (check := edit_check_of(executor.machines)) is not None:
        check.code.note_replay(_blocks_after(executor.applied_index, log))
        check.has_warned |= has_peers and bool(check.code.edited_methods())  # `edited_class` will warn
        if check.code.replayed_edits:
            effect = describe_effect_on_cluster(_level_at_end(executor, log)) if has_peers else None
            text = describe_edited_replay(check.code, effect)
            _log.warning("%s", text, extra={"event": "edited_class"})


def _level_at_end(executor: LogExecutor, log: Log | MemoryLog) -> int:
    """Return the feature level after the replay. The restored snapshot may be older than that level."""
    level = executor.context.level
    for block in _blocks_after(executor.applied_index, log):
        if block.kind == BlockKind.ITEMS and CORE_LEVEL_NAME.encode() in block.body:
            for kind, *_, blob in iterate_items(block.body):
                if kind == ItemKind.LEVEL:
                    level = max(level, dict(unpack_types(blob)).get(CORE_LEVEL_NAME, level))
    return level


def describe_effect_on_cluster(level: int) -> str:
    """Say what happens at a feature level if a member's edited code computes other data."""
    if level < Level.STATE_REPAIRS:
        effect = f"a state check may halt this member, because repairs need feature level {Level.STATE_REPAIRS:d}"
    else:
        effect = "members are repaired with the leader's data"
    return f"{effect}. Until all members have the same code, shut them down only gracefully"


def describe_edited_replay(code: CodeCheck, effect_on_cluster: str | None = None) -> str:
    """Say which edited code the start has replayed. A sole member passes no `effect_on_cluster`."""
    effect = effect_on_cluster or f"their data has changed. {describe_way_back()}"
    return (
        f"the code of {', '.join(code.replayed_edits)} was edited, and repeats calls that are in no snapshot: if it "
        f"computes something else, {effect}"
    )


def describe_way_back() -> str:
    """Say how a sole member can undo a start with an edited class, and until when that is possible."""
    text = (
        "To go back, first install the earlier code. Then end all processes that use this directory with SIGKILL, "
        "because a graceful shutdown takes a snapshot, and start them again. That restores the data, and repeats the "
        "calls made since with the earlier code, whatever their callers were told. It works until the next snapshot: "
        "after an hour by default, after many writes, or with a backup"
    )
    if accepts_edits():
        text += f". Keep {ACCEPT_EDITS_ENV_VAR} set until that snapshot. With it, a shared directory takes one at once"
    return text


def warn_of_way_back(rehearsed: LogExecutor, *, has_peers: bool) -> bool:
    """Return whether a rehearsal has warned of an edit or accepted it. If so, tell a sole member how to undo it."""
    check = edit_check_of(rehearsed.machines)
    has_warned = check is not None and (check.has_warned or accepts_edits() or bool(check.pickled_misreadings()))
    if has_warned and not has_peers:  # members that went back would differ, because their snapshots do
        _log.warning("no early snapshot follows this edit. %s", describe_way_back())
    return has_warned


def may_be_undone(machines: Machines) -> bool:
    """Return whether the user may want to undo this start, which a snapshot would make permanent."""
    if (check := edit_check_of(machines)) is None:
        return False
    has_edited_declarations = check.has_warned or bool(check.past_misreadings or check.pickled_misreadings())
    return has_edited_declarations or bool(check.code.replayed_edits) or check.code.replays_unrecorded_code


def rehearse_log(executor: LogExecutor, log: Log | MemoryLog) -> None:
    """Apply as much of the log as possible. Discard the executor afterwards: some entries may never be committed."""
    executor.context.report_error = lambda *_, **__: None
    try:
        for block in _blocks_after(executor.applied_index, log):
            try:
                executor.apply(block)
            finally:  # afterwards, because the block may create the resource that it calls
                note_commands(executor, block)
    except (Exception, SystemExit) as error:  # the real replay reports it
        if is_interruption(error):
            raise


def note_commands(executor: LogExecutor, block: Block) -> None:
    """Tell the check which commands a start replays."""
    if block.kind == BlockKind.ITEMS and (check := edit_check_of(executor.machines)) is not None:
        for kind, *_, blob in iterate_items(block.body):
            if kind == ItemKind.COMMANDS:
                check.note_commands(blob)


def refuse_misreadings(executor: LogExecutor, *, has_peers: bool = True) -> None:
    """Raise EditedClassError if the class of an existing resource would misread it, unless the user accepts that."""
    if (check := edit_check_of(executor.machines)) is not None:
        # A member that was away compares its class with an outdated schema.
        remark = " Do that instead of an edit if the other members already run this class." if has_peers else ""
        refuse(check.misreadings(has_peers=has_peers, is_thorough=True), remark)


def explain_failed_restore(executor: LogExecutor, error: SnapshotError) -> None:
    """Raise EditedClassError if an edit may have caused `error`, because the comparison has the better advice."""
    if (check := edit_check_of(executor.machines)) is not None:
        refuse(check.suspected_misreadings(), f" The snapshot must be readable in any case, but {error}")


def refuse(misreadings: list[str], remark: str = "") -> None:
    """Raise EditedClassError, unless there is no misreading or the user accepts it."""
    if misreadings and not accepts_edits():
        raise EditedClassError(
            f"{'. Likewise, '.join(misreadings)}. This start has changed no data. To turn the refusal into a warning, "
            f"copy the directory and set {ACCEPT_EDITS_ENV_VAR}=1 until the member has taken a snapshot.{remark}"
        )


def accepts_edits() -> bool:
    """Return whether the user has turned the refusals of edited classes into warnings."""
    return os.environ.get(ACCEPT_EDITS_ENV_VAR) == "1"


def _blocks_after(index: int, log: Log | MemoryLog) -> Iterator[Block]:
    while blocks := log.read(index + 1, log.last_index, _READ_BYTES):
        yield from blocks
        index = blocks[-1].last_index
