"""Each process's view of the simulated host's disk, with file locks that are released when their process exits.

The shared directory can be moved or replaced while processes are using it.
"""

import errno
import os
from collections.abc import Sequence

from copycat.errors import DirectoryInUseError, InvariantError
from copycat.io.storage.disk import File
from copycat.io.storage.locks import LOCK_FILE, directory_gone_error
from copycat.shared.files import append_line, read_notes
from copycat.shared.takeover import SUCCESSOR_CLAIM_FILE
from copycat.testing.simulator.disk import FaultyDisk

DIRECTORY = "data"

Locks = dict[int | str, "ProcessDisk"]
"""The process that holds each lock. A file is keyed by its inode number, and a directory by its real path."""


class SharedPath:
    """Tracks the real directory to which the shared path `DIRECTORY` resolves, so that moves can be simulated.

    Attributes:
        current: The real name of the directory on the disk, which processes never see. It is None after a move, until a
            process creates a new directory.
    """

    def __init__(self) -> None:
        self.current: str | None = DIRECTORY
        self._count = 1

    def create_if_missing(self) -> None:
        """Create a new directory at the shared path, unless the path already exists."""
        if self.current is None:
            self._count += 1
            self.current = f"{DIRECTORY}-{self._count}"


class ProcessDisk:
    """One simulated process's view of the disk. It checks that the process writes only while it holds the lock.

    A process may write into a directory only if it has locked that directory. It may write a file in `clients` only if
    it has locked that file or the data directory. This is how the simulator detects two processes that serve one
    directory: the write is refused, and is recorded in `problems`.

    Args:
        locks: The lock table, which all processes of the host share.
        name: The name of the process.
    """

    def __init__(
        self,
        disk: FaultyDisk,
        locks: Locks,
        name: str,
        problems: "list[str]",
        directories: SharedPath | None = None,
    ) -> None:
        self.name = name
        self._problems = problems
        self._disk = disk
        self._locks = locks
        self._directories = directories if directories is not None else SharedPath()
        self._entered_directory: str | None = None
        self._has_exited = False

    def pin_directory(self, path: str) -> None:
        if self._entered_directory is None:
            self.make_directory(path)
            self._entered_directory = self._directories.current

    def unpin_directory(self) -> None:
        self._entered_directory = None

    @property
    def is_at_original_path(self) -> bool:
        return self._entered_directory in (None, self._directories.current)

    def resolve(self, path: str) -> str:
        """Return the real path on the disk to which `path` resolves for this process.

        Raises:
            FileNotFoundError: If the shared directory has been moved away, and this process has not entered it.
        """
        directory = self._entered_directory if self._entered_directory is not None else self._directories.current
        if directory is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return directory + path.removeprefix(DIRECTORY)

    def release_on_exit(self) -> None:
        """Mark the process as exited, and release its locks as the operating system would."""
        self._has_exited = True
        for number in [number for number, owner in self._locks.items() if owner is self]:
            del self._locks[number]

    def has_locked(self, path: str) -> bool:
        """Return whether this process holds the lock on the file at `path`."""
        return self._disk.exists(path) and self._locks.get(self._disk.identity(path)) is self

    def open(self, path: str, *, create: bool = False) -> File:
        path = self.resolve(path)
        if create and not self._disk.exists(path):
            self.check_may_write(path)
        return ProcessFile(self, path, self._disk.open(path, create=create))

    def make_directory(self, path: str) -> None:
        if self._entered_directory is None:
            self._directories.create_if_missing()
        self._disk.make_directory(self.resolve(path))

    def list(self, path: str) -> "list[str]":
        return self._disk.list(self.resolve(path))

    def exists(self, path: str) -> bool:
        try:
            return self._disk.exists(self.resolve(path))
        except FileNotFoundError:
            return False

    def rename(self, source: str, target: str) -> None:
        source = self.resolve(source)
        target = self.resolve(target)
        self.check_may_write(source)
        self._disk.rename(source, target)

    def remove(self, path: str) -> None:
        path = self.resolve(path)
        if not self._disk.exists(path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        self.check_may_write(path)
        self._disk.remove(path)

    def sync_directory(self, path: str) -> None:
        self._disk.sync_directory(self.resolve(path))

    def free_space(self, path: str) -> int:
        return self._disk.free_space(path)

    def total_space(self, path: str) -> int:
        return self._disk.total_space(path)

    def inode_number(self, path: str) -> int:
        return self._disk.identity(self.resolve(path))

    def lock(self, path: str) -> "ProcessLock":
        """Lock a file, creating it if necessary, and write this process's name into it."""
        file = self._disk.open(self.resolve(path), create=True)
        lock = self.lock_without_writing(path)
        try:
            file.truncate()
            file.write_at(0, f"{self.name}\n".encode())
        except BaseException:
            lock.close()
            raise
        return lock

    def describe_lock_holder(self, path: str) -> str | None:
        owner = self._locks.get(self.inode_number(path)) if self.exists(path) else None
        return None if owner is None else owner.name

    def lock_without_writing(self, path: str) -> "ProcessLock":
        return self._acquire_lock(self._disk.identity(self.resolve(path)), path)

    def open_byte_locks(self, path: str) -> "ProcessByteLocks":
        return ProcessByteLocks(self, self.resolve(path))

    def _acquire_lock(self, key: int | str, path: str) -> "ProcessLock":
        if key in self._locks:
            raise DirectoryInUseError(f"{os.path.dirname(path)} is in use by {self._locks[key].name}")
        self._locks[key] = self
        return ProcessLock(self._locks, key, self)

    def lock_directory(
        self, path: str, notes: Sequence[str] = (), inherited: Sequence[str] = ()
    ) -> "ProcessDirectoryLock":
        """Lock a directory and its lock file, and write `notes` into the lock file."""
        self.make_directory(path)
        return ProcessDirectoryLock(self, path, notes, inherited)

    def check_may_write(self, path: str) -> None:
        """Check that this process holds the lock that it needs to write to the real path `path`.

        Raises:
            InvariantError: If the process does not hold that lock.
        """
        if self._has_exited:
            raise AssertionError(f"{self.name} wrote {path} after it had exited")
        directory, name = os.path.split(path)
        if os.path.basename(directory) == "clients":
            may = self.has_locked(path) or self._locks.get(os.path.dirname(directory)) is self
        else:
            may = self._locks.get(directory) is self or (
                name in (LOCK_FILE, SUCCESSOR_CLAIM_FILE) and self.has_locked(path)
            )
        if not may:
            problem = f"one holder: {self.name} wrote {path} without holding its lock"
            self._problems.append(problem)
            raise InvariantError(problem)


class ProcessFile:
    """An open file of a simulated process. Each write checks that the process holds the required lock."""

    def __init__(self, process: ProcessDisk, path: str, file: File) -> None:
        self._process = process
        self._path = path
        self._file = file
        self.read = file.read
        self.sync = file.sync
        self.size = file.size
        self.close = file.close

    def write_at(self, offset: int, data: bytes) -> None:
        self._process.check_may_write(self._path)
        self._file.write_at(offset, data)


class ProcessLock:
    """A file lock or directory lock that is held by a simulated process."""

    def __init__(self, locks: Locks, number: int | str, owner: ProcessDisk) -> None:
        self._locks = locks
        self._key = number
        self._owner = owner

    def close(self) -> None:
        if self._locks.get(self._key) is self._owner:
            del self._locks[self._key]


class ProcessByteLocks:
    """A simulated process's locks on the bytes of the file at the real path `path`."""

    def __init__(self, process: ProcessDisk, path: str) -> None:
        self._process = process
        self._path = path
        self._held: dict[int, ProcessLock] = {}

    def try_lock(self, offset: int, is_inheritable: bool = False) -> bool:
        try:
            self._held[offset] = self._process._acquire_lock(f"{self._path}:{offset}", self._path)
        except DirectoryInUseError:
            return False
        return True

    def unlock(self, offset: int) -> None:
        self._held.pop(offset).close()

    def close(self) -> None:
        if self._held:
            raise InvariantError(f"{self._path} was closed with locked bytes")


class ProcessDirectoryLock:
    """A simulated process's locks on a data directory and on the lock file inside it."""

    may_move = True

    def __init__(self, process: ProcessDisk, path: str, notes: Sequence[str], inherited: Sequence[str]) -> None:
        self._process = process
        self._path = f"{path}/{LOCK_FILE}"
        self._notes = [*notes]
        if process.exists(self._path):
            left = read_notes(process, self._path)
            self._notes += [note for note in inherited if note in left]
        self._directory = process._acquire_lock(process.resolve(path), self._path)
        try:
            self._file = self._lock_file()
        except BaseException:
            self._directory.close()
            raise

    def _lock_file(self) -> "ProcessLock":
        lock = self._process.lock(self._path)
        try:
            for note in self._notes:
                append_line(self._process, self._path, note)
        except BaseException:
            lock.close()
            raise
        return lock

    def note(self, line: str, *, there: bool) -> None:
        """Add `line` to the lock file or remove it, as the real directory lock does."""
        if there != (line in self._notes):
            self._notes = [each for each in self._notes if each != line] + [line] * there
            file = self._process.open(self._path)
            text = "".join(f"{each}\n" for each in (self._process.name, *self._notes)).encode()
            file.write_at(0, text.ljust(file.size(), b"\n"))

    def check(self) -> None:
        """Raise an error if the directory was moved, and recreate the lock file if it was deleted."""
        if not self._process.is_at_original_path:
            raise directory_gone_error(DIRECTORY)
        if not self._process.exists(self._path):
            self._file = self._lock_file()

    def close(self) -> None:
        self._file.close()
        self._directory.close()
