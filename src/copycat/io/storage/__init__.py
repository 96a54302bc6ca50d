"""Stores a member's log, snapshots, term and vote, on disk or in memory."""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.io.storage.base import LogBase
    from copycat.io.storage.log import Log
    from copycat.io.storage.record import Block
    from copycat.io.storage.snapshot_file import SnapshotFile, SnapshotHeader
    from copycat.io.storage.snapshots import Snapshots
    from copycat.io.storage.storage import Storage, StorageLevel
# Import lazily: a process that only waits for another process to serve a directory needs just the lock.
else:
    __getattr__ = lazy_module_getattr(
        __name__,
        {
            "Block": "copycat.io.storage.record",
            "Log": "copycat.io.storage.log",
            "LogBase": "copycat.io.storage.base",
            "SnapshotFile": "copycat.io.storage.snapshot_file",
            "SnapshotHeader": "copycat.io.storage.snapshot_file",
            "Snapshots": "copycat.io.storage.snapshots",
            "Storage": "copycat.io.storage.storage",
            "StorageLevel": "copycat.io.storage.storage",
        },
    )

__all__ = ["Block", "Log", "LogBase", "SnapshotFile", "SnapshotHeader", "Snapshots", "Storage", "StorageLevel"]
