"""Locks on files and directories, which the operating system releases when the process exits.

A data directory is locked twice. The lock on the directory itself cannot be deleted by mistake. The file `lock` in the
directory names the process that holds it, and is the only thing that earlier releases lock. If an operator deletes that
file as "stale", or restores an old copy of it, the process that holds the directory recreates it.

Some file systems let two processes acquire the same lock. On those, the contents of the lock file decide. Each process
writes a unique text, and a thread reads the file twice a second. If the process that already uses the directory finds
another process's text, it objects by writing its own text again. A new process waits for such an objection before it
writes any data, and releases the lock if it sees one.

Source: flock(2).
"""

import contextlib
import errno
import fcntl
import os
import re
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from copycat.errors import ClosedError, ConfigurationError, DirectoryGoneError, DirectoryInUseError
from copycat.util.loop_thread import Gate, OwnThread
from copycat.util.open_files import (
    GROUP_FILE,
    UNCHANGED,
    HiddenFile,
    Owner,
    forget,
    give_by_name,
    kept_from_children,
    owner_in,
)

LOCK_FILE = "lock"
DATA_FILE = "metadata-a"
"""The file whose inode identifies a directory's data. It is created when a member first starts, and never replaced."""

UNNAMED = "copycat-new-"
"""The temporary name prefix of a new group-shared file or directory, used until its permissions are set."""
UNNAMED_SECONDS = 600.0
"""The age after which a temporary file is assumed to have been left by a killed process, and is removed."""

OWN_NAMES = re.compile(r"lock|next|socket|keeper\.log|clients|metadata-[ab](\.tmp)?|copycat-\d+-\d+\.[a-z.]+")
"""Matches the names of the files that Copycat creates in a data directory. Only these are shared with a group."""

NOT_SUPPORTED = (errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)
"""The error numbers that file systems return for a system call that they do not implement."""

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC


class Place:
    """An open directory that is accessed by descriptor, so that it stays the same directory if its path changes.

    Operators move, delete and replace directories while programs use them, for example with `rm -r`, by switching a
    symbolic link, or by unmounting a volume. A process therefore opens its directory once, and accesses every file
    relative to that descriptor. `is_at_original_path` reports whether other processes still find the same data at
    `path`.

    Symbolic links inside the directory are never followed. Files that root creates there are given to the directory's
    owner. In a directory that is shared with a group, every new file is given to that group.

    Source: openat(2).

    Attributes:
        descriptor: The directory's file descriptor, or -1 after `close`.

    Raises:
        OSError: If the directory cannot be opened.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._inside = path.rstrip("/") + "/"
        self.descriptor = kept_from_children(lambda: os.open(path, _DIRECTORY))
        self._data = -1  # held open, so that no other file can reuse its inode number
        self._finding = threading.Lock()

    def holds(self, path: str) -> bool:
        """Return whether `path` is this directory's path or a path below it."""
        return path == self.path or path.startswith(self._inside)

    @property
    def is_in_place(self) -> bool:
        """Whether `path` still refers to this directory, and its data has not been removed or replaced with a copy.

        Raises:
            OSError: If that cannot be determined.
        """
        try:
            if not os.path.samestat(os.stat(self.path), os.fstat(self.descriptor)):
                return False
            if self._data >= 0:
                there = os.stat(DATA_FILE, dir_fd=self.descriptor, follow_symlinks=False)
                return os.path.samestat(there, os.fstat(self._data))
        except (FileNotFoundError, NotADirectoryError):
            return False
        with self._finding:
            if self._data < 0:
                path = f"{self._inside}{DATA_FILE}"
                with contextlib.suppress(FileNotFoundError):  # no member has started here yet
                    self._data = kept_from_children(lambda: self.open(path, os.O_RDONLY | os.O_CLOEXEC))
        return True

    @contextlib.contextmanager
    def find(self, path: str) -> Iterator[tuple[str, int]]:
        """Yield the file name of `path` and a descriptor of its parent directory, without following symbolic links."""
        *folders, name = path[len(self._inside) :].split("/")
        within = self.descriptor
        opened = -1
        try:
            for folder in folders:
                inner = os.open(folder, _DIRECTORY | os.O_NOFOLLOW, dir_fd=within)
                if opened >= 0:
                    os.close(opened)
                within = opened = inner
            yield name or ".", within
        finally:
            if opened >= 0:
                os.close(opened)

    def open(self, path: str, flags: int) -> int:
        """Open a file in this directory like `os.open`. A new file is accessible only to the directory's users."""
        with self.find(path) as (name, within):
            if flags & os.O_CREAT and (owner := owner_in(self.descriptor)) is not None:
                flags &= ~os.O_CREAT  # change the owner only of a file that this call creates
                with contextlib.suppress(FileNotFoundError):
                    return os.open(name, flags | os.O_NOFOLLOW, dir_fd=within)
                with contextlib.suppress(FileExistsError):
                    return self._make(name, within, flags | os.O_CREAT | os.O_EXCL, owner)
            return os.open(name, flags | os.O_NOFOLLOW, 0o600, dir_fd=within)

    def _make(self, name: str, within: int, flags: int, owner: Owner) -> int:
        """Create a file that belongs to `owner`, and return its descriptor.

        A group-shared file is created under a temporary name, and linked to its final name once its permissions are
        set. Otherwise a process that was killed in between would leave a file that no other user could take over.
        """
        if not owner.is_group:
            return _given(os.open(name, flags, 0o600, dir_fd=within), owner)
        unnamed = _unnamed()
        made = os.open(unnamed, flags, 0o600, dir_fd=self.descriptor)
        try:
            owner.give(made)
            os.link(unnamed, name, src_dir_fd=self.descriptor, dst_dir_fd=within, follow_symlinks=False)
        except BaseException:
            os.close(made)
            raise
        finally:
            with contextlib.suppress(OSError):  # if this fails, `share_with_group` removes the file later
                os.unlink(unnamed, dir_fd=self.descriptor)
        return made

    def make_directory(self, path: str) -> None:
        """Create a subdirectory, unless it already exists."""
        with self.find(path) as (name, within):
            owner = owner_in(self.descriptor)
            if owner is not None and owner.is_group:
                _make_for_group(name, within, owner)
            else:
                _make_directory(name, within)

    def share(self, group: int) -> None:
        """Give a Unix group access to this directory, and to the Copycat files in it that this user owns.

        If this process runs as root, the files of all users are shared. It is safe to call this twice, and while the
        directory is in use.

        Raises:
            ConfigurationError: If the directory cannot be shared with the group.
            OSError: If the owner or mode of a file cannot be changed.
        """
        there = os.fstat(self.descriptor)
        owner = owner_in(self.descriptor)
        wanted = Owner(UNCHANGED, group, True)
        if owner is not None and owner.is_group and owner.group != group:
            raise _not_for(
                self.path, group, f"it is the directory of group {owner.group}. Name that, or use `chgrp -R`"
            )
        if there.st_mode & stat.S_ISVTX:
            raise _not_for(self.path, group, "only their owners may remove files there. Choose a directory in it")
        if there.st_gid != group or there.st_mode & stat.S_IRWXG != stat.S_IRWXG:
            if os.geteuid() not in (0, there.st_uid):
                raise _not_for(self.path, group, f"it belongs to user {there.st_uid}. That user must share it first")
            wanted.give(self.descriptor)
        _mark(self.descriptor, wanted)
        _give_all(self.descriptor, wanted, OWN_NAMES.fullmatch)

    def close(self) -> None:
        """Close the directory's file descriptors. It is safe to call this twice."""
        descriptors = (self.descriptor, self._data)
        self.descriptor = -1
        self._data = -1
        for descriptor in descriptors:
            if descriptor >= 0:
                forget(descriptor)
                os.close(descriptor)


def make_directory(path: str, group: int | None = None, *, is_above: bool = False) -> None:
    """Create a directory in an existing parent, unless it already exists.

    Only the owner may access the new directory. If this process runs as root, the owner is the parent's owner.

    Args:
        path: The directory to create.
        group: A Unix group whose users may also access the directory.
        is_ancestor: Whether this is only an ancestor of the group's directory. It is then created as by `mkdir -p`.
    """
    above, name = os.path.split(os.path.abspath(path))
    within = os.open(above, _DIRECTORY)
    try:
        if group is None or is_above:
            _make_directory(name, within, 0o700 if group is None else 0o755)
        else:
            user = (owner_in(within) or Owner(UNCHANGED, group)).user
            _make_for_group(name, within, Owner(user, group, is_group=True), is_marked=True)
    finally:
        os.close(within)


def _make_directory(name: str, within: int, mode: int = 0o700) -> None:
    with contextlib.suppress(FileExistsError):
        os.mkdir(name, mode, dir_fd=within)
        if (owner := owner_in(within)) is not None:
            os.close(_given(os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=within), owner))


def _make_for_group(name: str, within: int, owner: Owner, *, is_marked: bool = False) -> None:
    """Create a group-shared directory under a temporary name, and rename it once its permissions are set.

    This is safe if another user creates the same directory concurrently. With `is_marked`, the directory contains the
    group's marker file, so the other user's rename cannot replace it.
    """
    with contextlib.suppress(FileNotFoundError):
        os.stat(name, dir_fd=within, follow_symlinks=False)
        return
    unnamed = _unnamed()
    os.mkdir(unnamed, 0o700, dir_fd=within)
    try:
        made = _given(os.open(unnamed, _DIRECTORY | os.O_NOFOLLOW, dir_fd=within), owner)
        try:
            if is_marked:
                _mark(made, owner)
        finally:
            os.close(made)
        os.rename(unnamed, name, src_dir_fd=within, dst_dir_fd=within)
    except OSError as error:
        with contextlib.suppress(OSError):
            os.unlink(f"{unnamed}/{GROUP_FILE.format(owner.group)}", dir_fd=within)
        with contextlib.suppress(OSError):
            os.rmdir(unnamed, dir_fd=within)
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):  # another process created it first
            raise


def _unnamed() -> str:
    return f"{UNNAMED}{os.urandom(8).hex()}"


def _mark(directory: int, owner: Owner) -> None:
    """Create the marker file which records that `directory` is shared with a group.

    The directory is synced, so that a crash cannot leave group-shared files without the marker.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    with contextlib.suppress(FileExistsError):
        os.close(_given(os.open(GROUP_FILE.format(owner.group), flags, 0o600, dir_fd=directory), owner))
        with ignoring_unsupported():
            os.fsync(directory)


@contextlib.contextmanager
def ignoring_unsupported() -> Iterator[None]:
    """Suppress the error of a file system that cannot sync directories, such as SMB or some VM shared folders."""
    try:
        yield
    except OSError as error:
        if error.errno not in NOT_SUPPORTED:
            raise


def _give_all(directory: int, owner: Owner, is_own: Callable[[str], object]) -> None:
    """Recursively give a group access to the files in `directory`, as far as this user is permitted to.

    Only names that `is_own` accepts are changed. Orphaned temporary files are removed.
    """
    listed = os.open(".", _DIRECTORY, dir_fd=directory)  # a new descriptor, so that threads do not share its offset
    try:
        names = os.listdir(listed)
    finally:
        os.close(listed)
    for name in names:
        with contextlib.suppress(FileNotFoundError):  # the serving process has just removed the file
            there = os.stat(name, dir_fd=directory, follow_symlinks=False)
            is_directory = stat.S_ISDIR(there.st_mode)
            lacks = there.st_gid != owner.group or there.st_mode & 0o060 != 0o060
            if name.startswith(UNNAMED) and time.time() > there.st_ctime + UNNAMED_SECONDS:
                with contextlib.suppress(OSError):  # a leftover temporary file is harmless
                    (os.rmdir if is_directory else os.unlink)(name, dir_fd=directory)
            elif not (lacks and is_own(name) and os.geteuid() in (0, there.st_uid)):
                continue
            elif not is_directory:
                give_by_name(name, directory, owner)
            else:
                inner = _given(os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=directory), owner)
                try:
                    _give_all(inner, owner, bool)
                finally:
                    os.close(inner)


def _not_for(directory: str, group: int, reason: str) -> ConfigurationError:
    return ConfigurationError(f"{directory} cannot be given to group {group}: {reason}", option="group")


def _given(made: int, owner: Owner) -> int:
    try:
        # Mounts that map every file to one user refuse chown, and do not need it.
        if owner.is_group or os.fstat(made).st_uid != owner.user:
            owner.give(made)
    except BaseException:
        os.close(made)
        raise
    return made


TEXT_BYTES_MAX = 4096
LOOKS_OF_A_NEWCOMER = 3
"""The number of lock-file checks that a new process must pass before it may use the directory.

An existing lock holder checks at the same rate, so it has this many chances to object.
"""
CHECK_SECONDS = 0.5
"""The interval between checks of the lock file, on file systems whose locks may not exclude other processes.

Releases up to 0.9 check once a second, so all the checks of a new process together must take longer than that.
"""
OBJECTION_CHECKS = 6
"""The number of checks for which another process's lock-file text is remembered after it has been overwritten.

If the same text reappears within that time, the other process has refused to release the directory.
"""
PROBE_WAITS = 100
PROBE_SECONDS = 0.002
"""The delay between attempts to acquire a lock while another process is only testing whether it is free."""
NO_LOCKS_ON_DIRECTORIES = (errno.EBADF, errno.EISDIR, errno.ENOLCK, *NOT_SUPPORTED)
"""The error numbers from file systems, such as NFS, that can lock only writable files and not directories."""

MOUNTS = Path("/proc/self/mountinfo")
PASS_LOCKS_ON = frozenset(
    ("ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "zfs", "bcachefs", "jfs", "nilfs2", "tmpfs", "ramfs", "overlay")
)


class FileLock:
    """An exclusive `flock` lock on a file or directory.

    The lock is released when this process unlocks it, or when the descriptor has been closed both in this process and
    in every child that a C library has forked.

    Args:
        open_file: A function that opens the file and returns its descriptor.
    """

    def __init__(self, opening: Callable[[], int]) -> None:
        self._descriptor = kept_from_children(opening)
        self._hidden: HiddenFile | None = None

    def take(self) -> bool:
        """Try to acquire the lock without waiting, and return whether it was acquired.

        Raises:
            OSError: If locking fails for a reason other than another process holding the lock.
        """
        return self._try(fcntl.LOCK_EX)

    def take_after_probes(self) -> bool:
        """Try to acquire the lock, retrying briefly while other processes are only testing it with `is_free`.

        Returns:
            Whether the lock was acquired.

        Raises:
            OSError: If locking fails for a reason other than another process holding the lock.
        """
        for _ in range(PROBE_WAITS):
            if self.take():
                return True
            if not self.is_free():
                break
            time.sleep(PROBE_SECONDS)
        return False

    def is_free(self) -> bool:
        """Return whether no other process holds the lock. The test briefly acquires a shared lock.

        Raises:
            OSError: If locking fails for a reason other than another process holding the lock.
        """
        if not self._try(fcntl.LOCK_SH):
            return False
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        return True

    def _try(self, kind: int) -> bool:
        try:
            fcntl.flock(self._descriptor, kind | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno in (errno.EWOULDBLOCK, errno.EACCES):
                return False
            raise
        return True

    def hide(self) -> None:
        """Prevent children that C libraries fork from inheriting the acquired lock, where the system supports this.

        The locked descriptor is moved to a dedicated thread that has its own descriptor table.
        """
        with contextlib.suppress(OSError):
            path = f"/proc/self/fd/{self._descriptor}"
            flags = fcntl.fcntl(self._descriptor, fcntl.F_GETFL) & os.O_ACCMODE | os.O_CLOEXEC
            # This second descriptor is used to read and write the file, and holds no lock.
            twin = kept_from_children(lambda: os.open(path, flags))
            try:
                self._hidden = HiddenFile(self._descriptor)
            except OSError:
                _close(twin)
                raise
            visible, self._descriptor = self._descriptor, twin
            _close(visible)

    def write(self, text: str) -> None:
        """Replace the contents of the locked file with `text`."""
        data = text.encode()
        os.pwrite(self._descriptor, data, 0)  # write before truncating, so that no reader sees an empty file
        os.ftruncate(self._descriptor, len(data))

    def sync(self) -> None:
        """Flush the file's contents to the file server, so that other hosts can read them."""
        os.fsync(self._descriptor)

    def read(self) -> str:
        """Return the text of the locked file."""
        return _read(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            with contextlib.suppress(OSError):
                # Unlock explicitly, because a child that was just forked may still have the descriptor open.
                fcntl.flock(descriptor, fcntl.LOCK_UN)
            _close(descriptor)
        if self._hidden is not None:
            self._hidden.close()


def _close(descriptor: int) -> None:
    forget(descriptor)
    os.close(descriptor)


def _read(descriptor: int) -> str:
    return os.pread(descriptor, TEXT_BYTES_MAX, 0).decode("utf-8", "replace")


def lock_file(path: str, opening: Callable[[], int]) -> FileLock:
    """Open the file at `path` by calling `open_file`, and lock it.

    Raises:
        DirectoryInUseError: If another process holds the lock. The message names that process.
        OSError: If the file cannot be opened or locked.
    """
    lock = FileLock(opening)
    try:
        if not (lock.take_after_probes() if os.path.basename(path) == LOCK_FILE else lock.take()):
            raise _in_use(os.path.dirname(path), lock.read())
    except BaseException:
        lock.close()
        raise
    return lock


class PlaceLock:
    """Locks a data directory and its lock file, and detects other processes on file systems with unreliable locks.

    Args:
        directory: The open directory.
        notes: Lines to write to the lock file after the first line, which describes this process.
        inherited: Lines to retain in the lock file if the previous lock holder left them there.
        on_close: A function that is called after the lock is released.

    Raises:
        DirectoryInUseError: If another process holds the lock. The message names that process.
        OSError: If the directory cannot be locked, or the lock file cannot be written.
    """

    may_move = True

    def __init__(
        self, place: Place, notes: Sequence[str], inherited: Sequence[str], on_close: Callable[[], object]
    ) -> None:
        self._place = place
        self._on_close = on_close
        self._path = f"{place.path}/{LOCK_FILE}"
        self._lines = [describe_process(), *notes, f"lock {os.urandom(8).hex()}"]
        self._inherited = inherited
        self._changing = threading.Lock()  # one thread checks the file while another may update it
        self._looks = 0  # checks that found this process's own text
        self._objected_to: str | None = None  # the other process's text that was last overwritten
        self._objected_at = 0  # the value of `_passed_checks` at that time
        self._doubtful_file_system = doubtful_file_system(place.path)
        self._watcher: OwnThread | None = None
        self._closed = Gate()
        self._decided = Gate()  # the lock is confirmed, lost or closed
        self._failure: Exception | None = None  # the error that stopped the watcher thread
        self._file: FileLock | None = None
        self._directory = FileLock(lambda: place.open(place.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        try:
            if not self._take_directory():
                raise _in_use(place.path, self._said_there() or "")
            self._file = self._lock_file()
            self._directory.hide()
            self._start_watcher()
        # Release the lock after any error, including a full disk: the caller gets no handle to release it with.
        except BaseException:
            self.close()
            raise

    def _start_watcher(self) -> None:
        """Start a thread that checks the lock file, if this file system's locks may not exclude other processes.

        The thread overwrites the text of any new process for as long as the lock is held, even while the server loads
        its state, waits for its cluster to form, or has halted.
        """
        if self._doubtful_file_system is None:
            self._decided.open()
            return
        watcher = OwnThread(self._watch, "copycat-lock", end=self._closed.open)
        watcher.start()
        self._watcher = watcher

    def _watch(self) -> None:
        while self._failure is None and not self._closed.wait(CHECK_SECONDS):
            try:
                self.check()
            except Exception as error:
                # Once the lock is confirmed, other errors may be transient, and the server's own checks report them.
                if isinstance(error, DirectoryInUseError) or not self._decided.is_open:
                    self._failure = error
            if self._looks >= LOOKS_OF_A_NEWCOMER:
                self._decided.open()
        self._decided.open()

    @property
    def is_decided(self) -> bool:
        """Whether the wait for other processes to dispute the lock is over, so that `confirm` would not block."""
        return self._decided.is_open

    def confirm(self) -> None:
        """Block until any other process that uses the directory has had time to object by rewriting the lock file.

        Raises:
            ClosedError: If the lock was closed while waiting.
            DirectoryInUseError: If another process has objected. For other errors, see `DirectoryLock.check`.
        """
        self._decided.wait()
        if self._failure is not None:
            raise self._failure
        if self._closed.is_open:
            raise ClosedError(f"{self._place.path} was closed while it was being opened")

    def _take_directory(self) -> bool:
        try:
            return self._directory.take()
        except OSError as error:
            if error.errno in NO_LOCKS_ON_DIRECTORIES:
                return True  # rely on the lock file alone
            raise

    def _lock_file(self) -> FileLock:
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        file = lock_file(self._path, lambda: self._place.open(self._path, flags))
        try:
            if self._file is None:
                left = file.read().splitlines()
                self._lines += [line for line in self._inherited if line in left]
            self._write(file)
            file.hide()
        except BaseException:
            file.close()
            raise
        return file

    def _write(self, file: FileLock) -> None:
        file.write(self._text)
        if self._doubtful_file_system is not None:
            file.sync()

    @property
    def _text(self) -> str:
        return "".join(f"{line}\n" for line in self._lines)

    def note(self, line: str, *, there: bool) -> None:
        """Add `line` to the lock file if `there` is true, and otherwise remove it.

        Raises:
            OSError: If the lock file cannot be written.
        """
        with self._changing:
            if self._file is not None and there != (line in self._lines):
                self._lines = [each for each in self._lines if each != line] + [line] * there
                self._write(self._file)

    def _said_there(self) -> str | None:
        """Reopen the lock file by path and return its text, or None if it does not exist."""
        try:
            descriptor = self._place.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        try:
            return _read(descriptor)
        finally:
            os.close(descriptor)

    def check(self) -> None:
        """Verify that this process still holds the directory, and recreate the lock file if it was removed or replaced.

        Raises:
            DirectoryGoneError: If the path no longer exists, or now refers to a different directory.
            DirectoryInUseError: If another process has locked the directory too.
            OSError: If the check itself fails.
        """
        if self._failure is not None:
            raise self._failure
        if not self._place.is_in_place:
            raise gone(self._place.path)
        with self._changing:
            self._check_file()

    def _check_file(self) -> None:
        said = self._said_there()
        file = self._file
        if said == self._text:
            self._looks += 1
        elif file is not None and said is not None and self._is_same_file(file, said):
            self._object(file, said)
        elif file is not None:
            self._file = self._lock_file()
            file.close()

    def _is_same_file(self, file: FileLock, said: str) -> bool:
        """Return whether the lock file, from which `text` was just read, is still the open `file` and was not replaced.

        The two texts also differ if another process wrote between the two reads. A third read detects that case.
        """
        return said == file.read() or self._said_there() not in (said, None)

    def _object(self, file: FileLock, said: str) -> None:
        """Handle another process that has locked the same file: overwrite its text, or raise DirectoryInUseError.

        This process yields if it acquired the lock only recently, or if the other process has written the same text
        again. Each lock has a unique text, so a series of new processes never displaces the process that came first.
        """
        remembered = OBJECTION_CHECKS if self._doubtful_file_system is not None else 0
        is_repeated = said == self._objected_to and self._looks - self._objected_at <= remembered
        if self._looks < LOOKS_OF_A_NEWCOMER or is_repeated:
            kind = self._doubtful_file_system or "its file system"
            raise DirectoryInUseError(
                f"{self._place.path} is in use by {_first_line(said)}, though this process could lock it, too: {kind} "
                "keeps locks to itself. Keep the data on a disk of this host; with several hosts, run a member on each"
            )
        self._objected_to = said
        self._objected_at = self._looks
        self._write(file)

    def close(self) -> None:
        """Release the lock. It is safe to call this twice."""
        self._closed.open()
        if self._watcher is not None:
            self._watcher.join()  # the thread must not use a closed descriptor
        if self._file is not None:
            self._file.close()
        self._directory.close()
        self._on_close()


def gone(directory: str) -> DirectoryGoneError:
    """Return the error for a data directory that was deleted, moved or replaced while this process had it open."""
    return DirectoryGoneError(
        f"{directory}, or the data in it, was deleted, moved or exchanged while this process had it open, and no "
        "other process would see what it writes there: put it back, or close this and open what is there now"
    )


def _in_use(directory: str, text: str) -> DirectoryInUseError:
    """Return the error for a directory that another process has locked. `text` is the contents of the lock file."""
    return DirectoryInUseError(
        f"{directory or '.'} is in use by {_first_line(text)}; stop it or choose another directory. Several processes "
        "of one host can use it together: copycat.open(directory, shared=True) in each"
    )


def _first_line(text: str) -> str:
    return text.partition("\n")[0] or "an unknown process"


def holder_of(lock_file: str) -> str | None:
    """Return the description of the process that holds a lock file, or None if no holder is visible from this host.

    The description is the file's first line. The lock is looked up in `/proc/locks` rather than tested, because a
    server of an earlier release that starts at the same moment must not find it taken. It is tested only if the system
    lists no locks.

    Raises:
        OSError: If the file exists but cannot be read.
    """
    try:
        text = Path(lock_file).read_text(encoding="utf-8", errors="replace").partition("\n")[0]
        inode = os.stat(lock_file).st_ino
    except (FileNotFoundError, NotADirectoryError):
        return None
    try:
        locks = Path("/proc/locks").read_text(encoding="ascii", errors="replace").splitlines()
    except OSError:
        locks = []
    if locks:  # in sandboxes, the list is always empty
        is_held = any(field.endswith(f":{inode}") for line in locks for field in line.split() if "FLOCK" in line)
    else:
        is_held = _is_locked(lock_file)
    return (text or "an unknown process") if is_held else None


def _is_locked(path: str) -> bool:
    try:
        lock = FileLock(lambda: os.open(path, os.O_RDONLY | os.O_CLOEXEC))
    except FileNotFoundError:
        return False
    try:
        return not lock.is_free()
    except OSError as error:
        if error.errno in (errno.ENOLCK, *NOT_SUPPORTED):
            return False  # no process can open a directory on this file system
        raise
    finally:
        lock.close()


def describe_process() -> str:
    """Return a human-readable description of this process: its pid, program name and start time."""
    name = os.path.basename(sys.argv[0]) if sys.argv and sys.argv[0] else os.path.basename(sys.executable)
    printable = " ".join(name.split()).encode("utf-8", "backslashreplace").decode()  # a file's name may be any bytes
    return f"pid {os.getpid()} ({printable}), started {_process_start()}"


def _process_start() -> str:
    """Return this process's start time as text, or the current time if the system does not report it."""
    started = time.time()
    with contextlib.suppress(OSError, ValueError, IndexError):
        # Field 22 of stat, counted after the name, which may itself hold spaces and parentheses.
        ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
        lines = Path("/proc/stat").read_text().splitlines()
        boot = next(int(line.split()[1]) for line in lines if line.startswith("btime "))
        started = boot + ticks / os.sysconf("SC_CLK_TCK")
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(started))


def doubtful_file_system(path: str) -> str | None:
    """Return the type of the file system at `path` if its locks may not exclude other processes, and otherwise None.

    On a local disk, one kernel manages every lock. A network file system may keep locks local to each host, depending
    on its mount options. Many user-space file systems, such as bindfs, also do not forward locks. Two processes can
    then lock the same directory. The result is also None if the type cannot be determined.

    Source: proc(5), "mountinfo"; flock(2); nfs(5), "local_lock"; mount.cifs(8), "nobrl".
    """
    try:
        mounts = MOUNTS.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return None
    where = os.path.realpath(path)
    found = None
    length = -1
    for mount in mounts:
        before, _, after = mount.partition(" - ")
        point = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), before.split()[4])  # unescape spaces
        if len(point) >= length and (point == "/" or where == point or where.startswith(f"{point}/")):
            found, length = after.split()[0], len(point)  # the last mount at a mount point wins
    return None if found in PASS_LOCKS_ON else found
