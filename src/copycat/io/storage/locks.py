"""Locks on files and directories, which the system takes away when their process ends.

A data directory is locked twice. No clean-up can remove the lock of the directory itself by mistake. The file
`lock` in it says who has locked it, and is all that earlier releases lock. A person may remove that file as "stale", or
put back an old copy of it; then the process that holds the directory creates it again.

Some file systems let two processes take the same lock. There, the content of the file decides. Each process writes its
own text, and a thread reads the file twice a second. A process that already uses the directory objects to a foreign
text by writing its own again. A newcomer waits for that objection before it writes any data, and then gives up.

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
"""It is made when a member begins in a directory, and then written in place for as long as the data exists."""

UNNAMED = "copycat-new-"
"""How the name begins of what is made for a group, until it has its rights."""
UNNAMED_SECONDS = 600.0
"""An older one is of a process that was killed just then."""

OWN_NAMES = re.compile(r"lock|next|socket|keeper\.log|clients|metadata-[ab](\.tmp)?|copycat-\d+-\d+\.[a-z.]+")
"""Of the files that Copycat makes in a data directory. Whatever else is there is not given to a group."""

NOT_SUPPORTED = (errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS)
"""What file systems answer to a call that they do not implement."""

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC


class Place:
    """The directory that `path` leads to now, which stays the same one, whatever its name leads to later.

    Housekeeping moves, deletes and exchanges directories while programs use them: `rm -r`, a switched link, a volume
    that goes away. So a process opens its directory once, and reaches everything in it from there. Whether its data is
    still what others find at the path is a question of its own, which `is_in_place` answers.

    No link in the directory is followed. What root makes there belongs to the directory's owner, and what any user
    makes in the directory of a group to that group.

    Attributes:
        descriptor: -1 once it is closed. Raises: OSError. Source: openat(2).
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._inside = path.rstrip("/") + "/"
        self.descriptor = kept_from_children(lambda: os.open(path, _DIRECTORY))
        self._data = -1  # open, so that no other file gets its number
        self._finding = threading.Lock()

    def holds(self, path: str) -> bool:
        """Whether `path` is that of this directory, or of something in it."""
        return path == self.path or path.startswith(self._inside)

    @property
    def is_in_place(self) -> bool:
        """Whether the path leads to it, and the data in it is the one that was there before: neither removed nor
        replaced by a copy. Raises: OSError if that is not known."""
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
                with contextlib.suppress(FileNotFoundError):  # no member has begun here yet
                    self._data = kept_from_children(lambda: self.open(path, os.O_RDONLY | os.O_CLOEXEC))
        return True

    @contextlib.contextmanager
    def find(self, path: str) -> Iterator[tuple[str, int]]:
        """Find what to call the file at `path`, and the descriptor of the directory in which that is its name."""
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
        """Open as os.open does, with O_CREAT for a file that only the users of the directory may read."""
        with self.find(path) as (name, within):
            if flags & os.O_CREAT and (owner := owner_in(self.descriptor)) is not None:
                flags &= ~os.O_CREAT  # only what is made here is given away
                with contextlib.suppress(FileNotFoundError):
                    return os.open(name, flags | os.O_NOFOLLOW, dir_fd=within)
                with contextlib.suppress(FileExistsError):
                    return self._make(name, within, flags | os.O_CREAT | os.O_EXCL, owner)
            return os.open(name, flags | os.O_NOFOLLOW, 0o600, dir_fd=within)

    def _make(self, name: str, within: int, flags: int, owner: Owner) -> int:
        """A file of a group gets its name last. If its maker were killed before it had its rights, no other user could
        take over."""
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
            with contextlib.suppress(OSError):  # `share` does it then
                os.unlink(unnamed, dir_fd=self.descriptor)
        return made

    def make_directory(self, path: str) -> None:
        """Make one in it, unless it is there."""
        with self.find(path) as (name, within):
            owner = owner_in(self.descriptor)
            if owner is not None and owner.is_group:
                _make_for_group(name, within, owner)
            else:
                _make_directory(name, within)

    def share(self, group: int) -> None:
        """Make it the directory of this group, with the files that this user has made in it; root: that any has.

        Harmless when repeated, and while it is in use. Raises: ConfigurationError; OSError.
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
                raise _not_for(self.path, group, f"it belongs to user {there.st_uid}. Open it so as that user first")
            wanted.give(self.descriptor)
        _mark(self.descriptor, wanted)
        _give_all(self.descriptor, wanted, OWN_NAMES.fullmatch)

    def close(self) -> None:
        """Close its descriptors. Harmless when repeated."""
        descriptors = (self.descriptor, self._data)
        self.descriptor = -1
        self._data = -1
        for descriptor in descriptors:
            if descriptor >= 0:
                forget(descriptor)
                os.close(descriptor)


def make_directory(path: str, group: int | None = None, *, is_above: bool = False) -> None:
    """Make one in a directory that is there, unless it is, too. Only its owner may enter it: that of the other, if this
    is root.

    Args:
        group: whose users may, too.
        is_above: it is on their way only, and is made as `mkdir -p` would.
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
    """Make a directory that gets its name last, as a file does: another user may come at the same moment. One that is
    marked is not empty, so it is never replaced by that user's."""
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
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):  # another process was quicker
            raise


def _unnamed() -> str:
    return f"{UNNAMED}{os.urandom(8).hex()}"


def _mark(directory: int, owner: Owner) -> None:
    """Say that it is the directory of this group. That is synced: no file of the group is to outlast it."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    with contextlib.suppress(FileExistsError):
        os.close(_given(os.open(GROUP_FILE.format(owner.group), flags, 0o600, dir_fd=directory), owner))
        with ignoring_unsupported():
            os.fsync(directory)


@contextlib.contextmanager
def ignoring_unsupported() -> Iterator[None]:
    """Ignore a file system's answer that it cannot sync directories, as SMB and some folders shared with a VM give."""
    try:
        yield
    except OSError as error:
        if error.errno not in NOT_SUPPORTED:
            raise


def _give_all(directory: int, owner: Owner, is_own: Callable[[str], object]) -> None:
    """Give a group what it lacks in an open directory, as far as this user may, and remove what never got a name."""
    listed = os.open(".", _DIRECTORY, dir_fd=directory)  # threads would share the position of the other
    try:
        names = os.listdir(listed)
    finally:
        os.close(listed)
    for name in names:
        with contextlib.suppress(FileNotFoundError):  # the holder has removed it just now
            there = os.stat(name, dir_fd=directory, follow_symlinks=False)
            is_directory = stat.S_ISDIR(there.st_mode)
            lacks = there.st_gid != owner.group or there.st_mode & 0o060 != 0o060
            if name.startswith(UNNAMED) and time.time() > there.st_ctime + UNNAMED_SECONDS:
                with contextlib.suppress(OSError):  # it is in no one's way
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
"""So many times the process that had the lock before can object: it looks as often."""
CHECK_SECONDS = 0.5
"""The time between two checks of the lock file, where locks may not be shared. Releases up to 0.9 check once a second,
so all checks of a newcomer together must take longer than that."""
OBJECTION_CHECKS = 6
"""For this many checks after an objection, the same foreign text counts as a process that refuses to give up."""
PROBE_WAITS = 100
PROBE_SECONDS = 0.002
"""So often, and so long each time, a process waits for another that only tests the lock: see `holder_of`."""
NO_LOCKS_ON_DIRECTORIES = (errno.EBADF, errno.EISDIR, errno.ENOLCK, *NOT_SUPPORTED)
"""What file systems say that lock only what can be written, such as NFS."""

MOUNTS = Path("/proc/self/mountinfo")
PASS_LOCKS_ON = frozenset(
    ("ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "zfs", "bcachefs", "jfs", "nilfs2", "tmpfs", "ramfs", "overlay")
)


class FileLock:
    """The lock of the open file that `opening` gives. It ends when that is unlocked here, or closed here and in every
    child that a library in C has forked.
    """

    def __init__(self, opening: Callable[[], int]) -> None:
        self._descriptor = kept_from_children(opening)
        self._hidden: HiddenFile | None = None

    def take(self) -> bool:
        """Whether it is this one's now; False: another has it. Raises: OSError."""
        return self._try(fcntl.LOCK_EX)

    def take_after_probes(self) -> bool:
        """Take it, and wait a moment for processes that are only in `is_free`. Raises: OSError."""
        for _ in range(PROBE_WAITS):
            if self.take():
                return True
            if not self.is_free():
                break
            time.sleep(PROBE_SECONDS)
        return False

    def is_free(self) -> bool:
        """Whether no other has taken it. The test holds a shared lock for an instant. Raises: OSError."""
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
        """Keep it from those children as well, once it is taken, where the system can. It takes a thread."""
        with contextlib.suppress(OSError):
            path = f"/proc/self/fd/{self._descriptor}"
            flags = fcntl.fcntl(self._descriptor, fcntl.F_GETFL) & os.O_ACCMODE | os.O_CLOEXEC
            twin = kept_from_children(lambda: os.open(path, flags))  # reads and writes what it says, and locks nothing
            try:
                self._hidden = HiddenFile(self._descriptor)
            except OSError:
                _close(twin)
                raise
            visible, self._descriptor = self._descriptor, twin
            _close(visible)

    def write(self, text: str) -> None:
        """Let the file say this and nothing else."""
        data = text.encode()
        os.pwrite(self._descriptor, data, 0)  # first, so that no reader finds an empty file
        os.ftruncate(self._descriptor, len(data))

    def sync(self) -> None:
        """Send what was written to the file server, so that other hosts can read it."""
        os.fsync(self._descriptor)

    def read(self) -> str:
        """Read the notes in it."""
        return _read(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            with contextlib.suppress(OSError):
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # a child that was made just now may have yet to let go
            _close(descriptor)
        if self._hidden is not None:
            self._hidden.close()


def _close(descriptor: int) -> None:
    forget(descriptor)
    os.close(descriptor)


def _read(descriptor: int) -> str:
    return os.pread(descriptor, TEXT_BYTES_MAX, 0).decode("utf-8", "replace")


def lock_file(path: str, opening: Callable[[], int]) -> FileLock:
    """Lock the file at `path`, which `opening` opens. Raises: DirectoryInUseError naming who has; OSError."""
    lock = FileLock(opening)
    try:
        if not (lock.take_after_probes() if os.path.basename(path) == LOCK_FILE else lock.take()):
            raise _in_use(os.path.dirname(path), lock.read())
    except BaseException:
        lock.close()
        raise
    return lock


class PlaceLock:
    """Locks a directory: see above.

    Args:
        notes: lines for the file, after the first, which names this process.
        inherited: more of them, each if the last who had the directory left it there.
        on_close: called once it is free again. Raises: DirectoryInUseError naming who has it; OSError.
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
        self._changing = threading.Lock()  # one thread looks, and another may note something
        self._looks = 0  # at which all was well
        self._objected_to: str | None = None  # the latest foreign text
        self._objected_at = 0  # the value of `_looks` then
        self._doubtful_file_system = doubtful_file_system(place.path)
        self._watcher: OwnThread | None = None
        self._closed = Gate()
        self._decided = Gate()  # the lock is confirmed, lost or closed
        self._failure: Exception | None = None  # why the watcher has given up
        self._file: FileLock | None = None
        self._directory = FileLock(lambda: place.open(place.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        try:
            if not self._take_directory():
                raise _in_use(place.path, self._said_there() or "")
            self._file = self._lock_file()
            self._directory.hide()
            self._start_watcher()
        except BaseException:  # a full disk, too: without its handle the lock could not be given back
            self.close()
            raise

    def _start_watcher(self) -> None:
        """Check the lock file on a thread, if locks may not be shared.

        The thread objects to newcomers for as long as the lock is held, also while the server reads its state, waits
        for its cluster to form, or has halted.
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
                # After the confirmation, other errors may pass, and the server's own checks report them.
                if isinstance(error, DirectoryInUseError) or not self._decided.is_open:
                    self._failure = error
            if self._looks >= LOOKS_OF_A_NEWCOMER:
                self._decided.open()
        self._decided.open()

    @property
    def is_decided(self) -> bool:
        """Whether `confirm` would return or raise without waiting."""
        return self._decided.is_open

    def confirm(self) -> None:
        """Block until any other process that uses the directory has had time to object.

        Raises:
            ClosedError: The lock was closed meanwhile.
            DirectoryInUseError: Another process has objected. For other errors, see `DirectoryLock.check`.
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
                return True  # the file in it has to do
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
        """Let the file say this as well, or no longer. Raises: OSError."""
        with self._changing:
            if self._file is not None and there != (line in self._lines):
                self._lines = [each for each in self._lines if each != line] + [line] * there
                self._write(self._file)

    def _said_there(self) -> str | None:
        """Read what the lock file says to a process that opens it now; None: there is none."""
        try:
            descriptor = self._place.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        try:
            return _read(descriptor)
        finally:
            os.close(descriptor)

    def check(self) -> None:
        """Put the lock file back if it was removed or replaced. Raises: as `DirectoryLock.check`."""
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
        """Whether the lock file, which has just said this, is still the open `file`.

        The texts of the two also differ if a newcomer has written between the reads. Then the lock file has changed.
        """
        return said == file.read() or self._said_there() not in (said, None)

    def _object(self, file: FileLock, said: str) -> None:
        """Object to another process that has locked the same file, or give up.

        This process gives up if it is a newcomer, or if the other process has written the same text again. Each lock
        has a text of its own, so a series of newcomers never displaces the process that came first.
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
        """Give it back. Harmless when repeated."""
        self._closed.open()
        if self._watcher is not None:
            self._watcher.join()  # it must not use a descriptor that is closed
        if self._file is not None:
            self._file.close()
        self._directory.close()
        self._on_close()


def gone(directory: str) -> DirectoryGoneError:
    """The error for programs that had it open."""
    return DirectoryGoneError(
        f"{directory}, or the data in it, was deleted, moved or exchanged while this process had it open, and no "
        "other process would see what it writes there: put it back, or close this and open what is there now"
    )


def _in_use(directory: str, text: str) -> DirectoryInUseError:
    """text: what the lock file says."""
    return DirectoryInUseError(
        f"{directory or '.'} is in use by {_first_line(text)}; stop it or choose another directory. Several processes "
        "of one host can use it together: copycat.open(directory, shared=True) in each"
    )


def _first_line(text: str) -> str:
    return text.partition("\n")[0] or "an unknown process"


def holder_of(lock_file: str) -> str | None:
    """Return which process has the directory of this lock file open, as it says there itself; None: none that can be
    seen from here.

    The lock is looked up and not tried: a server of an earlier release that starts meanwhile must not find it taken.
    It is tested only where the system lists no locks. Raises: OSError if the file is there and cannot be read.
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
    if locks:  # sandboxes have a list that is always empty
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
    """This process for a person: pid, name and start time."""
    name = os.path.basename(sys.argv[0]) if sys.argv and sys.argv[0] else os.path.basename(sys.executable)
    printable = " ".join(name.split()).encode("utf-8", "backslashreplace").decode()  # a file's name may be any bytes
    return f"pid {os.getpid()} ({printable}), started {_process_start()}"


def _process_start() -> str:
    """Return when this process started; where the system does not tell, now."""
    started = time.time()
    with contextlib.suppress(OSError, ValueError, IndexError):
        # Field 22 of stat, counted after the name, which may itself hold spaces and parentheses.
        ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
        lines = Path("/proc/stat").read_text().splitlines()
        boot = next(int(line.split()[1]) for line in lines if line.startswith("btime "))
        started = boot + ticks / os.sysconf("SC_CLK_TCK")
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(started))


def doubtful_file_system(path: str) -> str | None:
    """The name of the file system there, if it may keep locks to itself; None: it does not, or the system does not
    tell.

    On a disk of this host, all programs meet at one kernel, which knows every lock. A network file system may keep
    locks to itself, if it was mounted so, and many that run as programs do, such as bindfs: then two processes lock one
    directory.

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
        point = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), before.split()[4])  # it may have spaces
        if len(point) >= length and (point == "/" or where == point or where.startswith(f"{point}/")):
            found, length = after.split()[0], len(point)  # of several at one point the last counts
    return None if found in PASS_LOCKS_ON else found
