"""In-memory storage, for tests and single embedded members. The data is lost when the process exits.

`MemoryLog` has the same flush interface as the disk log, so that the driver and the core can treat both alike, but its
flushes do nothing. `MemoryDisk` holds the snapshots, which are written by the same code as on a real disk.

Source: protocol §2.1.
"""

import errno
import os
import sys
from collections.abc import Sequence

from copycat.io.storage.base import EMPTY_LOG_BASE, BaseLog, LogBase, decode_trusted_header
from copycat.io.storage.disk import DirectoryLock, File, LockHandle


class MemoryLog(BaseLog):
    """The in-memory Raft log for `StorageLevel.MEMORY`. Its flushes return immediately, so they can run inline."""

    def __init__(self, cluster_id: bytes = b"", base: LogBase = EMPTY_LOG_BASE) -> None:
        super().__init__(cache_bytes=None, base=base)
        self.cluster_id = cluster_id

    def take_preallocation_job(self) -> None:
        """Return None: an in-memory log has no files to preallocate."""

    def clear_fault(self) -> None:
        """Do nothing: an in-memory log never becomes faulty."""

    def _discard_storage_before(self, index: int) -> LogBase:
        """Return the log's new base after discarding the blocks before `index`.

        The last block is always retained, as the last segment is on disk.
        """
        base = self.base
        for record in self._records_from(self.first_index):
            header = decode_trusted_header(record)
            if header.last_index >= min(index, self.last_index):
                break
            base = LogBase(header.last_index, header.term, header.chain, header.time)
        return base


class MemoryDisk:
    """A `Disk` that stores files in memory, for the lifetime of the process. Each file must have only one writer."""

    def __init__(self) -> None:
        self._files: dict[str, bytearray] = {}

    def open(self, path: str, *, create: bool = False) -> File:
        if create:
            return MemoryFile(self._files.setdefault(path, bytearray()))
        return MemoryFile(self._file_content(path))

    def make_directory(self, path: str) -> None:
        """Do nothing: in-memory directories exist implicitly."""

    def list(self, path: str) -> "list[str]":
        return sorted(os.path.basename(name) for name in self._files if os.path.dirname(name) == path)

    def exists(self, path: str) -> bool:
        return path in self._files

    def rename(self, source: str, target: str) -> None:
        self._files[target] = self._file_content(source)
        del self._files[source]

    def remove(self, path: str) -> None:
        self._file_content(path)
        del self._files[path]

    def sync_directory(self, path: str) -> None:
        """Do nothing: in-memory directories need no sync."""

    def free_space(self, path: str) -> int:
        """Return `sys.maxsize`, because the amount of free memory is unknown."""
        return sys.maxsize

    def total_space(self, path: str) -> int:
        """Return `sys.maxsize`, because the total amount of memory is unknown."""
        return sys.maxsize

    def lock(self, path: str) -> LockHandle:
        """Return a no-op lock, because no other process can access this memory."""
        return MemoryFile(bytearray())

    def lock_directory(self, path: str, notes: Sequence[str] = (), inherited: Sequence[str] = ()) -> DirectoryLock:
        """Return a no-op lock, because no other process can access this memory."""
        return MemoryFile(bytearray())

    def _file_content(self, path: str) -> bytearray:
        if path not in self._files:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return self._files[path]


class MemoryFile:
    """An open file on a `MemoryDisk`. It also serves as that disk's no-op lock."""

    may_move = False

    def __init__(self, content: bytearray) -> None:
        self._content = content

    def write_at(self, offset: int, data: bytes) -> None:
        if len(self._content) < offset:
            self._content.extend(bytes(offset - len(self._content)))
        self._content[offset : offset + len(data)] = data

    def read(self, offset: int, size: int) -> bytes:
        return bytes(self._content[offset : offset + size])

    def sync(self) -> None:
        """Do nothing: an in-memory file needs no sync."""

    def size(self) -> int:
        return len(self._content)

    def note(self, line: str, *, there: bool) -> None:
        """Do nothing: in-memory storage has no lock file for other processes to read."""

    def check(self) -> None:
        """Do nothing: an in-memory directory cannot be moved or replaced."""

    def close(self) -> None:
        """Do nothing: an in-memory file has no descriptor to close."""
