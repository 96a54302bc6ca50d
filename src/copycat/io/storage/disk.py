"""The small file interface through which Copycat does everything to a disk, and what its errors mean.

So tests can put a disk beneath it that tears pages, forgets directory entries and fails to sync.

A disk tells of its failure when it is written to, synced or read. Then nothing on it may be tried again. Every other
error, such as too many open files or a directory that was moved, is trouble of the host, and says nothing of the disk:
what was to be done is put off, and done once it is possible.

Source: protocol §1.5; reliability §4.
"""

import contextlib
import errno
import fcntl
import os
import stat
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, Protocol

from copycat.io.storage.locks import (
    Place,
    PlaceLock,
    describe_process,
    holder_of,
    ignoring_unsupported,
    lock_file,
    make_directory,
)
from copycat.util.open_files import group_number


class File(Protocol):
    """An open file, read and written at given offsets. `read` returns fewer bytes only at the end of the file."""

    def write_at(self, offset: int, data: bytes) -> None: ...
    def read(self, offset: int, size: int) -> bytes: ...
    def sync(self) -> None:
        """Make all written data durable. After an error the file must never be written or synced again."""

    def size(self) -> int: ...
    def close(self) -> None: ...


class LockHandle(Protocol):
    """A lock, held until `close`."""

    def close(self) -> None: ...


class DirectoryLock(LockHandle, Protocol):
    """The lock of a directory.

    Attributes:
        may_move: whether its path may come to lead to another, so that `check` makes sense.
    """

    may_move: bool

    def check(self) -> None:
        """Raises: DirectoryGoneError if the path leads to another directory now, or to none; DirectoryInUseError if
        another process has locked it all the same; OSError if nothing is known."""

    def note(self, line: str, *, there: bool) -> None:
        """Let the lock file say this as well, or no longer. Raises: OSError."""


class Disk(Protocol):
    """Files and directories by path. Names become durable with `sync_directory`, not before."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open for reading and writing. `create` makes a missing file. Raises: FileNotFoundError."""

    def make_directory(self, path: str) -> None:
        """Make the directory and its parents unless there; only the owner may enter it."""

    def list(self, path: str) -> "list[str]":
        """The names in a directory, sorted."""

    def exists(self, path: str) -> bool:
        """Whether there is such a file or directory. Raises: OSError if that is not known: no reason to write one."""

    def rename(self, source: str, target: str) -> None: ...
    def remove(self, path: str) -> None: ...
    def sync_directory(self, path: str) -> None: ...
    def free_space(self, path: str) -> int:
        """Return how many bytes more this process may write into the directory at `path`, as far as the disk can
        tell. Raises: OSError if it cannot."""

    def total_space(self, path: str) -> int:
        """Return how many bytes the disk with the directory at `path` has, free or not. Raises: as `free_space`."""

    def lock(self, path: str) -> LockHandle:
        """Lock the file at `path` against other processes, one's own children among them.

        Raises: DirectoryInUseError naming the holder.
        """

    def lock_directory(self, path: str, notes: Sequence[str] = (), inherited: Sequence[str] = ()) -> DirectoryLock:
        """Lock the directory at `path`, through the file LOCK_FILE in it, which says who has it, and then `notes`;
        and those of `inherited` that the last who had it left there.

        Raises: as `lock`.
        """


class OsFile:
    """A file of the operating system. `read` and `write_at` are safe on two threads at once."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write_at(self, offset: int, data: bytes) -> None:
        written = os.pwrite(self._descriptor, data, offset)
        if written == len(data):
            return
        rest = memoryview(data)[written:]
        while rest:
            written = os.pwrite(self._descriptor, rest, offset + len(data) - len(rest))
            rest = rest[written:]

    def read(self, offset: int, size: int) -> bytes:
        data = os.pread(self._descriptor, size, offset)
        while len(data) < size:
            more = os.pread(self._descriptor, size - len(data), offset + len(data))
            if not more:
                break
            data += more
        return data

    def sync(self) -> None:
        _sync(self._descriptor, data_only=True)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


class OsDisk:
    """The disk of the operating system. Files are 0600 and directories 0700: logs hold users' data.

    It can keep to one directory, which is then the same for it wherever that is moved: see `Place`.

    Args:
        group: of this host, by its name or number, to which the directory is given that is entered. Then files are 0660
            and directories 2770 there, for every disk. Raises: as `group_number`.
    """

    def __init__(self, group: str | int | None = None) -> None:
        self._group = None if group is None else group_number(group)
        self._place: Place | None = None

    def enter(self, path: str) -> None:
        """Make the directory unless it is there, and keep to it until `leave`. Harmless when repeated.

        Raises: OSError; ConfigurationError if it cannot be the group's.
        """
        if self._place is None:
            self.make_directory(path)
            with contextlib.ExitStack() as undo:
                place = undo.enter_context(contextlib.closing(Place(path)))
                if self._group is not None:
                    place.share(self._group)
                undo.pop_all()
            self._place = place

    def leave(self) -> None:
        """Follow its path again, as that of every other directory. Harmless when repeated."""
        place, self._place = self._place, None
        if place is not None:
            place.close()

    @property
    def is_in_place(self) -> bool:
        """Whether its path still leads to the directory that was entered, with its data. Raises: OSError if that is not
        known."""
        return self._place is None or self._place.is_in_place

    def _place_of(self, path: str) -> Place | None:
        return self._place if self._place is not None and self._place.holds(path) else None

    @contextlib.contextmanager
    def _find(self, path: str) -> Iterator[tuple[str, int | None]]:
        """A name for `path`, and the directory to which that is relative."""
        if (place := self._place_of(path)) is None:
            yield path, None
        else:
            with place.find(path) as found:
                yield found

    def _open(self, path: str, flags: int) -> int:
        flags |= os.O_CLOEXEC
        place = self._place_of(path)
        return os.open(path, flags, 0o600) if place is None else place.open(path, flags)

    def open(self, path: str, *, create: bool = False) -> File:
        return OsFile(self._open(path, os.O_RDWR | (os.O_CREAT if create else 0)))

    def make_directory(self, path: str) -> None:
        if (place := self._place_of(path)) is not None:
            if path != place.path:
                place.make_directory(path)
            return
        missing = Path(path)
        created: list[Path] = []
        while not self.exists(str(missing)):
            created.append(missing)
            missing = missing.parent
        for directory in reversed(created):
            make_directory(str(directory), self._group, is_above=directory != created[0])
            self.sync_directory(str(directory.parent))
        if not stat.S_ISDIR(os.stat(path).st_mode):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)

    def list(self, path: str) -> "list[str]":
        if self._place_of(path) is None:
            return sorted(os.listdir(path))
        listed = self._open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            return sorted(os.listdir(listed))
        finally:
            os.close(listed)

    def exists(self, path: str) -> bool:
        # os.path.exists says False after any error, and so of a file whose inode the disk cannot read.
        try:
            self._stat(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def _stat(self, path: str) -> os.stat_result:
        with self._find(path) as (name, within):
            return os.stat(name, dir_fd=within)

    def rename(self, source: str, target: str) -> None:
        with self._find(source) as (old, old_within), self._find(target) as (new, new_within):
            os.rename(old, new, src_dir_fd=old_within, dst_dir_fd=new_within)

    def remove(self, path: str) -> None:
        with self._find(path) as (name, within):
            os.unlink(name, dir_fd=within)

    def sync_directory(self, path: str) -> None:
        descriptor = self._open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            with ignoring_unsupported():
                _sync(descriptor, data_only=False)
        finally:
            os.close(descriptor)

    def free_space(self, path: str) -> int:
        system = self._file_system(path)
        return system.f_bavail * system.f_frsize

    def total_space(self, path: str) -> int:
        system = self._file_system(path)
        return system.f_blocks * system.f_frsize

    def _file_system(self, path: str) -> os.statvfs_result:
        place = self._place_of(path)
        system = os.statvfs(path if place is None else place.descriptor)
        if system.f_blocks <= 0 or system.f_frsize <= 0:  # as ramfs, and FUSE without a statfs handler
            raise OSError(errno.ENOTSUP, "its file system reports no size", path)
        return system

    def identity(self, path: str) -> int:
        """Return a number that tells the file at `path` from every copy of it. Raises: FileNotFoundError."""
        return self._stat(path).st_ino

    def lock(self, path: str) -> LockHandle:
        lock = lock_file(path, lambda: self._open(path, os.O_RDWR | os.O_CREAT))
        try:
            lock.write(f"{describe_process()}\n")
        except BaseException:  # a full disk, too: without its handle the lock could not be given back
            lock.close()
            raise
        return lock

    def locked_by(self, path: str) -> str | None:
        """See `holder_of`."""
        return holder_of(path)

    def lock_unchanged(self, path: str) -> LockHandle:
        """Lock a file that is there, and leave what it says. Raises: FileNotFoundError; and as `lock`."""
        return lock_file(path, lambda: self._open(path, os.O_RDWR))

    def lock_directory(self, path: str, notes: Sequence[str] = (), inherited: Sequence[str] = ()) -> DirectoryLock:
        """Lock a directory as every Disk does; this one keeps to it then: as long as before, or until the lock is
        closed."""
        if self._place is not None:
            return PlaceLock(self._place, notes, inherited, on_close=lambda: None)
        self.make_directory(path)
        place = self._place = Place(path)
        return PlaceLock(place, notes, inherited, on_close=self.leave)


def read_whole(disk: Disk, path: str) -> bytes:
    """All of a file. Raises: OSError."""
    with contextlib.closing(disk.open(path)) as file:
        return file.read(0, file.size())


def _sync(descriptor: int, *, data_only: bool) -> None:
    """Sync a file or directory. On macOS fsync stops at the drive's own cache; F_FULLFSYNC goes through it, on file
    systems that have it: HFS, APFS, FAT and UDF. Others, such as SMB, refuse it, and are synced as far as they can.

    Source: fsync(2) and fcntl(2) of macOS.
    """
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL):
                raise  # a sync that failed is never tried again in another way
            os.fsync(descriptor)
    elif data_only:
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


FULL: Final = (errno.ENOSPC, errno.EDQUOT)

ADVICE: Final = {
    errno.ENOSPC: "free some space there",
    errno.EDQUOT: "free some space there, or raise the quota",
    errno.EMFILE: "this process may not open more files: close some, or raise its limit (ulimit -n)",
    errno.ENFILE: "this host cannot open more files: end some programs, or raise fs.file-max",
    errno.ENOMEM: "this host is short of memory: end some programs",
    errno.ENOBUFS: "this host is short of memory: end some programs",
    errno.EACCES: "this user has no right to it: change the owner back",
    errno.EPERM: "this user has no right to it: change the owner back",
    errno.ENOENT: "it is not where it was: put it back",
    errno.ENOTDIR: "it is not where it was: put it back",
    errno.EBUSY: "something else uses it: end that",
    errno.EAGAIN: "this host is short of something: end some programs",
    errno.EINTR: "it was interrupted",
}
"""Of each kind of trouble that passes, what a person can do so that it does."""


def is_full(error: BaseException) -> bool:
    """Whether a disk refused because there is not enough room."""
    return isinstance(error, OSError) and error.errno in FULL


def passes(error: BaseException) -> bool:
    """Whether this is trouble of the host, a full disk included, and says nothing against the disk."""
    return isinstance(error, OSError) and error.errno in ADVICE


def describe(error: BaseException) -> str:
    """Trouble that passes, and what to do about it."""
    number = error.errno if isinstance(error, OSError) else None
    said = os.strerror(number).lower() if number is not None else str(error)
    return f"{said}: {ADVICE.get(number or 0, 'see the log of the system')}"


def failure(error: OSError, what: str, path: str) -> OSError:
    """The error of a disk that has failed, whatever number it gave: a write or a sync that is not tried again."""
    return OSError(errno.EIO, f"{what} failed: {error}", path)
