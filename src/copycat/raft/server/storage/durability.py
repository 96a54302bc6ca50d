"""Lets writes to non-durable resources skip the sync of the log, and empties these resources after a power loss.

A block that was written but not synced survives a killed process, because the kernel has it. A power loss may remove
it from the end of the log. These rules make that loss harmless:

1. Only a member without an address skips syncs. It has no peers, and its clients lose power together with it.
2. A block skips the sync only if it cannot change anything but non-durable resources. Every other block is synced
   before it is applied, and with it all earlier blocks.
3. Before a write to a resource skips the sync, a *marker file* with the resource's id and the kernel's boot id in its
   name is made durable. The file is removed only when all those writes are durable: after recovery, at a clean
   shutdown, and once the resource is idle. A marker without an id stands for all non-durable resources.
4. A member that finds markers of another boot appends a POWER_LOSS item before it starts. That item empties their
   resources, so an entry whose deletion was lost does not return. The markers are removed afterwards, so a crash in
   between only repeats the step.
5. The same block skips as many indices as may have been lost. An index that a client has seen, as a version or as the
   position of a watch, therefore never gets a second meaning.

The log's `durable_index` counts only synced blocks, so recovery treats the lost blocks as a torn write.

Source: protocol §1.10.
"""

import asyncio
import logging
import re
from contextlib import closing, suppress
from typing import Any, Final
from zlib import crc32

from copycat.errors import CopycatError
from copycat.io.storage.disk import Disk, is_transient_error
from copycat.io.storage.log import Log
from copycat.io.storage.record import Block
from copycat.io.storage.storage import Storage
from copycat.raft.machine.executor import ITEMS_BLOCK_KIND, LogExecutor
from copycat.raft.protocol.entries import COMMANDS, ItemKind, iterate_items, pack_item, pack_resource_ids
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import ATOMIC_GROUP, WireOperation
from copycat.raft.protocol.wire import decode_operations
from copycat.util.process import FALLBACK_BOOT_ID_PREFIX

_log = logging.getLogger(__name__)

MARKER_PREFIX: Final = "unsynced-"
UNKNOWN_BOOT: Final = "unknown"
UNKNOWN_BOOT_MARKER: Final = MARKER_PREFIX + UNKNOWN_BOOT
ALL_RESOURCES: Final = -1
"""Stands in for the resource id of a marker that has none, such as one from below `Level.IDLE_RESOURCES_KEPT`."""

IDLE_CHECK_SECONDS: Final = 4.0
"""The interval between checks for idle resources. A marker is removed one to two intervals after the last write."""

UNSYNCED_ENTRIES_MAX: Final = 1 << 16
"""The maximum number of acknowledged entries that are not synced. Later releases must skip at least as many indices."""


class SyncPolicy:
    """Decides which blocks of `log` need no sync, and maintains the marker files.

    Args:
        boot_id: Identifies the running kernel. See `copycat.util.process.boot_id`.
    """

    def __init__(self, storage: Storage, log: Log, boot_id: str) -> None:
        self._disk = storage.disk
        self._directory = storage.directory
        self._log = log
        # A container may mask the kernel's file with an empty one, which reads the same after every boot.
        is_unknown = not boot_id or boot_id.startswith(FALLBACK_BOOT_ID_PREFIX)
        self._boot = UNKNOWN_BOOT if is_unknown else boot_id
        self._last_index_by_marked_id: dict[int, int] = {}  # of the latest block that skipped the sync
        self._last_index_at_idle_check = 0
        self._idle_timer: asyncio.TimerHandle | None = None
        # Only a synced block registers sessions or ends them, so they are examined once per durable index.
        self._sessions_examined_at_index = -1
        self._can_events_end_sessions = True

    def recover(self, *, is_sole_member: bool) -> None:
        """Append a POWER_LOSS item to the newly opened log if it may have lost acknowledged blocks.

        Args:
            is_sole_member: Whether the cluster has no other member. If it has one, the entry that added that member was
                synced after all unsynced blocks, so nothing is lost.

        Raises:
            OSError: If the directory cannot be read or written.
        """
        log = self._log
        markers = find_markers(self._disk, self._directory)
        is_lost = any(_parse_marker(name)[1] != self._boot or self._boot == UNKNOWN_BOOT for name in markers)
        if is_lost and is_sole_member and log.last_index:
            _log.warning(
                "%s was not closed before the system stopped or its disk failed, or the system has no boot id: "
                "emptying the resources with durable=False that may have lost writes",
                self._directory,
            )
            body = pack_item(ItemKind.TICK, 0, 0, 0, UNSYNCED_ENTRIES_MAX, b"")
            body += pack_item(ItemKind.POWER_LOSS, 0, 0, 0, 1, pack_resource_ids(marked_resource_ids(markers)))
            before = log.last_chain_checksum
            # The block has the log time of its predecessor, so that no timer fires at an index that was used before.
            head = log.last_index + 1, UNSYNCED_ENTRIES_MAX + 1, log.last_term, ITEMS_BLOCK_KIND, log.last_time
            wall_ms = log.read(log.last_index, log.last_index, 1)[0].wall_ms if log.last_index > log.base.index else 0
            log.append(Block(*head, wall_ms, before, crc32(body, before), body))
            log.flush_now()
        self._remove_markers(markers)

    def may_skip_sync(self, block: Block, executor: LogExecutor) -> bool:
        """Return whether the newest block of the log may be applied and acknowledged as soon as it is written.

        Raises:
            OSError: If the disk fails while the marker file is created.
        """
        context = executor.context
        exempt = context.non_durable_targets
        durable_index = self._log.durable_index
        last_index = block.first_index + block.count - 1
        if (
            block.kind != ITEMS_BLOCK_KIND
            or last_index != self._log.last_index
            # An earlier block that is not applied yet may need a sync itself, or may make a resource durable.
            or block.first_index != executor.applied_index + 1
            or last_index - durable_index > UNSYNCED_ENTRIES_MAX
        ):
            return False
        # The timer of another resource may, for example, grant a lock.
        time = block.time + context.downtime_ms
        due = context.timers.machine_ids_with_due_timers(time) if context.timers.may_be_due(time) else None
        if due and due - exempt:
            return False
        targets: set[int] = set()
        try:
            for kind, _, _, _, _, blob in iterate_items(block.body):
                if kind != COMMANDS:
                    return False
                for operation in decode_operations(blob):
                    target = operation[0]
                    if target not in exempt and (target := _find_fenced_target(operation, executor)) not in exempt:
                        return False
                    targets.add(target)
        except CopycatError, IndexError, TypeError:  # a malformed batch
            return False
        if self._sessions_examined_at_index != durable_index:
            # If an old client cannot keep up with the events of a map, its session ends, which releases its locks.
            self._sessions_examined_at_index = durable_index
            self._can_events_end_sessions = any(each.level < Level.GAP_EVENTS for each in executor.sessions)
        if self._can_events_end_sessions:
            return False
        marked = self._last_index_by_marked_id
        if due:
            # Expiring entries must not keep the marker of a resource to which nobody writes.
            if any(marked.get(each, 0) <= self._last_index_at_idle_check for each in due - targets):
                return False
            targets |= due
        for target in targets:
            if target not in marked and not self._create_marker(target):
                return False
            marked[target] = last_index
        return bool(targets)

    def stop(self) -> None:
        """Stop removing the markers of idle resources, because the member is closing or has halted."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    def _remove_idle_markers(self) -> None:
        """Remove the markers of resources whose last write precedes the previous check, and has been synced."""
        marked = self._last_index_by_marked_id
        idle_through = min(self._last_index_at_idle_check, self._log.durable_index)
        self._last_index_at_idle_check = self._log.last_index
        try:
            self._unmark([target for target, index in marked.items() if index <= idle_through])
        except OSError as error:
            _log.warning("cannot remove a marker, so a reboot may empty a resource with durable=False: %s", error)
        self._idle_timer = None
        if marked:
            self._schedule_idle_check()

    def _schedule_idle_check(self) -> None:
        if self._idle_timer is None:
            self._idle_timer = asyncio.get_running_loop().call_later(IDLE_CHECK_SECONDS, self._remove_idle_markers)

    def close(self) -> None:
        """Sync the log and remove the marker files, so that the resources keep their entries across a reboot.

        Raises:
            OSError: If the directory cannot be written. The marker files then stay.
        """
        if self._last_index_by_marked_id:
            if self._log.durable_index < self._log.written_index:
                try:
                    self._log.flush_now()
                except OSError:
                    self.on_disk_failure()
                    raise
            self._unmark(list(self._last_index_by_marked_id))

    def on_disk_failure(self) -> None:
        """Make the next start assume a power loss, because the kernel may drop the pages that it could not write."""
        if self._last_index_by_marked_id and self._log.durable_index < self._log.written_index:
            name = self._marker_name(min(self._last_index_by_marked_id))
            # The rename needs no sync: after a reboot, either name reports the loss.
            with suppress(OSError):
                self._disk.rename(f"{self._directory}/{name}", f"{self._directory}/{UNKNOWN_BOOT_MARKER}")

    def _marker_name(self, target: int) -> str:
        return MARKER_PREFIX + (self._boot if target == ALL_RESOURCES else f"{int(target)}.{self._boot}")

    def _create_marker(self, target: int) -> bool:
        """Create a marker file durably. Return False after a transient error, such as a full disk."""
        try:
            with closing(self._disk.open(f"{self._directory}/{self._marker_name(target)}", create=True)) as file:
                file.sync()
            self._disk.sync_directory(self._directory)
        except OSError as error:
            if not is_transient_error(error):
                raise
            return False
        self._schedule_idle_check()
        return True

    def _unmark(self, targets: list[int]) -> None:
        for target in targets:  # first, so that the next write creates its marker again even if a removal fails
            del self._last_index_by_marked_id[target]
        self._remove_markers([self._marker_name(target) for target in targets])

    def _remove_markers(self, names: list[str]) -> None:
        # A program may have deleted the whole directory, as `TemporaryDirectory` does at exit.
        for name in names:
            with suppress(FileNotFoundError):
                self._disk.remove(f"{self._directory}/{name}")
        if names:
            with suppress(FileNotFoundError):
                self._disk.sync_directory(self._directory)


def find_markers(disk: Disk, directory: str) -> list[str]:
    """Return the names of the marker files, which show that acknowledged writes may not have been synced."""
    return [name for name in disk.list(directory) if name.startswith(MARKER_PREFIX)]


def marked_resource_ids(markers: list[str]) -> list[int]:
    """Return the ids of the resources that have these markers. An empty list means all non-durable resources."""
    ids = {_parse_marker(name)[0] for name in markers}
    return [] if ALL_RESOURCES in ids else sorted(ids)


def _parse_marker(name: str) -> tuple[int, str]:
    """Return the resource id and the boot id in the name of a marker."""
    rest = name.removeprefix(MARKER_PREFIX)
    match = re.fullmatch(r"([0-9]{1,19})\.(.+)", rest)
    return (ALL_RESOURCES, rest) if match is None else (int(match[1]), match[2])


def _find_fenced_target(operation: WireOperation, executor: LogExecutor) -> Any:
    """Return the target of a command that has only the checks of fences before it in an atomic group, or None.

    The caller has asked for neither a guard nor a transaction, so such a write counts as a plain one.
    """
    if (operation[0], operation[2]) != ATOMIC_GROUP or len(steps := decode_operations(operation[3])) < 2:
        return None
    hosts = executor.machines.hosts
    is_fenced = all(each[0] in hosts and hosts[each[0]].is_own_check(each[2]) for each in steps[:-1])
    return steps[-1][0] if is_fenced else None
