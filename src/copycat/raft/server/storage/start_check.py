"""Refuses to start a member whose classes would misread its data, or would repeat calls with edited code.

The checks end before the member votes, answers or writes a snapshot. Nothing else refuses an edit, because a member
that others rely on must not halt for one. See `copycat.resource.checks.edits` and `copycat.raft.machine.lineages`.
"""

import logging
import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, Protocol

from copycat.errors import SnapshotError
from copycat.io.storage.log import Log
from copycat.io.storage.memory import MemoryLog
from copycat.io.storage.record import Block
from copycat.raft.machine.executor import LogExecutor, Machines
from copycat.raft.machine.failures import EditedClassError, MissingCommandError
from copycat.raft.machine.leader_notes import PAUSED_NOTE, UNSAFE_STATE_NOTE
from copycat.raft.protocol.entries import (
    SCHEMA_PREFIX,
    BlockKind,
    Capability,
    ItemKind,
    iterate_items,
    recorded_schemas,
    unpack_types,
)
from copycat.raft.protocol.levels import Level
from copycat.util.class_edits import ACCEPT_EDITS_ENV_VAR, REPEAT_EDITED_ENV_VAR
from copycat.util.interruptions import is_interruption

_log = logging.getLogger(__name__)

_READ_BYTES: Final = 1 << 20
_NAMED_EDITS_MAX: Final = 5


class CodeCheck(Protocol):
    """What a server uses of `copycat.resource.checks.edited_code.CodeCheck`."""

    def edited_methods(self) -> list[str]: ...


class EditCheck(Protocol):
    """What a server uses of `copycat.resource.checks.edits.EditCheck`."""

    code: CodeCheck
    has_warned: bool
    past_misreadings: list[str]

    @property
    def has_field_defaults(self) -> bool: ...

    def may_affect_data(self, recorded: Mapping[Capability, str]) -> bool: ...

    def leader_digests(self, schemas: Mapping[Capability, str]) -> list[Capability]: ...

    def field_defaults(self, proposed: Iterable[Capability]) -> list[Capability]: ...

    def note_commands(self, blob: bytes) -> None: ...

    def misreadings(self, *, has_peers: bool, is_thorough: bool = False) -> list[str]: ...

    def suspected_misreadings(self) -> list[str]: ...

    def pickled_misreadings(self) -> list[str]: ...


def edit_check_of(machines: Machines) -> EditCheck | None:
    """Return the check of users' classes. There is none without such classes."""
    return getattr(machines, "edit_check", None) if machines.schemas else None


def has_edited_class(executor: LogExecutor, log: Log | MemoryLog) -> bool:
    """Return whether some class may affect the data of the last schema in the restored snapshot and the log."""
    if (check := edit_check_of(executor.machines)) is None or executor.context.reuses_machine:
        return False
    *_, last = _recorded_capabilities(executor, log)
    return check.may_affect_data(recorded_schemas(last))


def may_repeat_edited_calls(executor: LogExecutor, log: Log | MemoryLog, *, has_peers: bool) -> bool:
    """Return whether `refuse_edited_calls` could object after a rehearsal, which doubles the time of the start."""
    if edit_check_of(executor.machines) is None or executor.context.reuses_machine:
        return False
    lists = [*_recorded_capabilities(executor, log)]
    if executor.applied_index >= log.last_index or (has_peers and UNSAFE_STATE_NOTE not in lists[-1]):
        return False
    return any(executor.context.lineages.find_edits(each) for each in lists if PAUSED_NOTE not in each)


def _recorded_capabilities(executor: LogExecutor, log: Log | MemoryLog) -> Iterator[Sequence[Capability]]:
    """Yield the list of the restored snapshot, and each list in the log that has schemas."""
    yield executor.context.recorded_capabilities
    for block in _blocks_after(executor.applied_index, log):
        if block.kind == BlockKind.ITEMS and SCHEMA_PREFIX.encode() in block.body:
            for kind, *_, blob in iterate_items(block.body):
                if kind == ItemKind.TYPES:
                    yield unpack_types(blob)


def refuse_edited_calls(rehearsed: LogExecutor, *, has_peers: bool) -> None:
    """Raise EditedClassError if the rehearsal has repeated a call with edited code, and no repair can undo that."""
    names = rehearsed.context.lineages.edited_names
    is_unsafe = UNSAFE_STATE_NOTE in rehearsed.context.recorded_capabilities
    if not names or (has_peers and not is_unsafe):
        return
    if not repeats_edited_calls():
        text = describe_edited_calls(names, has_peers=has_peers, has_unsafe_state=is_unsafe)
        raise EditedClassError(f"{text}. This start has changed no data")
    _log.warning(
        "%s is set, so this start repeats calls with edited code (%s). The data may differ from what callers were told",
        REPEAT_EDITED_ENV_VAR,
        _join_names(names),
        extra={"event": "edited_class"},
    )


def describe_edited_calls(names: Collection[str], *, has_peers: bool, has_unsafe_state: bool = False) -> str:
    """Say why edited calls keep a member from serving, and what to do."""
    edits = f" ({_join_names(names)})" if names else ""
    problem = f"edited code{edits} repeats calls that are in no snapshot, and may change what their callers were told"
    override = f"{REPEAT_EDITED_ENV_VAR}=1 until the member has taken a snapshot"
    if has_unsafe_state:
        return f"{problem}. No snapshot can hold the state of the earlier code. To accept this edit, set {override}"
    if has_peers:
        steps = "Start the member that last answered calls with the earlier code, so that it passes on its state"
    else:
        steps = (
            "The earlier code was killed, or its last snapshot failed. Start it once more, close it, and then start "
            "this code. "
            "Under uvicorn, the lifespan must close each Copycat that has resources=: use a Supervisor there, and "
            "close the copycat of a Location"
        )
    # A process whose source was replaced before `open` has recorded digests that no release matches.
    cases = "the edit changes no result, or this is the earlier code and its source was replaced while it ran"
    return f"{problem}. {steps}. If {cases}, you can instead set {override}"


def _join_names(names: Collection[str]) -> str:
    more = len(names) - _NAMED_EDITS_MAX
    return ", ".join(sorted(names)[:_NAMED_EDITS_MAX]) + (f" and {more:,} more" if more > 0 else "")


def describe_effect_on_cluster(level: int) -> str:
    """Say what happens at a feature level if a member's edited code computes other data."""
    if level < Level.STATE_REPAIRS:
        effect = f"a state check may halt this member, because repairs need feature level {Level.STATE_REPAIRS:d}"
    else:
        effect = "members are repaired with the leader's data"
    return f"{effect}. Until all members have the same code, shut them down only gracefully"


def may_be_undone(machines: Machines) -> bool:
    """Return whether the user may want to undo this start, which a snapshot would make permanent."""
    if (check := edit_check_of(machines)) is None:
        return False
    return check.has_warned or bool(check.past_misreadings or check.pickled_misreadings())


def rehearse_log(executor: LogExecutor, log: Log | MemoryLog) -> bool:
    """Apply as much of the log as possible. Discard the executor afterwards: some entries may never be committed.

    Returns:
        Whether the class lacks a logged command. The real replay then halts, with more specific advice.
    """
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
        return isinstance(error, MissingCommandError)
    return False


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


def repeats_edited_calls() -> bool:
    """Return whether the user lets edited code repeat logged calls. That accepts no edit of stored data."""
    return os.environ.get(REPEAT_EDITED_ENV_VAR) == "1"


def _blocks_after(index: int, log: Log | MemoryLog) -> Iterator[Block]:
    while blocks := log.read(index + 1, log.last_index, _READ_BYTES):
        yield from blocks
        index = blocks[-1].last_index
