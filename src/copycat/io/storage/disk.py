"""The file-system interface through which Copycat does all disk I/O, and the classification of I/O errors.

Tests replace the implementation with a disk that tears pages, loses directory entries and fails to sync.

If a write, sync or read reports a disk failure, no operation on that disk may be retried. Any other error, such as too
many open files or a moved directory, is a transient problem of the host and does not indicate a disk failure. In that
case the operation is postponed, and retried later.

Source: protocol §1.5; reliability §4.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, Protocol

from copycat.io.storage.byte_locks import ByteLockFile
from copycat.io.storage.locks import (
    DATA_FILE_NAME_PATTERN,
    FIRST_METADATA_FILE,
    OsDirectoryLock,
    describe_process,
    find_lock_holder,
    lock_file,
)
from copycat.util import system
from copycat.util.gate import close_descriptor
from copycat.util.system import claims
from copycat.util.system.directory import PinnedDirectory, make_directory
from copycat.util.system.owners import resolve_group_id
from copycat.util.system.unsupported import suppress_unsupported_errors

# The defaults of both `Storage` and `Log`. They are here because `Storage` imports `Log` only when it opens a log.
SEGMENT_BYTES = 32 << 20
CACHE_BYTES = 16 << 20


class File(Protocol):
    """An open file, read and written at given offsets. `read` returns fewer bytes only at the end of the file."""

    def write_at(self, offset: int, data: bytes) -> None: ...
    def read(self, offset: int, size: int) -> bytes: ...
    def sync(self) -> None:
        """Make all written data durable. After an error the file must never be written or synced again."""

    def size(self) -> int: ...
    def close(self) -> None: ...


class LockHandle(Protocol):
    """A lock that is held until `close` is called."""

    def close(self) -> None: ...


class DirectoryLock(LockHandle, Protocol):
    """An exclusive lock on a data directory.

    Attributes:
        may_move: Whether the directory can be moved or replaced while it is locked, so that `check` is needed.
    """

    may_move: bool

    def check(self) -> None:
        """Verify that this process still has exclusive use of the directory at its original path.

        Raises:
            DirectoryGoneError: If the path no longer exists, or now refers to a different directory.
            DirectoryInUseError: If another process has locked the directory too.
            OSError: If the check itself fails.
        """

    def note(self, line: str, *, there: bool) -> None:
        """Add `line` to the lock file if `there` is true, and otherwise remove it.

        Raises:
            OSError: If the lock file cannot be written.
        """


class Disk(Protocol):
    """The file-system operations that storage uses. Changes to file names become durable only with `sync_directory`."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing.

        Raises:
            FileNotFoundError: If the file does not exist and `create` is false.
        """

    def make_directory(self, path: str) -> None:
        """Create a directory and its parents if they are missing, accessible only to the owner."""

    def list(self, path: str) -> "list[str]":
        """Return the sorted names of the entries in a directory."""

    def exists(self, path: str) -> bool:
        """Return whether a file or directory exists at `path`.

        Raises:
            OSError: If that cannot be determined. The caller must not assume that the file is missing and create it.
        """

    def rename(self, source: str, target: str) -> None: ...
    def remove(self, path: str) -> None: ...
    def sync_directory(self, path: str) -> None: ...
    def free_space(self, path: str) -> int:
        """Return the number of bytes available to this process on the file system that contains `path`.

        Raises:
            OSError: If the file system does not report its size.
        """

    def total_space(self, path: str) -> int:
        """Return the total size in bytes of the file system that contains `path`.

        Raises:
            OSError: If the file system does not report its size.
        """

    def lock(self, path: str) -> LockHandle:
        """Lock the file at `path` against all other processes, including children of this process.

        Raises:
            DirectoryInUseError: If another process holds the lock. The message names that process.
        """

    def lock_directory(self, path: str, notes: Sequence[str] = (), inherited: Sequence[str] = ()) -> DirectoryLock:
        """Lock the directory at `path`, and write a description of this process to its lock file.

        Args:
            path: The directory.
            notes: Additional lines to write to the lock file.
            inherited: Lines to retain in the lock file if the previous lock holder left them there.

        Raises:
            DirectoryInUseError: If another process holds the lock. The message names that process.
        """


class OsFile:
    """A `File` backed by a file descriptor. `read` and `write_at` may be called from two threads at once."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write_at(self, offset: int, data: bytes) -> None:
        written = system.write_at(self._descriptor, data, offset)
        if written == len(data):
            return
        rest = memoryview(data)[written:]
        while rest:
            written = system.write_at(self._descriptor, rest, offset + len(data) - len(rest))
            rest = rest[written:]

    def read(self, offset: int, size: int) -> bytes:
        data = system.read_at(self._descriptor, size, offset)
        while len(data) < size:
            more = system.read_at(self._descriptor, size - len(data), offset + len(data))
            if not more:
                break
            data += more
        return data

    def sync(self) -> None:
        system.sync(self._descriptor, data_only=True)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            close_descriptor(descriptor)


class OsDisk:
    """A `Disk` backed by the real file system. Files get mode 0600 and directories 0700, because logs hold user data.

    One directory can be *pinned*: it is held open and accessed by file descriptor, so that it stays usable even if it
    is moved. See `PinnedDirectory`.

    Args:
        group: The name or number of a Unix group to share the pinned directory with. Files in that directory then get
            mode 0660 and subdirectories 2770, whichever `OsDisk` creates them.

    Raises:
        ConfigurationError: If `resolve_group_id` does not accept `group`.
    """

    def __init__(self, group: str | int | None = None) -> None:
        self._group_id = None if group is None else resolve_group_id(group)
        self._pinned_directory: PinnedDirectory | None = None

    def pin_directory(self, path: str) -> None:
        """Create the directory if necessary, and access it by descriptor until `unpin_directory` is called.

        It is safe to call this twice.

        Raises:
            OSError: If the directory cannot be created or opened.
            OtherSystemError: If a system whose locks are invisible here has claimed the directory.
            ConfigurationError: If the directory cannot be shared with the configured group.
        """
        if self._pinned_directory is None:
            self.make_directory(path)
            with contextlib.ExitStack() as undo:
                directory = undo.enter_context(contextlib.closing(PinnedDirectory(path, FIRST_METADATA_FILE)))
                claims.Claim(directory).require_no_rival()
                if self._group_id is not None:
                    directory.share_with_group(self._group_id, DATA_FILE_NAME_PATTERN.fullmatch)
                undo.pop_all()
            self._pinned_directory = directory

    def unpin_directory(self) -> None:
        """Close the pinned directory, and access it by path again. It is safe to call this twice."""
        directory, self._pinned_directory = self._pinned_directory, None
        if directory is not None:
            directory.close()

    @property
    def is_at_original_path(self) -> bool:
        """Whether the directory opened by `pin_directory` is still at its path, and its data has not been replaced.

        This is True if no directory is pinned.

        Raises:
            OSError: If that cannot be determined.
        """
        return self._pinned_directory is None or self._pinned_directory.is_at_original_path

    def _pinned_directory_for(self, path: str) -> PinnedDirectory | None:
        return (
            self._pinned_directory
            if self._pinned_directory is not None and self._pinned_directory.contains_path(path)
            else None
        )

    @contextlib.contextmanager
    def _resolve_path(self, path: str) -> Iterator[tuple[str, int | None]]:
        """Yield a `(name, dir_fd)` pair for `path`. The descriptor is None outside the pinned directory."""
        if (pinned := self._pinned_directory_for(path)) is None:
            yield system.native_path(path), None
        else:
            with pinned.resolve_path(path) as found:
                yield found

    def _open(self, path: str, flags: int) -> int:
        pinned = self._pinned_directory_for(path)
        return system.open_file(path, flags) if pinned is None else pinned.open(path, flags)

    def open(self, path: str, *, create: bool = False) -> File:
        return OsFile(self._open(path, os.O_RDWR | (os.O_CREAT if create else 0)))

    def make_directory(self, path: str) -> None:
        if (pinned := self._pinned_directory_for(path)) is not None:
            if path != pinned.path:
                pinned.make_directory(path)
            return
        missing = Path(path)
        created: list[Path] = []
        while not self.exists(str(missing)):
            if missing == missing.parent:
                raise FileNotFoundError(errno.ENOENT, "there is no such drive or directory", str(missing))
            created.append(missing)
            missing = missing.parent
        for directory in reversed(created):
            make_directory(str(directory), self._group_id, is_ancestor=directory != created[0])
            self.sync_directory(str(directory.parent))
        if not stat.S_ISDIR(self._stat(path).st_mode):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)

    def list(self, path: str) -> "list[str]":
        pinned = self._pinned_directory_for(path)
        return sorted(system.list_directory(path) if pinned is None else pinned.list(path))

    def exists(self, path: str) -> bool:
        # os.path.exists returns False after any error, even for a file whose inode the disk cannot read.
        try:
            self._stat(path)
        except FileNotFoundError, NotADirectoryError:
            return False
        return True

    def _stat(self, path: str) -> os.stat_result:
        with self._resolve_path(path) as (name, within):
            return os.stat(name, dir_fd=within)

    def rename(self, source: str, target: str) -> None:
        with self._resolve_path(source) as (old, old_within), self._resolve_path(target) as (new, new_within):
            system.rename(old, new, old_within, new_within)

    def remove(self, path: str) -> None:
        with self._resolve_path(path) as (name, within):
            system.remove(name, within)

    def sync_directory(self, path: str) -> None:
        descriptor = self._open(path, system.DIRECTORY_FLAGS)
        try:
            with suppress_unsupported_errors():
                system.sync(descriptor, data_only=False)
        finally:
            close_descriptor(descriptor)

    def free_space(self, path: str) -> int:
        return self._disk_space(path)[0]

    def total_space(self, path: str) -> int:
        return self._disk_space(path)[1]

    def _disk_space(self, path: str) -> tuple[int, int]:
        pinned = self._pinned_directory_for(path)
        free, total = system.disk_space(path) if pinned is None else pinned.disk_space()
        if total <= 0:  # for example ramfs, or FUSE without a statfs handler
            raise OSError(errno.ENOTSUP, "its file system reports no size", path)
        return free, total

    def inode_number(self, path: str) -> int:
        """Return the inode number of the file at `path`, which distinguishes the file from any copy of it.

        Raises:
            FileNotFoundError: If the file does not exist.
        """
        return self._stat(path).st_ino

    def lock(self, path: str) -> LockHandle:
        lock = lock_file(path, lambda: self._open(path, os.O_RDWR | os.O_CREAT))
        try:
            lock.write(f"{describe_process()}\n")
        # Release the lock after any error, including a full disk: the caller gets no handle to release it with.
        except BaseException:
            lock.close()
            raise
        return lock

    def describe_lock_holder(self, path: str) -> str | None:
        """Return a description of the process that holds the lock file at `path`, or None if it is not locked."""
        return find_lock_holder(path)

    def lock_without_writing(self, path: str) -> LockHandle:
        """Lock an existing file without changing its contents.

        Raises:
            FileNotFoundError: If the file does not exist.
            DirectoryInUseError: If another process holds the lock.
        """
        return lock_file(path, lambda: self._open(path, os.O_RDWR))

    def open_byte_locks(self, path: str) -> ByteLockFile:
        """Open a file in order to lock its bytes, creating it if necessary."""
        return ByteLockFile(lambda: self._stat(path), lambda: self._open(path, os.O_RDWR | os.O_CREAT))

    def lock_directory(self, path: str, notes: Sequence[str] = (), inherited: Sequence[str] = ()) -> DirectoryLock:
        """Lock a directory as described in `Disk.lock_directory`.

        If no directory is pinned yet, this also pins the directory until the lock is closed.
        """
        if self._pinned_directory is not None:
            return OsDirectoryLock(self._pinned_directory, notes, inherited, on_close=lambda: None)
        self.make_directory(path)
        pinned = self._pinned_directory = PinnedDirectory(path, FIRST_METADATA_FILE)
        return OsDirectoryLock(pinned, notes, inherited, on_close=self.unpin_directory)


def read_entire_file(disk: Disk, path: str) -> bytes:
    """Read and return the entire contents of a file.

    Raises:
        OSError: If the file cannot be opened or read.
    """
    with contextlib.closing(disk.open(path)) as file:
        return file.read(0, file.size())


DISK_FULL_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT)

TRANSIENT_ERROR_ADVICE: Final = {
    errno.ENOSPC: "free some space there",
    errno.EDQUOT: "free some space there, or raise the quota",
    errno.EMFILE: "this process may not open more files: close some, or raise its limit (ulimit -n)",
    errno.ENFILE: "this host cannot open more files: end some programs, or raise fs.file-max",
    errno.ENOMEM: "this host is short of memory: end some programs",
    errno.ENOBUFS: "this host is short of memory: end some programs",
    errno.EACCES: "this user may not access it: change the owner back",
    errno.EPERM: "this user may not access it: change the owner back",
    errno.ENOENT: "it has been moved or deleted: put it back",
    errno.ENOTDIR: "it has been moved or deleted: put it back",
    errno.EBUSY: "another program is using it: stop that program",
    errno.EAGAIN: "this host is short of resources: stop some programs",
    errno.EINTR: "it was interrupted",
}
"""Advice for the operator, by errno, for each I/O error that is transient and does not indicate a disk failure."""


def is_disk_full_error(error: BaseException) -> bool:
    """Return whether `error` means that the disk is full or a disk quota is exceeded."""
    return isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS


def is_transient_error(error: BaseException) -> bool:
    """Return whether `error` is a transient problem of the host, such as a full disk, rather than a disk failure."""
    return isinstance(error, OSError) and error.errno in TRANSIENT_ERROR_ADVICE


def describe_transient_error(error: BaseException) -> str:
    """Return a message that describes a transient I/O error and tells the operator how to resolve it."""
    number = error.errno if isinstance(error, OSError) else None
    message = os.strerror(number).lower() if number is not None else str(error)
    return f"{message}: {TRANSIENT_ERROR_ADVICE.get(number or 0, 'see the log of the system')}"


def disk_failure_error(error: OSError, operation: str, path: str) -> OSError:
    """Wrap the error of a failed write or sync as EIO, so that it counts as a disk failure and is never retried."""
    return OSError(errno.EIO, f"{operation} failed: {error}", path)
