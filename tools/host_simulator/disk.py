"""The disk of a simulated machine, as each of its processes sees it, with locks that end with the process that has
them.

The directory that the processes share can be moved or exchanged while they use it.
"""

import errno
import os
from collections.abc import Sequence

from copycat.errors import DirectoryInUseError, InvariantError
from copycat.io.storage.disk import File
from copycat.io.storage.locks import LOCK_FILE, gone
from copycat.shared.files import add_note, read_notes
from copycat.shared.holder import NEXT_FILE
from copycat.testing.simulator.disk import FaultyDisk

DIRECTORY = "data"

Locks = dict[int | str, "ProcessDisk"]
"""Who has locked which file, by its number, and which directory."""


class Directories:
    """The directories that the path DIRECTORY can lead to: one of several of the disk, by names that no process knows.
    None: to nothing, until a process makes one."""

    def __init__(self) -> None:
        self.named: str | None = DIRECTORY
        self._count = 1

    def make(self) -> None:
        """Make one at the path, unless it is there."""
        if self.named is None:
            self._count += 1
            self.named = f"{DIRECTORY}-{self._count}"


class ProcessDisk:
    """The disk as the process of this name sees it. `locks` are those of all its processes.

    Only who has locked a directory writes into it, and into a file of `clients` only who has locked that: this is how a
    second holder is noticed. It is not let write, and `problems` tells.
    """

    def __init__(
        self,
        disk: FaultyDisk,
        locks: Locks,
        name: str,
        problems: "list[str]",
        directories: Directories | None = None,
    ) -> None:
        self.name = name
        self._problems = problems
        self._disk = disk
        self._locks = locks
        self._directories = directories if directories is not None else Directories()
        self._entered: str | None = None
        self._is_over = False

    def enter(self, path: str) -> None:
        if self._entered is None:
            self.make_directory(path)
            self._entered = self._directories.named

    def leave(self) -> None:
        self._entered = None

    @property
    def is_in_place(self) -> bool:
        return self._entered in (None, self._directories.named)

    def real(self, path: str) -> str:
        """Return where on the disk that is, for this process. Raises: FileNotFoundError."""
        directory = self._entered if self._entered is not None else self._directories.named
        if directory is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return directory + path.removeprefix(DIRECTORY)

    def end(self) -> None:
        """The process has ended, and the system takes its locks away."""
        self._is_over = True
        for number in [number for number, owner in self._locks.items() if owner is self]:
            del self._locks[number]

    def has_locked(self, path: str) -> bool:
        """Whether this process has."""
        return self._disk.exists(path) and self._locks.get(self._disk.identity(path)) is self

    def open(self, path: str, *, create: bool = False) -> File:
        path = self.real(path)
        if create and not self._disk.exists(path):
            self.check_may_write(path)
        return ProcessFile(self, path, self._disk.open(path, create=create))

    def make_directory(self, path: str) -> None:
        if self._entered is None:
            self._directories.make()
        self._disk.make_directory(self.real(path))

    def list(self, path: str) -> "list[str]":
        return self._disk.list(self.real(path))

    def exists(self, path: str) -> bool:
        try:
            return self._disk.exists(self.real(path))
        except FileNotFoundError:
            return False

    def rename(self, source: str, target: str) -> None:
        source = self.real(source)
        target = self.real(target)
        self.check_may_write(source)
        self._disk.rename(source, target)

    def remove(self, path: str) -> None:
        path = self.real(path)
        if not self._disk.exists(path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        self.check_may_write(path)
        self._disk.remove(path)

    def sync_directory(self, path: str) -> None:
        self._disk.sync_directory(self.real(path))

    def free_space(self, path: str) -> int:
        return self._disk.free_space(path)

    def total_space(self, path: str) -> int:
        return self._disk.total_space(path)

    def identity(self, path: str) -> int:
        return self._disk.identity(self.real(path))

    def lock(self, path: str) -> "ProcessLock":
        """Lock a file as the system does: it is made if missing, and says who has locked it."""
        file = self._disk.open(self.real(path), create=True)
        lock = self.lock_unchanged(path)
        try:
            file.truncate()
            file.write_at(0, f"{self.name}\n".encode())
        except BaseException:
            lock.close()
            raise
        return lock

    def locked_by(self, path: str) -> str | None:
        owner = self._locks.get(self.identity(path)) if self.exists(path) else None
        return None if owner is None else owner.name

    def lock_unchanged(self, path: str) -> "ProcessLock":
        return self._locked(self._disk.identity(self.real(path)), path)

    def _locked(self, what: int | str, path: str) -> "ProcessLock":
        if what in self._locks:
            raise DirectoryInUseError(f"{os.path.dirname(path)} is in use by {self._locks[what].name}")
        self._locks[what] = self
        return ProcessLock(self._locks, what, self)

    def lock_directory(
        self, path: str, notes: Sequence[str] = (), inherited: Sequence[str] = ()
    ) -> "ProcessDirectoryLock":
        """Lock as the system does: the directory, and the file in it, which then has these notes."""
        self.make_directory(path)
        return ProcessDirectoryLock(self, path, notes, inherited)

    def check_may_write(self, path: str) -> None:
        """Raises InvariantError for a real path that another process may have locked."""
        if self._is_over:
            raise AssertionError(f"{self.name} has ended, and writes {path}")
        directory, name = os.path.split(path)
        if os.path.basename(directory) == "clients":
            may = self.has_locked(path) or self._locks.get(os.path.dirname(directory)) is self
        else:
            may = self._locks.get(directory) is self or (name in (LOCK_FILE, NEXT_FILE) and self.has_locked(path))
        if not may:
            problem = f"one holder: {self.name} writes {path}, and has not locked it"
            self._problems.append(problem)
            raise InvariantError(problem)


class ProcessFile:
    """A file that one process has open."""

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
    """A lock that a process has."""

    def __init__(self, locks: Locks, number: int | str, owner: ProcessDisk) -> None:
        self._locks = locks
        self._number = number
        self._owner = owner

    def close(self) -> None:
        if self._locks.get(self._number) is self._owner:
            del self._locks[self._number]


class ProcessDirectoryLock:
    """The lock of a directory, and of the file in it, that a process has."""

    may_move = True

    def __init__(self, process: ProcessDisk, path: str, notes: Sequence[str], inherited: Sequence[str]) -> None:
        self._process = process
        self._path = f"{path}/{LOCK_FILE}"
        self._notes = [*notes]
        if process.exists(self._path):
            left = read_notes(process, self._path)
            self._notes += [note for note in inherited if note in left]
        self._directory = process._locked(process.real(path), self._path)
        try:
            self._file = self._lock_file()
        except BaseException:
            self._directory.close()
            raise

    def _lock_file(self) -> "ProcessLock":
        lock = self._process.lock(self._path)
        try:
            for note in self._notes:
                add_note(self._process, self._path, note)
        except BaseException:
            lock.close()
            raise
        return lock

    def note(self, line: str, *, there: bool) -> None:
        """Note a line, as the system does."""
        if there != (line in self._notes):
            self._notes = [each for each in self._notes if each != line] + [line] * there
            file = self._process.open(self._path)
            text = "".join(f"{each}\n" for each in (self._process.name, *self._notes)).encode()
            file.write_at(0, text.ljust(file.size(), b"\n"))

    def check(self) -> None:
        """Check the lock, as the system does."""
        if not self._process.is_in_place:
            raise gone(DIRECTORY)
        if not self._process.exists(self._path):
            self._file = self._lock_file()

    def close(self) -> None:
        self._file.close()
        self._directory.close()
