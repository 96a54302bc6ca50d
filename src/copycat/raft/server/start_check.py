"""Refuses to start a member whose state machine class would misread its own data. See `copycat.resource.edits`.

The check ends before the member votes, answers or writes a snapshot. Nothing else refuses an edit, because a member
that others rely on must not halt for one.
"""

import os
from collections.abc import Iterator
from typing import Final

from copycat.io.storage.log import Log
from copycat.io.storage.memory import MemoryLog
from copycat.io.storage.record import Block
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.failures import EditedClassError
from copycat.raft.protocol.entries import (
    SCHEMA_PREFIX,
    BlockKind,
    ItemKind,
    iterate_items,
    recorded_schemas,
    unpack_types,
)
from copycat.util.interruptions import is_interruption

ACCEPT_EDITS_ENV_VAR: Final = "COPYCAT_ACCEPT_EDITS"
_READ_BYTES: Final = 1 << 20


def has_edited_class(executor: LogExecutor, log: Log | MemoryLog) -> bool:
    """Return whether some class may differ from the last schema in the restored snapshot and the log."""
    if not (own := executor.machines.schemas):
        return False
    recorded = executor.context.schemas
    for block in _blocks_after(executor.applied_index, log):
        if block.kind == BlockKind.ITEMS and SCHEMA_PREFIX.encode() in block.body:
            for kind, *_, blob in iterate_items(block.body):
                if kind == ItemKind.TYPES:
                    recorded = recorded_schemas(unpack_types(blob))
    return any(recorded.get(key, each) != each for key, each in own.items())


def rehearse_log(executor: LogExecutor, log: Log | MemoryLog) -> None:
    """Apply as much of the log as possible. Discard the executor afterwards: some entries may never be committed."""
    executor.context.report_error = lambda *_, **__: None
    try:
        for block in _blocks_after(executor.applied_index, log):
            executor.apply(block)
    except (Exception, SystemExit) as error:  # the real replay reports it
        if is_interruption(error):
            raise


def refuse_misreadings(executor: LogExecutor) -> None:
    """Raise EditedClassError if the class of an existing resource would misread it, unless the user accepts that."""
    for host in executor.context.user_defined_hosts.values():
        refuse_misreading(host.description, host.misreading)


def refuse_misreading(what: str, misreading: str) -> None:
    """Raise EditedClassError, unless `misreading` is empty or the user accepts it."""
    if misreading and os.environ.get(ACCEPT_EDITS_ENV_VAR) != "1":
        raise EditedClassError(
            f"{what} was stored by another release of its class. Nothing is lost, but {misreading}. To turn this "
            f"refusal into a warning, copy the directory and set {ACCEPT_EDITS_ENV_VAR}=1"
        )


def _blocks_after(index: int, log: Log | MemoryLog) -> Iterator[Block]:
    while blocks := log.read(index + 1, log.last_index, _READ_BYTES):
        yield from blocks
        index = blocks[-1].last_index
