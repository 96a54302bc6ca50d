"""Lets writes to non-durable resources skip the sync of the log, and empties these resources after a power loss.

A block that was written but not synced survives a killed process, because the kernel has it. A power loss may remove
it from the end of the log. These rules make that loss harmless:

1. Only a member without an address skips syncs. It has no peers, and its clients lose power together with it.
2. A block skips the sync only if it cannot change anything but non-durable resources. Every other block is synced
   before it is applied, and with it all earlier blocks.
3. Before the first skipped sync, a *marker file* with the kernel's boot id in its name is made durable. The file is
   removed only while the whole log is durable: after recovery, and at a clean shutdown.
4. A member that finds the marker of another boot appends a POWER_LOSS item before it starts. That item empties the
   non-durable resources, so an entry whose deletion was lost does not return. The marker is removed afterwards, so a
   crash in between only repeats the step.
5. The same block skips as many indices as may have been lost. An index that a client has seen, as a version or as the
   position of a watch, therefore never gets a second meaning.

The log's `durable_index` counts only synced blocks, so recovery treats the lost blocks as a torn write.

Source: protocol §1.10.
"""

import logging
from contextlib import closing, suppress
from typing import Final
from zlib import crc32

from copycat.errors import CopycatError
from copycat.io.storage.disk import Disk, is_transient_error
from copycat.io.storage.log import Log
from copycat.io.storage.record import Block
from copycat.io.storage.storage import Storage
from copycat.raft.machine.executor import ITEMS_BLOCK_KIND, LogExecutor
from copycat.raft.protocol.entries import COMMANDS, ItemKind, iterate_items, pack_item
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.wire import decode_operations
from copycat.util.process import FALLBACK_BOOT_ID_PREFIX

_log = logging.getLogger(__name__)

MARKER_PREFIX: Final = "unsynced-"
UNKNOWN_BOOT_MARKER: Final = f"{MARKER_PREFIX}unknown"

UNSYNCED_ENTRIES_MAX: Final = 1 << 16
"""The maximum number of acknowledged entries that are not synced. Later releases must skip at least as many indices."""


class SyncPolicy:
    """Decides which blocks of `log` need no sync, and maintains the marker file.

    Args:
        boot_id: Identifies the running kernel. See `copycat.util.process.boot_id`.
    """

    def __init__(self, storage: Storage, log: Log, boot_id: str) -> None:
        self._disk = storage.disk
        self._directory = storage.directory
        self._log = log
        # A container may mask the kernel's file with an empty one, which reads the same after every boot.
        is_unknown = not boot_id or boot_id.startswith(FALLBACK_BOOT_ID_PREFIX)
        self._marker = UNKNOWN_BOOT_MARKER if is_unknown else MARKER_PREFIX + boot_id
        self._has_marker = False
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
        is_lost = any(name != self._marker or name == UNKNOWN_BOOT_MARKER for name in markers)
        if is_lost and is_sole_member and log.last_index:
            _log.warning(
                "%s was not closed before the system stopped or its disk failed, or the system has no boot id: "
                "emptying the resources that have durable=False",
                self._directory,
            )
            body = pack_item(ItemKind.TICK, 0, 0, 0, UNSYNCED_ENTRIES_MAX, b"")
            body += pack_item(ItemKind.POWER_LOSS, 0, 0, 0, 1, b"")
            before = log.last_chain_checksum
            # The block has the log time of its predecessor, so that no timer fires at an index that was used before.
            head = log.last_index + 1, UNSYNCED_ENTRIES_MAX + 1, log.last_term, ITEMS_BLOCK_KIND, log.last_time
            wall_ms = log.read(log.last_index, log.last_index, 1)[0].wall_ms if log.last_index > log.base.index else 0
            log.append(Block(*head, wall_ms, before, crc32(body, before), body))
            log.flush_now()
        for name in markers:
            self._remove_marker(name)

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
        if context.timers.may_be_due(time) and context.timers.machine_ids_with_due_timers(time) - exempt:
            return False
        try:
            for kind, _, _, _, _, blob in iterate_items(block.body):
                if kind != COMMANDS:
                    return False
                for operation in decode_operations(blob):
                    if operation[0] not in exempt:
                        return False
        except (CopycatError, IndexError, TypeError):  # a malformed batch
            return False
        if self._sessions_examined_at_index != durable_index:
            # If an old client cannot keep up with the events of a map, its session ends, which releases its locks.
            self._sessions_examined_at_index = durable_index
            self._can_events_end_sessions = any(each.level < Level.GAP_EVENTS for each in executor.sessions)
        return not self._can_events_end_sessions and (self._has_marker or self._create_marker())

    def close(self) -> None:
        """Sync the log and remove the marker file, so that the resources keep their entries across a reboot.

        Raises:
            OSError: If the directory cannot be written. The marker file then stays.
        """
        if self._has_marker:
            if self._log.durable_index < self._log.written_index:
                try:
                    self._log.flush_now()
                except OSError:
                    self.on_disk_failure()
                    raise
            self._remove_marker(self._marker)
            self._has_marker = False

    def on_disk_failure(self) -> None:
        """Make the next start assume a power loss, because the kernel may drop the pages that it could not write."""
        if self._has_marker and self._log.durable_index < self._log.written_index:
            # The rename needs no sync: after a reboot, either name reports the loss.
            with suppress(OSError):
                self._disk.rename(f"{self._directory}/{self._marker}", f"{self._directory}/{UNKNOWN_BOOT_MARKER}")

    def _create_marker(self) -> bool:
        """Create the marker file durably. Return False after a transient error, such as a full disk."""
        try:
            with closing(self._disk.open(f"{self._directory}/{self._marker}", create=True)) as file:
                file.sync()
            self._disk.sync_directory(self._directory)
        except OSError as error:
            if not is_transient_error(error):
                raise
            return False
        self._has_marker = True
        return True

    def _remove_marker(self, name: str) -> None:
        self._disk.remove(f"{self._directory}/{name}")
        self._disk.sync_directory(self._directory)


def find_markers(disk: Disk, directory: str) -> list[str]:
    """Return the names of the marker files, which show that acknowledged writes may not have been synced."""
    return [name for name in disk.list(directory) if name.startswith(MARKER_PREFIX)]
